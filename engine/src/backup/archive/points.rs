//! Restore points: checkpoints that are kept for a day, so that a mistake can be undone.
//!
//! ```text
//! archive/points/<instance>/   a base with its index images, and the notes about it
//! ```
//!
//! A marker in the log makes every replica take a point at the same instance. Commands then add *notes*: the changes
//! that follow the point, and the keys that they write (`notes`). Each replica adds the hourly points itself. This file
//! takes and lists points, `upkeep` removes them, and `point` reads one.
//!
//! The database never depends on a point, so a failure here is only logged.

mod notes;
mod point;
mod upkeep;

#[cfg(test)]
mod tests;

pub use point::Point;

use super::{link_base, millis};
use crate::checkpoint::{Checkpoints, Cut, PinnedCheckpoint};
use crate::command::restore_point::{Cause, Change, ChangedKeys, PointNote};
use crate::directory::OpenDirectory;
use crate::directory::manifest::Manifest;
use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::pacing::disk_space::DiskSpace;
use crate::position::{Instance, Revision};
use crate::store::Store;
use crate::version::ClusterVersion;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use upkeep::Upkeep;

/// For how long after a point further changes share it.
const SHARING_TIME: Duration = Duration::from_secs(10);
/// They do so only until the data has grown to twice the point's size, plus this many bytes.
const SHARING_SLACK: u64 = 4 << 10;
/// How long the space of a removed point may take to return, also at the other replicas. A checkpoint may share its
/// files.
const FREEING_TIME: Duration = Duration::from_secs(1);
/// The most changes that one point lists.
const MAX_CHANGES: usize = 64;

/// The restore points of a data directory.
pub struct Points {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    checkpoints: Arc<Checkpoints>,
    folder: PathBuf,
    is_on: AtomicBool,
    /// The checkpoint that this process has started from.
    first_checkpoint: Instance,
    /// See [`Points::settled`].
    settled: AtomicU64,
    /// The points, readable without waiting for IO. Empty until the folder has been read.
    kept: Mutex<BTreeMap<Instance, Arc<Point>>>,
    /// The newest point of a mass change that was removed early.
    lost: Mutex<Option<Listed>>,
    /// When a point was last removed for lack of space.
    made_way: Mutex<Option<Duration>>,
    /// The corrupt points that have yet to be reported.
    corrupt: Mutex<Vec<String>>,
    /// The lock that is held while the folder is read or changed. `None` until it has been read.
    upkeep: Mutex<Option<Upkeep>>,
}

/// The description of a point. Replicas send it to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The last instance that it includes, which is its number.
    pub instance: Instance,
    /// The time of that instance, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The number of its keys.
    pub keys: u64,
    /// Why it is kept, by the revision of each note.
    pub changes: BTreeMap<Revision, Change>,
}

impl Listed {
    fn has_mass_change(&self) -> bool {
        self.changes.values().any(|change| change.cause.is_mass_change())
    }
}

/// What must happen before a mass change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Preparation {
    /// Nothing: there can be no point, or the point lists the change already.
    Done,
    /// A new point, and then a note of the change.
    Take,
    /// This note, because the change shares the newest point.
    Note(Instance, Change),
}

impl Points {
    /// How long a point is kept.
    pub const PERIOD: Duration = Duration::from_hours(24);

    pub(super) fn new(
        data: Arc<OpenDirectory>,
        store: Arc<Store>,
        space: Arc<DiskSpace>,
        checkpoints: Arc<Checkpoints>,
    ) -> Points {
        let (folder, first_checkpoint) = (data.directory.archive().join("points"), checkpoints.last_checkpoint());
        let (is_on, kept, lost, made_way, corrupt, upkeep) = Default::default();
        let settled = AtomicU64::new(first_checkpoint.get());
        Points {
            data,
            store,
            space,
            checkpoints,
            folder,
            is_on,
            first_checkpoint,
            settled,
            kept,
            lost,
            made_way,
            corrupt,
            upkeep,
        }
    }

    /// Turns points on. Until then none is taken, and the existing ones are neither read nor removed.
    pub fn turn_on(&self) {
        self.is_on.store(true, Ordering::Relaxed);
    }

    /// Removes all points, for a replica that has them turned off.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn remove_all(&self) -> Result<(), Fault> {
        files::remove_tree(self.data.disk(), &self.folder)
    }

    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Returns why this replica takes no point now, if it does not.
    pub fn obstacle(&self) -> Option<&'static str> {
        if !self.is_on() {
            Some("restore points are off on this replica")
        } else if self.store.evaluation_settings().version == ClusterVersion::V9 {
            Some("restore points need cluster version 10; upgrade every replica, and run `skink upgrade --finalize`")
        } else {
            self.lacks_space().then_some("the disk is low on space")
        }
    }

    fn lacks_space(&self) -> bool {
        self.space.is_too_full_for_archive() || self.space.is_short()
    }

    /// Returns whether a write that lacks space should wait instead of being refused, because points are about to free
    /// some, or have just begun to. `is_short` tells that the write does not fit on this disk.
    pub fn are_making_way(&self, is_short: bool) -> bool {
        let has_points = !self.kept.lock().is_empty();
        has_points && (is_short || self.lacks_space())
            || self.made_way.lock().is_some_and(|at| self.data.now() < at + FREEING_TIME)
    }

    /// Returns an instance up to which this replica has taken all the points that it ever will, apart from hourly ones.
    pub fn settled(&self) -> Instance {
        Instance::new(self.settled.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Reads the folder unless that has happened, and saves the notes that have been executed.
    pub fn catch_up(&self) {
        self.locked(|upkeep| self.save_notes(upkeep));
    }

    /// Describes the points, oldest first. Performs no IO.
    pub fn list(&self) -> Vec<Listed> {
        self.live().iter().map(|point| self.describe(point)).collect()
    }

    /// Describes the point of the last mass change if it was removed early, so that an undo does not take an older
    /// change for the last one. A restart forgets it.
    pub fn lost(&self) -> Option<Listed> {
        let (now_ms, kept) = (self.data.environment.clock.now_ms(), self.list());
        self.lost.lock().clone().filter(|lost| {
            now_ms < lost.time_ms + millis(Points::PERIOD)
                && !kept.iter().any(|point| point.instance > lost.instance && point.has_mass_change())
        })
    }

    /// Returns the points that are not about to be erased, oldest first.
    fn live(&self) -> Vec<Arc<Point>> {
        let erased = self.store.settings().points_erased;
        self.kept.lock().range(erased..).map(|(_, point)| Arc::clone(point)).collect()
    }

    /// Describes a point, with the notes that are not saved yet. Performs no IO.
    pub fn describe(&self, point: &Point) -> Listed {
        let Manifest { instance, time_ms, .. } = point.manifest;
        // A note leaves this list only after it has been added to its point.
        let unsaved = self.store.point_notes.lock();
        let mut changes = point.notes.lock().changes.clone();
        for (revision, note) in unsaved.iter() {
            if let PointNote::Change(of, change) = note
                && *of == instance
            {
                changes.insert(*revision, change.clone());
            }
        }
        Listed { instance, time_ms, keys: point.manifest.keys(), changes }
    }

    /// Returns the point with this number. Performs no IO.
    pub fn get(&self, instance: Instance) -> Option<Arc<Point>> {
        self.live().into_iter().find(|point| point.manifest.instance == instance)
    }

    /// Returns the first part of a change's keys whose number is at least `part`.
    ///
    /// # Errors
    /// Fails if the part is corrupt, or on an IO error.
    pub fn changed_keys(&self, point: &Point, change: Revision, part: u32) -> Result<Option<ChangedKeys>, Fault> {
        self.catch_up();
        point.read_keys(change, part)
    }

    /// Returns what must precede a change. It can share only a point that includes the revision `after`. Performs no
    /// IO, apart from measuring the disk.
    pub fn prepare(&self, change: &Change, after: Revision) -> Preparation {
        if self.obstacle().is_some() {
            return Preparation::Done;
        }
        let now_ms = self.data.environment.clock.now_ms();
        let shared = self.live().pop().filter(|point| {
            let manifest = &point.manifest;
            let size: u64 = manifest.segments.iter().map(|cut| cut.totals.live_bytes).sum();
            now_ms < manifest.time_ms + millis(SHARING_TIME)
                && after.instance() <= manifest.instance
                && self.store.live_bytes() <= 2 * size + SHARING_SLACK
                && (manifest.keys() > 0 || self.store.key_count() == 0)
        });
        let Some(Listed { instance, changes, .. }) = shared.map(|point| self.describe(&point)) else {
            return Preparation::Take;
        };
        let is_listed = |change: &Change| changes.values().any(|other| other == change);
        let more = Change::new(Cause::MoreDeletions, "");
        match (change.deletes.is_empty(), changes.len() < MAX_CHANGES) {
            // Only a mass change begins a succession.
            _ if !changes.values().any(|other| other.cause.is_mass_change()) => Preparation::Take,
            (false, _) if is_listed(change) || is_listed(&more) => Preparation::Done,
            (_, true) => Preparation::Note(instance, change.clone()),
            (false, false) => Preparation::Note(instance, more),
            (true, false) => Preparation::Take,
        }
    }

    /// Runs the checkpoint of a cut, which becomes a point if the cut says so.
    pub(crate) fn around_checkpoint<T>(
        &self,
        cut: &Cut,
        checkpoint: impl FnOnce() -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        // No start replays the notes before a checkpoint.
        self.catch_up();
        let result = checkpoint();
        if result.is_ok() && cut.is_point && self.obstacle().is_none() {
            self.locked(|upkeep| {
                let newest = self.checkpoints.newest_checkpoint()?;
                if newest.manifest().instance == cut.instance { self.add(upkeep, &newest).map(drop) } else { Ok(()) }
            });
        }
        self.settled.fetch_max(cut.instance.get(), Ordering::AcqRel);
        result
    }

    /// Makes a checkpoint a point, unless it is one.
    fn add(&self, upkeep: &mut Upkeep, checkpoint: &PinnedCheckpoint) -> Result<Arc<Point>, Fault> {
        let (disk, manifest) = (self.data.disk(), checkpoint.manifest());
        if let Some(point) = self.get(manifest.instance) {
            return Ok(point);
        }
        [&self.data.directory.archive(), &self.folder].into_iter().try_for_each(|it| files::ensure_folder(disk, it))?;
        let folder = link_base(disk, checkpoint, manifest, &self.folder)?;
        let point = Arc::new(Point::new(Arc::clone(&self.data), folder, manifest.clone()));
        self.kept.lock().insert(manifest.instance, Arc::clone(&point));
        upkeep.note_point(manifest);
        Ok(point)
    }

    /// Moves the executed notes to their points. Those whose point is still being written stay in the list.
    fn save_notes(&self, upkeep: &mut Upkeep) -> Result<(), Fault> {
        let (settled, notes) = (self.settled(), self.store.point_notes.lock().clone());
        for (revision, note) in notes {
            let mut saved = Ok(());
            if let PointNote::Change(instance, _) | PointNote::Keys(instance, _) = note {
                match self.get(instance) {
                    Some(point) => saved = point.save(revision, &note),
                    None if instance > settled => continue,
                    None => {}
                }
            }
            self.store.point_notes.lock().retain(|(other, _)| *other != revision);
            upkeep.review_soon();
            saved?;
        }
        Ok(())
    }

    /// Runs `work` under the lock, after reading the folder if necessary. A failure is logged, and gives the default.
    fn locked<T: Default>(&self, work: impl FnOnce(&mut Upkeep) -> Result<T, Fault>) -> T {
        if !self.is_on() {
            self.store.point_notes.lock().clear();
            return T::default();
        }
        let result = work(self.upkeep.lock().get_or_insert_with(|| self.load()));
        result.inspect_err(|fault| tracing::warn!(%fault, "failed to maintain the restore points")).unwrap_or_default()
    }

    /// Returns a folder with the manifest that `open` finds there, to be read like a point.
    pub(in crate::backup) fn adopt(
        &self,
        folder: &Path,
        open: impl FnOnce(&Environment) -> Result<Manifest, Fault>,
    ) -> Result<Arc<Point>, Fault> {
        Ok(Arc::new(Point::new(Arc::clone(&self.data), folder.into(), open(&self.data.environment)?)))
    }
}
