//! A segment's file, mapped: by the index that appends to it, and by those who read it without the segment's lock.
//!
//! Under the lock everything is read through the [`RecordFile`]. Who needs records for longer asks for a
//! [`SegmentFile`], which reaches what was written by then; as long as there is one, nothing of that is overwritten.

use super::record::{RECORD_ALIGN, RECORD_HEAD_LEN, Record};
use super::{SegmentCut, Totals};
use crate::env::map::{Appender, Reader};
use crate::error::Fault;
use crate::key::KeyHash;
use crate::page::PAGE_LEN;
use std::path::PathBuf;
use std::sync::Arc;

/// Records whose memory is on its way while a key is read.
const KEYS_AHEAD: usize = 8;

/// A segment's file, to read without the segment's lock.
#[derive(Clone)]
pub(crate) struct SegmentFile {
    reader: Reader,
    path: Arc<PathBuf>,
}

impl SegmentFile {
    /// The record at an offset, its head and key checked.
    #[inline]
    pub(crate) fn record(&self, offset: u64) -> Result<Record<'_>, Fault> {
        Record::read(|at, len| self.reader.get(at, len), offset).map_err(|what| self.damaged(offset, what))
    }

    /// Asks for the memory of a record that is going to be read.
    #[inline]
    pub(crate) fn ask(&self, offset: u64, len: u64) {
        if let Some(needed) = self.reader.needed(offset, len) {
            needed.ask();
        }
    }

    /// The keys of the records at these offsets, whose memory is asked for ahead.
    pub(super) fn keys(
        &self,
        offsets: impl Iterator<Item = u64> + Clone,
    ) -> impl Iterator<Item = Result<&[u8], Fault>> {
        let mut ahead = offsets.clone().skip(KEYS_AHEAD);
        offsets.map(move |offset| {
            if let Some(later) = ahead.next() {
                self.ask(later, RECORD_HEAD_LEN as u64 + RECORD_ALIGN);
            }
            Ok(self.record(offset)?.key)
        })
    }

    /// The version of a record's key in the file's first `length` bytes: back along the chain of versions.
    pub(crate) fn version_at<'a>(&'a self, mut record: Record<'a>, length: u64) -> Result<Option<Record<'a>>, Fault> {
        while record.offset >= length {
            let previous = record.head.previous;
            if previous == 0 {
                return Ok(None);
            }
            if previous >= record.offset {
                return Err(self.damaged(record.offset, "a record's previous version lies after it"));
            }
            record = self.record(previous)?;
        }
        Ok(Some(record))
    }

    /// Checks all records of a cut, and that they add up to its totals (S3): what has its checksum may still be from before a write that
    /// the disk lost.
    pub(crate) fn scrub(&self, cut: &SegmentCut, seed: u64) -> Result<(), Fault> {
        let (mut offset, mut all, mut replaced) = (PAGE_LEN as u64, Totals::default(), Totals::default());
        while offset < cut.length {
            let record = self.record(offset)?;
            record.stored().map_err(|what| self.damaged(offset, what))?;
            let hash = KeyHash::of(record.key, seed);
            all = all.plus(Totals::of(&record.head, hash));
            if let Some(previous) = self.version_at(record, offset)? {
                replaced = replaced.plus(Totals::of(&previous.head, hash));
            }
            offset = record.end();
        }
        if all != replaced.plus(cut.totals) {
            return Err(self.damaged(cut.length, &format!("S3: its records do not add up to {:?}", cut.totals)));
        }
        Ok(())
    }

    #[cold]
    pub(crate) fn damaged(&self, offset: u64, what: &str) -> Fault {
        Fault::corrupt(&self.path, offset, what)
    }
}

/// A file to append to, and its name.
pub(super) struct AppendFile {
    pub(super) appender: Appender,
    pub(super) path: Arc<PathBuf>,
    /// What is below was given to the disk. It is not overwritten: the system would write dozens of records again for one.
    pub(super) given: u64,
}

impl AppendFile {
    pub(super) fn new(appender: Appender, path: PathBuf) -> AppendFile {
        AppendFile { given: appender.tail(), appender, path: Arc::new(path) }
    }

    pub(super) fn damaged(&self, offset: u64, what: &str) -> Fault {
        Fault::corrupt(&self.path, offset, what)
    }
}

/// What an index has its records in.
#[derive(Default)]
pub(super) enum RecordFile {
    /// Nothing was written yet.
    #[default]
    Nothing,
    /// A file that it appends to.
    Appended(AppendFile),
    /// A file that another index appends to.
    Followed(SegmentFile),
}

impl RecordFile {
    /// Whether there is a file.
    #[inline]
    pub(super) fn is_there(&self) -> bool {
        !matches!(self, RecordFile::Nothing)
    }

    /// The record at an offset, its head and key checked.
    #[inline]
    pub(super) fn record(&self, offset: u64) -> Result<Record<'_>, Fault> {
        match self {
            RecordFile::Appended(file) => {
                Record::read(|at, len| file.appender.get(at, len), offset).map_err(|what| file.damaged(offset, what))
            }
            RecordFile::Followed(file) => file.record(offset),
            RecordFile::Nothing => unreachable!("an index without a file has no offsets"),
        }
    }

    /// Asks for the memory of a record that is going to be read or written as a whole.
    #[inline]
    pub(super) fn ask(&self, offset: u64, len: u64) {
        if let RecordFile::Appended(file) = self {
            file.appender.needed(offset, len).ask();
        }
    }

    /// A handle that reads all that is written now without the lock.
    pub(super) fn share(&self) -> Option<SegmentFile> {
        match self {
            RecordFile::Appended(file) => {
                Some(SegmentFile { reader: file.appender.reader(), path: Arc::clone(&file.path) })
            }
            RecordFile::Followed(file) => Some(file.clone()),
            RecordFile::Nothing => None,
        }
    }

    /// Lets the handles that there are read all that is written now.
    pub(super) fn show(&self) {
        if let RecordFile::Appended(file) = self {
            file.appender.show();
        }
    }

    /// Whether it is a file that nobody reads without the lock.
    pub(super) fn is_unread(&mut self) -> bool {
        match self {
            RecordFile::Appended(file) => file.appender.is_unread(),
            RecordFile::Followed(_) | RecordFile::Nothing => false,
        }
    }

    pub(super) fn damaged(&self, offset: u64, what: &str) -> Option<Fault> {
        match self {
            RecordFile::Appended(file) => Some(file.damaged(offset, what)),
            RecordFile::Followed(file) => Some(file.damaged(offset, what)),
            RecordFile::Nothing => None,
        }
    }
}
