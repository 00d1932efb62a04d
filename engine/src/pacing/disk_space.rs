//! Free disk space: the reserves, and how space is reclaimed when it runs low.
//!
//! ```text
//! reserve = a quarter of a WAL file, at least 4 MiB
//!
//! free:  within a WAL file and two reserves
//!        of refusing writes -------------------> the archive is given up, oldest part first
//!        below one WAL file + reserve ----------> spare files kept for reuse are removed one by one
//!        below reserve + largest segment
//!        + the next WAL file -------------------> writes are refused; compaction starts at a lower dead fraction, only
//!                                                 one checkpoint is retained, and a new one frees replaced files
//!        below a quarter of the reserve --------> deletes are refused too
//! ```
//!
//! What is free above those two levels is the [`Headroom`]. Background work leaves alone the part of it that admitted
//! writes will need, and reclaims space as on a full disk while a refused write wants more.

use crate::directory::OpenDirectory;
use crate::error::Fault;
use crate::segment::Segment;
use crate::store::Store;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most bytes reserved for compaction. With a few huge segments, the reserve would otherwise take much of the disk.
const MAX_COMPACTION_RESERVE: u64 = 1 << 30;

/// The depth of the deepest folder in a data directory, with a margin. It ends a cycle of symbolic links.
const MAX_FOLDER_DEPTH: u32 = 5;

/// The bytes that may still be written to a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headroom {
    /// By any write.
    pub writes: u64,
    /// By a write that cannot grow the state.
    pub deletes: u64,
}

impl Headroom {
    /// The headroom of a disk that cannot be measured.
    pub const UNLIMITED: Headroom = Headroom { writes: u64::MAX, deletes: u64::MAX };

    /// Returns the bytes for one of the two kinds of write.
    #[inline]
    pub fn get(self, only_deletes: bool) -> u64 {
        if only_deletes { self.deletes } else { self.writes }
    }

    /// Returns what is left after writing `bytes` bytes.
    pub fn after(self, bytes: u64) -> Headroom {
        Headroom { writes: self.writes.saturating_sub(bytes), deletes: self.deletes.saturating_sub(bytes) }
    }
}

/// Decides what the free space of the data directory's disk may be used for.
pub struct DiskSpace {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    /// Free bytes needed by the last offered checkpoint, if it did not fit. 0 once no more space can be reclaimed for
    /// it.
    space_wanted: AtomicU64,
    /// See [`DiskSpace::set_demand`].
    admitted: AtomicU64,
    refused: AtomicU64,
}

impl DiskSpace {
    pub(crate) fn new(data: Arc<OpenDirectory>, store: Arc<Store>) -> DiskSpace {
        DiskSpace {
            data,
            store,
            space_wanted: AtomicU64::new(0),
            admitted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        }
    }

    /// Tells background work the bytes that the cluster's writes in flight will take, and those of the largest write
    /// that was recently refused.
    pub fn set_demand(&self, admitted: u64, refused: u64) {
        self.admitted.store(admitted, Ordering::Relaxed);
        self.refused.store(refused, Ordering::Relaxed);
    }

    /// Measures the headroom. If that fails, it is unlimited: a write still detects a full disk.
    pub fn headroom(&self) -> Headroom {
        // In this order, a WAL file that is created in between counts twice rather than not at all.
        let (for_writes, for_deletes) = (self.min_free_for_writes(), self.min_free_for_deletes());
        self.free_bytes().map_or(Headroom::UNLIMITED, |free| Headroom {
            writes: free.saturating_sub(for_writes),
            deletes: free.saturating_sub(for_deletes),
        })
    }

    /// Returns the bytes that the data directory takes on its disk. This visits every file.
    pub fn used_bytes(&self) -> u64 {
        self.bytes_in(self.data.directory.root(), MAX_FOLDER_DEPTH)
    }

    fn bytes_in(&self, folder: &Path, depth: u32) -> u64 {
        let paths = self.data.disk().list(folder).unwrap_or_default().into_iter().map(|name| folder.join(name));
        let sizes = paths.map(|path| match self.data.disk().metadata(&path) {
            Ok(entry) if entry.is_folder && depth > 0 => self.bytes_in(&path, depth - 1),
            // Checkpoints share their files.
            Ok(entry) => entry.allocated / entry.links.max(1),
            Err(_) => 0,
        });
        sizes.sum()
    }

    /// Returns whether all possible space should be reclaimed, because writes are refused for lack of it.
    pub fn is_short(&self) -> bool {
        !self.has_space_for(self.refused.load(Ordering::Relaxed))
    }

    fn min_free_for_deletes(&self) -> u64 {
        self.disk_space_reserve() / 4 + self.store.backup_backed_bytes()
    }

    /// Checks that there is space for a new write, for the writes in flight and for the next WAL file.
    ///
    /// Writes are refused before the disk is completely full, so that accepted writes can still execute and deletes
    /// still succeed; see `docs/guide/disaster-recovery.md`.
    ///
    /// # Errors
    /// Fails if the disk is nearly full.
    pub fn check_disk_space(&self, only_deletes: bool) -> Result<(), Fault> {
        if only_deletes {
            return self.check_free(self.min_free_for_deletes(), "accepting writes in");
        }
        self.check_disk_space_beyond(0)
    }

    /// Returns whether writes would still be accepted after using another `bytes` bytes.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        self.check_disk_space_beyond(bytes).is_ok()
    }

    fn check_disk_space_beyond(&self, bytes: u64) -> Result<(), Fault> {
        let largest = self.largest_segment();
        // A write that can never fit its segment file would block execution forever, including all later deletes.
        let (most, limits) = (self.store.place().nearly_full_len(), self.data.disk().limits());
        if largest > most {
            let what = format!("one segment has {largest} bytes of live keys, and the limit is {most}");
            let kind = if limits.file_len < self.store.place().capacity {
                ErrorKind::FileTooLarge
            } else {
                ErrorKind::OutOfMemory
            };
            let source = std::io::Error::new(kind, what);
            return Err(Fault::Full { action: "accepting writes in", path: self.data.directory.segments(), source });
        }
        let len = self.store.file_bytes();
        limits.check_growth(len).map_err(Fault::io("accepting writes in", self.data.directory.root()))?;
        self.check_free(bytes.saturating_add(self.min_free_for_writes()), "accepting writes in")
    }

    fn largest_segment(&self) -> u64 {
        self.store.segments().iter().map(Segment::live_bytes).max().unwrap_or(0)
    }

    /// Free bytes below which writes are refused.
    pub(crate) fn min_free_for_writes(&self) -> u64 {
        // Deletes need WAL space, and free nothing until there is space to compact a segment.
        let largest = self.largest_segment().min(MAX_COMPACTION_RESERVE);
        let next_file = if self.data.log_files.has_next() { 0 } else { self.data.format.log_file_len };
        self.disk_space_reserve() + largest + next_file + self.store.backup_backed_bytes()
    }

    fn check_free(&self, needed: u64, action: &'static str) -> Result<(), Fault> {
        let free = self.free_bytes()?;
        if free >= needed {
            return Ok(());
        }
        Err(Fault::Full {
            action,
            path: self.data.directory.root().to_path_buf(),
            source: std::io::Error::new(
                std::io::ErrorKind::StorageFull,
                format!("{free} bytes are free, {needed} are kept in reserve"),
            ),
        })
    }

    /// Returns the free bytes of the disk.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn free_bytes(&self) -> Result<u64, Fault> {
        let root = self.data.directory.root();
        self.data.disk().free_bytes(root).map_err(Fault::io("checking free space at", root))
    }

    /// Checks that a WAL file can be preallocated without using the space reserved for accepted writes.
    ///
    /// # Errors
    /// Fails if the disk is nearly full.
    pub fn check_disk_space_for_log_file(&self) -> Result<(), Fault> {
        let needed = self.disk_space_reserve() + self.store.backup_backed_bytes() + self.data.format.log_file_len;
        self.check_free(needed.saturating_add(self.admitted.load(Ordering::Relaxed)), "creating WAL files in")
    }

    /// Returns the reserve in bytes: a quarter of a WAL file, at least 4 MiB. Reserving a growth step for every active
    /// segment would be too much for small disks.
    pub fn disk_space_reserve(&self) -> u64 {
        (self.data.format.log_file_len / 4).max(4 << 20)
    }

    /// Returns whether writes are refused for lack of space.
    pub fn is_disk_full(&self) -> bool {
        self.check_disk_space(false).is_err()
    }

    /// Returns whether there is space to copy `live_bytes` beside the writes in flight, and still accept deletes.
    pub(crate) fn has_space_to_compact(&self, live_bytes: u64) -> bool {
        let admitted = self.admitted.load(Ordering::Relaxed);
        self.free_bytes().is_ok_and(|free| free.saturating_sub(admitted) >= live_bytes + self.disk_space_reserve() / 2)
    }

    /// Returns the [headroom for deletes](Headroom::deletes) with which any segment can still be compacted.
    pub fn headroom_to_compact(&self) -> u64 {
        self.largest_segment().min(MAX_COMPACTION_RESERVE) + self.disk_space_reserve() / 4
    }

    /// Returns whether holds must end: free space is within one WAL file of the level at which writes are refused, or a
    /// donor's checkpoint does not fit.
    pub(crate) fn is_too_full_for_holds(&self) -> bool {
        !self.has_space_for(self.data.format.log_file_len) || self.space_wanted.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the archive must shrink. It starts earlier than the holds, since it is removed in steps while
    /// clients keep writing.
    pub(crate) fn is_too_full_for_archive(&self) -> bool {
        let margin = self.data.format.log_file_len + 2 * self.disk_space_reserve();
        self.free_bytes().is_ok_and(|free| {
            free < (self.min_free_for_writes() + margin).max(self.space_wanted.load(Ordering::Relaxed))
        })
    }

    /// Checks that a donor's checkpoint of `bytes` bytes fits. If it does not, maintenance tries to reclaim the space.
    pub(crate) fn request_for_transfer(&self, bytes: u64) -> Result<(), Fault> {
        let needed = bytes + self.disk_space_reserve();
        let fits = self.check_free(needed, "receiving a checkpoint in");
        self.space_wanted.store(if fits.is_err() { needed } else { 0 }, Ordering::Relaxed);
        fits
    }

    /// Takes the free bytes that a donor's checkpoint needs, or 0 if none is waiting for space.
    pub(crate) fn take_request(&self) -> u64 {
        self.space_wanted.swap(0, Ordering::Relaxed)
    }

    /// Puts back a request that was taken, so that more space is reclaimed for it.
    pub(crate) fn renew_request(&self, bytes: u64) {
        self.space_wanted.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Removes a spare WAL file if space is short or the file is surplus. Returns whether it removed one.
    pub(crate) fn release_spare(&self, is_short: bool) -> Result<bool, Fault> {
        if !is_short && self.check_disk_space_for_log_file().is_ok() {
            return self.data.log_files.remove_surplus();
        }
        self.data.log_files.remove_spare()
    }
}
