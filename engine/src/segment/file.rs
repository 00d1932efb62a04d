//! Access to a mapped segment file, for the index that appends to it and for readers that do not hold the segment lock.
//!
//! Under the lock, all reads go through [`RecordFile`]. A caller that needs records for longer takes a [`SegmentFile`],
//! which can read everything written up to that point. While such a handle exists, none of that data is overwritten.
//!
//! Two hints speed up a read: `ask` prefetches memory into the CPU's cache, and `load` starts to read pages from the
//! disk. Both act on the range that `needed` returns. A record's *head* here is its fixed header, not that of a tree.

use super::record::{Pointer, Record};
use crate::command::Stored;
use crate::env::BLOCK;
use crate::env::map::{Appender, CachedPages, Growth, ReadAround, Reader};
use crate::error::Fault;
use crate::files::page::PAGE_LEN;
use crate::key::{FileId, Key, RECORD_ALIGN, RECORD_HEAD_LEN};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Prefetch distance, in records, when reading keys.
const KEYS_AHEAD: usize = 8;

/// Returns whether a record is worth one disk request of its own, rather than a page fault for each page.
#[inline]
fn is_long(record: &Record<'_>) -> bool {
    record.head.record_len as usize > 2 * BLOCK
}

/// A handle for reading a segment file without the segment lock.
#[derive(Clone)]
pub(crate) struct SegmentFile {
    reader: Reader,
    id: FileId,
    path: Arc<PathBuf>,
}

impl SegmentFile {
    /// Reads the record at `offset` and verifies its head and key.
    #[inline]
    pub(crate) fn record(&self, offset: u64) -> Result<Record<'_>, Fault> {
        Record::read(|at, len| self.reader.get(at, len), self.id, offset).map_err(|what| self.damaged(offset, what))
    }

    /// Reads the record that a pointer was made for, and verifies its head and key.
    #[inline]
    pub(crate) fn follow(&self, pointer: Pointer) -> Result<Record<'_>, Fault> {
        Record::follow(|at, len| self.reader.get(at, len), self.id, pointer)
            .map_err(|what| self.damaged(pointer.offset(), what))
    }

    /// Verifies a record's value and returns its version, or `None` for a tombstone.
    #[inline]
    pub(crate) fn stored<'a>(&self, record: &Record<'a>) -> Result<Option<Stored<'a>>, Fault> {
        if is_long(record)
            && let Some(needed) = self.reader.needed(record.offset(), record.head.record_len.into())
        {
            needed.load();
        }
        record.stored().map_err(|what| self.damaged(record.offset(), what))
    }

    /// Prepares for reading most of the file.
    pub(crate) fn read_around(&self) -> ReadAround {
        self.reader.read_around()
    }

    /// Starts to read these offsets from the disk, unless the kernel reads ahead in this file.
    pub(super) fn load(&self, offsets: Range<u64>) {
        if let Some(needed) = self.reader.needed(offsets.start, offsets.end - offsets.start) {
            needed.load();
        }
    }

    /// Prefetches a record.
    #[inline]
    pub(crate) fn ask(&self, offset: u64, len: u64) {
        if let Some(needed) = self.reader.needed(offset, len) {
            needed.ask();
        }
    }

    /// Prefetches a record, and starts to read it from the disk if necessary.
    #[inline]
    pub(super) fn fetch(&self, offset: u64, len: u64) {
        if let Some(needed) = self.reader.needed(offset, len) {
            needed.load();
            needed.ask();
        }
    }

    /// Returns whether its pages are read one by one, because the data exceeds the page cache.
    pub(crate) fn may_be_cold(&self) -> bool {
        self.reader.may_be_cold()
    }

    /// Notes which pages are in memory.
    pub(crate) fn cached_pages(&self) -> CachedPages {
        self.reader.cached_pages()
    }

    /// Removes these pages from memory.
    pub(crate) fn evict(&self, pages: Range<usize>) {
        self.reader.evict(pages);
    }

    /// Iterates over the keys of these records, with prefetching.
    pub(super) fn keys(
        &self,
        pointers: impl Iterator<Item = Pointer> + Clone,
    ) -> impl Iterator<Item = Result<Key<'_>, Fault>> {
        let mut ahead = pointers.clone().skip(KEYS_AHEAD);
        pointers.map(move |pointer| {
            if let Some(later) = ahead.next() {
                self.ask(later.offset(), RECORD_HEAD_LEN as u64 + RECORD_ALIGN);
            }
            Ok(self.follow(pointer)?.key)
        })
    }

    /// Follows a record's version chain back to the newest version within the file's first `length` bytes.
    pub(crate) fn version_at<'a>(&'a self, mut record: Record<'a>, length: u64) -> Result<Option<Record<'a>>, Fault> {
        while record.offset() >= length {
            let previous = record.head.previous;
            if previous == Pointer::NONE {
                return Ok(None);
            }
            if previous.offset() >= record.offset() {
                return Err(self.damaged(record.offset(), "record's version chain points forward"));
            }
            record = self.follow(previous)?;
        }
        Ok(Some(record))
    }

    /// Returns the file's header page, which is not verified.
    pub(super) fn header_page(&self) -> Option<&[u8]> {
        self.reader.get(0, PAGE_LEN)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    #[cold]
    pub(crate) fn damaged(&self, offset: u64, what: &str) -> Fault {
        Fault::corrupt(&self.path, offset, what)
    }
}

/// A file open for appending, with its path.
pub(super) struct AppendFile {
    pub(super) appender: Appender,
    pub(super) id: FileId,
    pub(super) path: Arc<PathBuf>,
    /// Data below this offset has been submitted for writeback. It is not updated in place, because the kernel would
    /// rewrite dozens of records for each one changed.
    pub(super) given: u64,
}

impl AppendFile {
    pub(super) fn new(appender: Appender, id: FileId, path: PathBuf) -> AppendFile {
        AppendFile { given: appender.tail(), appender, id, path: Arc::new(path) }
    }

    pub(super) fn damaged(&self, offset: u64, what: &str) -> Fault {
        Fault::corrupt(&self.path, offset, what)
    }
}

/// The file that holds an index's records.
#[derive(Default)]
pub(super) enum RecordFile {
    /// Nothing has been written yet.
    #[default]
    Nothing,
    /// A file that this index appends to.
    Appended(AppendFile),
    /// A file that another index appends to. A new index reads it this way while it is built to replace that one.
    Followed(SegmentFile),
}

impl RecordFile {
    /// Returns whether a file exists.
    #[inline]
    pub(super) fn is_there(&self) -> bool {
        !matches!(self, RecordFile::Nothing)
    }

    /// Returns the file's id, or the default if there is no file.
    #[inline]
    pub(super) fn id(&self) -> FileId {
        match self {
            RecordFile::Appended(AppendFile { id, .. }) | RecordFile::Followed(SegmentFile { id, .. }) => *id,
            RecordFile::Nothing => FileId::default(),
        }
    }

    /// Reads the record at `offset` and verifies its head and key.
    #[inline]
    pub(super) fn record(&self, offset: u64) -> Result<Record<'_>, Fault> {
        match self {
            RecordFile::Appended(file) => Record::read(|at, len| file.appender.get(at, len), file.id, offset)
                .map_err(|what| file.damaged(offset, what)),
            RecordFile::Followed(file) => file.record(offset),
            RecordFile::Nothing => unreachable!("an index without a file has no offsets"),
        }
    }

    /// Reads the record that a pointer was made for, and verifies its head and key.
    #[inline]
    pub(super) fn follow(&self, pointer: Pointer) -> Result<Record<'_>, Fault> {
        match self {
            RecordFile::Appended(file) => Record::follow(|at, len| file.appender.get(at, len), file.id, pointer)
                .map_err(|what| file.damaged(pointer.offset(), what)),
            RecordFile::Followed(file) => file.follow(pointer),
            RecordFile::Nothing => unreachable!("an index without a file has no pointers"),
        }
    }

    /// Prefetches a record that is about to be read or written in full.
    #[inline]
    pub(super) fn ask(&self, offset: u64, len: u64) {
        if let RecordFile::Appended(file) = self {
            file.appender.needed(offset, len).ask();
        }
    }

    /// Starts to read a record from the disk, if it is long and its value is about to be verified.
    #[inline]
    pub(super) fn load(&self, record: &Record<'_>) {
        if is_long(record)
            && let RecordFile::Appended(file) = self
        {
            file.appender.needed(record.offset(), record.head.record_len.into()).load();
        }
    }

    /// Prepares for reading most of the file.
    pub(super) fn read_around(&self) -> Option<ReadAround> {
        match self {
            RecordFile::Appended(file) => Some(file.appender.read_around()),
            RecordFile::Followed(file) => Some(file.read_around()),
            RecordFile::Nothing => None,
        }
    }

    /// Returns a handle for reading everything written so far without the lock.
    pub(super) fn share(&self) -> Option<SegmentFile> {
        match self {
            RecordFile::Appended(file) => {
                Some(SegmentFile { reader: file.appender.reader(), id: file.id, path: Arc::clone(&file.path) })
            }
            RecordFile::Followed(file) => Some(file.clone()),
            RecordFile::Nothing => None,
        }
    }

    /// Returns whether a handle reads this mapping. A later install has another, even if the file's name is the same.
    pub(super) fn is_read_by(&self, handle: &SegmentFile) -> bool {
        matches!(self, RecordFile::Appended(file) if Arc::ptr_eq(&file.path, &handle.path))
    }

    /// Makes everything written so far visible to existing handles.
    pub(super) fn show(&self) {
        if let RecordFile::Appended(file) = self {
            file.appender.show();
        }
    }

    /// Returns how fast this index makes the file grow.
    pub(super) fn growth(&self) -> Growth {
        match self {
            RecordFile::Appended(file) => file.appender.growth(),
            _ => Growth::default(),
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
