//! Keeps an undo from filling a disk so far that the server removes the point, which has the only copy of the keys.

use super::UndoError;
use super::scope::request;
use crate::client::{Connector, Timeouts};
use crate::dump::Record;
use crate::import::rewriter::Rewriter;

/// An undo may always write this many bytes, which the server's margin allows.
const LEAST: u64 = 1 << 20;
/// The bytes of a key besides its name and value.
const OVERHEAD: u64 = 100;

/// The bytes that may be written before the servers are asked again.
pub struct Room<'a> {
    holders: &'a [Connector],
    left: u64,
}

impl Room<'_> {
    pub fn new(holders: &[Connector]) -> Room<'_> {
        Room { holders, left: LEAST }
    }

    /// Takes the space of a record that is about to be written.
    pub fn take(&mut self, record: &Record, rewriter: &mut Rewriter) -> Result<(), UndoError> {
        // It goes to the WAL and to a segment.
        let needed = 2 * ((record.key.len() + record.value.weight()) as u64 + OVERHEAD);
        if needed > self.left {
            rewriter.flush()?;
            self.left = u64::MAX;
            for holder in self.holders {
                let room = request(&mut holder.connect(Timeouts::default())?, &["ROOM"])?;
                // Other clients write too.
                self.left = self.left.min(room.number().ok_or(UndoError::Unexpected)? / 2);
            }
        }
        self.left = self.left.checked_sub(needed).ok_or(UndoError::NoRoom)?;
        Ok(())
    }
}
