//! The writer: gathers frames and makes them durable, one write at a time.

use super::file::{LogFile, LogFiles};
use super::flusher::{Flusher, Write, Written};
use super::frame::{FrameHead, FrameKind, HEAD_LEN, frame_len};
use super::outline::OutlineWriter;
use super::reader::LogScan;
use crate::env::{BLOCK, BlockBuffer};
use crate::error::Fault;
use crate::position::LogPosition;
use std::sync::Arc;

/// Memory that the buffer keeps between writes, in bytes.
const KEEP_BUFFER: usize = 4 << 20;
/// Writes of several blocks after which the buffer gets huge pages. A start does not wait for them, and a log that has little to do
/// never takes their memory.
const BUSY_WRITES: u64 = 64;
/// Zeros that go with a short write to where a file was never written, in bytes: fewer than one in a hundred of the shortest have them.
const ZEROS_AHEAD: u64 = 512 << 10;

/// Appends frames to a log. One per log.
pub struct LogWriter {
    files: Arc<LogFiles>,
    file: LogFile,
    nonce: u32,
    /// Start of the write that is being gathered; a multiple of the block length.
    write_start: LogPosition,
    buffer: BlockBuffer,
    /// How many writes had several blocks.
    long_writes: u64,
    /// Where in the buffer the last frame starts.
    last_frame: usize,
    durable: LogPosition,
    poisoned: Option<String>,
    /// Whether this process has written its first block, a seal: damage of its first real write has a write before it.
    has_sealed_start: bool,
    outline: Option<OutlineWriter>,
    flusher: Flusher,
    /// The write that the flusher has, with the buffer.
    begun: Option<Sent>,
}

/// What is kept of a write until it is over.
struct Sent {
    /// Its bytes, without zeros that go ahead.
    len: usize,
    ends_file: bool,
}

impl LogWriter {
    /// A new log, whose first file is made now.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn create(files: Arc<LogFiles>) -> Result<LogWriter, Fault> {
        let file = files.take(LogPosition::ZERO)?;
        let start = LogPosition::new(BLOCK as u64);
        Ok(Self::new(files, file, start))
    }

    /// Goes on where a scan found the end. What the scan found is durable then.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn resume(files: Arc<LogFiles>, scan: &LogScan) -> Result<LogWriter, Fault> {
        // The process before may have ended between its last write and the end of the sync, or because that failed.
        if !scan.is_clean_end {
            files.make_durable(scan.end, scan.unproven.as_ref())?;
        }
        let file = match &scan.last_file {
            Some((first, header)) => files.open(*first, header)?,
            None => files.take(files.first_of(scan.end))?,
        };
        Ok(Self::new(files, file, scan.end))
    }

    fn new(files: Arc<LogFiles>, file: LogFile, start: LogPosition) -> LogWriter {
        let nonce = (files.environment.random)() as u32;
        assert!(start.get().is_multiple_of(BLOCK as u64) && start > file.first);
        let outline = files.outline_writer();
        LogWriter {
            outline,
            files,
            file,
            nonce,
            write_start: start,
            buffer: BlockBuffer::new(),
            long_writes: 0,
            last_frame: 0,
            durable: start,
            poisoned: None,
            has_sealed_start: false,
            flusher: Flusher::default(),
            begun: None,
        }
    }

    /// Everything below is durable.
    pub fn durable(&self) -> LogPosition {
        self.durable
    }

    /// Where the next frame will start, or a little later.
    pub fn end(&self) -> LogPosition {
        self.write_start.plus(self.buffer.len() as u64)
    }

    /// Start of the write that is being gathered: the last frame is in it, if it was not flushed yet.
    pub fn write_start(&self) -> LogPosition {
        self.write_start
    }

    /// Bytes that wait to be written, or whose write is begun and was not waited for.
    pub fn pending(&self) -> usize {
        self.begun.as_ref().map_or(self.buffer.len(), |begun| begun.len)
    }

    /// The first position of the file after the present one, to be [prepared](LogFiles::prepare).
    pub fn next_file(&self) -> LogPosition {
        self.file.first.plus(self.files.options.file_len)
    }

    fn check(&self) -> Result<(), Fault> {
        match &self.poisoned {
            None => Ok(()),
            Some(what) => Err(Fault::Io {
                action: "appending to",
                path: self.file.path.clone(),
                source: std::io::Error::other(format!("an earlier write failed ({what}): the log takes no more")),
            }),
        }
    }

    /// Whether frames of this length in all fit the present file.
    fn fits(&self, len: u64) -> bool {
        // A block more than needed, for the padding of the write.
        self.has_sealed_start && self.end().plus(len + BLOCK as u64) <= self.next_file()
    }

    /// Makes sure that frames of this length in all can be appended, in the present file or the next one.
    ///
    /// # Errors
    /// A full disk, if the next file can't be made; nothing has changed then. Failed writes.
    ///
    /// # Panics
    /// If a file can't hold so much.
    pub fn reserve(&mut self, len: u64) -> Result<(), Fault> {
        self.end_flush()?;
        if !self.has_sealed_start {
            self.has_sealed_start = true;
            self.reserve(frame_len(0))?;
            self.put(FrameKind::Seal, &[]);
            self.flush()?;
        }
        if self.fits(len) {
            return Ok(());
        }
        let file_end = self.next_file();
        assert!(len + 3 * BLOCK as u64 <= self.files.options.file_len, "a frame of {len} bytes");
        self.flush()?;
        // The next file first: without it, this one stays as it is.
        let next = self.files.take(file_end)?;
        if self.write_start < file_end {
            self.put(FrameKind::End, &[]);
            self.flush()?;
        }
        self.write_start = next.first.plus(BLOCK as u64);
        self.durable = self.write_start;
        self.file = next;
        Ok(())
    }

    /// Appends a frame whose body is these parts; answers with its position. Durable after the next [flush](LogWriter::flush).
    ///
    /// # Errors
    /// As [`LogWriter::reserve`].
    pub fn append(&mut self, kind: FrameKind, parts: &[&[u8]]) -> Result<LogPosition, Fault> {
        let body_len = parts.iter().map(|part| part.len()).sum();
        self.reserve(frame_len(body_len))?;
        Ok(self.put(kind, parts))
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
            body_len,
            body_crc: crc.finalize(),
            epoch: self.file.epoch,
            nonce: self.nonce,
            position,
            write_start: self.write_start,
        };
        self.last_frame = self.buffer.len();
        self.buffer.extend_from_slice(&head.encode());
        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        self.buffer.resize(self.buffer.len().next_multiple_of(8));
        position
    }

    /// Makes all that was appended durable, in one write behind any that was begun; answers with the durable position.
    ///
    /// # Errors
    /// A failed write. The log takes no more then.
    pub fn flush(&mut self) -> Result<LogPosition, Fault> {
        self.end_flush()?;
        if let Some((write, sent)) = self.next_write() {
            self.written(write.perform(), sent)?;
        }
        Ok(self.durable)
    }

    /// Lets [begun](LogWriter::begin_flush) writes go on in a thread of their own. Without one they are made when they are waited for.
    pub fn allow_thread(&mut self) {
        self.flusher.may_have_thread = true;
    }

    /// Begins to write what was appended, and does not wait for it. The next [flush](LogWriter::flush) does, and so does whatever is
    /// appended: nothing of it counts as durable before, and its failure is told then.
    ///
    /// # Errors
    /// The write that was begun before has failed.
    pub fn begin_flush(&mut self) -> Result<(), Fault> {
        self.end_flush()?;
        if let Some((write, sent)) = self.next_write() {
            self.begun = Some(sent);
            self.flusher.begin(write);
        }
        Ok(())
    }

    /// Waits for a write that was begun.
    fn end_flush(&mut self) -> Result<(), Fault> {
        self.check()?;
        let Some(sent) = self.begun.take() else { return Ok(()) };
        let written = self.flusher.wait();
        self.written(written, sent)
    }

    /// Closes what has gathered, if anything has.
    fn next_write(&mut self) -> Option<(Write, Sent)> {
        if self.buffer.is_empty() {
            return None;
        }
        let at = self.last_frame..self.last_frame + HEAD_LEN;
        let head = self.buffer.as_slice()[at.clone()].try_into().ok().and_then(FrameHead::decode);
        let Some(head) = head else { unreachable!("the buffer's last frame is a frame") };
        self.buffer.as_mut_slice()[at].copy_from_slice(&FrameHead { is_last: true, ..head }.encode());
        self.buffer.pad();
        let offset = self.write_start.since(self.file.first);
        if let Some(outline) = &mut self.outline {
            outline.note(self.file.first, self.write_start, self.buffer.as_slice());
        }
        let sent = Sent { len: self.buffer.len(), ends_file: head.kind == FrameKind::End };
        self.zero_ahead(offset);
        self.write_start = self.write_start.plus(sent.len as u64);
        let (files, file) = (Arc::clone(&self.files), Arc::clone(&self.file.file));
        Some((Write { files, file, offset, buffer: std::mem::take(&mut self.buffer) }, sent))
    }

    fn written(&mut self, (mut buffer, result): Written, sent: Sent) -> Result<(), Fault> {
        if let Err(error) = result {
            self.poisoned = Some(error.to_string());
            // Not a full disk, even if the system says so: the file was allocated before.
            return Err(Fault::Io { action: "writing", path: self.file.path.clone(), source: error });
        }
        if !sent.ends_file {
            self.files.note_write_len(sent.len);
        }
        self.durable = self.write_start;
        let is_long = sent.len > BLOCK;
        self.long_writes += u64::from(is_long);
        if is_long && self.long_writes == BUSY_WRITES {
            buffer = BlockBuffer::of_huge_pages();
        }
        buffer.clear(KEEP_BUFFER);
        self.buffer = buffer;
        Ok(())
    }

    /// Makes up for zeros that a file did not get, as there was no time or writes were long then. It reads as zeros there anyway.
    fn zero_ahead(&mut self, offset: u64) {
        let end = offset + self.buffer.len() as u64;
        if self.file.unwritten.is_some_and(|unwritten| unwritten < end) && self.files.are_writes_short() {
            let unwritten = (end + ZEROS_AHEAD).min(self.files.options.file_len);
            self.buffer.resize((unwritten - offset) as usize);
            self.file.unwritten = Some(unwritten);
        }
    }

    /// Writes a seal, so that damage of what is before it can't be taken for a torn write.
    ///
    /// # Errors
    /// As [`LogWriter::flush`].
    pub fn seal(&mut self) -> Result<LogPosition, Fault> {
        self.append(FrameKind::Seal, &[])?;
        self.flush()
    }
}
