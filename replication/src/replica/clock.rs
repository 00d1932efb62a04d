//! The time that a replica goes by. Expiry times are relative to the time of the order, which never goes back: one batch from a replica whose clock is an hour ahead
//! would take what others keep for less than that, and then nothing would expire for an hour. So who is far from most others goes by theirs.

use skink_engine::env::Clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// The machine's clock, and what is added to it.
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

    /// So much is added from now on.
    pub(super) fn shift(&self, ms: i64) {
        self.ahead_ms.store(ms, Ordering::Relaxed);
        match ms {
            0 => tracing::info!("this machine's clock is like those of most other replicas again"),
            _ => tracing::warn!(
                ms,
                "this machine's clock is far from those of most other replicas: it goes by theirs; let all follow the same time server"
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
    fn the_time_is_shifted_and_what_passes_is_the_machines() {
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
