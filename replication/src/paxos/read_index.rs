//! The read index: the instance up to which a replica must execute before it answers a linearizable read.
//!
//! ```text
//! read -> replica -> leader: index = max(decided, accepted when it became leader)
//!                    leader -> all: confirm leadership -> a quorum confirms -> index -> replica
//! ```
//!
//! A replica that confirms has not promised a higher ballot. No higher ballot therefore had a quorum when the read
//! arrived, and every write acknowledged by then is either decided at this leader or was in its log when it took over.
//!
//! The reads of one cycle share a confirmation round, and rounds overlap. If the quorum is two, a follower's request
//! needs no round: it names the follower's promise after the read arrived, which is all that a confirmation says.
//!
//! At thousands of rounds a second, their messages are most of a follower's work. A round then goes only to the
//! quickest followers that complete a quorum. If they hesitate, a later round goes to all, at the next tick at the
//! latest.
//!
//! `rules.hold(..)` is always true in a server. Only tests switch a rule off, to show that it is necessary.

use super::configuration::{Ballot, ReplicaId};
use super::rules::{Rule, Rules};
use serde::{Deserialize, Serialize};
use skink_engine::position::Instance;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Identifies a batch of reads. Unique within the lifetime of a replica's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReadId(u64);

impl ReadId {
    /// Creates an id.
    pub fn new(number: u64) -> ReadId {
        ReadId(number)
    }

    /// Returns the id as a number.
    pub fn get(self) -> u64 {
        self.0
    }
}

/// Maximum read batches waiting at a replica, and at the leader on behalf of one replica.
const MAX_WAITING: usize = 1024;
/// Unconfirmed rounds at which new reads wait for a confirmation or a timeout, and then share the next round.
const MAX_ROUNDS: u64 = 64;
/// Rounds in one tick, from which those of the next tick go only to the quickest followers.
const FREQUENT_ROUNDS: u64 = 16;
/// The most rounds that may wait for those followers alone.
const MAX_NARROW_ROUNDS: u64 = 3;

/// A read waiting at the leader.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Waiting {
    /// The requesting peer; `None` for the leader's own reads.
    pub(super) from: Option<ReplicaId>,
    pub(super) read: ReadId,
    pub(super) index: Instance,
    /// The first round that begins after the read arrived; `None` if its request has confirmed it.
    round: Option<u64>,
}

/// The leader's state for confirming its leadership.
#[derive(Debug)]
struct Leadership {
    ballot: Ballot,
    /// The last accepted instance when the accept phase began.
    start: Instance,
    /// The last round started.
    round: u64,
    /// The last round that had started at the last tick.
    round_at_tick: u64,
    /// Whether the rounds before that tick were frequent.
    is_frequent: bool,
    /// The last round that each follower confirmed. The highest comes first, and of equal ones the earliest.
    confirmed: Vec<(ReplicaId, u64)>,
    waiting: Vec<Waiting>,
    /// Ticks since the last round began.
    age: u64,
}

/// Reads waiting for an index: this replica's own and, on the leader, those of all replicas.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// This replica's own reads, with the ticks since each was requested.
    own: BTreeMap<ReadId, u64>,
    leadership: Option<Leadership>,
}

impl Reads {
    /// Registers a local read. Returns `false` if too many are waiting.
    pub(super) fn add_own(&mut self, read: ReadId) -> bool {
        if self.own.len() >= MAX_WAITING {
            return false;
        }
        self.own.insert(read, 0);
        true
    }

    /// Removes a local read and returns whether it was still waiting.
    pub(super) fn answered(&mut self, read: ReadId) -> bool {
        self.own.remove(&read).is_some()
    }

    /// Returns all waiting local reads, to be resent to a new leader.
    pub(super) fn all_own(&self) -> Vec<ReadId> {
        self.own.keys().copied().collect()
    }

    /// Advances one tick and returns the local reads that have timed out and must be resent.
    pub(super) fn tick_own(&mut self, retry_ticks: u64) -> Vec<ReadId> {
        let mut again = Vec::new();
        for (read, age) in &mut self.own {
            *age += 1;
            if *age >= retry_ticks {
                *age = 0;
                again.push(*read);
            }
        }
        again
    }

    // ---- at the leader ----

    /// Updates the ballot in which this replica leads the accept phase, if any. A change drops the waiting reads, which
    /// their senders retry.
    pub(super) fn observe(&mut self, ballot: Option<Ballot>, accepted: Instance) {
        if self.leadership.as_ref().map(|leadership| leadership.ballot) == ballot {
            return;
        }
        self.leadership = ballot.map(|ballot| Leadership {
            ballot,
            start: accepted,
            round: 0,
            round_at_tick: 0,
            is_frequent: false,
            confirmed: Vec::new(),
            waiting: Vec::new(),
            age: 0,
        });
    }

    /// Queues a read at the leader. `is_confirmed` says that it needs no round.
    pub(super) fn arrived(
        &mut self,
        from: Option<ReplicaId>,
        read: ReadId,
        is_confirmed: bool,
        decided: Instance,
        rules: Rules,
    ) {
        let Some(leadership) = &mut self.leadership else { return };
        let mut earlier = leadership.waiting.iter().filter(|waiting| waiting.from == from);
        if earlier.clone().count() >= MAX_WAITING || earlier.any(|waiting| waiting.read == read) {
            return;
        }
        if is_confirmed && !rules.hold(Rule::ConfirmOwnRequest) {
            leadership.waiting.iter_mut().for_each(|waiting| waiting.round = None);
        }
        let index = if rules.hold(Rule::IndexFromStart) { decided.max(leadership.start) } else { decided };
        let round = (!is_confirmed && rules.hold(Rule::ConfirmLeadership)).then_some(leadership.round + 1);
        leadership.waiting.push(Waiting { from, read, index, round });
    }

    /// Drops a peer's waiting reads when it opens a new session. The peer resends those that it still needs. It may
    /// have restarted and be reusing read ids, for which the old indexes would be too low.
    pub(super) fn forget(&mut self, peer: ReplicaId) {
        if let Some(leadership) = &mut self.leadership {
            leadership.waiting.retain(|waiting| waiting.from != Some(peer));
        }
    }

    /// Records a follower's confirmation of a round, and thereby of all earlier ones.
    pub(super) fn confirmed(&mut self, peer: ReplicaId, ballot: Ballot, round: u64) {
        let Some(leadership) = self.leadership.as_mut().filter(|leadership| leadership.ballot == ballot) else {
            return;
        };
        let round = round.min(leadership.round);
        match leadership.confirmed.iter_mut().find(|(follower, _)| *follower == peer) {
            Some((_, last)) => *last = round.max(*last),
            None => leadership.confirmed.push((peer, round)),
        }
        leadership.confirmed.sort_by_key(|(_, round)| Reverse(*round));
    }

    /// Returns the reads that a quorum has confirmed, and the next round to start, if any.
    pub(super) fn ready(&mut self, majority: usize) -> (Vec<Waiting>, Option<(Ballot, u64)>) {
        let Some(leadership) = self.leadership.as_mut() else { return (Vec::new(), None) };
        let confirmed = leadership.confirmed_by(majority);
        let ready = leadership.waiting.extract_if(.., |it| it.round.is_none_or(|round| round <= confirmed)).collect();
        // A round starts if the newest read needs one that has not begun, unless too many are unconfirmed.
        let is_next = leadership.waiting.last().is_some_and(|last| last.round > Some(leadership.round))
            && leadership.round - confirmed < MAX_ROUNDS;
        (ready, is_next.then(|| leadership.begin()))
    }

    /// Returns whether the round that [`Reads::ready`] has just started goes to `peer`.
    pub(super) fn asks(&self, peer: ReplicaId, majority: usize) -> bool {
        self.leadership.as_ref().is_none_or(|leadership| {
            !leadership.is_frequent
                || leadership.round.saturating_sub(leadership.confirmed_by(majority)) > MAX_NARROW_ROUNDS
                || leadership.confirmed.iter().take(majority - 1).any(|(follower, _)| *follower == peer)
        })
    }

    /// Advances one tick on the leader. Returns a new round for all followers if reads wait for one that has timed out,
    /// or that may not have gone to all.
    pub(super) fn tick_leader(&mut self, retry_ticks: u64) -> Option<(Ballot, u64)> {
        let leadership = self.leadership.as_mut()?;
        leadership.age += 1;
        let is_late = (leadership.age >= retry_ticks || leadership.is_frequent) && !leadership.waiting.is_empty();
        leadership.is_frequent = leadership.round - leadership.round_at_tick >= FREQUENT_ROUNDS;
        leadership.round_at_tick = leadership.round;
        is_late.then(|| leadership.begin())
    }
}

impl Leadership {
    /// Returns the last round that a quorum has confirmed. The leader counts itself.
    fn confirmed_by(&self, majority: usize) -> u64 {
        match majority.checked_sub(2) {
            Some(others) => self.confirmed.get(others).map_or(0, |(_, round)| *round),
            None => u64::MAX,
        }
    }

    fn begin(&mut self) -> (Ballot, u64) {
        self.round += 1;
        self.age = 0;
        (self.ballot, self.round)
    }
}

#[cfg(test)]
mod tests {
    use super::{Ballot, Instance, ReadId, Reads, ReplicaId, Rule, Rules, Waiting};

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn at(number: u64) -> Instance {
        Instance::new(number).unwrap()
    }

    fn leader(rules: Rules) -> (Reads, Ballot, Option<(Ballot, u64)>) {
        let ballot = Ballot::new(3, replica(1));
        let mut reads = Reads::default();
        reads.observe(Some(ballot), at(10));
        reads.arrived(Some(replica(2)), ReadId::new(1), false, at(7), rules);
        let (_, round) = reads.ready(2);
        (reads, ballot, round)
    }

    fn ids(ready: &[Waiting]) -> Vec<u64> {
        ready.iter().map(|waiting| waiting.read.get()).collect()
    }

    #[test]
    fn read_waits_for_quorum_confirmation_after_arrival() {
        let rules = Rules::default();
        let (mut reads, ballot, round) = leader(rules);
        assert_eq!(round, Some((ballot, 1)));
        reads.arrived(None, ReadId::new(2), false, at(12), rules);
        assert_eq!(reads.ready(3), (vec![], Some((ballot, 2))), "rounds overlap");
        reads.confirmed(replica(2), ballot, 1);
        assert!(reads.ready(3).0.is_empty(), "two of five");
        reads.confirmed(replica(3), Ballot::new(2, replica(1)), 1);
        assert!(reads.ready(3).0.is_empty(), "of another ballot");
        reads.confirmed(replica(3), ballot, 9);
        let (ready, next) = reads.ready(3);
        assert_eq!((ids(&ready), next), (vec![1], None), "the later one waits for its own round");
        reads.confirmed(replica(2), ballot, 2);
        reads.confirmed(replica(4), ballot, 2);
        let (ready, next) = reads.ready(3);
        assert_eq!((ids(&ready), next), (vec![2], None));
        assert_eq!(ready[0].index, at(12));
    }

    #[test]
    fn rounds_are_shared_and_bounded() {
        let rules = Rules::default();
        let (mut reads, ballot, _) = leader(rules);
        for cycle in 2..100 {
            (0..3).for_each(|read| reads.arrived(None, ReadId::new(3 * cycle + read), false, at(10), rules));
            assert_eq!(reads.ready(2).1, (cycle <= super::MAX_ROUNDS).then_some((ballot, cycle)));
        }
        reads.confirmed(replica(2), ballot, 2);
        let (ready, next) = reads.ready(2);
        assert_eq!((ids(&ready), next), (vec![1, 6, 7, 8], Some((ballot, super::MAX_ROUNDS + 1))));
    }

    #[test]
    fn frequent_rounds_go_to_the_quickest_follower_until_it_hesitates() {
        let rules = Rules::default();
        let (mut reads, ballot, _) = leader(rules);
        let mut numbers = 2..;
        let mut begin = |reads: &mut Reads| {
            reads.arrived(None, ReadId::new(numbers.next().unwrap()), false, at(10), rules);
            (reads.ready(2).1.unwrap().1, [2, 3].map(|peer| reads.asks(replica(peer), 2)))
        };
        for _ in 0..super::FREQUENT_ROUNDS {
            let (round, asked) = begin(&mut reads);
            assert_eq!(asked, [true, true]);
            [3, 2].into_iter().for_each(|peer| reads.confirmed(replica(peer), ballot, round));
        }
        assert_eq!(reads.tick_leader(9), None);
        let asked = [(); 4].map(|()| begin(&mut reads).1);
        assert_eq!(asked, [[false, true], [false, true], [false, true], [true, true]]);
        reads.confirmed(replica(2), ballot, u64::MAX);
        assert_eq!(begin(&mut reads).1, [true, false]);
        assert!(reads.tick_leader(9).is_some(), "that follower may have fallen silent");
        assert_eq!(begin(&mut reads).1, [true, true], "rounds are rare again");
    }

    #[test]
    fn index_covers_entries_accepted_before_takeover() {
        let index = |rules| {
            let (mut reads, ballot, _) = leader(rules);
            reads.confirmed(replica(2), ballot, 1);
            reads.ready(2).0[0].index
        };
        assert_eq!(index(Rules::default()), at(10));
        assert_eq!(index(Rules::without(&[Rule::IndexFromStart])), at(7), "too low without the rule");
    }

    #[test]
    fn rounds_retry_and_deposed_leader_answers_nothing() {
        let rules = Rules::default();
        let (mut reads, ballot, _) = leader(rules);
        assert_eq!((reads.tick_leader(2), reads.tick_leader(2)), (None, Some((ballot, 2))));
        reads.observe(None, at(10));
        reads.confirmed(replica(2), ballot, 2);
        assert!(reads.ready(2).0.is_empty());
    }

    #[test]
    fn own_reads_are_bounded_and_repeated() {
        let mut reads = Reads::default();
        assert!((0..super::MAX_WAITING as u64).all(|number| reads.add_own(ReadId::new(number))));
        assert!(!reads.add_own(ReadId::new(9999)));
        assert!(reads.answered(ReadId::new(5)) && !reads.answered(ReadId::new(5)), "once");
        assert!(reads.tick_own(2).is_empty());
        assert_eq!(reads.tick_own(2).len(), super::MAX_WAITING - 1);
    }
}
