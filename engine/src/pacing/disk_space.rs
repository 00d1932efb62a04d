//! Free disk space: the reserves, and how space is reclaimed when it runs low.
//!
//! **S6. No client's write takes the space that compaction, a checkpoint and a start need.** That space is the *floor*.
//! A write leaves it free when it is admitted, and a batch does so again when it executes, because a replay may find
//! less free space than the admission did. Whatever a delete writes is dead data, so compaction regains that and more.
//!
//! The *full floor* is a copy of the largest segment, the next WAL file unless it exists, R / 8 for small files, and B.
//! The *low floor* leaves out what the next checkpoint gives back: the part of the copy that compactions have already
//! used, and the WAL file if an old one can be recycled. Only writes that add data must leave the full floor.
//!
//! ```text
//! R = the reserve: 16 MiB by default; see `disk_space_reserve`
//! B = the space that an on-demand restore has yet to allocate (`backup_backed_bytes`); usually 0
//! A = full floor + 7/8 R + the longest value
//!
//! free:  below A + a WAL file + 2 R -> the archive (the history for point-in-time restore) shrinks, oldest part first
//!        below A + a WAL file -------> holds end; a hold keeps a checkpoint while another program copies it
//!        below A --------------------> `Add`: writes that add data are refused; spare WAL files and the older
//!                                      checkpoint are removed, and any dead data is compacted
//!        below low floor + 5/8 R ----> `Consume`: workers of job queues wait for compaction
//!        below low floor + 3/8 R ----> `Remove`: deletes wait too; the rest is for writes in flight
//!        below the low floor --------> batches wait before they execute
//!        below R / 16 + B -----------> `LogOnly`: even `FLUSHALL` is refused; another program filled the disk
//! ```
//!
//! The four named levels belong to a `WriteKind`, and what is free above them is the [`Headroom`]. Background work
//! leaves alone the part of it that admitted writes will need, and reclaims space as on a full disk while a refused
//! write wants more.

use crate::command::WriteKind;
use crate::directory::OpenDirectory;
use crate::env::BLOCK;
use crate::error::Fault;
use crate::segment::Segment;
use crate::store::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The smallest reserve, unless that is more than four WAL files.
const MIN_RESERVE: u64 = 4 << 20;

/// The depth of the deepest folder in a data directory, with a margin. It ends a cycle of symbolic links.
const MAX_FOLDER_DEPTH: u32 = 5;

/// The bytes that each kind of write may still take of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headroom([u64; WriteKind::ALL.len()]);

impl Headroom {
    /// The headroom of a disk that cannot be measured.
    pub const UNLIMITED: Headroom = Headroom([u64::MAX; WriteKind::ALL.len()]);

    /// Creates a headroom from the bytes for each kind of write.
    pub fn from_fn(bytes: impl Fn(WriteKind) -> u64) -> Headroom {
        Headroom(WriteKind::ALL.map(bytes))
    }

    /// Returns the bytes for a kind of write.
    #[inline]
    pub fn get(&self, kind: WriteKind) -> u64 {
        self.0[kind as usize]
    }

    /// Returns what is left after writing `bytes` bytes.
    pub fn after(self, bytes: u64) -> Headroom {
        Headroom(self.0.map(|headroom| headroom.saturating_sub(bytes)))
    }
}

/// What a disk allows at one moment.
#[derive(Debug, Default)]
pub struct Measurement {
    /// The bytes that each kind of write may still take. They are 0 for a kind that is refused for lack of space.
    pub headroom: Headroom,
    /// Whether waiting may increase the headroom.
    pub can_reclaim: bool,
    refusals: [Option<Fault>; WriteKind::ALL.len()],
}

impl Measurement {
    /// Returns why even a small write of this kind does not fit, if it does not.
    #[inline]
    pub fn refusal(&self, kind: WriteKind) -> Option<&Fault> {
        self.refusals[kind as usize].as_ref()
    }
}

/// The parts of the floor at one moment, in bytes. The full floor is their sum. The low floor is `base` plus
/// `unused_copy`.
#[derive(Clone, Copy)]
struct Floor {
    /// For a copy of the largest segment.
    copy: u64,
    /// For small files, the rest of an on-demand restore, and the next WAL file if that must be newly allocated.
    base: u64,
    /// For the next WAL file, if a checkpoint has yet to recycle an old one for it.
    recycled: u64,
}

/// Decides what the free space of the data directory's disk may be used for.
pub struct DiskSpace {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    /// See [`DiskSpace::disk_space_reserve`].
    reserve: u64,
    /// Free bytes needed by the last checkpoint of a donor, if it did not fit. 0 once no more space can be reclaimed
    /// for it.
    space_wanted: AtomicU64,
    /// See [`DiskSpace::set_demand`].
    admitted: AtomicU64,
    refused: AtomicU64,
    /// The most bytes that the batch which waits for space may write, or 0.
    awaited: AtomicU64,
    /// The bytes of the copy that a compaction is making, or 0.
    copying: AtomicU64,
    /// [`Store::written_bytes`] when maintenance last found nothing to reclaim, unless it has found something since.
    exhausted_at: Mutex<Option<u64>>,
}

impl DiskSpace {
    pub(crate) fn new(data: Arc<OpenDirectory>, store: Arc<Store>) -> DiskSpace {
        let file_len = data.format.log_file_len;
        // The writes in flight may start a file, or a block, in every segment.
        let for_blocks = 8 * BLOCK as u64 * store.segments().len() as u64;
        let space = DiskSpace {
            reserve: (file_len / 4).max(MIN_RESERVE.min(4 * file_len)).max(for_blocks),
            data,
            store,
            space_wanted: AtomicU64::new(0),
            admitted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            awaited: AtomicU64::new(0),
            copying: AtomicU64::new(0),
            exhausted_at: Mutex::new(None),
        };
        space.publish_reserved();
        space
    }

    /// Tells background work the bytes that the cluster's writes in flight will take, and those of the largest write
    /// that has recently lacked space.
    pub fn set_demand(&self, admitted: u64, refused: u64) {
        self.admitted.store(admitted, Ordering::Relaxed);
        self.refused.store(refused, Ordering::Relaxed);
    }

    /// Tells the segments how much space they must leave free when they preallocate, or write an index image.
    pub(crate) fn publish_reserved(&self) {
        self.store.place().reserved_bytes.store(self.min_free_for_writes(), Ordering::Relaxed);
    }

    fn floor(&self) -> Floor {
        let files = &self.data.log_files;
        let missing = if files.has_next() { 0 } else { self.data.format.log_file_len };
        let recycled = if missing > 0 && files.has_old() { missing } else { 0 };
        Floor {
            copy: self.store.segments().iter().map(Segment::copy_len).max().unwrap_or(0),
            base: missing - recycled + self.reserve / 8 + self.store.backup_backed_bytes(),
            recycled,
        }
    }

    /// Returns the part of the floor's space for a copy that compaction has not used yet. The next checkpoint returns
    /// the rest.
    fn unused_copy(&self, floor: Floor) -> u64 {
        floor.copy.saturating_sub(self.bytes_being_replaced())
    }

    /// Returns the bytes of the copy in progress, and of the replaced files that wait for a checkpoint to remove them.
    fn bytes_being_replaced(&self) -> u64 {
        self.copying.load(Ordering::Relaxed) + self.store.layout().garbage_len()
    }

    /// Returns the free bytes below which a kind of write is not admitted.
    fn level(&self, floor: Floor, kind: WriteKind) -> u64 {
        let eighth = self.reserve / 8;
        match kind {
            WriteKind::LogOnly => eighth / 2 + self.store.backup_backed_bytes(),
            WriteKind::Remove => floor.base + self.unused_copy(floor) + 3 * eighth,
            WriteKind::Consume => floor.base + self.unused_copy(floor) + 5 * eighth,
            // The pop of the longest job must fit, which copies it to a delivery record.
            WriteKind::Add => {
                floor.base + floor.recycled + floor.copy + 7 * eighth + u64::from(self.data.format.shape.max_value_len)
            }
        }
    }

    /// Measures the disk. If that fails, the headroom is unlimited: a write still detects a full disk.
    ///
    /// All parts of the result come from one reading of the free space. A compaction can start at any time, and a
    /// second reading could contradict the first.
    pub fn measure(&self) -> Measurement {
        // Maintenance may free its last space just after the reading.
        let could_reclaim = !self.is_exhausted();
        // In this order, a WAL file that is created in between counts twice rather than not at all.
        let floor = self.floor();
        let levels = Headroom::from_fn(|kind| self.level(floor, kind));
        let Ok(free) = self.free_bytes() else {
            return Measurement { headroom: Headroom::UNLIMITED, ..Measurement::default() };
        };
        let check = |kind| {
            self.check_file_limits_for(kind)?;
            self.compare_free(free, levels.get(kind), "accepting writes in")
        };
        let is_full = check(WriteKind::Add).is_err();
        Measurement {
            headroom: Headroom::from_fn(|kind| free.saturating_sub(levels.get(kind))),
            can_reclaim: (could_reclaim || !self.is_exhausted()) && self.is_enough_to_reclaim(free),
            refusals: WriteKind::ALL.map(|kind| is_full.then(|| check(kind).err())?.filter(Fault::is_transient)),
        }
    }

    /// Decides whether a batch that writes at most `max_written` bytes may begin now (S6). Returns the bytes that are
    /// free above the low floor, or `None` if it should wait for compaction. The caller must be able to take a
    /// checkpoint meanwhile, and must ask again.
    pub fn admit_execution(&self, max_written: u64) -> Option<u64> {
        let floor = self.floor();
        let level = floor.base + self.unused_copy(floor);
        let headroom = self.free_bytes().map_or(u64::MAX, |free| free.saturating_sub(level));
        // The bound is far above the usual size, so wait only if that makes the batch fit or doubles the headroom.
        let is_worthwhile = || {
            let dead: u64 = self.store.segments().iter().map(Segment::dead_bytes).sum();
            dead + self.bytes_being_replaced() > headroom.min(max_written - headroom)
        };
        let waits = max_written > headroom && is_worthwhile() && self.can_reclaim();
        self.awaited.store(if waits { max_written } else { 0 }, Ordering::Relaxed);
        (!waits).then_some(headroom)
    }

    /// Returns whether waiting may free more space: maintenance has not run out of work, or there have been writes
    /// since.
    fn can_reclaim(&self) -> bool {
        !self.is_exhausted() && self.free_bytes().is_ok_and(|free| self.is_enough_to_reclaim(free))
    }

    fn is_exhausted(&self) -> bool {
        self.exhausted_at.lock().is_some_and(|at| !self.has_written_since(at))
    }

    /// Returns whether `free` bytes suffice for the small files of a checkpoint.
    fn is_enough_to_reclaim(&self, free: u64) -> bool {
        free >= self.reserve / 16
    }

    /// Returns whether enough has been written since [`Store::written_bytes`] was `then` to try reclaiming again.
    fn has_written_since(&self, then: u64) -> bool {
        self.store.written_bytes() > then + self.reserve / 16
    }

    /// Records whether maintenance has run out of ways to free space.
    pub(crate) fn set_exhausted(&self, is_exhausted: bool) {
        *self.exhausted_at.lock() = is_exhausted.then(|| self.store.written_bytes());
    }

    /// Runs a compaction whose copy takes `copy_len` bytes.
    pub(crate) fn while_copying<T>(&self, copy_len: u64, compact: impl FnOnce() -> T) -> T {
        self.copying.store(copy_len, Ordering::Relaxed);
        let result = compact();
        self.copying.store(0, Ordering::Relaxed);
        result
    }

    /// Returns whether a compaction is in progress.
    pub fn is_compacting(&self) -> bool {
        self.copying.load(Ordering::Relaxed) > 0
    }

    /// Returns the bytes that an empty disk needs to receive a state with this many live bytes, and then accept
    /// deletes.
    pub fn capacity_for(&self, live_bytes: u64) -> u64 {
        let copy = live_bytes / self.store.segments().len() as u64;
        live_bytes + copy + 2 * self.data.format.log_file_len + self.reserve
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

    /// Returns whether all possible space should be reclaimed, because a write is refused or waits for lack of it.
    pub fn is_short(&self) -> bool {
        !self.has_space_for(self.refused.load(Ordering::Relaxed).max(self.awaited.load(Ordering::Relaxed)))
    }

    /// Checks that there is space for a small write of this kind; see `docs/guide/disaster-recovery.md`.
    ///
    /// # Errors
    /// Fails if the disk is nearly full.
    pub fn check_disk_space(&self, kind: WriteKind) -> Result<(), Fault> {
        self.check_disk_space_beyond(kind, 0)
    }

    /// Returns whether all writes would still be accepted after using another `bytes` bytes.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        self.check_disk_space_beyond(WriteKind::Add, bytes).is_ok()
    }

    fn check_disk_space_beyond(&self, kind: WriteKind, bytes: u64) -> Result<(), Fault> {
        self.check_file_limits_for(kind)?;
        self.check_free(bytes.saturating_add(self.level(self.floor(), kind)), "accepting writes in")
    }

    /// Checks that the segment files may grow. A write that can never fit its file would block execution forever,
    /// including all later deletes.
    fn check_file_limits_for(&self, kind: WriteKind) -> Result<(), Fault> {
        if kind <= WriteKind::Remove {
            return Ok(());
        }
        let largest = self.store.segments().iter().map(Segment::live_bytes).max().unwrap_or(0);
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
        limits.check_growth(len).map_err(Fault::io("accepting writes in", self.data.directory.root()))
    }

    /// Returns the free bytes below which writes that add data are refused.
    pub(crate) fn min_free_for_writes(&self) -> u64 {
        self.level(self.floor(), WriteKind::Add)
    }

    fn check_free(&self, needed: u64, action: &'static str) -> Result<(), Fault> {
        self.compare_free(self.free_bytes()?, needed, action)
    }

    fn compare_free(&self, free: u64, needed: u64, action: &'static str) -> Result<(), Fault> {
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

    /// Checks that a hand-off may write `bytes` bytes. It may take the space for a compaction, which it prevents
    /// anyway. It must leave what the replica needs to vote and to start (S6).
    ///
    /// # Errors
    /// Fails if the disk is nearly full.
    pub fn check_disk_space_for_handoff(&self, bytes: u64) -> Result<(), Fault> {
        let floor = self.floor();
        self.check_free(bytes + floor.base + floor.recycled + self.reserve / 4, "receiving a hand-off in")
    }

    /// Returns the reserve in bytes. It is the largest of three: a quarter of a WAL file, 32 KiB per segment, and 4 MiB
    /// or four WAL files, whichever is less.
    pub fn disk_space_reserve(&self) -> u64 {
        self.reserve
    }

    /// Returns whether writes that add data are refused for lack of space.
    pub fn is_disk_full(&self) -> bool {
        self.check_disk_space(WriteKind::Add).is_err()
    }

    /// Returns the most bytes that the copy of a compaction may take now.
    pub(crate) fn space_to_compact(&self) -> u64 {
        let mut kept = self.floor().base;
        // The first copy has its space in the floor. Further ones before a checkpoint must not starve the writes.
        if self.bytes_being_replaced() > 0 {
            let demand = self.admitted.load(Ordering::Relaxed).saturating_add(self.awaited.load(Ordering::Relaxed));
            kept = kept.saturating_add(self.reserve).saturating_add(demand);
        }
        self.free_bytes().unwrap_or(0).saturating_sub(kept)
    }

    /// Returns whether the holds on checkpoints must end: free space is within one WAL file of the level at which
    /// writes are refused, or a donor's checkpoint does not fit.
    pub(crate) fn is_too_full_for_holds(&self) -> bool {
        !self.has_space_for(self.data.format.log_file_len) || self.space_wanted.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the archive must shrink. It starts earlier than the holds, since it is removed in steps while
    /// clients keep writing.
    pub(crate) fn is_too_full_for_archive(&self) -> bool {
        self.free_bytes().is_ok_and(|free| free < self.min_free_for_archive())
    }

    pub(crate) fn min_free_for_archive(&self) -> u64 {
        let margin = self.data.format.log_file_len + 2 * self.disk_space_reserve();
        (self.min_free_for_writes() + margin).max(self.space_wanted.load(Ordering::Relaxed))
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
