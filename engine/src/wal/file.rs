//! WAL files: preallocated, zeroed and recycled.
//!
//! A file is named after the position of its first byte (`<16 hex digits>.log`) and starts with a header page. Files
//! named `spare-<n>.log` await use or reuse. The next file is prepared in the background before the writer needs it.
//! Its length and header are made durable before it is durably renamed into place.
//!
//! The background thread calls `prepare`, and the writer calls `take`. Both use `make`. `LogFiles` also has the
//! counters that the writer shares with other threads, and the paths of two helpers: the *WAL index*, which spares
//! startup a scan, and the *watermark*, a durable position that is recorded in another file.

mod spares;

use super::index::{WalIndex, WalIndexWriter};
use crate::env::{BLOCK, BlockBuffer, DiskFile, Environment, Open};
use crate::error::Fault;
use crate::files::page::{self, PAGE_LEN};
use crate::position::LogPosition;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use spares::Demand;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

/// Name prefix of files that are being removed.
const GONE: &str = "gone-";
const MAGIC: &[u8; 8] = b"SKINKLOG";
/// Unit in which files are zeroed.
const ZERO_STEP: usize = 256 << 10;
/// Bytes at the start of a file that are zeroed even if the writer is waiting for the file.
const ZEROED_FIRST: u64 = 512 << 10;
/// Average write size, in bytes, from which zeroing costs more disk time than it saves.
const LONG_WRITE: u64 = 32 << 10;

/// Placeholder for this process's WAL index number until the WAL index has been read.
const UNKNOWN: u64 = u64::MAX;

/// Header page of a WAL file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogFileHeader {
    /// Position of the file's first byte.
    pub(super) first: LogPosition,
    /// Length of every file of this WAL.
    pub(super) file_len: u64,
    /// Changes whenever the file is recycled.
    pub(super) epoch: u32,
    /// The data directory that the log belongs to.
    pub(super) directory: u64,
}

impl fmt::Display for LogFileHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogFileHeader { first, file_len, epoch, directory } = self;
        write!(f, "position {first}, {file_len} bytes, epoch {epoch}, data directory {directory:016x}")
    }
}

/// Layout of a WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// Length of a file, a multiple of the block length; bounds the longest frame.
    pub file_len: u64,
    /// Number of spare files kept for recycling regardless of recent demand.
    pub spares: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions { file_len: 64 << 20, spares: 1 }
    }
}

/// A file to write to.
pub(super) struct LogFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) first: LogPosition,
    pub(super) epoch: u32,
    /// For a file newly created by this process, the offset from which it has never been written.
    pub(super) unwritten: Option<u64>,
}

/// The files of a WAL.
pub struct LogFiles {
    pub(super) environment: Environment,
    pub(super) folder: PathBuf,
    pub(super) options: LogOptions,
    pub(super) directory: u64,
    /// Directory of the WAL index files. `next_index` is this process's number there.
    pub(super) wal_index: Option<PathBuf>,
    next_index: AtomicU64,
    /// Path of the watermark's file.
    pub(super) watermark: Option<PathBuf>,
    /// The position of the last durable payload or ordering frame, or 0.
    pub(super) last_frame: AtomicU64,
    /// Held while a file is being created; two files created for the same position would replace each other.
    pub(super) making: Mutex<()>,
    /// Whether the writer is waiting for `making`.
    pub(super) is_awaited: AtomicBool,
    /// Twice the number of starts and ends of writes, plus one while any is in flight.
    writes: AtomicU64,
    /// The end of the last durable write with frames, where a scan of the live WAL can stop.
    pub(super) durable: AtomicU64,
    /// Moving average of the write size, in bytes.
    usual_write_len: AtomicU64,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    prepared: Option<LogFile>,
    /// The file that the writer has reached.
    newest: Option<LogPosition>,
    spare_number: u64,
    demand: Demand,
}

impl LogFiles {
    /// Creates a handle for the WAL in `folder`.
    ///
    /// # Panics
    /// If the file length is not a multiple of the block length, or is less than 8 blocks.
    pub fn new(environment: &Environment, folder: &Path, options: LogOptions, directory: u64) -> LogFiles {
        assert!(options.file_len.is_multiple_of(BLOCK as u64) && options.file_len >= 8 * BLOCK as u64);
        LogFiles {
            environment: environment.clone(),
            folder: folder.to_path_buf(),
            options,
            directory,
            wal_index: None,
            next_index: AtomicU64::new(UNKNOWN),
            watermark: None,
            last_frame: AtomicU64::new(0),
            making: Mutex::default(),
            is_awaited: AtomicBool::new(false),
            writes: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            usual_write_len: AtomicU64::new(0),
            shared: Mutex::default(),
        }
    }

    /// Enables the WAL index in `folder`, which lets startup avoid scanning the WAL.
    #[must_use]
    pub fn with_index(self, folder: &Path) -> LogFiles {
        LogFiles { wal_index: Some(folder.to_path_buf()), ..self }
    }

    /// Enables the watermark at `path`, which lets a scan recognize a WAL that has lost its end.
    #[must_use]
    pub fn with_watermark(self, path: &Path) -> LogFiles {
        LogFiles { watermark: Some(path.to_path_buf()), ..self }
    }

    /// Loads the whole WAL index.
    pub fn wal_index(&self) -> WalIndex {
        self.index_from(LogPosition::new(0))
    }

    /// Loads the WAL index of the writes that end after `from`.
    pub fn index_from(&self, from: LogPosition) -> WalIndex {
        let Some(folder) = &self.wal_index else { return WalIndex::default() };
        let wal_index = WalIndex::read(self.environment.disk.as_ref(), folder, from);
        let _ =
            self.next_index.compare_exchange(UNKNOWN, wal_index.next_process(), Ordering::Relaxed, Ordering::Relaxed);
        wal_index
    }

    /// Returns the WAL index's unverified hint for the start of the last `writes` writes.
    pub(super) fn tail_start(&self, writes: usize) -> Option<LogPosition> {
        super::index::tail_start(self.environment.disk.as_ref(), self.wal_index.as_ref()?, writes)
    }

    pub(super) fn index_writer(&self) -> Option<WalIndexWriter> {
        let folder = self.wal_index.as_ref()?;
        if self.next_index.load(Ordering::Relaxed) == UNKNOWN {
            // Reusing a number would mix the records of two processes.
            let _ = self.wal_index();
        }
        let process = self.next_index.fetch_add(1, Ordering::Relaxed);
        Some(WalIndexWriter::new(&self.environment.disk, folder, process))
    }

    /// Returns a progress counter that advances with each write, and whether a write is in flight.
    pub fn writes(&self) -> (u64, bool) {
        let writes = self.writes.load(Ordering::Relaxed);
        (writes / 2, writes % 2 == 1)
    }

    /// Records that a write has started or ended. Only the writer calls this.
    pub(super) fn note_writes(&self, is_any_in_flight: bool) {
        self.writes.store((self.writes().0 + 1) * 2 + u64::from(is_any_in_flight), Ordering::Relaxed);
    }

    /// Updates the average write size with a write of `len` bytes.
    pub(crate) fn note_write_len(&self, len: usize) {
        self.usual_write_len.store((self.usual_write_len() * 31 + len as u64) / 32, Ordering::Relaxed);
    }

    /// Returns the moving average of the write size, in bytes.
    pub(crate) fn usual_write_len(&self) -> u64 {
        self.usual_write_len.load(Ordering::Relaxed)
    }

    /// Returns whether writes are short enough to benefit from zeroing ahead.
    pub(super) fn are_writes_short(&self) -> bool {
        self.usual_write_len() < LONG_WRITE
    }

    /// Returns the maximum body length of a frame, leaving some slack in its file.
    pub fn max_body_len(&self) -> usize {
        usize::try_from(self.options.file_len).unwrap_or(usize::MAX) - 4 * BLOCK
    }

    /// Returns the start of the file that contains `position`.
    pub(super) fn first_of(&self, position: LogPosition) -> LogPosition {
        LogPosition::new(position.get() / self.options.file_len * self.options.file_len)
    }

    pub(super) fn path_of(&self, first: LogPosition) -> PathBuf {
        self.folder.join(format!("{:016x}.log", first.get()))
    }

    /// Returns the first position of each existing file, in order.
    ///
    /// # Errors
    /// The directory is unreadable or contains an unexpected file.
    pub fn list(&self) -> Result<Vec<LogPosition>, Fault> {
        let mut firsts = Vec::new();
        for name in self.environment.disk.list(&self.folder).map_err(Fault::io("listing", &self.folder))? {
            let digits = name.strip_suffix(".log").unwrap_or_default();
            match u64::from_str_radix(digits, 16) {
                Ok(first) if digits.len() == 16 && first.is_multiple_of(self.options.file_len) => {
                    firsts.push(LogPosition::new(first));
                }
                Ok(first) if digits.len() == 16 => {
                    return Err(Fault::Refused(format!(
                        "{}: {first} is not a multiple of the WAL file length, {} bytes; the file length \
                        (--log-file-mb) cannot be changed after the data directory is created",
                        self.folder.join(&name).display(),
                        self.options.file_len
                    )));
                }
                _ if digits.starts_with("spare-") || digits.starts_with(GONE) => {}
                _ => {
                    return Err(Fault::Refused(format!(
                        "{} is not a WAL file; move it out of the data directory",
                        self.folder.join(&name).display()
                    )));
                }
            }
        }
        Ok(firsts)
    }

    /// Returns the start of the oldest file. Earlier data has been removed by [`drop_below`](LogFiles::drop_below).
    ///
    /// # Errors
    /// As [`list`](LogFiles::list).
    pub fn start(&self) -> Result<LogPosition, Fault> {
        // The active file is never dropped, so an empty list means that the WAL has not been created yet.
        Ok(self.list()?.first().copied().unwrap_or(LogPosition::ZERO))
    }

    /// Prepares the file at `first`, unless it is already prepared or in use. Meant for a background thread.
    ///
    /// # Errors
    /// Disk errors. If the disk is full, retry once space is available.
    pub fn prepare(&self, first: LogPosition) -> Result<(), Fault> {
        let _making = self.making.lock();
        {
            let shared = self.shared.lock();
            // The writer may have got there first, and its file must not be replaced.
            if shared.newest >= Some(first) || shared.prepared.as_ref().is_some_and(|file| file.first == first) {
                return Ok(());
            }
        }
        let file = self.make(first, true)?;
        self.shared.lock().prepared = Some(file);
        Ok(())
    }

    /// Returns the file at `first`, creating it if it was not prepared.
    pub(super) fn take(&self, first: LogPosition) -> Result<LogFile, Fault> {
        // Tell a background preparation to stop zeroing and finish early.
        self.is_awaited.store(true, Ordering::Relaxed);
        let _making = self.making.lock();
        self.is_awaited.store(false, Ordering::Relaxed);
        let prepared = self.shared.lock().prepared.take_if(|file| file.first == first);
        let file = match prepared {
            Some(file) => file,
            None => self.make(first, false)?,
        };
        let mut shared = self.shared.lock();
        shared.newest = Some(first);
        shared.demand.note(self.environment.clock.elapsed());
        Ok(file)
    }

    /// Opens an existing file to resume writing.
    pub(super) fn open(&self, first: LogPosition, header: &LogFileHeader) -> Result<LogFile, Fault> {
        let path = self.path_of(first);
        let file = self.environment.disk.open(&path, Open::Durable).map_err(Fault::io("opening", &path))?;
        self.shared.lock().newest = Some(first);
        Ok(LogFile { file, path, first, epoch: header.epoch, unwritten: None })
    }

    /// Rewrites a range with its current contents. After a failed sync, the kernel may hold the data only in memory yet
    /// consider it clean, so another sync would do nothing. The data is verified first, because it overwrites the only
    /// copy.
    fn write_again(&self, Range { start, end }: Range<LogPosition>) -> Result<(), Fault> {
        let first = self.first_of(start);
        let path = self.path_of(first);
        let (disk, offset) = (&self.environment.disk, start.since(first));
        let read = || -> std::io::Result<BlockBuffer> {
            let mut bytes = BlockBuffer::zeros(usize::try_from(end.since(start)).map_err(std::io::Error::other)?);
            disk.open(&path, Open::Read)?.read_exact_at(bytes.as_mut_slice(), offset)?;
            Ok(bytes)
        };
        let bytes = read().map_err(Fault::sync(&path))?;
        if !super::frame::are_whole_writes(bytes.as_slice(), start) {
            return Err(Fault::corrupt(&path, offset, "the last WAL writes changed since they were scanned"));
        }
        let write = disk.open(&path, Open::Durable).and_then(|file| file.write_all_at(bytes.as_slice(), offset));
        write.map_err(Fault::sync(&path))
    }

    /// Makes the scanned data up to `end` and the file names durable. `unproven` has the writes that may never have
    /// been durable.
    pub(super) fn make_durable(&self, end: LogPosition, unproven: Option<&Range<LogPosition>>) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        let write_again = || unproven.map_or(Ok(()), |unproven| self.write_again(unproven.clone()));
        let sync_names = || disk.sync_folder(&self.folder).map_err(Fault::sync(&self.folder));
        crate::files::all_at_once(disk, &[&write_again, &|| self.sync_end(end), &sync_names])
    }

    /// Syncs the last two files up to `end`. If `end` is at the start of a file, the last write may be in the previous
    /// one.
    fn sync_end(&self, end: LogPosition) -> Result<(), Fault> {
        let last = self.first_of(end);
        for first in self.list()? {
            if first <= last && first.plus(self.options.file_len) >= last {
                let path = self.path_of(first);
                let sync = || self.environment.disk.open(&path, Open::ReadWrite)?.sync_data();
                sync().map_err(Fault::sync(&path))?;
            }
        }
        Ok(())
    }

    /// Provides the file at `first`: one that an earlier process has prepared, else a spare, else a new one.
    fn make(&self, first: LogPosition, in_background: bool) -> Result<LogFile, Fault> {
        let disk = &self.environment.disk;
        let path = self.path_of(first);
        // Reuse a file that the previous process prepared but never used.
        if let Ok(file) = disk.open(&path, Open::Read)
            && let Ok(header) = self.header(file.as_ref(), first)
            && file.len().is_ok_and(|len| len >= self.options.file_len)
        {
            let file = disk.open(&path, Open::Durable).map_err(Fault::io("opening", &path))?;
            // That process may have died before the file's name was durable.
            disk.sync_folder(&self.folder).map_err(Fault::sync(&self.folder))?;
            return Ok(LogFile { file, path, first, epoch: header.epoch, unwritten: None });
        }
        self.remove_stubs()?;
        let attempt = || -> std::io::Result<(PathBuf, LogFile)> {
            // A spare has been written before, so it needs no zeroing. Its old frames have another epoch.
            let (spare, is_zeroed) = match self.spares()?.into_iter().next() {
                Some(spare) => (spare, true),
                None => {
                    let mut shared = self.shared.lock();
                    shared.spare_number += 1;
                    (self.folder.join(format!("spare-{}-{}.log", first.get(), shared.spare_number)), false)
                }
            };
            if !is_zeroed {
                let new = disk.open(&spare, Open::CreateNew)?;
                if let Err(error) = new.allocate(self.options.file_len) {
                    drop(new);
                    let _ = disk.remove_file(&spare);
                    return Err(error);
                }
            }
            let file = disk.open(&spare, Open::Durable)?;
            let unwritten = if is_zeroed { None } else { Some(self.zero(file.as_ref(), in_background)?) };
            let epoch = (self.environment.random)() as u32;
            let header = LogFileHeader { first, file_len: self.options.file_len, epoch, directory: self.directory };
            let mut page = BlockBuffer::new();
            page.extend_from_slice(&page::encode_page(MAGIC, &header));
            file.write_all_at(page.as_slice(), 0)?;
            Ok((spare, LogFile { file, path: path.clone(), first, epoch, unwritten }))
        };
        let (spare, file) = attempt().map_err(Fault::io("creating WAL file", &path))?;
        // Sync the length too, so that a short file with its final name always means corruption.
        file.file.sync_data().map_err(Fault::sync(&spare))?;
        disk.rename(&spare, &path).map_err(Fault::io("creating WAL file", &path))?;
        disk.sync_folder(&self.folder).map_err(Fault::sync(&self.folder))?;
        Ok(file)
    }

    /// Zeroes a new file, because a short write to never-written space costs twice as much. Covers the whole file if
    /// there is time, otherwise only its start, and stops as soon as the WAL's writes become long. The remainder also
    /// reads as zeros. Returns the offset reached.
    pub(super) fn zero(&self, file: &dyn DiskFile, in_background: bool) -> std::io::Result<u64> {
        let mut zeros = if in_background { BlockBuffer::of_huge_pages() } else { BlockBuffer::new() };
        zeros.resize(ZERO_STEP.min(self.options.file_len as usize));
        let mut at = 0;
        loop {
            let has_time = in_background && !self.is_awaited.load(Ordering::Relaxed);
            let len = if has_time { self.options.file_len } else { self.options.file_len.min(ZEROED_FIRST) };
            if at >= len || !self.are_writes_short() {
                return Ok(at);
            }
            let step = (len - at).min(zeros.len() as u64);
            let started = Instant::now();
            file.write_all_at(&zeros.as_slice()[..step as usize], at)?;
            if has_time && !self.is_awaited.load(Ordering::Relaxed) {
                // Throttle, because the WAL writer shares the disk.
                std::thread::sleep(started.elapsed());
            }
            at += step;
        }
    }

    /// Reads a file's header.
    pub(super) fn header(&self, file: &dyn DiskFile, first: LogPosition) -> Result<LogFileHeader, Fault> {
        let path = self.path_of(first);
        let mut page = vec![0; PAGE_LEN];
        file.read_exact_at(&mut page, 0).map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => Fault::corrupt(&path, 0, "file is shorter than its header"),
            _ => Fault::io("reading", &path)(error),
        })?;
        let header: LogFileHeader = page::decode(MAGIC, &page).map_err(|what| Fault::corrupt(&path, 0, what))?;
        if (header.first, header.file_len, header.directory) != (first, self.options.file_len, self.directory) {
            return Err(Fault::corrupt(&path, 0, format!("file belongs to another log: its header has {header}")));
        }
        Ok(header)
    }

    /// Returns whether the WAL can switch to another file without allocating disk space.
    pub fn has_next(&self) -> bool {
        let (newest, is_prepared) = {
            let shared = self.shared.lock();
            (shared.newest, shared.prepared.is_some())
        };
        is_prepared || newest.is_some_and(|newest| !self.needs_space(newest.plus(self.options.file_len)))
    }

    /// Returns whether creating the file at `first` needs disk space: it does not exist yet and there is no spare.
    pub fn needs_space(&self, first: LogPosition) -> bool {
        self.environment.disk.metadata(&self.path_of(first)).is_err()
            && self.spares().is_ok_and(|spares| spares.is_empty())
    }

    /// Returns the start of the file that the writer has reached.
    pub(super) fn active(&self) -> Option<LogPosition> {
        self.shared.lock().newest
    }

    /// Returns whether any file precedes the active one.
    pub fn has_old(&self) -> bool {
        let newest = self.active();
        self.list().is_ok_and(|files| files.first().copied() < newest)
    }
}
