//! Ordering: turns batches into a replicated log. It joins Paxos, which has no I/O, to the WAL and the peers.
//!
//! ```text
//! local batch --> payload to all peers, header to the leader --> leader's queue --> Paxos --> WAL --> delivered
//! ```
//!
//! This layer knows nothing about execution or recovery. Where recovery must hold proposals back, the caller passes a
//! [`ProposalGate`](proposals::ProposalGate).
//!
//! Besides the queries about the leader and the quorum, this file stores, fetches and reads payloads. A *frame* is a
//! record of the WAL. A *read index* is the leader's answer to a read, which it gives only with a quorum.

pub(crate) mod batches;
pub(crate) mod divergence;
pub(crate) mod payloads;
pub(crate) mod proposal_queue;
pub(crate) mod proposals;
pub(crate) mod rollback_detection;
mod sessions;
pub(crate) mod start;
mod start_check;
pub(crate) mod wal;

use crate::batch::{BatchEncoder, LocalCommand, Refusal};
use crate::core::context::Context;
use crate::core::context::output::Output;
use crate::core::peers::message::PeerMessage;
use crate::core::peers::{Peers, SessionInfo};
use crate::paxos::{
    Ballot, CheckpointMetadata, Configuration, Event, Leadership, Protocol, ReadId, ReplicaId, Request, Start,
};
use crate::types::header::{BatchId, Header};
use batches::OwnBatches;
use bytes::Bytes;
use divergence::DivergenceDetector;
use payloads::Payloads;
use proposal_queue::ProposalQueue;
use sessions::HeldSession;
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::{BodyReader, CompletedWrite, LogFiles};
use start::DeferredScan;
use start_check::StartCheck;
use std::collections::BTreeMap;
use std::time::Duration;
use wal::Wal;

/// Ticks between two probes for whether a quorum is responding again.
const QUORUM_PROBE_TICKS: u64 = 50;
/// Ticks after a session opens during which batches that predate it may still be ordered.
const NEW_SESSION: u64 = 5;

/// The replicated log of a node.
pub(crate) struct Ordering {
    id: ReplicaId,
    pub(crate) paxos: Protocol,
    pub(crate) wal: Wal,
    pub(crate) payloads: Payloads,
    pub(crate) batches: OwnBatches,
    pub(crate) divergence: DivergenceDetector,
    pub(crate) starts: StartCheck,
    queue: ProposalQueue,
    encoder: BatchEncoder,
    /// The ballot in which all unanswered batches were proposed. A change of ballot may lose those proposals.
    proposed_in: Ballot,
    /// Set after a request timed out: new requests are rejected at once until this read gets its read index.
    quorum_probe: Option<ReadId>,
    /// Present while only the tail of the WAL has been read.
    deferred_scan: Option<DeferredScan>,
    /// Sessions that are hidden from Paxos while a fast-forward is possible, or until a quorum has accepted this start.
    held_sessions: BTreeMap<ReplicaId, HeldSession>,
}
impl Ordering {
    // ---- leadership and quorum ----

    /// Returns the configuration in effect on this replica.
    pub(crate) fn configuration(&self) -> &Configuration {
        self.paxos.configuration()
    }

    /// Returns whether this replica has been removed from the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        !self.paxos.is_member()
    }

    pub(crate) fn leads(&self) -> bool {
        self.paxos.leadership() == Leadership::Leads
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        match self.paxos.leadership() {
            Leadership::Leads => Some(self.id),
            Leadership::Follows(leader) => Some(leader),
            Leadership::Prepares | Leadership::Unknown => None,
        }
    }

    pub(crate) fn reaches_majority(&self, peers: &Peers) -> bool {
        let configuration = self.configuration();
        configuration.members().iter().filter(|member| self.reaches(peers, **member)).count()
            >= configuration.majority()
    }

    pub(crate) fn reaches_leader(&self, peers: &Peers) -> bool {
        self.leader().is_some_and(|leader| self.reaches(peers, leader))
    }

    /// Returns whether both a quorum and a leader are reachable.
    pub(crate) fn can_commit(&self, peers: &Peers) -> bool {
        self.reaches_majority(peers) && self.reaches_leader(peers)
    }

    /// Returns whether a member is reachable and can vote. One that was removed or lost its disk does not count.
    fn reaches(&self, peers: &Peers, member: ReplicaId) -> bool {
        member == self.id || peers.session(member).is_some() && peers.statuses.has_vote(member)
    }

    /// Returns the number of members with a lower id. They go first when replicas stagger an action.
    pub(crate) fn members_before(&self) -> u64 {
        self.configuration().members().iter().filter(|member| **member < self.id).count() as u64
    }

    /// Returns why requests are currently rejected, if they are.
    pub(crate) fn refusal(&self, peers: &Peers) -> Option<Refusal> {
        let reason = if self.is_removed() {
            self.removed_text()
        } else if self.is_down() {
            let what = match self.reaches_majority(peers) && !self.reaches_leader(peers) {
                true => "no leader can be reached from this replica",
                false => "no majority of the replicas can be reached",
            };
            format!("{what}; the request was not executed, try again later")
        } else if self.is_new() {
            "this replica is new or lost its disk, and has not received the state yet; use another replica, or try \
             again later"
                .into()
        } else {
            return None;
        };
        Some(Refusal::NoMajority(reason))
    }

    pub(crate) fn removed_text(&self) -> String {
        format!("replica {} was removed from the cluster: use another replica", self.id)
    }

    /// Returns whether this replica started with an empty disk and has not received the state yet.
    pub(crate) fn is_new(&self) -> bool {
        self.batches.incarnation().is_none()
    }

    /// Returns whether requests are rejected because no quorum responds.
    pub(crate) fn is_down(&self) -> bool {
        self.quorum_probe.is_some()
    }

    /// Returns the read that tests whether a quorum responds again.
    pub(crate) fn quorum_probe(&self) -> Option<ReadId> {
        self.quorum_probe
    }

    /// Rejects requests until the read `probe` gets its read index.
    pub(crate) fn mark_down(&mut self, probe: ReadId) {
        self.quorum_probe = Some(probe);
        self.paxos.handle(Event::ReadArrived { read: probe });
    }

    pub(crate) fn mark_up(&mut self) {
        self.quorum_probe = None;
    }

    /// Advances Paxos and the WAL by one tick. `needs_frame` asks for a frame even if nothing new is decided.
    pub(crate) fn tick(&mut self, now: u64, needs_frame: impl FnOnce(&Ordering) -> bool) -> Result<(), Fault> {
        self.paxos.handle(Event::Tick);
        self.wal.tick()?;
        let is_frame_due = self.paxos.is_decided_unwritten() || needs_frame(self);
        if self.wal.is_idle() && is_frame_due && self.wal.has_space_for_frame()? {
            self.paxos.write_decided();
        }
        // Repeat the probe, because too many other reads may have been pending the first time.
        if let Some(read) = self.quorum_probe.filter(|_| now.is_multiple_of(QUORUM_PROBE_TICKS)) {
            self.paxos.handle(Event::ReadArrived { read });
        }
        Ok(())
    }

    /// Replaces Paxos by an instance for a later configuration, in the same WAL (rule 15).
    pub(crate) fn switch_configuration(
        &mut self,
        cx: &mut Context,
        next: Configuration,
        checkpoint: Option<CheckpointMetadata>,
    ) {
        let incarnation = cx.incarnation;
        let start = if self.paxos.is_silent() { Start::Lost { incarnation } } else { Start::Known { incarnation } };
        let members: Vec<String> = next.members().iter().map(ToString::to_string).collect();
        tracing::info!(configuration = next.id(), members = members.join(", "), "membership changed");
        for gone in self.configuration().members().iter().filter(|member| !next.has_member(**member)) {
            // Its messages are ignored from now on, and it may be added again later.
            cx.peers.statuses.lost(*gone);
        }
        self.payloads.earlier.extend(self.paxos.take_payloads());
        let state = self.paxos.successor(next, checkpoint);
        self.paxos = Protocol::start(self.id, start, state, cx.options.order);
        cx.emit(Output::MembersChanged(self.configuration().clone()));
        cx.peers.note_switch(self.configuration().id());
        self.queue.clear();
        // Ballots of different configurations cannot be compared.
        self.proposed_in = Ballot::NONE;
        for (peer, SessionInfo { number: session, incarnation, .. }) in cx.peers.sessions() {
            self.paxos.handle(Event::Connected { peer, session, incarnation });
        }
        cx.wake();
    }

    // ---- the WAL ----

    /// Takes the outcome of a WAL write, and tells Paxos what has become durable.
    pub(crate) fn write_completed(&mut self, write: CompletedWrite, duration: Duration) -> Result<(), Fault> {
        if let Some(cycle) = self.wal.complete(write, duration)? {
            self.paxos.handle(Event::Durable { cycle });
        }
        Ok(())
    }

    /// Returns the WAL position from which a restart continues after a checkpoint at `instance`, and tells Paxos that
    /// everything before it may be trimmed.
    pub(crate) fn cut(&mut self, instance: Instance) -> LogPosition {
        let log_position = self.wal.start_of(self.paxos.needed_by(instance));
        self.paxos.handle(Event::Cut { log_position });
        log_position
    }

    /// Updates the bookkeeping after old WAL files may have been deleted.
    pub(crate) fn wal_trimmed(&mut self, files: &LogFiles) {
        match files.start() {
            Ok(before) => {
                self.wal.dropped(before);
                self.payloads.earlier.trim(before);
                self.paxos.handle(Event::LogDropped { before });
            }
            // Forget nothing, since the files may still exist.
            Err(fault) => tracing::warn!(%fault, "cannot list the WAL files"),
        }
    }

    // ---- payloads ----

    pub(crate) fn payload_in_memory(&self, id: &BatchId) -> Option<Bytes> {
        self.payloads.cache.get(id).cloned().or_else(|| self.batches.get(id).map(|own| own.payload.clone()))
    }

    /// Caches a payload from a peer, and appends it to the WAL if Paxos waits for it.
    pub(crate) fn payload_arrived(&mut self, id: BatchId, bytes: Bytes) -> Result<(), Fault> {
        if self.payloads.insert(id, bytes) {
            self.store_payload(id)?;
        }
        Ok(())
    }

    /// Appends a cached payload to the WAL, unless a copy is already there. Returns whether the WAL now has it.
    pub(crate) fn store_payload(&mut self, id: BatchId) -> Result<bool, Fault> {
        if self.paxos.has_payload(&id) {
            return Ok(true);
        }
        let Some(bytes) = self.payload_in_memory(&id) else { return Ok(false) };
        let Some(position) = self.wal.append_payload(&bytes)? else { return Ok(false) };
        self.paxos.handle(Event::PayloadStored { id, position });
        Ok(true)
    }

    /// Requests a missing payload from a peer, unless it is probably in flight. With `postpones_old`, payloads that
    /// only a replay needs are not requested yet.
    pub(crate) fn fetch_payload(
        &mut self,
        cx: &mut Context,
        peer: ReplicaId,
        id: BatchId,
        instance: Instance,
        postpones_old: bool,
    ) {
        // The payload of a batch that was decided long ago arrives only on request.
        let decided = self.paxos.decided();
        let is_old = decided.get().saturating_sub(instance.get()) > cx.options.out_of_order_lag as u64;
        // A new batch's payload is broadcast once, in the sessions that are open at that time.
        let session = id.replica().and_then(|from| cx.peers.session(from));
        let is_sent = instance > decided && session.is_some_and(|session| cx.now >= session.since + NEW_SESSION);
        // An old payload can wait while the WAL write is deferred. Any payload waits until its request is due.
        if is_old && (self.wal.defers() || postpones_old) || !self.payloads.fetches.is_due(id, cx.now, is_sent) {
            return;
        }
        // Rotate peers here, because the protocol's rotation also advances for requests that were suppressed.
        let next = |last| cx.peers.next_after(Some(last), |peer| self.configuration().has_member(peer));
        let peer = self.payloads.fetches.last_asked(&id).and_then(next).unwrap_or(peer);
        let round_trip = cx.peers.link(peer).round_trip().div_duration_f32(cx.options.tick) as u64;
        self.payloads.fetches.asks(peer, id, cx.now + 2 * round_trip);
        match is_old && !self.leads() {
            true => cx.send(peer, PeerMessage::AskOld { id, instance }),
            false => cx.send(peer, Request::Payload { id, instance }),
        }
    }

    /// Handles a corrupt payload in the WAL by treating it as never received; the peers still have it. `needed` is its
    /// instance, if it has yet to be executed.
    pub(crate) fn payload_corrupt(&mut self, id: BatchId, needed: Option<Instance>, fault: Fault) {
        tracing::error!(%fault, "corrupt batch in the WAL; relying on the other replicas' copies");
        self.payloads.note_corrupt(id, needed.is_some());
        self.payloads.corrupt.report(fault, needed.unwrap_or(self.paxos.decided()));
        self.paxos.handle(Event::PayloadLost { id, needed });
    }

    /// Returns the commands of a batch, or `None` if its payload has not arrived yet or is corrupt in the WAL.
    pub(crate) fn read_commands(
        &mut self,
        cx: &Context,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<Vec<LocalCommand>>, Fault> {
        let payload = payload.filter(|_| !self.payloads.corrupt.contains(&header.id));
        match self.commands_at(cx, header, payload, reader) {
            Err(fault @ Fault::Corrupt { .. }) if !self.paxos.is_standalone() => {
                self.payload_corrupt(header.id, Some(instance), fault);
                Ok(None)
            }
            result => result,
        }
    }

    /// Decodes a batch from the payload cache or the WAL. `payload` is its WAL position as of its delivery, if it had
    /// one.
    fn commands_at(
        &self,
        cx: &Context,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<Vec<LocalCommand>>, Fault> {
        let position = payload.or_else(|| self.paxos.payload(&header.id));
        let bytes = match (self.payloads.cache.get(&header.id), position) {
            (Some(bytes), _) => bytes.clone(),
            // A second copy, not yet written, of a payload whose first copy precedes a cut.
            (None, Some(position)) if !self.wal.is_written(position) => return Ok(None),
            (None, Some(position)) => Bytes::from(reader.read(position)?),
            (None, None) => return Ok(None),
        };
        let corrupt = |what| match position {
            Some(position) => skink_engine::wal::damaged(cx.engine.log_files(), position, what),
            None => Fault::InvalidPeerData(format!("invalid payload from another replica: {what}")),
        };
        crate::batch::commands(header, &bytes, cx.engine.store().seed(), corrupt).map(Some)
    }
}
