//! The cycle of a node. Everything that accumulates until a WAL write can start shares that write (group commit). It
//! completes in the same cycle or in a later one, as the runtime [chooses](super::wal_writes).
//!
//! ```text
//! events --> Begin ----------> AnswerDecided ------> Write ----------------> End -------------> Donate
//!            frames to the     execute and answer    start the due writes;   execute, answer,   checkpoint
//!            WAL, sends        what is durable       a follower votes        cut, recover       chunks
//! ```
//!
//! A *learner* is a replica so far behind that it will not execute new batches in order for a while. It answers its
//! clients *out of order*, by executing only what they depend on. A *fast-forward* skips its log to a donor's cut.
//! While the node `has_unread_wal`, it has read only the tail of its WAL since startup, and Paxos is paused.

use super::{Node, upgrade};
use crate::core::Core;
use crate::core::context::output::Output;
use crate::core::execution::budget::MAX_SLICE_COMMANDS;
use crate::paxos::{Delivered, DeliveredContent, Event, ReplicaId};
use crate::recovery::learner;
use skink_engine::error::Fault;
use std::time::Duration;

/// A step of the cycle. Every runtime drives a node in the same way:
///
/// ```text
/// let mut next = Some(Step::Begin);
/// while let Some(step) = next {
///     if step == Step::Write { write_wal(node)?; }
///     next = node.run(step, link_room)?;
///     perform(node.take_outputs());
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Processes the accumulated events: appends to the WAL and emits the messages that wait for no write.
    Begin,
    /// Executes and answers batches that do not depend on this cycle's WAL write. Under load a decision arrives
    /// together with the next batches, and its clients would otherwise wait for the disk a second time.
    AnswerDecided,
    /// The runtime first starts the writes that [`Node::take_write`] returns. If one has completed by then, a follower
    /// emits its vote before it executes anything, because other replicas' clients wait for that.
    Write,
    /// Emits the messages that waited for the write, executes decided batches and answers clients.
    End,
    /// Sends large script messages, and parts of checkpoints to recovering peers. Skipped if there are none.
    Donate,
}

impl Node {
    /// Runs one step of the cycle, and returns the next. The runtime must perform the outputs in between.
    /// `link_capacity` tells how many more bytes of bulk data may be queued for a peer.
    ///
    /// # Errors
    /// Returns disk faults, or an error if the state has diverged from the other replicas. The replica must then stop.
    pub fn run(&mut self, step: Step, link_capacity: &dyn Fn(ReplicaId) -> usize) -> Result<Option<Step>, Fault> {
        self.checkpoints.check()?;
        match step {
            Step::Begin => self.begin_cycle().map(|()| Some(Step::AnswerDecided)),
            Step::AnswerDecided => self.answer_decided().map(|()| Some(Step::Write)),
            Step::Write => self.vote().map(|()| Some(Step::End)),
            Step::End => {
                self.end_cycle()?;
                Ok((!self.donations().is_empty() || self.scripts.has_large_messages()).then_some(Step::Donate))
            }
            Step::Donate => self.donate(link_capacity).map(|()| None),
        }
    }

    /// Returns whether another cycle should follow immediately.
    pub fn has_work(&self) -> bool {
        self.core.cx.needs_cycle()
            || self.is_write_due()
            || self.donor.handoff.has_work(&self.throttle)
            || self.scripts.has_work(&self.core)
    }

    /// Returns how soon a paused replay can continue, or a WAL write can start beside those in flight. Without a cycle
    /// then, they wait for another event.
    pub fn pause(&self) -> Option<Duration> {
        self.core.cx.pause().into_iter().chain(self.time_to_write()).min()
    }

    /// Returns whether there may be outputs for the runtime to perform.
    pub fn has_outputs(&self) -> bool {
        !self.core.cx.outbox.outputs().is_empty()
    }

    /// Takes the outputs that the runtime must perform now.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        let holds = self.time_to_write().is_some_and(|time| !time.is_zero()) && self.core.ordering.leads();
        self.core.cx.outbox.take(holds, self.core.cx.now)
    }

    // ---- the steps, in their order ----

    /// Gives Paxos the waiting reads and proposals, and performs its effects, such as WAL appends and messages.
    pub(super) fn begin_cycle(&mut self) -> Result<(), Fault> {
        let Node { core, recovery, .. } = self;
        core.cx.begin_cycle();
        self.has_written = false;
        self.throttle.cycle_began(core.cx.elapsed());
        if core.ordering.has_unread_wal() {
            return Ok(());
        }
        recovery.begin_cycle(core);
        self.scripts.advance(core, recovery);
        self.scripts.take_confirmations().into_iter().for_each(|read| self.when_current(read));
        let Node { core, recovery, .. } = self;
        // A read needs only the headers of the decided batches that do not write its keys, and so no local write.
        let learns_ahead = learner::is_learner(core, recovery) || self.reads.batches().next().is_some();
        core.ordering.paxos.learn_ahead(learns_ahead);
        if let Some(read) = self.reads.start_index_request(core.cx.request_clock.now()) {
            core.ordering.paxos.handle(Event::ReadArrived { read });
        }
        // A script round may start only once the queued proposals have had their turn (L4).
        let has_turn =
            !self.scripts.holds_proposals() && self.flow.order_proposals(core, recovery, &self.checkpoints)?;
        self.scripts.begin_round(core, recovery, has_turn);
        self.perform_effects()?;
        let (donor, mut source) = self.donor();
        donor.handoff.serve_before_write(&mut source)
    }

    pub(super) fn answer_decided(&mut self) -> Result<(), Fault> {
        let Node { core, recovery, .. } = self;
        core.ordering.starts.check()?;
        // With only a short backlog, execute in order first. Otherwise no checkpoint marker would find the state in
        // order.
        let is_far_behind = learner::is_learner(core, recovery) && core.is_behind() && !recovery.is_up_to_date(core);
        // Without a write to precede, `Step::End` follows at once and answers, so only a replica that is far behind
        // continues. The step is also skipped on a standalone server, while Paxos is paused, and before a fast-forward.
        if !(core.ordering.wal.has_unsubmitted() || is_far_behind)
            || core.paxos().is_standalone()
            || core.ordering.has_unread_wal()
            || recovery.is_about_to_fast_forward()
        {
            return Ok(());
        }
        if is_far_behind { self.answer_out_of_order() } else { self.answer_in_order() }
    }

    /// Answers local clients ahead of the backlog.
    fn answer_out_of_order(&mut self) -> Result<(), Fault> {
        let Node { core, recovery, reads, .. } = self;
        recovery.extend_dependency_log(core, reads);
        recovery.out_of_order(core).execute_own_batches()?;
        reads.release(core, recovery)?;
        recovery.pull(core);
        Ok(())
    }

    /// Answers local clients by executing the backlog, if that can precede the write.
    fn answer_in_order(&mut self) -> Result<(), Fault> {
        let Core { cx, execution, .. } = &self.core;
        // A cut takes long, and so does a large backlog. Start the write first.
        let backlog = execution.backlog();
        if backlog.len() > execution.slice_batches(&cx.options)
            || !backlog.iter().all(is_command_batch)
            || !execution.is_in_order()
        {
            return Ok(());
        }
        // Peers are waiting for the write, so delay it only for good reason.
        if backlog.len() > 0 && self.is_execution_urgent() {
            self.execute_in_order()?;
            self.recovery.extend_dependency_log(&mut self.core, &self.reads);
        }
        self.reads.release(&mut self.core, &mut self.recovery)
    }

    /// Returns whether a local client waits for the delivered batches, or they exceed the time slice after the write.
    fn is_execution_urgent(&self) -> bool {
        let (Core { ordering, execution, .. }, reads) = (&self.core, &self.reads);
        let backlog = execution.backlog();
        reads.parked() > 0
            || reads.highest_index(execution.delivered()).is_some()
            || backlog.batches().any(|id| ordering.batches.get(&id).is_some())
            || backlog.expected_commands(backlog.len()) as u64 > MAX_SLICE_COMMANDS
    }

    pub(super) fn vote(&mut self) -> Result<(), Fault> {
        let ordering = &self.core.ordering;
        if !self.has_written || ordering.has_unread_wal() || ordering.leads() || self.recovery.needs_written_wal() {
            Ok(())
        } else {
            self.perform_effects()
        }
    }

    pub(super) fn end_cycle(&mut self) -> Result<(), Fault> {
        // The state is replaced first, while the WAL is all durable, before Paxos appends anything else.
        self.fast_forward()?;
        if self.core.ordering.has_unread_wal() {
            // Start this run's initial WAL write while waiting for the donor's answer.
            return if self.recovery.phase().is_seeking_donor() { self.core.ordering.wal.begin() } else { Ok(()) };
        }
        // A replica with a new disk may accept requests once its barrier is delivered. Its batch ids then need a fresh
        // incarnation.
        if self.recovery.admits_new_replica(&self.core) {
            self.core.increment_incarnation()?;
        }
        self.install_checkpoint()?;
        self.perform_effects()?;

        // If a hand-off has received everything, skip to its cut. Then execute the backlog, and report how far.
        self.recovery.finish_handoff(&mut self.core, &mut self.checkpoints)?;
        self.execute_in_order()?;
        self.core.ordering.paxos.executed(self.core.execution.executed());
        self.report_progress();

        // A peer must not get a cut at a cluster version that it lacks.
        self.close_outdated_sessions();
        // Cuts are pinned before anything runs out of order in this cycle.
        let (donor, mut source) = self.donor();
        donor.handoff.serve(&mut source)?;
        donor.payloads.serve(&mut source)?;
        self.execute_out_of_order()?;

        self.throttle.cycle_ended(self.core.cx.elapsed());
        // Stop this replica if a majority contradicts its log, or has another state digest.
        let (configuration, engine) = (self.core.configuration(), &self.core.cx.engine);
        self.core.ordering.divergence.check_majority(configuration, engine)?;
        self.checkpoints.digests.compare(configuration, engine)
    }

    /// Tells the leader how far this replica has executed, if its flow control needs that.
    fn report_progress(&mut self) {
        if self.flow.take_report_due(&self.core)
            && !self.core.paxos().is_wal_stalled()
            && let Some(leader) = self.core.ordering.leader()
        {
            let status = self.status_message();
            self.core.cx.send(leader, status);
        }
    }

    fn close_outdated_sessions(&mut self) {
        while let Some((peer, session)) = upgrade::outdated_session(&self.core.cx) {
            self.close_session(peer, session);
            let reason = "its release does not support the cluster version; upgrade it";
            self.core.cx.emit(Output::RestartSession { peer, session, reason });
        }
    }

    /// Serves the writes and reads that need not wait for the backlog, and fetches what the others lack.
    fn execute_out_of_order(&mut self) -> Result<(), Fault> {
        // The dependency log must drop what was executed in order before it is used (E3).
        let Node { core, recovery, reads, .. } = self;
        recovery.extend_dependency_log(core, reads);
        let mut out_of_order = recovery.out_of_order(core);
        out_of_order.execute_own_batches()?;
        out_of_order.execute_new_commands()?;
        reads.release(core, recovery)?;
        recovery.prefetch_waiting(core, reads);
        // Writes and reads have now named the keys that they wait for, which `pull` requests from the donor.
        recovery.pull(core);
        // Submit the local batches that were held back until a donor could be asked.
        for (proxy, batch, reply) in recovery.end_hold(core) {
            self.admit(proxy, batch, reply);
        }
        Ok(())
    }

    fn donate(&mut self, link_capacity: &dyn Fn(ReplicaId) -> usize) -> Result<(), Fault> {
        self.scripts.send_large_messages(&mut self.core.cx, link_capacity);
        let (peers, (donor, mut source)) = (self.donations(), self.donor());
        peers.into_iter().try_for_each(|peer| donor.checkpoint.send_chunks(&mut source, peer, link_capacity(peer)))
    }
}

fn is_command_batch(delivered: &Delivered) -> bool {
    matches!(&delivered.content, DeliveredContent::Header { header, .. } if header.has_payload())
}
