//! The core of a clustered replica: a state machine whose only I/O is its disk.
//!
//! A node owns the Paxos protocol, the WAL, the state, its clients' batches and the pending reads. It has no network,
//! no threads and no timers other than ticks. A runtime, either the server or the simulator, feeds it events and
//! performs its outputs. Everything that accumulates between two cycles (`node/cycle.rs`) shares one WAL write (group
//! commit); no timer delays that write.

mod availability;
mod batches;
mod checkpoints;
mod clocks;
mod cycle;
mod deferred_scan;
mod dependency_log;
mod digests;
mod divergence;
mod execution;
mod execution_budget;
mod fetch_requests;
mod flow;
mod handoff;
mod health;
mod latency;
mod learner;
mod members;
pub mod message;
mod out_of_order;
mod output;
mod parallel;
mod partial_batch;
mod payloads;
mod peer_alarms;
mod piggyback;
mod proposal_queue;
mod proposals;
mod reads;
mod recovery_throttle;
mod rollback_detection;
mod start;
mod status;
mod takeover;
#[cfg(test)]
mod tests;
mod transfer;
mod wal;

pub(crate) use checkpoints::max_sync_len;
pub use clocks::MAX_LEAD_MS;
pub(crate) use clocks::OrderedTime;
pub use divergence::{Fingerprints, LogHistory, LogSummary};
pub(crate) use handoff::ChunkReader;
pub use handoff::{Fallback, FastForward, HandoffOptions, HandoffReport};
pub use members::ChangeReply;
pub use output::{Channel, Output, ReadBatch, ReadCallback, ReadKey, ReadSet, ReadView, ReadyReads};
pub use start::{Membership, OrderingMetadata};
pub(crate) use status::SMALL_BACKLOG;
pub use transfer::TransferReport;

use crate::batch::{BatchEncoder, LocalBatch};
use crate::header::BatchId;
use crate::paxos::{self, Ballot, Effect, Event, Leadership, Protocol, ReadId, ReplicaId, SessionNumber};
use crate::recovery::RecoveryMode;
use crate::runtime::BatchReply;
use crate::wire::WireVersion;
use batches::OwnBatches;
use bytes::Bytes;
use checkpoints::Checkpoints;
use digests::StateDigests;
use divergence::DivergenceDetector;
use execution::Execution;
use handoff::Handoffs;
use health::Health;
use members::Members;
use message::PeerMessage;
use payloads::{Need, Payloads};
use proposal_queue::ProposalQueue;
use reads::WaitingReads;
use skink_engine::engine::Engine;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use status::PeerStatuses;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use transfer::Transfers;
use wal::NodeLog;

/// Maximum size in bytes of a payload sent on the control channel, where it shares a socket write with its header.
const SMALL_PAYLOAD: usize = 16 << 10;
/// The same limit for newly proposed batches. It is higher because they are few and consensus waits for them anyway.
const SMALL_NEW_PAYLOAD: usize = 64 << 10;
/// Default number of batches that a server executes before it handles heartbeats and messages again.
pub const DEFAULT_BURST: usize = 64;
/// Default backlog, in batches, above which out-of-order execution starts. A few bursts clear a smaller one as quickly.
pub const DEFAULT_OUT_OF_ORDER_LAG: usize = 4 * DEFAULT_BURST;
/// Default memory budget, in bytes, for the commands of partially executed batches.
pub const DEFAULT_OUT_OF_ORDER_BYTES: usize = 32 << 20;
/// Default number of payload bytes by which the replicated log may run ahead of the slowest member. This is more than
/// proxies have in flight, and half the size of the payload cache.
pub const DEFAULT_FLOW_WINDOW: u64 = 32 << 20;
/// Ticks after which an unanswered batch is proposed again.
const REPEAT: u64 = 30;

/// Configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Options of the Paxos layer.
    pub order: paxos::Options,
    /// Time between two ticks.
    pub tick: Duration,
    /// WAL growth, in bytes, after which the leader requests a checkpoint.
    pub checkpoint_log_bytes: u64,
    /// Time after which the leader requests a checkpoint if anything was written.
    pub checkpoint_interval: Duration,
    /// How long a request waits for a quorum.
    pub request_timeout: Duration,
    /// The recovery mode.
    pub recovery: RecoveryMode,
    /// Maximum number of batches executed before messages are handled again.
    pub burst: usize,
    /// Options for hand-off.
    pub handoff: HandoffOptions,
    /// Backlog of delivered batches above which the commands that clients wait for are executed out of order.
    pub out_of_order_lag: usize,
    /// Bytes of commands of partially executed batches that stay cached between time slices, so that their payloads
    /// need not be read again.
    pub out_of_order_bytes: usize,
    /// Approximate number of payload bytes that a member may have left to execute before the leader waits for it.
    pub flow_window: u64,
}

impl NodeOptions {
    fn ticks(&self, duration: Duration) -> u64 {
        (duration.as_nanos() / self.tick.as_nanos().max(1)).max(1) as u64
    }
}

/// An open session with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerSession {
    /// The tick at which it was opened.
    since: u64,
    /// When it was opened, according to [`Clock::elapsed`](skink_engine::env::Clock::elapsed).
    opened: Duration,
    number: SessionNumber,
    /// Identifies the peer's data directory; changes when its disk is replaced.
    incarnation: u64,
    /// The negotiated wire protocol version.
    version: WireVersion,
}

/// One replica of a cluster.
pub struct Node {
    own: ReplicaId,
    /// Identifies this data directory; changes when the disk is replaced.
    incarnation: u64,
    options: NodeOptions,
    engine: Arc<Engine>,
    protocol: Protocol,
    log: NodeLog,
    /// Present while the WAL scan is deferred and only the tail has been read.
    deferred_scan: Option<deferred_scan::DeferredScan>,
    payloads: Payloads,
    old_payload_requests: fetch_requests::OldPayloadRequests,
    batches: OwnBatches,
    /// This new replica could not persist its incarnation because the disk was full. Retried every tick.
    is_increment_deferred: bool,
    proposal_queue: ProposalQueue,
    flow: flow::Flow,
    reads: WaitingReads,
    execution: Execution,
    checkpoints: Checkpoints,
    digests: StateDigests,
    divergence: DivergenceDetector,
    transfers: Transfers,
    handoffs: Handoffs,
    statuses: PeerStatuses,
    peer_alarms: peer_alarms::PeerAlarms,
    clocks: clocks::Clocks,
    recovery_throttle: recovery_throttle::RecoveryThrottle,
    order_latency: latency::OrderLatency,
    /// Time taken to install all segments, if they were installed up front.
    installation: Option<Duration>,
    members: Members,
    encoder: BatchEncoder,
    sessions: BTreeMap<ReplicaId, PeerSession>,
    /// Decisions that wait for the next message to each peer.
    piggybacks: BTreeMap<ReplicaId, piggyback::Piggyback>,
    /// Ticks since startup.
    now: u64,
    /// The last instance in the WAL at startup.
    old: Instance,
    /// The ballot in which all unanswered batches were proposed. A change of ballot may lose those proposals.
    proposed_in: Ballot,
    /// Set after a request timed out: new requests are rejected at once until this probe read gets its read index.
    down: Option<ReadId>,
    health: Health,
    takeover: takeover::Takeover,
    outputs: Vec<Output>,
    /// Needs polling: something changed, so another cycle may find work.
    needs_poll: bool,
}

impl Node {
    // ---- events ----

    /// Advances time by one tick.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn tick(&mut self) -> Result<(), Fault> {
        if self.tick_unread()? {
            return Ok(());
        }
        self.now += 1;
        // Expire requests first, because the next step clears the disk-full state in order to retry.
        self.expire();
        self.watch_disk_space();
        self.retry_increment_incarnation()?;
        self.stop_if_corrupt()?;
        self.protocol.set_candidacy(self.candidacy());
        self.protocol.handle(Event::Tick);
        self.log.tick()?;
        let is_frame_due = self.protocol.is_decided_unwritten() || self.lacks_frame_for_cuts();
        if self.log.is_idle() && is_frame_due && self.log.has_room_for_a_frame()? {
            self.protocol.write_decided();
        }
        self.probe_quorum();
        if self.batches.is_repeat_due(self.now, REPEAT) {
            self.propose_all();
        }
        self.send_all_decisions();
        self.tick_status();
        self.tick_takeover();
        self.tick_flow();
        self.tick_checkpoints();
        // A checkpoint transfer must finish before the next checkpoint, so only local client latency throttles it.
        let of_order = self.order_latency.tick().filter(|_| self.donations().is_empty());
        self.recovery_throttle.tick([self.batches.tick_latency(), of_order], self.options.handoff.per_tick);
        self.tick_transfers();
        self.tick_handoffs();
        self.tick_members();
        for (peer, session) in self.divergence.due_for_retry(self.now) {
            self.outputs.push(Output::RestartSession { peer, session, reason: "retrying the log comparison" });
        }
        self.needs_poll = true;
        Ok(())
    }

    /// Handles a session with a peer that is now open at both ends.
    pub fn connected(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64, version: WireVersion) {
        let opened = self.engine.environment().clock.elapsed();
        self.sessions.insert(peer, PeerSession { since: self.now, opened, number: session, incarnation, version });
        self.piggybacks.remove(&peer);
        self.divergence.forget(peer);
        self.send(peer, Channel::Control, &PeerMessage::Summary(self.divergence.summary(&self.protocol)));
        self.transfer_session_ended(peer);
        self.handoff_session_ended(peer);
        self.meet(peer, session, incarnation);
        self.send_last_digest(peer);
        self.peer_alarms.on_connect(peer);
        // Exchange status at once: an election may be imminent, and a recovering replica defers to those that serve.
        self.send_status(&[peer]);
        if self.leader() == Some(peer) {
            self.propose_all();
        }
        self.needs_poll = true;
    }

    fn is_in(&self, peer: ReplicaId, session: SessionNumber) -> bool {
        self.sessions.get(&peer).is_some_and(|open| open.number == session)
    }

    /// Handles the end of a session.
    pub fn disconnected(&mut self, peer: ReplicaId, session: SessionNumber) {
        if self.is_in(peer, session) || self.divergence.suspended(peer) == Some(session) {
            self.divergence.forget(peer);
        }
        self.close_session(peer, session);
    }

    fn close_session(&mut self, peer: ReplicaId, session: SessionNumber) {
        if self.is_in(peer, session) {
            self.sessions.remove(&peer);
            self.piggybacks.remove(&peer);
            self.transfer_session_ended(peer);
            self.handoff_session_ended(peer);
            self.statuses.lost(peer);
            self.peer_alarms.on_disconnect(peer);
        }
        self.part(peer, session);
    }

    /// Suspends the sessions of peers whose decided logs contradict this one.
    fn isolate_diverged_peers(&mut self) {
        for (peer, instance) in self.divergence.find_contradictions(&self.protocol) {
            self.send(peer, Channel::Control, &PeerMessage::Diverged(instance));
            self.isolate(peer, instance);
        }
    }

    /// Treats a peer as disconnected while its connection stays open, so that the peer hears why.
    fn isolate(&mut self, peer: ReplicaId, instance: Instance) {
        let Some(session) = self.sessions.get(&peer).map(|open| open.number) else { return };
        self.divergence.suspend(peer, session, instance, self.now);
        self.close_session(peer, session);
        // What it reported describes another history, so it must not make this replica believe that it is behind.
        self.statuses.forget(peer);
        self.members.forget_ahead(peer);
        self.outputs.push(Output::Diverged { peer, instance });
    }

    /// Handles a message from a peer. An undecodable or invalid message ends the session.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop. Also fails if no donor can complete a hand-off; the
    /// replica must then restart.
    pub fn received(&mut self, peer: ReplicaId, session: SessionNumber, body: &Bytes) -> Result<(), Fault> {
        let Some(open) = self.sessions.get(&peer).filter(|open| open.number == session) else { return Ok(()) };
        let message = match PeerMessage::decode(body, open.version) {
            Ok(message) => message,
            Err(error) => {
                self.statuses.decode_error(peer, &error);
                let reason = "undecodable message";
                self.outputs.push(Output::RestartSession { peer, session, reason });
                return Ok(());
            }
        };
        self.needs_poll = true;
        self.read_log_for(&message)?;
        match message {
            PeerMessage::Order(envelope) => {
                self.heard_of(peer, envelope.configuration);
                self.order_received(peer, envelope);
            }
            PeerMessage::Transfer(transfer) if self.members.is_ahead(peer) => self.transfer_arrived(peer, transfer)?,
            PeerMessage::Digest(digest) if self.digests.has_cut_with(peer) => self.on_peer_digest(peer, digest),
            PeerMessage::Summary(summary) => {
                self.divergence.summary_received(peer, summary);
                self.isolate_diverged_peers();
            }
            PeerMessage::Diverged(instance) => self.isolate(peer, instance),
            // It is sent only once, perhaps before the sender is known as a member here.
            PeerMessage::Alarms(alarms) => self.peer_alarms.on_report(peer, alarms),
            // A non-member is joining or leaving. If it stays, it repeats its request.
            _ if !self.configuration().has_member(peer) => {}
            PeerMessage::Propose(headers) => self.proposed(headers),
            PeerMessage::Payload { id, bytes } => self.payload_arrived(id, bytes)?,
            PeerMessage::Ask(request) => self.asked(peer, request)?,
            PeerMessage::AskOld { id, instance } => self.asked_for_old(peer, id, instance),
            PeerMessage::Status(status, time_ms) => self.on_peer_status(peer, status, time_ms),
            PeerMessage::Digest(digest) => self.on_peer_digest(peer, digest),
            PeerMessage::Transfer(transfer) => self.transfer_arrived(peer, transfer)?,
            PeerMessage::Handoff(handoff) => self.handoff_arrived(peer, handoff)?,
            PeerMessage::Change(change) => self.change_asked(peer, &change),
            PeerMessage::ChangeRefused { configuration, why } => self.change_refused(configuration, why),
        }
        Ok(())
    }

    /// Handles a heartbeat received in a session of wire version `version`. An undecodable heartbeat is ignored.
    pub fn heartbeat_received(&mut self, peer: ReplicaId, bytes: &[u8], version: WireVersion) {
        if let Ok(heartbeat) = paxos::Heartbeat::decode(bytes, version)
            && self.divergence.suspended(peer).is_none()
        {
            self.heard_of(peer, heartbeat.configuration);
            self.protocol.handle(Event::HeartbeatReceived { peer, heartbeat });
            self.needs_poll = true;
        }
    }

    /// Submits a batch from this replica's clients. Batches of one proxy are executed in submission order.
    pub fn submit(&mut self, proxy: u16, batch: LocalBatch, reply: BatchReply) {
        self.execution.rest.asked(self.now);
        match self.write_refusal() {
            Some(refusal) => self.outputs.push(Output::Answer(reply, Err(refusal.into()))),
            None if self.handoffs.batches.is_holding() => self.handoffs.batches.push(proxy, batch, reply),
            None => drop(self.add_batch(proxy, batch, Some(reply))),
        }
    }

    // ---- outputs ----

    /// Returns whether another cycle should follow immediately.
    pub fn has_work(&self) -> bool {
        self.needs_poll || self.is_write_due() || self.gives()
    }

    /// Takes the outputs that the runtime must perform now.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns whether the node is stalled on a full disk. It then takes no part in the cluster, and the runtime should
    /// close its sessions.
    pub fn is_stalled(&self) -> bool {
        self.log.is_blocked() || self.execution.is_stalled()
    }

    fn perform_all(&mut self) -> Result<(), Fault> {
        assert!(!self.has_unread_log(), "R2: Paxos must not run until the WAL is fully read");
        loop {
            let effects = self.protocol.take_effects();
            if effects.is_empty() {
                break;
            }
            self.isolate_diverged_peers();
            for effect in effects {
                self.perform(effect)?;
            }
        }
        if self.protocol.promise() != self.proposed_in {
            self.proposed_in = self.protocol.promise();
            self.propose_all();
        }
        Ok(())
    }

    fn perform(&mut self, effect: Effect) -> Result<(), Fault> {
        match effect {
            Effect::Append { cycle, frame } => {
                let is_deferred = self.would_delay_first_answer(&frame);
                self.log.append_frame(cycle, frame, is_deferred)?;
            }
            Effect::Send { peer, envelope } => self.send_order(peer, envelope),
            Effect::SendHeartbeat { peer, heartbeat } => {
                self.outputs.push(Output::Heartbeat { peer, heartbeat });
            }
            Effect::Ask { peer, request } => self.ask(peer, request)?,
            Effect::SendPayload { peer, id, position } => self.send_payload_at(peer, id, position, Need::Urgent)?,
            Effect::SendCheckpoint { peer } => self.begin_donation(peer)?,
            Effect::RestartSession { peer, session, reason } => {
                self.outputs.push(Output::RestartSession { peer, session, reason });
            }
            Effect::Forgot { peer } => self.outputs.push(Output::Forgot { peer }),
            Effect::RefusePeer { peer, known } => self.outputs.push(Output::RefusePeer { peer, known }),
            Effect::Deliver(delivered) => {
                self.check_delivered(&delivered)?;
                self.batches.decided(delivered.iter().filter_map(paxos::Delivered::batch));
                self.look_for_own_barrier(&delivered);
                self.clocks.note_delivered(&delivered);
                self.execution.deliver(delivered);
            }
            // `propose_waiting` queries the protocol directly instead.
            Effect::Refuse { .. } => {}
            Effect::ReadIndex { read, index } if self.down == Some(read) => self.is_up_again(index),
            Effect::ReadIndex { read, index } => {
                self.reads.set_index(read, index);
                self.needs_poll = true;
            }
            // The read stays pending until it times out.
            Effect::RefuseRead { .. } => {}
            Effect::LeadershipChanged(leadership) => self.leadership_changed(leadership),
        }
        Ok(())
    }

    fn leadership_changed(&mut self, leadership: Leadership) {
        if !matches!(leadership, Leadership::Leads | Leadership::Prepares) {
            self.proposal_queue.clear();
        }
        for read in self.reads.forget_indexes() {
            self.protocol.handle(Event::ReadArrived { read });
        }
        if leadership == Leadership::Leads {
            self.propose_all();
            self.submit_change();
        }
        self.outputs.push(Output::LeadershipChanged(leadership));
        self.needs_poll = true;
    }

    // ---- sending ----

    /// Sends a message to a peer, if a session with it is open.
    fn send(&mut self, peer: ReplicaId, channel: Channel, message: &PeerMessage) {
        self.send_decisions(peer);
        if let Some(&PeerSession { number: session, version, .. }) = self.sessions.get(&peer) {
            let (head, body) = message.encode(version);
            self.outputs.push(Output::Send { peer, session, channel, head, body });
        }
    }

    /// Sends a Paxos message, unless the session that it belongs to has ended.
    fn send_order(&mut self, peer: ReplicaId, envelope: paxos::Envelope) {
        if self.is_in(peer, envelope.session)
            && let Some(envelope) = self.hold_decision(peer, envelope)
        {
            self.send(peer, Channel::Control, &PeerMessage::Order(envelope));
        }
    }

    fn send_payload(&mut self, peer: ReplicaId, id: BatchId, bytes: Bytes) {
        let channel = if bytes.len() <= SMALL_PAYLOAD { Channel::Control } else { Channel::Payload };
        self.send(peer, channel, &PeerMessage::Payload { id, bytes });
    }

    // ---- leadership ----

    pub(crate) fn leads(&self) -> bool {
        self.protocol.leadership() == Leadership::Leads
    }

    fn leader(&self) -> Option<ReplicaId> {
        match self.protocol.leadership() {
            Leadership::Leads => Some(self.own),
            Leadership::Follows(leader) => Some(leader),
            Leadership::Prepares | Leadership::Unknown => None,
        }
    }
}

/// The proxy number of the node's own batches: expiry sweeps and checkpoint markers.
const OWN_PROXY: u16 = 0;

/// Returns the replica that owns a proxy number.
fn replica_of(proxy: u32) -> Option<ReplicaId> {
    ReplicaId::new((proxy >> 16) as u8)
}
