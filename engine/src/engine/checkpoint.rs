//! Cuts and checkpoints. A cut is a consistent point of the whole state; a checkpoint makes it durable.

use super::retention::{CheckpointFolder, RetainedCheckpoint};
use super::writeback_throttle::{WRITEBACK_STEP, WritebackThrottle};
use super::{Background, Engine, PendingCut, quick_check};
use crate::env::map::POPULATE_STEP;
use crate::env::{DiskFile, Open};
use crate::error::Fault;
use crate::files::{self, Job, SyncGroup};
use crate::key::{Generation, SegmentId};
use crate::manifest::{MAX_ORDERING_LEN, Manifest, ProxyPosition};
use crate::position::{Instance, LogPosition};
use crate::segment::{Place, SegmentCut};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of checkpoints retained when disk space allows.
const KEPT: usize = 2;

/// A file tail of up to this many bytes is left to the final sync: a separate step would cost another disk round trip.
const SYNC_REST: u64 = 128 << 10;

/// The longest delay before written-back files are synced, even if their group is not full. The longer a file waits,
/// the more newly appended data its sync must write.
const SYNC_SOON: Duration = Duration::from_millis(100);

/// A consistent point of the whole state: a length per segment.
#[derive(Debug, Clone)]
pub struct Cut {
    /// The last instance included.
    pub instance: Instance,
    /// The time of that instance, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The WAL position at which replay resumes.
    pub log_position: LogPosition,
    /// The deduplication window: the batch ids delivered so far.
    pub proxies: Vec<ProxyPosition>,
    /// Opaque consensus state to store with the checkpoint.
    pub ordering: Vec<u8>,
    /// The generation, length and totals of each segment.
    pub segments: Vec<SegmentCut>,
    /// The number of files ever queued as garbage when the cut was taken.
    replaced: u64,
}

/// Statistics of a completed checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointInfo {
    /// The last instance included.
    pub instance: Instance,
    /// Bytes appended to segment files since the previous checkpoint.
    pub new_bytes: u64,
    /// The number of keys.
    pub live_records: u64,
    /// Sum of the segments' digests.
    pub digest: u64,
    /// The time taken.
    pub duration: Duration,
}

impl Engine {
    /// Takes a cut by reading one length per segment, without locking any segment. No command may be in flight.
    /// `ordering` is opaque consensus state to store with the checkpoint.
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
    ) -> Cut {
        assert!(ordering.len() <= MAX_ORDERING_LEN, "consensus state exceeds MAX_ORDERING_LEN");
        let no_swap = self.layout.lock();
        let segments = self.freeze();
        self.name_generations();
        let replaced = self.garbage.lock().pushed();
        self.pending_cuts.lock().push(PendingCut {
            instance,
            segments: segments.clone(),
            left_images: BTreeSet::new(),
        });
        drop(no_swap);
        Cut { instance, time_ms, log_position, proxies, ordering, segments, replaced }
    }

    /// Disables the writeback throttle for all later checkpoints. Used at shutdown.
    pub fn hurry(&self) {
        self.hurries.store(true, Ordering::Relaxed);
    }

    /// Makes a cut durable as a checkpoint, then removes older checkpoints and the segment and WAL files that no
    /// retained checkpoint needs. Call it from a single background thread. `is_clean_stop` records that the WAL ends at
    /// the cut's position.
    ///
    /// If a donor's newer checkpoint was installed after the cut was taken, it already covers the cut, and the result
    /// describes that checkpoint.
    ///
    /// # Errors
    /// On a full disk, earlier checkpoints stay intact and the caller can retry later. Any other fault is fatal.
    pub fn checkpoint(&self, cut: &Cut, is_clean_stop: bool) -> Result<CheckpointInfo, Fault> {
        let started = self.environment.clock.elapsed();
        let _one_at_a_time = self.checkpointing.lock();
        if cut.instance < self.last_checkpoint() {
            return self.newest_info(started);
        }
        // A held folder may be in the middle of a copy, so it is not replaced. It has the same state as this cut.
        if cut.instance == self.last_checkpoint() && self.background.lock().holds.contains(cut.instance) {
            self.abandon(cut);
            return self.newest_info(started);
        }
        // An on-demand restore must first copy every segment that the cut references.
        while self.bring_backup_backed()? {}
        let last = self.background.lock().checkpoints.last().map(|checkpoint| Arc::clone(&checkpoint.segments));
        let mut throttle = match is_clean_stop || self.hurries.load(Ordering::Relaxed) {
            true => WritebackThrottle::new(self, 0),
            false => WritebackThrottle::sharing_disk_with_wal(self, self.wants_space()),
        };
        // Segments may be compacted meanwhile; the pending cut keeps their old files alive.
        let new_bytes = self.sync_segments(cut, last.as_deref(), &mut throttle)?;
        let mut background = self.background.lock();
        let manifest = Manifest {
            shape: self.format.shape,
            instance: cut.instance,
            time_ms: cut.time_ms,
            log_position: cut.log_position,
            is_clean_stop,
            proxies: cut.proxies.clone(),
            segments: cut.segments.clone(),
            ordering: cut.ordering.clone(),
            images: BTreeSet::new(),
        };
        let previous = background.checkpoints.last().map(|checkpoint| checkpoint.folder.path());
        let folder = Manifest::folder(&self.directory.checkpoints(), cut.instance);
        self.write_folder(&mut background, &folder, &manifest, previous.as_deref())?;
        *self.place.checkpoint.lock() = Some(folder.clone());
        background.checkpoints.push(RetainedCheckpoint {
            instance: cut.instance,
            folder: CheckpointFolder::new(folder),
            log_position: cut.log_position,
            segments: Arc::new(cut.segments.clone()),
        });
        // Later cuts are still waiting for their checkpoints.
        self.pending_cuts.lock().retain(|pending| pending.instance > cut.instance);
        self.last_checkpoint.store(cut.instance.get(), Ordering::Release);
        let throttle = Mutex::new(throttle);
        self.drop_old_checkpoints(&mut background, cut.replaced, &|| self.keep_up(&mut throttle.lock()).map(drop))?;
        Ok(CheckpointInfo {
            instance: cut.instance,
            new_bytes,
            live_records: manifest.live_records(),
            digest: manifest.digest(),
            duration: self.environment.clock.elapsed().saturating_sub(started),
        })
    }

    /// Abandons a cut that will not become a checkpoint, so that the files it references can be removed.
    pub fn abandon(&self, cut: &Cut) {
        let _no_swap = self.layout.lock();
        self.pending_cuts.lock().retain(|pending| pending.instance != cut.instance);
    }

    /// Describes the newest existing checkpoint, for calls that write no new one.
    fn newest_info(&self, started: Duration) -> Result<CheckpointInfo, Fault> {
        let newest = self.newest_checkpoint()?;
        let manifest = newest.manifest();
        Ok(CheckpointInfo {
            instance: manifest.instance,
            new_bytes: 0,
            live_records: manifest.live_records(),
            digest: manifest.digest(),
            duration: self.environment.clock.elapsed().saturating_sub(started),
        })
    }

    /// Applies checkpoint retention. The newest checkpoint is already durable, so a full disk or a permission error is
    /// only logged, and the next checkpoint finishes the cleanup.
    pub(super) fn drop_old_checkpoints(
        &self,
        background: &mut Background,
        replaced: u64,
        between: Job<'_>,
    ) -> Result<(), Fault> {
        let keep = if self.is_short_of_space(background) { 1 } else { KEPT };
        match self.drop_old(background, keep, replaced, between) {
            Err(fault) if fault.is_transient() || fault.is_permission_denied() => {
                tracing::warn!(%fault, "failed to remove some obsolete files after the checkpoint");
                Ok(())
            }
            result => result,
        }
    }

    /// Syncs the changed segment files up to the cut and returns the number of new bytes.
    fn sync_segments(
        &self,
        cut: &Cut,
        before: Option<&Vec<SegmentCut>>,
        throttle: &mut WritebackThrottle,
    ) -> Result<u64, Fault> {
        let mut new_bytes = 0;
        let mut group = SyncGroup::new(self.environment.disk.as_ref());
        let clock = &self.environment.clock;
        let mut synced = clock.elapsed();
        for (number, segment) in cut.segments.iter().enumerate() {
            throttle.compute(|| self.image_cut(number, segment))?;
            let old = before.and_then(|before| before.get(number)).copied().unwrap_or_default();
            if segment.length == 0 || (old.generation, old.length) == (segment.generation, segment.length) {
                continue;
            }
            let start = if old.generation == segment.generation { old.length } else { 0 };
            new_bytes += segment.length - start;
            let id = SegmentId(number as u16);
            let path = self.place.segment_path(id, segment.generation);
            let file = group.open(path.clone(), Open::ReadWrite)?;
            quick_check::extend_segment(&self.segments[number], file.as_ref())
                .map_err(Fault::io("extending", &path))?;
            self.write_back(id, segment.generation, file.as_ref(), start, throttle)?;
            if group.is_full() || clock.elapsed() >= synced + SYNC_SOON {
                throttle.write(|| group.sync())?;
                synced = clock.elapsed();
                self.leave_the_disk(throttle)?;
            }
        }
        group.sync()?;
        if new_bytes > 0 {
            let folder = self.directory.segments();
            self.environment.disk.sync_folder(&folder).map_err(Fault::sync(&folder))?;
        }
        Ok(new_bytes)
    }

    /// Writes back a segment file in steps, from `start` to the end of the file. This includes data appended after the
    /// cut, which the following sync would otherwise write all at once.
    fn write_back(
        &self,
        id: SegmentId,
        generation: Generation,
        file: &dyn DiskFile,
        start: u64,
        throttle: &mut WritebackThrottle,
    ) -> Result<(), Fault> {
        let path = self.place.segment_path(id, generation);
        let end = file.len().map_err(Fault::io("asking for the length of", &path))?;
        // If the segment is compacted meanwhile, the tail of this file is deallocated.
        let is_hole = |at| {
            self.segments[id.index()].cut().generation != generation
                && self.environment.disk.metadata(&path).is_ok_and(|metadata| metadata.allocated <= at)
        };
        let mut at = start;
        while at < end && !is_hole(at) {
            let len = WRITEBACK_STEP.min(end - at);
            if let Some(mut guard) = self.segments[id.index()].lock_installed()
                && guard.installed().generation() == generation
            {
                let installed = guard.installed_mut();
                if installed.length() <= installed.given() + SYNC_REST {
                    installed.begin_writeback(installed.length());
                    break;
                }
                // Skip what write-behind has already written, which it does in whole `POPULATE_STEP` units.
                let written = installed.given() / POPULATE_STEP * POPULATE_STEP;
                if at < written {
                    at = written;
                    continue;
                }
                installed.begin_writeback(at + len);
            }
            throttle.write(|| self.disk_cache.write_back(file, &path, at, len))?;
            at += len;
            self.leave_the_disk(throttle)?;
        }
        Ok(())
    }

    /// Creates a checkpoint folder with the manifest and hard links to the already durable segment files. The final
    /// rename commits the checkpoint.
    pub(super) fn write_folder(
        &self,
        background: &mut Background,
        folder: &Path,
        manifest: &Manifest,
        previous: Option<&Path>,
    ) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        let new_folder = folder.with_extension("new");
        files::remove_folder(disk, &new_folder)?;
        let result = (|| {
            disk.create_folder(&new_folder).map_err(Fault::io("creating", &new_folder))?;
            for (id, cut) in manifest.files() {
                let name = Place::segment_name(id, cut.generation);
                let from = self.place.folder.join(&name);
                disk.hard_link(&from, &new_folder.join(&name)).map_err(Fault::io("linking", &from))?;
            }
            let images = self.link_images(manifest, &new_folder, previous)?;
            let manifest = Manifest { images: images.all, ..manifest.clone() };
            let newest = background.checkpoints.last().map(|checkpoint| checkpoint.folder.path());
            quick_check::write_manifest(disk, &new_folder, &manifest, newest.as_deref())?;
            self.put_in_place(background, &new_folder, folder, manifest.instance)?;
            self.images_are_kept(&images.new);
            Ok(())
        })();
        if result.is_err() {
            // Best effort: the next startup also removes it.
            let _ = files::remove_folder(disk, &new_folder);
        }
        result
    }
}
