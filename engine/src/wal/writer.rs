//! The WAL writer: buffers frames, groups them into writes, and tracks how far those are durable.
//!
//! ```text
//!       durable                                                                  end
//! ---------|--- in flight ---|--- closed: complete, not submitted ---|--- open ---|
//! ```
//!
//! `append` adds frames to the open buffer. `submit` hands out the next write, and `complete` takes its outcome.
//! Neither waits for the disk. `flush` does all of it on the calling thread.
//!
//! A *seal* is a frame without content. Its write overlaps no other, and so proves that all before it were durable:
//! damage to those is not taken for a torn write. The same holds for the frame that ends a file.

use super::file::{LogFile, LogFiles};
use super::flaw::Flaw;
use super::frame::{FrameHead, FrameKind, HEAD_LEN, edit_head, frame_len};
use super::index::WalIndexWriter;
use super::scan::LogScan;
use super::write::{CompletedWrite, PendingWrite, WriteSummary};
use crate::env::{BLOCK, BlockBuffer};
use crate::error::Fault;
use crate::position::LogPosition;
use crate::version::ClusterVersion;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most writes in flight. More would shorten a commit by only a few percent.
pub const MAX_WRITES_IN_FLIGHT: usize = 4;
/// The most bytes in flight that another write may overlap. Beyond them, the disk's bandwidth is the limit.
const MAX_OVERLAP: u64 = 4 << 20;
/// Memory that a buffer keeps between writes, in bytes.
const KEEP_BUFFER: usize = 4 << 20;
/// Number of multi-block writes after which the buffers switch to huge pages. Startup thus does not wait for huge
/// pages, and a lightly loaded WAL never uses their memory.
const BUSY_WRITES: u64 = 64;
/// Bytes of zeros appended to a short write that reaches never-written space. Fewer than 1% of single-block writes
/// carry them.
const ZEROS_AHEAD: u64 = 512 << 10;

/// The frames of a write that has not been submitted.
struct Buffered {
    /// A multiple of the block length.
    start: LogPosition,
    buffer: BlockBuffer,
    /// The kind and the position of the last frame.
    last: (FrameKind, LogPosition),
}

impl Buffered {
    fn at(start: LogPosition) -> Buffered {
        Buffered { start, buffer: BlockBuffer::new(), last: (FrameKind::Seal, start) }
    }

    fn end(&self) -> LogPosition {
        self.start.plus(self.buffer.len() as u64)
    }
}

/// A submitted write that does not count as durable yet.
struct InFlight {
    summary: WriteSummary,
    last: (FrameKind, LogPosition),
    /// Whether no later write may overlap it.
    is_exclusive: bool,
    /// Whether it has completed, and waits only for earlier writes.
    is_complete: bool,
}

/// Appends frames to a WAL. There is one writer per WAL.
pub struct LogWriter {
    files: Arc<LogFiles>,
    /// The file of the open buffer.
    file: LogFile,
    /// Earlier files whose last writes are not durable yet, oldest first.
    ending_files: VecDeque<LogFile>,
    /// A random number in each frame, which identifies the writing process.
    nonce: u32,
    open: Buffered,
    closed: VecDeque<Buffered>,
    in_flight: VecDeque<InFlight>,
    /// The bytes in `closed` and `in_flight`.
    held_bytes: usize,
    spare_buffers: Vec<BlockBuffer>,
    /// Number of multi-block writes so far.
    long_writes: u64,
    durable: LogPosition,
    /// The error of a failed write, after which all others are refused.
    poisoned: Option<String>,
    /// Whether this process has appended its first frame, a seal. The seal ensures that its first real write is
    /// preceded by another write if it is later corrupted.
    has_sealed_start: bool,
    /// Records each write in a sidecar file before it starts, so that startup need not scan the WAL.
    wal_index: Option<Arc<WalIndexWriter>>,
}

impl LogWriter {
    /// Creates a new WAL and its first file.
    ///
    /// # Errors
    /// Disk errors.
    pub fn create(files: Arc<LogFiles>) -> Result<LogWriter, Fault> {
        let file = files.take(LogPosition::ZERO)?;
        let start = LogPosition::new(BLOCK as u64);
        Ok(Self::new(files, file, start))
    }

    /// Resumes writing at the end that `scan` found. It first makes all that it has found durable, and all that it has
    /// dropped unreachable.
    ///
    /// # Errors
    /// Disk errors.
    pub fn resume(files: Arc<LogFiles>, scan: &LogScan) -> Result<LogWriter, Fault> {
        // The previous process may have died before its last writes were synced, or because a sync failed.
        if !scan.is_clean_end {
            files.make_durable(scan.end, scan.unproven.as_ref())?;
        }
        let file = match &scan.last_file {
            Some((first, header)) => files.open(*first, header)?,
            None => files.take(files.first_of(scan.end))?,
        };
        files.last_frame.store(scan.frames.last().map_or(0, |frame| frame.position.get()), Ordering::Release);
        let mut writer = Self::new(files, file, scan.end);
        if let Some(last) = scan.last_dropped.filter(|_| !Flaw::DroppedWritesAreKept.is_injected()) {
            writer.cover_up_to(last)?;
        }
        Ok(writer)
    }

    /// Writes a seal that reaches over the head of the dropped write at `last`. A new write could otherwise end where a
    /// dropped one starts. No scan looks into a seal, so the sector with its head suffices: if that is lost too, the
    /// hole is still there.
    fn cover_up_to(&mut self, last: LogPosition) -> Result<(), Fault> {
        // The last block of a file belongs to its end frame.
        let end = last.plus(BLOCK as u64).min(LogPosition::new(self.next_file().get() - BLOCK as u64));
        self.put(FrameKind::Seal, &[&vec![0; end.since(self.open.start) as usize - HEAD_LEN]]);
        self.has_sealed_start = true;
        self.flush().map(drop)
    }

    fn new(files: Arc<LogFiles>, file: LogFile, start: LogPosition) -> LogWriter {
        let nonce = (files.environment.random)() as u32;
        assert!(start.get().is_multiple_of(BLOCK as u64) && start > file.first);
        files.durable.store(start.get(), Ordering::Release);
        LogWriter {
            wal_index: files.index_writer().map(Arc::new),
            files,
            file,
            ending_files: VecDeque::new(),
            nonce,
            open: Buffered::at(start),
            closed: VecDeque::new(),
            in_flight: VecDeque::new(),
            held_bytes: 0,
            spare_buffers: Vec::new(),
            long_writes: 0,
            durable: start,
            poisoned: None,
            has_sealed_start: false,
        }
    }

    // ---- positions ----

    /// Returns the position below which everything is durable.
    pub fn durable(&self) -> LogPosition {
        self.durable
    }

    /// Returns a lower bound on the position of the next frame.
    pub fn end(&self) -> LogPosition {
        self.open.end()
    }

    /// Returns the start of the open buffer. Directly after `append`, that is the write that will hold the frame.
    pub fn write_start(&self) -> LogPosition {
        self.open.start
    }

    /// Returns the position below which everything has been submitted.
    pub fn submitted(&self) -> LogPosition {
        self.next_write().start
    }

    /// Returns the bytes that are not durable yet, all of which are in memory.
    pub fn buffered_bytes(&self) -> usize {
        self.held_bytes + self.open.buffer.len()
    }

    /// Returns the number of submitted writes that do not count as durable yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns whether a write waits that can take no more frames: a seal, or one at the end of a file.
    pub fn has_closed_write(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Returns the first position of the next file, for [`LogFiles::prepare`].
    pub fn next_file(&self) -> LogPosition {
        self.file.first.plus(self.files.options.file_len)
    }

    // ---- appending ----

    fn check(&self) -> Result<(), Fault> {
        match &self.poisoned {
            None => Ok(()),
            Some(what) => Err(Fault::Io {
                action: "appending to",
                is_sync: false,
                path: self.file.path.clone(),
                source: std::io::Error::other(format!("the WAL is disabled because an earlier write failed ({what})")),
            }),
        }
    }

    /// Ensures that frames totalling `len` bytes can be appended, switching to the next file if necessary. That waits
    /// for the disk only if the file was not prepared.
    ///
    /// # Errors
    /// A write failed, or the disk is too full to create the next file. In the latter case the WAL is unchanged.
    ///
    /// # Panics
    /// If `len` exceeds the capacity of a file.
    pub fn reserve(&mut self, len: u64) -> Result<(), Fault> {
        self.check()?;
        if !self.has_sealed_start {
            self.has_sealed_start = true;
            self.append_seal()?;
        }
        // Allow one extra block for the write's padding.
        if self.end().plus(len + BLOCK as u64) <= self.next_file() {
            return Ok(());
        }
        assert!(len + 3 * BLOCK as u64 <= self.files.options.file_len, "a frame of {len} bytes");
        // Obtain the next file first, so that a failure leaves the current one unchanged.
        let next = self.files.take(self.next_file())?;
        self.close();
        self.put(FrameKind::End, &[]);
        self.close();
        self.open.start = next.first.plus(BLOCK as u64);
        self.ending_files.push_back(std::mem::replace(&mut self.file, next));
        Ok(())
    }

    /// Appends a frame whose body is the concatenation of `parts` and returns its position.
    ///
    /// # Errors
    /// As [`LogWriter::reserve`].
    pub fn append(&mut self, kind: FrameKind, parts: &[&[u8]]) -> Result<LogPosition, Fault> {
        let body_len = parts.iter().map(|part| part.len()).sum();
        self.reserve(frame_len(body_len))?;
        Ok(self.put(kind, parts))
    }

    /// Appends a seal, so that corruption of the submitted writes cannot be mistaken for a torn write.
    ///
    /// # Errors
    /// As [`LogWriter::reserve`].
    pub fn append_seal(&mut self) -> Result<(), Fault> {
        self.append(FrameKind::Seal, &[])?;
        self.close();
        Ok(())
    }

    fn put(&mut self, kind: FrameKind, parts: &[&[u8]]) -> LogPosition {
        let position = self.end();
        let mut crc = crc32fast::Hasher::new();
        parts.iter().for_each(|part| crc.update(part));
        let body_len: usize = parts.iter().map(|part| part.len()).sum();
        let Ok(body_len) = u32::try_from(body_len) else { unreachable!("files are shorter than 4 GiB") };
        let head = FrameHead {
            kind,
            is_last: false,
            overlap: 0,
            body_len,
            body_crc: crc.finalize(),
            epoch: self.file.epoch,
            nonce: self.nonce,
            position,
            write_start: self.open.start,
        };
        let Buffered { buffer, last, .. } = &mut self.open;
        if buffer.is_empty() {
            *buffer = self.spare_buffers.pop().unwrap_or_default();
        }
        *last = (kind, position);
        buffer.extend_from_slice(&head.encode());
        for part in parts {
            buffer.extend_from_slice(part);
        }
        buffer.resize(buffer.len().next_multiple_of(8));
        position
    }

    /// Ends the open buffer's write, if it has frames.
    fn close(&mut self) {
        let Buffered { start, buffer, last: (_, last) } = &mut self.open;
        if buffer.is_empty() {
            return;
        }
        edit_head(&mut buffer.as_mut_slice()[last.since(*start) as usize..], |head| head.is_last = true);
        buffer.pad();
        self.held_bytes += buffer.len();
        let next = Buffered::at(self.open.end());
        self.closed.push_back(std::mem::replace(&mut self.open, next));
    }

    // ---- writing ----

    fn next_write(&self) -> &Buffered {
        self.closed.front().unwrap_or(&self.open)
    }

    /// Returns whether there is a write that may start now. `version` is the one that `FORMAT` durably has: the release
    /// of version 9 takes a hole for corruption, so writes overlap only after it.
    pub fn can_submit(&self, version: ClusterVersion) -> bool {
        let next = self.next_write();
        let may_overlap = |newest: &InFlight| {
            version >= ClusterVersion::V10
                && self.in_flight.len() < MAX_WRITES_IN_FLIGHT
                && !newest.is_exclusive
                && next.last.0.is_record()
                && next.start.since(self.durable) <= MAX_OVERLAP
        };
        !next.buffer.is_empty() && self.poisoned.is_none() && self.in_flight.back().is_none_or(may_overlap)
    }

    /// Returns the next write, if it [may start](LogWriter::can_submit). Pass its outcome to [`LogWriter::complete`].
    pub fn submit(&mut self, version: ClusterVersion) -> Option<PendingWrite> {
        if !self.can_submit(version) {
            return None;
        }
        if self.closed.is_empty() {
            self.close();
        }
        let Buffered { start, mut buffer, last } = self.closed.pop_front()?;
        let overlap = (start.since(self.durable) / BLOCK as u64) as u16;
        if overlap > 0 {
            let mut at = 0;
            while at <= last.1.since(start) as usize {
                at += edit_head(&mut buffer.as_mut_slice()[at..], |head| head.overlap = overlap).len() as usize;
            }
        }
        let summary = WriteSummary { start, len: buffer.len(), has_records: last.0.is_record(), overlaps: overlap > 0 };
        let file = self.ending_files.front_mut().unwrap_or(&mut self.file);
        if let Some(wal_index) = &self.wal_index {
            wal_index.note(file.first, start, buffer.as_slice());
        }
        let offset = start.since(file.first);
        // The next writes would share blocks with the zeros.
        let has_zeros = zero_ahead(&self.files, file, offset, &mut buffer);
        let is_exclusive = has_zeros || !summary.has_records;
        self.in_flight.push_back(InFlight { summary, last, is_exclusive, is_complete: false });
        self.files.note_writes(true);
        Some(PendingWrite { summary, file: Arc::clone(&file.file), offset, buffer, wal_index: self.wal_index.clone() })
    }

    /// Takes the outcome of a write. The [durable](LogWriter::durable) position passes it once all earlier writes have
    /// completed too.
    ///
    /// # Errors
    /// This write or another has failed. The WAL then rejects all further writes, and none in flight becomes durable.
    pub fn complete(&mut self, CompletedWrite { summary, buffer, result }: CompletedWrite) -> Result<(), Fault> {
        self.check()?;
        if let Err(error) = result {
            self.poisoned = Some(error.to_string());
            let path = self.files.path_of(self.files.first_of(summary.start));
            // Never treat this as a full disk, even if the OS reports one: the file was preallocated.
            return Err(Fault::Io { action: "writing", is_sync: false, path, source: error });
        }
        self.recycle(buffer, summary.len);
        for write in &mut self.in_flight {
            write.is_complete |= write.summary.start == summary.start
                || write.summary.start < summary.start && Flaw::EarlierWriteIsNotAwaited.is_injected();
        }
        while let Some(write) = self.in_flight.pop_front_if(|write| write.is_complete) {
            self.advance_over(&write);
        }
        self.files.note_writes(!self.in_flight.is_empty());
        Ok(())
    }

    /// Makes the oldest write in flight count as durable.
    fn advance_over(&mut self, &InFlight { summary, last: (kind, position), .. }: &InFlight) {
        self.held_bytes -= summary.len;
        if kind == FrameKind::End {
            self.ending_files.pop_front();
            self.durable = self.submitted();
            return;
        }
        self.durable = summary.start.plus(summary.len as u64);
        // Publish where a scan of the live WAL can stop, and the last durable payload or ordering frame.
        self.files.note_write_len(summary.len);
        self.files.durable.store(self.durable.get(), Ordering::Release);
        if kind.is_record() {
            self.files.last_frame.store(position.get(), Ordering::Release);
        }
    }

    /// Keeps the buffer of a write of `len` bytes for a later one.
    fn recycle(&mut self, mut buffer: BlockBuffer, len: usize) {
        self.long_writes += u64::from(len > BLOCK);
        if len > BLOCK && self.long_writes >= BUSY_WRITES && !buffer.wants_huge_pages() {
            buffer = BlockBuffer::of_huge_pages();
        }
        buffer.clear(KEEP_BUFFER);
        if self.spare_buffers.len() <= MAX_WRITES_IN_FLIGHT {
            self.spare_buffers.push(buffer);
        }
    }

    /// Makes all appended frames durable, with writes on this thread. Returns the durable position.
    ///
    /// # Errors
    /// As [`LogWriter::complete`].
    ///
    /// # Panics
    /// If a write is in flight.
    pub fn flush(&mut self) -> Result<LogPosition, Fault> {
        self.check()?;
        assert!(self.in_flight.is_empty(), "a flush cannot wait for other threads");
        while let Some(write) = self.submit(ClusterVersion::OLDEST) {
            self.complete(write.perform())?;
        }
        Ok(self.durable)
    }

    /// Appends a seal and flushes.
    ///
    /// # Errors
    /// As [`LogWriter::reserve`] and [`LogWriter::flush`].
    pub fn seal(&mut self) -> Result<LogPosition, Fault> {
        self.append_seal()?;
        self.flush()
    }
}

/// Extends a write with zeros if its file was not fully zeroed in advance (for lack of time, or because writes were
/// long). The region already reads as zeros. Returns whether it has done so.
fn zero_ahead(files: &LogFiles, file: &mut LogFile, offset: u64, buffer: &mut BlockBuffer) -> bool {
    let end = offset + buffer.len() as u64;
    let is_due = file.unwritten.is_some_and(|unwritten| unwritten < end) && files.are_writes_short();
    if is_due {
        let unwritten = (end + ZEROS_AHEAD).min(files.options.file_len);
        buffer.resize((unwritten - offset) as usize);
        file.unwritten = Some(unwritten);
    }
    is_due
}
