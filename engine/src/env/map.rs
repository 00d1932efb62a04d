//! Memory that stands for files. All `unsafe` of the engine is in this file.
//!
//! An [`Appender`] has a file mapped with room to grow, and writes it: what it appends lies above its
//! *tail*, what it overwrites below. Whoever reads without it has a [`Reader`], which reaches what the appender
//! [showed](Appender::show). As long as there is a reader, nothing that was shown is written, so the two never touch the
//! same bytes; who borrows the appender itself reads up to its tail, and keeps it from writing by that:
//!
//! ```text
//! 0              shown                tail           allocated              mapped (addresses only)
//! |-- readers -----|-- overwritten -----|-- appended ----|-- never touched -----|
//! ```
//!
//! A file that outgrows its mapping is mapped again, at another address. Earlier mappings show the same pages, and stay until no reader
//! can have a slice of them.
//!
//! A mapped file that somebody truncates underneath the process is a fail-stop: the kernel ends the
//! process with SIGBUS (`docs/operations.md`).
#![allow(unsafe_code, reason = "mapped memory; each block says why it is sound")]

use super::limits::Reservation;
use super::mapped::MappedFile;
use super::{BLOCK, DiskFile, Limits};
use memmap2::{MmapMut, MmapRaw};
use parking_lot::Mutex;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};

/// The memory behind an append map.
pub(super) enum Backing {
    /// A file of the operating system.
    File { map: MmapRaw, _is_mapped: MappedFile, _reservation: Reservation },
    /// Memory that a simulated file also holds.
    Memory(Arc<MmapRaw>),
}

impl Backing {
    /// Maps at least `len` bytes of a file that may grow to `capacity`.
    pub(super) fn map(file: &std::fs::File, len: u64, capacity: u64) -> io::Result<Backing> {
        let limits = Limits::of_process();
        let len = limits.mapping_len(len, capacity);
        let (reservation, is_mapped) = (Reservation::new(limits, len)?, MappedFile::note(file)?);
        match memmap2::MmapOptions::new().len(usize::try_from(len).map_err(io::Error::other)?).map_raw(file) {
            Ok(map) => Ok(Backing::File { map, _is_mapped: is_mapped, _reservation: reservation }),
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => Err(limits.exhausted()),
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
    /// The mappings of the file, the newest last. Only an appender without readers removes any.
    backings: Mutex<Vec<Backing>>,
    /// Where the newest one starts. It is stored before any byte beyond the previous mapping is written.
    base: AtomicPtr<u8>,
    /// End of what readers may see; nothing below is written while there is one.
    shown: AtomicU64,
}

impl Shared {
    /// Bytes of the mapping.
    ///
    /// # Safety
    /// They lie inside what is allocated, and nobody writes them as long as the answer lives.
    #[inline]
    unsafe fn bytes(&self, offset: u64, len: usize) -> &[u8] {
        // SAFETY: bytes of a mapping are always initialised. The newest one covers all that is allocated, and it stays while `self` is
        // borrowed, as removing one takes `&mut Shared`. The caller promises the rest.
        unsafe { std::slice::from_raw_parts(self.base().add(offset as usize), len) }
    }

    #[inline]
    fn base(&self) -> *mut u8 {
        self.base.load(Ordering::Acquire)
    }

    /// Whether a file of the operating system is mapped.
    fn is_file(&self) -> bool {
        matches!(self.backings.lock().last(), Some(Backing::File { .. }))
    }
}

/// Reads what its appender showed.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<Shared>,
}

impl Reader {
    /// Bytes `offset..offset + len`; `None` if not all of them were shown.
    #[inline]
    pub fn get(&self, offset: u64, len: usize) -> Option<&[u8]> {
        let end = offset.checked_add(len as u64)?;
        if end > self.shared.shown.load(Ordering::Acquire) {
            return None;
        }
        // SAFETY: what is shown is below the tail, which is at most the allocated length, and was written before it was
        // shown (release, acquire). As long as `self` lives the appender writes nothing below `shown`: `overwrite`
        // refuses it, `append` starts at the tail. Only an appender without readers lowers `shown`.
        Some(unsafe { self.shared.bytes(offset, len) })
    }

    /// Bytes that are going to be read, if all of them were shown.
    #[inline]
    pub fn needed(&self, offset: u64, len: u64) -> Option<Needed> {
        self.get(offset, len as usize).map(|bytes| Needed { address: bytes.as_ptr(), len: bytes.len() })
    }
}

/// How far files are grown ahead of the tail, and in what steps pages are made present.
const GROW_MIN: u64 = 64 << 10;
const GROW_MAX: u64 = 1 << 20;
pub(crate) const POPULATE_STEP: u64 = 64 << 10;
/// A file grows ahead by one part in so many of what is free at most.
const GROW_PARTS: u64 = 1024;

/// Writes a map. There is one per map.
pub struct Appender {
    shared: Arc<Shared>,
    /// `None` once it is [closed](Appender::close).
    file: Option<Arc<dyn DiskFile>>,
    /// The length that the file may grow to.
    capacity: u64,
    /// Length of the newest mapping; never less than `allocated`.
    mapped: u64,
    /// Bytes at the start that [another file's pages](Appender::lay) stand for.
    laid: u64,
    /// End of what is written.
    tail: u64,
    /// Length of the file: bytes that may be touched without a fault.
    allocated: u64,
    /// Pages below are present and writable without a costly first fault.
    populated: u64,
}

impl Appender {
    /// `allocated` is the file's length.
    pub(super) fn new(backing: Backing, file: Arc<dyn DiskFile>, tail: u64, allocated: u64, capacity: u64) -> Appender {
        let (mapped, base) = (backing.len(), AtomicPtr::new(backing.base()));
        assert!(tail <= allocated && allocated <= mapped, "{tail} <= {allocated} <= {mapped}");
        let shared = Arc::new(Shared { backings: Mutex::new(vec![backing]), base, shown: AtomicU64::new(0) });
        Appender { shared, file: Some(file), capacity, mapped, laid: 0, tail, allocated, populated: tail }
    }

    /// End of what is written.
    #[inline]
    pub fn tail(&self) -> u64 {
        self.tail
    }

    /// The file that is mapped.
    ///
    /// # Panics
    /// If it was closed.
    pub fn file(&self) -> &Arc<dyn DiskFile> {
        let Some(file) = &self.file else { unreachable!("a closed file is only read") };
        file
    }

    /// Gives up the file's descriptor. What was written can still be read; nothing can be appended.
    pub fn close(&mut self) {
        self.file = None;
    }

    /// Bytes `offset..offset + len`; `None` if they are not all below the tail.
    #[inline]
    pub fn get(&self, offset: u64, len: usize) -> Option<&[u8]> {
        if offset.checked_add(len as u64)? > self.tail {
            return None;
        }
        // SAFETY: what is below the tail is allocated. Only the appender writes, and the answer borrows it.
        Some(unsafe { self.shared.bytes(offset, len) })
    }

    /// Bytes that are going to be read or written.
    #[inline]
    pub fn needed(&self, offset: u64, len: u64) -> Needed {
        let len = len.min(self.allocated.saturating_sub(offset)) as usize;
        Needed { address: self.shared.base().wrapping_add(offset as usize), len }
    }

    /// Shows all that is written to the readers that there are.
    #[inline]
    pub fn show(&self) {
        self.shared.shown.fetch_max(self.tail, Ordering::Release);
    }

    /// A reader, to which all that is written is shown.
    pub fn reader(&self) -> Reader {
        self.show();
        Reader { shared: Arc::clone(&self.shared) }
    }

    /// Whether a reader may see what lies at this offset.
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

    /// Whether there is no reader.
    pub fn is_unread(&mut self) -> bool {
        Arc::get_mut(&mut self.shared).is_some()
    }

    /// Writes `len` bytes anew that were appended before, through `fill`; answers `false`, and writes nothing, where a
    /// reader may see them.
    ///
    /// # Panics
    /// If they were not appended.
    #[inline]
    pub fn overwrite(&mut self, offset: u64, len: usize, fill: impl FnOnce(&mut [u8])) -> bool {
        assert!(offset.checked_add(len as u64).is_some_and(|end| end <= self.tail), "what is overwritten was appended");
        if self.is_shown(offset) {
            return false;
        }
        // SAFETY: the range is below the tail, so mapped and backed. No reader reaches it: it is not shown, or there is
        // none, and `show` needs a borrow of the appender. `&mut self` excludes other borrows of these bytes.
        fill(unsafe { self.bytes_mut(offset, len) });
        true
    }

    /// Bytes of the mapping, to write.
    ///
    /// # Safety
    /// They lie inside what is allocated, and no reader reaches them.
    #[inline]
    unsafe fn bytes_mut(&mut self, offset: u64, len: usize) -> &mut [u8] {
        // SAFETY: bytes of a mapping are always initialised; `&mut self` of the only appender excludes another writer and
        // those who read through it; the caller promises the rest.
        unsafe { std::slice::from_raw_parts_mut(self.shared.base().add(offset as usize), len) }
    }

    /// Makes sure that the next `len` bytes can be written. A full disk is an error here (S4).
    ///
    /// # Errors
    /// Those of growing the file; `FileTooLarge` past the map's capacity. Nothing has changed then.
    #[inline]
    pub fn reserve(&mut self, len: u64) -> io::Result<()> {
        let end = self.tail + len;
        if end <= self.populated { Ok(()) } else { self.grow(end) }
    }

    /// So many bytes are going to be appended: the file gets them in one piece.
    ///
    /// # Errors
    /// Those of growing the file. Nothing has changed then.
    pub fn allocate(&mut self, len: u64) -> io::Result<()> {
        let wanted = (self.tail + len).next_multiple_of(GROW_MIN).min(self.capacity);
        if wanted > self.allocated { self.extend(wanted) } else { Ok(()) }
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
            // SAFETY: with an old size of 0, mremap leaves the source as it is, and maps the same pages a second time. The target is
            // the start of a mapping that is longer than `laid`, and that nothing else knows of yet.
            unsafe { rustix::mm::mremap_fixed(from, 0, self.laid as usize, flags, to) }?;
        }
        self.mapped = backing.len();
        self.shared.base.store(backing.base(), Ordering::Release);
        self.shared.backings.lock().push(backing);
        Ok(())
    }

    #[cold]
    fn grow(&mut self, end: u64) -> io::Result<()> {
        if end > self.allocated {
            // Ahead by a quarter of the file, so that small databases stay small; and by so little of what is free that
            // all segments together leave the disk some room.
            let room = self.file().free_bytes()? / GROW_PARTS;
            let ahead = (end / 4).clamp(GROW_MIN, GROW_MAX).min(room);
            let capacity = self.capacity;
            let wanted =
                (end + ahead).next_multiple_of(if ahead < GROW_MIN { BLOCK as u64 } else { GROW_MIN }).min(capacity);
            if end > wanted {
                return Err(io::Error::new(
                    io::ErrorKind::FileTooLarge,
                    format!("the segment is full: it can hold {capacity} bytes; more segments are needed"),
                ));
            }
            match self.extend(wanted) {
                // Less ahead where the disk is nearly full.
                Err(error) if super::is_disk_full(&error) => {
                    self.extend(end.next_multiple_of(BLOCK as u64).min(capacity))?
                }
                result => result?,
            }
        }
        // Zeros through the file, then present pages: a first touch through the map costs four times as much.
        let start = self.populated.next_multiple_of(BLOCK as u64);
        let stop = end.next_multiple_of(POPULATE_STEP).min(self.allocated);
        if self.shared.is_file() && start < stop {
            static ZEROS: [u8; POPULATE_STEP as usize] = [0; POPULATE_STEP as usize];
            let mut at = start;
            while at < stop {
                let step = (stop - at).min(POPULATE_STEP);
                self.file().write_all_at(&ZEROS[..step as usize], at)?;
                at += step;
            }
            // SAFETY: the range is inside the mapping and below the file's length, starts at a page,
            // and populating changes no byte. An old kernel that lacks the call only costs time.
            let _ = unsafe {
                rustix::mm::madvise(
                    self.shared.base().add(start as usize).cast(),
                    (stop - start) as usize,
                    rustix::mm::Advice::LinuxPopulateWrite,
                )
            };
        }
        self.populated = stop.max(end.min(self.allocated));
        Ok(())
    }

    /// Takes whole pages among these bytes out of the process' page table, all at once. They stay in the system's cache, and
    /// come back sixteen at a time when they are read.
    ///
    /// The system does the same with every dirty page that it writes back, one by one, and interrupts each processor that
    /// runs this process for it: that took more time than the writing.
    pub fn forget(&self, offset: u64, len: u64) {
        let start = offset.next_multiple_of(BLOCK as u64);
        let end = (offset + len).min(self.tail) / BLOCK as u64 * BLOCK as u64;
        if self.shared.is_file() && start < end {
            // SAFETY: the range is inside the mapping, which shares its pages with the file: who reads or writes them next finds
            // the same bytes. It is a hint, so that a failure costs only time.
            let _ = unsafe {
                rustix::mm::madvise(
                    self.shared.base().add(start as usize).cast(),
                    (end - start) as usize,
                    rustix::mm::Advice::LinuxDontNeed,
                )
            };
        }
    }

    /// Lets another file's pages stand for this one's first ones, up to `len`, to be read alone. The file that is mapped
    /// itself can be the other one: then its own pages come back. Where a simulated file has no pages, its bytes are copied.
    ///
    /// # Errors
    /// Those of reading the other file, which may be too short.
    ///
    /// # Panics
    /// If `len` is no whole number of blocks, or not all of it was appended.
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
        // SAFETY: the range is inside the mapping, which stays one reservation and is given back as a whole. `&mut self`
        // excludes borrows through the appender. Readers may have some of it in their hands: the caller lays bytes there that
        // are the same, and the system replaces the pages under a lock that whoever misses one waits for.
        unsafe { rustix::mm::mmap(self.shared.base().cast(), len as usize, protection, flags, file, 0) }?;
        self.laid = len;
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
        // SAFETY: the range is below the allocated length, so mapped and backed, and above the tail: nothing of it is shown.
        fill(unsafe { self.bytes_mut(offset, len) });
        self.tail = end;
        offset
    }
}

const CACHE_LINE: usize = 64;

/// Memory that is going to be needed. It is no more than a place to ask for: it may be gone, or hold something else by then.
#[derive(Clone, Copy)]
pub struct Needed {
    address: *const u8,
    len: usize,
}

impl Needed {
    /// Asks the processor for it: all of it then comes at the same time, where a walk through it would wait for the first bytes to
    /// know where the next ones are.
    #[inline]
    pub fn ask(self) {
        ask_for(&[self]);
    }
}

/// Whether there is a way to ask the processor for memory.
pub const CAN_ASK: bool = cfg!(target_arch = "x86_64");

/// Asks the processor for all of these, which then come at the same time.
#[inline]
pub fn ask_for(needed: &[Needed]) {
    // The addresses of their pages take as long to find as the bytes.
    for Needed { address, len } in needed {
        prefetch(*address);
        prefetch(address.wrapping_add(len.saturating_sub(1)));
    }
    for Needed { address, len } in needed {
        for at in (CACHE_LINE..*len).step_by(CACHE_LINE) {
            prefetch(address.wrapping_add(at));
        }
    }
}

/// Asks the processor for the bytes at an address.
#[inline]
fn prefetch(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a hint: it reads and writes nothing, and is ignored for an address that is not mapped.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// A file's bytes in memory that can be changed without changing the file.
pub enum PrivateBytes {
    /// Mapped copy-on-write: only pages that are changed take memory.
    Mapped {
        /// The map.
        map: MmapMut,
        /// As long as there is one.
        _is_mapped: MappedFile,
    },
    /// Plain memory.
    Owned(Vec<u8>),
}

impl PrivateBytes {
    /// Maps a file copy-on-write.
    pub(super) fn map(file: &std::fs::File) -> io::Result<PrivateBytes> {
        let is_mapped = MappedFile::note(file)?;
        // SAFETY: changes through the map stay private. The file below is an image, which is written
        // once under another name and never changed after; a foreign change to it would show as a
        // checksum mismatch or, if it is truncated, end the process.
        let map = unsafe { memmap2::MmapOptions::new().map_copy(file)? };
        Ok(PrivateBytes::Mapped { map, _is_mapped: is_mapped })
    }
}

impl PrivateBytes {
    /// A byte that is going to be read, and those near it.
    #[inline]
    pub fn needed(&self, offset: usize) -> Option<Needed> {
        self.get(offset).map(|byte| Needed { address: byte, len: 1 })
    }
}

impl Deref for PrivateBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            PrivateBytes::Mapped { map, .. } => map,
            PrivateBytes::Owned(bytes) => bytes,
        }
    }
}

impl DerefMut for PrivateBytes {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            PrivateBytes::Mapped { map, .. } => map,
            PrivateBytes::Owned(bytes) => bytes,
        }
    }
}

/// Memory of a simulated file, which its maps share. Access from outside the maps goes through copies.
pub(super) struct SharedMemory {
    pub(super) map: Arc<MmapRaw>,
}

impl SharedMemory {
    /// Zeros; pages take memory when they are touched.
    pub(super) fn new(capacity: usize) -> io::Result<SharedMemory> {
        Ok(SharedMemory { map: Arc::new(MmapRaw::from(MmapMut::map_anon(capacity)?)) })
    }

    /// Copies bytes out.
    ///
    /// The simulator runs in one thread: nobody appends while this copies.
    pub(super) fn read(&self, offset: usize, into: &mut [u8]) {
        assert!(offset + into.len() <= self.map.len(), "inside the simulated file");
        // SAFETY: the range was just checked; the source is always initialised; regions of the mapping and
        // of `into` don't overlap, as `into` is an exclusive borrow of other memory.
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
