//! Maintenance: compaction and images, one segment at a time, and the scrubber.

use super::pace::LogIs;
use super::{Background, Engine};
use crate::error::Fault;
use crate::files;
use crate::segment::{Kind, Reading, Replaced, Segment, SegmentCut, compact};
use bytes::Bytes;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Segment files on the disk, in percent of what is live, above which a checkpoint is taken to let go of replaced ones.
const SPACE_PERCENT: u64 = 225;
/// The same, above which only one checkpoint is kept; and beside many clients, where that much more is dead.
const KEEP_PERCENT: u64 = 190;
const KEEP_PERCENT_SHARED: u64 = 215;
/// Eighths of a segment file that must be dead for it to be compacted; while the disk is not free, and while a cut is pinned for long or the state
/// catches up, as nothing is freed then; and on a full disk, or where the file is nearly as long as one can be.
const DEAD_EIGHTHS: u64 = 4;
const DEAD_EIGHTHS_PUT_OFF: u64 = 6;
const DEAD_EIGHTHS_FULL: u64 = 1;
/// The same of the file whose turn it is, as too much of all together is dead.
const DEAD_EIGHTHS_IN_TURN: u64 = 2;
/// Below this, space is no reason for anything, in bytes.
const SPACE_FLOOR: u64 = 128 << 20;

/// How long a segment with damage is left out, at most: on a full disk it does not grow.
const DAMAGE_PAUSE: Duration = Duration::from_secs(300);

/// Whether the disk has time for what compaction writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskIs {
    /// It has.
    Free,
    /// It has, but many clients wait for it: half as much again may be dead.
    Shared,
    /// It has yet to take what was written: half of all may be dead.
    Busy,
    /// It does not keep up with that: no file is compacted before three quarters of it are dead.
    Behind,
}

/// What the state takes on the disk, log aside.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpaceReport {
    /// Bytes of segment files and images, those that only checkpoints name included.
    pub files: u64,
    /// Bytes of the records of live keys.
    pub live: u64,
}

impl Engine {
    /// Does one piece of work in the background, if there is any: answers whether there was. `pause` is called with
    /// bytes copied, to throttle.
    ///
    /// # Errors
    /// A full disk: try again later. Damage: that segment is left out for five minutes, or until it has grown by a quarter, as the damaged record may be dead
    /// by then; one that is to come from a backup is not. Other faults: stop.
    pub fn maintain(&self, pause: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.maintain_with(DiskIs::Free, pause)
    }

    /// From now on old commands write each key once at most, and no checkpoint can be taken; or no longer. Meanwhile only what is nearly all dead is
    /// compacted: a copy frees nothing, and much of it would be dead by the end.
    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.is_catching_up.store(is_catching_up, Ordering::Relaxed);
    }

    /// [`Engine::maintain`], with regard to what else the disk has to write.
    ///
    /// # Errors
    /// The same.
    pub fn maintain_with(&self, disk_is: DiskIs, pause: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.drop_retired();
        // The checkpoint that there is needs the file that a segment has now.
        if self.bring_lent()? {
            return Ok(true);
        }
        self.remove_flushed()?;
        self.expire_holds()?;
        let is_full = self.is_disk_full();
        if self.give_back_room(is_full)? {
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
            let is_put_off = self.pins.is_any_lasting() || !is_full && has_no_time;
            let eighths = match is_put_off {
                _ if installed.is_nearly_full() => DEAD_EIGHTHS_FULL,
                true => DEAD_EIGHTHS_PUT_OFF,
                false if is_full => DEAD_EIGHTHS_FULL,
                false if disk_is == DiskIs::Free => DEAD_EIGHTHS,
                false => DEAD_EIGHTHS_PUT_OFF,
            };
            let is_next = deadest == Some(index) && installed.wants_compaction(DEAD_EIGHTHS_IN_TURN);
            let hinders = segment.hinders_ranges() && installed.dead_bytes() > 0;
            let has_time = matches!(disk_is, DiskIs::Free | DiskIs::Shared);
            let is_early = !is_put_off && (is_next || has_time && (guard.is_rewritten() || hinders));
            let wants = is_early || installed.wants_compaction(eighths);
            let compaction = may_compact && wants;
            // One that ends without room has taken some from others meanwhile. An image only saves time later.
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
        // A replica to which a state is handed over since this began needs the tombstones that were left out.
        let may_replace = || !self.is_adopting.load(Ordering::Acquire);
        let keep_old = || may_replace().then(|| self.pins.need(index, segment.cut().generation));
        let generation = self.new_generation()?;
        match compact(segment, generation, &self.layout, &keep_old, pause) {
            Ok(Some(old)) => self.let_go(index, old),
            other => {
                // What was begun is of no use, and on a full disk it would be in the way.
                let disk = self.environment.disk.as_ref();
                files::remove_gently(disk, &self.place.segment_path(segment.id(), generation))?;
                files::remove_gently(disk, &self.place.image_path(segment.id(), generation))?;
                other.map(drop)
            }
        }
    }

    /// Removes what flushes have left, and no checkpoint needs. Each leaves a file for every segment.
    pub(super) fn remove_flushed(&self) -> Result<(), Fault> {
        // Not under the lock, which a flush wants; nor what comes meanwhile, of which there may be no end.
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

    /// The segment with the most dead bytes, if it is time to compact one.
    ///
    /// Keys are spread evenly, so all files would be half dead in the same moment, and all replicas would copy all they have. In its place
    /// the dead of all files together are kept at what they are where `n` files get there one after the other: `(n + 1) / 2n` of the live.
    /// Beside clients it may be more, up to as much as is live (`docs/decisions/0049-housekeeping-beside-clients.md`).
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

    /// Lets go of the files of a generation that was replaced, at once if no checkpoint names them, else with the next one.
    /// What was written after the last cut goes at once, unless somebody reads the file: a checkpoint would have to make that
    /// durable, too, and it can be as much again.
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

    /// Installs a segment, if it waits for that.
    ///
    /// # Errors
    /// Damage, or a failed disk.
    pub fn install_segment(&self, segment: usize) -> Result<(), Fault> {
        self.lock_segment(segment).map(drop)
    }

    /// How long it took on average to install the segments that are installed.
    pub fn usual_installation(&self) -> Duration {
        let times = self.segments.iter().filter_map(Segment::installation);
        let (sum, count) = times.fold((Duration::ZERO, 0), |(sum, count), took| (sum + took, count + 1));
        sum / count.max(1)
    }

    /// Installs all segments that wait for it.
    ///
    /// # Errors
    /// Damage, or a failed disk.
    pub fn install_all(&self) -> Result<(), Fault> {
        (0..self.segments.len()).try_for_each(|segment| self.install_segment(segment))
    }

    /// Looks for keys that have expired, from a cursor on (0 first), among some `limit` keys of segments that have keys
    /// with an expiry; answers with them and the next cursor, 0 at the end. They are removed by a
    /// [`Sweep`](crate::command::Command::Sweep) in the order, not here (E2). What is behind damage in a segment is passed over; see
    /// [`Engine::take_damage`].
    ///
    /// # Errors
    /// A failed disk.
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

    /// Damage that a look for expired keys, or compaction beside a checkpoint, has met and passed over since this was last asked.
    pub fn take_damage(&self) -> Option<Fault> {
        self.background.lock().untold.take()
    }

    /// Checks the checksums of everything in a segment up to where it stands, and its totals (S3). It holds no lock.
    ///
    /// # Errors
    /// Damage.
    pub fn scrub(&self, segment: usize) -> Result<(), Fault> {
        let Some(guard) = self.segments[segment].lock_installed() else { return Ok(()) };
        let (file, cut) = (guard.installed().share(), guard.installed().cut());
        drop(guard);
        file.map_or(Ok(()), |file| file.scrub(&cut, self.place.seed))
    }

    /// What the state takes on the disk.
    ///
    /// # Errors
    /// Faults of the disk.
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
                // Links have one name in all folders; images of different folders can differ, and are small.
                if seen.insert(name.clone()) {
                    files +=
                        self.environment.disk.metadata(&folder.join(name)).map_or(0, |metadata| metadata.allocated);
                }
            }
        }
        Ok(SpaceReport { files, live })
    }

    /// Whether a checkpoint should be taken to let go of files that compaction replaced: they take too much of the disk
    /// for what is live.
    pub fn wants_space(&self) -> bool {
        let (total, replaced) = self.space_estimate(&self.background.lock());
        let live = self.live_bytes();
        if self.is_disk_full() {
            return replaced > 0 || self.log_files.has_old();
        }
        // A checkpoint syncs every file that changed. Taken for less, checkpoints would leave no time for compaction.
        replaced > live / 2 && total > (live / 100).saturating_mul(SPACE_PERCENT).max(SPACE_FLOOR)
    }

    /// Whether the older of the two kept checkpoints costs too much: the newest one then stands alone.
    pub(super) fn is_short_of_space(&self, background: &Background) -> bool {
        let (total, _) = self.space_estimate(background);
        let percent = if self.log_is() == LogIs::InDemand { KEEP_PERCENT_SHARED } else { KEEP_PERCENT };
        self.is_disk_full() || total > (self.live_bytes() / 100).saturating_mul(percent).max(SPACE_FLOOR)
    }

    /// Bytes of segment files on the disk, and how many of them are of generations that were replaced; from what is
    /// known in memory.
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
