//! A replica as a deterministic state machine: events in, [`Output`]s out.
//!
//! A node routes each event to the component that owns the affected state, and runs the [cycle](Step). It does its own
//! disk I/O, apart from the WAL's writes, and reads only the injected clock. It has no sockets and starts no threads,
//! although a runtime may lend it some. The server and the simulator are such runtimes.
//!
//! Each component uses only those listed above it:
//!
//! | Component | Owns |
//! | --- | --- |
//! | `context` | Settings, time, peers, and the outputs |
//! | `ordering` | Paxos, the WAL, payloads, and this replica's proposals |
//! | `execution` | The backlog of decided batches, and the worker pool |
//! | `checkpoint`, `reads` | Markers, cuts and state digests; pending reads |
//! | [`recovery`](crate::recovery) | The recovery phase, the dependency log, incoming state |
//! | `health`, `membership`, `flow_control` | Leader eligibility; membership changes; the leader's window |
//! | `scripts` | Script calls on their way to the leader; the leader's script rounds |
//! | `donor` | Transfers to recovering peers |
//!
//! This file has the events, and `cycle.rs` the cycle. A *session* is the open link to one peer. After a start, the
//! scan of the WAL may be *deferred*, because a hand-off would make it unnecessary: Paxos is paused until then.
//! Recovery may also *hold* the sessions, or hide them from Paxos, while it waits for a donor's answer. A *marker* is a
//! log entry at which every replica takes a cut.

mod advance;
mod cycle;
pub(crate) mod donor;
mod effects;
pub(crate) mod flow_control;
pub(crate) mod health;
pub(crate) mod membership;
mod queries;
pub(crate) mod requests;
mod scripts;
#[cfg(test)]
pub(crate) mod tests;
mod upgrade;
mod wal_writes;

pub use crate::cluster::metadata::fast_forward::FastForward;
pub use crate::cluster::metadata::{Fingerprints, LogHistory, LogSummary, OrderingMetadata};
pub use crate::core::context::output::{
    ChangeReply, Channel, Output, ReadBatch, ReadCallback, ReadKey, ReadSet, ReadView, ReadyReads,
};
pub use crate::core::execution::read_ahead::ReadAhead;
pub use crate::core::options::{HandoffOptions, NodeOptions};
pub use crate::core::ordering::start::Membership;
pub use crate::core::peers::clocks::MAX_LEAD_MS;
pub use crate::core::peers::message;
pub use cycle::Step;

use crate::batch::admission::Resources;
use crate::batch::progress::Progress;
use crate::batch::round::{Caller, Owner, SubmissionReply};
use crate::batch::{LocalBatch, Refusal, WriteError};
use crate::cluster::status::ReplicaStatus;
use crate::constants::timeouts::STATUS_TICKS;
use crate::core::Core;
use crate::core::checkpoint::Checkpoints;
use crate::core::context::Context;
use crate::core::context::output::{BatchReply, CheckpointReply};
use crate::core::ordering::divergence::check_not_diverged;
use crate::core::ordering::proposals::{OWN_PROXY, ProposalGate};
use crate::core::ordering::start::StartPoint;
use crate::core::ordering::{Ordering, rollback_detection};
use crate::core::peers::SessionInfo;
use crate::core::peers::message::handoff::{CutOffer, Handoff};
use crate::core::peers::message::{PeerMessage, SegmentCopy, Transfer};
use crate::core::peers::statuses::Reach;
use crate::core::peers::users::UsersFingerprint;
use crate::core::reads::WaitingReads;
use crate::node::donor::chunk_reader::ChunkReader;
use crate::node::donor::payload_reader::PayloadReader;
use crate::node::donor::throttle::RecoveryThrottle;
use crate::node::donor::{Donor, Source, segment_copy};
use crate::node::flow_control::FlowControl;
use crate::node::health::Health;
use crate::node::health::corruption::{self, Corruption};
use crate::node::health::takeover::Takeover;
use crate::node::membership::catch_up::CatchUp;
use crate::node::membership::changes::Changes;
use crate::node::membership::discovery::{Discovery, Reaction};
use crate::node::scripts::Scripts;
use crate::parallelizer::driver::ParallelExecutor;
use crate::paxos::{CheckpointMetadata, Configuration, Event, MembershipChange, ReplicaId, SessionNumber};
use crate::recovery::{Recovery, install_all_segments, rebuild};
use crate::repair_log::RepairKind;
use crate::types::address::Advertised;
use crate::types::alarm::AlarmSet;
use crate::types::wire::WireVersion;
use bytes::Bytes;
use skink_engine::command::restore_point::PointNote;
use skink_engine::command::{Action, Command, EventClass, Plan, WriteKind};
use skink_engine::engine::{CheckedIncoming, CheckpointInfo, Cut, Engine, Opened, Published};
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::position::Instance;
use skink_engine::version::Since;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// No sweep starts while this many batches, or bytes, are outstanding without a waiter. Well below the limit at which
/// writes are rejected.
const MAX_SWEEPS: usize = 64;
const MAX_SWEEP_BYTES: usize = 8 << 20;

/// One replica of a cluster.
pub struct Node {
    core: Core,
    reads: WaitingReads,
    checkpoints: Checkpoints,
    recovery: Recovery,
    health: Health,
    takeover: Takeover,
    changes: Changes,
    discovery: Discovery,
    catch_up: CatchUp,
    flow: FlowControl,
    scripts: Scripts,
    donor: Donor,
    throttle: RecoveryThrottle,
    /// Whether a WAL write has completed since this cycle began.
    has_written: bool,
    /// See [`Node::seal_wal`].
    is_sealing: bool,
}
impl Node {
    /// Starts a node. Nothing is executed or sent before the first cycle.
    ///
    /// # Errors
    /// Fails on disk faults, or if the WAL is corrupt or does not cover everything after the checkpoint (R2).
    pub fn start(
        engine: Arc<Engine>,
        mut opened: Opened,
        membership: &Membership,
        options: NodeOptions,
    ) -> Result<Node, Fault> {
        let (is_complete, missing) = (opened.check_complete(), std::mem::take(&mut opened.missing));
        let cx = Context::new(membership.own, membership.incarnation, options, engine);
        let (catalog, manifest) = (cx.catalog()?, &opened.manifest);
        rollback_detection::check(catalog)?;
        check_not_diverged(catalog)?;
        let (checkpoint, mut checkpoints) = (manifest.instance, Checkpoints::new(manifest));
        let path = cx.engine.directory().catalog();
        // After a fast-forward whose hand-off has not finished, the log continues from there, not from the checkpoint.
        let fast_forward = FastForward::load(catalog, checkpoint).map_err(|what| Fault::corrupt(&path, 0, what))?;
        let (progress, encoded) = match &fast_forward {
            Some((fast_forward, _)) => (fast_forward.progress(), &fast_forward.ordering),
            None => (Progress::at(manifest), &manifest.ordering),
        };
        let metadata = OrderingMetadata::decode(encoded).map_err(Fault::refused)?;
        let is_restored = metadata.is_none() && progress.instance > Instance::ZERO;
        let log_position = fast_forward.as_ref().map(|(_, log_position)| *log_position);
        let start = StartPoint { progress: &progress, metadata, log_position };
        let ordering = Ordering::open(&cx, opened, catalog, membership, start)?;
        let mut core = Core::new(cx, ordering, progress);
        let mut health = Health::default();
        // Missing segment files are fatal only if they cannot be repaired.
        if !corruption::can_repair(&core) {
            is_complete?;
        }
        let (discarded, installation) = prepare_segments(&core, &mut health.corruption, missing)?;
        let (mut recovery, is_damaged) = (Recovery::new(installation), !discarded.is_empty());
        if fast_forward.is_some() || is_damaged {
            recovery.resume_handoff(&mut core.cx, &mut core.execution, &mut checkpoints, checkpoint, discarded);
        }
        // A restored state can be sent to peers only after a new cut has added the consensus state. If the membership
        // has changed since, this cut would wrongly mark the earlier log as finished; the stop sign triggers one
        // instead.
        if is_restored
            && !is_damaged
            && !core.paxos().is_standalone()
            && core.executed() >= core.configuration().start()
        {
            checkpoints.cut_locally(&mut core);
        }
        Ok(Node {
            core,
            reads: WaitingReads::default(),
            checkpoints,
            recovery,
            health,
            takeover: Takeover::default(),
            changes: Changes::default(),
            discovery: Discovery::default(),
            catch_up: CatchUp::default(),
            flow: FlowControl::default(),
            scripts: Scripts::default(),
            donor: Donor::default(),
            throttle: RecoveryThrottle::default(),
            has_written: false,
            is_sealing: false,
        })
    }

    // ---- threads that a runtime may lend ----

    /// Sets the worker pool that executes batches from now on.
    pub fn set_parallel_executor(&mut self, executor: Box<dyn ParallelExecutor>) {
        self.core.execution.workers.set_executor(executor);
    }

    /// Sets the prefetcher that reads the payloads of the next batches.
    pub fn set_read_ahead(&mut self, read_ahead: ReadAhead) {
        self.core.execution.set_read_ahead(read_ahead);
    }

    /// Moves reads for recovering peers to other threads. They call `wake` when a read is done.
    pub(crate) fn use_io_threads(&mut self, wake: impl Fn() + Clone + Send + Sync + 'static) {
        let files = self.core.cx.engine.log_files();
        self.donor.payloads.set_readers(|| PayloadReader::new(Arc::clone(files), wake.clone()));
        self.donor.handoff.set_reader(ChunkReader::new(wake));
    }

    /// Splits off the donor from what it borrows.
    fn donor(&mut self) -> (&mut Donor, Source<'_>) {
        let Node { donor, core, checkpoints, recovery, health, throttle, .. } = self;
        (donor, Source { core, checkpoints, recovery, health, throttle })
    }

    /// Returns whether recovery lets this replica's batches be proposed.
    fn gate(&self) -> ProposalGate {
        self.recovery.proposal_gate(&self.core)
    }

    // ---- time ----

    /// Advances time by one tick, and lets each component do what is due. Time stands still during a deferred scan.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn tick(&mut self) -> Result<(), Fault> {
        if self.core.ordering.is_scan_due() {
            self.scan_wal()?;
        }
        if self.core.ordering.has_unread_wal() {
            return Ok(());
        }
        self.core.cx.now += 1;
        self.tick_large_write();
        let Node { core, reads, checkpoints, recovery, health, .. } = self;
        let is_paused = requests::is_clock_paused(core);
        core.cx.request_clock.tick(core.cx.now, is_paused);
        // Expire requests first, because the next step clears the disk-full state in order to retry.
        requests::expire(core, reads, recovery);
        // Update what decides whether this replica may lead, before Paxos can start an election.
        health.tick(core, recovery, checkpoints);
        health.check_handoff_fits(core, recovery)?;
        core.retry_increment_incarnation()?;
        health.corruption.tick(core, recovery)?;
        core.ordering.paxos.set_candidacy(health.candidacy(core, recovery));
        core.ordering.tick(core.cx.now, |ordering| checkpoints.lacks_frame_for_cuts(ordering))?;
        // A local batch has been unanswered for so long that its proposal may be lost.
        if core.ordering.is_repeat_due(core.cx.request_clock.now()) {
            recovery.propose_all(core);
        }
        core.ordering.tick_start_check(&mut core.cx)?;
        for (peer, session) in core.ordering.overfull_sessions() {
            core.cx.emit(Output::RestartSession { peer, session, reason: "no majority has accepted this start yet" });
        }
        self.tick_status();
        let gate = self.gate();
        let Node { core, checkpoints, recovery, donor, throttle, .. } = self;
        // A follower may replace a leader that still has a quorum, such as one that is recovering.
        if self.takeover.tick(core, recovery, &self.health) {
            core.ordering.paxos.campaign();
        }
        self.scripts.tick(&mut core.cx, &core.ordering);
        let slow_disks = self.health.disk_speed.slow_members(core);
        self.flow.tick(core, recovery, checkpoints, self.scripts.waiting(), slow_disks);
        checkpoints.tick(core, gate);
        // Transfers of state to and from peers. A local cut makes the state from a hand-off durable.
        throttle.tick(&core.cx.options, core.cx.elapsed(), core.ordering.wal.end());
        recovery.download.tick(&mut core.cx, core.execution.executed());
        if checkpoints.take_save_due(core) {
            checkpoints.cut_locally(core);
        }
        donor.handoff.tick(core);
        recovery.tick_handoff(core);
        recovery.tick_segment_copy(core)?;
        // Membership changes.
        self.changes.tick(core, recovery, checkpoints, &self.discovery);
        self.catch_up.tick(core, recovery);
        for (peer, session) in core.ordering.divergence.due_for_retry(core.cx.now) {
            core.cx.emit(Output::RestartSession { peer, session, reason: "retrying the log comparison" });
        }
        core.cx.wake();
        Ok(())
    }

    /// Compares the clocks, ages the peers' statuses, and sends this replica's status and a ping when they are due.
    fn tick_status(&mut self) {
        let (gate, core) = (self.gate(), &mut self.core);
        core.ordering.compare_clocks(&mut core.cx, gate);
        self.recovery.speedy.note_waits(core, &self.reads);
        let reach = Reach {
            has_quorum: core.ordering.reaches_majority(&core.cx.peers),
            has_leader: core.ordering.reaches_leader(&core.cx.peers),
            knows_decided: core.known_decided().is_some(),
            is_voter: !core.paxos().is_silent(),
        };
        let (now, time) = (core.cx.now, core.cx.elapsed());
        // Report at once on regaining a quorum, so that a recovering peer lets this replica lead.
        let has_quorum_again =
            core.cx.peers.statuses.tick(core.cx.id, core.ordering.configuration(), &reach, now, time);
        let is_report_due = core.cx.peers.statuses.take_report_due(now);
        // Rule 13: the peers must not count on a replica that cannot write.
        if (has_quorum_again || is_report_due) && !self.core.paxos().is_wal_stalled() {
            let status = self.status_message();
            self.core.cx.broadcast(Channel::Control, &status);
        }
        let overdue = self.overdue_members();
        self.core.cx.report_overdue(&overdue);
        // Startup inflates the first samples of the round-trip time, so take more of them.
        if now < STATUS_TICKS || is_report_due {
            self.core.cx.broadcast(Channel::Control, &PeerMessage::Ping(time));
        }
    }

    fn status_message(&self) -> PeerMessage {
        PeerMessage::Status(self.reported_status(), self.core.cx.clock().system_ms())
    }

    /// Records that the process has resumed after a long stall, such as a suspension or a VM migration. The peers may
    /// have moved on and trimmed the entries that it lacks. If it took leadership back, the cluster would be blocked
    /// until it had received a checkpoint.
    pub fn on_thread_stall(&mut self) {
        self.health.on_stall(self.core.cx.now);
        self.fell_behind();
    }

    /// Makes this replica count as recovering, so that it lets a peer lead.
    fn fell_behind(&mut self) {
        self.recovery.fell_behind();
        self.core.ordering.paxos.set_candidacy(self.health.candidacy(&self.core, &self.recovery));
    }

    /// Reads the rest of the WAL and resumes Paxos, if the scan was deferred.
    fn scan_wal(&mut self) -> Result<(), Fault> {
        let Node { core, recovery, health, .. } = self;
        if !core.ordering.has_unread_wal() {
            return Ok(());
        }
        core.ordering.scan_wal(&core.cx)?;
        let candidacy = health.candidacy(core, recovery);
        core.ordering.resume(&mut core.cx, candidacy);
        if !recovery.phase().holds_sessions() {
            recovery.release_held(core);
        }
        // As after any startup, deliver the WAL's entries before anything else happens.
        self.perform_effects()
    }

    // ---- sessions ----

    /// Handles a session with a peer that is now open at both ends.
    pub fn connected(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64, version: WireVersion) {
        let Node { core, recovery, .. } = self;
        let (since, opened) = (core.cx.now, core.cx.elapsed());
        let info = SessionInfo { since, opened, number: session, incarnation, version };
        core.cx.peers.open(peer, info);
        core.ordering.divergence.forget(peer);
        core.cx.send(peer, PeerMessage::Summary(core.ordering.divergence.summary(&core.ordering.paxos)));
        core.ordering.starts.session_opened(&mut core.cx, peer, info);
        core.cx.send(peer, PeerMessage::Ping(opened));
        self.donor.session_ended(peer);
        recovery.session_ended(core, peer);
        recovery.session_opened(core, peer, session, incarnation);
        self.checkpoints.digests.session_opened(&mut core.cx, peer, incarnation);
        self.scripts.connected(&mut core.cx, peer, session);
        // Exchange status at once: an election may be imminent, and a recovering replica defers to those that serve.
        let status = self.status_message();
        self.core.cx.send(peer, status);
        if self.core.ordering.leader() == Some(peer) {
            self.recovery.propose_all(&mut self.core);
        }
        self.vote_if_cleared();
        self.core.cx.wake();
    }

    /// Passes the sessions to Paxos once a quorum has accepted this start (rule 16).
    fn vote_if_cleared(&mut self) {
        if self.core.ordering.take_clearance() && !self.recovery.phase().holds_sessions() {
            self.recovery.release_held(&mut self.core);
        }
    }

    /// Handles the end of a session.
    pub fn disconnected(&mut self, peer: ReplicaId, session: SessionNumber) {
        let Core { cx, ordering, .. } = &mut self.core;
        if cx.peers.is_open(peer, session) || ordering.divergence.suspended(peer) == Some(session) {
            ordering.divergence.forget(peer);
        }
        self.close_session(peer, session);
    }

    fn close_session(&mut self, peer: ReplicaId, session: SessionNumber) {
        if self.core.cx.peers.is_open(peer, session) {
            self.core.cx.peers.close(peer);
            self.donor.session_ended(peer);
            self.recovery.session_ended(&mut self.core, peer);
        }
        self.core.ordering.close_session(peer, session);
    }

    /// Suspends the sessions of peers whose decided logs contradict this one.
    fn isolate_diverged_peers(&mut self) {
        for (peer, instance) in self.core.ordering.divergence.find_contradictions(&self.core.ordering.paxos) {
            self.core.cx.send(peer, PeerMessage::Diverged(instance));
            self.isolate(peer, instance);
        }
    }

    /// Treats a peer as disconnected while its connection stays open, so that the peer hears why.
    fn isolate(&mut self, peer: ReplicaId, instance: Instance) {
        let Some(session) = self.core.cx.peers.session(peer).map(|open| open.number) else { return };
        self.core.ordering.divergence.suspend(peer, session, instance, self.core.cx.now);
        self.close_session(peer, session);
        self.core.cx.peers.forget_reports(peer);
        self.core.cx.emit(Output::Diverged { peer, instance });
    }

    /// Records that a payload link is saturated: a tick found a message on it still only partly received.
    pub fn on_link_busy(&mut self) {
        self.core.ordering.payloads.fetches.note_busy_link(self.core.cx.now);
    }

    /// Records that a large message from `peer` is in flight. It may be a chunk, or be ahead of one, so requests to
    /// that peer are not repeated yet.
    pub fn on_long_message(&mut self, peer: ReplicaId) {
        self.recovery.on_long_message(peer, self.core.cx.now);
    }

    /// Sends this replica's active alarms to the peers that do not have them yet.
    pub fn report_alarms(&mut self, alarms: AlarmSet) {
        self.core.cx.report_alarms(alarms);
    }

    /// Sends this replica's disk space and memory to the peers that do not have them yet.
    pub fn report_resources(&mut self, resources: Resources) {
        self.core.cx.report_resources(resources);
    }

    /// Sets whether a peer should lead, because a call's writes fit on a quorum but not on this replica's disk.
    pub(crate) fn set_yields_for_space(&mut self, yields: bool) {
        self.health.set_yields_for_space(yields);
    }

    /// Reports this replica's users to the peers, and returns the connected members that have reported other users.
    pub(crate) fn compare_users(&mut self, users: UsersFingerprint) -> Vec<ReplicaId> {
        self.core.cx.report_users(users);
        let differs = |peer: &ReplicaId| self.core.cx.peers.users.of(*peer).is_some_and(|theirs| *theirs != users);
        self.core.configuration().members().iter().copied().filter(differs).collect()
    }

    /// Sets the addresses at which clients reach this replica. Call this before any session opens.
    pub(crate) fn set_addresses(&mut self, addresses: Advertised) {
        self.core.cx.peers.addresses.insert(self.core.cx.id, addresses);
    }

    /// Sends this replica's addresses to a peer that has just connected.
    pub(crate) fn advertise_to(&mut self, peer: ReplicaId) {
        let cx = &mut self.core.cx;
        if let Some(own) = cx.peers.addresses.get(&cx.id).cloned() {
            cx.send(peer, PeerMessage::Addresses(own));
        }
    }

    // ---- messages ----

    /// Handles a message from a peer. An undecodable or invalid message ends the session.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop. Also fails if no donor can complete a hand-off; the
    /// replica must then restart.
    pub fn received(&mut self, peer: ReplicaId, session: SessionNumber, body: &Bytes) -> Result<(), Fault> {
        let cx = &mut self.core.cx;
        let Some(open) = cx.peers.session(peer).filter(|open| open.number == session) else { return Ok(()) };
        match PeerMessage::decode(body, open.version) {
            Ok(message) if self.core.ordering.starts.admits(peer, session, &message) => self.route(peer, message),
            Ok(_) => Ok(()),
            Err(error) => {
                cx.peers.statuses.decode_error(peer, &error);
                cx.emit(Output::RestartSession { peer, session, reason: "undecodable message" });
                Ok(())
            }
        }
    }

    /// Passes a message to its component. Most kinds are accepted only from members.
    fn route(&mut self, peer: ReplicaId, message: PeerMessage) -> Result<(), Fault> {
        self.core.cx.wake();
        if self.needs_whole_wal(peer, &message) {
            self.scan_wal()?;
        }
        let Node { core, checkpoints, recovery, changes, catch_up, .. } = self;
        let time = core.cx.elapsed();
        let is_accepted = match &message {
            PeerMessage::Order(_) | PeerMessage::Summary(_) | PeerMessage::Diverged(_) | PeerMessage::Starts(_) => true,
            // These are sent only once, perhaps before the sender is known as a member here.
            PeerMessage::Alarms(_)
            | PeerMessage::Resources(_)
            | PeerMessage::WalLatency(_)
            | PeerMessage::Users(_)
            | PeerMessage::Addresses(_)
            | PeerMessage::Overdue(_) => true,
            // A call must be answered, even if either end has just been removed.
            PeerMessage::Script(_) => true,
            PeerMessage::Transfer(_) if core.cx.peers.is_ahead(peer) => true,
            PeerMessage::Digest(_) if checkpoints.digests.has_cut_with(peer) => true,
            // A non-member is joining or leaving. If it stays, it repeats its request.
            _ => core.configuration().has_member(peer),
        };
        match message {
            _ if !is_accepted => {}
            PeerMessage::Order(envelope) => {
                catch_up.heard_of(core, peer, envelope.configuration);
                if core.ordering.receive(peer, envelope) {
                    recovery.seek_donor_if_admitted(core, peer);
                }
            }
            PeerMessage::Summary(summary) => {
                core.ordering.divergence.summary_received(peer, summary);
                self.isolate_diverged_peers();
            }
            PeerMessage::Diverged(instance) => self.isolate(peer, instance),
            PeerMessage::Starts(report) => {
                core.ordering.starts_reported(&mut core.cx, peer, &report)?;
                self.vote_if_cleared();
            }
            PeerMessage::Alarms(alarms) => core.cx.peers.alarms.on_report(peer, alarms),
            PeerMessage::Resources(resources) => core.cx.emit(Output::Resources(peer, resources)),
            PeerMessage::Users(users) => core.cx.peers.users.on_report(peer, users),
            PeerMessage::Overdue(members) => core.cx.peers.overdue.on_report(peer, members),
            PeerMessage::Addresses(addresses) => core.cx.peers.on_addresses(core.cx.id, peer, addresses),
            PeerMessage::Note(bytes) => core.cx.emit(Output::Note(peer, bytes)),
            PeerMessage::Script(message) => {
                core.cx.outbox.on_request(peer, core.cx.now);
                self.scripts.received(&mut core.cx, &core.ordering, peer, message)
            }
            PeerMessage::Busy => {
                core.cx.peers.statuses.renew(peer, time);
                core.cx.request_clock.on_busy();
            }
            PeerMessage::Ping(sent) => core.cx.answer_ping(peer, sent),
            PeerMessage::Pong(sent) => {
                core.cx.peers.link(peer).on_round_trip(time.saturating_sub(sent));
                core.cx.peers.clocks.on_pong(peer, sent);
            }
            PeerMessage::Clock { system_ms, agreed_ms } => self.on_peer_clock(peer, system_ms, agreed_ms),
            PeerMessage::WalLatency(latency) => core.cx.peers.wal_latencies.on_report(peer, latency),
            PeerMessage::Propose(headers) => {
                core.cx.outbox.on_request(peer, core.cx.now);
                core.ordering.enqueue(&mut core.cx, headers)
            }
            PeerMessage::Payload { id, bytes } => {
                if core.ordering.payloads.fetches.last_asked(&id).is_some() {
                    core.cx.peers.link(peer).on_response(bytes.len(), time);
                }
                // A batch can appear twice in the Paxos log, and the second entry needs the payload too.
                if !core.execution.progress().ids.is_over(&id) || core.ordering.payloads.fetches.is_wanted(&id) {
                    core.ordering.payload_arrived(id, bytes)?;
                    recovery.speedy.payload_arrived(&id);
                }
            }
            PeerMessage::Ask(request) => {
                let (donor, mut source) = self.donor();
                donor.payloads.asked(&mut source, peer, request)?;
            }
            PeerMessage::AskOld { id, instance } => self.donor.payloads.asked_for_old(peer, id, instance),
            PeerMessage::Status(status, time_ms) => self.on_peer_status(peer, status, time_ms),
            PeerMessage::Digest(digest) => checkpoints.digests.on_peer_digest(&mut core.cx, peer, digest),
            PeerMessage::Transfer(Transfer::Declined { instance }) => {
                self.donor.checkpoint.declined(&mut core.cx, peer, instance)
            }
            PeerMessage::Transfer(transfer) => {
                recovery.transfer_arrived(&mut core.cx, &core.ordering, core.execution.executed(), peer, transfer)?
            }
            PeerMessage::Handoff(message) if message.is_for_donor() => {
                let (donor, mut source) = self.donor();
                donor.handoff.request_arrived(&mut source, peer, message)?;
            }
            PeerMessage::Handoff(message) => recovery.handoff_arrived(core, checkpoints, peer, message)?,
            PeerMessage::SegmentCopy(SegmentCopy::Ask { instance, segment, offset }) => {
                segment_copy::answer(&mut core.cx, peer, instance, segment, offset)
            }
            PeerMessage::SegmentCopy(SegmentCopy::Answer { instance, segment, part }) => {
                recovery.segment_part_arrived(&mut core.cx, (peer, instance, SegmentId(segment)), part)?
            }
            PeerMessage::Change(change) => changes.on_forwarded(core, recovery, checkpoints, peer, &change),
            PeerMessage::ChangeRefused { configuration, why } => {
                changes.on_refused(&mut core.cx, &core.ordering, configuration, why)
            }
        }
        Ok(())
    }

    /// Returns whether a message can be handled only after a deferred WAL scan is complete.
    fn needs_whole_wal(&self, peer: ReplicaId, message: &PeerMessage) -> bool {
        match message {
            // Paxos messages are held together with their session.
            PeerMessage::Order(_) => false,
            PeerMessage::Clock { .. } | PeerMessage::WalLatency(_) => false,
            PeerMessage::Ping(_) | PeerMessage::Pong(_) | PeerMessage::Note(_) | PeerMessage::Script(_) => false,
            PeerMessage::Payload { .. } | PeerMessage::Status(..) | PeerMessage::Busy | PeerMessage::Digest(_) => false,
            PeerMessage::Summary(_)
            | PeerMessage::Starts(_)
            | PeerMessage::Diverged(_)
            | PeerMessage::Alarms(_)
            | PeerMessage::Resources(_)
            | PeerMessage::Users(_)
            | PeerMessage::Addresses(_)
            | PeerMessage::Overdue(_) => false,
            // Only a cut that leads to a fast-forward makes the scan unnecessary.
            PeerMessage::Handoff(Handoff::Pinned(CutOffer { record, may_fast_forward: true, .. })) => {
                let is_usable = record.instance > self.core.executed();
                !is_usable || !self.recovery.phase().awaits(peer) || self.recovery.is_refilling(&self.core.cx)
            }
            _ => true,
        }
    }

    fn on_peer_clock(&mut self, peer: ReplicaId, system_ms: u64, agreed_ms: Option<u64>) {
        let (gate, Core { cx, ordering, .. }) = (self.gate(), &mut self.core);
        cx.peers.clocks.on_report(peer, system_ms, agreed_ms, cx.elapsed());
        if !cx.peers.clocks.are_compared() {
            ordering.compare_clocks(cx, gate);
        }
    }

    fn on_peer_status(&mut self, peer: ReplicaId, status: ReplicaStatus, time_ms: u64) {
        self.core.cx.peers.statuses.on_report(peer, status, self.core.cx.elapsed());
        self.on_peer_clock(peer, time_ms, None);
        let ordering = &self.core.ordering;
        // A leader that lacks decided entries was partitioned, and the peers have moved on. It learns that before it
        // sees their ballot, which it would otherwise pre-empt.
        if ordering.leads() && status.decided > ordering.paxos.accepted() {
            self.fell_behind();
        }
    }

    /// Handles a heartbeat received in a session of wire version `version`. An undecodable heartbeat is ignored.
    pub fn heartbeat_received(&mut self, peer: ReplicaId, bytes: &[u8], version: WireVersion) {
        if let Ok(heartbeat) = crate::paxos::Heartbeat::decode(bytes, version)
            && self.core.ordering.divergence.suspended(peer).is_none()
        {
            self.catch_up.heard_of(&mut self.core, peer, heartbeat.configuration);
            self.core.ordering.paxos.handle(Event::HeartbeatReceived { peer, heartbeat });
            self.core.cx.wake();
        }
    }

    // ---- clients ----

    /// Submits a batch from this replica's clients. Batches of one proxy are executed in submission order.
    pub fn submit(&mut self, proxy: u16, batch: LocalBatch, reply: BatchReply) {
        match upgrade::check_batch(&self.core.cx, &batch) {
            Ok(()) => self.admit(proxy, batch, reply),
            Err(refusal) => self.core.cx.emit(Output::Answer(reply, Err(refusal.into()))),
        }
    }

    /// Raises the cluster version to the newest one, unless a member is unreachable or lacks it. `reply` is called once
    /// this replica has recorded that version, or on failure.
    pub fn finalize_upgrade(&mut self, reply: BatchReply) {
        let Core { cx, ordering, .. } = &mut self.core;
        if cx.engine.is_finalized() {
            return cx.emit(Output::Answer(reply, Ok(Vec::new())));
        }
        if let Err(refusal) = upgrade::check_members(cx, ordering.configuration()) {
            return cx.emit(Output::Answer(reply, Err(refusal.into())));
        }
        if let Err(fault) = cx.engine.disk_space().check_disk_space(WriteKind::LogOnly) {
            return cx.emit(Output::Answer(reply, Err(Refusal::DiskFull(fault.to_string()).into())));
        }
        let batch =
            ordering.own_batch(vec![cx.engine.store().plan(Action::Finalize(cx.engine.supported_version()).into())]);
        self.admit(OWN_PROXY, batch, reply);
    }

    /// Refuses, holds or proposes a batch that a client waits for.
    fn admit(&mut self, proxy: u16, batch: LocalBatch, reply: BatchReply) {
        self.core.execution.backoff.asked(self.core.cx.now);
        match requests::write_refusal(&self.core, &self.recovery) {
            Some(refusal) => self.core.cx.emit(Output::Answer(reply, Err(refusal.into()))),
            None if self.recovery.holds_batches() => self.recovery.hold_batch((proxy, batch, reply)),
            None => self.propose(proxy, batch, Some(reply)),
        }
    }

    /// Submits consecutive script calls of one client, within the limits in [`round`](crate::batch::round). They are
    /// not ordered with any other request that is still unanswered, unless they follow their caller's previous ones.
    pub fn submit_calls(&mut self, owner: Owner, calls: Vec<Bytes>, caller: Option<Caller>, reply: SubmissionReply) {
        self.scripts.submit(&mut self.core.cx, &self.core.ordering, owner, calls, caller, reply);
    }

    /// Proposes a local batch. During a hand-off, also requests its keys from the donor.
    fn propose(&mut self, proxy: u16, batch: LocalBatch, reply: Option<BatchReply>) {
        self.recovery.prefetch_batch(&self.core.cx, &batch.commands);
        let gate = self.gate();
        self.core.ordering.submit(&mut self.core.cx, gate, proxy, batch, reply);
    }

    /// Proposes the removal of expired keys and fields. A follower does so only while subscribers wait for their
    /// events.
    pub fn sweep(&mut self, sweeps: Vec<Command>) {
        let engine = &self.core.cx.engine;
        if !self.core.ordering.leads()
            && !engine.store().evaluation_settings().notifications.include(EventClass::Expired)
        {
            return;
        }
        let max_len = crate::batch::max_len(engine, Some(MAX_SWEEP_BYTES / 8));
        let (mut commands, mut len, seed) = (Vec::new(), 0, engine.store().seed());
        for sweep in sweeps {
            let plan = Plan::new(sweep, seed);
            let size = plan.size();
            if len + size > max_len {
                self.propose_within_capacity(std::mem::take(&mut commands), None);
                len = 0;
            }
            commands.push(plan);
            len += size;
        }
        self.propose_within_capacity(commands, None);
    }

    /// Proposes commands that sweep expired keys or reap orphans. Drops them, and `reply`, unless this replica leads
    /// and has capacity.
    pub fn propose_cleanup(&mut self, commands: Vec<Command>, reply: Option<BatchReply>) {
        if self.core.ordering.leads() {
            let plans = commands.into_iter().map(|command| self.core.cx.engine.store().plan(command));
            self.propose_within_capacity(plans.collect(), reply);
        }
    }

    /// Proposes a batch of cleanup commands, or drops it. A later search finds the same keys again.
    fn propose_within_capacity(&mut self, plans: Vec<Plan>, reply: Option<BatchReply>) {
        let core = &mut self.core;
        // With a full disk or without a quorum, the same keys would be proposed again and again.
        let (count, bytes) = core.ordering.batches.unawaited();
        let has_capacity = !core.lacks_disk_space() && count < MAX_SWEEPS && bytes < MAX_SWEEP_BYTES;
        // During replay, keys that have expired in the old state are removed by the sweeps among the old commands.
        if core.refusal().is_none() && has_capacity && !core.is_replaying() {
            let batch = core.ordering.own_batch(plans);
            self.propose(OWN_PROXY, batch, reply);
        }
    }

    /// Linearizable read barrier: each read waits until its keys reflect all writes acknowledged so far. The callback
    /// runs on the node's thread, between two batches.
    pub fn when_current(&mut self, batch: ReadBatch) {
        let core = &mut self.core;
        core.execution.backoff.asked(core.cx.now);
        if batch.allows_stale {
            // Between time slices the state is a log prefix, unless a batch waits for disk space. Reads proceed even
            // then.
            let view = ReadView::Held(core.execution.read_guard());
            core.cx.emit(Output::ReleaseReads(batch.callback, ReadyReads::Rest, Ok(view)));
        } else if let Some(refusal) = core.refusal() {
            core.cx.emit(Output::ReleaseReads(batch.callback, ReadyReads::Rest, Err(refusal)));
        } else {
            self.recovery.prefetch_reads(&batch.read_sets, core.cx.now);
            self.reads.add(batch);
            core.cx.wake();
        }
    }

    /// Takes the messages that have been published since the last call, as far as the log is executed in order.
    pub fn take_published(&mut self) -> Published {
        self.core.cx.engine.store().take_published(self.core.executed(), self.core.execution.skipped())
    }

    /// Returns a decided instance that is at least the read index of every read released so far.
    pub fn horizon(&self) -> Instance {
        self.core.execution.delivered().max(self.core.execution.skipped())
    }

    /// Sends a note to the server of a peer, if a session with it is open.
    pub(crate) fn send_note(&mut self, peer: ReplicaId, bytes: Bytes) {
        self.core.cx.send_on(Channel::Payload, peer, &PeerMessage::Note(bytes));
    }

    // ---- checkpoints and storage ----

    /// Requests a checkpoint on all replicas. `reply` is called once the local one is durable, or on failure.
    pub fn checkpoint(&mut self, reply: CheckpointReply) {
        self.request_checkpoint(false, reply);
    }

    /// Like [`Node::checkpoint`], but the replicas keep the checkpoint as a restore point.
    pub fn take_point(&mut self, reply: CheckpointReply) {
        match self.core.cx.engine.version().allow(Since::V10) {
            Ok(()) => self.request_checkpoint(true, reply),
            Err(error) => reply(Err(Refusal::Rejected(error.to_string()))),
        }
    }

    fn request_checkpoint(&mut self, is_point: bool, reply: CheckpointReply) {
        let gate = self.gate();
        let Core { cx, ordering, execution, .. } = &mut self.core;
        self.checkpoints.request(cx, ordering, execution, gate, is_point, reply);
    }

    /// Sends a note about the restore points through the log.
    pub fn note_point(&mut self, note: PointNote, reply: BatchReply) {
        let Core { cx, ordering, .. } = &mut self.core;
        let batch = ordering.own_batch(vec![cx.engine.store().plan(note.into())]);
        let has_space = cx.engine.disk_space().check_disk_space(WriteKind::LogOnly);
        match upgrade::check_batch(cx, &batch).and(has_space.map_err(|fault| Refusal::DiskFull(fault.to_string()))) {
            Ok(()) => self.admit(OWN_PROXY, batch, reply),
            Err(refusal) => cx.emit(Output::Answer(reply, Err(refusal.into()))),
        }
    }

    /// Requests a checkpoint to release segment files that compaction has replaced. Call every tick until it is taken.
    pub fn free_space(&mut self) {
        if self.checkpoints.should_free_space(&self.core) {
            let gate = self.gate();
            self.checkpoints.take_soon(&mut self.core, gate);
        }
    }

    /// Handles a finished checkpoint. `info` is `None` if it failed.
    pub fn checkpoint_done(&mut self, info: Option<&CheckpointInfo>) {
        let Core { cx, ordering, execution, .. } = &mut self.core;
        self.checkpoints.done(cx, ordering, execution, info);
    }

    /// Handles the result of verifying a received checkpoint.
    ///
    /// # Errors
    /// Returns disk faults.
    pub fn incoming_checked(&mut self, checked: Result<Box<CheckedIncoming>, Fault>) -> Result<(), Fault> {
        self.core.cx.wake();
        self.recovery.incoming_checked(&self.core.cx, checked)
    }

    /// Handles corruption that a read or background work has found. A member of a cluster repairs a segment as soon as
    /// a peer can help; see [`Node::wants_restart`]. Any replica replaces a manifest, without which it could not
    /// restart.
    pub fn on_corruption(&mut self, fault: Fault) {
        if self.core.cx.engine.checkpoints().is_of_newest_manifest(&fault) {
            return self.checkpoints.cut_between_markers(&mut self.core);
        }
        self.health.corruption.on_found(&self.core, fault);
    }

    /// Handles a fault that has stopped this node or its background work. Returns [`Fault::StartAgain`] instead if the
    /// next start will repair the segment that it names.
    pub fn on_fatal(&mut self, fault: Fault) -> Fault {
        self.health.corruption.on_fatal(&self.core, fault)
    }

    /// Completes any [rebuild]. Call this once the replica is [reliable](Node::is_reliable),
    /// and then remove the old copies.
    ///
    /// # Errors
    /// Fails on a full disk or an IO error.
    pub fn finish_rebuild(&mut self) -> Result<(), Fault> {
        let cx = &self.core.cx;
        rebuild::keep_rolled_back_copies(cx.engine.environment(), cx.engine.directory())?;
        if self.repairs().has_unfinished(RepairKind::Replica) {
            self.health.corruption.update_log(cx, |log| log.finish(RepairKind::Replica, cx.clock().now_ms()))?;
            tracing::info!("rebuild complete: this replica has the cluster's state again, and votes");
        }
        Ok(())
    }

    /// Records that the scrubber has verified all segments in a row.
    ///
    /// # Errors
    /// Returns disk faults.
    pub fn on_verified(&mut self) -> Result<(), Fault> {
        self.health.corruption.on_verified(&self.core.cx)
    }

    /// Clears the fallback reason once recovery is complete.
    pub(crate) fn forget_fallback(&mut self) {
        self.recovery.forget_fallback();
    }

    // ---- membership ----

    /// Requests a membership change. `reply` is called once the change is in effect on this replica, or has failed.
    pub fn change_members(&mut self, change: MembershipChange, reply: ChangeReply) {
        self.changes.request(&mut self.core, &self.recovery, &self.checkpoints, change, reply);
    }

    /// Handles a configuration reported by a peer. Returns whether to switch to it at once, which is allowed only while
    /// this replica is not a voter. The caller must first record the new membership durably.
    pub fn discovered(&mut self, peer: ReplicaId, configuration: &Configuration) -> bool {
        let reaction = self.discovery.on_report(&mut self.core, &mut self.catch_up, peer, configuration);
        if let Reaction::Leave = reaction {
            self.switch_configuration(configuration.clone(), None);
        }
        matches!(reaction, Reaction::Join)
    }

    /// Switches to a later configuration, if this replica is not a voter yet.
    pub fn join(&mut self, configuration: Configuration) {
        if self.core.paxos().is_silent() && configuration.id() > self.configuration().id() {
            self.switch_configuration(configuration, None);
        }
    }

    /// Switches to a later configuration. Either everything before it has been executed, or a checkpoint of it has been
    /// installed, or this replica is not a voter.
    fn switch_configuration(&mut self, next: Configuration, checkpoint: Option<CheckpointMetadata>) {
        let Node { core, reads, .. } = self;
        let leader = core.ordering.leader();
        core.ordering.switch_configuration(&mut core.cx, next, checkpoint);
        if core.ordering.is_removed() {
            // Its proposals may have been decided without its knowledge.
            let cause = core.ordering.removed_text();
            self.checkpoints.refuse(&cause);
            requests::fail_all(core, reads, &mut self.recovery, &Refusal::NoMajority(cause.clone()), &cause);
            core.ordering.mark_up();
        } else {
            for read in reads.unanswered().into_iter().chain(core.ordering.quorum_probe()) {
                core.ordering.paxos.handle(Event::ReadArrived { read });
            }
            // The previous leader, or else the first member, campaigns at once. A normal election would take several
            // timeouts.
            let members = core.configuration().members();
            let first = leader
                .and_then(|leader| if members.contains(&leader) { Some(leader) } else { members.first().copied() });
            if checkpoint.is_none() && first == Some(core.cx.id) {
                core.ordering.paxos.campaign();
            }
        }
        self.changes.answer_if_in_force(core, &self.discovery);
        self.vote_if_cleared();
    }

    // ---- shutdown ----

    /// Begins a graceful shutdown by telling the peers, one of which takes over if this replica leads. The replica
    /// still votes and serves requests.
    pub fn begin_shutdown(&mut self) {
        self.health.begin_shutdown();
        self.core.ordering.paxos.set_candidacy(self.health.candidacy(&self.core, &self.recovery));
        let status = self.status_message();
        self.core.cx.broadcast(Channel::Control, &status);
        self.core.cx.wake();
    }

    /// Refuses the local script calls that have not begun, and asks the peers to send no more. Each peer counts as
    /// [outstanding](Node::outstanding) until all its calls are answered.
    pub fn close_calls(&mut self) {
        self.scripts.close(&mut self.core.cx);
    }

    /// Makes the next cycle write the decided index to the WAL, and returns whether that is necessary. Call it before a
    /// graceful shutdown: a repair from an older checkpoint can replay only the entries that the WAL shows as decided.
    ///
    /// # Errors
    /// Returns disk faults other than a full disk.
    pub fn record_decided(&mut self) -> Result<bool, Fault> {
        let ordering = &mut self.core.ordering;
        let is_due = !ordering.has_unread_wal()
            && ordering.paxos.is_decided_unwritten()
            && ordering.wal.has_space_for_frame()?;
        if is_due {
            ordering.paxos.write_decided();
        }
        Ok(is_due)
    }

    /// Takes a final cut, so that the next start has little to replay. Returns `None` if none is needed or possible.
    pub fn last_cut(&mut self) -> Option<Cut> {
        self.health.corruption.allows_last_cut().then(|| self.checkpoints.last_cut(&mut self.core)).flatten()
    }

    /// Fails all waiting requests after the last cycle, so that clients need not wait for the final checkpoint.
    pub fn shut_down(&mut self) {
        let cause = "the server is shutting down";
        requests::fail_all(&mut self.core, &mut self.reads, &mut self.recovery, &Refusal::ShuttingDown, cause);
        self.scripts.shut_down(&mut self.core.cx, &self.core.ordering, cause);
        self.checkpoints.refuse(cause);
        self.changes.answer(&mut self.core.cx, Err(WriteError::Uncertain(cause.into())));
    }
}

/// Discards the damaged segments at startup, and installs all segments in the modes that do so. Returns the discarded
/// ones, and the time that the installation took.
fn prepare_segments(
    core: &Core,
    corruption: &mut Corruption,
    missing: Vec<Fault>,
) -> Result<(BTreeSet<SegmentId>, Option<Duration>), Fault> {
    let cx = &core.cx;
    let mut discarded = corruption.start(cx, missing)?;
    loop {
        let fault = match install_all_segments(&cx.engine, cx.options.recovery) {
            Ok(installation) => return Ok((discarded, installation)),
            Err(fault) => fault,
        };
        let segment = cx.engine.checkpoints().damaged_segment(&fault).filter(|_| corruption::can_repair(core));
        if segment.is_none_or(|segment| discarded.contains(&segment)) {
            return Err(fault);
        }
        corruption.discard(cx, &[fault], &mut discarded)?;
    }
}
