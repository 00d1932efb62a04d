//! Throttling of password guesses, per origin (the generic cell rate algorithm).
//!
//! Each wrong password adds [`INTERVAL`] to its origin's debt, which drains in real time. While the debt exceeds
//! [`BURST`], the reply to every attempt from that origin is delayed by the excess. Correct passwords wait as long as
//! wrong ones: otherwise a guesser would take silence for a failure and reconnect at once. The delay is capped at
//! [`MAX_DELAY`] and no attempt is rejected unchecked, so a guesser cannot lock out a client at the same address. An
//! origin therefore gets 10 answers a second, or one per connection and `MAX_DELAY` if that is more.

use crate::net::origin::Origin;
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// The debt that one wrong password adds.
const INTERVAL: Duration = Duration::from_millis(100);
/// The debt that causes no delay: ten wrong passwords.
const BURST: Duration = Duration::from_secs(1);
/// The longest delay of a reply. It must stay below the timeouts of clients: `skink status` waits for 2 s.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Size of the table. Sources that hash to the same bucket share their debt.
const BUCKETS: usize = 1024;

/// The recent failures of all sources, in constant memory.
#[derive(Debug)]
pub(crate) struct AuthThrottle {
    hasher: RandomState,
    /// When the debt of each bucket will have drained.
    drained_at: Box<[Mutex<Instant>]>,
}

impl AuthThrottle {
    pub(crate) fn new(now: Instant) -> AuthThrottle {
        AuthThrottle { hasher: RandomState::new(), drained_at: (0..BUCKETS).map(|_| Mutex::new(now)).collect() }
    }

    /// Records an attempt, and returns how long its reply must be delayed. The delay does not depend on this attempt's
    /// outcome.
    pub(crate) fn record(&self, origin: Origin, succeeded: bool, now: Instant) -> Duration {
        let bucket = self.hasher.hash_one(origin) as usize % BUCKETS;
        let Some(drained_at) = self.drained_at.get(bucket) else { unreachable!("the index is below BUCKETS") };
        let mut drained_at = drained_at.lock();
        let debt = drained_at.saturating_duration_since(now);
        if !succeeded {
            *drained_at = now + (debt + INTERVAL).min(BURST + MAX_DELAY);
        }
        debt.saturating_sub(BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::{AuthThrottle, BURST, Duration, INTERVAL, Instant, MAX_DELAY, Origin};

    #[test]
    fn delay_grows_with_failures_up_to_a_cap_and_drains() {
        let now = Instant::now();
        let throttle = AuthThrottle::new(now);
        let origin = |last: u8| Origin::of([10, 0, 0, last].into());
        let delays: Vec<Duration> = (0..1000).map(|_| throttle.record(origin(0), false, now)).collect();
        assert_eq!([delays[10], delays[11], delays[999]], [Duration::ZERO, INTERVAL, MAX_DELAY]);
        assert_eq!(throttle.record(origin(0), true, now), MAX_DELAY);
        assert!((1..10).any(|other| throttle.record(origin(other), true, now).is_zero()));
        let later = now + BURST + MAX_DELAY;
        assert!((0..1000).all(|_| throttle.record(origin(0), true, later).is_zero()));
    }
}
