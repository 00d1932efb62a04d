//! Recovery: how a replica that restarted or fell behind catches up while it serves clients.
//!
//! | Mode | Before the first answer | Adds |
//! | --- | --- | --- |
//! | `classic` (paper, section III.C) | Installs all segments, replays the log | |
//! | `speedy` (section V.A) | Installs all segments | Out-of-order execution, using the `dependency_log` |
//! | `on_demand` (section V.B) | Nothing | Segments are installed on first use |
//! | `handoff` (not in the paper) | Nothing | A donor sends the changed keys, so nothing is replayed |
//!
//! The modes share one code path, so they can be compared fairly; each module holds only what its mode adds. The states
//! and transitions are in `phase`. If the peers' logs no longer reach back far enough, a full
//! checkpoint is transferred (`checkpoint_transfer`).
//!
//! A damaged segment is repaired in every mode by a hand-off, in which it starts empty, or else by `segment_copy`.
//! A replica whose WAL is corrupt starts over, with a [`rebuild`].
//!
//! This file has `Recovery`, which holds the state of all modes. It tells the node what the current phase allows,
//! computes the status that the replica reports, and routes the steps of a cycle to the modules. A replica that starts
//! with an empty disk is *new*, and rejoins at its *barrier*, a log entry. While it takes no part in consensus, it is
//! *silent*. The *split point* separates the *old* commands, which the replica has missed, from the new ones. The
//! *dependency log* tells which unexecuted commands a request depends on, so that it can overtake the others.

mod checkpoint_transfer;
mod classic;
pub(crate) mod dependency_log;
mod handoff;
pub(crate) mod learner;
mod on_demand;
pub(crate) mod phase;
pub mod rebuild;
mod report;
mod segment_copy;
pub(crate) mod speedy;

pub use crate::core::options::RecoveryMode;
pub(crate) use checkpoint_transfer::MAX_PAUSE;
pub(crate) use classic::install_all_segments;
pub use report::{Fallback, HandoffReport, OutOfOrderCounts, RecoveryReport, RecoveryState, TransferReport};

use crate::batch::progress::Progress;
use crate::cluster::status::{Condition, ReplicaStatus, Role};
use crate::constants::timeouts::SEGMENT_COPY_TICKS;
use crate::core::checkpoint::Checkpoints;
use crate::core::context::Context;
use crate::core::context::output::ReadSet;
use crate::core::execution::Execution;
use crate::core::ordering::Ordering;
use crate::core::ordering::proposals::ProposalGate;
use crate::core::peers::message::{SegmentPart, Transfer};
use crate::core::reads::{Overtaking, Ready, WaitingReads};
use crate::core::{Core, SMALL_BACKLOG};
use crate::paxos::{Delivered, DeliveredContent, Leadership, ReplicaId, Request};
use checkpoint_transfer::{Download, Offer};
use handoff::active::ActiveHandoff;
use handoff::donor_selection::{DonorSearch, HeldBatches};
use handoff::fast_forward::PendingFastForward;
use on_demand::SegmentWait;
use phase::Phase;
use segment_copy::SegmentCopier;
use skink_engine::engine::CheckedIncoming;
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use speedy::out_of_order::OutOfOrder;
use speedy::{Speedy, longest_wait};
use std::time::Duration;

/// Ticks after startup during which a replica first contacts its peers and answers clients, before it starts replay.
const STARTUP_TICKS: u64 = 20;

/// The recovery of a node.
pub(crate) struct Recovery {
    phase: Phase,
    pub(crate) speedy: Speedy,
    segments: SegmentWait,
    pub(crate) download: Download,
    /// Present if startup has discarded damaged segments.
    copier: Option<SegmentCopier>,
    search: DonorSearch,
    held_batches: HeldBatches,
    pending_fast_forward: Option<PendingFastForward>,
    /// The instance of the last fast-forward. Until a checkpoint covers it, its state may exist only in memory.
    fast_forwarded: Instance,
    /// Whether this replica's barrier has been delivered. Everything that it proposed from a lost disk precedes that.
    has_own_barrier: bool,
    /// The last completed hand-off.
    last_handoff: Option<HandoffReport>,
    /// Time taken to install all segments, if they were installed up front.
    installation: Option<Duration>,
}
impl Recovery {
    pub(crate) fn new(installation: Option<Duration>) -> Recovery {
        Recovery {
            phase: Phase::Replaying,
            speedy: Speedy::default(),
            segments: SegmentWait::default(),
            download: Download::default(),
            copier: None,
            search: DonorSearch::default(),
            held_batches: HeldBatches::default(),
            pending_fast_forward: None,
            fast_forwarded: Instance::ZERO,
            has_own_barrier: false,
            last_handoff: None,
            installation,
        }
    }

    // ---- what the other components may do ----

    pub(crate) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// Returns whether local batches may be proposed. One that ends up in a donor's cut would lose its reply.
    pub(crate) fn proposal_gate(&self, core: &Core) -> ProposalGate {
        match self.phase {
            _ if self.phase.is_seeking_donor() => ProposalGate::Closed,
            _ if self.may_ask_across_gap(core) => ProposalGate::OpenUnlessLogGap,
            _ => ProposalGate::Open,
        }
    }

    /// Proposes all unexecuted local batches again, if the phase allows it.
    pub(crate) fn propose_all(&self, core: &mut Core) {
        let gate = self.proposal_gate(core);
        core.ordering.propose_all(&mut core.cx, gate);
    }

    /// Returns whether in-order execution is paused.
    pub(crate) fn pauses_execution(&self, core: &Core) -> bool {
        self.is_just_started(core) || !self.phase.executes_in_order()
    }

    /// Returns whether in-order execution should leave this thread to work that clients are waiting for.
    pub(crate) fn defers_execution(&self, core: &Core, reads: &WaitingReads) -> bool {
        self.segments.defers_execution(core, self.speedy.expects_payload(), || longest_wait(core, reads))
            || self.speedy.waits_for_index(core)
    }

    /// Returns whether the state is complete, so that this replica may serve it to others (R3).
    pub(crate) fn has_complete_state(&self, core: &Core) -> bool {
        !self.phase.is_handoff() && !self.download.is_receiving() && !core.cx.needs_backup()
    }

    /// Returns whether a donor is sending its state.
    pub(crate) fn is_receiving_state(&self) -> bool {
        self.download.is_receiving() || self.phase.handoff().is_some_and(|handoff| handoff.donor().is_some())
    }

    /// Returns whether the state is about to be replaced. That happens only when the WAL is all durable, before
    /// anything else is appended.
    pub(crate) fn needs_written_wal(&self) -> bool {
        self.is_about_to_fast_forward() || self.download.is_receiving()
    }

    /// Returns whether this replica is recovering: it has yet to fetch or execute what it missed.
    pub(crate) fn is_recovering(&self) -> bool {
        !matches!(self.phase, Phase::Live)
    }

    /// Records that this replica is up to date.
    pub(crate) fn caught_up(&mut self) {
        self.phase.caught_up();
    }

    /// Records that the peers may have moved on without this replica.
    pub(crate) fn fell_behind(&mut self) {
        self.phase.fell_behind();
    }

    /// Returns whether this replica has just started with a large backlog and has not answered a client yet. Contacting
    /// peers and serving the first requests then take priority over replay, whose first batches need all segments.
    fn is_just_started(&self, core: &Core) -> bool {
        core.cx.now < STARTUP_TICKS && core.is_behind() && !self.speedy.has_answered()
    }

    // ---- status ----

    /// Returns the condition of this replica. It has no majority if the cluster has too few voters for good
    /// (`is_voteless`), if no quorum has answered its requests (`is_down`), or if a quorum or the leader has been
    /// unreachable for a while (`is_cut_off`). A peer is *ahead* if it is in a later configuration.
    pub(crate) fn condition(&self, core: &Core) -> Condition {
        let (statuses, now, paxos) = (core.statuses(), core.cx.now, core.paxos());
        let known = paxos.decided().max(statuses.decided());
        if core.ordering.is_removed() {
            Condition::Removed
        } else if core.lacks_disk_space()
            || paxos.is_standalone() && core.cx.engine.disk_space().is_disk_full()
            || self.download.lacks_disk_space(core)
        {
            Condition::DiskFull
        } else if statuses.is_voteless(now) {
            Condition::NoMajority
        } else if self.download.is_receiving() || paxos.is_silent() || core.lacks_initial_state() {
            Condition::Installing
        } else if core.ordering.is_down() || statuses.is_cut_off(now) {
            Condition::NoMajority
        } else if self.phase.is_handoff()
            // The replica cannot know yet what it has missed.
            || !statuses.has_met_leader()
            || core.cx.peers.is_any_ahead()
            // The replica rejects requests until it has the state up to its barrier.
            || core.ordering.is_new()
            || known.get().saturating_sub(self.settled(core).get()) > SMALL_BACKLOG
            || core.has_heavy_backlog()
        {
            Condition::CatchingUp
        } else {
            Condition::Serving
        }
    }

    /// Returns whether this replica has executed everything decided, apart from a small backlog.
    pub(crate) fn is_up_to_date(&self, core: &Core) -> bool {
        self.condition(core) == Condition::Serving
    }

    /// Returns the status that this replica reports.
    pub(crate) fn status(&self, core: &Core, checkpoints: &Checkpoints) -> ReplicaStatus {
        let (paxos, checkpoint) = (core.paxos(), core.cx.engine.checkpoints().last_checkpoint());
        let role = match paxos.leadership() {
            _ if paxos.is_silent() => Role::Silent,
            Leadership::Leads if paxos.is_standalone() => Role::Single,
            Leadership::Leads => Role::Leader,
            Leadership::Prepares => Role::Candidate,
            Leadership::Follows(_) => Role::Follower,
            Leadership::Unknown => Role::Searching,
        };
        // If the checkpoint and the WAL together do not hold everything, only an undamaged checkpoint counts.
        let durable = match checkpoints.has_saved_all(&core.cx) {
            true => paxos.durable(),
            false if core.cx.engine.checkpoints().is_damaged() => Instance::ZERO,
            false => checkpoint,
        };
        ReplicaStatus {
            replica: core.cx.id,
            role,
            condition: self.condition(core),
            decided: paxos.decided(),
            executed: self.settled(core),
            durable,
            checkpoint,
            debt: core.cx.engine.debt().gauges().debt(),
        }
    }

    /// Returns the last instance up to which the state is complete. During a hand-off, that is where the hand-off
    /// began.
    pub(crate) fn settled(&self, core: &Core) -> Instance {
        self.phase.handoff().map_or(core.executed(), ActiveHandoff::base)
    }

    /// Returns whether requests are accepted and answered as soon as their keys are available: a quorum is reachable,
    /// and this replica need not replay everything first.
    pub(crate) fn is_serving(&self, core: &Core) -> bool {
        let answers = match self.condition(core) {
            Condition::Serving => true,
            Condition::CatchingUp => {
                // After a command on all keys, all later commands wait for the hand-off's complete state.
                let needs_all = self.phase.is_handoff() && self.speedy.has_barrier(Instance::MAX);
                core.cx.options.recovery.executes_ahead()
                    && core.statuses().has_met_leader()
                    && !needs_all
                    && !self.has_lost_donor(core)
                    && !core.cx.peers.is_any_ahead()
            }
            // A standalone replica keeps serving reads, because no peer can have newer data.
            Condition::DiskFull => core.paxos().is_standalone(),
            _ => false,
        };
        answers && core.refusal().is_none()
    }

    /// Returns the time taken to install all segments at startup, if they were installed up front.
    pub(crate) fn installation(&self) -> Option<Duration> {
        self.installation
    }

    // ---- steps of the cycle ----

    /// Notes what has changed since the last cycle: installed segments, the fetch window and the split point.
    pub(crate) fn begin_cycle(&mut self, core: &mut Core) {
        self.segments.poll(&core.cx, &mut core.execution);
        core.ordering.paxos.set_fetch_window(core.cx.peers.widest_window());
        let split = core.execution.split().or_else(|| core.known_decided());
        core.execution.set_split(split);
    }

    /// Notes whether the delivered entries include the barrier at which this replica rejoined with an empty disk.
    pub(crate) fn note_delivered(&mut self, ordering: &Ordering, delivered: &[Delivered]) {
        let is_own = |it: &Delivered| matches!(it.content, DeliveredContent::Barrier(barrier) if ordering.is_own_barrier(barrier));
        self.has_own_barrier |= ordering.is_new() && delivered.iter().any(is_own);
    }

    /// Returns whether a new replica may begin to accept requests during a hand-off or replay, because its barrier is
    /// delivered. Requests then wait only for their own dependencies.
    pub(crate) fn admits_new_replica(&self, core: &Core) -> bool {
        let replays = || core.execution.has_next() && core.is_behind() && !self.phase.is_seeking_donor();
        core.ordering.is_new() && self.has_own_barrier && (self.phase.is_handoff() || replays())
    }

    /// Borrows what out-of-order execution needs.
    pub(crate) fn out_of_order<'a>(&'a mut self, core: &'a mut Core) -> OutOfOrder<'a> {
        OutOfOrder::new(&mut self.speedy, core, &mut self.phase, self.download.incoming())
    }

    /// Maintains the dependency log, and enters delivered batches into it if a local request waits behind other
    /// batches.
    pub(crate) fn extend_dependency_log(&mut self, core: &mut Core, reads: &WaitingReads) {
        if self.speedy.release_executed(core, reads) {
            self.enter_delivered(core);
        }
    }

    /// Enters delivered batches into the dependency log, up to the per-cycle limit.
    pub(crate) fn enter_delivered(&mut self, core: &mut Core) {
        let is_just_started = self.is_just_started(core);
        // A donor's cut would cover most of them, and no request can be answered before there is a session.
        if !(self.phase.is_seeking_donor() || is_just_started && self.seeks_first_donor(core)) {
            self.speedy.enter_delivered(core, is_just_started);
        }
    }

    /// Requests a missing payload or checkpoint from a peer, unless it is already in flight.
    pub(crate) fn fetch(&mut self, core: &mut Core, peer: ReplicaId, request: Request) -> Result<(), Fault> {
        let Request::Payload { id, instance } = request else {
            // While an abandoned checkpoint is being removed, a donor may be asked, but another checkpoint would be
            // declined.
            if !self.download.is_receiving() && !self.asks_donor_instead(core, peer) && !self.download.is_busy() {
                core.cx.send(peer, request);
            }
            return Ok(());
        };
        if !core.ordering.store_payload(id)? && !self.download.covers(instance) {
            let postpones_old = self.speedy.waits_for_index(core);
            core.ordering.fetch_payload(&mut core.cx, peer, id, instance, postpones_old);
        }
        Ok(())
    }

    // ---- repair of damaged segments ----

    /// Returns whether discarded segments have yet to arrive from a peer.
    pub(crate) fn is_refilling(&self, cx: &Context) -> bool {
        self.phase.is_handoff() && cx.engine.checkpoints().is_damaged()
    }

    /// Returns whether discarded segments have no donor, and the first search for one is over.
    pub(crate) fn awaits_repair_donor(&self, cx: &Context) -> bool {
        matches!(&self.phase, Phase::Handoff(handoff) if handoff.donor().is_none()) && self.is_refilling(cx)
    }

    /// Looks for the discarded segments in the peers' checkpoints while there is no donor.
    pub(crate) fn tick_segment_copy(&mut self, core: &mut Core) -> Result<(), Fault> {
        let without_donor = self.phase.handoff().map_or(0, |handoff| handoff.ticks_without_donor(core.cx.now));
        let is_due = self.is_refilling(&core.cx) && without_donor >= SEGMENT_COPY_TICKS && !self.download.is_busy();
        match &mut self.copier {
            Some(copier) if is_due => copier.tick(core)?,
            Some(copier) => copier.pause(),
            None => {}
        }
        Ok(())
    }

    /// Handles a peer's answer to a request for a part of a segment, which `file` names.
    pub(crate) fn segment_part_arrived(
        &mut self,
        cx: &mut Context,
        file: (ReplicaId, Instance, SegmentId),
        part: Option<SegmentPart>,
    ) -> Result<(), Fault> {
        self.copier.as_mut().map_or(Ok(()), |copier| copier.answer_arrived(cx, file, part))
    }

    /// Handles the result of verifying a received checkpoint or segment.
    pub(crate) fn incoming_checked(
        &mut self,
        cx: &Context,
        checked: Result<Box<CheckedIncoming>, Fault>,
    ) -> Result<(), Fault> {
        let is_needed = self.awaits_repair_donor(cx);
        match self.copier.as_mut().filter(|copier| copier.is_verifying()) {
            Some(copier) => copier.checked(cx, is_needed.then_some(checked)),
            None => self.download.checked(checked),
        }
    }

    // ---- checkpoint transfer ----

    /// Handles a message from the donor of a checkpoint.
    pub(crate) fn transfer_arrived(
        &mut self,
        cx: &mut Context,
        ordering: &Ordering,
        executed: Instance,
        from: ReplicaId,
        transfer: Transfer,
    ) -> Result<(), Fault> {
        // O4: a silent replica has requested nothing, except with its old disk, and a restart would mistake the
        // checkpoint's promise for its own vote. A replica that still holds its sessions has not asked either, and
        // would never release them.
        let has_asked = !ordering.paxos.is_silent() && !self.phase.holds_sessions();
        self.download.receive(cx, ordering.configuration(), executed, from, transfer, has_asked)
    }

    /// Replaces the state by a received checkpoint, if one is verified and nothing prevents it, or makes a checkpoint
    /// of a complete hand-off. The caller must then continue the log after it.
    pub(crate) fn install_checkpoint(
        &mut self,
        core: &mut Core,
        checkpoints: &mut Checkpoints,
    ) -> Result<Option<Offer>, Fault> {
        // The WAL must be fully written, because a restart continues from a durable position in it.
        if !core.ordering.wal.is_durable() || core.execution.is_within_a_batch() || checkpoints.is_in_flight() {
            return Ok(None);
        }
        let executed = core.executed();
        let offer = if let Some(offer) = self.download.install(&mut core.cx, &mut core.ordering, executed)? {
            self.replace_state(&mut core.execution, Progress::at(&offer.manifest));
            let bytes = offer.manifest.files().map(|(_, cut)| cut.length).sum();
            self.segments.await_indexes(&core.cx, &mut core.execution, bytes);
            offer
        } else if let Some(offer) = self.save_handoff_as_checkpoint(core)? {
            self.replace_state(&mut core.execution, Progress::at(&offer.manifest));
            offer
        } else {
            return Ok(None);
        };
        self.abandon_handoff(core);
        checkpoints.installed(&offer.manifest, core.ordering.wal.end());
        Ok(Some(offer))
    }

    fn replace_state(&mut self, execution: &mut Execution, progress: Progress) {
        execution.install(progress);
        self.speedy.clear();
    }
}

impl Overtaking for Recovery {
    fn begin_reads(&mut self, core: &Core) -> Instance {
        self.speedy.begin_reads();
        self.speedy.known(&core.execution)
    }

    fn prepare_read(
        &mut self,
        core: &mut Core,
        keys: &ReadSet,
        upto: Instance,
        reader: &mut BodyReader<'_>,
    ) -> Result<Ready, Fault> {
        self.out_of_order(core).prepare_read(keys, upto, reader)
    }

    fn end_reads(&mut self, has_answered: bool) -> bool {
        self.speedy.end_reads(has_answered)
    }
}
