//! Background maintenance, one step at a time: compaction, index images, the search for expired keys, and reclaiming
//! disk space.

mod obsolete_files;
mod requests;

pub(crate) use obsolete_files::{ObsoleteFiles, reconcile_segments};
pub use requests::{Compaction, CompactionStatus};

use crate::archive::Archive;
use crate::backup::Backups;
use crate::checkpoint::{BackgroundWork, Checkpoints};
use crate::directory::OpenDirectory;
use crate::disk_space::DiskSpace;
use crate::error::Fault;
use crate::segment::{Kind, Reading, SegmentCut};
use crate::store::{self, Store};
use crate::writeback::DiskLoad;
use bytes::Bytes;
use parking_lot::Mutex;
use requests::Requests;
use std::sync::Arc;
use std::time::Duration;

/// The dead fraction of a segment file, in eighths, that triggers compaction. `DEAD_EIGHTHS_DEFERRED` applies while the
/// disk is in use, and during a long-lived pin or catch-up, when compaction frees nothing. `DEAD_EIGHTHS_FULL` applies
/// on a full disk and to a file near its maximum length.
const DEAD_EIGHTHS: u64 = 4;
const DEAD_EIGHTHS_DEFERRED: u64 = 6;
const DEAD_EIGHTHS_FULL: u64 = 1;
/// The threshold for the file with the most dead bytes, once the total across all files is too high.
const DEAD_EIGHTHS_IN_TURN: u64 = 2;

/// The longest time that maintenance skips a corrupt segment. On a full disk the segment cannot grow to end the pause.
const DAMAGE_PAUSE: Duration = Duration::from_secs(300);

/// Chooses and performs the next unit of background work.
pub(crate) struct Maintenance {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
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
    pub(crate) fn new(
        data: Arc<OpenDirectory>,
        store: Arc<Store>,
        space: Arc<DiskSpace>,
        checkpoints: Arc<Checkpoints>,
        archive: Arc<Archive>,
        backups: Arc<Backups>,
        obsolete_files: ObsoleteFiles,
    ) -> Maintenance {
        let (progress, obsolete_files) = (Mutex::default(), Mutex::new(obsolete_files));
        Maintenance {
            data,
            store,
            space,
            checkpoints,
            archive,
            backups,
            progress,
            requests: Requests::default(),
            obsolete_files,
        }
    }

    /// Performs one unit of background work and returns whether there was any. `pause` is called with the number of
    /// bytes copied, so that the caller can throttle.
    ///
    /// # Errors
    /// On a full disk, retry later. After corruption, the segment is skipped for five minutes or until it has grown by
    /// a quarter, by when the corrupt record may be dead; a segment still to be copied from a backup is not skipped.
    /// Any other fault is fatal.
    pub(crate) fn maintain_with(&self, disk_load: DiskLoad, pause: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.store.drop_retired();
        // Finish an on-demand restore before compacting: its checkpoint needs each segment's current file.
        if self.backups.restore_next_segment()? {
            return Ok(true);
        }
        self.store.layout().remove_flushed(self.data.disk())?;
        self.checkpoints.expire_holds()?;
        if self.archive.maintain() {
            return Ok(true);
        }
        let is_full = self.space.is_disk_full();
        if self.reclaim_disk_space(is_full)? {
            return Ok(true);
        }
        if self.serve_request(pause)? {
            return Ok(true);
        }
        let (start, damaged) = {
            let mut progress = self.progress.lock();
            progress.damaged.retain(|(index, then, at)| {
                let now = self.store.segments()[*index].cut();
                now.generation == then.generation
                    && now.length <= then.length + then.length / 4
                    && self.data.now() < *at + DAMAGE_PAUSE
            });
            (progress.next_segment, progress.damaged.iter().map(|(index, ..)| *index).collect::<Vec<_>>())
        };
        let deadest = self.next_compaction(disk_load, &damaged);
        for step in 0..self.store.segments().len() {
            let index = (start + step) % self.store.segments().len();
            let segment = &self.store.segments()[index];
            let Some(guard) = segment.lock_installed().filter(|_| !damaged.contains(&index)) else { continue };
            let installed = guard.installed();
            let may_compact = !self.store.is_adopting();
            let is_deferred = self.store.has_lasting_pin() || !is_full && disk_load == DiskLoad::Overloaded;
            let eighths = match is_deferred {
                _ if installed.is_nearly_full() => DEAD_EIGHTHS_FULL,
                true => DEAD_EIGHTHS_DEFERRED,
                false if is_full => DEAD_EIGHTHS_FULL,
                false if disk_load == DiskLoad::Idle => DEAD_EIGHTHS,
                false => DEAD_EIGHTHS_DEFERRED,
            };
            let is_next = deadest == Some(index) && installed.wants_compaction(DEAD_EIGHTHS_IN_TURN);
            let slows_range_reads = segment.slows_range_reads() && installed.dead_bytes() > 0;
            let has_time = matches!(disk_load, DiskLoad::Idle | DiskLoad::Shared);
            let is_early = !is_deferred && (is_next || has_time && (guard.is_rewritten() || slows_range_reads));
            let wants = is_early || installed.wants_compaction(eighths);
            let compaction = may_compact && wants;
            // A compaction that runs out of space has only starved other writers. Images, too, can wait on a full disk.
            let compaction = compaction && self.space.has_room_to_compact(installed.cut().totals.live_bytes);
            let (image, imaged, can_wait) =
                (installed.wants_image() && !is_full, installed.imaged(), installed.can_wait_for_image());
            drop(guard);
            let awaited = (image && can_wait).then(|| self.store.awaited_cut(index)).flatten();
            let image = image && awaited.is_none_or(|cut| cut.length > imaged);
            if !compaction && !image {
                continue;
            }
            self.progress.lock().next_segment = index + 1;
            let done = if compaction {
                self.compact_segment(index, pause)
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

    /// Asks maintenance to compact every segment file that holds dead bytes now, ahead of its other compactions.
    pub(crate) fn request_compaction(&self) -> Compaction {
        let cuts = self.store.segment_cuts().into_iter().enumerate();
        self.requests
            .add(cuts.filter(|(_, cut)| cut.dead_bytes() > 0).map(|(index, cut)| (index, cut.generation)).collect())
    }

    /// Performs one step of the oldest request, and returns whether there was one to perform.
    fn serve_request(&self, pause: &dyn Fn(u64)) -> Result<bool, Fault> {
        let Some((request, (index, generation))) = self.requests.next() else { return Ok(false) };
        let cut = || self.store.segments()[index].cut();
        let step = || {
            // A hand-off needs the tombstones. It also cancels a compaction in progress.
            if cut().generation == generation && !self.store.is_adopting() {
                let live_bytes = cut().totals.live_bytes;
                if !request.admit(!self.space.has_room_for(live_bytes), self.space.free_bytes()?) {
                    return Ok(());
                }
                if !self.space.has_room_to_compact(live_bytes) {
                    request.fail("the disk has no room for the copy of a segment; free some space");
                    return Ok(());
                }
                drop(self.store.lock_segment(index)?);
                self.compact_segment(index, pause)?;
            }
            match cut().generation == generation {
                true => request.fail("this replica is recovering; try again afterwards"),
                false => request.advance(),
            }
            Ok(())
        };
        step().map(|()| true).inspect_err(|fault: &Fault| request.fail(fault))
    }

    fn compact_segment(&self, index: usize, pause: &dyn Fn(u64)) -> Result<(), Fault> {
        self.checkpoints.images().prepare_for_compaction(index)?;
        self.store.compact_segment(index, &|generation| self.checkpoints.references(index, generation), pause)
    }

    /// Returns the segment with the most dead bytes, if a compaction is due.
    ///
    /// Keys are spread evenly, so all files would become half dead at the same moment and every replica would copy its
    /// whole state at once. To stagger compactions, the total dead bytes are held at the level that results when `n`
    /// files reach that point one after another: `(n + 1) / 2n` of the live bytes. Under client load the limit rises,
    /// up to the live size, so that compaction takes less disk bandwidth from clients.
    fn next_compaction(&self, disk_load: DiskLoad, damaged: &[usize]) -> Option<usize> {
        let cuts = self.store.segment_cuts();
        let dead = |cut: &SegmentCut| cut.length.saturating_sub(cut.totals.live_bytes);
        let live = cuts.iter().map(|cut| cut.totals.live_bytes).sum::<u64>();
        let in_turn = (live + live / cuts.len() as u64) / 2;
        let allowed = match disk_load {
            DiskLoad::Idle => in_turn,
            DiskLoad::Shared => in_turn.midpoint(live),
            DiskLoad::Busy | DiskLoad::Overloaded => live,
        };
        let sound = || (0..cuts.len()).filter(|index| !damaged.contains(index));
        let is_due = sound().map(|index| dead(&cuts[index])).sum::<u64>() > allowed;
        sound().max_by_key(|index| dead(&cuts[*index])).filter(|_| is_due)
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

    /// Scans about `limit` keys for expired ones, starting at `cursor` (0 to begin) and skipping segments without
    /// expiring keys. Returns the expired keys and the next cursor, which is 0 at the end.
    ///
    /// The keys are not deleted here but by a replicated [`Sweep`](crate::command::Command::Sweep) command (E2). On
    /// corruption the rest of the segment is skipped; see [`Maintenance::take_damage`].
    ///
    /// # Errors
    /// Fails on an IO error.
    pub(crate) fn expired_keys(&self, cursor: u64, now_ms: u64, limit: usize) -> Result<(Vec<Bytes>, u64), Fault> {
        let mut keys = Vec::new();
        let mut look = |index: usize, digest: u32, limit, found: &mut usize| {
            let segment = &self.store.segments()[index];
            if segment.cut().totals.expiring_records == 0 {
                return Ok(1 << 32);
            }
            let guard = self.store.lock_segment(index)?;
            let (step, file) = (guard.installed().scan_step(digest.into()..1 << 32, limit), guard.installed().share());
            drop(guard);
            let Some(file) = file else { return Ok(1 << 32) };
            step.read(&file, Reading::Heads, &mut |_, record| {
                *found += 1;
                if record.head.kind == Kind::Put
                    && record.head.expires_at_ms != 0
                    && record.head.expires_at_ms <= now_ms
                {
                    keys.push(Bytes::copy_from_slice(record.key));
                }
                Ok(())
            })
        };
        let next = store::scan(cursor, limit, self.store.segments().len(), |index, digest, limit, found| {
            match look(index, digest, limit, found) {
                Err(fault @ Fault::Corrupt { .. }) => {
                    self.progress.lock().unreported = Some(fault);
                    Ok(1 << 32)
                }
                covered => covered,
            }
        })?;
        Ok((keys, next))
    }

    /// Returns the latest corruption skipped since the previous call, by the expiry scan or by a compaction that ran
    /// during a checkpoint.
    pub(crate) fn take_damage(&self) -> Option<Fault> {
        self.progress.lock().unreported.take()
    }

    /// Performs one step of removing obsolete files and returns whether work remains. Call it from a background thread.
    ///
    /// Obsolete files are those of retired checkpoints, and what the previous process left behind: unreferenced segment
    /// files, index images and unfinished checkpoint transfers.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub(crate) fn remove_obsolete_file(&self) -> Result<bool, Fault> {
        Ok(self.checkpoints.remove_one()?
            || self.obsolete_files.lock().remove_one(&self.data.environment, &self.data.directory)?)
    }
}

impl BackgroundWork for Maintenance {
    fn finish_restore(&self) -> Result<(), Fault> {
        while self.backups.restore_next_segment()? {}
        Ok(())
    }

    fn use_pause(&self, disk_load: DiskLoad) -> Result<bool, Fault> {
        match self.maintain_with(disk_load, &|_| ()) {
            Err(fault) if fault.is_transient() => Ok(false),
            // The checkpoint does not depend on the compaction.
            Err(fault @ Fault::Corrupt { .. }) => {
                self.progress.lock().unreported = Some(fault);
                Ok(true)
            }
            result => result,
        }
    }
}
