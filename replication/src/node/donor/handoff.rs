//! The donor side of a hand-off: pins a cut for a recovering replica and serves reads from it.
//!
//! A *version* is a key with its value, revision and expiry time. A *chunk* has the versions in a range of a segment
//! that are newer than the receiver's *base* instance. Requests for single keys are answered at once, because a client
//! is waiting. Segment chunks are read by a separate thread ([`chunk_reader`](super::chunk_reader)) or, without that
//! thread, one per cycle.
//!
//! `request_arrived` answers key requests, and queues those for a cut or a chunk. `serve` handles the queued ones in
//! each cycle. `recovery/handoff.rs` describes the protocol.

use super::Source;
use crate::cluster::metadata::fast_forward::FastForward;
use crate::constants::timeouts::{CUT_IDLE_TICKS, CUT_REQUEST_TICKS};
use crate::core::checkpoint::Checkpoints;
use crate::core::context::output::Channel;
use crate::core::peers::message::handoff::{CutOffer, Handoff, MAX_ANSWERS, MAX_CHUNKS, Versions, VersionsWriter};
use crate::core::{Core, SMALL_BACKLOG};
use crate::node::donor::chunk_reader::{ChunkQuery, ChunkReader, ChunkResult};
use crate::node::donor::throttle::RecoveryThrottle;
use crate::paxos::ReplicaId;
use skink_engine::engine::{PinnedCut, Pinning};
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Ticks that reading one chunk may take on a slow disk. The donor then stops its keep-alives, and the receiver
/// switches to another donor.
const READING_TICKS: u64 = 3000;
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
/// Maximum number of chunks being read at once. Kept low because a chunk is charged to the throttle only once read.
const MAX_BEGUN: usize = 2;

/// A peer's outstanding chunk request.
struct PendingChunk {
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
    chunks: VecDeque<PendingChunk>,
    /// The tick of the last request of any kind.
    heard: u64,
    /// The tick of the last request that was not just a keep-alive.
    taken: u64,
}

impl DonatedCut {
    fn new(cut: PinnedCut, now: u64) -> DonatedCut {
        DonatedCut { cut: Arc::new(cut), chunks: VecDeque::new(), heard: now, taken: now }
    }
}

/// A pending request for a cut: the requester's last executed instance, the lowest acceptable one, and its log end.
struct CutRequest {
    executed: Instance,
    at_least: Instance,
    log_end: Instance,
    since: u64,
}

/// The donor-side state.
#[derive(Default)]
pub(crate) struct HandoffDonor {
    cuts: BTreeMap<ReplicaId, DonatedCut>,
    cut_requests: BTreeMap<ReplicaId, CutRequest>,
    /// Whether corruption was found in data that was to be served.
    pub(crate) is_corrupt: bool,
    reader: Option<ChunkReader>,
    /// The peer for which the last chunk was started.
    last: Option<ReplicaId>,
}

impl HandoffDonor {
    /// Makes a separate thread read segment chunks from now on.
    pub(crate) fn set_reader(&mut self, reader: ChunkReader) {
        self.reader = Some(reader);
    }

    /// Handles a message from a recovering peer.
    pub(crate) fn request_arrived(
        &mut self,
        source: &mut Source<'_>,
        peer: ReplicaId,
        message: Handoff,
    ) -> Result<(), Fault> {
        let cx = &mut source.core.cx;
        let since = cx.now;
        match message {
            Handoff::Ask { executed, at_least, log_end } => {
                self.cuts.remove(&peer);
                self.cut_requests.insert(peer, CutRequest { executed, at_least, log_end, since });
            }
            Handoff::PullKeys { instance, hashes } => {
                if let Err(fault) = self.serve_keys(source, peer, instance, hashes) {
                    return self.on_fault(source, peer, fault);
                }
            }
            Handoff::PullRange { instance, base, segment, from }
                if usize::from(segment) < cx.engine.store().segment_count() =>
            {
                if let Some(answer) = self.pulled(peer, instance, base, segment, from, since) {
                    cx.send(peer, answer);
                }
            }
            Handoff::Done { instance } => self.done(peer, instance),
            _ => {}
        }
        Ok(())
    }

    /// Queues a peer's chunk request. Returns the message to send immediately, if any.
    fn pulled(
        &mut self,
        peer: ReplicaId,
        instance: Instance,
        base: Instance,
        segment: u16,
        from: u32,
        now: u64,
    ) -> Option<Handoff> {
        let donated = self.cuts.get_mut(&peer).filter(|donated| donated.cut.instance() == instance);
        let Some(donated) = donated else { return Some(Handoff::Refused) };
        (donated.heard, donated.taken) = (now, now);
        if let Some(part) = donated.chunks.iter().find(|part| (part.segment, part.from) == (segment, from)) {
            // A response without keys is a keep-alive.
            let sign = Handoff::Keys { instance, hashes: Vec::new(), versions: Versions::default() };
            return (now.saturating_sub(part.since) < READING_TICKS).then_some(sign);
        }
        if donated.chunks.len() < MAX_CHUNKS {
            donated.chunks.push_back(PendingChunk { base, segment, from, since: now, is_begun: false });
        }
        None
    }

    fn done(&mut self, peer: ReplicaId, instance: Instance) {
        if self.cuts.get(&peer).is_some_and(|donated| donated.cut.instance() == instance) {
            tracing::info!(%peer, "hand-off cut released by peer");
            self.cuts.remove(&peer);
        }
    }

    /// Returns the number of pinned cuts.
    #[cfg(test)]
    pub(crate) fn cuts(&self) -> usize {
        self.cuts.len()
    }

    /// Drops a peer's cut and its request for one.
    pub(crate) fn release(&mut self, peer: ReplicaId) {
        self.cuts.remove(&peer);
        self.cut_requests.remove(&peer);
    }

    /// Drops the cuts and requests of peers that have timed out.
    pub(crate) fn tick(&mut self, core: &Core) {
        let now = core.cx.now;
        self.cuts.retain(|_, donated| now.saturating_sub(donated.heard) < CUT_IDLE_TICKS);
        self.cut_requests.retain(|_, request| now.saturating_sub(request.since) < CUT_IDLE_TICKS);
        // On a full disk, also release the cuts of peers that fetch nothing. A cut pins old files, and the peer's own
        // disk may stay full for days.
        if now.is_multiple_of(CUT_IDLE_TICKS)
            && !self.cuts.is_empty()
            && (core.lacks_disk_space() || core.cx.engine.disk_space().is_disk_full())
        {
            self.cuts.retain(|_, donated| now.saturating_sub(donated.taken) < CUT_IDLE_TICKS);
        }
    }

    // ---- cuts ----

    /// Pins cuts for the peers that requested one, and serves chunks to those that have one.
    pub(crate) fn serve(&mut self, source: &mut Source<'_>) -> Result<(), Fault> {
        for (peer, request) in std::mem::take(&mut self.cut_requests) {
            match self.answer(source, peer, &request) {
                Some(answer) => source.core.cx.send(peer, answer),
                None => drop(self.cut_requests.insert(peer, request)),
            }
        }
        self.send_chunks(source)
    }

    /// Pins a cut for a peer, or refuses. Returns `None` if the request should wait a little.
    fn answer(&mut self, source: &Source<'_>, peer: ReplicaId, request: &CutRequest) -> Option<Handoff> {
        let (core, at_least, log_end) = (&*source.core, request.at_least, request.log_end);
        let (executed, start) = (core.executed(), core.configuration().start());
        let missing = executed.get().saturating_sub(request.executed.get());
        let is_complete =
            source.recovery.has_complete_state(core) && !core.lacks_initial_state() && !core.paxos().is_silent();
        // Versions alone cannot carry a peer across a membership change, so it must already be past that.
        if !is_complete || self.is_corrupt || start > request.executed.max(at_least) {
            return Some(Handoff::Refused);
        }
        // The weight counts the missed batches by their cost. Below `lag`, a replay is cheaper, but only a peer that
        // demands no particular instance (`at_least`) has that choice.
        let lag = core.cx.options.handoff.lag;
        let weight = core.paxos().weight_after(request.executed, lag.min(missing as usize));
        let work = core.execution.recent_work.weight_after(request.executed);
        if weight.is_some_and(|weight| weight + work < lag) && at_least == Instance::ZERO {
            // A replica that is itself recovering does not yet know how much was missed.
            return Some(if source.recovery.is_recovering() { Handoff::Refused } else { Handoff::SmallLag });
        }
        let may_fast_forward = may_fast_forward(core, source.checkpoints, peer, log_end);
        // A newly added replica needs a fast-forward, and the peers may not have reported their configuration switch
        // yet.
        let is_added = request.executed < at_least && at_least == start;
        let can_donate = can_donate(core, at_least);
        if (!can_donate || is_added && !may_fast_forward)
            && core.cx.now.saturating_sub(request.since) < CUT_REQUEST_TICKS
        {
            return None;
        }
        if !can_donate {
            let waiting = core.execution.backlog().len();
            tracing::info!(%peer, missing, waiting, "refused hand-off: this replica is not up to date");
            return Some(Handoff::Refused);
        }
        let time_ms = core.execution.progress().time_ms;
        let cut = core.cx.engine.store().pin_for(Pinning::Recovery, executed, time_ms);
        self.cuts.insert(peer, DonatedCut::new(cut, core.cx.now));
        tracing::info!(%peer, instance = %executed, missing, "serving hand-off to a recovering replica");
        let (record, settings) = (Box::new(record_of_cut(core)), core.cx.engine.store().settings());
        Some(Handoff::Pinned(CutOffer { record, may_fast_forward, settings }))
    }

    /// Handles a fault while serving a peer. After corruption, the peer is redirected to another donor, and this
    /// replica repairs the segment. Other faults are propagated.
    fn on_fault(&mut self, source: &mut Source<'_>, peer: ReplicaId, fault: Fault) -> Result<(), Fault> {
        let Fault::Corrupt { .. } = fault else { return Err(fault) };
        tracing::error!(%peer, %fault, "cannot serve hand-off: the local state is corrupt");
        self.release(peer);
        self.is_corrupt = true;
        source.core.cx.send(peer, Handoff::Refused);
        source.health.corruption.on_found(source.core, fault);
        Ok(())
    }

    // ---- keys and chunks ----

    /// Returns the number of chunks in flight on the reader thread.
    pub(crate) fn chunks_in_flight(&self) -> usize {
        self.reader.as_ref().map_or(0, ChunkReader::in_flight)
    }

    /// Returns whether a chunk is ready to be started.
    pub(crate) fn has_work(&self, throttle: &RecoveryThrottle) -> bool {
        self.may_begin_chunk(throttle)
            && self.cuts.values().any(|donated| donated.chunks.iter().any(|part| !part.is_begun))
    }

    fn may_begin_chunk(&self, throttle: &RecoveryThrottle) -> bool {
        throttle.has_capacity() && self.chunks_in_flight() < MAX_BEGUN
    }

    /// Starts chunks before the WAL write if there is a reader thread, so that the two overlap.
    pub(crate) fn serve_before_write(&mut self, source: &mut Source<'_>) -> Result<(), Fault> {
        if self.reader.is_some() { self.send_chunks(source) } else { Ok(()) }
    }

    /// Returns the peers with a pinned cut, in round-robin order.
    fn in_turn(&self) -> Vec<ReplicaId> {
        let mut peers: Vec<ReplicaId> = self.cuts.keys().copied().collect();
        peers.sort_by_key(|peer| Some(*peer) <= self.last);
        peers
    }

    /// Starts the next chunk that a peer has requested, with a size of about `bytes` bytes.
    fn begin_chunk(&mut self, peer: ReplicaId, bytes: usize) -> Option<ChunkQuery> {
        let DonatedCut { cut, chunks, .. } = self.cuts.get_mut(&peer)?;
        let PendingChunk { base, segment, from, is_begun, .. } = chunks.iter_mut().find(|part| !part.is_begun)?;
        (*is_begun, self.last) = (true, Some(peer));
        Some(ChunkQuery { peer, cut: Arc::clone(cut), base: *base, segment: *segment, from: *from, bytes })
    }

    /// Sends the chunks that have been read, and starts the next one for each peer.
    fn send_chunks(&mut self, source: &mut Source<'_>) -> Result<(), Fault> {
        while let Some((asked, answer)) = self.reader.as_mut().and_then(ChunkReader::take) {
            self.send_chunk(source, &asked, answer)?;
        }
        for peer in self.in_turn() {
            let bytes = source.throttle.chunk_len(source.core.cx.options.handoff.part);
            if self.may_begin_chunk(source.throttle)
                && let Some(asked) = self.begin_chunk(peer, bytes)
                && !self.reader.as_mut().is_some_and(|reader| reader.begin(&asked))
            {
                self.send_chunk(source, &asked, asked.read())?;
            }
        }
        Ok(())
    }

    /// Charges the throttle for a chunk that has been read, and sends it. If a newer state has replaced the cut, the
    /// cut is dropped instead, so that the peer's next request is refused.
    fn send_chunk(
        &mut self,
        source: &mut Source<'_>,
        asked: &ChunkQuery,
        answer: Result<ChunkResult, Fault>,
    ) -> Result<(), Fault> {
        let (peer, instance) = (asked.peer, asked.cut.instance());
        let answer = match answer {
            Ok(answer) => Some(answer),
            Err(Fault::Superseded(_)) => None,
            Err(fault) => return self.on_fault(source, peer, fault),
        };
        if let Some(ChunkResult { part, removals, examined }) = &answer {
            // The bytes that one examined key counts for.
            let look = (source.core.cx.options.handoff.part / KEYS_PER_CHUNK).max(size_of::<u64>());
            let removed: usize = removals.iter().flat_map(|removals| &removals.removed).map(|key| key.name.len()).sum();
            source.throttle.charge(part.versions.len() + removed + examined * look);
        }
        // The peer may have disconnected, or received another cut, while the chunk was read.
        let Some(donated) = self.cuts.get_mut(&peer).filter(|donated| Arc::ptr_eq(&donated.cut, &asked.cut)) else {
            return Ok(());
        };
        donated.chunks.retain(|part| (part.segment, part.from) != (asked.segment, asked.from));
        let Some(ChunkResult { part, removals, .. }) = answer else {
            self.cuts.remove(&peer);
            return Ok(());
        };
        let message = match removals {
            Some(removals) => Handoff::Changes { instance, part, removals },
            None => Handoff::Range { instance, part },
        };
        source.core.cx.send_on(Channel::Payload, peer, &message.into());
        Ok(())
    }

    /// Serves the versions of keys that the peer's clients wait for.
    fn serve_keys(
        &mut self,
        source: &mut Source<'_>,
        peer: ReplicaId,
        instance: Instance,
        hashes: Vec<u64>,
    ) -> Result<(), Fault> {
        let cx = &mut source.core.cx;
        let Some(donated) = self.cuts.get_mut(&peer).filter(|donated| donated.cut.instance() == instance) else {
            cx.send(peer, Handoff::Refused);
            return Ok(());
        };
        if hashes.len() > MAX_HASHES {
            return Ok(());
        }
        donated.heard = cx.now;
        if !hashes.is_empty() {
            donated.taken = cx.now;
        }
        let (mut answers, mut bytes) = (vec![(Vec::new(), VersionsWriter::default())], 0);
        for hash in hashes {
            let Some((answered, versions)) = answers.last_mut().filter(|_| bytes < MAX_ANSWERS) else { break };
            let before = versions.len();
            match donated.cut.versions_with(KeyHash::from_raw(hash), &mut |_, version| versions.add(&version)) {
                Err(Fault::Superseded(_)) => {
                    self.cuts.remove(&peer);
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
                source.throttle.charge(versions.len());
            }
            cx.send_on(channel, peer, &Handoff::Keys { instance, hashes, versions }.into());
        }
        Ok(())
    }
}

/// Returns whether the local state is up to date and reflects a log prefix, as it does most of the time. A replica
/// that has just started does not yet know what it missed.
fn can_donate(core: &Core, at_least: Instance) -> bool {
    let is_caught_up = core.statuses().has_met_leader() && core.lag() <= SMALL_BACKLOG;
    is_caught_up
        && core.execution.is_in_order()
        && core.execution.backlog().len() < core.cx.options.out_of_order_lag
        && core.executed() >= at_least
}

/// Returns whether `peer` may fast-forward: continue its log after the local state before it has received that state. A
/// quorum that excludes the peer must have everything up to `log_end`; later entries were decided without the peer.
pub(crate) fn may_fast_forward(core: &Core, checkpoints: &Checkpoints, peer: ReplicaId, log_end: Instance) -> bool {
    let (configuration, progress) = (core.configuration(), core.execution.progress());
    let others = configuration.members().iter().filter(|member| **member != peer && **member != core.cx.id);
    // A replica stuck at the same position may be about to fast-forward too, whatever it last reported, and each would
    // rely on the other.
    let upto = if progress.instance > log_end { log_end.next() } else { log_end };
    let complete = usize::from(checkpoints.has_saved_all(&core.cx))
        + others.filter(|member| core.statuses().has_all(**member, upto)).count();
    complete >= configuration.majority()
}

/// Returns the local consensus and execution state.
pub(crate) fn record_of_cut(core: &Core) -> FastForward {
    let progress = core.execution.progress();
    FastForward {
        instance: progress.instance,
        time_ms: progress.time_ms,
        proxies: progress.ids.to_manifest(),
        ordering: core.ordering_metadata().encode(),
    }
}
