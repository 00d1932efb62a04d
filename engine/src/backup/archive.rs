//! The archive: the history that a point-in-time restore replays.
//!
//! ```text
//! base ======span======span====== base ======span======      (gap)      base ======span====== newest checkpoint
//! '------------------------- one range ---------------'                 '---- another range ----'
//! ```
//!
//! A *base* is a checkpoint, kept through hard links. A *span* is an immutable file with the batches that were executed
//! between two instances. The replication layer copies them from the WAL before each checkpoint, so the WAL is trimmed
//! as usual and startup reads nothing here. It calls `extend`, then `append` for each batch, and `finish`. Short spans
//! are then merged into longer ones. Between checkpoints, `maintain` adds bases and removes old history.
//!
//! The [restore points](Points) are bases too. They need no spans, and have a folder of their own, so that they neither
//! end with the history nor enter backups.
//!
//! The database never depends on its archive. After a failure the archive continues at a new base, and on a full disk
//! it is given up before writes are refused.

mod corruption;
mod merge;
mod points;
mod span;
mod timeline;

#[cfg(test)]
mod tests;

pub use points::{Listed, Point, Points, Preparation};
pub use span::{ArchivedBatch, Span, SpanReader};
pub use timeline::{Base, Extent, Mark, Timeline, chain, ranges};

use crate::checkpoint::{Checkpoints, PinnedCheckpoint};
use crate::directory::OpenDirectory;
use crate::directory::manifest::Manifest;
use crate::env::Disk;
use crate::error::Fault;
use crate::files;
use crate::key::SegmentId;
use crate::pacing::disk_space::DiskSpace;
use crate::position::Instance;
use crate::segment::Place;
use crate::store::Store;
use crate::version::ClusterVersion;
use parking_lot::Mutex;
use span::SpanWriter;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Bases per retention period. A base can cost a full copy of the data, and a restore replays from the last one. With
/// two, at most one and a half periods are kept.
const BASES_PER_PERIOD: u64 = 2;
/// A base is also added once the spans after the last one have this many times its size, and are at least one part in
/// this many of all spans.
const SIZE_RATIO: u64 = 4;
/// The name of a span or a base while it is being written.
const NEW_SPAN: &str = "span.new";
const NEW_BASE: &str = "base.new";
/// The extension of a base that is being removed.
const OLD: &str = "old";

/// The archive of a data directory. The background thread extends, trims and scrubs it.
pub struct Archive {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    checkpoints: Arc<Checkpoints>,
    points: Points,
    folder: PathBuf,
    retention: Mutex<Option<Duration>>,
    /// The contents, readable without waiting for IO. Empty until the folder has been read.
    timeline: Mutex<Arc<Timeline>>,
    /// The archive lock, held while the folder is read or changed. `None` until it has been read.
    upkeep: Mutex<Option<Upkeep>>,
    /// Whether the folder has been read, readable without the archive lock.
    is_read: AtomicBool,
    /// Cloned by each pin.
    pins: Arc<()>,
    /// The segments to verify ahead of the scrubber.
    suspects: Mutex<BTreeSet<SegmentId>>,
    /// See [`Archive::take_gaps`].
    gaps: Mutex<Vec<Fault>>,
}

struct Upkeep {
    /// The last checkpoint that was considered as a base.
    considered: Option<Instance>,
    /// Whether the folder may hold files that are not in the timeline.
    has_garbage: bool,
    /// The spans up to this instance are not merged: a backup reads them or has them, or their merge has failed.
    sealed: Instance,
}

impl Upkeep {
    fn seal(&mut self, timeline: &Timeline) {
        self.sealed = timeline.spans.iter().map(|span| span.extent.to.instance).fold(self.sealed, Ord::max);
    }
}

/// The contents of an archive, which stay on disk until this value is dropped or the disk runs low on space.
pub struct PinnedArchive {
    /// The bases and spans.
    pub timeline: Arc<Timeline>,
    _pin: Arc<()>,
}

impl Archive {
    pub(crate) fn new(
        data: Arc<OpenDirectory>,
        store: Arc<Store>,
        space: Arc<DiskSpace>,
        checkpoints: Arc<Checkpoints>,
    ) -> Archive {
        let folder = data.directory.archive();
        let points = Points::new(Arc::clone(&data), Arc::clone(&store), Arc::clone(&space), Arc::clone(&checkpoints));
        let (retention, timeline, upkeep, is_read, pins, suspects, gaps) = Default::default();
        Archive {
            data,
            store,
            space,
            checkpoints,
            points,
            folder,
            retention,
            timeline,
            upkeep,
            is_read,
            pins,
            suspects,
            gaps,
        }
    }

    /// Returns the restore points.
    pub fn points(&self) -> &Points {
        &self.points
    }

    /// Sets how far back restores must reach. With `None`, the default, an existing archive neither grows nor expires.
    pub fn set_retention(&self, retention: Option<Duration>) {
        *self.retention.lock() = retention;
    }

    /// Returns how far back restores must reach.
    pub fn retention(&self) -> Option<Duration> {
        *self.retention.lock()
    }

    /// Returns the contents, without IO. They are empty until the first maintenance step or [`Archive::ensure_read`].
    pub fn timeline(&self) -> Arc<Timeline> {
        Arc::clone(&self.timeline.lock())
    }

    /// Reads the folder, unless that has happened since startup.
    pub fn ensure_read(&self) {
        if !self.is_read.load(Ordering::Acquire) {
            self.locked(|_| ());
        }
    }

    /// Keeps the current contents from expiring, and from being merged.
    pub fn pin(&self) -> PinnedArchive {
        self.locked(|upkeep| {
            let timeline = self.timeline();
            upkeep.seal(&timeline);
            PinnedArchive { timeline, _pin: Arc::clone(&self.pins) }
        })
    }

    /// Starts a span at the end of the range that includes the newest checkpoint, which becomes a base if there is no
    /// such range. Returns `None` if retention is off or the disk is low on space.
    ///
    /// # Errors
    /// Fails on an IO error, which need not stop the replica.
    pub fn extend(&self) -> Result<Option<Extension<'_>>, Fault> {
        let Some(retention) = self.retention() else { return Ok(None) };
        self.locked(|upkeep| self.consider_base(upkeep, retention))?;
        let Some(range) = self.timeline().range_at(self.checkpoints.last_checkpoint()) else { return Ok(None) };
        let writer = SpanWriter::create(self.data.disk(), &self.folder.join(NEW_SPAN))?;
        Ok(Some(Extension { archive: self, from: range.to, writer }))
    }

    /// Performs one step of adding a base or removing history, and returns whether there may be more.
    pub(crate) fn maintain(&self) -> bool {
        let suspect = self.suspects.lock().pop_first();
        if let Some(id) = suspect {
            self.scrub(id);
            return true;
        }
        // They give up their space before the history does.
        if self.points.maintain() {
            return true;
        }
        let step = self.locked(|upkeep| {
            if self.remove_garbage(upkeep)? || self.give_up_space(upkeep)? {
                return Ok(true);
            }
            let Some(retention) = self.retention() else { return Ok(false) };
            if upkeep.considered != Some(self.checkpoints.last_checkpoint()) {
                self.consider_base(upkeep, retention)?;
            }
            self.expire(upkeep, retention)
        });
        step.unwrap_or_else(|fault: Fault| {
            tracing::warn!(%fault, "failed to maintain the archive");
            false
        })
    }

    /// Runs `work` under the archive lock, after reading the folder if necessary.
    fn locked<T>(&self, work: impl FnOnce(&mut Upkeep) -> T) -> T {
        work(self.upkeep.lock().get_or_insert_with(|| {
            let loaded = self.load().inspect_err(|fault| tracing::warn!(%fault, "cannot read the archive"));
            self.is_read.store(true, Ordering::Release);
            // Files that could not be read are not garbage.
            Upkeep { considered: None, has_garbage: loaded.unwrap_or(false), sealed: Instance::ZERO }
        }))
    }

    /// Reads the folder, and returns whether it exists.
    fn load(&self) -> Result<bool, Fault> {
        let disk = self.data.disk();
        if disk.metadata(&self.folder).is_err() {
            return Ok(false);
        }
        files::remove_incrementally(disk, &self.folder.join(NEW_SPAN))?;
        files::remove_folder(disk, &self.folder.join(NEW_BASE))?;
        let (mut timeline, damage) = Timeline::read(disk, &self.folder)?;
        for fault in damage {
            tracing::warn!(%fault, "a file of the archive is unusable, which leaves a gap in the restorable history");
            if let Fault::Corrupt { path, .. } = &fault
                && let Err(fault) = self.rename_corrupt(path)
            {
                tracing::warn!(%fault, "failed to maintain the archive");
            }
            self.note_gap(fault);
        }
        if let Err(fault) = self.remove_covered(&mut timeline.spans) {
            tracing::warn!(%fault, "failed to remove redundant files of the archive");
        }
        // Startup fell back to an older checkpoint, and overwrites the bytes that these bases share with it (S1).
        let newest = self.checkpoints.last_checkpoint();
        while let Some(base) = timeline.bases.pop_if(|base| base.mark.instance > newest) {
            retire(disk, &base.folder)?;
        }
        if self.retention().is_none() && !timeline.bases.is_empty() {
            let folder = self.folder.display();
            tracing::warn!(%folder, "retention is off; the archive is kept until you stop the server and delete it");
        }
        *self.timeline.lock() = Arc::new(timeline);
        Ok(true)
    }

    fn change(&self, change: impl FnOnce(&mut Timeline)) {
        change(Arc::make_mut(&mut self.timeline.lock()));
    }

    /// Makes the newest checkpoint a base if no range includes it, or if the last base is too far back or cannot
    /// be restored.
    fn consider_base(&self, upkeep: &mut Upkeep, retention: Duration) -> Result<(), Fault> {
        // The checkpoint lacks its files until an on-demand restore has copied them.
        if self.store.backup_backed_count() > 0 {
            return Ok(());
        }
        upkeep.considered = Some(self.checkpoints.last_checkpoint());
        let (timeline, checkpoint) = (self.timeline(), self.checkpoints.newest_checkpoint()?);
        let Manifest { instance, time_ms, .. } = *checkpoint.manifest();
        let is_recent = |base: &Base| {
            let is_old = time_ms.saturating_sub(base.mark.time_ms) >= millis(retention) / BASES_PER_PERIOD;
            base.mark.instance == instance || !is_old && !self.has_long_replay(&timeline, base)
        };
        let is_included = timeline.range_at(instance).is_some();
        // No base is needed if the history reaches this checkpoint from a recent one. A full disk gets none.
        if is_included && timeline.bases.last().is_some_and(is_recent) || self.space.is_too_full_for_archive() {
            return Ok(());
        }
        // Index images would only speed up a restore.
        let manifest = Manifest { images: BTreeSet::new(), ..checkpoint.manifest().clone() };
        let folder = link_base(self.data.disk(), &checkpoint, &manifest, &self.folder)?;
        self.sync(self.data.directory.root())?;
        if let Some(before) = timeline.ranges().last().filter(|_| !is_included) {
            let (after, resumes) = (before.to.instance.get(), instance.get());
            tracing::warn!(after, resumes, "the restorable history of this replica has a gap");
        }
        self.change(|timeline| timeline.bases.push(Base::of(folder, &manifest)));
        Ok(())
    }

    /// Returns whether the spans after a base are much larger than it, and a large part of the archive. Another base is
    /// then cheap, and lets a full disk take part of the history instead of all.
    fn has_long_replay(&self, timeline: &Timeline, base: &Base) -> bool {
        let bytes_after = |instance| -> u64 {
            timeline.spans.iter().filter(|span| span.extent.to.instance > instance).map(|span| span.len).sum()
        };
        let limit = base.len.saturating_mul(SIZE_RATIO).max(bytes_after(Instance::ZERO) / SIZE_RATIO);
        bytes_after(base.mark.instance) >= limit.max(self.data.format.log_file_len)
    }

    /// Drops the oldest base if no restore within the retention period needs it. Returns whether it did.
    fn expire(&self, upkeep: &mut Upkeep, retention: Duration) -> Result<bool, Fault> {
        let timeline = self.timeline();
        let [oldest, next, ..] = &timeline.bases[..] else { return Ok(false) };
        let last = chain(oldest.mark.instance, &timeline.spans).pop();
        let end = last.map_or(oldest.mark, |span| span.extent.to);
        let clock = &self.data.environment.clock;
        let horizon_ms = if clock.is_trusted() { clock.now_ms().saturating_sub(millis(retention)) } else { 0 };
        // The base serves restores until the next base or the end of its range. A pin keeps it too.
        let is_expired = next.mark.time_ms.min(end.time_ms) < horizon_ms && Arc::strong_count(&self.pins) == 1;
        if is_expired {
            self.drop_oldest(upkeep)?;
        }
        Ok(is_expired)
    }

    /// Frees something if the disk is low on space: spare files first, then the oldest history. Returns whether it did.
    fn give_up_space(&self, upkeep: &mut Upkeep) -> Result<bool, Fault> {
        let Some(oldest) = self.timeline().bases.first().map(|base| base.mark.instance) else { return Ok(false) };
        if !self.space.is_too_full_for_archive() {
            return Ok(false);
        }
        if !self.space.release_spare(true)? {
            tracing::warn!(base = oldest.get(), "the disk is low on space; giving up the oldest restorable history");
            self.drop_oldest(upkeep)?;
        }
        Ok(true)
    }

    /// Drops the oldest base and the spans that only it can reach.
    fn drop_oldest(&self, upkeep: &mut Upkeep) -> Result<(), Fault> {
        let Some(oldest) = self.timeline().bases.first().cloned() else { return Ok(()) };
        self.change(|timeline| {
            timeline.bases.remove(0);
            let first = timeline.bases.first().map_or(Instance::MAX, |base| base.mark.instance);
            timeline.spans.retain(|span| span.extent.to.instance > first);
        });
        upkeep.has_garbage = true;
        retire(self.data.disk(), &oldest.folder)
    }

    /// Removes one retired base, or one file that precedes the oldest base. Returns whether there was one.
    fn remove_garbage(&self, upkeep: &mut Upkeep) -> Result<bool, Fault> {
        if !std::mem::take(&mut upkeep.has_garbage) {
            return Ok(false);
        }
        let disk = self.data.disk();
        let first = self.timeline().bases.first().map_or(Instance::MAX, |base| base.mark.instance);
        for name in disk.list(&self.folder).map_err(Fault::io("listing", &self.folder))? {
            let is_retired = name
                .split_once('.')
                .is_some_and(|(base, extension)| extension == OLD && Manifest::instance_of_name(base).is_some());
            if is_retired || Manifest::instance_of_name(&name).is_some_and(|base| base < first) {
                files::remove_folder(disk, &self.folder.join(name))?;
            } else if Span::instances_of_name(name.trim_end_matches(corruption::SET_ASIDE))
                .is_some_and(|(_, to)| to <= first)
            {
                files::remove_incrementally(disk, &self.folder.join(&name))?;
                self.change(|timeline| timeline.spans.retain(|span| !span.path.ends_with(&name)));
            } else {
                continue;
            }
            upkeep.has_garbage = true;
            break;
        }
        Ok(upkeep.has_garbage)
    }

    /// Durably gives a finished span its name.
    fn publish(&self, span: Span) -> Result<Span, Fault> {
        let path = self.folder.join(span.name());
        self.data.disk().rename(&span.path, &path).map_err(Fault::io("renaming", &span.path))?;
        self.sync(&self.folder)?;
        Ok(Span { path, ..span })
    }

    fn sync(&self, folder: &Path) -> Result<(), Fault> {
        self.data.disk().sync_folder(folder).map_err(Fault::sync(folder))
    }
}

/// Durably makes a checkpoint a base in `parent`, with the files that `manifest` lists. Returns the base's folder.
fn link_base(
    disk: &dyn Disk,
    checkpoint: &PinnedCheckpoint,
    manifest: &Manifest,
    parent: &Path,
) -> Result<PathBuf, Fault> {
    let (new, folder) = (parent.join(NEW_BASE), Manifest::folder(parent, manifest.instance));
    // An unusable base may have this name.
    [&new, &folder].into_iter().try_for_each(|left| files::remove_folder(disk, left))?;
    disk.create_folder(&new).map_err(Fault::io("creating", &new))?;
    let link = || {
        for (id, cut) in manifest.files() {
            let image = manifest.images.contains(&id).then(|| Place::image_name(id, cut.generation));
            for name in image.into_iter().chain([Place::segment_name(id, cut.generation)]) {
                checkpoint.link(&name, &new.join(&name))?;
            }
        }
        files::write_atomically(disk, &Manifest::path(&new), &manifest.encode())?;
        disk.rename(&new, &folder).map_err(Fault::io("renaming", &new))
    };
    // Best effort: the links would keep their files' space until the next start.
    link().inspect_err(|_| drop(files::remove_folder(disk, &new)))?;
    disk.sync_folder(parent).map_err(Fault::sync(parent))?;
    Ok(folder)
}

/// Renames a base durably, so that a crash during its removal leaves no partial base under a valid name.
fn retire(disk: &dyn Disk, base: &Path) -> Result<(), Fault> {
    let (old, parent) = (base.with_extension(OLD), base.parent().unwrap_or(base));
    files::remove_folder(disk, &old)?;
    match disk.rename(base, &old) {
        Ok(()) => disk.sync_folder(parent).map_err(Fault::sync(parent)),
        // On some file systems a rename needs space. Without its manifest, the folder is no base either.
        Err(_) => files::remove_incrementally(disk, &Manifest::path(base)),
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A span that is being added to an archive. Dropping it discards the span.
pub struct Extension<'a> {
    archive: &'a Archive,
    from: Mark,
    writer: SpanWriter,
}

impl Extension<'_> {
    /// Returns the last instance that is already archived.
    pub fn after(&self) -> Instance {
        self.from.instance
    }

    /// Appends the next executed batch.
    ///
    /// # Errors
    /// Fails if the history before this span had to be given up for space, or on an IO error.
    pub fn append(&mut self, batch: &ArchivedBatch) -> Result<(), Fault> {
        if self.writer.append(batch)? {
            while self.archive.space.is_too_full_for_archive() && self.archive.maintain() {}
            self.check_start()?;
        }
        Ok(())
    }

    /// Fails if the range that this span continues has been given up for space meanwhile.
    fn check_start(&self) -> Result<(), Fault> {
        let range = self.archive.timeline().range_at(self.from.instance);
        range.map(drop).ok_or_else(|| Fault::Refused("the disk is too full to keep any history".into()))
    }

    /// Makes the span durable. `to` is the last instance that it covers, and `version` can execute all its batches.
    ///
    /// # Errors
    /// Those of [`Extension::append`].
    pub fn finish(mut self, to: Mark, version: ClusterVersion) -> Result<(), Fault> {
        let span = self.writer.finish(self.archive.data.format.shape.cluster, version, self.from, to)?;
        self.archive.locked(|_| {
            self.check_start()?;
            let spans = vec![self.archive.publish(span)?];
            self.archive.change(|timeline| timeline.merge(Timeline { spans, ..Timeline::default() }));
            Ok(())
        })
    }
}

impl Drop for Extension<'_> {
    fn drop(&mut self) {
        // Best effort: the next span replaces it.
        let _ = files::remove_incrementally(self.archive.data.disk(), &self.archive.folder.join(NEW_SPAN));
    }
}
