//! Chooses how far an appender populates its file ahead of the tail.
//!
//! The kernel may cache a range that is populated in one call as one unit (a large folio). A write through the mapping
//! makes the whole unit dirty, so every checkpoint writes the unit at the tail in full, however little it has gained.
//! Long steps save system calls, and short steps save disk writes. The step therefore follows the file's growth between
//! two checkpoints, which bounds both the number of calls and the share of bytes that are written twice.

use crate::env::BLOCK;

/// The longest step, in bytes. Every step is a power of two, and is aligned to its length.
pub(crate) const MAX_POPULATE_STEP: u64 = 64 << 10;
/// At a steady rate, a step is one part in this many of the growth between two checkpoints.
const STEP_PART: u64 = 4;

/// How fast a file grows.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Growth {
    /// Bytes populated since the last checkpoint.
    current: u64,
    /// Bytes populated between the last two checkpoints.
    previous: u64,
}

impl Growth {
    /// Returns the length of the next step, in bytes.
    pub(super) fn step(self) -> u64 {
        // Steps double while the file outgrows its last rate, so a replay or a bulk load needs only a few short ones.
        let surge = self.current.saturating_sub(self.previous);
        1 << surge.max(self.previous / STEP_PART).clamp(BLOCK as u64, MAX_POPULATE_STEP).ilog2()
    }

    pub(super) fn add(&mut self, len: u64) {
        self.current += len;
    }

    pub(super) fn note_checkpoint(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}
