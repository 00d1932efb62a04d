//! Which clock a replica goes by. The time of the order never goes back (E2), so one batch with a time that is hours ahead would take
//! all keys that expire by then.
//!
//! ```text
//! start: nothing is proposed --> most members' clocks agree --------> it goes by theirs
//!                            '-> those that it hears don't, for long -> by the earliest
//! ```

use super::Node;
use crate::paxos::{Delivered, DeliveredContent, ReplicaId};
use std::collections::BTreeMap;

/// Clocks that differ by more make expiry times of one replica's clients those of nobody else's, in milliseconds.
const CLOCK_SKEW_MS: u64 = 5000;
/// Ticks for which a start that has heard of most clocks waits for most to agree.
const PATIENCE: u64 = 20;
/// For so long a peer's clock must be heard to be set back, in milliseconds: a message that has waited here says the same.
const SET_BACK_MS: u64 = 1000;
/// How far the ordered time may be ahead of a majority's clocks, in milliseconds. Tolerated skew accounts for twice `CLOCK_SKEW_MS` (a
/// replica goes by a clock near one that is near the majority), and a delayed reading of a peer's clock for once more.
pub const MAX_LEAD_MS: u64 = 3 * CLOCK_SKEW_MS;

/// The ordered time and the peers' clocks at one moment. The local clock is read at each use, so that a step takes effect at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OrderedTime {
    ordered_ms: u64,
    /// The smallest lead over the clocks of enough peers to form a majority with this replica; `None` if too few are known.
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
pub(super) struct Clocks {
    /// What the others' machines showed when the monotonic clock here began, in milliseconds since 1970. That stays true when this machine's
    /// clock is set.
    origins: BTreeMap<ReplicaId, i64>,
    /// Origins that are far before the known ones, and when they were first heard, by the monotonic clock.
    set_back: BTreeMap<ReplicaId, (i64, u64)>,
    /// Whose clocks are far from the own one, and since when by the monotonic clock; `None` once it was complained of.
    skewed: BTreeMap<ReplicaId, Option<u64>>,
    /// This machine's origin when they were last compared.
    own_origin: i64,
    /// The tick at which those of a majority were known.
    most_heard: Option<u64>,
    /// What is to be added to the machine's clock, in milliseconds; `None` until there were enough to compare.
    shift_ms: Option<i64>,
    /// What the runtime was told to add.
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

/// The largest value that `count` of the values reach.
fn reached_by(count: usize, values: impl Iterator<Item = u64> + Clone) -> Option<u64> {
    if count == 0 {
        return Some(u64::MAX);
    }
    values.clone().filter(|value| values.clone().filter(|other| other >= value).count() >= count).max()
}

impl Clocks {
    /// A peer says what its clock shows. Where that is far from the own one, it is told once.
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
        // A message that has waited here looks like one of a clock that is behind.
        let is_sure = |since: &mut u64| theirs > own || elapsed_ms >= *since + SET_BACK_MS;
        if self.skewed.entry(peer).or_insert(Some(elapsed_ms)).take_if(is_sure).is_some() {
            tracing::warn!(%peer, differ_ms, "the clocks are far apart: let both follow the same time server");
        }
    }

    /// Finds the shift: none where the own clock is near those of most members, else what makes it like theirs. Where no clocks are those of
    /// most, the time stays as it is, as long as that is still like one of them.
    fn compare(&mut self, members: &[ReplicaId], own_origin: i64, now: u64) {
        self.origins.retain(|peer, _| members.contains(peer));
        let all = || std::iter::once(0).chain(self.origins.values().map(|origin| origin.saturating_sub(own_origin)));
        let are_most = |of: &i64| all().filter(|other| is_near(*of, *other)).count() > members.len() / 2;
        let is_late = all().count() > members.len() / 2 && now >= *self.most_heard.get_or_insert(now) + PATIENCE;
        // Where this machine's clock was set, the same time takes another shift.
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
    pub(super) fn note_delivered(&mut self, delivered: &[Delivered]) {
        for delivered in delivered {
            if let DeliveredContent::Header { header, .. } = &delivered.content {
                self.delivered_ms = self.delivered_ms.max(header.time_ms);
            }
        }
    }

    fn ordered_time(&self, executed_ms: u64, majority: usize, elapsed_ms: u64) -> OrderedTime {
        let ordered_ms = executed_ms.max(self.delivered_ms);
        let lead = |origin: i64| ordered_ms.saturating_sub(elapsed_ms.saturating_add_signed(origin));
        // A reading that looks set back may be a delayed message. It counts at once only where the local clock confirms it.
        let latest = self.origins.iter().map(|(peer, known)| self.set_back.get(peer).map_or(*known, |(it, _)| *it));
        OrderedTime {
            ordered_ms,
            lead_with_own_ms: reached_by(majority - 1, latest.map(lead)),
            lead_without_own_ms: reached_by(majority, self.origins.values().copied().map(lead)),
        }
    }

    fn take_shift(&mut self) -> Option<i64> {
        self.shift_ms.filter(|shift| std::mem::replace(&mut self.told_ms, *shift) != *shift)
    }

    /// Whether it is known what time it is.
    pub(super) fn are_compared(&self) -> bool {
        self.shift_ms.is_some()
    }

    /// Whether another clock says something else, and it is not known yet which is right.
    pub(super) fn are_in_doubt(&self) -> bool {
        !self.are_compared() && !self.skewed.is_empty()
    }
}

impl Node {
    /// The machine's clock, without what is added to it: who compares corrected ones goes by whoever was first.
    pub(super) fn machine_ms(&self) -> u64 {
        self.engine.environment().clock.now_ms().saturating_sub_signed(self.clocks.told_ms)
    }

    fn elapsed_ms(&self) -> u64 {
        self.engine.environment().clock.elapsed().as_millis() as u64
    }

    pub(super) fn clock_heard(&mut self, peer: ReplicaId, time_ms: u64) {
        self.clocks.hear(peer, time_ms, self.machine_ms(), self.elapsed_ms());
        if !self.clocks.are_compared() {
            self.compare_clocks();
        }
    }

    /// Looks at all clocks. The first time that this tells the time, the batches that have waited for it go on.
    pub(super) fn compare_clocks(&mut self) {
        let (were_compared, own) = (self.clocks.are_compared(), origin(self.machine_ms(), self.elapsed_ms()));
        self.clocks.compare(self.protocol.configuration().members(), own, self.now);
        if self.clocks.are_compared() && !were_compared {
            self.batches.set_time(self.agreed_ms());
            self.propose_all();
        }
    }

    /// The ordered time, for comparison with the members' clocks.
    pub(crate) fn ordered_time(&self) -> OrderedTime {
        self.clocks.ordered_time(self.read_time_ms(), self.configuration().majority(), self.elapsed_ms())
    }

    fn agreed_ms(&self) -> u64 {
        self.machine_ms().saturating_add_signed(self.clocks.shift_ms.unwrap_or(0))
    }

    /// The time of a new batch, which has this one from a clock that may just have been set.
    pub(super) fn checked_time(&mut self, time_ms: u64) -> u64 {
        self.compare_clocks();
        let agreed = self.agreed_ms();
        if time_ms.abs_diff(agreed) > CLOCK_SKEW_MS { agreed } else { time_ms }
    }

    /// How many milliseconds must be added to the machine's clock from now on, so that it is like those of most replicas; told once.
    pub fn take_clock_shift(&mut self) -> Option<i64> {
        self.clocks.take_shift()
    }
}

#[cfg(test)]
mod tests {
    use super::{CLOCK_SKEW_MS, Clocks, MAX_LEAD_MS, PATIENCE, ReplicaId, SET_BACK_MS};
    use crate::node::tests::logged::Logged;

    #[test]
    fn clocks_that_are_far_apart_are_told_of_once_until_they_were_not() {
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
        assert_eq!(told(one, now + 2 * CLOCK_SKEW_MS, now), 1, "it was told");
        assert_eq!(told(two, now, now + CLOCK_SKEW_MS + 1), 2, "the other way round, of another one");
        assert_eq!(told(one, now, now), 2);
        assert_eq!(told(one, now + CLOCK_SKEW_MS + 1, now), 3, "it was well in between");
        assert_eq!(logged.count(&["peer=1", "differ_ms=5001"]), 2, "{:?}", logged.lines());
    }

    #[test]
    fn the_ordered_time_is_ahead_only_of_a_majority_of_the_clocks() {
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
    fn readings_that_look_set_back_count_at_once_only_if_the_local_clock_agrees() {
        let (mut clocks, now) = (Clocks::default(), 1_000_000);
        for theirs in [now, 0] {
            [2, 3].into_iter().filter_map(ReplicaId::new).for_each(|peer| clocks.hear(peer, theirs, now, 0));
        }
        let time = clocks.ordered_time(now, 2, 0);
        assert_eq!([time.excess_ms(now), time.excess_ms(0)], [None, Some(now)]);
    }

    /// As those that came while a start installed all segments.
    #[test]
    fn first_messages_that_have_waited_are_no_reason_to_warn() {
        let (logged, _guard) = Logged::start();
        let mut clocks = Clocks::default();
        (1..=300).for_each(|tenth| clocks.hear(ReplicaId::FIRST, 100 * tenth, 30_000, 30_000));
        assert_eq!(logged.count(&["WARN"]), 0);
    }

    #[test]
    fn a_minority_never_tells_the_time_and_a_majority_that_differs_goes_by_the_earliest() {
        let members: Vec<ReplicaId> = (1..=5).filter_map(ReplicaId::new).collect();
        let (mut clocks, hour) = (Clocks::default(), 3_600_000);
        clocks.origins.insert(members[1], hour);
        (0..100).for_each(|now| clocks.compare(&members, hour, now));
        clocks.origins.insert(members[2], 0);
        (100..100 + PATIENCE).for_each(|now| clocks.compare(&members, hour, now));
        assert!(!clocks.are_compared());
        clocks.compare(&members, hour, 100 + PATIENCE);
        assert_eq!(clocks.take_shift(), Some(-hour));
    }

    #[test]
    fn messages_that_have_waited_are_not_taken_for_clocks_that_were_set_back() {
        let members: Vec<ReplicaId> = (1..=3).filter_map(ReplicaId::new).collect();
        let mut clocks = Clocks::default();
        let mut shift = |theirs: u64, own: u64| {
            members[1..].iter().for_each(|peer| clocks.hear(*peer, theirs, own, own));
            clocks.compare(&members, 0, 0);
            clocks.take_shift()
        };
        assert_eq!(shift(1000, 1000), None);
        assert_eq!([shift(2000, 31_000), shift(3000, 31_001), shift(32_500, 32_500)], [None; 3]);
        assert_eq!([shift(10_000, 40_000), shift(11_000, 41_000)], [None, Some(-30_000)], "these were");
    }

    #[test]
    fn a_clock_that_is_set_counts_only_when_most_are() {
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
    fn who_is_far_from_most_others_goes_by_their_time() {
        let members: Vec<ReplicaId> = (1..=5).filter_map(ReplicaId::new).collect();
        let hour = 3_600_000;
        let mut clocks = Clocks::default();
        // How far the others of so many are ahead.
        let mut shift = |count: usize, ahead: &[i64]| {
            clocks.origins.extend(members[1..count].iter().copied().zip(ahead.iter().copied()));
            clocks.compare(&members[..count], 0, 0);
            let shift = clocks.take_shift();
            assert_eq!(clocks.take_shift(), None, "it is told once");
            shift
        };
        assert_eq!(shift(5, &[hour, hour]), None, "two of five are not most");
        assert_eq!(shift(5, &[hour, hour, 0, 9]), None);
        assert_eq!(shift(3, &[hour, 0]), None, "another one is wrong");
        assert_eq!(shift(3, &[-hour, 9 - hour]), Some(-hour));
        assert_eq!(shift(3, &[7 - hour, 9 - hour]), None, "that is as good");
        assert_eq!(shift(3, &[0, -hour]), Some(0), "it was set right");
        assert_eq!(shift(3, &[hour, -hour]), None, "all differ");
        assert_eq!(shift(2, &[hour]), None, "two can't tell");
    }
}
