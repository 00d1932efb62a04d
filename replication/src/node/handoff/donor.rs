//! The donor side of a hand-off: pins a cut for a recovering replica and serves reads from it.
//!
//! Requests for single keys are answered at once, because a client is waiting. Segment chunks are read by a separate
//! thread ([`chunk_reader`](super::chunk_reader)) or, without that thread, one per cycle.

use super::chunk_reader::{Answer, Asked, ChunkReader};
use super::message::{Handoff, Versions, VersionsWriter};
use super::{Channel, MAX_ANSWERS, Node};
use crate::paxos::ReplicaId;
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Ticks without a request after which a cut is released.
const TIMEOUT: u64 = 500;
/// Ticks that reading one chunk may take on a slow disk. The donor then stops its keep-alives, and the receiver
/// switches to another donor.
const READING_TICKS: u64 = 3000;
/// Ticks for which a request may wait for the donor to clear its own backlog.
const CUT_REQUEST_TICKS: u64 = 15;
/// Examining this many keys, at both ends, is charged as a full chunk: it takes about as long, although only hashes are
/// sent.
const KEYS_PER_CHUNK: usize = 128;
/// Maximum number of hashes in one request.
const MAX_HASHES: usize = 4096;
/// Responses up to this size in bytes use the control channel, so they do not queue behind chunks.
const SMALL_ANSWER: usize = 128 << 10;
/// A response is split after the key that brings it to this size in bytes. Even with the largest value it then fits in
/// one message.
const LARGE_ANSWER: usize = 512 << 10;
/// Maximum number of outstanding chunk requests per peer.
const MAX_CHUNKS: usize = 64;
/// Maximum number of chunks being read at once. Kept low because a chunk is charged to the throttle only once read.
const MAX_BEGUN: usize = 2;

/// A peer's outstanding chunk request.
struct Awaited {
    base: Instance,
    segment: u16,
    from: u32,
    /// The tick of the first request.
    since: u64,
    is_begun: bool,
}

/// A cut that is pinned for a peer.
struct DonatedCut {
    cut: Arc<PinnedCut>,
    /// Only versions written up to this instance are served. On a secondary donor this is the primary donor's cut,
    /// which may be older.
    snapshot_index: Instance,
    parts: VecDeque<Awaited>,
    heard: u64,
    /// The tick of the last request that was not just a keep-alive.
    taken: u64,
}

impl DonatedCut {
    fn new(cut: PinnedCut, snapshot_index: Instance, now: u64) -> DonatedCut {
        DonatedCut { cut: Arc::new(cut), snapshot_index, parts: VecDeque::new(), heard: now, taken: now }
    }
}

/// A pending request for a cut: the requester's last executed instance, the lowest acceptable one, and its log end.
pub(super) struct CutRequest {
    pub(super) executed: Instance,
    pub(super) at_least: Instance,
    pub(super) log_end: Instance,
    pub(super) since: u64,
    /// Whether the request is for a secondary donor. The requester then does not wait for an answer.
    pub(super) is_help: bool,
}

/// The donor-side state.
#[derive(Default)]
pub(in crate::node) struct Donor {
    given: BTreeMap<ReplicaId, DonatedCut>,
    cut_requests: BTreeMap<ReplicaId, CutRequest>,
    /// Whether corruption was found in data that was to be served.
    is_damaged: bool,
    reader: Option<ChunkReader>,
    /// The peer for which the last chunk was started.
    last: Option<ReplicaId>,
}

impl Donor {
    pub(super) fn asked(&mut self, peer: ReplicaId, cut_request: CutRequest) {
        self.given.remove(&peer);
        self.cut_requests.insert(peer, cut_request);
    }

    /// Queues a peer's chunk request. Returns the message to send immediately, if any.
    pub(super) fn pulled(
        &mut self,
        peer: ReplicaId,
        instance: Instance,
        base: Instance,
        segment: u16,
        from: u32,
        now: u64,
    ) -> Option<Handoff> {
        let given = self.given.get_mut(&peer).filter(|given| given.cut.instance() == instance);
        let Some(given) = given else { return Some(Handoff::Refused) };
        (given.heard, given.taken) = (now, now);
        if let Some(part) = given.parts.iter().find(|part| (part.segment, part.from) == (segment, from)) {
            // A response without keys is a keep-alive.
            let sign = Handoff::Keys { instance, hashes: Vec::new(), versions: Versions::default() };
            return (now.saturating_sub(part.since) < READING_TICKS).then_some(sign);
        }
        if given.parts.len() < MAX_CHUNKS {
            given.parts.push_back(Awaited { base, segment, from, since: now, is_begun: false });
        }
        None
    }

    /// Returns the peers with a pinned cut, in round-robin order.
    fn in_turn(&self) -> Vec<ReplicaId> {
        let mut peers: Vec<ReplicaId> = self.given.keys().copied().collect();
        peers.sort_by_key(|peer| Some(*peer) <= self.last);
        peers
    }

    /// Starts the next chunk that a peer has requested, with a size of about `bytes` bytes.
    fn begin_chunk(&mut self, peer: ReplicaId, bytes: usize) -> Option<Asked> {
        let DonatedCut { cut, snapshot_index, parts, .. } = self.given.get_mut(&peer)?;
        let Awaited { base, segment, from, is_begun, .. } = parts.iter_mut().find(|part| !part.is_begun)?;
        (*is_begun, self.last) = (true, Some(peer));
        Some(Asked {
            peer,
            cut: Arc::clone(cut),
            base: *base,
            snapshot_index: *snapshot_index,
            segment: *segment,
            from: *from,
            bytes,
        })
    }

    pub(super) fn done(&mut self, peer: ReplicaId, instance: Instance) {
        if self.given.get(&peer).is_some_and(|given| given.cut.instance() == instance) {
            tracing::info!(%peer, "hand-off cut released by peer");
            self.given.remove(&peer);
        }
    }

    pub(in crate::node) fn let_go(&mut self, peer: ReplicaId) {
        self.given.remove(&peer);
        self.cut_requests.remove(&peer);
    }

    /// Returns the number of pinned cuts.
    #[cfg(test)]
    pub(in crate::node) fn cuts(&self) -> usize {
        self.given.len()
    }

    /// Drops the cuts and requests of peers that have timed out.
    pub(super) fn tick(&mut self, now: u64) {
        self.given.retain(|_, given| now.saturating_sub(given.heard) < TIMEOUT);
        self.cut_requests.retain(|_, cut_request| now.saturating_sub(cut_request.since) < TIMEOUT);
    }
}

impl Node {
    /// Returns whether the local state is complete, so that this replica may act as donor (R3).
    fn may_donate(&self) -> bool {
        let has_all = !self.handoffs.is_open() && !self.transfers.is_receiving() && !self.lacks_start();
        has_all && !self.needs_backup() && !self.protocol.is_silent() && !self.handoffs.donor.is_damaged
    }

    /// On a full disk, releases the cuts of peers that fetch nothing. A cut pins old files, and the peer's own disk may
    /// stay full for days.
    pub(super) fn release_for_disk_space(&mut self) {
        let now = self.now;
        if !now.is_multiple_of(TIMEOUT) || self.handoffs.donor.given.is_empty() {
            return;
        }
        if self.lacks_disk_space() || self.engine.is_disk_full() {
            self.handoffs.donor.given.retain(|_, given| now.saturating_sub(given.taken) < TIMEOUT);
        }
    }

    /// Returns whether the local state is up to date and reflects a log prefix, as it does most of the time. A replica
    /// that has just started does not yet know what it missed.
    fn can_donate(&self, at_least: Instance) -> bool {
        self.is_nearly_caught_up()
            && self.execution.is_in_order()
            && self.execution.delivered.len() < self.options.out_of_order_lag
            && self.executed() >= at_least
    }

    /// Pins cuts for the peers that requested one, and serves chunks to those that have one.
    pub(in crate::node) fn give(&mut self) -> Result<(), Fault> {
        let cut_requests = std::mem::take(&mut self.handoffs.donor.cut_requests);
        for (peer, cut_request) in cut_requests {
            let executed = self.executed();
            let missing = executed.get().saturating_sub(cut_request.executed.get());
            let is_again = cut_request.at_least > Instance::ZERO;
            // Versions alone cannot carry a peer across a membership change, so it must already be past that.
            let is_of_one_configuration =
                self.configuration().start() <= cut_request.executed.max(cut_request.at_least);
            if !self.may_donate() || !is_of_one_configuration {
                self.refuse(peer, &cut_request);
                continue;
            }
            if missing < self.options.handoff.lag as u64 && !is_again {
                // A replica that is itself recovering does not yet know how much was missed.
                let answer = if self.is_recovering() { Handoff::Refused } else { Handoff::Little };
                self.hand(peer, Channel::Control, answer);
                continue;
            }
            // A newly added replica needs a fast-forward, and the peers may not have reported their configuration
            // switch yet.
            let is_added =
                cut_request.executed < cut_request.at_least && cut_request.at_least == self.configuration().start();
            let is_early = !self.can_donate(cut_request.at_least)
                || is_added && self.fast_forward_for(peer, cut_request.log_end).is_none();
            if is_early && self.now.saturating_sub(cut_request.since) < CUT_REQUEST_TICKS {
                self.handoffs.donor.cut_requests.insert(peer, cut_request);
                continue;
            }
            if !self.can_donate(cut_request.at_least) {
                let waiting = self.execution.delivered.len();
                tracing::info!(%peer, missing, waiting, "refused hand-off: this replica is not up to date");
                self.refuse(peer, &cut_request);
                continue;
            }
            let cut = self.engine.pin_lasting(executed, self.time_ms());
            let snapshot_index = if cut_request.is_help { cut_request.at_least } else { executed };
            self.handoffs.donor.given.insert(peer, DonatedCut::new(cut, snapshot_index, self.now));
            if cut_request.is_help {
                self.hand(peer, Channel::Control, Handoff::Helps { snapshot_index, instance: executed });
                continue;
            }
            tracing::info!(%peer, instance = %executed, missing, "serving hand-off to a recovering replica");
            let fast_forward = self.fast_forward_for(peer, cut_request.log_end).map(Box::new);
            self.hand(
                peer,
                Channel::Control,
                Handoff::Pinned { instance: executed, time_ms: self.time_ms(), fast_forward },
            );
        }
        self.send_chunks()
    }

    /// Handles corruption found while serving a peer, which is redirected to another donor. This replica stops once the
    /// cluster can do without it.
    fn on_corruption_while_serving(&mut self, peer: ReplicaId, result: Result<(), Fault>) -> Result<(), Fault> {
        let Err(fault @ Fault::Corrupt { .. }) = result else { return result };
        tracing::error!(%peer, %fault, "cannot serve hand-off: the local state is corrupt");
        self.handoffs.donor.let_go(peer);
        self.handoffs.donor.is_damaged = true;
        self.hand(peer, Channel::Control, Handoff::Refused);
        self.on_corruption(fault);
        Ok(())
    }

    fn refuse(&mut self, peer: ReplicaId, cut_request: &CutRequest) {
        if !cut_request.is_help {
            self.hand(peer, Channel::Control, Handoff::Refused);
        }
    }

    /// Makes a separate thread read segment chunks from now on.
    pub(crate) fn set_chunk_reader(&mut self, reader: ChunkReader) {
        self.handoffs.donor.reader = Some(reader);
    }

    /// Returns the number of chunks in flight on the reader thread.
    pub(in crate::node) fn chunks_in_flight(&self) -> usize {
        self.handoffs.donor.reader.as_ref().map_or(0, ChunkReader::in_flight)
    }

    /// Returns whether a chunk is ready to be started.
    pub(in crate::node) fn gives(&self) -> bool {
        let is_asked = |given: &DonatedCut| given.parts.iter().any(|part| !part.is_begun);
        self.may_begin_chunk() && self.handoffs.donor.given.values().any(is_asked)
    }

    fn may_begin_chunk(&self) -> bool {
        self.recovery_throttle.has_room() && self.chunks_in_flight() < MAX_BEGUN
    }

    /// Starts chunks before the WAL write if there is a reader thread, so that the two overlap.
    pub(in crate::node) fn give_before_write(&mut self) -> Result<(), Fault> {
        if self.handoffs.donor.reader.is_some() { self.send_chunks() } else { Ok(()) }
    }

    /// Sends the chunks that have been read, and starts the next one for each peer.
    fn send_chunks(&mut self) -> Result<(), Fault> {
        while let Some((asked, part)) = self.handoffs.donor.reader.as_mut().and_then(ChunkReader::take) {
            self.send_chunk(&asked, part)?;
        }
        for peer in self.handoffs.donor.in_turn() {
            let bytes = self.recovery_throttle.chunk_len(self.options.handoff.part);
            let next = self.may_begin_chunk().then(|| self.handoffs.donor.begin_chunk(peer, bytes));
            let Some(asked) = next.flatten() else { continue };
            if !self.handoffs.donor.reader.as_mut().is_some_and(|reader| reader.begin(&asked)) {
                self.send_chunk(&asked, asked.read())?;
            }
        }
        Ok(())
    }

    fn send_chunk(&mut self, asked: &Asked, answer: Result<Answer, Fault>) -> Result<(), Fault> {
        let (peer, instance) = (asked.peer, asked.cut.instance());
        let answer = match answer {
            Ok(answer) => Some(answer),
            // The state that the cut belongs to has been replaced.
            Err(Fault::Refused(_)) => None,
            Err(fault) => return self.on_corruption_while_serving(peer, Err(fault)),
        };
        if let Some(Answer { part, removals, looks }) =
            answer.as_ref().filter(|it| it.part.to > u64::from(it.part.from))
        {
            let look = (self.options.handoff.part / KEYS_PER_CHUNK).max(size_of::<u64>());
            let removed: usize = removals.iter().flat_map(|removals| &removals.removed).map(|key| key.len()).sum();
            let bytes = part.versions.len() + removed + looks * look;
            self.recovery_throttle.give(bytes);
        }
        // The peer may have disconnected, or received another cut, while the chunk was read.
        let given = self.handoffs.donor.given.get_mut(&peer);
        let Some(given) = given.filter(|given| Arc::ptr_eq(&given.cut, &asked.cut)) else { return Ok(()) };
        given.parts.retain(|part| (part.segment, part.from) != (asked.segment, asked.from));
        let Some(Answer { part, removals, .. }) = answer else {
            self.handoffs.donor.given.remove(&peer);
            return Ok(());
        };
        let channel = if part.to > u64::from(part.from) { Channel::Payload } else { Channel::Control };
        let handoff = match removals {
            Some(removals) => Handoff::Changes { instance, part, removals },
            None => Handoff::Range { instance, part },
        };
        self.hand(peer, channel, handoff);
        Ok(())
    }

    /// Serves the versions of keys that the peer's clients wait for.
    pub(super) fn serve_keys(&mut self, peer: ReplicaId, instance: Instance, hashes: Vec<u64>) -> Result<(), Fault> {
        let result = self.serve_versions(peer, instance, hashes);
        self.on_corruption_while_serving(peer, result)
    }

    fn serve_versions(&mut self, peer: ReplicaId, instance: Instance, hashes: Vec<u64>) -> Result<(), Fault> {
        let now = self.now;
        let given = self.handoffs.donor.given.get_mut(&peer);
        let Some(given) = given.filter(|given| given.cut.instance() == instance) else {
            self.hand(peer, Channel::Control, Handoff::Refused);
            return Ok(());
        };
        if hashes.len() > MAX_HASHES {
            return Ok(());
        }
        given.heard = now;
        if !hashes.is_empty() {
            given.taken = now;
        }
        let (mut answers, mut bytes) = (vec![(Vec::new(), VersionsWriter::default())], 0);
        for hash in hashes {
            let Some((answered, versions)) = answers.last_mut().filter(|_| bytes < MAX_ANSWERS) else { break };
            let before = versions.len();
            match given.cut.versions_with(KeyHash::from_raw(hash), &mut |_, version| versions.add(&version)) {
                Err(Fault::Refused(_)) => {
                    self.handoffs.donor.given.remove(&peer);
                    return Ok(());
                }
                result => result?,
            }
            answered.push(hash);
            bytes += versions.len() - before;
            if versions.len() >= LARGE_ANSWER {
                answers.push(Default::default());
            }
        }
        for (hashes, versions) in answers.into_iter().filter(|(hashes, _)| !hashes.is_empty()) {
            let versions = versions.finish();
            let channel = if versions.len() <= SMALL_ANSWER { Channel::Control } else { Channel::Payload };
            if channel == Channel::Payload {
                self.recovery_throttle.give(versions.len());
            }
            self.hand(peer, channel, Handoff::Keys { instance, hashes, versions });
        }
        Ok(())
    }
}
