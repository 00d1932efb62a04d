//! How much a replica gives to those that come back, of its state, its log or a checkpoint: less where
//! its own clients wait longer for it than they did before (R4).

use std::time::Duration;

/// Of how many parts a share is.
const WHOLE: u32 = 16;
/// The least that is given: a replica that never gets up to date helps nobody either.
const LEAST: u32 = WHOLE / 4;
/// Ticks without anything given after which what clients see is usual again.
const AFTERMATH: u32 = 20;
/// What is longer than so many whole ticks give counts as those.
const MAX_DEBT: i64 = 4;
/// What is no matter to anybody.
const NOTHING: Duration = Duration::from_millis(1);

/// What own clients are used to, and what that leaves for others.
#[derive(Debug)]
pub(super) struct Courtesy {
    usual: Option<Duration>,
    share: u32,
    /// Bytes of a tick with the whole share.
    per_tick: usize,
    /// Bytes that may be given before the next tick; below zero, what was given beyond that.
    room: i64,
    /// Ticks for which it still counts as giving.
    giving: u32,
}

impl Default for Courtesy {
    fn default() -> Courtesy {
        Courtesy { usual: None, share: WHOLE, per_tick: 0, room: 0, giving: 0 }
    }
}

impl Courtesy {
    /// A tick is over, in which own batches took so long on average, if there were any. The next one has so many bytes at most.
    pub(super) fn tick(&mut self, recent: Option<Duration>, per_tick: usize) {
        self.giving = self.giving.saturating_sub(1);
        self.find_share(recent, self.giving > 0);
        let bytes = self.of(per_tick) as i64;
        (self.per_tick, self.room) = (per_tick, (self.room + bytes).min(bytes));
    }

    /// Whether something that nobody waits for may be given now.
    pub(super) fn has_room(&self) -> bool {
        self.room > 0
    }

    /// So many bytes were given.
    pub(super) fn give(&mut self, bytes: usize) {
        self.room = (self.room - bytes as i64).max(-MAX_DEBT * self.per_tick as i64);
        self.giving = AFTERMATH;
    }

    /// So many were, of the log or a checkpoint. They count half: who gets them is in a race with the next checkpoint here, and
    /// begins again if it loses.
    pub(super) fn give_from_file(&mut self, bytes: usize) {
        self.give(bytes.div_ceil(2));
    }

    fn find_share(&mut self, recent: Option<Duration>, is_giving: bool) {
        let Some(recent) = recent else {
            self.share = WHOLE;
            return;
        };
        let usual = self.usual.unwrap_or(recent);
        if !is_giving {
            self.usual = Some((usual * 63 + recent) / 64);
            self.share = WHOLE;
        } else if recent > usual * 2 + NOTHING {
            self.share = (self.share / 2).max(LEAST);
        } else {
            self.share = (self.share + 1).min(WHOLE);
        }
    }

    /// What may be given of so many bytes.
    fn of(&self, bytes: usize) -> usize {
        (bytes * self.share as usize).div_ceil(WHOLE as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::Courtesy;
    use std::time::Duration;

    #[test]
    fn less_is_given_while_own_clients_wait_for_it() {
        let mut courtesy = Courtesy::default();
        let mut ticks = |count: usize, ms: u64, is_giving| {
            (0..count).for_each(|_| courtesy.find_share(Some(Duration::from_millis(ms)), is_giving));
            courtesy.of(1600)
        };
        assert_eq!(ticks(300, 4, false), 1600);
        assert_eq!(ticks(50, 8, true), 1600, "twice the usual is no reason yet");
        assert_eq!(ticks(1, 10, true), 800);
        assert_eq!(ticks(50, 100, true), 400, "never less than a quarter");
        assert_eq!(ticks(50, 5, true), 1600);
        // What is usual while it gives is not what is usual.
        assert_eq!(ticks(500, 100, true), 400);
        assert_eq!(courtesy.of(1), 1, "something always is");
        courtesy.find_share(None, true);
        assert_eq!(courtesy.of(1600), 1600, "without clients there is nobody to wait");
    }
}
