//! Chooses the clock that a replica follows. The replicated log's time never goes backwards (E2), so a single batch
//! with a time hours ahead would delete all keys that expire by then.
//!
//! ```text
//! startup, nothing is proposed yet --> a majority's clocks agree ---------------> follow those clocks
//!                                  '-> the known clocks keep disagreeing -------> follow the earliest
//! ```

use crate::paxos::{Delivered, DeliveredContent, ReplicaId};
use skink_engine::env::Clock;
use std::collections::BTreeMap;

/// Tolerated clock skew in milliseconds. Beyond it, expiry times set by one replica's clients are wrong for the others.
const CLOCK_SKEW_MS: u64 = 5000;
/// Ticks to wait at startup for a majority of clocks to agree, once a majority of them is known.
const CLOCK_AGREEMENT_TICKS: u64 = 20;
/// Milliseconds for which a peer's clock must appear set back before that is believed. A delayed message looks the
/// same.
const SET_BACK_MS: u64 = 1000;
/// How far the ordered time may be ahead of a majority's clocks, in milliseconds. Tolerated skew accounts for twice
/// `CLOCK_SKEW_MS` (a replica may follow a clock that is itself skewed from the majority's), and a delayed reading of a
/// peer's clock for once more.
pub const MAX_LEAD_MS: u64 = 3 * CLOCK_SKEW_MS;

/// The ordered time and the peers' clocks at one moment. The local clock is read at each use, so that a step takes
/// effect at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OrderedTime {
    ordered_ms: u64,
    /// The smallest lead over the clocks of enough peers to form a majority with this replica; `None` if too few are
    /// known.
    lead_with_own_ms: Option<u64>,
    /// The same for a majority without this replica.
    lead_without_own_ms: Option<u64>,
}

impl OrderedTime {
    /// By how many milliseconds the ordered time is ahead of a majority's clocks, if that is too much.
    pub(crate) fn excess_ms(&self, machine_ms: u64) -> Option<u64> {
        let with_own = self.lead_with_own_ms.map(|lead| lead.min(self.ordered_ms.saturating_sub(machine_ms)));
        with_own.max(self.lead_without_own_ms).filter(|lead| *lead > MAX_LEAD_MS)
    }
}

/// What is known of the members' clocks.
#[derive(Default)]
pub(crate) struct Clocks {
    /// Each peer's origin: its wall-clock time, in milliseconds since the Unix epoch, when the local monotonic clock
    /// was zero. A step of the local wall clock does not affect it.
    origins: BTreeMap<ReplicaId, i64>,
    /// Reported origins far earlier than the known ones, with the monotonic time of the first such report.
    set_back: BTreeMap<ReplicaId, (i64, u64)>,
    /// Peers whose clocks are far from the local one, with the monotonic time since when; `None` once a warning was
    /// logged.
    skewed: BTreeMap<ReplicaId, Option<u64>>,
    /// The local origin at the last comparison.
    own_origin: i64,
    /// The tick at which a majority of the clocks was first known.
    most_heard: Option<u64>,
    /// The correction to add to the local clock, in milliseconds; `None` until enough clocks are known.
    shift_ms: Option<i64>,
    /// The correction last reported to the runtime.
    told_ms: i64,
    /// The latest time of a decided batch, executed or not.
    delivered_ms: u64,
}

fn origin(shown_ms: u64, elapsed_ms: u64) -> i64 {
    i64::try_from(shown_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(elapsed_ms)
}

fn is_near(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= CLOCK_SKEW_MS
}

/// Returns the largest value that at least `count` of the values reach.
fn reached_by(count: usize, values: impl Iterator<Item = u64> + Clone) -> Option<u64> {
    if count == 0 {
        return Some(u64::MAX);
    }
    values.clone().filter(|value| values.clone().filter(|other| other >= value).count() >= count).max()
}

fn elapsed_ms(clock: &dyn Clock) -> u64 {
    clock.elapsed().as_millis() as u64
}

impl Clocks {
    /// Records a peer's clock reading, and warns once if it is far from the local clock.
    fn hear(&mut self, peer: ReplicaId, theirs: u64, own: u64, elapsed_ms: u64) {
        let heard = origin(theirs, elapsed_ms);
        if self.origins.get(&peer).is_some_and(|known| heard < *known && !is_near(heard, *known)) {
            let first = self.set_back.get(&peer).copied().filter(|(first, _)| is_near(heard, *first));
            let (first, since) = first.unwrap_or((heard, elapsed_ms));
            if elapsed_ms < since + SET_BACK_MS {
                self.set_back.insert(peer, (first, since));
                return;
            }
        }
        self.set_back.remove(&peer);
        self.origins.insert(peer, heard);
        let differ_ms = theirs.abs_diff(own);
        if differ_ms <= CLOCK_SKEW_MS {
            self.skewed.remove(&peer);
            return;
        }
        // A delayed message looks like one from a slow clock.
        let is_sure = |since: &mut u64| theirs > own || elapsed_ms >= *since + SET_BACK_MS;
        if self.skewed.entry(peer).or_insert(Some(elapsed_ms)).take_if(is_sure).is_some() {
            tracing::warn!(%peer, differ_ms, "the clocks are far apart: synchronize both with the same time server");
        }
    }

    /// Computes the correction: zero if the local clock is close to a majority's, otherwise the offset to that
    /// majority. If no majority agrees, keeps the current time as long as it is close to some member's clock.
    fn compare(&mut self, members: &[ReplicaId], own_origin: i64, now: u64) {
        self.origins.retain(|peer, _| members.contains(peer));
        let all = || std::iter::once(0).chain(self.origins.values().map(|origin| origin.saturating_sub(own_origin)));
        let are_most = |of: &i64| all().filter(|other| is_near(*of, *other)).count() > members.len() / 2;
        let is_late =
            all().count() > members.len() / 2 && now >= *self.most_heard.get_or_insert(now) + CLOCK_AGREEMENT_TICKS;
        // If the local clock was stepped, keeping the same time requires a different correction.
        let step = own_origin.saturating_sub(std::mem::replace(&mut self.own_origin, own_origin));
        let before = self.shift_ms.map(|shift| if is_near(step, 0) { shift } else { shift.saturating_sub(step) });
        self.shift_ms = match (all().find(are_most), before) {
            (Some(most), Some(shift)) if most != 0 && is_near(most, shift) => Some(shift),
            (Some(most), _) => Some(most),
            (None, Some(shift)) if all().any(|other| is_near(shift, other)) => Some(shift),
            (None, None) if !is_late => None,
            (None, _) => all().min().map(|earliest| if is_near(earliest, 0) { 0 } else { earliest }),
        };
    }

    /// Notes the times of newly decided batches.
    pub(crate) fn note_delivered(&mut self, delivered: &[Delivered]) {
        for delivered in delivered {
            if let DeliveredContent::Header { header, .. } = &delivered.content {
                self.delivered_ms = self.delivered_ms.max(header.time_ms);
            }
        }
    }

    pub(crate) fn ordered_time(&self, executed_ms: u64, majority: usize, elapsed_ms: u64) -> OrderedTime {
        let ordered_ms = executed_ms.max(self.delivered_ms);
        let lead = |origin: i64| ordered_ms.saturating_sub(elapsed_ms.saturating_add_signed(origin));
        // A reading that looks set back may be a delayed message. It counts at once only where the local clock confirms
        // it.
        let latest = self.origins.iter().map(|(peer, known)| self.set_back.get(peer).map_or(*known, |(it, _)| *it));
        OrderedTime {
            ordered_ms,
            lead_with_own_ms: reached_by(majority - 1, latest.map(lead)),
            lead_without_own_ms: reached_by(majority, self.origins.values().copied().map(lead)),
        }
    }

    /// Returns whether the clocks have been compared, so that the time is known.
    pub(crate) fn are_compared(&self) -> bool {
        self.shift_ms.is_some()
    }

    /// Returns whether a peer's clock disagrees and it is not yet known which is right.
    pub(crate) fn are_in_doubt(&self) -> bool {
        !self.are_compared() && !self.skewed.is_empty()
    }

    /// Returns, once per change, the milliseconds to add to the local clock so that it matches the majority's.
    pub(crate) fn take_shift(&mut self) -> Option<i64> {
        self.shift_ms.filter(|shift| std::mem::replace(&mut self.told_ms, *shift) != *shift)
    }

    /// Returns the uncorrected local clock. Comparing corrected clocks would make all replicas follow the first one.
    pub(crate) fn machine_ms(&self, clock: &dyn Clock) -> u64 {
        clock.now_ms().saturating_sub_signed(self.told_ms)
    }

    /// Returns the time that the majority agrees on, in milliseconds since the Unix epoch.
    pub(crate) fn agreed_ms(&self, clock: &dyn Clock) -> u64 {
        self.machine_ms(clock).saturating_add_signed(self.shift_ms.unwrap_or(0))
    }

    /// Records the clock reading in a peer's status report.
    pub(crate) fn on_report(&mut self, peer: ReplicaId, time_ms: u64, clock: &dyn Clock) {
        self.hear(peer, time_ms, self.machine_ms(clock), elapsed_ms(clock));
    }

    /// Compares all clocks. Returns whether that has established the time for the first time.
    pub(crate) fn compare_all(&mut self, members: &[ReplicaId], clock: &dyn Clock, now: u64) -> bool {
        let were_compared = self.are_compared();
        self.compare(members, origin(self.machine_ms(clock), elapsed_ms(clock)), now);
        self.are_compared() && !were_compared
    }

    /// Returns the time for a new batch: `time_ms`, unless that is far from the agreed time because the clock was just
    /// stepped.
    pub(crate) fn checked_time(&self, time_ms: u64, clock: &dyn Clock) -> u64 {
        let agreed = self.agreed_ms(clock);
        if time_ms.abs_diff(agreed) > CLOCK_SKEW_MS { agreed } else { time_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::{CLOCK_AGREEMENT_TICKS, CLOCK_SKEW_MS, Clocks, MAX_LEAD_MS, ReplicaId, SET_BACK_MS};
    use crate::node::tests::log_capture::Logged;

    #[test]
    fn skew_warning_is_logged_once_per_episode() {
        let (logged, _guard) = Logged::start();
        let [one, two] = [1, 2].map(|number| ReplicaId::new(number).unwrap());
        let mut clocks = Clocks::default();
        let mut told = |peer, theirs: u64, own: u64| {
            (0..2).for_each(|again| clocks.hear(peer, theirs, own, again * SET_BACK_MS));
            logged.count(&["WARN", "the clocks are far apart"])
        };
        let now = 1_700_000_000_000;
        assert_eq!(told(one, now + CLOCK_SKEW_MS, now), 0);
        assert_eq!(told(one, now + CLOCK_SKEW_MS + 1, now), 1);
        assert_eq!(told(one, now + 2 * CLOCK_SKEW_MS, now), 1, "already logged");
        assert_eq!(told(two, now, now + CLOCK_SKEW_MS + 1), 2, "another peer, skewed the other way");
        assert_eq!(told(one, now, now), 2);
        assert_eq!(told(one, now + CLOCK_SKEW_MS + 1, now), 3, "the skew had cleared in between");
        assert_eq!(logged.count(&["peer=1", "differ_ms=5001"]), 2, "{:?}", logged.lines());
    }

    #[test]
    fn ordered_time_lead_is_measured_against_majority() {
        let (now, behind) = (1_000_000, 1_000_000 - MAX_LEAD_MS - 1);
        let excess = |own: u64, peers: &[u64], majority| {
            let mut clocks = Clocks::default();
            (2..).filter_map(ReplicaId::new).zip(peers).for_each(|(peer, theirs)| clocks.hear(peer, *theirs, own, 0));
            clocks.ordered_time(now, majority, 0).excess_ms(own)
        };
        assert_eq!([excess(behind + 1, &[], 1), excess(behind, &[], 1)], [None, Some(MAX_LEAD_MS + 1)]);
        assert_eq!([excess(0, &[now, now], 2), excess(now, &[0, now], 2), excess(0, &[], 2)], [None; 3]);
        assert_eq!([excess(0, &[behind, now], 2), excess(now, &[behind, 0], 2)], [Some(MAX_LEAD_MS + 1); 2]);
        assert_eq!([excess(0, &[0, now, now, now], 3), excess(0, &[0, 0, now, now], 3)], [None, Some(now)]);
    }

    #[test]
    fn set_back_readings_need_local_confirmation() {
        let (mut clocks, now) = (Clocks::default(), 1_000_000);
        for theirs in [now, 0] {
            [2, 3].into_iter().filter_map(ReplicaId::new).for_each(|peer| clocks.hear(peer, theirs, now, 0));
        }
        let time = clocks.ordered_time(now, 2, 0);
        assert_eq!([time.excess_ms(now), time.excess_ms(0)], [None, Some(now)]);
    }

    /// Messages are delayed like this when they arrive while startup installs all segments.
    #[test]
    fn delayed_first_messages_cause_no_warning() {
        let (logged, _guard) = Logged::start();
        let mut clocks = Clocks::default();
        (1..=300).for_each(|tenth| clocks.hear(ReplicaId::FIRST, 100 * tenth, 30_000, 30_000));
        assert_eq!(logged.count(&["WARN"]), 0);
    }

    #[test]
    fn disagreeing_majority_follows_earliest_clock() {
        let members: Vec<ReplicaId> = (1..=5).filter_map(ReplicaId::new).collect();
        let (mut clocks, hour) = (Clocks::default(), 3_600_000);
        clocks.origins.insert(members[1], hour);
        (0..100).for_each(|now| clocks.compare(&members, hour, now));
        clocks.origins.insert(members[2], 0);
        (100..100 + CLOCK_AGREEMENT_TICKS).for_each(|now| clocks.compare(&members, hour, now));
        assert!(!clocks.are_compared());
        clocks.compare(&members, hour, 100 + CLOCK_AGREEMENT_TICKS);
        assert_eq!(clocks.take_shift(), Some(-hour));
    }

    #[test]
    fn delayed_messages_are_not_treated_as_clock_steps() {
        let members: Vec<ReplicaId> = (1..=3).filter_map(ReplicaId::new).collect();
        let mut clocks = Clocks::default();
        let mut shift = |theirs: u64, own: u64| {
            members[1..].iter().for_each(|peer| clocks.hear(*peer, theirs, own, own));
            clocks.compare(&members, 0, 0);
            clocks.take_shift()
        };
        assert_eq!(shift(1000, 1000), None);
        assert_eq!([shift(2000, 31_000), shift(3000, 31_001), shift(32_500, 32_500)], [None; 3]);
        assert_eq!([shift(10_000, 40_000), shift(11_000, 41_000)], [None, Some(-30_000)], "these clocks were set back");
    }

    #[test]
    fn clock_step_counts_only_with_majority() {
        let members: Vec<ReplicaId> = (1..=3).filter_map(ReplicaId::new).collect();
        let (mut clocks, hour) = (Clocks::default(), 3_600_000);
        let shifts = [(0, 0), (hour, 0), (hour, hour)].map(|(own, other)| {
            clocks.origins.insert(members[1], other);
            clocks.compare(&members, own, 0);
            clocks.take_shift()
        });
        assert_eq!(shifts, [None, Some(-hour), Some(0)]);
    }

    #[test]
    fn outlier_follows_majority_time() {
        let members: Vec<ReplicaId> = (1..=5).filter_map(ReplicaId::new).collect();
        let hour = 3_600_000;
        let mut clocks = Clocks::default();
        // Compares `count` members, with the peers' clocks ahead by the given offsets.
        let mut shift = |count: usize, ahead: &[i64]| {
            clocks.origins.extend(members[1..count].iter().copied().zip(ahead.iter().copied()));
            clocks.compare(&members[..count], 0, 0);
            let shift = clocks.take_shift();
            assert_eq!(clocks.take_shift(), None, "a correction is reported once");
            shift
        };
        assert_eq!(shift(5, &[hour, hour]), None, "two of five are not a majority");
        assert_eq!(shift(5, &[hour, hour, 0, 9]), None);
        assert_eq!(shift(3, &[hour, 0]), None, "a peer's clock is wrong");
        assert_eq!(shift(3, &[-hour, 9 - hour]), Some(-hour));
        assert_eq!(shift(3, &[7 - hour, 9 - hour]), None, "the correction is still close enough");
        assert_eq!(shift(3, &[0, -hour]), Some(0), "the local clock agrees with a majority again");
        assert_eq!(shift(3, &[hour, -hour]), None, "all differ");
        assert_eq!(shift(2, &[hour]), None, "two members cannot decide");
    }
}
