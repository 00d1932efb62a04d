//! Background maintenance, one segment at a time: compaction, index images and scrubbing.

use super::writeback_throttle::WalLoad;
use super::{Background, Engine};
use crate::error::Fault;
use crate::files;
use crate::segment::{Kind, Reading, Replaced, Segment, SegmentCut, compact};
use bytes::Bytes;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Segment file size, as a percentage of live data, above which a checkpoint is taken to free replaced files.
const SPACE_PERCENT: u64 = 225;
/// The percentage above which only one checkpoint is retained. The second value applies under heavy client load, when
/// compaction tolerates more dead data.
const KEEP_PERCENT: u64 = 190;
const KEEP_PERCENT_SHARED: u64 = 215;
/// The dead fraction of a segment file, in eighths, that triggers compaction. `DEAD_EIGHTHS_DEFERRED` applies while the
/// disk is in use, and during a long-lived pin or catch-up, when compaction frees nothing. `FULL` applies on a full
/// disk and to a file near its maximum length.
const DEAD_EIGHTHS: u64 = 4;
const DEAD_EIGHTHS_DEFERRED: u64 = 6;
const DEAD_EIGHTHS_FULL: u64 = 1;
/// The threshold for the file with the most dead bytes, once the total across all files is too high.
const DEAD_EIGHTHS_IN_TURN: u64 = 2;
/// Disk usage below this many bytes never triggers a checkpoint or reduces retention.
const SPACE_FLOOR: u64 = 128 << 20;

/// The longest time that maintenance skips a corrupt segment. On a full disk the segment cannot grow to end the pause.
const DAMAGE_PAUSE: Duration = Duration::from_secs(300);

/// How much disk bandwidth is available for compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskIs {
    /// The disk is idle.
    Free,
    /// There is spare bandwidth, but many clients wait for the disk. Compaction tolerates 50% more dead data.
    Shared,
    /// Writeback is pending. Compaction tolerates half of all data being dead.
    Busy,
    /// Writeback is falling behind. A file is not compacted until three quarters of it are dead.
    Behind,
}

/// Disk usage of the state, excluding the WAL.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpaceReport {
    /// Bytes of segment files and index images, including those that only checkpoints reference.
    pub files: u64,
    /// Bytes of live records.
    pub live: u64,
}

impl Engine {
    /// Performs one unit of background work and returns whether there was any. `pause` is called with the number of
    /// bytes copied, so that the caller can throttle.
    ///
    /// # Errors
    /// On a full disk, retry later. After corruption, the segment is skipped for five minutes or until it has grown by
    /// a quarter, by when the corrupt record may be dead; a segment still to be copied from a backup is not skipped.
    /// Any other fault is fatal.
    pub fn maintain(&self, pause: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.maintain_with(DiskIs::Free, pause)
    }

    /// Marks the start or end of catch-up, during which old commands write each key at most once and no checkpoint can
    /// be taken. In between, only mostly dead files are compacted: compaction would free no space, and much of its
    /// output would be dead by the end.
    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.is_catching_up.store(is_catching_up, Ordering::Relaxed);
    }

    /// Like [`Engine::maintain`], but takes the disk's load into account.
    ///
    /// # Errors
    /// Those of [`Engine::maintain`].
    pub fn maintain_with(&self, disk_is: DiskIs, pause: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.drop_retired();
        // Finish an on-demand restore before compacting: its checkpoint needs each segment's current file.
        if self.bring_backup_backed()? {
            return Ok(true);
        }
        self.remove_flushed()?;
        self.expire_holds()?;
        let is_full = self.is_disk_full();
        if self.reclaim_disk_space(is_full)? {
            return Ok(true);
        }
        let (start, damaged) = {
            let mut background = self.background.lock();
            background.damaged.retain(|(index, then, at)| {
                let now = self.segments[*index].cut();
                now.generation == then.generation
                    && now.length <= then.length + then.length / 4
                    && self.environment.clock.elapsed() < *at + DAMAGE_PAUSE
            });
            (background.next_segment, background.damaged.iter().map(|(index, ..)| *index).collect::<Vec<_>>())
        };
        let deadest = self.deadest_if_due(disk_is, &damaged);
        for step in 0..self.segments.len() {
            let index = (start + step) % self.segments.len();
            let segment = &self.segments[index];
            let Some(guard) = segment.lock_installed().filter(|_| !damaged.contains(&index)) else { continue };
            let installed = guard.installed();
            let may_compact = !self.is_adopting.load(Ordering::Acquire);
            let has_no_time = disk_is == DiskIs::Behind || self.is_catching_up.load(Ordering::Relaxed);
            let is_deferred = self.pins.is_any_lasting() || !is_full && has_no_time;
            let eighths = match is_deferred {
                _ if installed.is_nearly_full() => DEAD_EIGHTHS_FULL,
                true => DEAD_EIGHTHS_DEFERRED,
                false if is_full => DEAD_EIGHTHS_FULL,
                false if disk_is == DiskIs::Free => DEAD_EIGHTHS,
                false => DEAD_EIGHTHS_DEFERRED,
            };
            let is_next = deadest == Some(index) && installed.wants_compaction(DEAD_EIGHTHS_IN_TURN);
            let hinders = segment.hinders_ranges() && installed.dead_bytes() > 0;
            let has_time = matches!(disk_is, DiskIs::Free | DiskIs::Shared);
            let is_early = !is_deferred && (is_next || has_time && (guard.is_rewritten() || hinders));
            let wants = is_early || installed.wants_compaction(eighths);
            let compaction = may_compact && wants;
            // A compaction that runs out of space has only starved other writers. Images, too, can wait on a full disk.
            let compaction = compaction && self.has_room_to_compact(installed.cut().totals.live_bytes);
            let (image, imaged, can_wait) =
                (installed.wants_image() && !is_full, installed.imaged(), installed.can_wait_for_image());
            drop(guard);
            let awaited = (image && can_wait).then(|| self.awaited_cut(index)).flatten();
            let image = image && awaited.is_none_or(|cut| cut.length > imaged);
            if !compaction && !image {
                continue;
            }
            self.background.lock().next_segment = index + 1;
            let done = if compaction {
                self.compact_segment(index, pause)
            } else {
                self.refresh(index, awaited.as_ref()).map(drop)
            };
            if matches!(done, Err(Fault::Corrupt { .. })) {
                self.background.lock().damaged.push((index, segment.cut(), self.environment.clock.elapsed()));
            }
            return done.map(|()| true);
        }
        Ok(false)
    }

    fn compact_segment(&self, index: usize, pause: &dyn Fn(u64)) -> Result<(), Fault> {
        let segment = &self.segments[index];
        self.prepare_image_of_old(index)?;
        // If a hand-off starts during the compaction, it needs the tombstones that the new file omits.
        let may_replace = || !self.is_adopting.load(Ordering::Acquire);
        let keep_old = || may_replace().then(|| self.pins.need(index, segment.cut().generation));
        let generation = self.new_generation()?;
        match compact(segment, generation, &self.layout, &keep_old, pause) {
            Ok(Some(old)) => self.let_go(index, old),
            other => {
                // The partial output is useless and would waste space on a full disk.
                let disk = self.environment.disk.as_ref();
                files::remove_gently(disk, &self.place.segment_path(segment.id(), generation))?;
                files::remove_gently(disk, &self.place.image_path(segment.id(), generation))?;
                other.map(drop)
            }
        }
    }

    /// Removes the files replaced by flush commands that no checkpoint needs. Each flush leaves one file per segment.
    pub(super) fn remove_flushed(&self) -> Result<(), Fault> {
        // Take the current list: a flush needs the lock, and new files could keep arriving indefinitely.
        let mut left = std::mem::take(&mut *self.flushed.lock());
        while let Some(path) = left.last() {
            if let Err(fault) = files::remove_gently(self.environment.disk.as_ref(), path) {
                self.flushed.lock().extend(left);
                return Err(fault);
            }
            left.pop();
        }
        Ok(())
    }

    /// Returns the segment with the most dead bytes, if a compaction is due.
    ///
    /// Keys are spread evenly, so all files would become half dead at the same moment and every replica would copy its
    /// whole state at once. To stagger compactions, the total dead bytes are held at the level that results when `n`
    /// files reach that point one after another: `(n + 1) / 2n` of the live bytes. Under client load the limit rises,
    /// up to the live size, so that compaction takes less disk bandwidth from clients.
    fn deadest_if_due(&self, disk_is: DiskIs, damaged: &[usize]) -> Option<usize> {
        let cuts = self.segment_cuts();
        let dead = |cut: &SegmentCut| cut.length.saturating_sub(cut.totals.live_bytes);
        let live = cuts.iter().map(|cut| cut.totals.live_bytes).sum::<u64>();
        let in_turn = (live + live / cuts.len() as u64) / 2;
        let allowed = match disk_is {
            DiskIs::Free => in_turn,
            DiskIs::Shared => in_turn.midpoint(live),
            DiskIs::Busy | DiskIs::Behind => live,
        };
        let sound = || (0..cuts.len()).filter(|index| !damaged.contains(index));
        let is_due = sound().map(|index| dead(&cuts[index])).sum::<u64>() > allowed;
        sound().max_by_key(|index| dead(&cuts[*index])).filter(|_| is_due)
    }

    /// Disposes of a replaced generation's files: immediately if no checkpoint or pending cut references them,
    /// otherwise at a later checkpoint. Data written after the last cut is freed immediately unless the file has
    /// readers. A checkpoint would have to sync that data too, and it can double the file's size.
    fn let_go(&self, index: usize, mut replaced: Replaced) -> Result<(), Fault> {
        let (old, is_unread) = (replaced.generation, replaced.unmap());
        let id = self.segments[index].id();
        let (file, image) = (self.place.segment_path(id, old), self.place.image_path(id, old));
        let names_it = |cuts: &[SegmentCut]| cuts.get(index).is_some_and(|cut| cut.generation == old && cut.length > 0);
        let is_needed = {
            let no_cut = self.layout.lock();
            let is_pending = self.pending_cuts.lock().iter().any(|pending| names_it(&pending.segments));
            drop(no_cut);
            is_pending || self.background.lock().checkpoints.iter().any(|checkpoint| names_it(&checkpoint.segments))
        };
        let disk = self.environment.disk.as_ref();
        if is_needed {
            self.leave_image(index, &replaced);
            let freed = files::free_tail(disk, &file, replaced.frozen);
            let length = if let Ok(true) = freed { replaced.frozen } else { replaced.length };
            let mut garbage = self.garbage.lock();
            garbage.push(file, length);
            garbage.push(image, 0);
            return freed.map(drop);
        }
        let is_spare = is_unread && self.place.keep_spare(&file).map_err(Fault::io("keeping", &file))?;
        if !is_spare {
            files::remove_gently(disk, &file)?;
        }
        files::remove_gently(disk, &image)
    }

    /// Installs a segment unless it is already installed.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn install_segment(&self, segment: usize) -> Result<(), Fault> {
        self.lock_segment(segment).map(drop)
    }

    /// Returns the mean installation time of the installed segments.
    pub fn usual_installation(&self) -> Duration {
        let times = self.segments.iter().filter_map(Segment::installation);
        let (sum, count) = times.fold((Duration::ZERO, 0), |(sum, count), took| (sum + took, count + 1));
        sum / count.max(1)
    }

    /// Installs all segments that are not installed yet.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn install_all(&self) -> Result<(), Fault> {
        (0..self.segments.len()).try_for_each(|segment| self.install_segment(segment))
    }

    /// Scans about `limit` keys for expired ones, starting at `cursor` (0 to begin) and skipping segments without
    /// expiring keys. Returns the expired keys and the next cursor, which is 0 at the end.
    ///
    /// The keys are not deleted here but by a replicated [`Sweep`](crate::command::Command::Sweep) command (E2). On
    /// corruption the rest of the segment is skipped; see [`Engine::take_damage`].
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn expired_keys(&self, cursor: u64, now_ms: u64, limit: usize) -> Result<(Vec<Bytes>, u64), Fault> {
        let mut keys = Vec::new();
        let mut look = |index: usize, digest: u32, limit, found: &mut usize| {
            let segment = &self.segments[index];
            if segment.cut().totals.expiring_records == 0 {
                return Ok(1 << 32);
            }
            let guard = self.lock_segment(index)?;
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
        let next = super::view::scan(cursor, limit, self.segments.len(), |index, digest, limit, found| {
            match look(index, digest, limit, found) {
                Err(fault @ Fault::Corrupt { .. }) => {
                    self.background.lock().untold = Some(fault);
                    Ok(1 << 32)
                }
                covered => covered,
            }
        })?;
        Ok((keys, next))
    }

    /// Returns the latest corruption skipped since the previous call, by the expiry scan or by a compaction that ran
    /// during a checkpoint.
    pub fn take_damage(&self) -> Option<Fault> {
        self.background.lock().untold.take()
    }

    /// Verifies a segment's record checksums, up to its current length, and its totals (S3). Holds no lock while
    /// reading.
    ///
    /// # Errors
    /// Fails on corruption.
    pub fn scrub(&self, segment: usize) -> Result<(), Fault> {
        let Some(guard) = self.segments[segment].lock_installed() else { return Ok(()) };
        let (file, cut) = (guard.installed().share(), guard.installed().cut());
        drop(guard);
        file.map_or(Ok(()), |file| file.scrub(&cut, self.place.seed))
    }

    /// Measures the state's disk usage.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn space(&self) -> Result<SpaceReport, Fault> {
        let live = self.live_bytes();
        let background = self.background.lock();
        let mut files = 0;
        let mut seen = hashbrown::HashSet::with_hasher(std::hash::RandomState::new());
        let kept = background.checkpoints.iter().map(|checkpoint| &checkpoint.folder);
        let folders = kept
            .chain(background.holds.detached().map(|(_, folder)| folder))
            .chain(&background.given_up)
            .map(|folder| folder.path());
        for folder in [self.directory.segments(), self.directory.images()].into_iter().chain(folders) {
            for name in self.environment.disk.list(&folder).map_err(Fault::io("listing", &folder))? {
                // Hard links have the same name in every folder. Images with the same name can differ, but are small.
                if seen.insert(name.clone()) {
                    files +=
                        self.environment.disk.metadata(&folder.join(name)).map_or(0, |metadata| metadata.allocated);
                }
            }
        }
        Ok(SpaceReport { files, live })
    }

    /// Returns whether files replaced by compaction take so much space, relative to the live data, that a checkpoint
    /// should be taken to free them.
    pub fn wants_space(&self) -> bool {
        let (total, replaced) = self.space_estimate(&self.background.lock());
        let live = self.live_bytes();
        if self.is_disk_full() {
            return replaced > 0 || self.log_files.has_old();
        }
        // A checkpoint syncs every changed file. With a lower threshold, checkpoints would starve compaction.
        replaced > live / 2 && total > (live / 100).saturating_mul(SPACE_PERCENT).max(SPACE_FLOOR)
    }

    /// Returns whether space is too short to retain a second checkpoint.
    pub(super) fn is_short_of_space(&self, background: &Background) -> bool {
        let (total, _) = self.space_estimate(background);
        let percent = if self.log_is() == WalLoad::InDemand { KEEP_PERCENT_SHARED } else { KEEP_PERCENT };
        self.is_disk_full() || total > (self.live_bytes() / 100).saturating_mul(percent).max(SPACE_FLOOR)
    }

    /// Estimates, without IO, the total bytes of segment files and the part that belongs to replaced generations.
    fn space_estimate(&self, background: &Background) -> (u64, u64) {
        let present: u64 = self.segments.iter().map(|segment| segment.cut().length).sum();
        let mut replaced: hashbrown::HashMap<PathBuf, u64, std::hash::RandomState> = hashbrown::HashMap::default();
        for (path, bytes) in &self.garbage.lock().files {
            replaced.insert(path.clone(), *bytes);
        }
        for checkpoint in &background.checkpoints {
            for (segment, cut) in self.segments.iter().zip(checkpoint.segments.iter()) {
                if cut.length > 0 && cut.generation != segment.cut().generation {
                    replaced.insert(self.place.segment_path(segment.id(), cut.generation), cut.length);
                }
            }
        }
        let replaced = replaced.values().sum();
        (present + replaced, replaced)
    }
}
