//! Whether requests are taken: a majority that can't be reached, a state that isn't here, a replica that was removed.

use super::batches::PendingReply;
use super::reads::Passing;
use super::{Node, Output, Passes, Question, View};
use crate::batch::{Refusal, WriteError};
use crate::paxos::{Event, ReplicaId};
use crate::status::Condition;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::sync::Arc;

/// Ticks between two looks whether a majority answers again.
const LOOK_TICKS: u64 = 50;

impl Node {
    /// Whether it is the only replica, and has executed what its log had at the start. Nothing comes from elsewhere: it is never
    /// behind again, and executes nothing ahead of order.
    pub(super) fn is_over_the_old(&self) -> bool {
        self.protocol.is_alone() && self.executed() >= self.old
    }

    /// Whether it is the only replica, and all that was acknowledged is in its state from now on.
    pub fn is_current_alone(&self) -> bool {
        self.is_over_the_old() && self.is_in_order()
    }

    /// Whether requests are taken, and answered as soon as what they touch is here: a majority is reached, and this replica need not
    /// execute all that it missed first.
    pub fn is_ready(&self) -> bool {
        let answers = match self.own_status().condition {
            Condition::Serving => true,
            Condition::CatchingUp => {
                self.options.recovery.executes_ahead()
                    && self.is_led()
                    && !self.needs_all()
                    && !self.members.have_changed()
            }
            // Reads go on where nobody else has anything that they must see.
            Condition::DiskFull => self.protocol.is_alone(),
            _ => false,
        };
        answers && self.refusal().is_none()
    }

    /// Whether something that touches everything was ordered during a hand-off: all that comes after it waits for the whole state.
    fn needs_all(&self) -> bool {
        self.handoffs.is_open() && self.execution.plan.barrier(Instance::MAX).is_some()
    }

    /// Reads wait, each for itself, until the state of what they touch is here as new as all that was acknowledged by
    /// now. What is told then, in the node's thread, is between two batches.
    pub fn when_current(&mut self, question: Question) {
        self.execution.rest.asked(self.now);
        if question.is_present {
            // Between two turns it is that of an instance, unless something waits for room on the disk: reads go on then.
            let view = View::Held(Arc::clone(&self.execution.early.views));
            return self.outputs.push(Output::Pass(question.tell, Passes::Rest, Ok(view)));
        }
        match self.refusal() {
            Some(refusal) => self.outputs.push(Output::Pass(question.tell, Passes::Rest, Err(refusal))),
            None => {
                self.foresee_read(&question.touches);
                self.reads.add(question);
                self.is_stirred = true;
            }
        }
    }

    /// Why requests are not taken, where they are not.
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
                "this replica is new or lost its disk, and has not got the state yet; use another one, or try again later"
                    .into(),
            ));
        }
        None
    }

    fn removed_text(&self) -> String {
        format!("replica {} was removed from the cluster: use another one", self.own)
    }

    /// The read that tells when a majority answers again is asked for anew: too many others may have waited when it first was.
    pub(super) fn look_for_majority(&mut self) {
        if let Some(read) = self.down.filter(|_| self.now.is_multiple_of(LOOK_TICKS)) {
            self.protocol.handle(Event::ReadArrived { read });
        }
    }

    /// Tells those who have waited too long.
    pub(super) fn expire(&mut self) {
        if self.protocol.is_alone() {
            return self.expire_alone();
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
                "this replica{is_why} has not executed within {ms} ms what the read must see; use another one, or try \
                 again later"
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
        // Somebody leads, and has said so.
        for tell in reads.without_headers {
            let why = format!(
                "this replica{is_why} has not heard within {ms} ms of all that the read must see; use another one, or try \
                 again later"
            );
            self.outputs.push(Output::Pass(tell, Passes::Rest, Err(Refusal::CatchingUp(why))));
        }
        let (batches, reads) = (batches.unknown, reads.without_index);
        // While some are given up no write is taken, and so none could wait in vain any more.
        let is_cut_off = self.statuses.is_cut_off(self.now) && (self.leads() || !self.reaches_leader());
        let is_lost_since = is_cut_off && self.down.is_none() && self.batches.is_any_given_up();
        if batches.is_empty() && reads.is_empty() && !is_lost_since {
            return;
        }
        if reads.is_empty() && self.down.is_none() && self.hears_majority() {
            return self.tell_of_hindrance(batches, ms);
        }
        let why = format!("no majority of the replicas answered within {ms} ms");
        self.answer_uncertain(batches, &why);
        for tell in reads {
            self.outputs.push(Output::Pass(tell, Passes::Rest, Err(Refusal::NoMajority(why.clone()))));
        }
        if self.down.is_none() {
            let read = self.reads.new_id();
            self.down = Some(read);
            self.protocol.handle(Event::ReadArrived { read });
            for tell in self.reads.drain() {
                self.outputs.push(Output::Pass(tell, Passes::Rest, Err(Refusal::NoMajority(why.clone()))));
            }
        }
    }

    /// Whether the leader is reached, and a majority of those who have a vote said a moment ago that it is there.
    fn hears_majority(&self) -> bool {
        let is_heard = |member: ReplicaId| self.statuses.has_vote(member) && self.statuses.says(member).is_some();
        let configuration = self.configuration();
        let heard = configuration.members().iter().filter(|member| **member == self.own || is_heard(**member));
        !self.is_looking() && heard.count() >= configuration.majority()
    }

    /// Why writes are not seen to get their places, though a majority is there.
    fn hindrance(&self) -> String {
        if self.own_status().condition == Condition::DiskFull {
            return "this replica's disk is full".into();
        }
        if self.transfers.is_receiving() || self.members.have_changed() {
            return "this replica needs the state from another one first".into();
        }
        self.full_disk_in_majority().unwrap_or_else(|| "the replicas have too much to do".into())
    }

    /// Says whose disk is full, where there is no majority without that replica.
    pub(super) fn full_disk_in_majority(&self) -> Option<String> {
        let configuration = self.configuration();
        let voters = configuration.members().iter().filter(|it| **it == self.own || self.statuses.has_vote(**it));
        let (full, others): (Vec<ReplicaId>, Vec<_>) =
            voters.partition(|member| self.statuses.of(**member).condition == Condition::DiskFull);
        let full = full.first().filter(|_| others.len() < configuration.majority())?;
        Some(format!("the disk of replica {full} is full, and there is no majority without it"))
    }

    /// A majority is there, and the order is not as fast as what clients want.
    fn tell_of_hindrance(&mut self, batches: Vec<PendingReply>, ms: u128) {
        let why = self.hindrance();
        tracing::warn!(batches = batches.len(), "{why}: commands got no place in the order within {ms} ms");
        self.answer_uncertain(batches, &format!("{why}: the write was not ordered within {ms} ms"));
    }

    fn answer_uncertain(&mut self, batches: impl IntoIterator<Item = PendingReply>, cause: &str) {
        self.outputs.extend(batches.into_iter().map(|reply| reply.uncertain(cause)));
    }

    /// Why a write is not taken: what is handed in while others have waited in vain would only wait behind them, and take memory.
    pub(super) fn write_refusal(&self) -> Option<Refusal> {
        let hindered = || {
            Refusal::CatchingUp(format!(
                "{}: commands of before are not executed yet; the request was not executed, try again later",
                self.hindrance()
            ))
        };
        self.refusal().or_else(|| self.batches.are_given_up().then(hindered))
    }

    /// The same where there is nobody else. It waits for its disk as long as that takes, and so do its clients, unless the disk
    /// is full.
    fn expire_alone(&mut self) {
        if !self.lacks_room() {
            return;
        }
        let ticks = self.options.ticks(self.options.request_timeout);
        let (late, begun) = (self.batches.expired(self.now, ticks), self.execution.take_late(self.now, ticks));
        let waiting = late.decided.into_iter().chain(late.unknown).chain(begun);
        self.answer_uncertain(waiting, "the disk is full, and the write is waiting for free space");
        for Passing { tell, passes, .. } in self.reads.expired_parked(self.now, ticks) {
            let why = "the disk is full: older commands on these keys wait for room; free some space";
            self.outputs.push(Output::Pass(tell, passes, Err(Refusal::DiskFull(why.into()))));
        }
    }

    /// This replica takes part no more: nobody who waits gets an answer from it. What it had proposed may have got its place in the
    /// order without that it knows.
    pub(super) fn refuse_all(&mut self) {
        let text = self.removed_text();
        self.checkpoints.refuse(&text);
        self.refuse_waiting(&Refusal::NoMajority(text.clone()), &text);
        self.down = None;
    }

    /// The last cycle is over: all who still wait are told, and need not wait for the last checkpoint to hear nothing.
    pub fn shut_down(&mut self) {
        self.send_all_decisions();
        let cause = "the server is shutting down";
        self.refuse_waiting(&Refusal::ShuttingDown, cause);
        self.checkpoints.refuse(cause);
        self.end_change(Err(WriteError::Uncertain(cause.into())));
    }

    /// For a stop in order: else damage of the last write, in all the time until the next start, would pass for a torn one.
    ///
    /// # Errors
    /// Faults of the disk, other than that it is full.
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
            self.outputs.push(Output::Pass(tell, Passes::Rest, Err(untouched.clone())));
        }
        for Passing { tell, passes, .. } in self.reads.drain_parked() {
            self.outputs.push(Output::Pass(tell, passes, Err(untouched.clone())));
        }
    }

    pub(super) fn is_up_again(&mut self, _: Instance) {
        self.down = None;
        self.propose_all();
    }

    /// Whether requests are refused as no majority answers.
    pub fn is_down(&self) -> bool {
        self.down.is_some()
    }
}
