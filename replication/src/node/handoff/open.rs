//! A hand-off that goes on, at the end that gets the state: what is here, and what is on its way.

use super::{ANSWER_TICKS, END, MAX_ANSWERS, RETRY_TICKS, STRANDED_TICKS};
use crate::paxos::ReplicaId;
use rustc_hash::FxHashSet;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Ticks without a request of an own client after which nobody is taken to be in a hurry.
const QUIET_TICKS: u64 = 20;
/// Ticks after which as much time is taken as ever is beside own clients: two and a half times of what it was at first.
const IMPATIENT_TICKS: u64 = 450;

/// Ticks that something long may take.
const LONG_TICKS: u64 = 6000;
/// The same of the answer to a question for keys, for which a client waits.
const LONG_ANSWER_TICKS: u64 = 500;

/// Keys that are on their way at a time. The donor answers at once, and what does not fit the line would end the session.
const MAX_ASKED: usize = 512;
/// So few are asked for at once, up to as many again: they don't wait for thousands that somebody else needs.
const FEW_KEYS: usize = 16;
/// Keys that one message asks for.
const MAX_KEYS: usize = 64;

/// A question for keys that is not answered in full.
struct Question {
    /// Those that are yet to come.
    hashes: Vec<KeyHash>,
    /// Bytes of the versions that have.
    bytes: usize,
    /// The tick in which it was asked.
    since: u64,
    /// That, or the last one in which something of it came, or may have.
    heard: u64,
}

/// A part of a segment that was asked for.
pub(super) struct OnTheWay {
    /// Of whom.
    pub(super) giver: ReplicaId,
    /// The tick in which it was.
    pub(super) since: u64,
    /// The last tick in which something long was on its way from there.
    pub(super) heard: u64,
}

/// A hand-off that goes on.
pub(super) struct Open {
    /// Who gives; `None` while another one is looked for.
    pub(super) donor: Option<ReplicaId>,
    /// What was executed here when it began.
    pub(super) base: Instance,
    /// The cut.
    pub(super) floor: Instance,
    /// By segment: the digest before which all is here.
    pub(super) segments: Vec<u64>,
    /// By segment: as of which instance all of it was here when this cut took the place of an earlier one. Only what was written
    /// since then comes.
    pub(super) bases: Vec<Instance>,
    /// Others that give segments, and the cuts that they have for it.
    pub(super) helpers: BTreeMap<ReplicaId, Instance>,
    /// Segments that only the donor can give.
    pub(super) only_donor: BTreeSet<u16>,
    /// Segments of which something is on its way.
    pub(super) on_the_way: BTreeMap<u16, OnTheWay>,
    /// Keys that are here ahead of their segments.
    pub(super) pulled: FxHashSet<KeyHash>,
    /// Keys of segments that are here, which a helper could not give as they were in the donor's cut.
    pub(super) left_out: FxHashSet<KeyHash>,
    /// The first batch behind the cut of which nothing was tried to be executed.
    pub(super) next: Instance,
    /// Keys that somebody waits for.
    pub(super) wanted: FxHashSet<KeyHash>,
    /// Those of them that are yet to be asked for, in turn.
    unasked: VecDeque<KeyHash>,
    /// How many of these came since some were asked for.
    newly_wanted: usize,
    /// Those that are on their way.
    asked: Vec<Question>,
    /// Tick at which a later cut was asked for, as nobody has the headers behind this one any more.
    pub(super) gap: Option<u64>,
    /// Tick at which an own client last asked for something.
    pub(super) served: u64,
    /// Time that parts of segments took, beyond what ticks had for it.
    pub(super) spent: Duration,
    /// Tick at which it began.
    pub(super) opened: u64,
    /// Tick of the last message of the donor.
    pub(super) heard: u64,
}

impl Open {
    pub(super) fn new(donor: Option<ReplicaId>, base: Instance, floor: Instance, segments: usize, now: u64) -> Open {
        Open {
            donor,
            base,
            floor,
            segments: vec![0; segments],
            bases: vec![base; segments],
            helpers: BTreeMap::new(),
            only_donor: BTreeSet::new(),
            on_the_way: BTreeMap::new(),
            pulled: FxHashSet::default(),
            left_out: FxHashSet::default(),
            next: floor.next(),
            wanted: FxHashSet::default(),
            unasked: VecDeque::new(),
            newly_wanted: 0,
            asked: Vec::new(),
            gap: None,
            served: now,
            spent: Duration::ZERO,
            opened: now,
            heard: now,
        }
    }

    /// What is here of an earlier cut need not come again.
    pub(super) fn go_on_from(&mut self, before: &Open) {
        let count = before.segments.len() as u16;
        let partial: BTreeSet<usize> = before.left_out.iter().map(|hash| hash.segment(count).index()).collect();
        for (segment, base) in self.bases.iter_mut().enumerate() {
            let is_whole = before.segments[segment] >= END && !partial.contains(&segment);
            *base = if is_whole { before.floor } else { before.bases[segment] };
        }
        self.wanted.clone_from(&before.wanted);
        self.unasked.extend(&before.wanted);
        // In the same order in every run: they come from a set.
        self.unasked.make_contiguous().sort_unstable_by_key(|hash| hash.get());
    }

    /// Somebody waits for a key that is not here.
    pub(super) fn want(&mut self, hash: KeyHash) {
        if self.wanted.insert(hash) {
            // Who needs one key does not wait behind somebody who needs thousands.
            self.unasked.push_front(hash);
            self.newly_wanted += 1;
        }
    }

    /// The keys that are asked for now, by questions.
    pub(super) fn next_to_ask(&mut self, now: u64) -> Vec<Vec<u64>> {
        let mut hashes = Vec::new();
        let asked: usize = self.asked.iter().map(|question| question.hashes.len()).sum();
        let few = Some(std::mem::take(&mut self.newly_wanted)).filter(|count| *count <= FEW_KEYS).unwrap_or(0);
        let most = (asked + few).clamp(MAX_ASKED, 2 * MAX_ASKED);
        while asked + hashes.len() < most
            && let Some(hash) = self.unasked.pop_front()
        {
            if self.has(hash) {
                self.wanted.remove(&hash);
            } else {
                hashes.push(hash);
            }
        }
        let questions = hashes.chunks(MAX_KEYS);
        self.asked.extend(questions.clone().map(|hashes| Question {
            hashes: hashes.to_vec(),
            bytes: 0,
            since: now,
            heard: now,
        }));
        questions.map(|hashes| hashes.iter().map(|hash| hash.get()).collect()).collect()
    }

    /// Keys are here ahead of their segments, by an answer with so many bytes of versions.
    pub(super) fn came(&mut self, hashes: &FxHashSet<KeyHash>, bytes: usize, now: u64) {
        for hash in hashes {
            self.wanted.remove(hash);
            self.left_out.remove(hash);
            self.pulled.insert(*hash);
        }
        for question in &mut self.asked {
            if question.hashes.extract_if(.., |hash| hashes.contains(hash)).count() > 0 {
                (question.bytes, question.heard) = (question.bytes + bytes, now);
            }
        }
        self.end_questions(|question| question.hashes.is_empty() || question.bytes >= MAX_ANSWERS);
    }

    /// What has not come of these is asked for again.
    fn end_questions(&mut self, is_over: impl Fn(&Question) -> bool) {
        let over = self.asked.extract_if(.., |question| is_over(question));
        self.unasked.extend(over.flat_map(|question| question.hashes));
    }

    pub(super) fn has(&self, hash: KeyHash) -> bool {
        let segment = hash.segment(self.segments.len() as u16).index();
        let is_covered = self.segments.get(segment).is_some_and(|next| *next > u64::from(hash.digest()));
        is_covered && !self.left_out.contains(&hash) || self.pulled.contains(&hash)
    }

    /// Whether there was no donor for so long that the others may need one, too.
    pub(super) fn is_stranded(&self, now: u64) -> bool {
        self.donor.is_none() && now >= self.heard + STRANDED_TICKS
    }

    /// Whether a later cut was asked for, a moment ago, as the headers behind this one are gone.
    pub(super) fn has_gap(&self, now: u64) -> bool {
        self.gap.is_some_and(|asked| now.saturating_sub(asked) < 2 * ANSWER_TICKS)
    }

    pub(super) fn is_whole(&self) -> bool {
        self.left_out.is_empty() && self.segments.iter().all(|next| *next >= END)
    }

    /// Time that this tick has for what nobody waits for: all of it where nobody asks for anything, else more the longer
    /// it goes on, as this replica is of no use to the others before it is whole.
    pub(super) fn time_for_parts(&self, now: u64, taking: Duration) -> Duration {
        if now.saturating_sub(self.served) >= QUIET_TICKS {
            return taking * 3;
        }
        let ticks = now.saturating_sub(self.opened).min(IMPATIENT_TICKS) as u32;
        taking + taking * ticks / 300
    }

    /// Segments of which something may be on its way from each replica that gives. Own clients may wait for all of them, so it is one while
    /// there are any, unless that has gone on for long: on a long line it halves what comes.
    pub(super) fn window(&self, now: u64) -> usize {
        let is_asked = now.saturating_sub(self.served) < QUIET_TICKS;
        if is_asked && now.saturating_sub(self.opened) < IMPATIENT_TICKS { 1 } else { 2 }
    }

    /// Whoever gives segments, with the cut that it has for it: the donor first.
    pub(super) fn givers(&self) -> Vec<(ReplicaId, Instance)> {
        let donor = self.donor.map(|donor| (donor, self.floor));
        let helpers = self.helpers.iter().map(|(helper, instance)| (*helper, *instance)).filter(|_| donor.is_some());
        donor.into_iter().chain(helpers).collect()
    }

    /// A replica helps no more.
    pub(super) fn lose_helper(&mut self, helper: ReplicaId) {
        if self.helpers.remove(&helper).is_some() {
            self.on_the_way.retain(|_, way| way.giver != helper);
        }
    }

    /// Something of what was asked for comes from a replica.
    pub(super) fn hears(&mut self, giver: ReplicaId, now: u64) {
        // Something else may be on its way: what was lost is asked for again after a while.
        let may_come = |way: &&mut OnTheWay| way.giver == giver && now.saturating_sub(way.since) < LONG_TICKS;
        self.on_the_way.values_mut().filter(may_come).for_each(|way| way.heard = now);
        if self.donor == Some(giver) {
            self.heard = now;
            let may_come = |question: &&mut Question| now.saturating_sub(question.since) < LONG_ANSWER_TICKS;
            self.asked.iter_mut().filter(may_come).for_each(|question| question.heard = now);
        }
    }

    /// What has not come is asked for again, and not of a helper that didn't send it.
    pub(super) fn forget_late(&mut self, now: u64) {
        let late = |way: &OnTheWay| now.saturating_sub(way.heard) >= RETRY_TICKS;
        let givers: Vec<ReplicaId> = self.on_the_way.values().filter(|way| late(way)).map(|way| way.giver).collect();
        self.on_the_way.retain(|_, way| !late(way));
        givers.into_iter().for_each(|giver| self.lose_helper(giver));
        self.end_questions(|question| now.saturating_sub(question.heard) >= RETRY_TICKS);
    }
}

#[cfg(test)]
mod tests {
    use super::{
        IMPATIENT_TICKS, Instance, KeyHash, LONG_ANSWER_TICKS, MAX_ANSWERS, Open, QUIET_TICKS, RETRY_TICKS, ReplicaId,
    };

    /// It has asked for the keys 1 to 4.
    fn asking() -> Open {
        let mut open = Open::new(None, Instance::ZERO, Instance::ZERO, 2, 0);
        (1..=4).rev().for_each(|hash| open.want(KeyHash::from_raw(hash)));
        assert_eq!(open.next_to_ask(0), [[1, 2, 3, 4]]);
        open
    }

    fn answer(open: &mut Open, hash: u64, bytes: usize, now: u64) {
        open.came(&[KeyHash::from_raw(hash)].into_iter().collect(), bytes, now);
    }

    #[test]
    fn what_the_donor_left_out_of_long_answers_is_asked_for_at_once() {
        let mut open = asking();
        answer(&mut open, 1, MAX_ANSWERS - 1, 0);
        assert!(open.next_to_ask(0).is_empty());
        answer(&mut open, 2, 1, 0);
        assert_eq!(open.next_to_ask(0), [[3, 4]]);
    }

    #[test]
    fn less_is_on_its_way_beside_clients_but_not_for_ever() {
        let mut open = asking();
        assert_eq!([open.window(0), open.window(QUIET_TICKS)], [1, 2]);
        open.served = IMPATIENT_TICKS - 1;
        assert_eq!([open.window(IMPATIENT_TICKS - 1), open.window(IMPATIENT_TICKS)], [1, 2]);
    }

    #[test]
    fn a_question_is_not_repeated_while_a_long_value_comes_but_in_the_end() {
        let mut open = asking();
        open.donor = Some(ReplicaId::FIRST);
        let repeated = (0..1000).find(|now| {
            open.hears(ReplicaId::FIRST, *now);
            open.forget_late(*now);
            !open.next_to_ask(*now).is_empty()
        });
        assert_eq!(repeated, Some(LONG_ANSWER_TICKS - 1 + RETRY_TICKS));
    }

    #[test]
    fn a_question_is_repeated_only_when_its_answers_have_ceased() {
        let mut open = asking();
        answer(&mut open, 1, 100, RETRY_TICKS - 1);
        open.forget_late(RETRY_TICKS);
        assert!(open.next_to_ask(RETRY_TICKS).is_empty());
        open.forget_late(2 * RETRY_TICKS);
        assert_eq!(open.next_to_ask(2 * RETRY_TICKS), [[2, 3, 4]]);
    }
}
