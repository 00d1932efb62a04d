//! Reads the tail of the WAL first and the rest on demand, so that startup time does not depend on the WAL's length.

use super::file::LogFiles;
use super::frame::FrameKind;
use super::reader::damaged;
use super::scan::{LogScan, scan_until, scan_with};
use crate::env::BLOCK;
use crate::error::Fault;
use crate::position::LogPosition;

impl LogScan {
    /// Scans roughly the last `writes` writes, if the WAL index locates them past `after`. Also returns `None` on any
    /// error, which a full scan will then diagnose.
    pub(crate) fn of_tail(files: &LogFiles, after: LogPosition, writes: usize) -> Option<LogScan> {
        let hint = files.tail_start(writes).filter(|start| *start > after.plus(BLOCK as u64))?;
        let wal_index = files.index_from(hint);
        // Any other write may follow a hole, and a scan from there would bring it back.
        let start = wal_index.first_durable(hint)?;
        let is_block = start.get().is_multiple_of(BLOCK as u64) && files.first_of(start) != start;
        let scan = is_block.then(|| scan_with(files, start, false, &wal_index))?.ok()?;
        // A wrong start position with no frames would look like the end of the WAL.
        scan.frames.iter().any(|frame| frame.kind == FrameKind::Ordering).then_some(scan)
    }

    /// Extends the scan backwards to `from`, which must be the start of an earlier write.
    ///
    /// # Errors
    /// Corruption, a missing file, or disk errors.
    pub fn extend_back(&mut self, files: &LogFiles, from: LogPosition) -> Result<(), Fault> {
        if from >= self.start {
            return Ok(());
        }
        let mut before = scan_until(files, from, Some(self.start), false, &files.index_from(from))?;
        if before.end != self.start {
            let what = format!("the WAL has a gap before the write at position {}", self.start);
            return Err(damaged(files, before.end, what));
        }
        before.frames.append(&mut self.frames);
        (self.start, self.frames) = (from, before.frames);
        Ok(())
    }
}
