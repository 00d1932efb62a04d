//! The WAL index: a sidecar file that holds, contiguously, everything startup needs from the WAL.
//!
//! A WAL write consists of *frames*, each a head and a body. A *process* is one run of the server. It records, or
//! *notes*, its writes with a `WalIndexWriter`, and a later start loads them with `WalIndex::read`.
//!
//! The WAL bypasses the page cache and consists mostly of payloads, so scanning it at startup would take a disk read
//! for each of tens of thousands of heads. Instead, each write is recorded in a small file before it starts, together
//! with its non-payload frames. That file goes through the page cache, which survives a process kill.
//!
//! ```text
//! index:    | head | write 1 | write 2 | ... | write n |
//! WAL:      | payloads .. ordering | payloads .. ordering | ...
//! ```
//!
//! The frames of a write say how far the WAL was durable when it was submitted, so only a process's last few writes
//! have to be read from the WAL. After a kill, nothing follows them. After a power cut the end of the WAL index may be
//! lost, so it proves nothing about the end of the WAL; the boot id distinguishes the two cases. The WAL index is only
//! an optimization: if it is missing or invalid, the WAL is scanned.
//!
//! Files are named `outline/<first position of the WAL file>-<process number>.out`. The file head holds the magic,
//! version, CRC-32 and boot id. Each record holds a CRC-32 of its remainder, its length, the start and end of the
//! write, and then whole frames as they appear in the WAL.

use super::frame::{FrameHead, FrameKind, HEAD_LEN};
use crate::env::{Disk, DiskFile, Open};
use crate::position::LogPosition;
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"SKINKOUT";
const VERSION: u32 = 1;
/// Magic, version, CRC, boot.
const FILE_HEAD_LEN: usize = 24;
/// CRC, length, start, end.
const RECORD_HEAD_LEN: usize = 24;
/// Maximum file length in bytes; a longer file cannot be the WAL index of one WAL file.
const MAX_LEN: u64 = 1 << 30;
/// Read size in bytes when skipping records; small in tests, so that they need several reads.
const WINDOW: u64 = if cfg!(test) { 200 } else { 64 << 10 };

/// A write recorded in the WAL index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NotedWrite {
    /// Start of the next write, if that is in the same file.
    pub(super) end: LogPosition,
    /// The non-payload frames, with their bodies.
    pub(super) frames: Vec<(FrameHead, Bytes)>,
    /// Sequence number of the process that recorded the write.
    process: u64,
    /// Whether a later write of that process proves that this one was durable.
    is_durable: bool,
}

/// The WAL's sidecar index, loaded into memory.
#[derive(Debug, Default)]
pub struct WalIndex {
    writes: BTreeMap<LogPosition, NotedWrite>,
    /// The most recent process with a recorded write.
    newest: Option<u64>,
    /// The position below which that process has proven the WAL durable.
    proven: LogPosition,
    /// The end of the last write started, if no WAL index data can have been lost since.
    last_end: Option<LogPosition>,
    /// Number for the next process.
    next_process: u64,
}

impl WalIndex {
    /// Loads the recorded writes that end after `from`, skipping unusable data.
    pub(crate) fn read(disk: &dyn Disk, folder: &Path, from: LogPosition) -> WalIndex {
        let names = names(disk, folder);
        let next_process = names.last().map_or(0, |(process, ..)| process + 1);
        let mut newest_first = Vec::new();
        for (process, _, name) in names.iter().rev() {
            let noted = NotedFile::read(disk, &folder.join(name), &mut |_, end| end <= from);
            // Older files, of any process, hold no completed write after this file's first one.
            let reaches_back = noted.as_ref().and_then(NotedFile::first_start).is_some_and(|start| start <= from);
            newest_first.push((*process, noted));
            if reaches_back {
                break;
            }
        }
        let mut wal_index = WalIndex { next_process, ..WalIndex::default() };
        for (process, noted) in newest_first.into_iter().rev() {
            match noted {
                Some(noted) => wal_index.take_file(noted, process, disk.boot(), from),
                None => wal_index.last_end = None,
            }
        }
        wal_index
    }

    /// Adds the records of one file. Call it for the oldest file first.
    fn take_file(&mut self, noted: NotedFile, process: u64, boot: Option<u64>, from: LogPosition) {
        let NotedFile { written_in, stepped_over, records: mut rest } = noted;
        if let Some(start) = stepped_over {
            // The first write of a file or a process overlaps no other.
            self.note_write(process, start, start);
        }
        while let Some(record) = Record::of(&rest) {
            let Record { start, end, .. } = record;
            let Some(frames) = record.frames() else { break };
            self.note_write(process, start, frames.last().map_or(LogPosition::ZERO, |(head, _)| head.proves()));
            if end > from {
                self.writes.insert(start, NotedWrite { end, frames, process, is_durable: false });
            }
            self.last_end = (boot.is_some() && boot == Some(written_in)).then_some(end);
            rest.advance(record.bytes.len());
        }
        if !rest.is_empty() {
            // The incomplete record belongs to a later write.
            self.last_end = None;
        }
    }

    /// Accounts for another write recorded by `process`, which proves the WAL durable below `proven`.
    fn note_write(&mut self, process: u64, start: LogPosition, proven: LogPosition) {
        // A new process resumes at the end it found, so writes that earlier processes recorded from there on never
        // completed.
        if self.newest != Some(process) {
            (self.newest, self.proven) = (Some(process), start);
            drop(self.writes.split_off(&start));
        }
        self.proven = self.proven.max(proven);
        let before = self.writes.range_mut(..proven).rev().map(|(_, write)| write);
        before.take_while(|write| write.process == process && !write.is_durable).for_each(|it| it.is_durable = true);
    }

    /// Returns the write recorded at `start` if it is known to be durable, and has the WAL file's `epoch`. That number
    /// tells the frames of a recycled file from those of its earlier use.
    pub(super) fn durable(&self, start: LogPosition, epoch: u32) -> Option<&NotedWrite> {
        let write = self.writes.get(&start).filter(|write| write.is_durable)?;
        write.frames.iter().all(|(head, _)| head.epoch == epoch).then_some(write)
    }

    /// Returns the start of the first write from `from` on that is known to be durable.
    pub(super) fn first_durable(&self, from: LogPosition) -> Option<LogPosition> {
        self.writes.range(from..).find(|(_, write)| write.is_durable).map(|(start, _)| *start)
    }

    /// Returns an upper bound on the end of the WAL, if the last writes started are known and span `position`.
    pub(super) fn known_end(&self, position: LogPosition) -> Option<LogPosition> {
        self.last_end.filter(|end| (self.proven..=*end).contains(&position))
    }

    /// Returns the number for the next process.
    pub(super) fn next_process(&self) -> u64 {
        self.next_process
    }
}

/// Returns the start of the last `writes` recorded writes. They span several files if a WAL file or a process had only
/// just started. The result is an unverified hint.
pub(super) fn tail_start(disk: &dyn Disk, folder: &Path, writes: usize) -> Option<LogPosition> {
    let (mut names, mut missing, mut first) = (names(disk, folder), writes, None);
    while missing > 0
        && let Some((_, _, name)) = names.pop()
    {
        let mut starts = VecDeque::new();
        NotedFile::read(disk, &folder.join(name), &mut |start, _| {
            // A write from where a later process resumed never completed.
            if first.is_none_or(|first| start < first) {
                starts.push_back(start);
            }
            if starts.len() > missing {
                starts.pop_front();
            }
            true
        });
        (missing, first) = (missing - starts.len(), starts.front().copied().or(first));
    }
    first
}

/// Returns the process number, first position and name of each file, oldest first.
fn names(disk: &dyn Disk, folder: &Path) -> Vec<(u64, u64, String)> {
    let names = disk.list(folder).unwrap_or_default().into_iter();
    let mut names: Vec<_> =
        names.filter_map(|name| parse_name(&name).map(|(first, process)| (process, first, name))).collect();
    names.sort_unstable();
    names
}

fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (first, process) = name.strip_suffix(".out")?.split_once('-')?;
    Some((u64::from_str_radix(first, 16).ok()?, process.parse().ok()?))
}

/// The relevant part of a WAL index file.
struct NotedFile {
    /// Boot id.
    written_in: u64,
    /// Start of the first write, if its record was skipped.
    stepped_over: Option<LogPosition>,
    records: Bytes,
}

impl NotedFile {
    /// Reads a WAL index file. Most of a long WAL is obsolete, so leading records are skipped unverified while
    /// `is_over` accepts their start and end. The last record is always kept, because it tells where the WAL ends.
    fn read(
        disk: &dyn Disk,
        path: &Path,
        is_over: &mut dyn FnMut(LogPosition, LogPosition) -> bool,
    ) -> Option<NotedFile> {
        let file = disk.open(path, Open::Read).ok()?;
        let len = file.len().ok().filter(|len| *len <= MAX_LEN)?;
        let mut window = vec![0; usize::try_from(len.min(WINDOW)).ok()?];
        file.read_exact_at(&mut window, 0).ok()?;
        let written_in = decode_head(&window)?;
        // File offsets of the window and of the next record.
        let (mut first, mut at) = (0, FILE_HEAD_LEN as u64);
        let mut stepped_over = None;
        while at + RECORD_HEAD_LEN as u64 <= len {
            if at + RECORD_HEAD_LEN as u64 > first + window.len() as u64 {
                first = at;
                window.truncate(usize::try_from(len - at).ok()?);
                file.read_exact_at(&mut window, at).ok()?;
            }
            let head = window.get((at - first) as usize..)?.first_chunk()?;
            let (start, end, whole) = decode_record_head(head)?;
            if start >= end || !is_over(start, end) || at + whole as u64 >= len {
                break;
            }
            stepped_over = stepped_over.or(Some(start));
            at += whole as u64;
        }
        let mut records = vec![0; usize::try_from(len - at).ok()?];
        file.read_exact_at(&mut records, at).ok()?;
        Some(NotedFile { written_in, stepped_over, records: records.into() })
    }

    /// Returns the start of the file's first write, unverified.
    fn first_start(&self) -> Option<LogPosition> {
        self.stepped_over.or_else(|| Record::of(&self.records).map(|record| record.start))
    }
}

fn encode_head(boot: u64) -> [u8; FILE_HEAD_LEN] {
    let mut bytes = [0; FILE_HEAD_LEN];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
    bytes[16..].copy_from_slice(&boot.to_le_bytes());
    let crc = crc32fast::hash(&bytes);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the id of the boot during which the file was written.
fn decode_head(bytes: &[u8]) -> Option<u64> {
    let head: [u8; FILE_HEAD_LEN] = bytes.get(..FILE_HEAD_LEN)?.try_into().ok()?;
    let boot = u64::from_le_bytes(head[16..].try_into().ok()?);
    (head == encode_head(boot)).then_some(boot)
}

/// Wraps `data` (positions and frames) in a one-record WAL index file with valid checksums, for fuzzing.
#[cfg(feature = "testing")]
pub(crate) fn around(data: &[u8]) -> Vec<u8> {
    let mut record = vec![0; 8];
    record.extend_from_slice(data);
    record.resize(record.len().max(RECORD_HEAD_LEN), 0);
    let len = (record.len() - RECORD_HEAD_LEN) as u32;
    record[4..8].copy_from_slice(&len.to_le_bytes());
    let crc = crc32fast::hash(&record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
    [&encode_head(0)[..], &record].concat()
}

/// Appends the record of a write to `records`.
fn encode_record(start: LogPosition, end: LogPosition, write: &[u8], records: &mut Vec<u8>) {
    let at = records.len();
    records.resize(at + RECORD_HEAD_LEN, 0);
    let mut rest = write;
    while let Some(head) = rest.first_chunk::<HEAD_LEN>().and_then(FrameHead::decode) {
        let Some((frame, after)) = usize::try_from(head.len()).ok().and_then(|len| rest.split_at_checked(len)) else {
            break;
        };
        // A seal that spans dropped writes is as long as they are.
        if head.kind == FrameKind::Ordering || head.kind != FrameKind::Payload && head.body_len == 0 {
            records.extend_from_slice(frame);
        }
        rest = after;
    }
    let record = &mut records[at..];
    let len = (record.len() - RECORD_HEAD_LEN) as u32;
    record[4..8].copy_from_slice(&len.to_le_bytes());
    record[8..16].copy_from_slice(&start.get().to_le_bytes());
    record[16..24].copy_from_slice(&end.get().to_le_bytes());
    let crc = crc32fast::hash(&record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the start and end of a write and the length of its record.
fn decode_record_head(head: &[u8; RECORD_HEAD_LEN]) -> Option<(LogPosition, LogPosition, usize)> {
    let position = |at: usize| Some(LogPosition::new(u64::from_le_bytes(*head[at..].first_chunk()?)));
    let len = u32::from_le_bytes(*head[4..].first_chunk()?);
    Some((position(8)?, position(16)?, RECORD_HEAD_LEN.checked_add(len as usize)?))
}

/// A record whose lengths have been checked, but not its checksum.
struct Record {
    /// Where the write starts and ends.
    start: LogPosition,
    end: LogPosition,
    /// The whole record.
    bytes: Bytes,
}

impl Record {
    /// Parses the record at the start of `bytes`.
    fn of(bytes: &Bytes) -> Option<Record> {
        let (start, end, whole) = decode_record_head(bytes.first_chunk()?)?;
        (start < end && whole <= bytes.len()).then(|| Record { start, end, bytes: bytes.slice(..whole) })
    }

    /// Returns the record's frames, or `None` if it is corrupt.
    fn frames(&self) -> Option<Vec<(FrameHead, Bytes)>> {
        // This checksum also covers the frame bodies.
        let crc = u32::from_le_bytes(*self.bytes.first_chunk()?);
        if crc32fast::hash(&self.bytes[4..]) != crc {
            return None;
        }
        let mut frames = Vec::with_capacity(1);
        let mut at = RECORD_HEAD_LEN;
        while at < self.bytes.len() {
            let head = FrameHead::decode(self.bytes[at..].first_chunk::<HEAD_LEN>()?)?;
            let body = at + HEAD_LEN..(at + HEAD_LEN).checked_add(head.body_len as usize)?;
            let next = usize::try_from(head.len()).ok().and_then(|len| at.checked_add(len))?;
            let is_right = head.write_start == self.start && head.position < self.end;
            if !is_right || next > self.bytes.len() || body.end > next {
                return None;
            }
            frames.push((head, self.bytes.slice(body)));
            at = next;
        }
        Some(frames)
    }
}

/// Records the writes of one process. After an error it deletes the WAL index and stops, since nothing depends on it.
///
/// The thread that submits a write only queues its record, so that it never waits for the disk. Whichever thread
/// performs a write first appends all queued records, which keeps them in order.
pub(super) struct WalIndexWriter {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    process: u64,
    /// The WAL file that is being written, and the queued records. Writes to different files never overlap.
    queued: Mutex<(LogPosition, Vec<u8>)>,
    /// Held while records are appended.
    output: Mutex<Output>,
}

#[derive(Default)]
struct Output {
    /// The WAL file being indexed, its WAL index file, and that file's length.
    file: Option<(LogPosition, Arc<dyn DiskFile>, u64)>,
    records: Vec<u8>,
    has_failed: bool,
}

impl WalIndexWriter {
    pub(super) fn new(disk: &Arc<dyn Disk>, folder: &Path, process: u64) -> WalIndexWriter {
        let (disk, folder) = (Arc::clone(disk), folder.to_path_buf());
        WalIndexWriter { disk, folder, process, queued: Mutex::default(), output: Mutex::default() }
    }

    /// Queues the record of a write that is being submitted.
    pub(super) fn note(&self, log_file: LogPosition, start: LogPosition, bytes: &[u8]) {
        let (file, records) = &mut *self.queued.lock();
        *file = log_file;
        encode_record(start, start.plus(bytes.len() as u64), bytes, records);
    }

    /// Appends the queued records. Call this before each write.
    pub(super) fn write_notes(&self) {
        let output = &mut *self.output.lock();
        let log_file = {
            let (file, records) = &mut *self.queued.lock();
            std::mem::swap(records, &mut output.records);
            *file
        };
        if !output.has_failed && !output.records.is_empty() && self.append(output, log_file).is_err() {
            // The last record would now misstate the end of the WAL, and so would any earlier one: delete all WAL index
            // files.
            (output.has_failed, output.file) = (true, None);
            drop_below(self.disk.as_ref(), &self.folder, LogPosition::new(u64::MAX));
        }
        output.records.clear();
        output.records.shrink_to(1 << 20);
    }

    fn append(&self, output: &mut Output, log_file: LogPosition) -> std::io::Result<()> {
        if output.file.as_ref().is_none_or(|(first, _, _)| *first != log_file) {
            self.disk.create_folder(&self.folder)?;
            let path = self.folder.join(format!("{:016x}-{}.out", log_file.get(), self.process));
            let file = match self.disk.open(&path, Open::CreateNew) {
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                    self.disk.remove_file(&path)?;
                    self.disk.open(&path, Open::CreateNew)?
                }
                result => result?,
            };
            // No conclusions are drawn from an unknown boot id.
            file.write_all_at(&encode_head(self.disk.boot().unwrap_or_default()), 0)?;
            output.file = Some((log_file, file, FILE_HEAD_LEN as u64));
        }
        if let Some((_, file, at)) = &mut output.file {
            file.write_all_at(&output.records, *at)?;
            *at += output.records.len() as u64;
        }
        Ok(())
    }
}

/// Removes the WAL indexes of the dropped WAL files before `first`.
pub(super) fn drop_below(disk: &dyn Disk, folder: &Path, first: LogPosition) {
    for name in disk.list(folder).unwrap_or_default() {
        if parse_name(&name).is_some_and(|(of, _)| of < first.get()) {
            // A leftover file is harmless.
            let _ = disk.remove_file(&folder.join(name));
        }
    }
}

#[cfg(test)]
mod tests;
