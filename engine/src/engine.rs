//! The engine: the state of one replica, on one data directory.
//!
//! ```text
//! open -> execute(command) ... cut -> checkpoint (in the background) -> maintain (compaction, images, garbage)
//! ```
//!
//! It has no threads: whoever uses it calls [`Engine::execute`] from as many as it likes, [`Engine::cut`] when no
//! command is in flight, and [`Engine::checkpoint`], [`Engine::maintain`] and [`WriteBehind::go_on`] from one in the background. Replicas that
//! are far behind take another one's checkpoint: [`Engine::newest_checkpoint`] there, [`Engine::begin_incoming`] and
//! [`Engine::install`] here.

mod backlog;
mod backup;
mod checkpoint;
mod create;
mod disk_cache;
mod donor;
mod execute;
mod foresight;
mod handover;
mod hard_links;
mod holds;
mod images;
mod incoming;
mod install;
mod kept;
mod leftovers;
mod lender;
mod maintenance;
mod names;
mod open;
mod pace;
mod pins;
mod quick_check;
mod range;
mod restore;
mod room;
mod source;
mod view;
mod write_behind;

#[cfg(test)]
mod tests;

pub use backup::BackupInfo;
pub use checkpoint::{CheckpointInfo, Cut};
pub use donor::PinnedCheckpoint;
pub use handover::{Among, Found, Version};
pub use hard_links::disown_linked_copies;
pub use holds::MAX_HOLD;
pub(crate) use holds::held_instances;
pub use incoming::{CheckedIncoming, Incoming};
pub(crate) use lender::lender_of;
pub use maintenance::{DiskIs, SpaceReport};
pub(crate) use names::check as check_names;
pub(crate) use open::place;
pub use open::{EngineOptions, Identity, Opened};
pub use range::PinnedCut;
pub use restore::{Interrupt, Lineage, RestoreError, RestoreInfo, RestoreOptions, RestoreSource, Rewrite};
pub use write_behind::{Behind, WriteBehind};

use crate::directory::{Directory, Format};
use crate::env::Environment;
use crate::error::Fault;
use crate::key::{Generation, KeyHash};
use crate::log::LogFiles;
use crate::position::Instance;
use crate::segment::{Guard, Place, Segment, SegmentCut};
use kept::{CheckpointFolder, KeptCheckpoint};
use parking_lot::Mutex;
use pins::Pins;
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// The state of one replica.
pub struct Engine {
    environment: Environment,
    directory: Directory,
    format: Format,
    place: Place,
    segments: Vec<Segment>,
    /// Held by a cut, and by whatever changes which file a segment is in.
    layout: Arc<Mutex<()>>,
    pins: Pins,
    /// The next generation of any segment's file: one counter keeps names unique.
    next_generation: AtomicU32,
    log_files: Arc<LogFiles>,
    /// Held while a checkpoint is made or installed, before `background`.
    checkpointing: Mutex<()>,
    background: Mutex<Background>,
    /// Held while the file of a segment's image is written anew, before the segment's lock.
    imaging: Mutex<()>,
    /// The last checkpoint's instance.
    last_checkpoint: AtomicU64,
    /// Segment files that a checkpoint or the present state no longer names.
    garbage: Mutex<Garbage>,
    /// Files that a flush has replaced, and that no checkpoint needs.
    flushed: Mutex<Vec<PathBuf>>,
    /// No cut that is or becomes a checkpoint names a generation from this one on. It changes under `layout`.
    first_unnamed: AtomicU32,
    leftovers: Mutex<leftovers::Leftovers>,
    /// Cuts until they are checkpoints, or never will be: files that they name stay. Changed under `layout`.
    pending_cuts: Mutex<Vec<PendingCut>>,
    /// Whether a donor's checkpoint is being received.
    is_receiving: Arc<AtomicBool>,
    /// Whether one was offered since there last were no leftovers.
    expects_checkpoint: AtomicBool,
    /// Bytes that must be free for the last one, which had no room; 0 once all was done for that.
    room_wanted: AtomicU64,
    /// See [`Engine::set_catching_up`].
    is_catching_up: AtomicBool,
    /// The last instance of which something was executed ahead of order: see [`Engine::note_ahead`].
    ahead: AtomicU64,
    unwritten: Mutex<write_behind::Unwritten>,
    disk_cache: Arc<disk_cache::DiskCache>,
    /// Whether nobody waits for the log any more.
    hurries: AtomicBool,
    /// Whether a state is being handed over: see [`Engine::set_adopting`].
    is_adopting: AtomicBool,
    /// Keys that were removed up to this instance may have left no trace in any segment.
    untraced: AtomicU64,
}

/// What is known of a cut that is no checkpoint yet.
struct PendingCut {
    instance: Instance,
    segments: Vec<SegmentCut>,
    /// Segments that were compacted since, and whose old image it can use.
    left_images: BTreeSet<usize>,
}

/// What checkpoints know of one another. One at a time is made.
struct Background {
    /// The kept checkpoints, oldest first.
    checkpoints: Vec<KeptCheckpoint>,
    holds: holds::Holds,
    /// Folders of those that the start could not read, until it is known to do without them.
    unreadable: Vec<PathBuf>,
    /// Folders of those that are kept no more, while they are read, or until there is time to remove them.
    given_up: Vec<Arc<CheckpointFolder>>,
    /// The files that are left in one of those, which is being removed step by step.
    to_remove: Vec<PathBuf>,
    /// The highest number in their names.
    given_up_count: u64,
    /// Where the search for maintenance work goes on.
    next_segment: usize,
    /// Segments in which that has met damage, where they stood, and when.
    damaged: Vec<(usize, SegmentCut, std::time::Duration)>,
    /// Damage that was met, and of which no caller was told.
    untold: Option<Fault>,
}

/// Files that were replaced, in the order in which they were: a cut needs none that was replaced before it was taken,
/// but those that are replaced while it waits for its checkpoint.
#[derive(Default)]
struct Garbage {
    files: VecDeque<(PathBuf, u64)>,
    /// How many were taken out.
    taken: u64,
}

impl Garbage {
    /// Adds a file of so many bytes.
    fn push(&mut self, path: PathBuf, bytes: u64) {
        self.files.push_back((path, bytes));
    }

    /// How many there have ever been.
    fn pushed(&self) -> u64 {
        self.taken + self.files.len() as u64
    }

    /// Takes those out that were among the first `pushed`.
    fn take(&mut self, pushed: u64) -> Vec<PathBuf> {
        let count = pushed.saturating_sub(self.taken).min(self.files.len() as u64);
        self.taken += count;
        self.files.drain(..count as usize).map(|(path, _)| path).collect()
    }
}

impl Engine {
    /// What the data directory is.
    pub fn format(&self) -> &Format {
        &self.format
    }

    /// The data directory.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The environment that the engine works in.
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// The files of the log that belongs to the state.
    pub fn log_files(&self) -> &Arc<LogFiles> {
        &self.log_files
    }

    /// A key's hash.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(key, self.place.seed)
    }

    /// Number of segments.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Segments that were installed since the start.
    pub fn installed_count(&self) -> usize {
        self.segments.iter().filter(|segment| segment.is_installed()).count()
    }

    /// Number of keys, those included that have expired and were not swept yet.
    pub fn key_count(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.live_records).sum()
    }

    /// Those of them that are in installed segments.
    pub fn installed_key_count(&self) -> u64 {
        self.segments
            .iter()
            .filter(|segment| segment.is_installed())
            .map(|segment| segment.cut().totals.live_records)
            .sum()
    }

    /// Number of keys that have an expiry.
    pub fn expiring_count(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.expiring_records).sum()
    }

    /// Bytes of the records of live keys.
    pub fn live_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.live_bytes).sum()
    }

    /// Where each segment stands.
    pub fn segment_cuts(&self) -> Vec<SegmentCut> {
        self.segments.iter().map(Segment::cut).collect()
    }

    /// The same, for a cut: what lies below never changes from now on (S1). Under `layout`, while no command is in flight.
    fn freeze(&self) -> Vec<SegmentCut> {
        self.segments.iter().map(Segment::freeze).collect()
    }

    /// Instance of the last durable checkpoint.
    pub fn last_checkpoint(&self) -> Instance {
        Instance::new(self.last_checkpoint.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Instances and folders of the checkpoints that are kept or held, oldest first.
    pub fn kept_checkpoints(&self) -> Vec<(Instance, PathBuf)> {
        let background = self.background.lock();
        let kept = background.checkpoints.iter().map(|checkpoint| (checkpoint.instance, &checkpoint.folder));
        background.holds.detached().chain(kept).map(|(instance, folder)| (instance, folder.path())).collect()
    }

    fn lock_segment(&self, index: usize) -> Result<Guard<'_>, Fault> {
        self.segments[index].lock(&self.place)
    }

    /// A checkpoint may name any generation that there is. Under `layout`.
    fn name_generations(&self) {
        self.first_unnamed.store(self.next_generation.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// One that no segment has had. The last number is never given: a start counts on from the highest one that it finds.
    fn new_generation(&self) -> Result<Generation, Fault> {
        let taken = self.next_generation.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |next| next.checked_add(1));
        taken.map(Generation).map_err(|_| {
            Fault::Refused(format!(
                "{} has used up the numbers of its files, by billions of flushes and compactions; a replica among others \
                 starts anew with an empty directory",
                self.directory.root().display()
            ))
        })
    }
}
