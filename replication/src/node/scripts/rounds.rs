//! The leader's script rounds.
//!
//! ```text
//!        calls wait              the log allows a draft              finished, or the deadline
//! Open --------------> Holding --------------------------> Running ----------------------------> Open
//!                                                                      the batch is ordered first
//! ```
//!
//! No proposal is ordered while holding or running, so that the batch directly follows the log that the calls read.
//! That only makes it likely: safety rests on the [`Guard`] (L2). If it fails, the calls run again.
//!
//! A round usually begins at once, on top of the batches [in flight](super::in_flight), so several rounds commit at the
//! same time. It holds until they are all executed only after a call has needed one of their keys.
//!
//! The calls that a round leaves go back to their client, which learns of that only after the commit. So that a slow
//! commit does not leave the script thread mostly idle, a round is extended to the duration of the last commit, for as
//! long as no proposal waits.
//!
//! A *submission* is consecutive calls of one client, and its *origin* is that client's replica. A round is *long* once
//! it has run for `BUSY_THRESHOLD`: the timeouts of other requests then pause. `add` queues a submission, and `begin`
//! starts a round. `advance` ends it with `propose`, which submits its batch, if it needs one. Once it has a
//! [verdict](super::proposed), `advance` calls `settle`, which answers the calls.
//!
//! A *proposal* is a batch that waits to be ordered. After a long hold, the state `Yielding` gives proposals their
//! turn. A *runaway* is a call that is ended before the script timeout, for example by a *kill* (`SCRIPT KILL`).

use super::completions::Completions;
use super::in_flight::{PassedOn, UnexecutedBatches};
use super::links::{Links, Route};
use super::proposed::{Proposed, Verdict, verdict_on_first};
use super::runaways::{Cause, Kill, Runaways, Suspect, is_busy, subject};
use super::{is_kill, overloaded, submission_size};
use crate::batch::admission::Reservation;
use crate::batch::round::{
    CallOutcome, Completed, DiscardFlag, Owner, Results, Round, RoundHandle, Stage, TIME_SLICE, UserId,
};
use crate::batch::{self, LocalBatch, LocalCommand, Refusal, WriteError};
use crate::constants::sizes::{MAX_BODY_LEN, MAX_ROUND_CALLS, MAX_SUBMISSION_CALLS, MAX_WAITING_BYTES};
use crate::constants::timeouts::{
    BUSY_LEASE_TICKS, BUSY_PART, BUSY_REPORT_TICKS, BUSY_THRESHOLD, DRAIN_PART, MAX_BUSY_TIME, MAX_YIELD, SCRIPT_PART,
};
use crate::core::Core;
use crate::core::context::Context;
use crate::core::context::output::{Channel, Output, ReadBatch};
use crate::core::ordering::Ordering;
use crate::core::ordering::proposals::{ProposalGate, ROUND_PROXY};
use crate::core::peers::clocks::Timestamp;
use crate::core::peers::message::{PeerMessage, ScriptMessage};
use crate::node::requests::write_refusal;
use crate::paxos::{Ballot, Leadership};
use crate::recovery::Recovery;
use crate::types::header::{Content, Guard};
use bytes::Bytes;
use skink_engine::command::{Plan, ReadTime, ScriptId};
use skink_engine::env::memory::MemoryBudget;
use skink_engine::position::Instance;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The longest extension of a round, however long a commit has stalled.
const MAX_EXTENSION: Duration = Duration::from_millis(100);
/// With a short script timeout, it is one part in this many of that.
const EXTENSION_PART: u32 = 10;
/// No round begins while this many wait for their commit, or while those take this many bytes, as scaled to the memory.
const MAX_PROPOSED: usize = 256;
const MAX_PROPOSED_MEMORY: usize = 64 << 20;

/// Consecutive calls of one client, as the leader has received them.
pub(super) struct Submission {
    origin: Route,
    id: u64,
    ballot: Ballot,
    owner: Owner,
    calls: Vec<Bytes>,
    /// The id of the submission that it follows.
    after: Option<u64>,
    /// The tick at which it arrived.
    since: u64,
    is_withdrawn: bool,
}

impl Submission {
    pub(super) fn new(
        origin: Route,
        id: u64,
        ballot: Ballot,
        owner: Owner,
        calls: Vec<Bytes>,
        after: Option<u64>,
        since: u64,
    ) -> Submission {
        Submission { origin, id, ballot, owner, calls, after, since, is_withdrawn: false }
    }

    fn answer(self, cx: &mut Context, links: &mut Links, outcomes: Vec<CallOutcome>) {
        links.send(cx, self.origin, ScriptMessage::Ran { id: self.id, outcomes });
    }

    /// Tells the origin that none of the calls has run, so that it may send them again.
    fn decline(self, cx: &mut Context, links: &mut Links) {
        self.answer(cx, links, Vec::new());
    }

    fn refuse(self, cx: &mut Context, links: &mut Links, refusal: Refusal) {
        let outcomes = vec![Err(refusal.into()); self.calls.len()];
        self.answer(cx, links, outcomes);
    }

    /// Returns whether this replica may still run the submission. Followers already send to a leader that prepares.
    fn is_current(&self, cx: &Context, ordering: &Ordering) -> bool {
        matches!(ordering.paxos.leadership(), Leadership::Leads | Leadership::Prepares)
            && self.ballot == ordering.paxos.promise()
            && self.origin.is_open(cx)
            && !self.is_withdrawn
    }
}

struct Running {
    handle: RoundHandle,
    submissions: Vec<Submission>,
    guard: Guard,
    /// The instance of the first round whose changes its draft has, and the guard of the last earlier one.
    first_drafted: Instance,
    last_drafted: Option<Guard>,
    /// The time for the header. Unlike the draft's, it may be behind the log's.
    time: Timestamp,
    /// When it began, on the monotonic clock and in ticks.
    began: Duration,
    since: u64,
}

#[derive(Default)]
enum State {
    #[default]
    Open,
    /// Like `Open`, but no hold begins before this tick.
    Yielding {
        until: u64,
    },
    Holding {
        since: u64,
    },
    Running(Running),
}

#[derive(Default)]
pub(super) struct Rounds {
    /// Oldest first.
    queue: VecDeque<Submission>,
    queued_bytes: usize,
    state: State,
    /// Oldest first.
    proposed: VecDeque<Proposed>,
    /// The reads that confirm read-only rounds, until the node takes them.
    pub(super) confirmations: Vec<ReadBatch>,
    /// The changes of the last rounds, while no draft has them.
    passed_on: Option<PassedOn>,
    /// Whether the next call has needed a key of a batch in flight. Its round then waits for all of them.
    has_conflict: bool,
    /// The submissions that have run completely. One that follows another (`after`) may run only once that has.
    completions: Completions,
    /// The time from the last round's proposal to its outcome.
    commit_time: Duration,
    /// The tick until which the last round and its commit may pause the request clocks; 0 if it is short.
    busy_until: u64,
    discard_flag: DiscardFlag,
    runaways: Runaways,
}

impl Rounds {
    pub(super) fn add(&mut self, cx: &mut Context, ordering: &Ordering, links: &mut Links, submission: Submission) {
        let is_member = match submission.origin {
            Route::Own => true,
            Route::Peer(peer, _) => ordering.configuration().has_member(peer),
        };
        if !is_member
            || !submission.is_current(cx, ordering)
            || !(1..=MAX_SUBMISSION_CALLS).contains(&submission.calls.len())
        {
            submission.decline(cx, links);
        } else if is_kill(&submission.calls) {
            self.runaways.add_kill(Kill { origin: submission.origin, id: submission.id, owner: submission.owner });
        } else if self.queued_bytes > MAX_WAITING_BYTES {
            submission.refuse(cx, links, overloaded());
        } else {
            self.queued_bytes += submission_size(&submission.calls);
            self.queue.push_back(submission);
        }
    }

    /// Keeps a submission from beginning. A call that is already running continues, so that its backlog is cleared.
    pub(super) fn withdraw(&mut self, origin: Route, id: u64) {
        let in_round =
            if let State::Running(running) = &mut self.state { &mut running.submissions[..] } else { &mut [] };
        let mut submissions = in_round.iter_mut().chain(&mut self.queue);
        if let Some(submission) = submissions.find(|submission| (submission.origin, submission.id) == (origin, id)) {
            submission.is_withdrawn = true;
        }
    }

    fn pop(&mut self) -> Option<Submission> {
        let submission = self.queue.pop_front()?;
        self.queued_bytes -= submission_size(&submission.calls);
        Some(submission)
    }

    fn put_back(&mut self, submissions: Vec<Submission>) {
        for submission in submissions.into_iter().rev() {
            self.queued_bytes += submission_size(&submission.calls);
            self.queue.push_front(submission);
        }
    }

    pub(super) fn waiting(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn holds_proposals(&self) -> bool {
        matches!(self.state, State::Holding { .. } | State::Running(_))
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.state, State::Running(_))
    }

    /// Returns whether the running or last round has run for long enough to make this replica busy.
    fn is_round_long(&self) -> bool {
        self.busy_until > 0
    }

    pub(super) fn has_work(&self, core: &Core) -> bool {
        verdict_on_first(&self.proposed, core).is_some()
            || match &self.state {
                State::Holding { .. } => self.base_of_next_round(core).is_some(),
                State::Running(running) => running.handle.is_finished(),
                State::Open | State::Yielding { .. } => false,
            }
    }

    /// Accounts for a round's time. A long round makes this replica busy, until its batch is executed.
    pub(super) fn tick(&mut self, cx: &mut Context, ordering: &Ordering, links: &mut Links) {
        if let State::Running(running) = &self.state {
            let threshold = BUSY_THRESHOLD.min(cx.options.request_timeout / BUSY_PART);
            if cx.now >= running.since + cx.options.ticks(threshold) {
                self.busy_until = cx.now + cx.options.ticks(MAX_BUSY_TIME);
            }
        } else if self.proposed.is_empty() || !ordering.leads() {
            return;
        }
        if cx.now < self.busy_until {
            cx.request_clock.on_busy();
            if cx.now.is_multiple_of(BUSY_REPORT_TICKS) {
                cx.broadcast(Channel::Control, &PeerMessage::Busy);
                if matches!(self.state, State::Running(_)) {
                    cx.broadcast(Channel::Control, &PeerMessage::Script(ScriptMessage::Running));
                    links.send(cx, Route::Own, ScriptMessage::Running);
                }
            }
        }
    }

    /// Answers the rounds whose batches are executed, and ends the hold or the running round if that is due. A round is
    /// proposed if it is finished, overdue or interrupted as a runaway, and dropped if it has lost its instance.
    pub(super) fn advance(&mut self, core: &mut Core, recovery: &Recovery, links: &mut Links) {
        self.settle_all(core, links);
        if let State::Running(running) = &self.state
            && has_waiting_proposals(&core.ordering)
        {
            running.end_extension(&core.cx);
        }
        let max_drain = core.cx.options.request_timeout / DRAIN_PART;
        let max_run = core.cx.options.script_timeout;
        // If the round has run for long enough to be killed, check whether its current call is a runaway.
        let mut is_interrupted = false;
        if let State::Running(running) = &self.state
            && is_busy(&core.cx, running.charged_since(&core.cx))
            && let Some((number, script)) = running.handle.current_call()
        {
            let suspect = Suspect { user: user_of_call(&running.submissions, number), script };
            self.runaways.deny_kills(&mut core.cx, links, suspect);
            let (since, load_deadline) = (running.charged_since(&core.cx), running.handle.load_deadline());
            is_interrupted = self.runaways.interruption(&core.cx, suspect, since, load_deadline).is_some();
        }
        let is_overdue = match &self.state {
            State::Running(running) => is_late(&core.cx, running.charged_since(&core.cx), max_run),
            _ => false,
        };
        self.state = match std::mem::take(&mut self.state) {
            State::Yielding { until } if core.cx.now >= until => State::Open,
            State::Holding { since } if is_late(&core.cx, since, max_drain) => {
                yield_after(&core.cx, &core.ordering, since)
            }
            State::Holding { .. } if !can_run(core, recovery) || self.queue.is_empty() => State::Open,
            State::Running(running) if !running.is_current(core, recovery) => {
                self.put_back(running.submissions);
                State::Open
            }
            State::Running(running) if running.handle.is_finished() || is_interrupted || is_overdue => {
                self.propose(core, recovery, running, is_overdue)
            }
            // Commit the finished calls now, before their clients time out. The long call restarts in a later round.
            State::Running(running)
                if self.is_round_long() && running.handle.completed_calls() >= running.submissions[0].calls.len() =>
            {
                self.propose(core, recovery, running, false)
            }
            state => state,
        };
        // A standalone server may answer a read-only round at once.
        self.settle_all(core, links);
        if !matches!(self.state, State::Running(_)) {
            self.runaways.dismiss_kills(&mut core.cx, links);
        }
        self.prune_queue(core, recovery, links);
    }

    /// Settles the rounds that have a verdict, in their order.
    fn settle_all(&mut self, core: &mut Core, links: &mut Links) {
        let mut again = Vec::new();
        while let Some(verdict) = verdict_on_first(&self.proposed, core)
            && let Some(proposed) = self.proposed.pop_front()
        {
            self.commit_time = core.cx.elapsed().saturating_sub(proposed.at);
            again.extend(self.settle(&mut core.cx, links, proposed, verdict));
        }
        self.put_back(again);
    }

    /// Answers the waiting submissions that cannot run here.
    fn prune_queue(&mut self, core: &mut Core, recovery: &Recovery, links: &mut Links) {
        // A shutdown cannot wait for the whole queue.
        if links.has_closing() {
            let (declined, kept): (Vec<_>, _) =
                std::iter::from_fn(|| self.pop()).partition(|submission| links.is_closing(submission.origin));
            for submission in declined {
                submission.decline(&mut core.cx, links);
            }
            self.put_back(kept);
        }
        while let Some(submission) = self.pop() {
            if !submission.is_current(&core.cx, &core.ordering) {
                submission.decline(&mut core.cx, links);
            } else if let Some(refusal) = write_refusal(core, recovery).or_else(|| timeout(core, &submission)) {
                submission.refuse(&mut core.cx, links, refusal);
            } else {
                return self.put_back(vec![submission]);
            }
        }
    }

    /// Begins a hold if calls wait, and starts their round once the log allows a draft. `may_hold` says that the queued
    /// proposals have had their turn (L4).
    pub(super) fn begin(&mut self, core: &mut Core, recovery: &Recovery, links: &mut Links, may_hold: bool) {
        let is_new_hold = matches!(self.state, State::Open)
            && may_hold
            && !self.queue.is_empty()
            && self.has_capacity()
            && can_run(core, recovery);
        if is_new_hold {
            self.state = State::Holding { since: core.cx.now };
        }
        if matches!(self.state, State::Holding { .. })
            && let Some(unexecuted) = self.base_of_next_round(core)
        {
            let submissions = self.take_submissions(core, links);
            self.state = if submissions.is_empty() { State::Open } else { self.run(core, unexecuted, submissions) };
            // Proposals may have been held back in vain.
            core.cx.wake_if(!is_new_hold && !self.holds_proposals());
        }
    }

    /// Returns whether the rounds that wait for their commit allow another.
    fn has_capacity(&self) -> bool {
        let memory: usize = self.proposed.iter().map(|proposed| proposed.memory).sum();
        self.proposed.len() < MAX_PROPOSED && memory < MemoryBudget::of_process().scale(MAX_PROPOSED_MEMORY)
    }

    /// Returns the batches that a round would follow if it began now, or `None` if it must wait.
    fn base_of_next_round(&self, core: &Core) -> Option<UnexecutedBatches> {
        // The commit of a long round pauses the request clocks, which the next round would end.
        let must_drain = self.has_conflict || self.is_round_long();
        if must_drain && core.executed() < core.paxos().accepted() {
            return None;
        }
        // The fate of earlier rounds must be known, or be tied to that of this one. One of their batches that has lost
        // its instance must also be ordered before any other of its proxy (O3).
        UnexecutedBatches::of(core).filter(|unexecuted| {
            let last_batch = core.ordering.batches.last_of(core.ordering.global_proxy(ROUND_PROXY));
            self.proposed.iter().rfind(|it| it.has_batch).is_none_or(|last| unexecuted.has_round(last.guard))
                && self
                    .proposed
                    .back()
                    .is_none_or(|last| last.guard.leadership == core.ordering.next_guard().leadership)
                && last_batch.is_none_or(|id| unexecuted.has_batch(id))
        })
    }

    /// Takes the waiting submissions for the next round.
    fn take_submissions(&mut self, core: &mut Core, links: &mut Links) -> Vec<Submission> {
        let (mut taken, mut skipped, mut calls) = (Vec::<Submission>::new(), Vec::new(), 0);
        while calls < MAX_ROUND_CALLS
            && let Some(submission) = self.pop()
        {
            let origin = submission.origin;
            let will_have_run = |id| {
                self.completions.contains(origin, id) || taken.iter().rev().any(|it| (it.origin, it.id) == (origin, id))
            };
            // Replies must not pile up behind a slow link.
            if !submission.is_current(&core.cx, &core.ordering) || links.is_congested(origin) {
                skipped.push(submission);
            } else if submission.after.is_none_or(will_have_run) {
                calls += submission.calls.len();
                taken.push(submission);
            } else {
                submission.decline(&mut core.cx, links);
            }
        }
        self.put_back(skipped);
        taken
    }

    /// Passes a round to the runtime, and returns the next state.
    fn run(&mut self, core: &mut Core, unexecuted: UnexecutedBatches, submissions: Vec<Submission>) -> State {
        let cx = &core.cx;
        let (guard, time) = (core.ordering.next_guard(), cx.timestamp());
        let settled_ms = core.execution.progress().time_ms.max(unexecuted.latest_time_ms());
        let read_time = ReadTime { now_ms: time.ms().max(settled_ms), settled_ms };
        let last_drafted = self.passed_on.as_ref().map(|it| it.last);
        let (in_flight, first_drafted) = unexecuted.into_in_flight(self.passed_on.take());
        let last_drafted = last_drafted.filter(|_| first_drafted < guard.instance);
        let max_len = batch::max_len(&cx.engine, (!core.paxos().is_standalone()).then_some(MAX_BODY_LEN));
        let calls = submissions.iter().flat_map(|submission| &submission.calls).cloned().collect();
        let (round, handle) =
            Round::new(&cx.engine, (guard.instance, read_time), in_flight, max_len, calls, &self.discard_flag);
        if !has_waiting_proposals(&core.ordering) {
            let max_extension = MAX_EXTENSION.min(cx.options.script_timeout / EXTENSION_PART);
            handle.set_extension(self.commit_time.saturating_sub(TIME_SLICE).min(max_extension));
        }
        let (began, since) = (cx.elapsed(), cx.now);
        let running = Running { handle, submissions, guard, first_drafted, last_drafted, time, began, since };
        (self.busy_until, self.has_conflict) = (0, false);
        core.cx.emit(Output::RunRound(Box::new(round)));
        State::Running(running)
    }

    /// Ends a round, proposes the writes of its complete calls, and returns the next state.
    fn propose(&mut self, core: &mut Core, recovery: &Recovery, running: Running, is_overdue: bool) -> State {
        let gate = recovery.proposal_gate(core);
        let Core { cx, ordering, .. } = core;
        let since = running.charged_since(cx);
        let Running { handle, mut submissions, guard, first_drafted, last_drafted, time, .. } = running;
        let mut results = handle.end();
        let kills = self.review_calls(cx, &mut results, &submissions, since, is_overdue);

        // The submissions in which no call has run wait for the next round.
        let begun = count_begun(&submissions, results.calls.len());
        self.put_back(submissions.split_off(begun));
        // A call that goes back to its client is not in the next round, which therefore need not wait for it.
        let are_complete =
            submissions.iter().map(|submission| submission.calls.len()).sum::<usize>() == results.calls.len();
        self.has_conflict = results.has_conflict && are_complete;
        if submissions.is_empty() {
            // No call has run. After a conflict, the next hold waits for its cause. Otherwise retry in the next tick.
            return if self.has_conflict { State::Open } else { State::Yielding { until: cx.now + 1 } };
        }

        // Decide this first, or the round's own batch would count as a waiting proposal.
        let next = match yield_after(cx, ordering, since) {
            // Connections hold their writes back until they learn that the round is over.
            State::Open if self.is_round_long() => State::Yielding { until: cx.now + 2 * BUSY_LEASE_TICKS },
            next => next,
        };

        let memory = replies_len(&results.calls)
            + results.transactions.iter().map(Plan::memory).sum::<usize>()
            + results.drafted.as_ref().map_or(0, |(drafted, _)| drafted.memory());
        self.note_completions(&submissions, &results.calls);
        // A call that was interrupted has not told what it has seen.
        let has_batch = results.needs_log
            || !results.transactions.is_empty()
            || results.stage != Stage::Finished
            || self.is_round_long();
        let (calls, verdict, at, since) = (results.calls, Arc::default(), cx.elapsed(), cx.request_clock.now());
        let unconfirmed = results.unconfirmed;
        let proposed =
            Proposed { guard, has_batch, submissions, calls, unconfirmed, memory, kills, verdict, at, since };
        if !has_batch {
            self.confirmations.extend(proposed.confirmation(core));
            self.proposed.push_back(proposed);
            // The draft has only the changes of earlier rounds, and perhaps trees that the store should have back.
            match (results.drafted, last_drafted.filter(|last| last.instance > core.executed())) {
                (Some((_, changes)), Some(last)) => {
                    self.passed_on = Some(PassedOn { changes, first: first_drafted, last })
                }
                (Some((_, changes)), None) => changes.release(&core.cx.engine),
                (None, _) => {}
            }
            return next;
        }
        let mut batch = round_batch(ordering, results.transactions, results.encoded);
        batch.content.set_guard(guard);
        batch.content.set_max_written(results.reservation.as_ref().map_or(0, Reservation::max_written));
        let reply = proposed.batch_reply(results.reservation);
        self.proposed.push_back(proposed);
        let id = ordering.submit_at(cx, gate, ROUND_PROXY, batch, time, Some(reply));
        if let (Some(id), Some((drafted, changes))) = (id, results.drafted) {
            ordering.batches.set_drafted(&id, drafted);
            self.passed_on = Some(PassedOn { changes, first: first_drafted, last: guard });
        }

        // The held writes carry the time of their arrival. Advance the log's time first, or a lock that one of them
        // takes could have expired before it is acknowledged.
        if self.is_round_long() {
            let empty = ordering.own_batch(Vec::new());
            ordering.submit(cx, gate, ROUND_PROXY, empty, None);
        }
        next
    }

    /// Records the submissions whose calls are all among the first `calls` of a round.
    fn note_completions(&mut self, submissions: &[Submission], mut calls: &[Completed]) {
        for submission in submissions {
            let Some(own) = calls.split_off(..submission.calls.len()) else { return };
            self.completions.add(submission.origin, submission.id, replies_len(own));
        }
    }

    /// Decides on the call that was running when its round ended: it is aborted if the round is overdue or the call is
    /// a runaway, or else starts again in a later round. Then reports all aborted calls, and completes their errors.
    /// Returns the kills that have ended a call.
    fn review_calls(
        &mut self,
        cx: &Context,
        results: &mut Results,
        submissions: &[Submission],
        since: u64,
        is_overdue: bool,
    ) -> Vec<Kill> {
        let finished_calls = results.calls.len();
        let mut interruption = None;
        if let Stage::InCall(began) = results.stage {
            // Only now is it certain which call was running.
            let suspect = Suspect { user: user_of_call(submissions, finished_calls), script: results.script };
            let cause = self.runaways.interruption(cx, suspect, since, results.load_deadline);
            interruption = cause.or(is_overdue.then_some(Cause::Timeout));
            if interruption.is_some() {
                results.calls.push(interrupted_call(cx, results.script, began));
            }
        }
        report_aborts(results, finished_calls);
        let last_user = user_of_call(submissions, results.calls.len().saturating_sub(1));
        self.runaways.review(cx, &mut results.calls, last_user, since, interruption)
    }

    /// Answers the calls of a round, or returns its submissions if they must run again.
    fn settle(&mut self, cx: &mut Context, links: &mut Links, proposed: Proposed, verdict: Verdict) -> Vec<Submission> {
        let is_aborted = matches!(verdict, Verdict::Aborted);
        if !matches!(verdict, Verdict::Confirmed) {
            (self.passed_on, self.completions) = (None, Completions::default());
        } else if let Some(passed_on) = self.passed_on.take_if(|it| proposed.has_batch && it.last == proposed.guard) {
            passed_on.changes.release(&cx.engine);
        }
        proposed.kills.into_iter().for_each(|kill| kill.settle(cx, links, is_aborted));
        let error = match verdict {
            Verdict::Confirmed => {
                proposed.unconfirmed.confirm();
                None
            }
            Verdict::Aborted => return proposed.submissions,
            Verdict::Failed(error) => Some(error),
        };
        let mut outcomes = proposed.calls.into_iter().map(|call| match &error {
            None => call.reply.map_err(WriteError::from),
            Some(error) if call.has_writes => Err(error.clone()),
            Some(error) => Err(error.clone().for_read().into()),
        });
        for submission in proposed.submissions {
            let outcomes = outcomes.by_ref().take(submission.calls.len()).collect();
            submission.answer(cx, links, outcomes);
        }
        Vec::new()
    }

    /// Returns all submissions that have had no effect to their origins.
    pub(super) fn decline_all(&mut self, cx: &mut Context, links: &mut Links) {
        if let State::Running(running) = std::mem::take(&mut self.state) {
            self.put_back(running.submissions);
        }
        while let Some(read_only) = self.proposed.pop_back_if(|round| !round.has_batch) {
            self.put_back(read_only.submissions);
        }
        while let Some(submission) = self.pop() {
            submission.decline(cx, links);
        }
    }
}

impl Running {
    /// Shortens the extension to the part that has passed.
    fn end_extension(&self, cx: &Context) {
        let passed = cx.elapsed().saturating_sub(self.began + TIME_SLICE);
        self.handle.set_extension(self.handle.extension().min(passed));
    }

    /// Returns the tick from which the round's time counts. Its extension delays no write, and must not take time from
    /// the last call.
    fn charged_since(&self, cx: &Context) -> u64 {
        self.since + self.handle.extension().div_duration_f64(cx.options.tick) as u64
    }

    /// Returns whether the round's instance is still free. Stop signs and barriers are not held back.
    fn is_current(&self, core: &Core, recovery: &Recovery) -> bool {
        can_run(core, recovery) && core.ordering.next_guard() == self.guard
    }
}

/// Returns the user of a round's call. Calls are numbered from 0.
fn user_of_call(submissions: &[Submission], number: usize) -> UserId {
    let mut owners =
        submissions.iter().flat_map(|submission| std::iter::repeat_n(submission.owner, submission.calls.len()));
    owners.nth(number).unwrap_or_default().user
}

/// Returns how many of a round's submissions contain one of its first `calls` calls.
fn count_begun(submissions: &[Submission], calls: usize) -> usize {
    let mut begun = 0;
    let mut covered_calls = 0;
    while covered_calls < calls {
        covered_calls += submissions[begun].calls.len();
        begun += 1;
    }
    begun
}

/// Returns the result of a call that began at `began` and is aborted now. The error names the script timeout;
/// [`Runaways::review`] replaces it if the cause is another.
fn interrupted_call(cx: &Context, script: Option<ScriptId>, began: Duration) -> Completed {
    let text = format!(
        "the {} ran for more than {} ms, so it had no effect; do less in each call, or raise --script-timeout-ms",
        subject(script),
        cx.options.script_timeout.as_millis()
    );
    let run_time = cx.elapsed().saturating_sub(began);
    Completed { reply: Err(Refusal::Rejected(text)), has_writes: false, script, run_time }
}

/// Tells the round's observer of each aborted script. The first `finished_calls` calls have ended by themselves.
fn report_aborts(results: &Results, finished_calls: usize) {
    let Some(observe) = &results.abort_observer else { return };
    for (number, call) in results.calls.iter().enumerate() {
        if let (Err(Refusal::Rejected(_)), Some(script)) = (&call.reply, call.script) {
            let is_interrupted = number == finished_calls;
            observe(script, is_interrupted);
        }
    }
}

/// Returns the bytes of the replies of some calls.
fn replies_len(calls: &[Completed]) -> usize {
    calls.iter().flat_map(|call| &call.reply).map(Bytes::len).sum()
}

/// Builds the batch of a round's transactions, which the script thread has already `encoded` if they are large. A
/// round without any needs one to fix its time, if it has seen an expiry (L3).
fn round_batch(ordering: &mut Ordering, transactions: Vec<Plan>, encoded: Option<(Content, Bytes)>) -> LocalBatch {
    match encoded {
        Some((content, payload)) => {
            let commands = transactions.into_iter().map(LocalCommand::ordered).collect();
            LocalBatch { proxy: 0, commands, content, payload }
        }
        None => ordering.own_batch(transactions),
    }
}

/// Returns whether this replica leads, can propose, and has nothing left to recover (L4).
fn can_run(core: &Core, recovery: &Recovery) -> bool {
    let can_propose = core.ordering.leads()
        && !core.ordering.is_new()
        && core.cx.peers.clocks.are_compared()
        && recovery.proposal_gate(core) != ProposalGate::Closed;
    can_propose && !core.is_replaying() && !recovery.phase().is_handoff() && !recovery.needs_written_wal()
}

fn has_waiting_proposals(ordering: &Ordering) -> bool {
    ordering.queue().waiting() > 0
}

/// Ticks are skipped while the process is paused, so a pause does not count against a script.
fn is_late(cx: &Context, since: u64, limit: Duration) -> bool {
    cx.now > since + cx.options.ticks(limit)
}

/// Returns the state after a hold. If writes have waited beyond the time slice, they get as much time to themselves,
/// but not so much that the waiting calls time out.
fn yield_after(cx: &Context, ordering: &Ordering, since: u64) -> State {
    let excess = cx.now.saturating_sub(since + cx.options.ticks(TIME_SLICE));
    if excess > 0 && has_waiting_proposals(ordering) {
        let longest = MAX_YIELD.min(cx.options.request_timeout / SCRIPT_PART);
        State::Yielding { until: cx.now + excess.min(cx.options.ticks(longest)) }
    } else {
        State::Open
    }
}

/// Returns the error for a submission that has waited too long. As for writes, a standalone server has no time limit
/// unless its disk is full.
fn timeout(core: &Core, submission: &Submission) -> Option<Refusal> {
    if core.cx.now < core.cx.request_clock.restarted(submission.since) + core.cx.options.request_ticks() {
        return None;
    }
    let text = |why| format!("{why}; the request was not executed, try again later");
    if core.lacks_disk_space() {
        Some(Refusal::DiskFull(text("the disk is full")))
    } else if core.paxos().is_standalone() {
        None
    } else if core.is_behind() {
        Some(Refusal::Unavailable(text("the leader is catching up, and cannot run scripts yet")))
    } else {
        Some(overloaded())
    }
}
