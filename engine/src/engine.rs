//! The engine: the state of one replica, on one data directory.
//!
//! ```text
//! open -> execute(command) ... cut -> checkpoint (in the background) -> maintain (compaction, images, garbage)
//! ```
//!
//! The engine starts no threads. The caller runs [`Engine::execute`] on any number of threads, [`Engine::cut`] when no
//! command is in flight, and [`Engine::checkpoint`], [`Engine::maintain`] and [`WriteBehind::go_on`] on a single
//! background thread. A replica that is far behind fetches a donor's checkpoint: the donor calls
//! [`Engine::newest_checkpoint`], and the receiver calls [`Engine::begin_incoming`] and [`Engine::install`].

mod backlog;
mod backup;
mod checkpoint;
mod create;
mod disk_cache;
mod disk_space;
mod donor;
mod execute;
mod handoff;
mod hard_links;
mod holds;
mod images;
mod incoming;
mod install;
mod lazy_restore;
mod maintenance;
mod names;
mod obsolete_files;
mod open;
mod pins;
mod prefetch;
mod quick_check;
mod range;
mod restore;
mod retention;
mod source;
mod view;
mod write_behind;
mod writeback_throttle;

#[cfg(test)]
mod tests;

pub use backup::BackupInfo;
pub use checkpoint::{CheckpointInfo, Cut};
pub use donor::PinnedCheckpoint;
pub use handoff::{Among, Found, Version};
pub use hard_links::disown_linked_copies;
pub use holds::MAX_HOLD;
pub(crate) use holds::held_instances;
pub use incoming::{CheckedIncoming, Incoming};
pub(crate) use lazy_restore::lazy_restore_of;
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
use crate::position::Instance;
use crate::segment::{Guard, Place, Segment, SegmentCut};
use crate::wal::LogFiles;
use parking_lot::Mutex;
use pins::Pins;
use retention::{CheckpointFolder, RetainedCheckpoint};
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
    /// Held while taking a cut and while switching a segment to another file.
    layout: Arc<Mutex<()>>,
    pins: Pins,
    /// The next segment file generation. All segments share one counter, which keeps file names unique.
    next_generation: AtomicU32,
    log_files: Arc<LogFiles>,
    /// Held while a checkpoint is written or installed. Lock it before `background`.
    checkpointing: Mutex<()>,
    background: Mutex<Background>,
    /// Held while an index image is rewritten. Lock it before the segment.
    imaging: Mutex<()>,
    /// The last checkpoint's instance.
    last_checkpoint: AtomicU64,
    /// Replaced segment files, to be removed by a later checkpoint.
    garbage: Mutex<Garbage>,
    /// Files replaced by a flush command that no checkpoint needs.
    flushed: Mutex<Vec<PathBuf>>,
    /// No checkpoint or pending cut references this generation or a later one. Changed under `layout`.
    first_unnamed: AtomicU32,
    obsolete_files: Mutex<obsolete_files::ObsoleteFiles>,
    /// Cuts that are neither checkpointed nor abandoned yet. The files they reference are kept. Changed under `layout`.
    pending_cuts: Mutex<Vec<PendingCut>>,
    /// Whether a donor's checkpoint is being received.
    is_receiving: Arc<AtomicBool>,
    /// Whether a donor has offered a checkpoint since obsolete files were last fully removed.
    expects_checkpoint: AtomicBool,
    /// Free bytes needed by the last offered checkpoint, if it did not fit. 0 once no more space can be reclaimed for
    /// it.
    room_wanted: AtomicU64,
    /// See [`Engine::set_catching_up`].
    is_catching_up: AtomicBool,
    /// The highest instance with a command that was executed out of order. See [`Engine::note_ahead`].
    ahead: AtomicU64,
    unwritten: Mutex<write_behind::Unwritten>,
    disk_cache: Arc<disk_cache::DiskCache>,
    /// Whether checkpoints bypass the writeback throttle because no client waits for the WAL any more.
    hurries: AtomicBool,
    /// Whether this engine is receiving a hand-off. See [`Engine::set_adopting`].
    is_adopting: AtomicBool,
    /// The tombstone horizon: keys deleted at or before this instance may have no tombstone in any segment.
    tombstone_horizon: AtomicU64,
}

/// A cut that is waiting for its checkpoint.
struct PendingCut {
    instance: Instance,
    segments: Vec<SegmentCut>,
    /// Segments that were compacted after the cut and whose old index image is still valid for it.
    left_images: BTreeSet<usize>,
}

/// State shared by checkpoints and maintenance. Only one checkpoint is written at a time.
struct Background {
    /// The retained checkpoints, oldest first.
    checkpoints: Vec<RetainedCheckpoint>,
    holds: holds::Holds,
    /// Checkpoints that were unreadable at startup. They stay until startup is certain to succeed without them.
    unreadable: Vec<PathBuf>,
    /// Folders of retired checkpoints that still have readers or are waiting to be removed.
    given_up: Vec<Arc<CheckpointFolder>>,
    /// The remaining files of the retired checkpoint that is being removed incrementally.
    to_remove: Vec<PathBuf>,
    /// The highest sequence number in the name of a retired checkpoint.
    retired_count: u64,
    /// The segment at which the search for maintenance work resumes.
    next_segment: usize,
    /// Segments in which maintenance found corruption, with the segment's cut and the time at that point.
    damaged: Vec<(usize, SegmentCut, std::time::Duration)>,
    /// Corruption that has not been reported to a caller yet.
    untold: Option<Fault>,
}

/// Replaced files, in order of replacement. A cut needs none of the files replaced before it was taken, but may need
/// those replaced while it waits for its checkpoint.
#[derive(Default)]
struct Garbage {
    files: VecDeque<(PathBuf, u64)>,
    /// The number of files removed from the queue so far.
    taken: u64,
}

impl Garbage {
    /// Queues a file of length `bytes`.
    fn push(&mut self, path: PathBuf, bytes: u64) {
        self.files.push_back((path, bytes));
    }

    /// Returns the number of files ever queued.
    fn pushed(&self) -> u64 {
        self.taken + self.files.len() as u64
    }

    /// Dequeues the files that were among the first `pushed` ever queued.
    fn take(&mut self, pushed: u64) -> Vec<PathBuf> {
        let count = pushed.saturating_sub(self.taken).min(self.files.len() as u64);
        self.taken += count;
        self.files.drain(..count as usize).map(|(path, _)| path).collect()
    }
}

impl Engine {
    /// Returns the data directory's format.
    pub fn format(&self) -> &Format {
        &self.format
    }

    /// Returns the data directory.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns the engine's environment.
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Returns the WAL files of the data directory.
    pub fn log_files(&self) -> &Arc<LogFiles> {
        &self.log_files
    }

    /// Hashes a key with the cluster's seed.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(key, self.place.seed)
    }

    /// Returns the number of segments.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the number of segments installed since startup.
    pub fn installed_count(&self) -> usize {
        self.segments.iter().filter(|segment| segment.is_installed()).count()
    }

    /// Returns the number of keys, including expired keys that have not been swept.
    pub fn key_count(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.live_records).sum()
    }

    /// Like [`Engine::key_count`], but counts installed segments only.
    pub fn installed_key_count(&self) -> u64 {
        self.segments
            .iter()
            .filter(|segment| segment.is_installed())
            .map(|segment| segment.cut().totals.live_records)
            .sum()
    }

    /// Returns the number of keys that have an expiry.
    pub fn expiring_count(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.expiring_records).sum()
    }

    /// Returns the total size of the live records, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.cut().totals.live_bytes).sum()
    }

    /// Returns the current generation, length and totals of each segment.
    pub fn segment_cuts(&self) -> Vec<SegmentCut> {
        self.segments.iter().map(Segment::cut).collect()
    }

    /// Like [`Engine::segment_cuts`], but also makes the bytes below each length immutable (S1). The caller must hold
    /// `layout`, and no command may be in flight.
    fn freeze(&self) -> Vec<SegmentCut> {
        self.segments.iter().map(Segment::freeze).collect()
    }

    /// Returns the instance of the last durable checkpoint.
    pub fn last_checkpoint(&self) -> Instance {
        Instance::new(self.last_checkpoint.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Returns the instances and folders of the retained and held checkpoints, oldest first.
    pub fn retained_checkpoints(&self) -> Vec<(Instance, PathBuf)> {
        let background = self.background.lock();
        let kept = background.checkpoints.iter().map(|checkpoint| (checkpoint.instance, &checkpoint.folder));
        background.holds.detached().chain(kept).map(|(instance, folder)| (instance, folder.path())).collect()
    }

    fn lock_segment(&self, index: usize) -> Result<Guard<'_>, Fault> {
        self.segments[index].lock(&self.place)
    }

    /// Records that a checkpoint may reference any existing generation. The caller must hold `layout`.
    fn name_generations(&self) {
        self.first_unnamed.store(self.next_generation.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Allocates an unused generation. Never returns `u32::MAX`, because startup continues after the highest one on
    /// disk.
    fn new_generation(&self) -> Result<Generation, Fault> {
        let taken = self.next_generation.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |next| next.checked_add(1));
        taken.map(Generation).map_err(|_| {
            Fault::Refused(format!(
                "{} has run out of file generation numbers after billions of flushes and compactions; in a cluster, \
                 restart this replica with an empty data directory",
                self.directory.root().display()
            ))
        })
    }
}
