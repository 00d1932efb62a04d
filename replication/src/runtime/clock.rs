//! The cluster time for all threads of a replica: for reads, `TIME`, the expiry scan and the archive's retention.

use super::Replica;
use crate::core::peers::clocks::{Origin, TimeSource};
use skink_engine::command::ReadTime;
use skink_engine::env::Clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

/// Stands for a [`TimeSource`] without an origin.
const NO_ORIGIN: i64 = i64::MIN;

/// A clock that follows the node's [`TimeSource`].
pub(super) struct AgreedClock {
    machine: Arc<dyn Clock>,
    origin_us: AtomicI64,
    is_known: AtomicBool,
}

impl AgreedClock {
    pub(super) fn new(machine: Arc<dyn Clock>) -> AgreedClock {
        AgreedClock { machine, origin_us: AtomicI64::new(NO_ORIGIN), is_known: AtomicBool::new(false) }
    }

    pub(super) fn follow(&self, source: TimeSource) {
        self.origin_us.store(source.origin().map_or(NO_ORIGIN, |origin| origin.us), Ordering::Release);
        self.is_known.store(source != TimeSource::Unknown, Ordering::Release);
    }

    fn origin(&self) -> Option<Origin> {
        Some(Origin { us: self.origin_us.load(Ordering::Acquire) }).filter(|origin| origin.us != NO_ORIGIN)
    }

    /// Returns the time since the Unix epoch.
    pub(super) fn now(&self) -> Duration {
        match self.origin() {
            Some(origin) => Duration::from_micros(origin.time_us_at(self.elapsed())),
            None => self.system_time(),
        }
    }
}

impl Clock for AgreedClock {
    fn now_ms(&self) -> u64 {
        self.origin().map_or_else(|| self.machine.now_ms(), |origin| origin.time_ms_at(self.elapsed()))
    }

    fn elapsed(&self) -> Duration {
        self.machine.elapsed()
    }

    fn system_time(&self) -> Duration {
        self.machine.system_time()
    }

    fn is_trusted(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }
}

impl Replica {
    /// Returns the time for a read, which is never before that of an executed command. Call this before reading the
    /// state.
    pub fn read_time(&self) -> ReadTime {
        let settled_ms = self.shared.settled_ms.load(Ordering::Acquire);
        let clock = self.shared.engine.environment().clock.now_ms();
        ReadTime { now_ms: clock.max(settled_ms).max(self.order_time_ms()), settled_ms }
    }

    /// Returns the cluster time since 1970: the median of the members' clocks, or the local one until that is known.
    pub fn cluster_time(&self) -> Duration {
        self.shared.clock.now()
    }

    /// Returns the ordered time in milliseconds since 1970. It is at least the time of the last batch answered here.
    pub fn order_time_ms(&self) -> u64 {
        self.shared.time_ms.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::{AgreedClock, Clock, Origin, TimeSource};
    use skink_engine::env::sim::SimClock;
    use std::sync::Arc;

    #[test]
    fn source_affects_neither_system_time_nor_elapsed_time() {
        let machine = SimClock::default();
        machine.advance(1000);
        let clock = AgreedClock::new(Arc::new(machine.clone()));
        assert_eq!((clock.now_ms(), clock.is_trusted()), (1000, false));
        clock.follow(TimeSource::Agreed(Origin { us: 100_007 }));
        assert_eq!((clock.now_ms(), clock.now().as_micros(), clock.is_trusted()), (1100, 1_100_007, true));
        assert_eq!((clock.system_ms(), clock.elapsed()), (1000, machine.elapsed()));
    }
}
