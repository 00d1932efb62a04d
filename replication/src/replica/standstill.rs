//! Whether the thread that works for a replica gets on. It writes the log itself, so a disk that does not answer holds it up, and nobody is left to tell its clients:
//! those who talk to them look here.

use super::{Replica, Shared};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// When the thread took its last turn, in milliseconds of a clock that only goes on; 0 before the first.
#[derive(Default)]
pub(super) struct Pulse(AtomicU64);

impl Shared {
    fn elapsed_ms(&self) -> u64 {
        self.engine.environment().clock.elapsed().as_millis() as u64
    }

    /// The thread takes a turn.
    pub(super) fn beats(&self) {
        self.pulse.0.store(self.elapsed_ms().max(1), Ordering::Relaxed);
    }
}

impl Replica {
    /// For how long a replica among others has done nothing. It is some milliseconds, unless its disk does not answer, or the process was stopped.
    pub fn stands_still_for(&self) -> Duration {
        match self.shared.pulse.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            last => Duration::from_millis(self.shared.elapsed_ms().saturating_sub(last)),
        }
    }

    /// The same, if it is longer than its clients are to wait.
    pub fn keeps_clients_waiting(&self) -> Option<Duration> {
        let patience = self.request_timeout()?;
        Some(self.stands_still_for()).filter(|duration| *duration > patience)
    }

    /// How long clients are to wait; a single server lets them wait as long as it takes.
    pub fn request_timeout(&self) -> Option<Duration> {
        Some(self.shared.options.cluster.as_ref()?.request_timeout)
    }
}
