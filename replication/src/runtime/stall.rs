//! Stall detection for the replica thread. The thread writes the WAL itself, so an unresponsive disk blocks it and it
//! cannot fail its own requests. The threads that serve clients check for a stall here.

use skink_engine::env::Clock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// When the thread last ran a turn, in milliseconds of a monotonic clock; 0 before the first turn.
#[derive(Default)]
pub(super) struct Pulse(AtomicU64);

impl Pulse {
    /// Records that the thread is running a turn.
    pub(super) fn beat(&self, clock: &impl Clock) {
        self.0.store((clock.elapsed().as_millis() as u64).max(1), Ordering::Relaxed);
    }

    /// Returns the time since the last turn, or zero before the first.
    pub(super) fn age(&self, clock: &impl Clock) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            last => Duration::from_millis((clock.elapsed().as_millis() as u64).saturating_sub(last)),
        }
    }
}
