//! How much a replica gives to those that come back, of its state, its log or a checkpoint: less where
//! clients wait longer for it than they did before (R4): its own, or, where it has none that write, those of the others.
//!
//! A replay is given to more gently than the rest (`docs/decisions/0043-a-gentle-replay.md`): it goes on for long, and each of its bytes is read from a
//! disk and written to another one.

use std::time::Duration;

/// Of how many parts a share is.
const WHOLE: u32 = 256;
/// The least that is given: a replica that never gets up to date helps nobody either.
const LEAST: u32 = WHOLE / 4;
/// The same to a replay that has time. It begins with that.
const LEAST_GENTLE: u32 = WHOLE / 8;
/// Ticks without anything given after which what clients see is usual again.
const AFTERMATH: u32 = 20;
/// What is longer than so many whole ticks give counts as those.
const MAX_DEBT: i64 = 4;
/// What is no matter to anybody; and the same where it goes on for long.
const NOTHING: Duration = Duration::from_millis(1);
const NOTHING_FOR_LONG: Duration = Duration::from_micros(300);

/// For each time that clients wait so long anyway, a part of a state is once as long as usual; so many times at most, which fits a message with
/// the longest value.
const WAIT_OF_A_PART: Duration = Duration::from_millis(20);
const LONGEST_PART: u128 = 4;

/// How long own batches take, and entries of the order, on average; where there are any. The first one that is known counts.
type Waits = [Option<Duration>; 2];

/// What clients are used to, and what that leaves for others.
#[derive(Debug)]
pub(super) struct Courtesy {
    usual: Waits,
    /// How long clients wait now, and did before anything was given.
    anyway: Duration,
    share: u32,
    /// The share while only a replay is given to.
    gentle: u32,
    /// Whether anybody's clients write.
    has_clients: bool,
    /// Bytes of a tick with the whole share.
    per_tick: usize,
    /// Bytes that may be given before the next tick; below zero, what was given beyond that.
    room: i64,
    /// Ticks for which it still counts as giving; and as being in a hurry with it.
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
    /// A tick is over, with these waits. The next one has so many bytes at most.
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

    /// Whether something that nobody waits for may be given now.
    pub(super) fn has_room(&self) -> bool {
        self.room > 0
    }

    /// Bytes of a part of a state that usually has so many. Few are given in a cycle, and under overload there are few cycles.
    pub(super) fn part_len(&self, usual: usize) -> usize {
        usual * (self.anyway.as_nanos() / WAIT_OF_A_PART.as_nanos()).clamp(1, LONGEST_PART) as usize
    }

    /// So many bytes of a state were given.
    pub(super) fn give(&mut self, bytes: usize) {
        self.count(bytes);
        self.hurry();
    }

    /// So many were, of a checkpoint. They count half: who gets them is in a race with the next checkpoint here, and begins again if it loses.
    pub(super) fn give_of_checkpoint(&mut self, bytes: usize) {
        self.give(bytes.div_ceil(2));
    }

    /// So many were, of the log. They count half, too.
    pub(super) fn give_of_log(&mut self, bytes: usize) {
        self.count(bytes.div_ceil(2));
    }

    /// There is no time to be gentle in the next ticks.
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
        // Clients feel a step some ticks later: larger ones would go from too little to too much and back.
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

    /// The room after so many ticks of 1,600 bytes in which clients wait so long, if there are any, and this is given.
    fn room(courtesy: &mut Courtesy, ticks: usize, ms: Option<u64>, give: fn(&mut Courtesy, usize)) -> i64 {
        for _ in 0..ticks {
            give(courtesy, 0);
            courtesy.tick([ms.map(Duration::from_millis), None], 1600);
        }
        courtesy.room
    }

    /// Its clients wait for 4 ms.
    fn used() -> Courtesy {
        let mut courtesy = Courtesy::default();
        assert_eq!(room(&mut courtesy, 300, Some(4), |_, _| ()), 1600);
        courtesy
    }

    #[test]
    fn less_is_given_while_own_clients_wait_for_it() {
        for give in [Courtesy::give, Courtesy::give_of_checkpoint] {
            let courtesy = &mut used();
            assert_eq!(room(courtesy, 50, Some(8), give), 1600, "twice the usual is no reason yet");
            assert_eq!(room(courtesy, 1, Some(10), give), 800);
            assert_eq!(room(courtesy, 50, Some(100), give), 400, "never less than a quarter");
            assert_eq!(room(courtesy, 50, Some(5), give), 1600);
            assert_eq!(room(courtesy, 500, Some(100), give), 400, "what is usual while it gives is not what is usual");
            courtesy.tick([Some(Duration::from_millis(100)), None], 1);
            assert_eq!(courtesy.room, 1, "something always is");
            assert_eq!(room(courtesy, 1, None, give), 1600, "without clients there is nobody to wait");
        }
    }

    #[test]
    fn the_orders_latency_counts_without_own_clients_and_against_what_is_usual_for_it() {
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
    fn a_replay_gets_little_at_first_and_more_for_as_long_as_clients_hardly_feel_it() {
        let (courtesy, give) = (&mut used(), Courtesy::give_of_log);
        assert_eq!(room(courtesy, 8, Some(5), give), 250);
        assert_eq!(room(courtesy, 300, Some(5), give), 1600);
        assert_eq!(room(courtesy, 50, Some(6), give), 200, "half as long again is too much");
        assert_eq!(room(courtesy, 1, None, give), 1600, "without clients there is nobody to wait");
        assert_eq!(room(courtesy, 300, Some(4), give), 1600);
        assert_eq!(room(courtesy, 30, Some(4), |_, _| ()), 1600);
        assert_eq!(room(courtesy, 8, Some(4), give), 250, "the next one begins anew");
    }

    #[test]
    fn parts_are_longer_where_clients_wait_long_anyway_and_not_where_they_do_for_the_parts() {
        let part_len = |mut courtesy: Courtesy, before, meanwhile| {
            room(&mut courtesy, 500, Some(before), |_, _| ());
            room(&mut courtesy, 50, meanwhile, Courtesy::give);
            courtesy.part_len(10)
        };
        let waits = [(4, Some(500)), (50, Some(500)), (500, Some(500)), (500, Some(4)), (500, None)];
        assert_eq!(waits.map(|(before, meanwhile)| part_len(used(), before, meanwhile)), [10, 20, 40, 10, 10]);
    }

    #[test]
    fn a_replay_in_a_hurry_gets_as_much_as_a_checkpoint() {
        let courtesy = &mut used();
        assert_eq!(room(courtesy, 50, Some(6), Courtesy::give_of_log), 200);
        courtesy.hurry();
        assert_eq!(room(courtesy, 2, Some(6), Courtesy::give_of_log), 1600);
        assert_eq!(room(courtesy, 50, Some(6), Courtesy::give_of_log), 200);
    }
}
