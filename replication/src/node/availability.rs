//! Decides whether requests are accepted, and times them out. Requests are rejected without a quorum, without the
//! state, or after this replica's removal.

use super::batches::PendingReply;
use super::reads::Passing;
use super::{Node, Output, ReadBatch, ReadView, ReadyReads};
use crate::batch::{Refusal, WriteError};
use crate::paxos::{Event, ReplicaId};
use crate::status::Condition;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::sync::Arc;

/// Ticks between two probes for whether a quorum is responding again.
const PROBE_TICKS: u64 = 50;

impl Node {
    /// Returns whether this is a standalone replica that has finished replaying its WAL. With no peers it never falls
    /// behind again, and executes nothing out of order.
    pub(super) fn is_standalone_replay_complete(&self) -> bool {
        self.protocol.is_standalone() && self.executed() >= self.old
    }

    /// Returns whether this is a standalone replica whose state, from now on, includes every acknowledged write.
    pub fn is_current_standalone(&self) -> bool {
        self.is_standalone_replay_complete() && self.is_in_order()
    }

    /// Returns whether requests are accepted and answered as soon as their keys are available: a quorum is reachable,
    /// and this replica need not replay everything first.
    pub fn is_ready(&self) -> bool {
        let answers = match self.own_status().condition {
            Condition::Serving => true,
            Condition::CatchingUp => {
                self.options.recovery.executes_ahead()
                    && self.is_led()
                    && !self.needs_all()
                    && !self.members.have_changed()
            }
            // A standalone replica keeps serving reads, because no peer can have newer data.
            Condition::DiskFull => self.protocol.is_standalone(),
            _ => false,
        };
        answers && self.refusal().is_none()
    }

    /// Returns whether a command on all keys was ordered during a hand-off. All later commands then wait for the
    /// complete state.
    fn needs_all(&self) -> bool {
        self.handoffs.is_open() && self.execution.dependency_log.barrier(Instance::MAX).is_some()
    }

    /// Linearizable read barrier: each read waits until its keys reflect all writes acknowledged so far. The callback
    /// runs on the node's thread, between two batches.
    pub fn when_current(&mut self, question: ReadBatch) {
        self.execution.rest.asked(self.now);
        if question.is_present {
            // Between time slices the state is a log prefix, unless a batch waits for disk space. Reads proceed even
            // then.
            let view = ReadView::Held(Arc::clone(&self.execution.out_of_order.views));
            return self.outputs.push(Output::Pass(question.tell, ReadyReads::Rest, Ok(view)));
        }
        match self.refusal() {
            Some(refusal) => self.outputs.push(Output::Pass(question.tell, ReadyReads::Rest, Err(refusal))),
            None => {
                self.prefetch_read(&question.touches);
                self.reads.add(question);
                self.needs_poll = true;
            }
        }
    }

    /// Returns why requests are currently rejected, if they are.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        if self.is_removed() {
            return Some(Refusal::NoMajority(self.removed_text()));
        }
        if self.down.is_some() {
            let what = match self.reaches_majority() && !self.reaches_leader() {
                true => "no leader can be reached from this replica",
                false => "no majority of the replicas can be reached",
            };
            return Some(Refusal::NoMajority(format!("{what}; the request was not executed, try again later")));
        }
        if self.batches.incarnation().is_none() {
            return Some(Refusal::NoMajority(
                "this replica is new or lost its disk, and has not received the state yet; use another replica, or \
                 try again later"
                    .into(),
            ));
        }
        None
    }

    fn removed_text(&self) -> String {
        format!("replica {} was removed from the cluster: use another replica", self.own)
    }

    /// Repeats the probe read that detects a responding quorum. Too many other reads may have been pending the first
    /// time.
    pub(super) fn probe_quorum(&mut self) {
        if let Some(read) = self.down.filter(|_| self.now.is_multiple_of(PROBE_TICKS)) {
            self.protocol.handle(Event::ReadArrived { read });
        }
    }

    /// Fails the requests that have timed out.
    pub(super) fn expire(&mut self) {
        if self.protocol.is_standalone() {
            return self.expire_standalone();
        }
        let ticks = self.options.ticks(self.options.request_timeout);
        let (mut batches, reads) = (self.batches.expired(self.now, ticks), self.reads.expired(self.now, ticks));
        batches.decided.extend(self.execution.take_late(self.now, ticks));
        let ms = self.options.request_timeout.as_millis();
        let parked = self.reads.expired_parked(self.now, ticks);
        let is_full = self.is_full() || self.log.has_refused_payload();
        let is_why = if is_full { "'s disk is full: it" } else { " is catching up: it" };
        for Passing { tell, passes, .. } in parked {
            let why = format!(
                "this replica{is_why} has not executed the writes that the read must see within {ms} ms; use another \
                 replica, or try again later"
            );
            self.outputs.push(Output::Pass(tell, passes, Err(Refusal::CatchingUp(why))));
        }
        if !batches.decided.is_empty() {
            let state = if is_full { "has a full disk" } else { "is catching up" };
            self.answer_uncertain(
                batches.decided,
                &format!("this replica {state} and did not execute the write within {ms} ms"),
            );
        }
        // These reads did get a read index from a leader.
        for tell in reads.without_headers {
            let why = format!(
                "this replica{is_why} has not received the writes that the read must see within {ms} ms; use another \
                 replica, or try again later"
            );
            self.outputs.push(Output::Pass(tell, ReadyReads::Rest, Err(Refusal::CatchingUp(why))));
        }
        let (batches, reads) = (batches.unknown, reads.without_index);
        // While timed-out batches remain, no write is accepted, so no further timeout would reveal the lost quorum.
        let is_cut_off = self.statuses.is_cut_off(self.now) && (self.leads() || !self.reaches_leader());
        let is_lost_since = is_cut_off && self.down.is_none() && self.batches.is_any_given_up();
        if batches.is_empty() && reads.is_empty() && !is_lost_since {
            return;
        }
        if reads.is_empty() && self.down.is_none() && self.is_quorum_responsive() {
            return self.fail_blocked_writes(batches, ms);
        }
        let why = format!("no majority of the replicas answered within {ms} ms");
        self.answer_uncertain(batches, &why);
        for tell in reads {
            self.outputs.push(Output::Pass(tell, ReadyReads::Rest, Err(Refusal::NoMajority(why.clone()))));
        }
        if self.down.is_none() {
            let read = self.reads.new_id();
            self.down = Some(read);
            self.protocol.handle(Event::ReadArrived { read });
            for tell in self.reads.drain() {
                self.outputs.push(Output::Pass(tell, ReadyReads::Rest, Err(Refusal::NoMajority(why.clone()))));
            }
        }
    }

    /// Returns whether the leader is reachable and a quorum of voters has reported recently.
    fn is_quorum_responsive(&self) -> bool {
        let is_heard = |member: ReplicaId| self.statuses.has_vote(member) && self.statuses.says(member).is_some();
        let configuration = self.configuration();
        let heard = configuration.members().iter().filter(|member| **member == self.own || is_heard(**member));
        !self.is_looking() && heard.count() >= configuration.majority()
    }

    /// Describes why writes are not being committed although a quorum is reachable.
    fn blocking_reason(&self) -> String {
        if self.own_status().condition == Condition::DiskFull {
            return "this replica's disk is full".into();
        }
        if self.transfers.is_receiving() || self.members.have_changed() {
            return "this replica is waiting for the state from another replica".into();
        }
        self.full_disk_in_majority().unwrap_or_else(|| "the cluster is overloaded".into())
    }

    /// Describes a replica with a full disk, if there is no quorum without it.
    pub(super) fn full_disk_in_majority(&self) -> Option<String> {
        let configuration = self.configuration();
        let voters = configuration.members().iter().filter(|it| **it == self.own || self.statuses.has_vote(**it));
        let (full, others): (Vec<ReplicaId>, Vec<_>) =
            voters.partition(|member| self.statuses.of(**member).condition == Condition::DiskFull);
        let full = full.first().filter(|_| others.len() < configuration.majority())?;
        Some(format!("the disk of replica {full} is full, and there is no majority without it"))
    }

    /// Fails writes that timed out although a quorum is reachable.
    fn fail_blocked_writes(&mut self, batches: Vec<PendingReply>, ms: u128) {
        let why = self.blocking_reason();
        tracing::warn!(batches = batches.len(), "{why}: writes were not ordered within {ms} ms");
        self.answer_uncertain(batches, &format!("{why}: the write was not ordered within {ms} ms"));
    }

    fn answer_uncertain(&mut self, batches: impl IntoIterator<Item = PendingReply>, cause: &str) {
        self.outputs.extend(batches.into_iter().map(|reply| reply.uncertain(cause)));
    }

    /// Returns why a write is rejected, if it is. While timed-out writes are pending, a new one would only queue behind
    /// them and use memory.
    pub(super) fn write_refusal(&self) -> Option<Refusal> {
        let hindered = || {
            let reason = format!(
                "{}: earlier writes are still pending; the request was not executed, try again later",
                self.blocking_reason()
            );
            // A standalone server's writes time out only on a full disk, and there is no other replica to try.
            if self.protocol.is_standalone() { Refusal::DiskFull(reason) } else { Refusal::CatchingUp(reason) }
        };
        self.refusal().or_else(|| self.batches.are_given_up().then(hindered))
    }

    /// Like `expire`, for a standalone replica. Its clients wait for a slow disk indefinitely, and time out only if the
    /// disk is full.
    fn expire_standalone(&mut self) {
        if !self.lacks_disk_space() {
            return;
        }
        let ticks = self.options.ticks(self.options.request_timeout);
        let (late, begun) = (self.batches.expired(self.now, ticks), self.execution.take_late(self.now, ticks));
        let waiting = late.decided.into_iter().chain(late.unknown).chain(begun);
        self.answer_uncertain(waiting, "the disk is full, and the write is waiting for free space");
        for Passing { tell, passes, .. } in self.reads.expired_parked(self.now, ticks) {
            let why = "the disk is full: earlier commands on these keys are waiting for space; free some space";
            self.outputs.push(Output::Pass(tell, passes, Err(Refusal::DiskFull(why.into()))));
        }
    }

    /// Fails all waiting requests after this replica's removal. Its proposals may have been decided without its
    /// knowledge.
    pub(super) fn refuse_all(&mut self) {
        let text = self.removed_text();
        self.checkpoints.refuse(&text);
        self.refuse_waiting(&Refusal::NoMajority(text.clone()), &text);
        self.down = None;
    }

    /// Fails all waiting requests after the last cycle, so that clients need not wait for the final checkpoint.
    pub fn shut_down(&mut self) {
        self.send_all_decisions();
        let cause = "the server is shutting down";
        self.refuse_waiting(&Refusal::ShuttingDown, cause);
        self.checkpoints.refuse(cause);
        self.end_change(Err(WriteError::Uncertain(cause.into())));
    }

    /// Seals the WAL for a graceful shutdown. Otherwise, corruption of the last write before the next start would be
    /// mistaken for a torn write.
    ///
    /// # Errors
    /// Returns disk faults other than a full disk.
    pub fn seal_log(&mut self) -> Result<(), Fault> {
        if self.has_unread_log() { Ok(()) } else { self.log.seal() }
    }

    /// Fails every waiting request: proposed writes as uncertain with this cause, all others with the refusal.
    fn refuse_waiting(&mut self, untouched: &Refusal, cause: &str) {
        let proposed = self.batches.give_up().into_iter().chain(self.execution.take_late(self.now, 0));
        self.answer_uncertain(proposed, cause);
        for reply in self.handoffs.batches.give_up() {
            self.outputs.push(Output::Answer(reply, Err(untouched.clone().into())));
        }
        for tell in self.reads.drain() {
            self.outputs.push(Output::Pass(tell, ReadyReads::Rest, Err(untouched.clone())));
        }
        for Passing { tell, passes, .. } in self.reads.drain_parked() {
            self.outputs.push(Output::Pass(tell, passes, Err(untouched.clone())));
        }
    }

    pub(super) fn is_up_again(&mut self, _: Instance) {
        self.down = None;
        self.propose_all();
    }

    /// Returns whether requests are rejected because no quorum responds.
    pub fn is_down(&self) -> bool {
        self.down.is_some()
    }
}
