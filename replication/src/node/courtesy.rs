//! The recovery throttle (R4): limits how fast a replica serves its state, its log or a checkpoint to recovering peers.
//! The rate drops when write latency rises above its baseline. The latency is that of local clients or, if none are
//! writing, that of other replicas' clients.
//!
//! Log replay is throttled harder than the rest: it lasts long, and every byte is read from one disk and written to
//! another.

use std::time::Duration;

/// The denominator of a share: `WHOLE` is the full rate.
const WHOLE: u32 = 256;
/// The minimum share. A replica that never catches up is of no use to clients either.
const LEAST: u32 = WHOLE / 4;
/// The minimum, and initial, share for a replay that is not urgent.
const LEAST_GENTLE: u32 = WHOLE / 8;
/// Cool-down: ticks without recovery traffic after which latency counts as baseline again.
const AFTERMATH: u32 = 20;
/// Maximum token debt, in ticks at the full rate.
const MAX_DEBT: i64 = 4;
/// Latency increase that the throttle ignores: 1 ms for state transfer, 0.3 ms for log replay.
const NOTHING: Duration = Duration::from_millis(1);
const NOTHING_FOR_LONG: Duration = Duration::from_micros(300);

/// Chunk size scales with client latency: 1x per 20 ms, capped at 4x so that a chunk plus the largest value fits in one
/// message.
const WAIT_OF_A_PART: Duration = Duration::from_millis(20);
const LONGEST_PART: u128 = 4;

/// Average latencies of local batches and of Paxos log entries, if there are any. The first available one is used.
type Waits = [Option<Duration>; 2];

/// The recovery throttle: a token bucket whose rate depends on client latency relative to its baseline.
#[derive(Debug)]
pub(super) struct Courtesy {
    usual: Waits,
    /// The lower of the current and the baseline latency.
    anyway: Duration,
    share: u32,
    /// The share while only log replay is being served.
    gentle: u32,
    /// Whether clients of any replica are writing.
    has_clients: bool,
    /// Bytes per tick at the full rate.
    per_tick: usize,
    /// Tokens: bytes that may be sent before the next tick. Negative after an overrun.
    room: i64,
    /// Remaining ticks for which recovery traffic counts as active (`giving`) and as urgent (`hurrying`).
    giving: u32,
    hurrying: u32,
}

impl Default for Courtesy {
    fn default() -> Courtesy {
        Courtesy {
            usual: [None; 2],
            anyway: Duration::ZERO,
            share: WHOLE,
            gentle: LEAST_GENTLE,
            has_clients: false,
            per_tick: 0,
            room: 0,
            giving: 0,
            hurrying: 0,
        }
    }
}

impl Courtesy {
    /// Ends a tick with the given latencies, and refills the bucket with at most `per_tick` bytes.
    pub(super) fn tick(&mut self, recent: Waits, per_tick: usize) {
        self.giving = self.giving.saturating_sub(1);
        self.hurrying = self.hurrying.saturating_sub(1);
        self.find_share(recent, self.giving > 0);
        self.has_clients = recent != [None; 2];
        let is_gentle = self.has_clients && self.giving > 0 && self.hurrying == 0;
        let share = if is_gentle { self.share.min(self.gentle) } else { self.share };
        let bytes = (per_tick * share as usize).div_ceil(WHOLE as usize) as i64;
        (self.per_tick, self.room) = (per_tick, (self.room + bytes).min(bytes));
    }

    /// Returns whether background data, which no client waits for, may be sent now.
    pub(super) fn has_room(&self) -> bool {
        self.room > 0
    }

    /// Returns the size in bytes of a state chunk whose normal size is `usual`. Chunks grow under overload, because
    /// only a few are sent per cycle and cycles are then rare.
    pub(super) fn part_len(&self, usual: usize) -> usize {
        usual * (self.anyway.as_nanos() / WAIT_OF_A_PART.as_nanos()).clamp(1, LONGEST_PART) as usize
    }

    /// Charges `bytes` bytes of state.
    pub(super) fn give(&mut self, bytes: usize) {
        self.count(bytes);
        self.hurry();
    }

    /// Charges `bytes` bytes of a checkpoint, at half weight: the receiver must finish before the next checkpoint here,
    /// or start over.
    pub(super) fn give_of_checkpoint(&mut self, bytes: usize) {
        self.give(bytes.div_ceil(2));
    }

    /// Charges `bytes` bytes of log, also at half weight.
    pub(super) fn give_of_log(&mut self, bytes: usize) {
        self.count(bytes.div_ceil(2));
    }

    /// Bypasses the stricter replay throttle for the next ticks.
    pub(super) fn hurry(&mut self) {
        self.hurrying = AFTERMATH;
    }

    fn count(&mut self, bytes: usize) {
        self.room = (self.room - bytes as i64).max(-MAX_DEBT * self.per_tick as i64);
        self.giving = AFTERMATH;
    }

    fn find_share(&mut self, recent: Waits, is_giving: bool) {
        let known = |(recent, usual): (Option<Duration>, Option<Duration>)| recent.zip(usual.or(recent));
        let Some((wait, usual)) = recent.into_iter().zip(self.usual).find_map(known) else {
            (self.share, self.anyway) = (WHOLE, Duration::ZERO);
            return;
        };
        self.anyway = wait.min(usual);
        if !is_giving {
            for (recent, usual) in recent.into_iter().zip(&mut self.usual) {
                *usual = known((recent, *usual)).map(|(recent, usual)| (usual * 63 + recent) / 64).or(*usual);
            }
            (self.share, self.gentle) = (WHOLE, LEAST_GENTLE);
            return;
        }
        self.share = match wait > usual * 2 + NOTHING {
            true => (self.share / 2).max(LEAST),
            false => (self.share + WHOLE / 16).min(WHOLE),
        };
        // Latency reacts a few ticks late, so larger steps would oscillate.
        self.gentle = match wait > usual * 13 / 10 + NOTHING_FOR_LONG {
            true => (self.gentle * 9 / 10).max(LEAST_GENTLE),
            false => (self.gentle + 1).min(WHOLE),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::Courtesy;
    use std::time::Duration;

    /// Returns the tokens after `ticks` ticks of 1,600 bytes with client latency `ms`, calling `give` in each.
    fn room(courtesy: &mut Courtesy, ticks: usize, ms: Option<u64>, give: fn(&mut Courtesy, usize)) -> i64 {
        for _ in 0..ticks {
            give(courtesy, 0);
            courtesy.tick([ms.map(Duration::from_millis), None], 1600);
        }
        courtesy.room
    }

    /// Returns a throttle with a baseline latency of 4 ms.
    fn used() -> Courtesy {
        let mut courtesy = Courtesy::default();
        assert_eq!(room(&mut courtesy, 300, Some(4), |_, _| ()), 1600);
        courtesy
    }

    #[test]
    fn throttles_when_local_client_latency_rises() {
        for give in [Courtesy::give, Courtesy::give_of_checkpoint] {
            let courtesy = &mut used();
            assert_eq!(room(courtesy, 50, Some(8), give), 1600, "twice the baseline is tolerated");
            assert_eq!(room(courtesy, 1, Some(10), give), 800);
            assert_eq!(room(courtesy, 50, Some(100), give), 400, "never less than a quarter");
            assert_eq!(room(courtesy, 50, Some(5), give), 1600);
            assert_eq!(room(courtesy, 500, Some(100), give), 400, "the baseline is frozen while serving");
            courtesy.tick([Some(Duration::from_millis(100)), None], 1);
            assert_eq!(courtesy.room, 1, "the rate never drops to zero");
            assert_eq!(room(courtesy, 1, None, give), 1600, "no throttling without clients");
        }
    }

    #[test]
    fn falls_back_to_commit_latency_without_local_clients() {
        let (mut courtesy, ms) = (used(), |ms| Some(Duration::from_millis(ms)));
        (0..300).for_each(|_| courtesy.tick([None, ms(1)], 1600));
        let rooms = [[None, ms(1)], [ms(4), ms(1)], [None, ms(4)]].map(|waits| {
            courtesy.give(0);
            courtesy.tick(waits, 1600);
            courtesy.room
        });
        assert_eq!(rooms, [1600, 1600, 800]);
    }

    #[test]
    fn replay_rate_ramps_up_while_latency_stays_low() {
        let (courtesy, give) = (&mut used(), Courtesy::give_of_log);
        assert_eq!(room(courtesy, 8, Some(5), give), 250);
        assert_eq!(room(courtesy, 300, Some(5), give), 1600);
        assert_eq!(room(courtesy, 50, Some(6), give), 200, "1.5 times the baseline is too much");
        assert_eq!(room(courtesy, 1, None, give), 1600, "no throttling without clients");
        assert_eq!(room(courtesy, 300, Some(4), give), 1600);
        assert_eq!(room(courtesy, 30, Some(4), |_, _| ()), 1600);
        assert_eq!(room(courtesy, 8, Some(4), give), 250, "the next replay starts slowly again");
    }

    #[test]
    fn chunk_size_grows_only_with_baseline_latency() {
        let part_len = |mut courtesy: Courtesy, before, meanwhile| {
            room(&mut courtesy, 500, Some(before), |_, _| ());
            room(&mut courtesy, 50, meanwhile, Courtesy::give);
            courtesy.part_len(10)
        };
        let waits = [(4, Some(500)), (50, Some(500)), (500, Some(500)), (500, Some(4)), (500, None)];
        assert_eq!(waits.map(|(before, meanwhile)| part_len(used(), before, meanwhile)), [10, 20, 40, 10, 10]);
    }

    #[test]
    fn urgent_replay_bypasses_replay_throttle() {
        let courtesy = &mut used();
        assert_eq!(room(courtesy, 50, Some(6), Courtesy::give_of_log), 200);
        courtesy.hurry();
        assert_eq!(room(courtesy, 2, Some(6), Courtesy::give_of_log), 1600);
        assert_eq!(room(courtesy, 50, Some(6), Courtesy::give_of_log), 200);
    }
}
