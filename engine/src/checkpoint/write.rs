//! Takes a cut and writes it as a checkpoint: syncs the segment files, then commits a folder of links to them.
//!
//! `cut` runs between commands. `checkpoint` runs later on the background thread, in short steps, between which
//! maintenance gets turns (`Turns`).
//!
//! Before a file is synced, its dirty pages are *written back* to the disk in steps, so that the sync is short and does
//! not delay the WAL. *Write-behind* is the maintenance that does the same between checkpoints.
//! The write-back in `cut` is another one: it encodes the dirty trees into their segments.

use super::{Checkpoints, Retention, quick_check};
use crate::command::Settings;
use crate::directory::manifest::{MAX_ORDERING_LEN, Manifest, ProxyPosition};
use crate::env::map::MAX_POPULATE_STEP;
use crate::env::{DiskFile, Open};
use crate::error::Fault;
use crate::files::{self, SyncGroup};
use crate::key::{Generation, SegmentId};
use crate::pacing::writeback::MIN_STEP;
use crate::position::{Instance, LogPosition};
use crate::segment::{Place, SegmentCut};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A file tail of up to this many bytes is left to the final sync: a separate step would cost another disk round trip.
const SYNC_REST: u64 = 128 << 10;

/// The longest delay before written-back files are synced, even if their group is not full. The longer a file waits,
/// the more newly appended data its sync must write.
const SYNC_SOON: Duration = Duration::from_millis(100);

/// Maintenance gets one part in this many of a checkpoint's duration.
const MAINTENANCE_PART: u32 = 4;

/// A consistent point of the whole state: a length per segment.
#[derive(Debug, Clone)]
pub struct Cut {
    /// The last instance included.
    pub instance: Instance,
    /// The time of that instance, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The replicated settings after that instance.
    pub settings: Settings,
    /// The WAL position at which replay resumes.
    pub log_position: LogPosition,
    /// The deduplication window: the batch ids delivered so far.
    pub proxies: Vec<ProxyPosition>,
    /// Opaque consensus state to store with the checkpoint.
    pub ordering: Vec<u8>,
    /// The generation, length and totals of each segment.
    pub segments: Vec<SegmentCut>,
    /// Whether the other replicas cut at this instance too. Its checkpoint then outlasts later ones that are local.
    pub is_shared: bool,
    /// Whether its checkpoint becomes a restore point.
    pub is_point: bool,
    /// The number of replaced files ever queued for removal when the cut was taken. Its checkpoint may remove those.
    replaced: u64,
    /// The store's count of written bytes when the cut was taken.
    written: u64,
}

impl Cut {
    /// Returns the sum of the segments' digests, which is equal on all replicas at the same instance.
    pub fn digest(&self) -> u64 {
        self.segments.iter().fold(0, |sum, cut| sum.wrapping_add(cut.totals.digest))
    }
}

/// Statistics of a completed checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointInfo {
    /// The last instance included.
    pub instance: Instance,
    /// Bytes appended to segment files since the previous checkpoint.
    pub new_bytes: u64,
    /// The number of keys.
    pub keys: u64,
    /// Sum of the segments' digests.
    pub digest: u64,
    /// The time taken.
    pub duration: Duration,
}

impl CheckpointInfo {
    pub(super) fn new(manifest: &Manifest, new_bytes: u64, duration: Duration) -> CheckpointInfo {
        let (keys, digest) = (manifest.keys(), manifest.digest());
        CheckpointInfo { instance: manifest.instance, new_bytes, keys, digest, duration }
    }
}

/// The other work of the background thread, which a checkpoint occupies for a long time.
pub(crate) trait BackgroundWork {
    /// Copies every segment that an on-demand restore still reads from the backup.
    fn finish_restore(&self) -> Result<(), Fault>;

    /// Performs one unit of maintenance.
    fn take_turn(&self) -> Result<(), Fault>;
}

/// Divides the background thread's time between a checkpoint and maintenance, so that neither starves.
struct Turns<'c> {
    checkpoints: &'c Checkpoints,
    work: &'c dyn BackgroundWork,
    /// The start of the checkpoint, and the time that maintenance has had since.
    began: Duration,
    given: Duration,
    /// The WAL's write counter at the last turn.
    wal_writes: u64,
}

impl Turns<'_> {
    /// Ends a step of the checkpoint. Maintenance gets no turn without new writes, so it never delays a shutdown.
    fn end_step(&mut self) -> Result<(), Fault> {
        let Checkpoints { data, writeback, .. } = self.checkpoints;
        writeback.pause();
        let (now, wal_writes) = (data.now(), data.log_files.writes().0);
        if wal_writes != self.wal_writes && self.given <= now.saturating_sub(self.began) / MAINTENANCE_PART {
            self.work.take_turn()?;
            (self.given, self.wal_writes) = (self.given + data.now().saturating_sub(now), wal_writes);
        }
        Ok(())
    }
}

impl Checkpoints {
    /// Takes a cut: writes back the dirty trees, and reads one length per segment. Locks only the segments that
    /// those trees change. No command may be in flight. `ordering` is opaque consensus state to store with the checkpoint.
    ///
    /// # Errors
    /// Fails if the write-back finds corruption. The caller must not write to the engine again.
    ///
    /// # Panics
    /// Panics if `ordering` is longer than [`MAX_ORDERING_LEN`], which would make the checkpoint unreadable.
    pub fn cut(
        &self,
        instance: Instance,
        time_ms: u64,
        log_position: LogPosition,
        proxies: Vec<ProxyPosition>,
        ordering: Vec<u8>,
    ) -> Result<Cut, Fault> {
        assert!(ordering.len() <= MAX_ORDERING_LEN, "consensus state exceeds MAX_ORDERING_LEN");
        self.store.write_back_for_cut()?;
        let (segments, replaced) = self.store.generations().cut(instance);
        Ok(Cut {
            instance,
            time_ms,
            settings: self.store.settings(),
            log_position,
            proxies,
            ordering,
            segments,
            is_shared: false,
            is_point: false,
            replaced,
            written: self.store.written_bytes(),
        })
    }

    /// Abandons a cut that will not become a checkpoint, so that the files it references can be removed.
    pub fn abandon(&self, cut: &Cut) {
        self.store.layout().abandon_cut(cut.instance);
    }

    /// See [`Engine::checkpoint`](crate::engine::Engine::checkpoint). `work` takes turns with the checkpoint.
    pub(crate) fn checkpoint(
        &self,
        cut: &Cut,
        is_clean_stop: bool,
        work: &dyn BackgroundWork,
    ) -> Result<CheckpointInfo, Fault> {
        self.debt.during_checkpoint(|| self.write(cut, is_clean_stop, work))
    }

    fn write(&self, cut: &Cut, is_clean_stop: bool, work: &dyn BackgroundWork) -> Result<CheckpointInfo, Fault> {
        let started = self.data.now();
        let _one_at_a_time = self.writing.lock();
        if cut.instance < self.last_checkpoint() {
            return self.newest_info(started);
        }
        // A folder that is held for an external program to copy is not replaced. It has the same state as this cut.
        if cut.instance == self.last_checkpoint() && self.retention.lock().holds().contains(cut.instance) {
            self.store.layout().abandon_cut(cut.instance);
            return self.newest_info(started);
        }
        // An on-demand restore must first copy every segment that the cut references.
        work.finish_restore()?;
        let last = self.retention.lock().newest().map(|checkpoint| Arc::clone(&checkpoint.segments));
        self.writeback.begin_work();
        let wal_writes = self.data.log_files.writes().0;
        let mut turns = Turns { checkpoints: self, work, began: self.data.now(), given: Duration::ZERO, wal_writes };
        // Segments may be compacted meanwhile; the pending cut keeps their old files alive.
        let new_bytes = self.sync_segments(cut, last.as_deref(), &mut turns)?;
        let mut retention = self.retention.lock();
        let manifest = Manifest {
            shape: self.data.format.shape,
            instance: cut.instance,
            time_ms: cut.time_ms,
            log_position: cut.log_position,
            is_clean_stop,
            // A local checkpoint may replace the shared one, if nothing has been executed since.
            is_shared: cut.is_shared || retention.at(cut.instance).is_some_and(|replaced| replaced.is_shared),
            proxies: cut.proxies.clone(),
            segments: cut.segments.clone(),
            ordering: cut.ordering.clone(),
            images: BTreeSet::new(),
            settings: cut.settings.clone(),
            last_message: self.store.last_message().min(cut.instance),
        };
        let previous = retention.newest_folder();
        let folder = Manifest::folder(&self.data.directory.checkpoints(), cut.instance);
        self.write_folder(&mut retention, &folder, &manifest, previous.as_deref())?;
        *self.store.place().checkpoint.lock() = Some(folder.clone());
        retention.insert(folder, &manifest);
        self.store.layout().complete_cuts(cut.instance);
        self.last_checkpoint.store(cut.instance.get(), Ordering::Release);
        drop(retention);
        self.apply_retention(cut.replaced, &mut || turns.end_step())?;
        self.written_at_checkpoint.store(cut.written, Ordering::Relaxed);
        Ok(CheckpointInfo::new(&manifest, new_bytes, self.data.now().saturating_sub(started)))
    }

    /// Describes the newest existing checkpoint, for calls that write no new one.
    fn newest_info(&self, started: Duration) -> Result<CheckpointInfo, Fault> {
        let newest = self.newest_checkpoint()?;
        Ok(CheckpointInfo::new(newest.manifest(), 0, self.data.now().saturating_sub(started)))
    }

    /// Syncs the changed segment files up to the cut and returns the number of new bytes.
    fn sync_segments(&self, cut: &Cut, before: Option<&Vec<SegmentCut>>, turns: &mut Turns<'_>) -> Result<u64, Fault> {
        let mut new_bytes = 0;
        let mut group = SyncGroup::new(self.data.disk());
        let clock = &self.data.environment.clock;
        let mut synced = clock.elapsed();
        for (number, segment) in cut.segments.iter().enumerate() {
            self.images.build_for_cut(number, segment)?;
            let old = before.and_then(|before| before.get(number)).copied().unwrap_or_default();
            if segment.length == 0 || (old.generation, old.length) == (segment.generation, segment.length) {
                continue;
            }
            let start = if old.generation == segment.generation { old.length } else { 0 };
            new_bytes += segment.length - start;
            let id = SegmentId(number as u16);
            self.write_back_image(&self.store.place().image_path(id, segment.generation), turns)?;
            let path = self.store.place().segment_path(id, segment.generation);
            let file = group.open(path.clone(), Open::ReadWrite)?;
            quick_check::extend_segment(&self.store.segments()[number], file.as_ref())
                .map_err(Fault::io("extending", &path))?;
            if let Some(mut guard) = self.store.segments()[number].lock_installed() {
                guard.installed_mut().note_checkpoint();
            }
            self.write_back(id, segment.generation, file.as_ref(), start, turns)?;
            if group.is_full() || clock.elapsed() >= synced + SYNC_SOON {
                group.sync()?;
                synced = clock.elapsed();
            }
            turns.end_step()?;
        }
        group.sync()?;
        if new_bytes > 0 {
            let folder = self.data.directory.segments();
            self.data.disk().sync_folder(&folder).map_err(Fault::sync(&folder))?;
        }
        Ok(new_bytes)
    }

    /// Writes back a large index image in steps. The sync of all images would otherwise write them at once.
    fn write_back_image(&self, path: &Path, turns: &mut Turns<'_>) -> Result<(), Fault> {
        // Most segments have no image outside the previous checkpoint.
        let len = self.data.disk().metadata(path).map_or(0, |metadata| metadata.len);
        let Some(Ok(file)) = (len > SYNC_REST).then(|| self.data.disk().open(path, Open::Read)) else { return Ok(()) };
        for at in (0..len).step_by(MIN_STEP as usize) {
            self.writeback.disk_cache().write_back(file.as_ref(), path, at, MIN_STEP.min(len - at))?;
            turns.end_step()?;
        }
        Ok(())
    }

    /// Writes back a segment file in steps, from `start` to the end of the file. This includes data appended after the
    /// cut, which the following sync would otherwise write all at once.
    fn write_back(
        &self,
        id: SegmentId,
        generation: Generation,
        file: &dyn DiskFile,
        start: u64,
        turns: &mut Turns<'_>,
    ) -> Result<(), Fault> {
        let path = self.store.place().segment_path(id, generation);
        let end = file.len().map_err(Fault::io("reading the length of", &path))?;
        // If the segment is compacted meanwhile, the tail of this file is deallocated.
        let is_hole = |at| {
            self.store.segments()[id.index()].generation() != generation
                && self.data.disk().metadata(&path).is_ok_and(|metadata| metadata.allocated <= at)
        };
        let mut at = start;
        while at < end && !is_hole(at) {
            let len = self.writeback.step_len().min(end - at);
            if let Some(mut guard) = self.store.segments()[id.index()].lock_installed()
                && guard.installed().generation() == generation
            {
                let installed = guard.installed_mut();
                // `given` is the length that has been submitted to the disk. A short rest is left to the sync.
                if installed.length() <= installed.given() + SYNC_REST {
                    installed.begin_writeback(installed.length());
                    break;
                }
                // Skip what write-behind has already written, which it does in whole `MAX_POPULATE_STEP` units.
                let written = installed.given() / MAX_POPULATE_STEP * MAX_POPULATE_STEP;
                if at < written {
                    at = written;
                    continue;
                }
                installed.begin_writeback(at + len);
            }
            self.writeback.disk_cache().write_back(file, &path, at, len)?;
            at += len;
            turns.end_step()?;
        }
        Ok(())
    }

    /// Creates a checkpoint folder with the manifest and hard links to the already durable segment files. The final
    /// rename commits the checkpoint.
    pub(super) fn write_folder(
        &self,
        retention: &mut Retention,
        folder: &Path,
        manifest: &Manifest,
        previous: Option<&Path>,
    ) -> Result<(), Fault> {
        let disk = self.data.disk();
        let new_folder = folder.with_extension("new");
        files::remove_folder(disk, &new_folder)?;
        let result = (|| {
            disk.create_folder(&new_folder).map_err(Fault::io("creating", &new_folder))?;
            for (id, cut) in manifest.files() {
                let name = Place::segment_name(id, cut.generation);
                let from = self.store.place().folder.join(&name);
                disk.hard_link(&from, &new_folder.join(&name)).map_err(Fault::io("linking", &from))?;
            }
            let images = self.images.link_images(manifest, &new_folder, previous)?;
            let manifest = Manifest { images: images.all, ..manifest.clone() };
            let newest = retention.newest_folder();
            quick_check::write_manifest(disk, &new_folder, &manifest, newest.as_deref())?;
            retention.put_in_place(&new_folder, folder, manifest.instance)?;
            self.images.mark_checkpointed(&images.new);
            Ok(())
        })();
        if result.is_err() {
            // Best effort: the next startup also removes it.
            let _ = files::remove_folder(disk, &new_folder);
        }
        result
    }
}
