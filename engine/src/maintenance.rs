//! Background maintenance, one step at a time: write-behind, compaction, index images, the search for expired keys and
//! for orphans (the trees of deleted collections), and reclaiming disk space.
//!
//! Each call of `maintain` writes back some dirty pages, and then does the first of these that has work: an on-demand
//! restore, the archive, reclaiming space, repairing images, a requested compaction, and the next segment that needs a
//! compaction or an image. The two searches and `remove_obsolete_file` are called separately.
//!
//! *Write-behind* sends dirty pages to the disk ahead of the next checkpoint. *Dead* bytes are the overwritten and
//! deleted records, which a compaction drops. The `Tolerance` says how many of them may stay, and the `Debt` how far
//! this work lags behind the writers. Debt is *forgiven* if slowing the writers would not reduce it.

mod obsolete_files;
mod requests;

pub(crate) use obsolete_files::{ObsoleteFiles, reconcile_segments};
pub use requests::{Compaction, CompactionStatus};

use crate::backup::Backups;
use crate::backup::archive::Archive;
use crate::checkpoint::{BackgroundWork, Checkpoints};
use crate::command::{Command, WriteKind};
use crate::directory::OpenDirectory;
use crate::error::Fault;
use crate::pacing::debt::Debt;
use crate::pacing::disk_space::DiskSpace;
use crate::pacing::tolerance::{Tolerance, WriteLoad};
use crate::pacing::writeback::{MIN_STEP, Writeback};
use crate::segment::{ExpiredKeys, Installed, Segment, SegmentCut};
use crate::store::{self, OrphanCursor, Store};
use parking_lot::Mutex;
use requests::Requests;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// Steps of write-behind before each unit of other work.
const WRITE_BEHIND_STEPS: usize = 16;

/// The longest time that maintenance skips a corrupt segment. On a full disk the segment cannot grow to end the pause.
const CORRUPTION_PAUSE: Duration = Duration::from_secs(300);

/// The components that maintenance works on.
pub(crate) struct Components {
    pub(crate) data: Arc<OpenDirectory>,
    pub(crate) store: Arc<Store>,
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) debt: Arc<Debt>,
    pub(crate) load: Arc<WriteLoad>,
    pub(crate) writeback: Arc<Writeback>,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) archive: Arc<Archive>,
    pub(crate) backups: Arc<Backups>,
}

/// Where the search for expired keys continues.
#[derive(Debug, Default)]
pub struct ExpiryCursor {
    segment: usize,
}

/// Chooses and performs the next unit of background work.
pub struct Maintenance {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    debt: Arc<Debt>,
    load: Arc<WriteLoad>,
    writeback: Arc<Writeback>,
    checkpoints: Arc<Checkpoints>,
    archive: Arc<Archive>,
    backups: Arc<Backups>,
    progress: Mutex<Progress>,
    requests: Requests,
    obsolete_files: Mutex<ObsoleteFiles>,
}

#[derive(Default)]
struct Progress {
    /// The segment at which the search for maintenance work resumes.
    next_segment: usize,
    /// Segments in which maintenance found corruption, with the segment's cut and the time at that point.
    damaged: Vec<(usize, SegmentCut, Duration)>,
    /// Corruption that has not been reported to a caller yet.
    unreported: Option<Fault>,
}

impl Maintenance {
    pub(crate) fn new(components: Components, obsolete_files: ObsoleteFiles) -> Maintenance {
        let Components { data, store, space, debt, load, writeback, checkpoints, archive, backups } = components;
        let (progress, requests, obsolete_files) = (Mutex::default(), Requests::default(), Mutex::new(obsolete_files));
        Maintenance {
            data,
            store,
            space,
            debt,
            load,
            writeback,
            checkpoints,
            archive,
            backups,
            progress,
            requests,
            obsolete_files,
        }
    }

    #[cfg(test)]
    pub(crate) fn writeback(&self) -> &Writeback {
        &self.writeback
    }

    /// Performs one unit of background work, within the IO budget, and returns whether there was any. A compaction
    /// calls `progress` with the number of bytes processed.
    ///
    /// # Errors
    /// On a full disk, retry later. After corruption, the segment is skipped for five minutes or until it has grown by
    /// a quarter, by when the corrupt record may be dead; a segment still to be copied from a backup is not skipped.
    /// Any other fault is fatal.
    pub fn maintain(&self, progress: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.writeback.begin_work();
        self.debt.measure();
        let has_written = self.writeback.write_behind(WRITE_BEHIND_STEPS)?;
        self.space.publish_reserved();
        let has_worked = self.work(progress).inspect_err(|fault| {
            self.debt.forgive_dead();
            self.space.set_exhausted(fault.is_transient());
        })?;
        if has_worked {
            self.writeback.pause();
        }
        Ok(has_written || has_worked)
    }

    /// Does the first kind of work that is due, in the order of the module comment. Returns whether there was any.
    fn work(&self, progress: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.store.generations().drop_retired();
        // Finish an on-demand restore before compacting: its checkpoint needs each segment's current file.
        if self.backups.restore_next_segment()? {
            self.debt.forgive();
            return Ok(true);
        }
        self.store.layout().remove_flushed(self.data.disk())?;
        self.checkpoints.expire_holds()?;
        if self.archive.maintain() {
            return Ok(true);
        }
        // `is_full`: even small writes are refused. `is_short`: that, or a larger write lacks space.
        let is_full = self.space.is_disk_full();
        let is_short = is_full || self.space.is_short();
        if self.reclaim_disk_space(is_short)? {
            self.space.set_exhausted(false);
            return Ok(true);
        }
        if self.checkpoints.repair_images()? || self.serve_request(progress)? {
            return Ok(true);
        }
        let (start, damaged) = {
            let mut progress = self.progress.lock();
            progress.damaged.retain(|(index, then, at)| {
                let now = self.store.segments()[*index].cut();
                now.generation == then.generation
                    && now.length <= then.length + then.length / 4
                    && self.data.now() < *at + CORRUPTION_PAUSE
            });
            (progress.next_segment, progress.damaged.iter().map(|(index, ..)| *index).collect::<Vec<_>>())
        };
        let tolerance = self.load.tolerance();
        // `deadest` is due because of the dead bytes of all files together. The loop also finds those that are due
        // because of their own.
        let deadest = self.next_compaction(tolerance, is_short, &damaged);
        self.space.set_exhausted(is_short && deadest.is_none() && !self.checkpoints.can_free_space());
        if deadest.is_none() {
            self.debt.forgive_dead();
        }
        for step in 0..self.store.segments().len() {
            let index = (start + step) % self.store.segments().len();
            let segment = &self.store.segments()[index];
            let Some(guard) = segment.lock_installed().filter(|_| !damaged.contains(&index)) else { continue };
            let installed = guard.installed();
            let (dead, live) = (installed.dead_bytes(), installed.cut().totals.live_bytes);
            // A file near its maximum length is compacted early, before it has to refuse writes.
            let tolerated = if installed.is_nearly_full() {
                live / 7
            } else if self.store.has_long_lived_pin() {
                // The pin keeps the old file, so compaction frees only what was written since.
                3 * live
            } else {
                tolerance.dead_in_file(live)
            };
            let slows_range_reads = segment.slows_range_reads() && dead > 0 && !self.store.has_long_lived_pin();
            // The file has too many dead bytes, or the replica is idle and the file has much unused space.
            let wants = installed.length() > tolerance.min_file && dead > tolerated
                || tolerance == Tolerance::IDLE && installed.is_oversized() && !self.store.has_long_lived_pin();
            let compaction = deadest == Some(index) || (wants || slows_range_reads) && self.may_compact(segment);
            // `image`: a new index image is due. `imaged`: the file length that the current one covers.
            let (image, imaged, can_wait) =
                (installed.wants_image() && !is_full, installed.imaged(), installed.can_wait_for_image());
            drop(guard);
            // A pending cut cannot use an image that extends beyond it. So build the image as of that cut, or wait for
            // the checkpoint if the current image already reaches the cut.
            let awaited = (image && can_wait).then(|| self.store.generations().awaited_cut(index)).flatten();
            let image = image && awaited.is_none_or(|cut| cut.length > imaged);
            if !compaction && !image {
                continue;
            }
            self.progress.lock().next_segment = index + 1;
            let done = if compaction {
                self.compact_segment(index, progress)
            } else {
                self.checkpoints.images().refresh(index, awaited.as_ref())
            };
            if matches!(done, Err(Fault::Corrupt { .. })) {
                self.progress.lock().damaged.push((index, segment.cut(), self.data.now()));
            }
            return done.map(|()| true);
        }
        Ok(false)
    }

    /// Charges a step of the caller's own background work to the IO budget, and lets write-behind keep up. A fault is
    /// fatal.
    pub fn pace(&self) -> Result<(), Fault> {
        self.writeback.pause();
        self.writeback.write_behind(WRITE_BEHIND_STEPS).map(drop)
    }

    /// [Scrubs](Store::scrub) a segment, and verifies its index images in the retained checkpoints, which only a
    /// restart would read. [`Maintenance::maintain`] replaces those that are corrupt.
    ///
    /// # Errors
    /// Those of [`Store::scrub`].
    pub fn scrub(&self, segment: usize) -> Result<(), Fault> {
        self.store.scrub(segment)?;
        self.checkpoints.scrub_images(self.store.segments()[segment].id());
        Ok(())
    }

    /// Asks maintenance to compact every segment file that holds dead bytes now, ahead of its other compactions.
    pub fn request_compaction(&self) -> Compaction {
        let cuts = self.store.segment_cuts().into_iter().enumerate();
        self.requests
            .add(cuts.filter(|(_, cut)| cut.dead_bytes() > 0).map(|(index, cut)| (index, cut.generation)).collect())
    }

    /// Performs one step of the oldest request, and returns whether there was one to perform.
    fn serve_request(&self, progress: &dyn Fn(u64)) -> Result<bool, Fault> {
        let Some((request, (index, generation))) = self.requests.next() else { return Ok(false) };
        let cut = || self.store.segments()[index].cut();
        let step = || {
            // A hand-off that is being received (`is_adopting`) needs the tombstones. It also cancels a compaction in
            // progress.
            if cut().generation == generation && !self.store.is_adopting() {
                let live_bytes = cut().totals.live_bytes;
                if !request.admit(!self.space.has_space_for(live_bytes), self.space.free_bytes()?) {
                    return Ok(());
                }
                if self.store.segments()[index].copy_len() > self.space.space_to_compact() {
                    request.fail("the disk has no space for the copy of a segment; free some space");
                    return Ok(());
                }
                drop(self.store.lock_segment(index)?);
                self.compact_segment(index, progress)?;
            }
            match cut().generation == generation {
                true => request.fail("this replica is recovering; try again afterwards"),
                false => request.advance(),
            }
            Ok(())
        };
        step().map(|()| true).inspect_err(|fault: &Fault| request.fail(fault))
    }

    /// Returns whether a segment may be compacted now. A hand-off needs the tombstones, and a compaction that runs out
    /// of space has only starved other writers.
    fn may_compact(&self, segment: &Segment) -> bool {
        !self.store.is_adopting() && segment.copy_len() <= self.space.space_to_compact()
    }

    fn compact_segment(&self, index: usize, progress: &dyn Fn(u64)) -> Result<(), Fault> {
        self.checkpoints.images().prepare_for_compaction(index)?;
        let unpaced = Cell::new(0);
        let step = |output: &mut Installed, bytes| {
            progress(bytes);
            unpaced.set(unpaced.get() + bytes);
            if unpaced.get() >= MIN_STEP {
                let steps = unpaced.take() / MIN_STEP;
                self.writeback.write_output(output)?;
                self.writeback.pause();
                self.writeback.write_behind(steps as usize)?;
            }
            Ok(())
        };
        let is_checkpointed = |generation| self.checkpoints.references(index, generation);
        let compact = || self.store.generations().compact_segment(index, &is_checkpointed, &step);
        self.space.while_copying(self.store.segments()[index].copy_len(), compact)
    }

    /// Returns the segment with the most dead bytes that can be compacted, if all files together hold too many. While
    /// the disk is short of space, any are too many (S6).
    fn next_compaction(&self, tolerance: Tolerance, is_short: bool, damaged: &[usize]) -> Option<usize> {
        let segments = self.store.segments();
        let sound = || (0..segments.len()).filter(|index| segments[*index].is_installed() && !damaged.contains(index));
        let dead: u64 = sound().map(|index| segments[index].dead_bytes()).sum();
        let tolerated = if is_short { 0 } else { tolerance.dead_in_all(self.store.live_bytes(), segments.len()) };
        if dead <= tolerated || self.store.has_long_lived_pin() || self.store.is_adopting() {
            return None;
        }
        // A large file may have the most dead bytes and yet be too expensive to copy.
        let is_worthwhile = |it: &Segment| match is_short {
            true => it.dead_bytes() > 0,
            false => it.length() > tolerance.min_file && it.dead_bytes() > it.length() / 4,
        };
        let space = self.space.space_to_compact();
        let candidates =
            sound().filter(|index| is_worthwhile(&segments[*index]) && segments[*index].copy_len() <= space);
        candidates.max_by_key(|index| segments[*index].dead_bytes())
    }

    /// Reclaims dispensable files if the disk is full or a donor's checkpoint does not fit. Returns whether it removed
    /// any.
    fn reclaim_disk_space(&self, is_full: bool) -> Result<bool, Fault> {
        let wanted = self.space.take_request();
        let mut lacking = 0;
        if wanted > 0 {
            self.checkpoints.remove_retired_checkpoints()?;
            lacking = wanted.saturating_sub(self.space.free_bytes()?);
        }
        // The older checkpoint is startup's fallback, so drop it for a transfer only if that frees enough space.
        let is_enough = || lacking > 0 && self.checkpoints.bytes_of_older_checkpoint() >= lacking;
        let has_removed = self.space.release_spare(is_full || lacking > 0)?
            || (is_full || is_enough()) && self.checkpoints.drop_older_checkpoints()?;
        if has_removed {
            self.space.renew_request(wanted);
        }
        Ok(has_removed)
    }

    /// Continues the search for keys that have expired at `now_ms`, for at most one pass over the installed segments.
    /// It then maps the expiries of records that an install has not read, for later searches.
    /// Each of the two ends early if `continues` returns false, which is asked after each step of about 256 KiB.
    ///
    /// The keys are not deleted here but by a replicated `KeyspaceCommand::Sweep` command (E2), and each pass finds
    /// them again until then. Corrupt records are skipped; see [`Maintenance::take_corruption`].
    pub fn expired_keys(
        &self,
        cursor: &mut ExpiryCursor,
        now_ms: u64,
        continues: impl Fn(&ExpiredKeys) -> bool,
    ) -> ExpiredKeys {
        let (segments, mut found) = (self.store.segments(), ExpiredKeys::default());
        let has_more = |step: Result<bool, Fault>| {
            step.unwrap_or_else(|fault| {
                self.progress.lock().unreported = Some(fault);
                false
            })
        };
        // The next search begins at the next segment, so that one with many expired keys does not delay the others.
        'pass: for _ in segments {
            let segment = &segments[cursor.segment];
            cursor.segment = (cursor.segment + 1) % segments.len();
            let mut is_unfinished = segment.expiring_records() > 0;
            while is_unfinished {
                let mut step = ExpiredKeys::default();
                is_unfinished = has_more(segment.find_expired(now_ms, &mut step));
                self.store.retain_sweepable(&mut step);
                found.append(step);
                if !continues(&found) {
                    break 'pass;
                }
            }
        }
        for segment in segments.iter().filter(|segment| segment.expiring_records() > 0) {
            while has_more(segment.map_expiries(&mut found)) {
                if !continues(&found) {
                    return found;
                }
            }
        }
        found
    }

    /// Returns a time before which [`Maintenance::expired_keys`] finds nothing, unless a write comes first.
    pub fn next_expiry_ms(&self) -> u64 {
        let expiring = self.store.segments().iter().filter(|segment| segment.expiring_records() > 0);
        expiring.map(Segment::next_expiry_ms).min().unwrap_or(u64::MAX)
    }

    /// Continues the search for the nodes of deleted collections by about `limit` records (at least 1), and returns the
    /// commands that free them, to be ordered in this sequence. They may be lost, delayed or repeated.
    ///
    /// The cursor returns to its default at the end of a pass or after a fault. Nothing is read while there are no
    /// orphans, during a hand-off, or while the disk is too full even for deletions.
    pub fn find_orphans(&self, cursor: &mut OrphanCursor, limit: usize) -> Result<Vec<Command>, Fault> {
        let found = match self.store.orphan_count() > 0 && self.space.check_disk_space(WriteKind::Remove).is_ok() {
            true => store::find_orphans(&self.store, *cursor, limit),
            false => Ok(Default::default()),
        };
        *cursor = found.as_ref().map(|(_, next)| *next).unwrap_or_default();
        self.debt.set_reaper_behind(cursor.is_in_orphan());
        found.map(|(commands, _)| commands)
    }

    /// Notes that this replica does not [search for orphans](Self::find_orphans), so that they cause no debt here.
    pub fn stop_reaping(&self) {
        self.debt.set_reaper_behind(false);
    }

    /// Returns the latest corruption skipped since the previous call, by the expiry scan or by a compaction that ran
    /// during a checkpoint.
    pub fn take_corruption(&self) -> Option<Fault> {
        self.progress.lock().unreported.take()
    }

    /// Performs one step of removing obsolete files and returns whether work remains. Call it from a background thread.
    ///
    /// Obsolete files are those of retired checkpoints, and what the previous process left behind: unreferenced segment
    /// files, index images and unfinished checkpoint transfers.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn remove_obsolete_file(&self) -> Result<bool, Fault> {
        self.writeback.begin_work();
        let has_more = self.checkpoints.remove_one()?
            || self.obsolete_files.lock().remove_one(&self.data.environment, &self.data.directory)?;
        if has_more {
            self.writeback.pause();
        }
        Ok(has_more)
    }
}

impl BackgroundWork for Maintenance {
    fn finish_restore(&self) -> Result<(), Fault> {
        while self.backups.restore_next_segment()? {
            self.debt.forgive();
        }
        Ok(())
    }

    fn take_turn(&self) -> Result<(), Fault> {
        match self.maintain(&|_| ()) {
            Err(fault) if fault.is_transient() => Ok(()),
            // The checkpoint does not depend on the compaction.
            Err(fault @ Fault::Corrupt { .. }) => {
                self.progress.lock().unreported = Some(fault);
                Ok(())
            }
            result => result.map(drop),
        }
    }
}
