//! Write-behind: steadily writes appended segment data to disk, long before a checkpoint needs it.
//!
//! ```text
//! 0                                given               tail
//! |-- written back, immutable -------|-- dirty ----------|      above the allowance, the next step is written
//! ```
//!
//! Write-behind does not provide durability: startup only uses bytes that a checkpoint has synced. It limits how much a
//! checkpoint must wait for, and how much the kernel can write in one go while WAL writes queue behind it. The
//! [backlog](super::backlog) determines how urgently data is written.

use super::backlog::Urgency;
use super::throttle::{WRITEBACK_STEP, WalLoad, WritebackThrottle};
use super::{DiskLoad, MAX_STEPS, Writeback};
use crate::error::Fault;
use std::time::Duration;

/// The interval for checking whether a burst has ended.
const BURST_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Paces write-behind. Use it on the thread that runs maintenance.
pub(crate) struct Pacer {
    throttle: WritebackThrottle,
    /// The end of the current pause for the WAL, by [`Clock::elapsed`](crate::env::Clock::elapsed).
    rests_until: Duration,
}

/// The result of one round of write-behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteBehindStatus {
    /// The delay before the next call, or `None` if there is nothing left to write.
    pub again_in: Option<Duration>,
    /// The disk load to pass to `Engine::maintain_with`.
    pub disk_load: DiskLoad,
}

impl Pacer {
    pub(crate) fn new(writeback: &Writeback) -> Pacer {
        Pacer {
            throttle: WritebackThrottle::sharing_disk_with_wal(&writeback.data, false),
            rests_until: Duration::ZERO,
        }
    }

    /// Writes back some dirty data, unless writeback is paused for the WAL and nothing is overdue.
    ///
    /// # Errors
    /// A failed write is fatal, like a failed sync: the kernel may report it only once.
    pub(crate) fn step(&mut self, writeback: &Writeback) -> Result<WriteBehindStatus, Fault> {
        let clock = &writeback.data.environment.clock;
        let again = |again_in, disk_load| Ok(WriteBehindStatus { again_in: Some(again_in), disk_load });
        match writeback.write_overdue()? {
            Urgency::Deferred => return again(BURST_POLL_INTERVAL, DiskLoad::Busy),
            Urgency::Overdue => return again(Duration::ZERO, DiskLoad::Overloaded),
            Urgency::Due => {}
        }
        if let Some(rest) = self.rests_until.checked_sub(clock.elapsed()).filter(|rest| !rest.is_zero()) {
            return again(rest, DiskLoad::Busy);
        }
        for _ in 0..MAX_STEPS {
            if !self.throttle.write(|| writeback.write_step(WRITEBACK_STEP))? {
                // Discard the owed pause: the WAL has the disk anyway, and hours of idle polling would add up to a long
                // one.
                self.throttle.take_turn();
                let disk_load = if writeback.wal_load() == WalLoad::Quiet { DiskLoad::Idle } else { DiskLoad::Shared };
                return Ok(WriteBehindStatus { again_in: None, disk_load });
            }
            if let Some(turn) = self.throttle.take_turn() {
                self.rests_until = clock.elapsed() + turn;
                return again(turn, DiskLoad::Busy);
            }
        }
        again(Duration::ZERO, DiskLoad::Busy)
    }
}

#[cfg(test)]
mod tests;
