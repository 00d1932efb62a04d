//! The receiver's state of an active hand-off: what has arrived and what is in flight.

use super::{ANSWER_TICKS, END, MAX_ANSWERS, RETRY_TICKS, STRANDED_TICKS};
use crate::paxos::ReplicaId;
use rustc_hash::FxHashSet;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Ticks without a request after which local clients count as inactive.
const QUIET_TICKS: u64 = 20;
/// Ticks after which the time allowance for chunks reaches its maximum with active clients: 2.5 times the initial one.
const IMPATIENT_TICKS: u64 = 450;

/// Maximum ticks for which a large message in flight can postpone the retry of a chunk request.
const LONG_TICKS: u64 = 6000;
/// The same limit for a key request, for which a client is waiting.
const LONG_ANSWER_TICKS: u64 = 500;

/// Maximum keys in flight. The donor answers at once, and overflowing the link's queue would end the session.
const MAX_ASKED: usize = 512;
/// Requests for this few keys may exceed `MAX_ASKED`, up to twice that, so that they do not wait behind a request for
/// thousands.
const FEW_KEYS: usize = 16;
/// Maximum keys per request message.
const MAX_KEYS: usize = 64;

/// A key request that is not fully answered.
struct KeyRequest {
    /// The keys that are still outstanding.
    hashes: Vec<KeyHash>,
    /// Bytes of versions received so far.
    bytes: usize,
    /// The tick of the request.
    since: u64,
    /// The last tick at which a part of the response arrived or may have been in flight; initially `since`.
    heard: u64,
}

/// A chunk request in flight.
pub(super) struct ChunkRequest {
    /// The replica that was asked.
    pub(super) source_donor: ReplicaId,
    /// The tick of the request.
    pub(super) since: u64,
    /// The last tick at which a large message from that replica was in flight.
    pub(super) heard: u64,
}

/// An active hand-off session.
pub(super) struct ActiveHandoff {
    /// The donor; `None` while a replacement is being sought.
    pub(super) donor: Option<ReplicaId>,
    /// The last instance that was executed locally when the hand-off began.
    pub(super) base: Instance,
    /// The instance of the donor's cut.
    pub(super) snapshot_index: Instance,
    /// For each segment, the digest below which all keys have been received.
    pub(super) segments: Vec<u64>,
    /// For each segment, the instance as of which it was complete when this cut replaced an earlier one. Only later
    /// writes are transferred.
    pub(super) bases: Vec<Instance>,
    /// The secondary donors and the instances of their cuts.
    pub(super) secondaries: BTreeMap<ReplicaId, Instance>,
    /// Segments that only the primary donor can serve.
    pub(super) only_donor: BTreeSet<u16>,
    /// Segments with a chunk request in flight.
    pub(super) on_the_way: BTreeMap<u16, ChunkRequest>,
    /// Keys received ahead of their segments.
    pub(super) pulled: FxHashSet<KeyHash>,
    /// Keys in received chunks that a secondary donor could not serve as of the donor's cut.
    pub(super) left_out: FxHashSet<KeyHash>,
    /// The first batch after the cut that has not been visited for execution.
    pub(super) next: Instance,
    /// Keys that are waited for.
    pub(super) wanted: FxHashSet<KeyHash>,
    /// The wanted keys that have not been requested yet, in request order.
    unasked: VecDeque<KeyHash>,
    /// The number of keys that became wanted since the last requests were sent.
    newly_wanted: usize,
    /// Key requests in flight.
    asked: Vec<KeyRequest>,
    /// The tick at which a later cut was requested because the peers have trimmed the headers after this one.
    pub(super) gap: Option<u64>,
    /// The tick of the last request from a local client.
    pub(super) served: u64,
    /// Time spent applying chunks that the per-tick allowance has not yet covered.
    pub(super) spent: Duration,
    /// The tick at which the hand-off began.
    pub(super) opened: u64,
    /// The tick of the donor's last message.
    pub(super) heard: u64,
}

impl ActiveHandoff {
    pub(super) fn new(
        donor: Option<ReplicaId>,
        base: Instance,
        snapshot_index: Instance,
        segments: usize,
        now: u64,
    ) -> ActiveHandoff {
        ActiveHandoff {
            donor,
            base,
            snapshot_index,
            segments: vec![0; segments],
            bases: vec![base; segments],
            secondaries: BTreeMap::new(),
            only_donor: BTreeSet::new(),
            on_the_way: BTreeMap::new(),
            pulled: FxHashSet::default(),
            left_out: FxHashSet::default(),
            next: snapshot_index.next(),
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

    /// Carries over the progress made with an earlier cut, so that it is not transferred again.
    pub(super) fn resume_from(&mut self, before: &ActiveHandoff) {
        let count = before.segments.len() as u16;
        let partial: BTreeSet<usize> = before.left_out.iter().map(|hash| hash.segment(count).index()).collect();
        for (segment, base) in self.bases.iter_mut().enumerate() {
            let is_whole = before.segments[segment] >= END && !partial.contains(&segment);
            *base = if is_whole { before.snapshot_index } else { before.bases[segment] };
        }
        self.wanted.clone_from(&before.wanted);
        self.unasked.extend(&before.wanted);
        // Sort for determinism: the keys come from a hash set.
        self.unasked.make_contiguous().sort_unstable_by_key(|hash| hash.get());
    }

    /// Records that a missing key is waited for.
    pub(super) fn want(&mut self, hash: KeyHash) {
        if self.wanted.insert(hash) {
            // Newest first, so that a request for one key does not wait behind one for thousands.
            self.unasked.push_front(hash);
            self.newly_wanted += 1;
        }
    }

    /// Returns the keys to request now, grouped into messages.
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
        self.asked.extend(questions.clone().map(|hashes| KeyRequest {
            hashes: hashes.to_vec(),
            bytes: 0,
            since: now,
            heard: now,
        }));
        questions.map(|hashes| hashes.iter().map(|hash| hash.get()).collect()).collect()
    }

    /// Records keys that arrived ahead of their segments, in a response with `bytes` bytes of versions.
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

    /// Ends the matching requests and queues their outstanding keys again.
    fn end_questions(&mut self, is_over: impl Fn(&KeyRequest) -> bool) {
        let over = self.asked.extract_if(.., |question| is_over(question));
        self.unasked.extend(over.flat_map(|question| question.hashes));
    }

    pub(super) fn has(&self, hash: KeyHash) -> bool {
        let segment = hash.segment(self.segments.len() as u16).index();
        let is_covered = self.segments.get(segment).is_some_and(|next| *next > u64::from(hash.digest()));
        is_covered && !self.left_out.contains(&hash) || self.pulled.contains(&hash)
    }

    /// Returns whether there has been no donor for so long that the peers may need one themselves.
    pub(super) fn is_stranded(&self, now: u64) -> bool {
        self.donor.is_none() && now >= self.heard + STRANDED_TICKS
    }

    /// Returns whether a later cut was requested recently because the headers after this one are trimmed.
    pub(super) fn has_gap(&self, now: u64) -> bool {
        self.gap.is_some_and(|asked| now.saturating_sub(asked) < 2 * ANSWER_TICKS)
    }

    pub(super) fn is_whole(&self) -> bool {
        self.left_out.is_empty() && self.segments.iter().all(|next| *next >= END)
    }

    /// Returns this tick's time allowance for background chunks. It is highest without active clients. Otherwise it
    /// grows over time, because the replica is of no use to its peers until its state is complete.
    pub(super) fn time_for_chunks(&self, now: u64, taking: Duration) -> Duration {
        if now.saturating_sub(self.served) >= QUIET_TICKS {
            return taking * 3;
        }
        let ticks = now.saturating_sub(self.opened).min(IMPATIENT_TICKS) as u32;
        taking + taking * ticks / 300
    }

    /// Returns how many chunks may be in flight per donor. Local clients may have to wait for all of them, so the
    /// window is one while clients are active. That halves throughput on a high-latency link, so it applies only for a
    /// limited time.
    pub(super) fn window(&self, now: u64) -> usize {
        let is_asked = now.saturating_sub(self.served) < QUIET_TICKS;
        if is_asked && now.saturating_sub(self.opened) < IMPATIENT_TICKS { 1 } else { 2 }
    }

    /// Returns the donor, then the secondary donors, each with the instance of its cut.
    pub(super) fn all_donors(&self) -> Vec<(ReplicaId, Instance)> {
        let donor = self.donor.map(|donor| (donor, self.snapshot_index));
        let secondaries =
            self.secondaries.iter().map(|(secondary, instance)| (*secondary, *instance)).filter(|_| donor.is_some());
        donor.into_iter().chain(secondaries).collect()
    }

    /// Removes a secondary donor and forgets its chunks in flight.
    pub(super) fn lose_secondary(&mut self, secondary: ReplicaId) {
        if self.secondaries.remove(&secondary).is_some() {
            self.on_the_way.retain(|_, way| way.source_donor != secondary);
        }
    }

    /// Records that a message from `source_donor` is in flight, which postpones retries.
    pub(super) fn hears(&mut self, source_donor: ReplicaId, now: u64) {
        // The message may be unrelated, so a lost request is still retried eventually.
        let may_come =
            |way: &&mut ChunkRequest| way.source_donor == source_donor && now.saturating_sub(way.since) < LONG_TICKS;
        self.on_the_way.values_mut().filter(may_come).for_each(|way| way.heard = now);
        if self.donor == Some(source_donor) {
            self.heard = now;
            let may_come = |question: &&mut KeyRequest| now.saturating_sub(question.since) < LONG_ANSWER_TICKS;
            self.asked.iter_mut().filter(may_come).for_each(|question| question.heard = now);
        }
    }

    /// Queues timed-out requests again, and drops the secondary donors that failed to answer.
    pub(super) fn forget_late(&mut self, now: u64) {
        let late = |way: &ChunkRequest| now.saturating_sub(way.heard) >= RETRY_TICKS;
        let all_donors: Vec<ReplicaId> =
            self.on_the_way.values().filter(|way| late(way)).map(|way| way.source_donor).collect();
        self.on_the_way.retain(|_, way| !late(way));
        all_donors.into_iter().for_each(|source_donor| self.lose_secondary(source_donor));
        self.end_questions(|question| now.saturating_sub(question.heard) >= RETRY_TICKS);
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ActiveHandoff, IMPATIENT_TICKS, Instance, KeyHash, LONG_ANSWER_TICKS, MAX_ANSWERS, QUIET_TICKS, RETRY_TICKS,
        ReplicaId,
    };

    /// Returns a hand-off that has requested keys 1 to 4.
    fn asking() -> ActiveHandoff {
        let mut open = ActiveHandoff::new(None, Instance::ZERO, Instance::ZERO, 2, 0);
        (1..=4).rev().for_each(|hash| open.want(KeyHash::from_raw(hash)));
        assert_eq!(open.next_to_ask(0), [[1, 2, 3, 4]]);
        open
    }

    fn answer(open: &mut ActiveHandoff, hash: u64, bytes: usize, now: u64) {
        open.came(&[KeyHash::from_raw(hash)].into_iter().collect(), bytes, now);
    }

    #[test]
    fn rest_of_truncated_response_is_requested_immediately() {
        let mut open = asking();
        answer(&mut open, 1, MAX_ANSWERS - 1, 0);
        assert!(open.next_to_ask(0).is_empty());
        answer(&mut open, 2, 1, 0);
        assert_eq!(open.next_to_ask(0), [[3, 4]]);
    }

    #[test]
    fn window_shrinks_temporarily_for_active_clients() {
        let mut open = asking();
        assert_eq!([open.window(0), open.window(QUIET_TICKS)], [1, 2]);
        open.served = IMPATIENT_TICKS - 1;
        assert_eq!([open.window(IMPATIENT_TICKS - 1), open.window(IMPATIENT_TICKS)], [1, 2]);
    }

    #[test]
    fn large_transfer_postpones_retry_up_to_limit() {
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
    fn request_is_retried_only_after_responses_stop() {
        let mut open = asking();
        answer(&mut open, 1, 100, RETRY_TICKS - 1);
        open.forget_late(RETRY_TICKS);
        assert!(open.next_to_ask(RETRY_TICKS).is_empty());
        open.forget_late(2 * RETRY_TICKS);
        assert_eq!(open.next_to_ask(2 * RETRY_TICKS), [[2, 3, 4]]);
    }
}
