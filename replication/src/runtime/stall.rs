//! Stall detection for the replica thread. The thread writes the WAL itself, so an unresponsive disk blocks it and it
//! cannot fail its own requests. The threads that serve clients check for a stall here.

use super::{Replica, Shared};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// When the thread last ran a turn, in milliseconds of a monotonic clock; 0 before the first turn.
#[derive(Default)]
pub(super) struct Pulse(AtomicU64);

impl Shared {
    fn elapsed_ms(&self) -> u64 {
        self.engine.environment().clock.elapsed().as_millis() as u64
    }

    /// Records that the thread is running a turn.
    pub(super) fn beats(&self) {
        self.pulse.0.store(self.elapsed_ms().max(1), Ordering::Relaxed);
    }
}

impl Replica {
    /// Returns the time since a cluster member's event loop last ran. This is a few milliseconds unless the disk is
    /// unresponsive or the process was paused.
    pub fn stalled_for(&self) -> Duration {
        match self.shared.pulse.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            last => Duration::from_millis(self.shared.elapsed_ms().saturating_sub(last)),
        }
    }

    /// Returns the duration of the current stall if it exceeds the request timeout.
    pub fn keeps_clients_waiting(&self) -> Option<Duration> {
        let timeout = self.request_timeout()?;
        Some(self.stalled_for()).filter(|duration| *duration > timeout)
    }

    /// Returns the request timeout; `None` on a standalone server, whose clients wait indefinitely.
    pub fn request_timeout(&self) -> Option<Duration> {
        Some(self.shared.options.cluster.as_ref()?.request_timeout)
    }
}
