//! Reading the last writes of a log first, and the rest if it is needed: a start then takes as long with any length of log.

use super::file::LogFiles;
use super::frame::FrameKind;
use super::reader::{LogScan, damaged, scan_until, scan_with};
use crate::env::BLOCK;
use crate::error::Fault;
use crate::position::LogPosition;

impl LogScan {
    /// About the last so many writes, if the outline knows where they are and that is behind a position. `None` also for whatever is
    /// wrong: a scan of all finds out what.
    pub(crate) fn of_tail(files: &LogFiles, after: LogPosition, writes: usize) -> Option<LogScan> {
        let start = files.tail_start(writes).filter(|start| *start > after.plus(BLOCK as u64))?;
        let is_block = start.get().is_multiple_of(BLOCK as u64) && files.first_of(start) != start;
        let scan = is_block.then(|| scan_with(files, start, false, &files.outline_from(start)))?.ok()?;
        // A place at which nothing is would pass for the log's end.
        scan.frames.iter().any(|frame| frame.kind == FrameKind::Ordering).then_some(scan)
    }

    /// Adds the frames before those that it has, from the start of an earlier write on.
    ///
    /// # Errors
    /// Damage, a missing file, faults of the disk.
    pub fn extend_back(&mut self, files: &LogFiles, from: LogPosition) -> Result<(), Fault> {
        if from >= self.start {
            return Ok(());
        }
        let mut before = scan_until(files, from, Some(self.start), false, &files.outline_from(from))?;
        if before.end != self.start {
            let what = format!(
                "the log does not lead to its write at position {}; restore the data directory from a backup",
                self.start
            );
            return Err(damaged(files, before.end, what));
        }
        before.frames.append(&mut self.frames);
        (self.start, self.frames) = (from, before.frames);
        Ok(())
    }
}
