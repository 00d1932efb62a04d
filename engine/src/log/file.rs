//! The log's files: preallocated, zeroed, used again.
//!
//! A file is named by the position of its first byte (`<16 hex digits>.log`) and starts with a header page.
//! `spare-<n>.log` waits to be used (again). The next file is prepared in the background before the writer
//! gets there; a file gets its length and its header first and its name after, all durable.

mod spares;

use super::outline::{Outline, OutlineWriter};
use crate::env::{BLOCK, BlockBuffer, DiskFile, Environment, Open};
use crate::error::Fault;
use crate::page::{self, PAGE_LEN};
use crate::position::LogPosition;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use spares::Demand;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

/// How names of files begin that are being removed.
const GONE: &str = "gone-";
const MAGIC: &[u8; 8] = b"SKINKLOG";
/// Unit in which files are zeroed.
const ZERO_STEP: usize = 256 << 10;
/// Bytes at the start of a file that are zeroed also where the writer waits for it.
const ZEROED_FIRST: u64 = 512 << 10;
/// Bytes of a write from which on its zeros take the disk longer than they save it.
const LONG_WRITE: u64 = 32 << 10;

/// The number of this process among those that noted writes, before it is looked for.
const UNKNOWN: u64 = u64::MAX;

/// Header page of a log file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogFileHeader {
    /// Position of the file's first byte.
    pub(super) first: LogPosition,
    /// Length of every file of this log.
    pub(super) file_len: u64,
    /// Changes whenever the file is used again.
    pub(super) epoch: u32,
    /// The data directory that the log belongs to.
    pub(super) directory: u64,
}

/// How a log is laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// Length of a file, a multiple of the block length; bounds the longest frame.
    pub file_len: u64,
    /// Files kept for use again, also where the log has not needed so many lately.
    pub spares: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions { file_len: 64 << 20, spares: 8 }
    }
}

/// A file to write to.
pub(super) struct LogFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) first: LogPosition,
    pub(super) epoch: u32,
    /// Of a file that this process has made new: the offset from which on it was never written.
    pub(super) unwritten: Option<u64>,
}

/// The files of a log.
pub struct LogFiles {
    pub(super) environment: Environment,
    pub(super) folder: PathBuf,
    pub(super) options: LogOptions,
    pub(super) directory: u64,
    /// Where writes are noted, and the number of this process there.
    pub(super) outline: Option<PathBuf>,
    next_outline: AtomicU64,
    /// Held while a file is made: two that are made for one position would replace each other.
    pub(super) making: Mutex<()>,
    /// Whether the writer waits for that.
    pub(super) is_awaited: AtomicBool,
    /// How often a write to the log has begun, or ended.
    pub(super) writes: AtomicU64,
    /// Bytes of a write, on average of the last ones.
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
    /// The log in a folder.
    ///
    /// # Panics
    /// If the options are not usable.
    pub fn new(environment: &Environment, folder: &Path, options: LogOptions, directory: u64) -> LogFiles {
        assert!(options.file_len.is_multiple_of(BLOCK as u64) && options.file_len >= 8 * BLOCK as u64);
        LogFiles {
            environment: environment.clone(),
            folder: folder.to_path_buf(),
            options,
            directory,
            outline: None,
            next_outline: AtomicU64::new(UNKNOWN),
            making: Mutex::default(),
            is_awaited: AtomicBool::new(false),
            writes: AtomicU64::new(0),
            usual_write_len: AtomicU64::new(0),
            shared: Mutex::default(),
        }
    }

    /// Notes writes in a folder, so that a start need not look for them.
    #[must_use]
    pub fn with_outline(self, folder: &Path) -> LogFiles {
        LogFiles { outline: Some(folder.to_path_buf()), ..self }
    }

    /// What is noted of the log.
    pub fn outline(&self) -> Outline {
        self.outline_from(LogPosition::new(0))
    }

    /// What is noted of the log behind a position.
    pub fn outline_from(&self, from: LogPosition) -> Outline {
        let Some(folder) = &self.outline else { return Outline::default() };
        let outline = Outline::read(self.environment.disk.as_ref(), folder, from);
        let _ =
            self.next_outline.compare_exchange(UNKNOWN, outline.next_process(), Ordering::Relaxed, Ordering::Relaxed);
        outline
    }

    /// Where the last so many writes seem to begin, if any are noted.
    pub(super) fn tail_start(&self, writes: usize) -> Option<LogPosition> {
        super::outline::tail_start(self.environment.disk.as_ref(), self.outline.as_ref()?, writes)
    }

    pub(super) fn outline_writer(&self) -> Option<OutlineWriter> {
        let folder = self.outline.as_ref()?;
        if self.next_outline.load(Ordering::Relaxed) == UNKNOWN {
            // A number that was used would mix what two processes noted.
            let _ = self.outline();
        }
        let process = self.next_outline.fetch_add(1, Ordering::Relaxed);
        Some(OutlineWriter::new(&self.environment.disk, folder, process))
    }

    /// A count that goes on with each write to the log, and whether there is one under way.
    pub fn writes(&self) -> (u64, bool) {
        let changes = self.writes.load(Ordering::Relaxed);
        (changes, changes % 2 == 1)
    }

    /// The writer has written so many bytes at once.
    pub(crate) fn note_write_len(&self, len: usize) {
        self.usual_write_len.store((self.usual_write_len() * 31 + len as u64) / 32, Ordering::Relaxed);
    }

    /// Bytes of a write, on average of the last ones.
    pub(crate) fn usual_write_len(&self) -> u64 {
        self.usual_write_len.load(Ordering::Relaxed)
    }

    /// Whether it pays to write zeros where the log is going to be written.
    pub(super) fn are_writes_short(&self) -> bool {
        self.usual_write_len() < LONG_WRITE
    }

    /// Longest body that a frame can have, with some room to spare in its file.
    pub fn max_body_len(&self) -> usize {
        usize::try_from(self.options.file_len).unwrap_or(usize::MAX) - 4 * BLOCK
    }

    /// Start of the file that holds a position.
    pub(super) fn first_of(&self, position: LogPosition) -> LogPosition {
        LogPosition::new(position.get() / self.options.file_len * self.options.file_len)
    }

    pub(super) fn path_of(&self, first: LogPosition) -> PathBuf {
        self.folder.join(format!("{:016x}.log", first.get()))
    }

    /// First positions of the files that are there, in order.
    ///
    /// # Errors
    /// A name that does not belong here, or a folder that can't be read.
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
                        "{}: {first} is no multiple of the log's file length, {} bytes; the file length \
                         (--log-file-mb) can't be changed once a data directory is made",
                        self.folder.join(&name).display(),
                        self.options.file_len
                    )));
                }
                _ if digits.starts_with("spare-") || digits.starts_with(GONE) => {}
                _ => {
                    return Err(Fault::Refused(format!(
                        "{} is no file of this log; move it out of the data directory",
                        self.folder.join(&name).display()
                    )));
                }
            }
        }
        Ok(firsts)
    }

    /// Where the files that are there start: what was appended below is gone since
    /// [`drop_below`](LogFiles::drop_below).
    ///
    /// # Errors
    /// Those of [`list`](LogFiles::list).
    pub fn start(&self) -> Result<LogPosition, Fault> {
        // The file that is written to is never dropped, so an empty list is that of a log to be made.
        Ok(self.list()?.first().copied().unwrap_or(LogPosition::ZERO))
    }

    /// Makes the file at `first` ready, if it is not yet, nor in use. For a thread in the background.
    ///
    /// # Errors
    /// A full disk: call again when there is room. Other faults of the disk.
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

    /// The file at `first`, prepared or made now.
    pub(super) fn take(&self, first: LogPosition) -> Result<LogFile, Fault> {
        // What is half made has to do.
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

    /// Opens an existing file to go on writing in it.
    pub(super) fn open(&self, first: LogPosition, header: &LogFileHeader) -> Result<LogFile, Fault> {
        let path = self.path_of(first);
        let file = self.environment.disk.open(&path, Open::Durable).map_err(Fault::io("opening", &path))?;
        self.shared.lock().newest = Some(first);
        Ok(LogFile { file, path, first, epoch: header.epoch, unwritten: None })
    }

    /// Writes what is there once more. After a sync that failed, the system may have it in memory alone and take it for written: another
    /// sync would do nothing. What is read for that is checked, as it takes the place of the only copy.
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
        if !super::frame::is_whole_write(bytes.as_slice(), start) {
            return Err(Fault::corrupt(&path, offset, "the last write is not what it was when it was read before"));
        }
        let write = disk.open(&path, Open::Durable).and_then(|file| file.write_all_at(bytes.as_slice(), offset));
        write.map_err(Fault::sync(&path))
    }

    /// Makes durable what a scan found up to a position, and the names of the files. Nothing proves that `unproven` ever was.
    pub(super) fn make_durable(&self, end: LogPosition, unproven: Option<&Range<LogPosition>>) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        let write_again = || unproven.map_or(Ok(()), |unproven| self.write_again(unproven.clone()));
        let sync_names = || disk.sync_folder(&self.folder).map_err(Fault::sync(&self.folder));
        crate::files::all_at_once(disk, &[&write_again, &|| self.sync_end(end), &sync_names])
    }

    /// Makes what is in the last two files up to a position durable; at the start of a file, the end of the one
    /// before it may be the last write.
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

    fn make(&self, first: LogPosition, in_background: bool) -> Result<LogFile, Fault> {
        let disk = &self.environment.disk;
        let path = self.path_of(first);
        // Prepared by the process before, and not used.
        if let Ok(file) = disk.open(&path, Open::Read)
            && let Ok(header) = self.header(file.as_ref(), first)
            && file.len().is_ok_and(|len| len >= self.options.file_len)
        {
            let file = disk.open(&path, Open::Durable).map_err(Fault::io("opening", &path))?;
            // That process may have ended before its name was durable.
            disk.sync_folder(&self.folder).map_err(Fault::sync(&self.folder))?;
            return Ok(LogFile { file, path, first, epoch: header.epoch, unwritten: None });
        }
        self.remove_stubs()?;
        let attempt = || -> std::io::Result<(PathBuf, LogFile)> {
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
        let (spare, file) = attempt().map_err(Fault::io("making the log file", &path))?;
        // Its length, too: one that has its name and is shorter was damaged.
        file.file.sync_data().map_err(Fault::sync(&spare))?;
        disk.rename(&spare, &path).map_err(Fault::io("making the log file", &path))?;
        disk.sync_folder(&self.folder).map_err(Fault::sync(&self.folder))?;
        Ok(file)
    }

    /// Writes zeros to a new file, as a short write to space that was never written costs twice as much: to all of it where there is
    /// time, else to what is enough for the first moments, and no more as soon as the log's writes are long ones. What is left out
    /// reads as zeros, too. Answers with how far it got.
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
                // The log itself writes to the same disk.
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
            std::io::ErrorKind::UnexpectedEof => Fault::corrupt(&path, 0, "it is shorter than its header"),
            _ => Fault::io("reading", &path)(error),
        })?;
        let header: LogFileHeader = page::decode(MAGIC, &page).map_err(|what| Fault::corrupt(&path, 0, what))?;
        if (header.first, header.file_len, header.directory) != (first, self.options.file_len, self.directory) {
            return Err(Fault::corrupt(&path, 0, format!("its header says {header:?}: it belongs to another log")));
        }
        Ok(header)
    }

    /// Whether the log can go on in another file without more room on the disk.
    pub fn has_next(&self) -> bool {
        let (newest, is_prepared) = {
            let shared = self.shared.lock();
            (shared.newest, shared.prepared.is_some())
        };
        is_prepared || newest.is_some_and(|newest| !self.needs_room(newest.plus(self.options.file_len)))
    }

    /// Whether making the file at `first` takes room: it is not there from the process before, and nor is one to use again.
    pub fn needs_room(&self, first: LogPosition) -> bool {
        self.environment.disk.metadata(&self.path_of(first)).is_err()
            && self.spares().is_ok_and(|spares| spares.is_empty())
    }

    /// Whether there are files before the one that is written to.
    pub fn has_old(&self) -> bool {
        let newest = self.shared.lock().newest;
        self.list().is_ok_and(|files| files.first().copied() < newest)
    }

    /// Bytes that the log's files take on the disk.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn disk_bytes(&self) -> Result<u64, Fault> {
        let names = self.environment.disk.list(&self.folder).map_err(Fault::io("listing", &self.folder))?;
        let sizes = names.iter().filter_map(|name| self.environment.disk.metadata(&self.folder.join(name)).ok());
        Ok(sizes.map(|metadata| metadata.allocated).sum())
    }
}
