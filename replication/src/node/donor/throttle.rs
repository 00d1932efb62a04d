//! The recovery throttle (R4): a token bucket that limits how fast a replica sends old payloads, changed keys and
//! checkpoints to recovering peers. Data that a vote or a client waits for is charged too, but never delayed.
//!
//! Old payloads have a second bucket, whose rate falls as the donor gets busy. A replay moves every missed write
//! through the donor's disk, the network and the receiver's WAL. At the full rate, that overloads a busy cluster.

use crate::core::options::NodeOptions;
use skink_engine::position::LogPosition;
use std::time::Duration;

/// Maximum token debt of old payloads, in ticks. After a longer pause, the receiver would ask another peer too.
const MAX_REPLAY_DEBT: i64 = 3;
/// The share of the rate that a busy donor still spends on old payloads.
const MIN_REPLAY_SHARE: f64 = 1.0 / 16.0;
/// The weight of the last tick in the average load.
const SMOOTHING: f64 = 1.0 / 16.0;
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
    /// Like `tokens`, for old payloads only.
    replay_tokens: i64,
    /// The end of the WAL at the last tick.
    wal_end: LogPosition,
    /// When the last cycle began, and the time spent in cycles since the last tick.
    cycle_began: Duration,
    busy: Duration,
    /// The average share of time spent in cycles, including their WAL writes.
    load: f64,
}

impl RecoveryThrottle {
    /// Refills the buckets at the monotonic time `now`. Unused tokens do not accumulate.
    pub(crate) fn tick(&mut self, options: &NodeOptions, now: Duration, wal_end: LogPosition) {
        let elapsed = now.saturating_sub(self.last_tick).max(options.tick);
        let bytes = self.refill(options.handoff.per_tick, options.ticks(elapsed), options.handoff.max_pause);
        self.load += (std::mem::take(&mut self.busy).div_duration_f64(elapsed).min(1.0) - self.load) * SMOOTHING;
        // The share falls from all at a load of a quarter to the minimum at about a half.
        let share = (2.0 - 4.0 * self.load).clamp(MIN_REPLAY_SHARE, 1.0);
        // Checkpoints are half as frequent during a replay, so they trim old payloads at half the write rate.
        let written = wal_end.get().saturating_sub(self.wal_end.get());
        let allowed = ((bytes as f64 * share).ceil() as i64).max(written as i64 / 2);
        self.replay_tokens = self.replay_tokens.clamp(-MAX_REPLAY_DEBT * allowed, 0) + allowed;
        (self.last_tick, self.wal_end) = (now, wal_end);
    }

    /// Returns the number of tokens added.
    fn refill(&mut self, per_tick: usize, ticks: u64, max_pause: u16) -> i64 {
        let per_tick = per_tick.min(MAX_PER_TICK) as i64;
        self.ticks = ticks.min(MAX_TICKS.into()) as u32;
        let bytes = per_tick * i64::from(self.ticks);
        self.tokens = self.tokens.clamp(-i64::from(max_pause) * per_tick, 0) + bytes;
        bytes
    }

    pub(crate) fn cycle_began(&mut self, now: Duration) {
        self.cycle_began = now;
    }

    pub(crate) fn cycle_ended(&mut self, now: Duration) {
        self.busy += now.saturating_sub(self.cycle_began);
    }

    /// Returns whether an old payload may be sent now.
    pub(crate) fn has_replay_capacity(&self) -> bool {
        self.has_capacity() && self.replay_tokens > 0
    }

    /// Returns whether background data, which no client waits for, may be sent now.
    pub(crate) fn has_capacity(&self) -> bool {
        self.tokens > 0
    }

    /// Charges `bytes` bytes that were sent.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.tokens = self.tokens.saturating_sub_unsigned(bytes as u64);
    }

    /// Like `charge`, for a payload from the WAL.
    pub(crate) fn charge_replay(&mut self, bytes: usize) {
        self.charge(bytes);
        self.replay_tokens = self.replay_tokens.saturating_sub_unsigned(bytes as u64);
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
    use crate::core::options::HandoffOptions;

    /// Returns the bytes sent in 100 ticks that each take `ticks` ticks of time, in messages of `len` bytes.
    fn sent(per_tick: usize, ticks: u64, len: usize) -> usize {
        let (mut throttle, mut sent) = (RecoveryThrottle::default(), 0);
        for _ in 0..100 {
            throttle.refill(per_tick, ticks, HandoffOptions::default().max_pause);
            while throttle.has_capacity() {
                throttle.charge(len);
                sent += len;
            }
        }
        sent
    }

    #[test]
    fn rate_holds_for_small_and_large_messages() {
        assert_eq!([sent(1000, 1, 10), sent(1000, 1, 4000), sent(1000, 1, 25_000)], [100_000; 3]);
    }

    #[test]
    fn skipped_ticks_are_made_up_for_up_to_a_limit() {
        assert_eq!([sent(1000, 3, 10), sent(1000, 500, 10)], [300_000, 800_000]);
    }

    #[test]
    fn idle_time_earns_no_burst() {
        let mut throttle = RecoveryThrottle::default();
        (0..100).for_each(|_| _ = throttle.refill(1000, 1, 4));
        throttle.charge(1000);
        assert!(!throttle.has_capacity());
    }

    #[test]
    fn huge_message_delays_the_next_only_briefly() {
        let mut throttle = RecoveryThrottle::default();
        throttle.charge(usize::MAX);
        (0..5).for_each(|_| _ = throttle.refill(1000, 1, 4));
        assert!(throttle.has_capacity());
    }

    #[test]
    fn unlimited_rate_does_not_overflow() {
        let mut throttle = RecoveryThrottle::default();
        throttle.refill(usize::MAX, u64::MAX, u16::MAX);
        throttle.charge(1 << 30);
        assert!(throttle.has_capacity());
        assert_eq!(throttle.chunk_len(100), 400);
    }
}
