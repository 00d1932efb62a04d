//! Memory-mapped files. All of the engine's `unsafe` code is in this file.
//!
//! An [`Appender`] maps a file with space to grow and is its only writer: it appends above its *tail* and overwrites
//! below it. Other threads use a [`Reader`], which can access only what the appender has [published](Appender::show)
//! ("shown"). While a reader exists, published bytes are never written, so the two cannot race. Code that borrows the
//! appender itself can read up to the tail, and the borrow prevents writes:
//!
//! ```text
//! 0              shown                tail           allocated              mapped (addresses only)
//! |-- readers -----|-- overwritten -----|-- appended ----|-- never touched -----|
//! ```
//!
//! A file that outgrows its mapping is remapped at another address. Earlier mappings refer to the same pages and are
//! kept until no reader can hold a slice of them.
//!
//! On a page fault the kernel also reads the surrounding pages, often a hundred or more. That warms the cache quickly
//! if the data fits in memory. If it does not, those pages only evict others, so a file that has outgrown its
//! [share of the cache](Appender::set_cache_share) is read page by page, except during a [`ReadAround`].
//!
//! External truncation of a mapped file is fail-stop, and so is a read error: the process ends with SIGBUS, after
//! [recording the file](super::read_errors).
//!
//! Because they need `unsafe`, the file also has the ranges to prefetch (`Needed`), copy-on-write maps of index images
//! (`PrivateBytes`), the memory of simulated files (`SharedMemory`), and the system calls for writeback (`write_back`)
//! and for the count of disk reads (`take_loaded_bytes`).
#![allow(unsafe_code, reason = "mapped memory; each block says why it is sound")]

mod cached;
mod growth;

pub use cached::CachedPages;
pub(crate) use growth::{Growth, MAX_POPULATE_STEP};

use super::limits::Reservation;
use super::mapped::MappedFile;
use super::{BLOCK, DiskFile, Limits};
use crate::env::memory::{CACHE_LINE, prefetch};
use memmap2::{Advice, MmapMut, MmapRaw};
use parking_lot::Mutex;
use std::cell::Cell;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};

/// Returns whether `len` bytes of consecutive addresses are free. Asking takes no memory, and counts as no commitment.
pub(super) fn can_reserve(len: u64) -> bool {
    use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};
    let (len, flags) = (len as usize, MapFlags::PRIVATE | MapFlags::NORESERVE);
    // SAFETY: the kernel chooses unused addresses, and nothing refers to them before they are unmapped.
    unsafe { mmap_anonymous(std::ptr::null_mut(), len, ProtFlags::empty(), flags).and_then(|at| munmap(at, len)) }
        .is_ok()
}

/// The memory behind an append map.
pub(super) enum Backing {
    /// A file of the operating system.
    File { map: MmapRaw, _is_mapped: MappedFile, _reservation: Reservation },
    /// Memory that a simulated file also holds.
    Memory(Arc<MmapRaw>),
}

impl Backing {
    /// Maps at least `len` bytes of a file that may grow to `capacity`. The map is read-only if the descriptor is.
    pub(super) fn map(file: &std::fs::File, len: u64, capacity: u64) -> io::Result<Backing> {
        let limits = Limits::of_process();
        let len = limits.mapping_len(len, capacity);
        let (reservation, is_mapped) = (Reservation::new(limits, len)?, MappedFile::note(file)?);
        let mut options = memmap2::MmapOptions::new();
        options.len(usize::try_from(len).map_err(io::Error::other)?);
        let is_writable = rustix::fs::fcntl_getfl(file)?.contains(rustix::fs::OFlags::RDWR);
        match if is_writable { options.map_raw(file) } else { options.map_raw_read_only(file) } {
            Ok(map) => Ok(Backing::File { map, _is_mapped: is_mapped, _reservation: reservation }),
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => Err(limits.shortage().into()),
            Err(error) => Err(error),
        }
    }

    fn base(&self) -> *mut u8 {
        match self {
            Backing::File { map, .. } => map.as_mut_ptr(),
            Backing::Memory(map) => map.as_mut_ptr(),
        }
    }

    fn len(&self) -> u64 {
        match self {
            Backing::File { map, .. } => map.len() as u64,
            Backing::Memory(map) => map.len() as u64,
        }
    }
}

struct Shared {
    /// The mappings of the file, newest last. They are removed only by an appender that has no readers.
    backings: Mutex<Vec<Backing>>,
    /// Base address of the newest mapping. It is stored before any byte beyond the previous mapping is written.
    base: AtomicPtr<u8>,
    /// End of the published range. Nothing below it is written while a reader exists.
    shown: AtomicU64,
    /// Whether the file is longer than its share of the page cache.
    exceeds_cache: AtomicBool,
    /// The number of [`ReadAround`] guards. It changes only under the lock of `backings`.
    scans: AtomicU64,
}

impl Shared {
    /// Returns a slice of the mapping.
    ///
    /// # Safety
    /// The range must be allocated and must not be written while the slice lives.
    #[inline]
    unsafe fn bytes(&self, offset: u64, len: usize) -> &[u8] {
        // SAFETY: mapped bytes are always initialised. The newest mapping covers the allocated range and outlives the
        // borrow of `self`, because removing a mapping requires `&mut Shared`. The caller guarantees the rest.
        unsafe { std::slice::from_raw_parts(self.base().add(offset as usize), len) }
    }

    #[inline]
    fn base(&self) -> *mut u8 {
        self.base.load(Ordering::Acquire)
    }

    /// Returns whether the mapping is backed by a real file.
    fn is_file(&self) -> bool {
        matches!(self.backings.lock().last(), Some(Backing::File { .. }))
    }

    /// Returns whether a page fault reads only its own page.
    #[inline]
    fn is_random(&self) -> bool {
        self.exceeds_cache.load(Ordering::Relaxed) && self.scans.load(Ordering::Relaxed) == 0
    }

    /// Changes the number of scans, and tells the kernel how much to read on a page fault.
    fn advise(&self, more_scans: i64) {
        let backings = self.backings.lock();
        self.scans.store(self.scans.load(Ordering::Relaxed).wrapping_add_signed(more_scans), Ordering::Relaxed);
        if let Some(Backing::File { map, .. }) = backings.last() {
            // This is only a hint, so failure is harmless.
            let _ = map.advise(if self.is_random() { Advice::Random } else { Advice::Normal });
        }
    }

    fn read_around(self: &Arc<Shared>) -> ReadAround {
        let shared = self.exceeds_cache.load(Ordering::Relaxed).then(|| Arc::clone(self));
        ReadAround(shared.inspect(|shared| shared.advise(1)))
    }
}

/// While this guard lives, page faults read the surrounding pages too. It is for code that reads most of a file, and
/// counts as a reader of it.
#[must_use]
pub struct ReadAround(Option<Arc<Shared>>);

impl Drop for ReadAround {
    fn drop(&mut self) {
        self.0.iter().for_each(|shared| shared.advise(-1));
    }
}

/// Reads the bytes that an [`Appender`] has published.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<Shared>,
}

impl Reader {
    /// Returns bytes `offset..offset + len`, or `None` unless all of them are published.
    #[inline]
    pub fn get(&self, offset: u64, len: usize) -> Option<&[u8]> {
        let end = offset.checked_add(len as u64)?;
        if end > self.shared.shown.load(Ordering::Acquire) {
            return None;
        }
        // SAFETY: published bytes are below the tail, which is at most the allocated length, and were written before
        // being published (release/acquire). While `self` lives, the appender writes nothing below `shown`: `overwrite`
        // refuses to, and `append` starts at the tail. Only an appender without readers lowers `shown`.
        Some(unsafe { self.shared.bytes(offset, len) })
    }

    /// Returns a prefetch hint for a range, if all of it is published.
    #[inline]
    pub fn needed(&self, offset: u64, len: u64) -> Option<Needed> {
        let bytes = self.get(offset, len as usize)?;
        Some(Needed { address: bytes.as_ptr(), len: bytes.len(), may_be_cold: self.shared.is_random() })
    }

    /// Returns whether a page fault reads only one page, because the data exceeds the page cache.
    pub fn may_be_cold(&self) -> bool {
        self.shared.is_random()
    }

    /// Prepares for reading most of the file.
    pub fn read_around(&self) -> ReadAround {
        self.shared.read_around()
    }

    /// Notes which of the published pages are in memory.
    pub fn cached_pages(&self) -> CachedPages {
        let len = if self.shared.is_file() { self.shared.shown.load(Ordering::Acquire) as usize } else { 0 };
        let mut states = vec![1; len.div_ceil(rustix::param::page_size())];
        // SAFETY: the call writes one byte for each page of the range. If it fails, all pages count as cached.
        unsafe { libc::mincore(self.shared.base().cast(), len, states.as_mut_ptr()) };
        CachedPages::of(states.into_iter().map(|state| state & 1 == 1))
    }

    /// Removes these pages from memory, so that the next ones displace nothing else.
    pub fn evict(&self, pages: std::ops::Range<usize>) {
        let page_len = rustix::param::page_size();
        let (start, len) = (self.shared.base().wrapping_add(pages.start * page_len), pages.len() * page_len);
        // SAFETY: a hint: it changes no memory, and fails for an address that is not mapped.
        let _ = unsafe { rustix::mm::madvise(start.cast(), len, rustix::mm::Advice::LinuxPageOut) };
    }
}

/// Returns the bytes that this thread has had read from a disk since the previous call.
pub(crate) fn take_loaded_bytes() -> u64 {
    thread_local!(static COUNTED: Cell<u64> = const { Cell::new(0) });
    // SAFETY: zeros are a valid `rusage`, and the call writes only to it.
    let blocks = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &mut usage);
        usage.ru_inblock as u64
    };
    blocks.saturating_sub(COUNTED.replace(blocks)) * 512
}

/// Installs a handler for SIGBUS that [records](super::read_errors::record) the address, and then ends the process.
pub(super) fn handle_bus_errors() {
    extern "C" fn handle(signal: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
        // SAFETY: with `SA_SIGINFO`, the kernel passes a valid pointer. The address is only compared.
        super::read_errors::record(unsafe { (*info).si_addr() }.addr());
        // SAFETY: both calls are allowed in a signal handler. The signal is delivered again when this one returns.
        unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
    }
    // SAFETY: zeros are a valid `sigaction` with an empty mask, and the handler has the signature that its flag
    // demands. It makes only system calls. A stack overflow raises SIGSEGV, whose handler stays.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        (action.sa_sigaction, action.sa_flags) = (handle as *const () as usize, libc::SA_SIGINFO);
        libc::sigaction(libc::SIGBUS, &action, std::ptr::null_mut());
    }
}

/// Bounds on how far a file grows ahead of its tail.
const GROW_MIN: u64 = 64 << 10;
const GROW_MAX: u64 = 1 << 20;
/// A file grows ahead by at most the free disk space that is not reserved, divided by this.
const GROW_PARTS: u64 = 1024;

/// The single writer of a mapped file.
pub struct Appender {
    shared: Arc<Shared>,
    /// `None` once it is [closed](Appender::close).
    file: Option<Arc<dyn DiskFile>>,
    /// The length that the file may grow to.
    capacity: u64,
    /// Length of the newest mapping; never less than `allocated`.
    mapped: u64,
    /// Length of the prefix that is [overlaid](Appender::lay) with another file's pages.
    laid: u64,
    /// End of the written data.
    tail: u64,
    /// Length of the file: bytes that may be touched without a fault.
    allocated: u64,
    /// Pages below this offset are prefaulted for writing.
    populated: u64,
    /// The end of the whole blocks that an [announced](Appender::prepare_copy) copy will fill, or 0.
    copy_end: u64,
    /// The growth beyond `copy_end`.
    growth: Growth,
    /// The length up to which the file can expect to stay in the page cache.
    cache_share: u64,
    /// The free bytes of the disk that it must not use to grow ahead.
    reserved_bytes: Arc<AtomicU64>,
}

impl Appender {
    /// `allocated` is the file's length.
    pub(super) fn new(backing: Backing, file: Arc<dyn DiskFile>, tail: u64, allocated: u64, capacity: u64) -> Appender {
        let (mapped, base) = (backing.len(), AtomicPtr::new(backing.base()));
        assert!(tail <= allocated && allocated <= mapped, "{tail} <= {allocated} <= {mapped}");
        let shared = Arc::new(Shared {
            backings: Mutex::new(vec![backing]),
            base,
            shown: AtomicU64::new(0),
            exceeds_cache: AtomicBool::new(false),
            scans: AtomicU64::new(0),
        });
        Appender {
            shared,
            file: Some(file),
            capacity,
            mapped,
            laid: 0,
            tail,
            allocated,
            populated: tail,
            copy_end: 0,
            growth: Growth::default(),
            cache_share: u64::MAX,
            reserved_bytes: Arc::default(),
        }
    }

    /// Sets the length, in bytes, up to which the file can expect to stay in the page cache.
    pub fn set_cache_share(&mut self, len: u64) {
        self.cache_share = len;
        self.advise_beyond_share(self.tail);
    }

    /// Sets the free bytes of the disk that the file must not use to grow ahead of its tail.
    pub fn set_reserved_bytes(&mut self, bytes: Arc<AtomicU64>) {
        self.reserved_bytes = bytes;
    }

    /// Turns read-around off if the data extends to `end` and that is beyond the file's share.
    fn advise_beyond_share(&self, end: u64) {
        if end > self.cache_share && !self.shared.exceeds_cache.swap(true, Ordering::Relaxed) {
            self.shared.advise(0);
        }
    }

    /// Prepares for reading most of the file.
    pub fn read_around(&self) -> ReadAround {
        self.shared.read_around()
    }

    /// Returns the end of the written data.
    #[inline]
    pub fn tail(&self) -> u64 {
        self.tail
    }

    /// Returns the length of the file, including the space allocated beyond the tail.
    pub fn allocated(&self) -> u64 {
        self.allocated
    }

    /// Returns the mapped file.
    ///
    /// # Panics
    /// If it was closed.
    pub fn file(&self) -> &Arc<dyn DiskFile> {
        let Some(file) = &self.file else { unreachable!("a closed file is only read") };
        file
    }

    /// Closes the file descriptor. Written data remains readable, but nothing more can be appended.
    pub fn close(&mut self) {
        self.file = None;
    }

    /// Returns bytes `offset..offset + len`, or `None` unless all of them are below the tail.
    #[inline]
    pub fn get(&self, offset: u64, len: usize) -> Option<&[u8]> {
        if offset.checked_add(len as u64)? > self.tail {
            return None;
        }
        // SAFETY: bytes below the tail are allocated. Only the appender writes, and the slice borrows it.
        Some(unsafe { self.shared.bytes(offset, len) })
    }

    /// Returns a prefetch hint for a range that is about to be read or written.
    #[inline]
    pub fn needed(&self, offset: u64, len: u64) -> Needed {
        let len = len.min(self.allocated.saturating_sub(offset)) as usize;
        let may_be_cold = self.shared.is_random() && offset < self.tail;
        Needed { address: self.shared.base().wrapping_add(offset as usize), len, may_be_cold }
    }

    /// Publishes all written data to existing readers.
    #[inline]
    pub fn show(&self) {
        self.shared.shown.fetch_max(self.tail, Ordering::Release);
    }

    /// Publishes all written data and returns a new reader.
    pub fn reader(&self) -> Reader {
        self.show();
        Reader { shared: Arc::clone(&self.shared) }
    }

    /// Returns whether a reader may access `offset`. If no reader is left, this also unpublishes everything.
    #[inline]
    fn is_shown(&mut self, offset: u64) -> bool {
        if offset >= self.shared.shown.load(Ordering::Relaxed) {
            return false;
        }
        match Arc::get_mut(&mut self.shared) {
            Some(shared) => {
                *shared.shown.get_mut() = 0;
                false
            }
            None => true,
        }
    }

    /// Overwrites `len` previously appended bytes using `fill`. Returns `false` without writing if a reader may access
    /// them.
    ///
    /// # Panics
    /// If the range extends past the tail.
    #[inline]
    pub fn overwrite(&mut self, offset: u64, len: usize, fill: impl FnOnce(&mut [u8])) -> bool {
        assert!(offset.checked_add(len as u64).is_some_and(|end| end <= self.tail), "overwrite past the tail");
        if self.is_shown(offset) {
            return false;
        }
        // SAFETY: the range is below the tail, so it is mapped and backed. No reader can access it: it is unpublished
        // or no reader exists, and `show` must borrow the appender. `&mut self` excludes other borrows of these bytes.
        fill(unsafe { self.bytes_mut(offset, len) });
        true
    }

    /// Returns a mutable slice of the mapping.
    ///
    /// # Safety
    /// The range must be allocated and inaccessible to readers.
    #[inline]
    unsafe fn bytes_mut(&mut self, offset: u64, len: usize) -> &mut [u8] {
        // SAFETY: mapped bytes are always initialised. `&mut self` on the only appender excludes other writers and
        // reads through the appender. The caller guarantees the rest.
        unsafe { std::slice::from_raw_parts_mut(self.shared.base().add(offset as usize), len) }
    }

    /// Ensures that the next `len` bytes can be written. A full disk is reported here (S4).
    ///
    /// # Errors
    /// Failure to grow the file, or `FileTooLarge` past its capacity. The appender is then unchanged.
    #[inline]
    pub fn reserve(&mut self, len: u64) -> io::Result<()> {
        let end = self.tail + len;
        if end <= self.populated { Ok(()) } else { self.grow(end) }
    }

    /// Prepares for a copy of about `len` bytes from a file that this one replaces, and whose `growth` it continues.
    /// Allocates the space in a single request.
    ///
    /// # Errors
    /// Failure to grow the file. The appender is then unchanged.
    pub(crate) fn prepare_copy(&mut self, len: u64, growth: Growth) -> io::Result<()> {
        let wanted = (self.tail + len).next_multiple_of(BLOCK as u64).min(self.capacity);
        if wanted > self.allocated {
            self.extend(wanted)?;
        }
        (self.copy_end, self.growth) = ((self.tail + len) / BLOCK as u64 * BLOCK as u64, growth);
        Ok(())
    }

    /// Returns how fast the file grows.
    pub(crate) fn growth(&self) -> Growth {
        self.growth
    }

    /// Records that a checkpoint syncs the file.
    pub(crate) fn note_checkpoint(&mut self) {
        self.growth.note_checkpoint();
    }

    /// Extends the file to `len` bytes, and its mapping if that is too short.
    fn extend(&mut self, len: u64) -> io::Result<()> {
        if len > self.mapped {
            self.remap(len)?;
        }
        if let Some(shared) = Arc::get_mut(&mut self.shared) {
            let backings = shared.backings.get_mut();
            backings.drain(..backings.len() - 1);
        }
        self.file().allocate(len)?;
        self.allocated = len;
        Ok(())
    }

    /// Maps the file again, for at least `len` bytes.
    fn remap(&mut self, len: u64) -> io::Result<()> {
        let Some(file) = self.file().real() else { unreachable!("a simulated file is mapped to its capacity") };
        let backing = Backing::map(file, len, self.capacity)?;
        if self.laid > 0 {
            let (from, to, flags) =
                (self.shared.base().cast(), backing.base().cast(), rustix::mm::MremapFlags::MAYMOVE);
            // SAFETY: with an old size of 0, mremap leaves the source intact and maps the same pages a second time. The
            // target is the start of a mapping that is longer than `laid` and is not yet shared.
            unsafe { rustix::mm::mremap_fixed(from, 0, self.laid as usize, flags, to) }?;
        }
        self.mapped = backing.len();
        self.shared.base.store(backing.base(), Ordering::Release);
        self.shared.backings.lock().push(backing);
        self.shared.advise(0);
        Ok(())
    }

    /// Makes the bytes up to `end` writable: extends the file if necessary, and populates their pages.
    #[cold]
    fn grow(&mut self, end: u64) -> io::Result<()> {
        self.advise_beyond_share(end);
        if end > self.allocated {
            // Grow ahead by an eighth of the file, so that small databases stay small, and by only a small fraction of
            // the free space, so that all segments together cannot exhaust it.
            let free = self.file().free_bytes()?.saturating_sub(self.reserved_bytes.load(Ordering::Relaxed));
            let room = free / GROW_PARTS;
            // A large write is admitted by its exact size, and may need the rest of a small disk for other segments.
            let is_tight = room < GROW_MAX && end - self.tail() >= GROW_MIN;
            let ahead = if is_tight { 0 } else { (end / 8).clamp(GROW_MIN, GROW_MAX).min(room) };
            let capacity = self.capacity;
            let wanted =
                (end + ahead).next_multiple_of(if ahead < GROW_MIN { BLOCK as u64 } else { GROW_MIN }).min(capacity);
            if end > wanted {
                return Err(io::Error::new(
                    io::ErrorKind::FileTooLarge,
                    format!("the segment is full (capacity {capacity} bytes); more segments are needed"),
                ));
            }
            match self.extend(wanted) {
                // The disk is nearly full: allocate only what is needed.
                Err(error) if super::is_disk_full(&error) => {
                    self.extend(end.next_multiple_of(BLOCK as u64).min(capacity))?
                }
                result => result?,
            }
        }
        self.populate(end)
    }

    /// Brings the allocated pages up to at least `end` into the page cache, and prefaults them. A first touch through
    /// the mapping costs four times as much.
    fn populate(&mut self, end: u64) -> io::Result<()> {
        let start = self.populated.next_multiple_of(BLOCK as u64);
        // An announced copy will fill its pages, so it takes the longest step. Other writes take one that suits how
        // fast the file grows.
        let stop = match end <= self.copy_end {
            true => end.next_multiple_of(MAX_POPULATE_STEP).min(self.copy_end),
            false => end.next_multiple_of(self.growth.step()),
        };
        let stop = stop.min(self.allocated);
        let mut at = start;
        while at < stop {
            let next = (at + 1).next_multiple_of(MAX_POPULATE_STEP).min(stop);
            self.file().populate(at..next)?;
            at = next;
        }
        if self.shared.is_file() && start < stop {
            // SAFETY: the range is page-aligned, inside the mapping and below the file's length, and populating changes
            // no data. On an old kernel without this call, writes are merely slower.
            let _ = unsafe {
                rustix::mm::madvise(
                    self.shared.base().add(start as usize).cast(),
                    (stop - start) as usize,
                    rustix::mm::Advice::LinuxPopulateWrite,
                )
            };
        }
        self.growth.add(stop.saturating_sub(start.max(self.copy_end)));
        self.populated = stop;
        Ok(())
    }

    /// Removes the whole pages in this range from the process's page table in one call. They stay in the page cache and
    /// are faulted back in sixteen at a time when read.
    ///
    /// Otherwise the kernel updates the page table for each dirty page it writes back, and each time interrupts every
    /// CPU that runs this process, which costs more than the write itself.
    pub fn forget(&self, offset: u64, len: u64) {
        let start = offset.next_multiple_of(BLOCK as u64);
        let end = (offset + len).min(self.tail) / BLOCK as u64 * BLOCK as u64;
        if self.shared.is_file() && start < end {
            // SAFETY: the range is inside a shared file mapping, so the next access sees the same bytes. This is only a
            // hint, so failure is harmless.
            let _ = unsafe {
                rustix::mm::madvise(
                    self.shared.base().add(start as usize).cast(),
                    (end - start) as usize,
                    rustix::mm::Advice::LinuxDontNeed,
                )
            };
        }
    }

    /// Overlays the first `len` bytes of the mapping with read-only pages of `other`. Passing the mapped file itself
    /// restores its own pages. A simulated file has no pages, so its bytes are copied instead. An on-demand restore
    /// uses this to read a segment from the backup until the local file has a copy.
    ///
    /// # Errors
    /// Failure to read `other`, or `other` is too short.
    ///
    /// # Panics
    /// If `len` is not a multiple of the block length or extends past the tail.
    pub fn lay(&mut self, other: &dyn DiskFile, len: u64) -> io::Result<()> {
        assert!(len.is_multiple_of(BLOCK as u64) && len <= self.tail, "whole blocks below the tail");
        if other.len()? < len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        if len == 0 {
            return Ok(());
        }
        let Some(file) = other.real().filter(|_| self.shared.is_file()) else {
            let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
            other.read_exact_at(&mut bytes, 0)?;
            // A closed file got its copy when it was opened.
            return self.file.as_ref().map_or(Ok(()), |own| own.write_all_at(&bytes, 0));
        };
        let (protection, flags) =
            (rustix::mm::ProtFlags::READ, rustix::mm::MapFlags::SHARED | rustix::mm::MapFlags::FIXED);
        // SAFETY: the range is inside the mapping, which remains one reservation and is unmapped as a whole. `&mut
        // self` excludes borrows through the appender. Readers may hold slices of the range, but the caller overlays
        // identical bytes, and the kernel swaps the pages under a lock that concurrent page faults wait for.
        unsafe { rustix::mm::mmap(self.shared.base().cast(), len as usize, protection, flags, file, 0) }?;
        self.laid = len;
        self.shared.advise(0);
        Ok(())
    }

    /// Appends `len` bytes that `fill` writes, and returns their offset.
    ///
    /// # Panics
    /// If they were not reserved before.
    #[inline]
    pub fn append(&mut self, len: usize, fill: impl FnOnce(&mut [u8])) -> u64 {
        let offset = self.tail;
        let end = offset + len as u64;
        assert!(end <= self.allocated, "S4: the file is extended before it is written");
        // SAFETY: the range is below the allocated length, so it is mapped and backed, and above the tail, so it is
        // unpublished.
        fill(unsafe { self.bytes_mut(offset, len) });
        self.tail = end;
        offset
    }
}

/// A prefetch hint: an address range that is never dereferenced. The memory may be unmapped or reused by the time it is
/// prefetched.
#[derive(Clone, Copy)]
pub struct Needed {
    address: *const u8,
    len: usize,
    /// Whether the range is in a file that is read page by page.
    may_be_cold: bool,
}

impl Needed {
    /// Returns a hint for the cache line that holds `value`.
    #[inline]
    pub fn of<T>(value: &T) -> Needed {
        Needed { address: std::ptr::from_ref(value).cast(), len: 1, may_be_cold: false }
    }

    /// Starts to read the range from the disk, if its pages would otherwise be faulted in one after another.
    #[inline]
    pub fn load(self) {
        // The kernel cuts each request off at the device's read-ahead or request size, which is rarely below this.
        const STEP: usize = 128 << 10;
        if !self.may_be_cold {
            return;
        }
        let skipped = self.address.addr() % rustix::param::page_size();
        let (start, len) = (self.address.wrapping_sub(skipped).cast_mut(), skipped + self.len);
        for at in (0..len).step_by(STEP) {
            // SAFETY: a hint: it changes no memory, and fails for an address that is not mapped.
            let _ = unsafe {
                rustix::mm::madvise(start.wrapping_add(at).cast(), STEP.min(len - at), rustix::mm::Advice::WillNeed)
            };
        }
    }

    /// Like [`Needed::load`], but only if one of the range's first two pages is not in memory. Returns whether it
    /// has started a read.
    pub fn load_if_cold(self) -> bool {
        let (page_len, mut states) = (rustix::param::page_size(), [1_u8; 2]);
        let skipped = self.address.addr() % page_len;
        let (start, len) = (self.address.wrapping_sub(skipped).cast_mut(), (skipped + self.len).min(2 * page_len));
        // SAFETY: the call writes one byte for each of at most two pages, and fails if they are not mapped.
        let is_known = self.may_be_cold && unsafe { libc::mincore(start.cast(), len, states.as_mut_ptr()) } == 0;
        let is_cold = is_known && states.iter().any(|state| state & 1 == 0);
        if is_cold {
            self.load();
        }
        is_cold
    }

    /// Prefetches the range, so that its cache lines load in parallel instead of one dependent miss at a time.
    #[inline]
    pub fn ask(self) {
        ask_for(&[self]);
    }
}

/// Prefetches all of these ranges in parallel.
#[inline]
pub fn ask_for(needed: &[Needed]) {
    // Touch both ends of each range first: a TLB miss takes as long as a cache miss.
    for Needed { address, len, .. } in needed {
        prefetch(*address);
        prefetch(address.wrapping_add(len.saturating_sub(1)));
    }
    for Needed { address, len, .. } in needed {
        for at in (CACHE_LINE..*len).step_by(CACHE_LINE) {
            prefetch(address.wrapping_add(at));
        }
    }
}

/// A file's bytes in memory that can be changed without changing the file.
pub enum PrivateBytes {
    /// Mapped copy-on-write: only pages that are changed take memory.
    Mapped {
        /// The map.
        map: MmapMut,
        /// Marks the file as mapped.
        _is_mapped: MappedFile,
    },
    /// A copy of a simulated file, which damage to that file also reaches.
    Simulated(Arc<SharedMemory>),
    /// Plain memory.
    Owned(Vec<u8>),
}

impl PrivateBytes {
    /// Maps a file copy-on-write.
    pub(super) fn map(file: &std::fs::File) -> io::Result<PrivateBytes> {
        let is_mapped = MappedFile::note(file)?;
        // SAFETY: changes through the mapping stay private. The file is an index image, which is written once under a
        // temporary name and never modified. An external change would show up as a checksum mismatch or, for a
        // truncation, kill the process.
        let map = unsafe { memmap2::MmapOptions::new().map_copy(file)? };
        Ok(PrivateBytes::Mapped { map, _is_mapped: is_mapped })
    }
}

impl Deref for PrivateBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            PrivateBytes::Mapped { map, .. } => map,
            // SAFETY: the memory is initialised, and lives as long as `self`. The simulated disk writes to it only when
            // a test damages the file, which it does while nothing reads the image.
            PrivateBytes::Simulated(it) => unsafe { std::slice::from_raw_parts(it.map.as_ptr(), it.map.len()) },
            PrivateBytes::Owned(bytes) => bytes,
        }
    }
}

impl DerefMut for PrivateBytes {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            PrivateBytes::Mapped { map, .. } => map,
            // SAFETY: as in `deref`. No other `PrivateBytes` has this memory.
            PrivateBytes::Simulated(it) => unsafe { std::slice::from_raw_parts_mut(it.map.as_mut_ptr(), it.map.len()) },
            PrivateBytes::Owned(bytes) => bytes,
        }
    }
}

/// Memory of a simulated file, which its maps share. Access from outside the maps goes through copies.
pub struct SharedMemory {
    pub(super) map: Arc<MmapRaw>,
}

impl SharedMemory {
    /// Allocates zeroed memory whose pages are committed on first touch.
    pub(super) fn new(capacity: usize) -> io::Result<SharedMemory> {
        Ok(SharedMemory { map: Arc::new(MmapRaw::from(MmapMut::map_anon(capacity)?)) })
    }

    /// Copies bytes out.
    ///
    /// The simulator is single-threaded, so no append runs concurrently.
    pub(super) fn read(&self, offset: usize, into: &mut [u8]) {
        assert!(offset + into.len() <= self.map.len(), "inside the simulated file");
        // SAFETY: the range was just checked; the source is always initialised; regions of the mapping and
        // of `into` do not overlap, as `into` is an exclusive borrow of other memory.
        unsafe { std::ptr::copy_nonoverlapping(self.map.as_mut_ptr().add(offset), into.as_mut_ptr(), into.len()) }
    }

    /// Copies bytes in.
    ///
    /// The simulated disk calls it for plain writes to a file, and before a file is mapped or after a crash
    /// has dropped its maps: no reader holds these bytes.
    pub(super) fn write(&self, offset: usize, from: &[u8]) {
        assert!(offset + from.len() <= self.map.len(), "inside the simulated file");
        // SAFETY: as for `read`, in the other direction.
        unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), self.map.as_mut_ptr().add(offset), from.len()) }
    }
}

/// Writes the dirty pages of a part of a file to the disk, and waits for it.
pub(super) fn write_back(file: &std::fs::File, offset: u64, len: u64) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let range = |at| i64::try_from(at).map_err(io::Error::other);
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: a system call on a descriptor that `file` keeps open; it touches no memory of this process.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), range(offset)?, range(len)?, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests;
