//! Write statistics: acknowledgements per replica, and the longest stalls.

use super::members::MEMBERS;
use crate::commands::demo::report::ms;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Counters that all clients share.
#[derive(Debug)]
pub struct Pace {
    started: Instant,
    /// Acknowledged writes, by the replica that answered.
    acknowledged: [AtomicU64; MEMBERS],
    /// Number of writes that were retried.
    pub retried: AtomicU64,
    /// Number of writes that another shard sent here.
    pub redirected: AtomicU64,
    /// Time of the latest acknowledgement, in microseconds since the start.
    last_us: AtomicU64,
    /// The longest gap between acknowledgements, and the longest write latency, since the last [`Pace::pauses`].
    longest_pause_us: AtomicU64,
    longest_wait_us: AtomicU64,
}

/// The longest write stalls in an interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pauses {
    /// The longest time in which no write was acknowledged.
    pub cluster: Duration,
    /// The longest time that one client waited for a write.
    pub client: Duration,
}

impl fmt::Display for Pauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "longest pause in writes {}, slowest write {}", ms(self.cluster), ms(self.client))
    }
}

impl Pace {
    /// Starts the clock with all counters at zero.
    pub fn new() -> Pace {
        Pace {
            started: Instant::now(),
            acknowledged: Default::default(),
            retried: AtomicU64::new(0),
            redirected: AtomicU64::new(0),
            last_us: AtomicU64::new(0),
            longest_pause_us: AtomicU64::new(0),
            longest_wait_us: AtomicU64::new(0),
        }
    }

    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records that `member` acknowledged a write after `waited`.
    pub fn acknowledge(&self, member: usize, waited: Duration) {
        self.acknowledged[member].fetch_add(1, Ordering::Relaxed);
        let now_us = us(self.started.elapsed());
        // A thread with a later timestamp may get here first; the pause then saturates to zero.
        let pause_us = now_us.saturating_sub(self.last_us.fetch_max(now_us, Ordering::Relaxed));
        self.longest_pause_us.fetch_max(pause_us, Ordering::Relaxed);
        self.longest_wait_us.fetch_max(us(waited), Ordering::Relaxed);
    }

    /// Returns the number of writes that `member` acknowledged.
    pub fn acknowledged(&self, member: usize) -> u64 {
        self.acknowledged[member].load(Ordering::Relaxed)
    }

    /// Returns and resets the longest stalls, including one that is still ongoing.
    pub fn pauses(&self) -> Pauses {
        let ongoing_us = us(self.started.elapsed()).saturating_sub(self.last_us.load(Ordering::Relaxed));
        let cluster = self.longest_pause_us.swap(0, Ordering::Relaxed).max(ongoing_us);
        let client = self.longest_wait_us.swap(0, Ordering::Relaxed);
        Pauses { cluster: Duration::from_micros(cluster), client: Duration::from_micros(client.max(ongoing_us)) }
    }
}

fn us(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::Pace;
    use std::time::Duration;

    #[test]
    fn pause_is_gap_between_acknowledgements() {
        let pace = Pace::new();
        pace.acknowledge(0, Duration::from_micros(5));
        pace.pauses();
        std::thread::sleep(Duration::from_millis(30));
        pace.acknowledge(2, Duration::from_millis(40));
        pace.acknowledge(2, Duration::from_micros(5));
        let pauses = pace.pauses();
        assert!(pauses.cluster >= Duration::from_millis(30), "{pauses:?}");
        assert!(pauses.client >= Duration::from_millis(40), "{pauses:?}");
        assert_eq!((pace.acknowledged(0), pace.acknowledged(1), pace.acknowledged(2)), (1, 0, 2));
    }

    #[test]
    fn ongoing_pause_is_counted() {
        let pace = Pace::new();
        pace.acknowledge(0, Duration::ZERO);
        pace.pauses();
        std::thread::sleep(Duration::from_millis(30));
        assert!(pace.pauses().cluster >= Duration::from_millis(30));
    }
}
