//! Bounds the backlog: the dirty segment bytes that exist only in memory.
//!
//! ```text
//! 0 ------------- allowance ------------------------- ceiling ------------------------------>
//!   stays in memory         written, alternating with WAL      overdue: written unthrottled
//! ```
//!
//! Left alone, the kernel eventually writes all dirty pages at once and stalls the WAL until it is done. A burst or a
//! hand-off raises the ceiling. The ceiling then falls with the backlog, and by at least one allowance per second, so
//! the accumulated bytes do not all become overdue at once.

use std::time::Duration;

/// The backlog limit, in allowances, while the WAL needs the disk's full bandwidth.
pub(super) const BURST: u64 = 8;
/// The cool-down after a burst before another one is allowed. Sustained load has short gaps too.
pub(super) const BURST_COOLDOWN: Duration = Duration::from_secs(1);

/// The load that competes with writeback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// The WAL is idle or leaves spare disk bandwidth.
    Usual,
    /// Large WAL writes, or serving a hand-off. Writeback yields to it as long as it is brief.
    Burst,
    /// Receiving a hand-off. Data arrives faster than the disk can write it and clients are waiting, so writeback is
    /// deferred until the hand-off ends.
    Adoption,
}

/// How urgently the backlog must be written back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Writeback is deferred.
    Deferred,
    /// Writeback alternates with the WAL.
    Due,
    /// Writeback takes priority over all other background work.
    Overdue,
}

/// Tracks the backlog's ceiling over time.
#[derive(Debug)]
pub(super) struct Backlog {
    /// Dirty bytes allowed across all segments.
    allowance: u64,
    ceiling: u64,
    /// When `ceiling` was last updated.
    looked: Duration,
    /// The start of the cool-down, while bursts are not allowed.
    burst_spent: Option<Duration>,
}

impl Backlog {
    /// Creates a tracker that allows `allowance` dirty bytes.
    pub(super) fn new(allowance: u64) -> Backlog {
        Backlog { allowance, ceiling: 0, looked: Duration::ZERO, burst_spent: None }
    }

    /// Marks the current load as sustained, so that it does not count as a burst.
    pub(super) fn spend_burst(&mut self, now: Duration) {
        self.burst_spent = Some(now);
    }

    /// Updates the ceiling for a backlog of `bytes` and returns the urgency. A compaction dirties about `segment` bytes
    /// at once, so that much extra does not make the backlog overdue.
    pub(super) fn look(&mut self, bytes: u64, segment: u64, load: Load, now: Duration) -> Urgency {
        if load == Load::Burst && (self.burst_spent.is_some() || bytes >= BURST * self.allowance) {
            self.spend_burst(now);
        }
        self.burst_spent.take_if(|spent| bytes <= self.allowance && now >= *spent + BURST_COOLDOWN);
        let passed = now.saturating_sub(std::mem::replace(&mut self.looked, now));
        let slack = self.allowance / 2 + segment.min(BURST * self.allowance);
        if load == Load::Adoption || load == Load::Burst && self.burst_spent.is_none() {
            self.ceiling = bytes + slack;
            return Urgency::Deferred;
        }
        let lowered = self.ceiling.saturating_sub((self.allowance as f64 * passed.as_secs_f64()) as u64);
        self.ceiling = lowered.min(bytes + slack).max(self.allowance + slack);
        if bytes > self.ceiling { Urgency::Overdue } else { Urgency::Due }
    }
}

#[cfg(test)]
mod tests {
    use super::Load::{Adoption, Burst, Usual};
    use super::Urgency::{Deferred, Due, Overdue};
    use super::{Backlog, Duration, Load, Urgency};

    /// Checks the urgency of samples taken every 500 ms, with an allowance of 100 and a segment size of 10.
    fn course(looks: &[(u64, Load, Urgency)]) {
        let mut backlog = Backlog::new(100);
        for (number, (bytes, load, urgency)) in (0..).zip(looks) {
            assert_eq!(backlog.look(*bytes, 10, *load, number * Duration::from_millis(500)), *urgency, "look {number}");
        }
    }

    #[test]
    fn ceiling_applies_to_single_huge_segment() {
        let look = |bytes| Backlog::new(100).look(bytes, 1 << 40, Usual, Duration::ZERO);
        assert_eq!([look(950), look(951)], [Due, Overdue]);
    }

    #[test]
    fn ceiling_does_not_follow_growing_backlog() {
        course(&[(0, Usual, Due), (160, Usual, Due), (500, Usual, Overdue), (161, Usual, Overdue)]);
    }

    #[test]
    fn handoff_backlog_is_overdue_only_when_growing() {
        course(&[(9000, Adoption, Deferred), (9000, Usual, Due), (5000, Usual, Due), (5011, Usual, Overdue)]);
    }

    #[test]
    fn handoff_backlog_must_shrink() {
        course(&[(9000, Adoption, Deferred), (9000, Usual, Due), (9000, Usual, Overdue), (8900, Usual, Due)]);
    }

    #[test]
    fn short_gap_does_not_allow_second_burst() {
        course(&[
            (799, Burst, Deferred),
            (800, Burst, Due),
            (700, Burst, Due),
            (100, Burst, Due),
            (100, Usual, Due),
            (200, Burst, Overdue),
            (100, Usual, Due),
            (100, Usual, Due),
            (200, Burst, Deferred),
        ]);
    }

    #[test]
    fn second_burst_waits_for_drained_backlog() {
        let calm = (101, Usual, Due);
        course(&[(799, Burst, Deferred), (800, Burst, Due), calm, calm, calm, (501, Burst, Overdue)]);
    }
}
