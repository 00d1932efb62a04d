//! The backlog: bytes of segments that are in memory alone, and how many there may be (`docs/decisions/0044-a-bounded-backlog.md`).
//!
//! ```text
//! 0 ------------- allowance ------------------------- ceiling ------------------------------>
//!   stays in memory         written in turns with the log      overdue: written without a rest
//! ```
//!
//! The system writes all of it at once when it sees fit, and the log waits for as long as that takes. A burst or a hand-off raises the ceiling. It
//! comes down again with the backlog, and by one allowance a second at least: what those have left is not overdue all at once.

use std::time::Duration;

/// How many times the allowance may stay while the log needs all that the disk can write.
pub(super) const BURST: u64 = 8;
/// Time without a burst after which there may be another one. A load that lasts has short breaks, too.
pub(super) const CALM: Duration = Duration::from_secs(1);

/// What the disk is needed for, besides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// Writes of the log that leave it time, or none.
    Usual,
    /// Long writes of the log, or a state that is given: not slowed down if it is soon over.
    Burst,
    /// A state is handed over. It comes faster than the disk takes it, and clients wait for that: it is written when all is here.
    Adoption,
}

/// How soon the backlog is to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Not yet.
    PutOff,
    /// In turns with the log.
    Due,
    /// Before anything else in the background.
    Overdue,
}

/// What is remembered of the backlog.
#[derive(Debug)]
pub(super) struct Backlog {
    /// Bytes of all segments together that may stay.
    allowance: u64,
    ceiling: u64,
    /// When that was set.
    looked: Duration,
    /// While there is to be no burst: when there last was a reason for that.
    burst_spent: Option<Duration>,
}

impl Backlog {
    /// Of which so many bytes may stay.
    pub(super) fn new(allowance: u64) -> Backlog {
        Backlog { allowance, ceiling: 0, looked: Duration::ZERO, burst_spent: None }
    }

    /// What goes on now is not going to be over soon.
    pub(super) fn spend_burst(&mut self, now: Duration) {
        self.burst_spent = Some(now);
    }

    /// It is so many `bytes` now. A compaction adds a `segment` of so many at once, which is no reason to hurry.
    pub(super) fn look(&mut self, bytes: u64, segment: u64, load: Load, now: Duration) -> Urgency {
        if load == Load::Burst && (self.burst_spent.is_some() || bytes >= BURST * self.allowance) {
            self.spend_burst(now);
        }
        self.burst_spent.take_if(|spent| bytes <= self.allowance && now >= *spent + CALM);
        let passed = now.saturating_sub(std::mem::replace(&mut self.looked, now));
        let slack = self.allowance / 2 + segment.min(BURST * self.allowance);
        if load == Load::Adoption || load == Load::Burst && self.burst_spent.is_none() {
            self.ceiling = bytes + slack;
            return Urgency::PutOff;
        }
        let lowered = self.ceiling.saturating_sub((self.allowance as f64 * passed.as_secs_f64()) as u64);
        self.ceiling = lowered.min(bytes + slack).max(self.allowance + slack);
        if bytes > self.ceiling { Urgency::Overdue } else { Urgency::Due }
    }
}

#[cfg(test)]
mod tests {
    use super::Load::{Adoption, Burst, Usual};
    use super::Urgency::{Due, Overdue, PutOff};
    use super::{Backlog, Duration, Load, Urgency};

    /// With an allowance of 100 and segments of 10, looked at twice a second.
    fn course(looks: &[(u64, Load, Urgency)]) {
        let mut backlog = Backlog::new(100);
        for (number, (bytes, load, urgency)) in (0..).zip(looks) {
            assert_eq!(backlog.look(*bytes, 10, *load, number * Duration::from_millis(500)), *urgency, "look {number}");
        }
    }

    #[test]
    fn a_segment_that_is_all_of_the_state_has_a_ceiling_too() {
        let look = |bytes| Backlog::new(100).look(bytes, 1 << 40, Usual, Duration::ZERO);
        assert_eq!([look(950), look(951)], [Due, Overdue]);
    }

    #[test]
    fn the_ceiling_does_not_follow_a_backlog_that_grows() {
        course(&[(0, Usual, Due), (160, Usual, Due), (500, Usual, Overdue), (161, Usual, Overdue)]);
    }

    #[test]
    fn what_a_hand_off_has_left_is_not_overdue_unless_it_grows() {
        course(&[(9000, Adoption, PutOff), (9000, Usual, Due), (5000, Usual, Due), (5011, Usual, Overdue)]);
    }

    #[test]
    fn nor_may_it_stay() {
        course(&[(9000, Adoption, PutOff), (9000, Usual, Due), (9000, Usual, Overdue), (8900, Usual, Due)]);
    }

    #[test]
    fn a_burst_that_lasts_gets_no_second_one_by_a_short_break() {
        course(&[
            (799, Burst, PutOff),
            (800, Burst, Due),
            (700, Burst, Due),
            (100, Burst, Due),
            (100, Usual, Due),
            (200, Burst, Overdue),
            (100, Usual, Due),
            (100, Usual, Due),
            (200, Burst, PutOff),
        ]);
    }

    #[test]
    fn there_is_no_second_burst_before_the_first_one_is_made_up_for() {
        let calm = (101, Usual, Due);
        course(&[(799, Burst, PutOff), (800, Burst, Due), calm, calm, calm, (501, Burst, Overdue)]);
    }
}
