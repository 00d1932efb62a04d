//! The IO budget: the share of time that the background thread may work while clients wait for the WAL.
//!
//! Writeback, compaction, checkpoints and file removal all proceed in short steps and charge them here. Without debt
//! they get a third of the time. Their share grows with the debt, and from 100 % on they never pause.

use std::time::Duration;

/// The pause without debt, as a multiple of the work before it.
const PAUSE_RATIO: u32 = 2;
/// The shortest pause worth taking. Time owed to the WAL accumulates until it reaches this.
const MIN_PAUSE: Duration = Duration::from_millis(4);
/// The most that one step is charged, so that a stalled disk does not also cause a long pause.
const MAX_CHARGE: Duration = Duration::from_millis(25);

/// Accounts for the time that background work owes to the WAL.
#[derive(Debug, Default)]
pub(super) struct IoBudget {
    /// The time and the WAL's write counter at the start of the current step.
    began: Duration,
    wal_writes: u64,
    owed: Duration,
}

impl IoBudget {
    pub(super) fn begin(&mut self, now: Duration, wal_writes: u64) {
        (self.began, self.wal_writes) = (now, wal_writes);
    }

    /// Ends a step and returns the pause to take, if one is due. A step is free unless it overlapped a WAL write.
    /// `debt` is in percent.
    pub(super) fn charge(&mut self, now: Duration, (writes, is_writing): (u64, bool), debt: u16) -> Option<Duration> {
        if is_writing || writes != self.wal_writes {
            let took = now.saturating_sub(self.began).min(MAX_CHARGE);
            self.owed += took * PAUSE_RATIO * u32::from(100_u16.saturating_sub(debt)) / 100;
        }
        self.begin(now, writes);
        (self.owed >= MIN_PAUSE).then(|| std::mem::take(&mut self.owed))
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, IoBudget};

    fn pause_ms(step_ms: u64, wal: (u64, bool), debt: u16) -> Option<u128> {
        IoBudget::default().charge(Duration::from_millis(step_ms), wal, debt).map(|pause| pause.as_millis())
    }

    #[test]
    fn pauses_shrink_as_debt_grows() {
        assert_eq!([0, 50, 100, 900].map(|debt| pause_ms(10, (2, false), debt)), [Some(20), Some(10), None, None]);
    }

    #[test]
    fn only_steps_that_overlap_wal_writes_are_charged() {
        assert_eq!([(0, false), (0, true)].map(|wal| pause_ms(10, wal, 0)), [None, Some(20)]);
    }

    #[test]
    fn stalled_step_causes_short_pause() {
        assert_eq!(pause_ms(60_000, (2, false), 0), Some(50));
    }

    #[test]
    fn short_steps_add_up_and_idle_time_does_not() {
        let (mut budget, ms) = (IoBudget::default(), Duration::from_millis);
        assert_eq!(budget.charge(ms(1), (2, false), 0), None);
        budget.begin(ms(500), 2);
        assert_eq!(budget.charge(ms(501), (4, false), 0), Some(ms(4)));
    }
}
