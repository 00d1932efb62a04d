//! The recovery throttle (R4): a token bucket that limits how fast a replica sends old payloads, changed keys and
//! checkpoints to recovering peers. Data that a vote or a client waits for is charged too, but never delayed.

use crate::core::options::NodeOptions;
use std::time::Duration;

/// Maximum token debt, in ticks.
const MAX_DEBT: i64 = 4;
/// Maximum number of skipped ticks whose tokens are made up for.
const MAX_TICKS: u32 = 8;
/// Upper bound on the bytes per tick, so that an unlimited rate needs no special case.
const MAX_PER_TICK: usize = 1 << 40;

/// The recovery throttle.
#[derive(Debug, Default)]
pub(crate) struct RecoveryThrottle {
    /// Bytes that may be sent before the next tick. Negative after an overrun.
    tokens: i64,
    /// The monotonic time of the last tick.
    last_tick: Duration,
    /// How many ticks long the last one was. A busy replica skips ticks.
    ticks: u32,
}

impl RecoveryThrottle {
    /// Refills the bucket at the monotonic time `now`. Unused tokens do not accumulate.
    pub(crate) fn tick(&mut self, options: &NodeOptions, now: Duration) {
        self.refill(options.handoff.per_tick, options.ticks(now.saturating_sub(self.last_tick)));
        self.last_tick = now;
    }

    fn refill(&mut self, per_tick: usize, ticks: u64) {
        let per_tick = per_tick.min(MAX_PER_TICK) as i64;
        self.ticks = ticks.min(MAX_TICKS.into()) as u32;
        let bytes = per_tick * i64::from(self.ticks);
        self.tokens = self.tokens.clamp(-MAX_DEBT * per_tick, 0) + bytes;
    }

    /// Returns whether background data, which no client waits for, may be sent now.
    pub(crate) fn has_capacity(&self) -> bool {
        self.tokens > 0
    }

    /// Charges `bytes` bytes that were sent.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.tokens = self.tokens.saturating_sub_unsigned(bytes as u64);
    }

    /// Returns the size in bytes of a hand-off chunk whose normal size is `normal`. Only a few are sent per cycle, so
    /// they grow when cycles are rare: up to four times, which with the largest value still fits in one message.
    pub(crate) fn chunk_len(&self, normal: usize) -> usize {
        normal * (self.ticks as usize / 2).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::RecoveryThrottle;

    /// Returns the bytes sent in 100 ticks that each take `ticks` ticks of time, in messages of `len` bytes.
    fn sent(per_tick: usize, ticks: u64, len: usize) -> usize {
        let (mut throttle, mut sent) = (RecoveryThrottle::default(), 0);
        for _ in 0..100 {
            throttle.refill(per_tick, ticks);
            while throttle.has_capacity() {
                throttle.charge(len);
                sent += len;
            }
        }
        sent
    }

    #[test]
    fn rate_holds_for_small_and_large_messages() {
        assert_eq!([sent(1000, 1, 10), sent(1000, 1, 4000)], [100_000; 2]);
    }

    #[test]
    fn skipped_ticks_are_made_up_for_up_to_a_limit() {
        assert_eq!([sent(1000, 3, 10), sent(1000, 500, 10)], [300_000, 800_000]);
    }

    #[test]
    fn idle_time_earns_no_burst() {
        let mut throttle = RecoveryThrottle::default();
        (0..100).for_each(|_| throttle.refill(1000, 1));
        throttle.charge(1000);
        assert!(!throttle.has_capacity());
    }

    #[test]
    fn huge_message_delays_the_next_only_briefly() {
        let mut throttle = RecoveryThrottle::default();
        throttle.charge(usize::MAX);
        (0..5).for_each(|_| throttle.refill(1000, 1));
        assert!(throttle.has_capacity());
    }

    #[test]
    fn unlimited_rate_does_not_overflow() {
        let mut throttle = RecoveryThrottle::default();
        throttle.refill(usize::MAX, u64::MAX);
        throttle.charge(1 << 30);
        assert!(throttle.has_capacity());
        assert_eq!(throttle.chunk_len(100), 400);
    }
}
