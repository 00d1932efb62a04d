//! The recovery throttle (R4): limits how fast a replica serves its state, its log or a checkpoint to recovering peers.
//! The rate drops when write latency rises above its baseline. The latency is that of local clients or, if none are
//! writing, that of other replicas' clients.
//!
//! Log replay is throttled harder than the rest: it lasts long, and every byte is read from one disk and written to
//! another.

use std::time::Duration;

/// The denominator of a share: `FULL_SHARE` is the full rate.
const FULL_SHARE: u32 = 256;
/// The minimum share. A replica that never catches up is of no use to clients either.
const MIN_SHARE: u32 = FULL_SHARE / 4;
/// The minimum, and initial, share for a replay that is not urgent.
const MIN_REPLAY_SHARE: u32 = FULL_SHARE / 8;
/// Cool-down: ticks without recovery traffic after which latency counts as baseline again.
const COOL_DOWN_TICKS: u32 = 20;
/// Maximum token debt, in ticks at the full rate.
const MAX_DEBT: i64 = 4;
/// Latency increase that the throttle ignores: 1 ms for state transfer, 0.3 ms for log replay.
const LATENCY_TOLERANCE: Duration = Duration::from_millis(1);
const REPLAY_LATENCY_TOLERANCE: Duration = Duration::from_micros(300);

/// Chunk size scales with client latency: 1x per 20 ms, capped at 4x so that a chunk plus the largest value fits in one
/// message.
const LATENCY_PER_CHUNK: Duration = Duration::from_millis(20);
const MAX_CHUNK_SCALE: u128 = 4;

/// Average latencies of local batches and of Paxos log entries, if there are any. The first available one is used.
type Latencies = [Option<Duration>; 2];

/// The recovery throttle: a token bucket whose rate depends on client latency relative to its baseline.
#[derive(Debug)]
pub(crate) struct RecoveryThrottle {
    baseline: Latencies,
    /// The lower of the current and the baseline latency.
    min_latency: Duration,
    share: u32,
    /// The share while only log replay is being served.
    replay_share: u32,
    /// Whether clients of any replica are writing.
    has_clients: bool,
    /// Bytes per tick at the full rate.
    per_tick: usize,
    /// Tokens: bytes that may be sent before the next tick. Negative after an overrun.
    tokens: i64,
    /// Remaining ticks for which recovery traffic counts as active (`serving_ticks`) and as urgent (`urgent_ticks`).
    serving_ticks: u32,
    urgent_ticks: u32,
}

impl Default for RecoveryThrottle {
    fn default() -> RecoveryThrottle {
        RecoveryThrottle {
            baseline: [None; 2],
            min_latency: Duration::ZERO,
            share: FULL_SHARE,
            replay_share: MIN_REPLAY_SHARE,
            has_clients: false,
            per_tick: 0,
            tokens: 0,
            serving_ticks: 0,
            urgent_ticks: 0,
        }
    }
}

impl RecoveryThrottle {
    /// Ends a tick with the given latencies, and refills the bucket with at most `per_tick` bytes.
    pub(crate) fn tick(&mut self, recent: Latencies, per_tick: usize) {
        self.serving_ticks = self.serving_ticks.saturating_sub(1);
        self.urgent_ticks = self.urgent_ticks.saturating_sub(1);
        self.find_share(recent, self.serving_ticks > 0);
        self.has_clients = recent != [None; 2];
        let is_gentle = self.has_clients && self.serving_ticks > 0 && self.urgent_ticks == 0;
        let share = if is_gentle { self.share.min(self.replay_share) } else { self.share };
        let bytes = (per_tick * share as usize).div_ceil(FULL_SHARE as usize) as i64;
        (self.per_tick, self.tokens) = (per_tick, (self.tokens + bytes).min(bytes));
    }

    /// Returns whether background data, which no client waits for, may be sent now.
    pub(crate) fn has_room(&self) -> bool {
        self.tokens > 0
    }

    /// Returns the size in bytes of a state chunk whose normal size is `baseline`. Chunks grow under overload, because
    /// only a few are sent per cycle and cycles are then rare.
    pub(crate) fn chunk_len(&self, baseline: usize) -> usize {
        baseline * (self.min_latency.as_nanos() / LATENCY_PER_CHUNK.as_nanos()).clamp(1, MAX_CHUNK_SCALE) as usize
    }

    /// Charges `bytes` bytes of state.
    pub(crate) fn give(&mut self, bytes: usize) {
        self.count(bytes);
        self.hurry();
    }

    /// Charges `bytes` bytes of a checkpoint, at half weight: the receiver must finish before the next checkpoint here,
    /// or start over.
    pub(crate) fn charge_checkpoint_bytes(&mut self, bytes: usize) {
        self.give(bytes.div_ceil(2));
    }

    /// Charges `bytes` bytes of log, also at half weight.
    pub(crate) fn charge_log_bytes(&mut self, bytes: usize) {
        self.count(bytes.div_ceil(2));
    }

    /// Bypasses the stricter replay throttle for the next ticks.
    pub(crate) fn hurry(&mut self) {
        self.urgent_ticks = COOL_DOWN_TICKS;
    }

    fn count(&mut self, bytes: usize) {
        self.tokens = (self.tokens - bytes as i64).max(-MAX_DEBT * self.per_tick as i64);
        self.serving_ticks = COOL_DOWN_TICKS;
    }

    fn find_share(&mut self, recent: Latencies, is_serving: bool) {
        let known = |(recent, baseline): (Option<Duration>, Option<Duration>)| recent.zip(baseline.or(recent));
        let Some((wait, baseline)) = recent.into_iter().zip(self.baseline).find_map(known) else {
            (self.share, self.min_latency) = (FULL_SHARE, Duration::ZERO);
            return;
        };
        self.min_latency = wait.min(baseline);
        if !is_serving {
            for (recent, baseline) in recent.into_iter().zip(&mut self.baseline) {
                *baseline =
                    known((recent, *baseline)).map(|(recent, baseline)| (baseline * 63 + recent) / 64).or(*baseline);
            }
            (self.share, self.replay_share) = (FULL_SHARE, MIN_REPLAY_SHARE);
            return;
        }
        self.share = match wait > baseline * 2 + LATENCY_TOLERANCE {
            true => (self.share / 2).max(MIN_SHARE),
            false => (self.share + FULL_SHARE / 16).min(FULL_SHARE),
        };
        // Latency reacts a few ticks late, so larger steps would oscillate.
        self.replay_share = match wait > baseline * 13 / 10 + REPLAY_LATENCY_TOLERANCE {
            true => (self.replay_share * 9 / 10).max(MIN_REPLAY_SHARE),
            false => (self.replay_share + 1).min(FULL_SHARE),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::RecoveryThrottle;
    use std::time::Duration;

    /// Returns the tokens after `ticks` ticks of 1,600 bytes with client latency `ms`, calling `give` in each.
    fn tokens(
        recovery_throttle: &mut RecoveryThrottle,
        ticks: usize,
        ms: Option<u64>,
        give: fn(&mut RecoveryThrottle, usize),
    ) -> i64 {
        for _ in 0..ticks {
            give(recovery_throttle, 0);
            recovery_throttle.tick([ms.map(Duration::from_millis), None], 1600);
        }
        recovery_throttle.tokens
    }

    /// Returns a throttle with a baseline latency of 4 ms.
    fn used() -> RecoveryThrottle {
        let mut recovery_throttle = RecoveryThrottle::default();
        assert_eq!(tokens(&mut recovery_throttle, 300, Some(4), |_, _| ()), 1600);
        recovery_throttle
    }

    #[test]
    fn throttles_when_local_client_latency_rises() {
        for give in [RecoveryThrottle::give, RecoveryThrottle::charge_checkpoint_bytes] {
            let recovery_throttle = &mut used();
            assert_eq!(tokens(recovery_throttle, 50, Some(8), give), 1600, "twice the baseline is tolerated");
            assert_eq!(tokens(recovery_throttle, 1, Some(10), give), 800);
            assert_eq!(tokens(recovery_throttle, 50, Some(100), give), 400, "never less than a quarter");
            assert_eq!(tokens(recovery_throttle, 50, Some(5), give), 1600);
            assert_eq!(tokens(recovery_throttle, 500, Some(100), give), 400, "the baseline is frozen while serving");
            recovery_throttle.tick([Some(Duration::from_millis(100)), None], 1);
            assert_eq!(recovery_throttle.tokens, 1, "the rate never drops to zero");
            assert_eq!(tokens(recovery_throttle, 1, None, give), 1600, "no throttling without clients");
        }
    }

    #[test]
    fn falls_back_to_commit_latency_without_local_clients() {
        let (mut recovery_throttle, ms) = (used(), |ms| Some(Duration::from_millis(ms)));
        (0..300).for_each(|_| recovery_throttle.tick([None, ms(1)], 1600));
        let rooms = [[None, ms(1)], [ms(4), ms(1)], [None, ms(4)]].map(|waits| {
            recovery_throttle.give(0);
            recovery_throttle.tick(waits, 1600);
            recovery_throttle.tokens
        });
        assert_eq!(rooms, [1600, 1600, 800]);
    }

    #[test]
    fn replay_rate_ramps_up_while_latency_stays_low() {
        let (recovery_throttle, give) = (&mut used(), RecoveryThrottle::charge_log_bytes);
        assert_eq!(tokens(recovery_throttle, 8, Some(5), give), 250);
        assert_eq!(tokens(recovery_throttle, 300, Some(5), give), 1600);
        assert_eq!(tokens(recovery_throttle, 50, Some(6), give), 200, "1.5 times the baseline is too much");
        assert_eq!(tokens(recovery_throttle, 1, None, give), 1600, "no throttling without clients");
        assert_eq!(tokens(recovery_throttle, 300, Some(4), give), 1600);
        assert_eq!(tokens(recovery_throttle, 30, Some(4), |_, _| ()), 1600);
        assert_eq!(tokens(recovery_throttle, 8, Some(4), give), 250, "the next replay starts slowly again");
    }

    #[test]
    fn chunk_size_grows_only_with_baseline_latency() {
        let chunk_len = |mut recovery_throttle: RecoveryThrottle, before, meanwhile| {
            tokens(&mut recovery_throttle, 500, Some(before), |_, _| ());
            tokens(&mut recovery_throttle, 50, meanwhile, RecoveryThrottle::give);
            recovery_throttle.chunk_len(10)
        };
        let waits = [(4, Some(500)), (50, Some(500)), (500, Some(500)), (500, Some(4)), (500, None)];
        assert_eq!(waits.map(|(before, meanwhile)| chunk_len(used(), before, meanwhile)), [10, 20, 40, 10, 10]);
    }

    #[test]
    fn urgent_replay_bypasses_replay_throttle() {
        let recovery_throttle = &mut used();
        assert_eq!(tokens(recovery_throttle, 50, Some(6), RecoveryThrottle::charge_log_bytes), 200);
        recovery_throttle.hurry();
        assert_eq!(tokens(recovery_throttle, 2, Some(6), RecoveryThrottle::charge_log_bytes), 1600);
        assert_eq!(tokens(recovery_throttle, 50, Some(6), RecoveryThrottle::charge_log_bytes), 200);
    }
}
