//! The receiver's state of an active hand-off: what has arrived, what is in flight, and what to request next.

mod apply;

use super::RETRY_TICKS;
use crate::constants::timeouts::DONOR_SILENCE_TICKS;
use crate::core::context::Context;
use crate::core::peers::message::handoff::{Handoff, MAX_ANSWERS, MAX_CHUNKS};
use crate::paxos::ReplicaId;
use crate::recovery::HandoffReport;
use rustc_hash::FxHashSet;
use skink_engine::key::{KeyHash, SegmentId};
use skink_engine::position::Instance;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// One past the highest key digest.
const END: u64 = 1 << 32;
/// Ticks for which, until the first client is answered, only keys that clients wait for are requested.
const FIRST_TICKS: u64 = 5;
/// Maximum number of secondary donors. More would not help, because the receiver applies chunks one at a time.
const MAX_SECONDARY_DONORS: usize = 2;
/// Maximum number of instances by which a secondary donor's cut may be newer than the donor's. Every key written in
/// between must be fetched from the donor.
const MAX_BEHIND: u64 = 1000;
/// Ticks without a request after which local clients count as inactive.
const QUIET_TICKS: u64 = 20;
/// Ticks after which active clients no longer limit the number of chunks in flight.
const NARROW_WINDOW_TICKS: u64 = 450;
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
struct ChunkRequest {
    /// The replica that was asked.
    peer: ReplicaId,
    /// The tick of the request.
    since: u64,
    /// The last tick at which a large message from that replica was in flight.
    heard: u64,
}

/// The receiver's state of a hand-off in progress.
pub(crate) struct ActiveHandoff {
    /// The donor; `None` while a replacement is being sought.
    donor: Option<ReplicaId>,
    /// The last instance that was executed locally when the hand-off began.
    base: Instance,
    /// The instance of the donor's cut.
    snapshot_index: Instance,
    /// For each segment, the digest below which all keys have been received.
    segments: Vec<u64>,
    /// For each segment, the instance as of which it was complete when this cut replaced an earlier one. Only later
    /// writes are transferred.
    bases: Vec<Instance>,
    /// The secondary donors and the instances of their cuts.
    secondaries: BTreeMap<ReplicaId, Instance>,
    /// Segments that only the primary donor can serve.
    primary_only: BTreeSet<u16>,
    /// Segments with a chunk request in flight.
    in_flight: BTreeMap<u16, ChunkRequest>,
    /// Keys received ahead of their segments.
    pulled: FxHashSet<KeyHash>,
    /// Keys in received chunks that a secondary donor could not serve as of the donor's cut.
    left_out: FxHashSet<KeyHash>,
    /// The first batch after the cut that has not been visited for execution.
    next: Instance,
    /// Keys that are waited for.
    wanted: FxHashSet<KeyHash>,
    /// The wanted keys that have not been requested yet, in request order.
    unasked: VecDeque<KeyHash>,
    /// The number of keys that became wanted since the last requests were sent.
    newly_wanted: usize,
    /// Key requests in flight.
    asked: Vec<KeyRequest>,
    /// The tick at which a later cut was requested because the peers have trimmed the headers after this one.
    gap: Option<u64>,
    /// Whether the requests that predate this hand-off have yet to name their keys.
    is_new: bool,
    /// The tick of the last request from a local client.
    served: u64,
    /// The tick at which the hand-off began.
    opened: u64,
    /// The tick of the donor's last message.
    heard: u64,
    /// Progress so far; `None` until there has been a donor.
    report: Option<HandoffReport>,
}

impl ActiveHandoff {
    pub(crate) fn new(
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
            primary_only: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            pulled: FxHashSet::default(),
            left_out: FxHashSet::default(),
            next: snapshot_index.next(),
            wanted: FxHashSet::default(),
            unasked: VecDeque::new(),
            newly_wanted: 0,
            asked: Vec::new(),
            gap: None,
            is_new: true,
            served: now,
            opened: now,
            heard: now,
            report: donor.map(|donor| HandoffReport {
                donor,
                instance: snapshot_index,
                segments: (0, segments as u64),
                keys: 0,
                pulled_keys: 0,
                versions: 0,
                bytes: 0,
                secondary_bytes: 0,
                is_done: false,
            }),
        }
    }

    /// Carries over the progress made with an earlier cut, so that it is not transferred again.
    pub(crate) fn resume_from(&mut self, before: &ActiveHandoff) {
        let count = before.segments.len() as u16;
        let partial: BTreeSet<usize> = before.left_out.iter().map(|hash| hash.segment(count).index()).collect();
        for (segment, base) in self.bases.iter_mut().enumerate() {
            let is_whole = before.segments[segment] >= END && !partial.contains(&segment);
            *base = if is_whole { before.snapshot_index } else { before.bases[segment] };
        }
        if let (Some(report), Some(before)) = (&mut self.report, before.report) {
            *report = HandoffReport {
                donor: report.donor,
                instance: report.instance,
                segments: report.segments,
                keys: 0,
                ..before
            };
        }
        self.wanted.clone_from(&before.wanted);
        self.unasked.extend(&before.wanted);
        // Sort for determinism: the keys come from a hash set.
        self.unasked.make_contiguous().sort_unstable_by_key(|hash| hash.get());
    }

    /// Requests all keys of a segment instead of its changes, because the local one is empty.
    pub(crate) fn fetch_whole(&mut self, segment: SegmentId) {
        self.bases[segment.index()] = Instance::ZERO;
    }

    pub(crate) fn donor(&self) -> Option<ReplicaId> {
        self.donor
    }

    /// Returns the last instance that was executed locally when the active hand-off began.
    pub(crate) fn base(&self) -> Instance {
        self.base
    }

    /// Returns the instance of the donor's cut.
    pub(crate) fn snapshot_index(&self) -> Instance {
        self.snapshot_index
    }

    /// Returns the percentage of each segment's key digests that has been received.
    pub(crate) fn percent(&self) -> impl Iterator<Item = u8> {
        self.segments.iter().map(|next| (100 * END.min(*next) / END) as u8)
    }

    /// Returns whether the store has the settings of the cut, without which no later command may execute. After a
    /// restart, it has those of the local checkpoint until there is a donor.
    pub(crate) fn has_settings(&self) -> bool {
        self.report.is_some() || self.base == self.snapshot_index
    }

    pub(crate) fn report(&self) -> Option<HandoffReport> {
        self.report
    }

    /// Returns the first batch after the cut that has not been visited for execution.
    pub(crate) fn next_batch(&self) -> Instance {
        self.next
    }

    pub(crate) fn set_next_batch(&mut self, next: Instance) {
        self.next = next;
    }

    // ---- keys that clients wait for ----

    /// Returns whether all these keys are present as of the cut or newer. Requests those that are not.
    pub(crate) fn require(&mut self, keys: impl IntoIterator<Item = KeyHash>) -> bool {
        let mut has_all = true;
        for hash in keys {
            if !self.has(hash) {
                self.want(hash);
                has_all = false;
            }
        }
        has_all
    }

    /// Returns `true` on the first call.
    pub(crate) fn take_is_new(&mut self) -> bool {
        std::mem::take(&mut self.is_new)
    }

    /// Records a client request, and requests its keys.
    pub(crate) fn prefetch(&mut self, keys: impl IntoIterator<Item = KeyHash>, now: u64) {
        self.served = now;
        self.require(keys);
    }

    /// Records that a missing key is waited for.
    fn want(&mut self, hash: KeyHash) {
        if self.wanted.insert(hash) {
            // Newest first, so that a request for one key does not wait behind one for thousands.
            self.unasked.push_front(hash);
            self.newly_wanted += 1;
        }
    }

    /// Returns the keys to request now, grouped into messages.
    fn next_to_ask(&mut self, now: u64) -> Vec<Vec<u64>> {
        let mut hashes = Vec::new();
        let asked: usize = self.asked.iter().map(|request| request.hashes.len()).sum();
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
        let requests = hashes.chunks(MAX_KEYS);
        self.asked.extend(requests.clone().map(|hashes| KeyRequest {
            hashes: hashes.to_vec(),
            bytes: 0,
            since: now,
            heard: now,
        }));
        requests.map(|hashes| hashes.iter().map(|hash| hash.get()).collect()).collect()
    }

    /// Records keys that arrived ahead of their segments, in a response with `bytes` bytes of versions.
    fn keys_arrived(&mut self, hashes: &FxHashSet<KeyHash>, bytes: usize, now: u64) {
        for hash in hashes {
            self.wanted.remove(hash);
            self.left_out.remove(hash);
            self.pulled.insert(*hash);
        }
        for request in &mut self.asked {
            if request.hashes.extract_if(.., |hash| hashes.contains(hash)).count() > 0 {
                (request.bytes, request.heard) = (request.bytes + bytes, now);
            }
        }
        self.end_requests(|request| request.hashes.is_empty() || request.bytes >= MAX_ANSWERS);
    }

    /// Ends the matching requests and queues their outstanding keys again.
    fn end_requests(&mut self, is_over: impl Fn(&KeyRequest) -> bool) {
        let over = self.asked.extract_if(.., |request| is_over(request));
        self.unasked.extend(over.flat_map(|request| request.hashes));
    }

    pub(crate) fn has(&self, hash: KeyHash) -> bool {
        let segment = hash.segment(self.segments.len() as u16).index();
        let is_covered = self.segments.get(segment).is_some_and(|next| *next > u64::from(hash.digest()));
        is_covered && !self.left_out.contains(&hash) || self.pulled.contains(&hash)
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.left_out.is_empty() && self.segments.iter().all(|next| *next >= END)
    }

    // ---- donors ----

    /// Returns for how long there has been no donor.
    pub(crate) fn ticks_without_donor(&self, now: u64) -> u64 {
        if self.donor.is_none() { now.saturating_sub(self.heard) } else { 0 }
    }

    /// Drops the donor, because the peers have trimmed the headers after its cut.
    pub(crate) fn await_later_cut(&mut self, now: u64) {
        (self.gap, self.donor) = (Some(now), None);
    }

    /// Returns whether a later cut was requested in the last `ticks` ticks.
    pub(crate) fn awaits_later_cut(&self, now: u64, ticks: u64) -> bool {
        self.gap.is_some_and(|asked| now.saturating_sub(asked) < ticks)
    }

    /// Stops fetching from a peer. Returns whether it was the donor.
    pub(crate) fn lose(&mut self, peer: ReplicaId) -> bool {
        let was_donor = self.donor.take_if(|donor| *donor == peer).is_some();
        if !was_donor {
            self.lose_secondary(peer);
        }
        was_donor
    }

    pub(crate) fn is_secondary(&self, peer: ReplicaId) -> bool {
        self.secondaries.contains_key(&peer)
    }

    /// Asks a peer to act as a secondary donor, unless it is the donor.
    pub(crate) fn request_secondary(&self, cx: &mut Context, peer: ReplicaId) {
        if self.donor.is_some_and(|donor| donor != peer) {
            cx.send(peer, Handoff::AskSecondary { snapshot_index: self.snapshot_index });
        }
    }

    /// Handles a secondary donor's offer to serve the versions written up to `snapshot_index` from its cut at
    /// `instance`.
    pub(crate) fn add_secondary(&mut self, from: ReplicaId, snapshot_index: Instance, instance: Instance) -> bool {
        let is_near = (snapshot_index.get()..snapshot_index.get() + MAX_BEHIND).contains(&instance.get());
        let is_wanted = self.snapshot_index == snapshot_index
            && is_near
            && self.donor.is_some_and(|donor| donor != from)
            && self.secondaries.len() < MAX_SECONDARY_DONORS;
        if is_wanted {
            // Chunks requested from its previous cut will not arrive.
            self.lose_secondary(from);
            self.secondaries.insert(from, instance);
            tracing::info!(peer = %from, %instance, "secondary donor joined the hand-off");
        }
        is_wanted
    }

    /// Tells the donor and the secondary donors to release their cuts.
    pub(crate) fn release_donors(&self, cx: &mut Context) {
        for (donor, instance) in self.all_donors() {
            cx.send(donor, Handoff::Done { instance });
        }
    }

    /// Ends a complete hand-off, and returns its final report.
    pub(crate) fn finish(&self, cx: &mut Context) -> Option<HandoffReport> {
        self.release_donors(cx);
        let report = HandoffReport { is_done: true, ..self.report? };
        let ms = cx.options.tick.as_millis() as u64 * cx.now.saturating_sub(self.opened);
        tracing::info!(instance = %report.instance, ms, versions = report.versions, bytes = report.bytes, "hand-off complete");
        Some(report)
    }

    /// Returns the donor, then the secondary donors, each with the instance of its cut.
    fn all_donors(&self) -> Vec<(ReplicaId, Instance)> {
        let donor = self.donor.map(|donor| (donor, self.snapshot_index));
        let secondaries =
            self.secondaries.iter().map(|(secondary, instance)| (*secondary, *instance)).filter(|_| donor.is_some());
        donor.into_iter().chain(secondaries).collect()
    }

    /// Removes a secondary donor and forgets its chunks in flight.
    fn lose_secondary(&mut self, secondary: ReplicaId) {
        if self.secondaries.remove(&secondary).is_some() {
            self.in_flight.retain(|_, request| request.peer != secondary);
        }
    }

    /// Records that a message from `peer` is in flight, which postpones retries.
    pub(crate) fn on_long_message(&mut self, peer: ReplicaId, now: u64) {
        // The message may be unrelated, so a lost request is still retried eventually.
        let may_come =
            |request: &&mut ChunkRequest| request.peer == peer && now.saturating_sub(request.since) < LONG_TICKS;
        self.in_flight.values_mut().filter(may_come).for_each(|request| request.heard = now);
        if self.donor == Some(peer) {
            self.heard = now;
            let may_come = |request: &&mut KeyRequest| now.saturating_sub(request.since) < LONG_ANSWER_TICKS;
            self.asked.iter_mut().filter(may_come).for_each(|request| request.heard = now);
        }
    }

    /// Records the response to a chunk request, with `bytes` bytes of versions. A donor answers in order, so the
    /// requests behind this one are not late.
    fn chunk_arrived(&mut self, cx: &mut Context, segment: u16, bytes: usize) {
        let Some(ChunkRequest { peer, since, .. }) = self.in_flight.remove(&segment) else { return };
        let behind = self.in_flight.values_mut().filter(|request| request.peer == peer && request.since >= since);
        behind.for_each(|request| request.heard = cx.now);
        // Count a full chunk, because the next one may be full.
        let time = cx.elapsed();
        cx.peers.link(peer).on_response(bytes.max(cx.options.handoff.part), time);
    }

    /// Queues timed-out requests again, and drops the secondary donors that failed to answer.
    fn forget_late(&mut self, now: u64) {
        let late = |request: &ChunkRequest| now.saturating_sub(request.heard) >= RETRY_TICKS;
        let all_donors: Vec<ReplicaId> =
            self.in_flight.values().filter(|request| late(request)).map(|request| request.peer).collect();
        self.in_flight.retain(|_, request| !late(request));
        all_donors.into_iter().for_each(|peer| self.lose_secondary(peer));
        self.end_requests(|request| now.saturating_sub(request.heard) >= RETRY_TICKS);
    }

    // ---- requests ----

    /// Times out requests and the donor. The donor's silence is expected unless this replica `accepts_chunks`.
    pub(crate) fn tick(&mut self, cx: &mut Context, accepts_chunks: bool) {
        let now = cx.now;
        self.forget_late(now);
        if !accepts_chunks {
            self.heard = now;
        }
        if let Some(donor) = self.donor.take_if(|_| now.saturating_sub(self.heard) >= DONOR_SILENCE_TICKS) {
            tracing::warn!(%donor, "hand-off donor timed out; trying another replica");
        }
        // Send keep-alives during a long transfer or while the disk is full, so that donors keep their cuts pinned.
        if now.is_multiple_of(RETRY_TICKS) && (!accepts_chunks || !self.in_flight.is_empty()) {
            for (donor, instance) in self.all_donors() {
                cx.send(donor, Handoff::PullKeys { instance, hashes: Vec::new() });
            }
        }
    }

    /// Requests the keys that clients wait for, and some background chunks.
    pub(crate) fn pull(&mut self, cx: &mut Context, accepts_chunks: bool, has_answered: bool) {
        let (Some(donor), now) = (self.donor, cx.now) else { return };
        for hashes in self.next_to_ask(now) {
            cx.send(donor, Handoff::PullKeys { instance: self.snapshot_index, hashes });
        }
        // Background chunks would delay the first client requests, both here and on the donor.
        let may_begin = has_answered || now.saturating_sub(self.opened) >= FIRST_TICKS;
        if !may_begin || !accepts_chunks {
            return;
        }
        let mut room = |peer| {
            let window = cx.peers.link(peer).responses_in_window().clamp(self.window(now), MAX_CHUNKS);
            window.saturating_sub(self.in_flight.values().filter(|request| request.peer == peer).count())
        };
        let mut donors: Vec<_> = self.all_donors().into_iter().map(|(peer, cut)| (room(peer), peer, cut)).collect();
        for (number, next) in self.segments.iter().enumerate() {
            let segment = number as u16;
            if donors.iter().all(|(room, ..)| *room == 0) {
                break;
            }
            if *next >= END || self.in_flight.contains_key(&segment) {
                continue;
            }
            // Pick the least loaded replica, preferring the primary donor.
            let free = donors
                .iter_mut()
                .filter(|(room, peer, _)| *room > 0 && (*peer == donor || !self.primary_only.contains(&segment)));
            let Some((room, peer, instance)) = free.min_by_key(|(room, ..)| Reverse(*room)) else { continue };
            *room -= 1;
            self.in_flight.insert(segment, ChunkRequest { peer: *peer, since: now, heard: now });
            cx.send(
                *peer,
                Handoff::PullRange { instance: *instance, base: self.bases[number], segment, from: *next as u32 },
            );
        }
    }

    /// Returns how many chunks may be in flight per donor on a link without delay. Local clients may have to wait for
    /// all of them, so the window is one while clients are active. That lowers throughput, so it applies only for a
    /// limited time.
    fn window(&self, now: u64) -> usize {
        let is_asked = now.saturating_sub(self.served) < QUIET_TICKS;
        if is_asked && now.saturating_sub(self.opened) < NARROW_WINDOW_TICKS { 1 } else { 2 }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ActiveHandoff, Instance, KeyHash, LONG_ANSWER_TICKS, MAX_ANSWERS, NARROW_WINDOW_TICKS, QUIET_TICKS,
        RETRY_TICKS, ReplicaId,
    };

    /// Returns a hand-off that has requested keys 1 to 4.
    fn asking() -> ActiveHandoff {
        let mut handoff = ActiveHandoff::new(None, Instance::ZERO, Instance::ZERO, 2, 0);
        (1..=4).rev().for_each(|hash| handoff.want(KeyHash::from_raw(hash)));
        assert_eq!(handoff.next_to_ask(0), [[1, 2, 3, 4]]);
        handoff
    }

    fn answer(handoff: &mut ActiveHandoff, hash: u64, bytes: usize, now: u64) {
        handoff.keys_arrived(&[KeyHash::from_raw(hash)].into_iter().collect(), bytes, now);
    }

    #[test]
    fn rest_of_truncated_response_is_requested_immediately() {
        let mut handoff = asking();
        answer(&mut handoff, 1, MAX_ANSWERS - 1, 0);
        assert!(handoff.next_to_ask(0).is_empty());
        answer(&mut handoff, 2, 1, 0);
        assert_eq!(handoff.next_to_ask(0), [[3, 4]]);
    }

    #[test]
    fn window_shrinks_temporarily_for_active_clients() {
        let mut handoff = asking();
        assert_eq!([handoff.window(0), handoff.window(QUIET_TICKS)], [1, 2]);
        handoff.served = NARROW_WINDOW_TICKS - 1;
        assert_eq!([handoff.window(NARROW_WINDOW_TICKS - 1), handoff.window(NARROW_WINDOW_TICKS)], [1, 2]);
    }

    #[test]
    fn large_transfer_postpones_retry_up_to_limit() {
        let mut handoff = asking();
        handoff.donor = Some(ReplicaId::FIRST);
        let repeated = (0..1000).find(|now| {
            handoff.on_long_message(ReplicaId::FIRST, *now);
            handoff.forget_late(*now);
            !handoff.next_to_ask(*now).is_empty()
        });
        assert_eq!(repeated, Some(LONG_ANSWER_TICKS - 1 + RETRY_TICKS));
    }

    #[test]
    fn request_is_retried_only_after_responses_stop() {
        let mut handoff = asking();
        answer(&mut handoff, 1, 100, RETRY_TICKS - 1);
        handoff.forget_late(RETRY_TICKS);
        assert!(handoff.next_to_ask(RETRY_TICKS).is_empty());
        handoff.forget_late(2 * RETRY_TICKS);
        assert_eq!(handoff.next_to_ask(2 * RETRY_TICKS), [[2, 3, 4]]);
    }
}
