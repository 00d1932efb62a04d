//! Reads single frames from the WAL's files, for a scan or for a `BodyReader`.
//!
//! A *frame* is a head and a body. It holds a payload or a cycle's Paxos changes (`Ordering`), or is a marker such as a
//! file's `End`. The head has its own position and the file's *epoch*, which changes when the file is recycled, so that
//! stale frames are not mistaken for new ones.

use super::file::{LogFileHeader, LogFiles};
use super::frame::{FrameHead, HEAD_LEN};
use crate::env::{DiskFile, Open};
use crate::error::Fault;
use crate::position::LogPosition;
use std::cell::RefCell;
use std::sync::Arc;

/// A WAL file that is open for reading.
pub(super) struct OpenFile {
    file: Arc<dyn DiskFile>,
    pub(super) header: LogFileHeader,
    pub(super) first: LogPosition,
    /// File length. It can be too short after a power cut during the file's creation.
    len: u64,
    window: RefCell<Window>,
}

impl OpenFile {
    /// Discards the read buffer, so that the next read sees the file's current contents.
    pub(super) fn anew(&self) -> &OpenFile {
        self.window.take();
        self
    }
}

/// Minimum and maximum read size in bytes. Reads stay small when skipping large payloads, so that only the heads are
/// read; short skips grow the read-ahead.
const MIN_WINDOW: u64 = 4 << 10;
const MAX_WINDOW: u64 = 256 << 10;
/// Longest skip that counts as short, in bytes.
const SHORT_STEP: u64 = 16 << 10;

/// Read buffer for one file.
#[derive(Default)]
struct Window {
    start: u64,
    bytes: Vec<u8>,
}

impl Window {
    /// Fills `bytes` from `offset`. The range must lie within the file.
    fn read(&mut self, open: &OpenFile, offset: u64, bytes: &mut [u8]) -> std::io::Result<()> {
        let end = self.start + self.bytes.len() as u64;
        if offset < self.start || offset + bytes.len() as u64 > end {
            if bytes.len() as u64 >= MAX_WINDOW {
                return open.file.read_exact_at(bytes, offset);
            }
            let is_near = offset >= self.start && offset < end + SHORT_STEP && end > 0;
            let ahead = if is_near { (self.bytes.len() as u64 * 4).min(MAX_WINDOW) } else { MIN_WINDOW };
            let len = ahead.max(bytes.len() as u64).min(open.len - offset);
            self.bytes.resize(usize::try_from(len).map_err(std::io::Error::other)?, 0);
            self.start = offset;
            if let Err(error) = open.file.read_exact_at(&mut self.bytes, offset) {
                self.bytes.clear();
                return Err(error);
            }
        }
        let at = (offset - self.start) as usize;
        bytes.copy_from_slice(&self.bytes[at..at + bytes.len()]);
        Ok(())
    }
}

impl LogFiles {
    pub(super) fn open_to_read(&self, first: LogPosition) -> Result<Option<OpenFile>, Fault> {
        let path = self.path_of(first);
        let file = match self.environment.disk.open(&path, Open::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Fault::io("opening", &path)(error)),
        };
        let header = self.header(file.as_ref(), first)?;
        let len = file.len().map_err(Fault::io("reading", &path))?;
        Ok(Some(OpenFile { file, header, first, len, window: RefCell::default() }))
    }

    pub(super) fn open_existing(&self, first: LogPosition) -> Result<OpenFile, Fault> {
        let what = "the file is missing, and holds writes newer than the checkpoint";
        self.open_to_read(first)?.ok_or_else(|| Fault::corrupt(&self.path_of(first), 0, what))
    }

    /// Opens a file for a scan and rejects a truncated one, whose end would be mistaken for the end of the WAL.
    pub(super) fn open_whole(&self, first: LogPosition) -> Result<OpenFile, Fault> {
        let open = self.open_existing(first)?;
        if open.len < self.options.file_len {
            let what = format!("WAL file is truncated, expected {} bytes", self.options.file_len);
            return Err(Fault::corrupt(&self.path_of(first), open.len, what));
        }
        Ok(open)
    }

    /// Checks that the file that this process writes is still in place, with its header and its length. Writes succeed
    /// even if it is not, although no restart would find them.
    ///
    /// # Errors
    /// Corruption, or disk errors.
    pub fn check_active_file(&self) -> Result<(), Fault> {
        let Some(first) = self.active() else { return Ok(()) };
        match self.open_whole(first) {
            // The writer has moved on, and a checkpoint may have dropped the file.
            Err(_) if self.active() != Some(first) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns a `map_err` closure. The path is built lazily, because that takes longer than reading a head.
    fn unreadable(&self, open: &OpenFile) -> impl FnOnce(std::io::Error) -> Fault {
        move |error| Fault::io("reading", &self.path_of(open.first))(error)
    }

    /// Fills `bytes` from `position`. Returns `false` if they would extend past the end of the file.
    fn read_at(&self, open: &OpenFile, position: LogPosition, bytes: &mut [u8]) -> Result<bool, Fault> {
        let offset = position.since(open.first);
        if offset + bytes.len() as u64 > self.options.file_len {
            return Ok(false);
        }
        if offset + bytes.len() as u64 > open.len {
            return Ok(false);
        }
        let window = &mut *open.window.borrow_mut();
        window.read(open, offset, bytes).map_err(self.unreadable(open))?;
        Ok(true)
    }

    /// Returns the frame head at `position` if it is valid for that position and file.
    pub(super) fn head_at(&self, open: &OpenFile, position: LogPosition) -> Result<Option<FrameHead>, Fault> {
        let mut bytes = [0; HEAD_LEN];
        if !self.read_at(open, position, &mut bytes)? {
            return Ok(None);
        }
        Ok(self.head_of(open, position, &bytes))
    }

    fn head_of(&self, open: &OpenFile, position: LogPosition, bytes: &[u8; HEAD_LEN]) -> Option<FrameHead> {
        FrameHead::decode(bytes).filter(|head| {
            let end = position.since(open.first).checked_add(head.len());
            head.position == position
                && head.epoch == open.header.epoch
                && head.write_start <= position
                && head.proves() > open.first
                && end.is_some_and(|end| end <= self.options.file_len)
        })
    }

    /// Returns the first head of the write that starts at this block, if one does. Bypasses the read buffer, which
    /// would make a search read the whole file.
    pub(super) fn write_at(&self, open: &OpenFile, position: LogPosition) -> Result<Option<FrameHead>, Fault> {
        let mut bytes = [0; HEAD_LEN];
        let offset = position.since(open.first);
        if offset + HEAD_LEN as u64 > open.len {
            return Ok(None);
        }
        open.file.read_exact_at(&mut bytes, offset).map_err(self.unreadable(open))?;
        // Most blocks of a preallocated file are empty.
        if bytes[..8] == [0; 8] {
            return Ok(None);
        }
        Ok(self.head_of(open, position, &bytes).filter(|head| head.write_start == position))
    }

    /// Reads a frame's body. The outer error is a failed read, and the inner one a wrong checksum, as in a torn write.
    pub(super) fn body_of(&self, open: &OpenFile, head: &FrameHead) -> Result<Result<Vec<u8>, Fault>, Fault> {
        let mut body = vec![0; head.body_len as usize];
        let at = head.position.plus(HEAD_LEN as u64);
        let is_there = self.read_at(open, at, &mut body)?;
        if is_there && crc32fast::hash(&body) == head.body_crc {
            return Ok(Ok(body));
        }
        let offset = at.since(open.first);
        Ok(Err(Fault::corrupt(&self.path_of(open.first), offset, "checksum mismatch in WAL frame body")))
    }
}

/// Reads frame bodies, keeping the most recently used file open.
pub struct BodyReader<'f> {
    files: &'f LogFiles,
    open: Option<OpenFile>,
}

impl<'f> BodyReader<'f> {
    /// Creates a reader over a WAL.
    pub fn new(files: &'f LogFiles) -> BodyReader<'f> {
        BodyReader { files, open: None }
    }

    /// Reads and verifies the body of the frame at `position`.
    ///
    /// # Errors
    /// Corruption, a missing file, or disk errors.
    pub fn read(&mut self, position: LogPosition) -> Result<Vec<u8>, Fault> {
        let first = self.files.first_of(position);
        let open = match self.open.take() {
            Some(open) if open.first == first => open,
            _ => self.files.open_existing(first)?,
        };
        let open = self.open.insert(open);
        match self.files.head_at(open, position)? {
            Some(head) => self.files.body_of(open, &head)?,
            None => Err(damaged(self.files, position, "no valid frame at the expected WAL position")),
        }
    }
}

/// Returns a corruption fault with the file and offset of a WAL position.
pub fn damaged(files: &LogFiles, position: LogPosition, what: impl std::fmt::Display) -> Fault {
    let first = files.first_of(position);
    Fault::corrupt(&files.path_of(first), position.since(first), what)
}
