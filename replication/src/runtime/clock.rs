//! The replica's clock, corrected for skew.
//!
//! Expiry is evaluated against the ordered time, which never goes back. One batch from a replica whose clock is an hour
//! ahead would expire every key with less than an hour to live, and then no key would expire for an hour. A replica
//! whose clock is far from the majority's therefore follows the majority.

use skink_engine::env::Clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// The system clock plus a correction.
pub(super) struct AgreedClock {
    machine: Arc<dyn Clock>,
    ahead_ms: AtomicI64,
}

impl AgreedClock {
    pub(super) fn new(machine: Arc<dyn Clock>) -> AgreedClock {
        AgreedClock { machine, ahead_ms: AtomicI64::new(0) }
    }

    /// The machine's clock without the correction.
    pub(super) fn machine_ms(&self) -> u64 {
        self.machine.now_ms()
    }

    /// Sets the correction, in milliseconds.
    pub(super) fn shift(&self, ms: i64) {
        self.ahead_ms.store(ms, Ordering::Relaxed);
        match ms {
            0 => tracing::info!("the system clock agrees with the majority of replicas again"),
            _ => tracing::warn!(
                ms,
                "the system clock is far from the majority of replicas, so this replica follows their time; \
                 synchronize all machines with the same time server"
            ),
        }
    }
}

impl Clock for AgreedClock {
    fn now_ms(&self) -> u64 {
        self.machine.now_ms().saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
    }

    fn elapsed(&self) -> Duration {
        self.machine.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::{AgreedClock, Clock};
    use skink_engine::env::sim::SimClock;
    use std::sync::Arc;

    #[test]
    fn shift_affects_wall_time_not_elapsed_time() {
        let machine = SimClock::default();
        machine.advance(1000);
        let clock = AgreedClock::new(Arc::new(machine.clone()));
        clock.shift(-400);
        assert_eq!(clock.now_ms(), 600);
        clock.shift(100);
        machine.advance(1);
        assert_eq!((clock.now_ms(), clock.elapsed()), (1101, machine.elapsed()));
    }
}
