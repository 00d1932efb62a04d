//! One write to the WAL, on its way from [`LogWriter::submit`](super::LogWriter::submit) through the thread that
//! performs it to [`LogWriter::complete`](super::LogWriter::complete).

use super::index::WalIndexWriter;
use crate::env::{BlockBuffer, DiskFile};
use crate::position::LogPosition;
use std::io;
use std::sync::Arc;

/// What a write holds, and how it relates to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteSummary {
    /// Where it starts.
    pub start: LogPosition,
    /// Its length in bytes, without the zeros that it may write ahead.
    pub len: usize,
    /// Whether it has payloads or ordering frames, as opposed to a seal or the end of a file.
    pub has_records: bool,
    /// Whether another write was in flight when it was submitted.
    pub overlaps: bool,
}

/// A submitted write. Any thread may perform it, in any order with the others in flight.
#[must_use = "nothing after this write becomes durable until it is performed and completed"]
pub struct PendingWrite {
    pub(super) summary: WriteSummary,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) offset: u64,
    pub(super) buffer: BlockBuffer,
    pub(super) wal_index: Option<Arc<WalIndexWriter>>,
}

impl PendingWrite {
    /// Describes the write.
    pub fn summary(&self) -> WriteSummary {
        self.summary
    }

    /// Writes to the disk, and blocks until that is durable or has failed.
    pub fn perform(self) -> CompletedWrite {
        if let Some(wal_index) = &self.wal_index {
            wal_index.write_notes();
        }
        let result = self.file.write_all_at(self.buffer.as_slice(), self.offset);
        CompletedWrite { summary: self.summary, buffer: self.buffer, result }
    }
}

/// A write that has been performed, with or without success.
#[must_use = "the writer must learn the outcome"]
pub struct CompletedWrite {
    pub(super) summary: WriteSummary,
    pub(super) buffer: BlockBuffer,
    pub(super) result: io::Result<()>,
}

impl CompletedWrite {
    /// Describes the write.
    pub fn summary(&self) -> WriteSummary {
        self.summary
    }

    /// Returns whether its own bytes are durable. Those of earlier writes may not be.
    pub fn has_succeeded(&self) -> bool {
        self.result.is_ok()
    }
}
