//! A connection's unanswered requests, and the order of their replies.
//!
//! Commands take effect and are answered in the order they were sent. A request is answered immediately, waits in the
//! queue for the proxy, or runs as an [`Operation`]. A request that depends on earlier ones being answered is deferred
//! until the queue is empty.
//!
//! A *logged* command goes through a batch of the proxy. Its reply arrives in the connection's `Mailbox`, as does the
//! signal that a queued read may execute. `collect_replies` moves the results from there to the output.
//! A ready read comes with a *view*, which may pause out-of-order execution for as long as it is kept.

pub(super) mod backlog;
pub(super) mod calls;
mod consumer;
pub(super) mod deadlock;
pub(super) mod input;
pub(super) mod operation;
pub(super) mod output;

use super::thread::ThreadContext;
use crate::activity::clients::Client;
use crate::config::sizes::{MAX_CONNECTION_BYTES, MAX_OUTPUT, MAX_THREAD_BYTES};
use crate::gate::{Queue, Rejection};
use crate::proxy::errors::refusal_text;
use crate::proxy::redelivery::TakeOutcome;
use crate::proxy::throttle::Balance;
use crate::proxy::{Completion, Funding, Mailbox, Observer, Submission, read_at_current_time};
use crate::redis::{Request, Shape, WaitsFor};
use crate::resp::{Frame, ReplyWriter};
use bytes::{Bytes, BytesMut};
use calls::Calls;
use consumer::Consumer;
use operation::{Effect, Operation, OperationResult};
use output::{Ending, Output};
use skink_engine::command::{
    Access, Action, CommandError, Cost, Footprint, MAX_REPLY_LEN, Plan, PlannedKey, Reply, Stored, StringCommand,
};
use skink_engine::key::ValueType;
use skink_engine::position::Instance;
use skink_replication::batch::admission::SmallWrite;
use skink_replication::batch::round::CallOutcome;
use std::collections::VecDeque;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Number of unanswered requests at which the server stops reading from a connection.
const MAX_QUEUE_LEN: usize = 2048;
/// The units of work of local reads after which a connection yields to the others: a few milliseconds.
const MAX_SLICE_WORK: u64 = 16 << 20;
/// The estimated bytes and work from which a logged command on strings is timed. Timing all of them would add about 4 %
/// to the instructions of a pipelined `SET`.
const MIN_TIMED_BYTES: usize = 128 << 10;

/// An unanswered request.
enum Entry {
    /// A command in the replicated log, with the approximate bytes of request and reply.
    Logged { shape: Shape, bytes: usize, access: Access, is_take: bool },
    /// A read that executes when the mailbox reports that it is ready.
    Read { plan: Plan, shape: Shape, bytes: usize, freshness: Freshness },
    /// A script call, with the bytes of its request. The queue then has no logged commands or reads.
    Script { bytes: usize, access: Access },
    /// An encoded reply that is queued behind an unanswered request.
    Encoded(Bytes),
}

/// How recent the state must be for a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    /// Must include all acknowledged writes, which requires a round trip to the other replicas.
    ReadIndex,
    /// Must include all acknowledged writes, which this replica's state always does.
    Local,
    /// May be stale.
    Stale,
}

/// The outcome of a local read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalRead {
    /// The reply was written. For a single-key read that found a value, holds the instance that wrote it.
    Answered(Option<Instance>),
    /// The read found a key that has expired by the local clock but not by the ordered time, or writes to its
    /// collection kept overtaking it, or it lacks nodes.
    NeedsLog,
    /// The reply is too long to be built on this thread.
    TooLong,
}

/// The operation of a search, which may take so long that its client leaves.
#[derive(Clone, Copy)]
pub(super) struct RunningSearch {
    pub(super) began: Instant,
    /// The bytes of its request.
    pub(super) bytes: usize,
}

/// Returns the approximate bytes of a command's request and reply, which count toward the limits of the queue.
#[inline]
pub(super) fn logged_bytes(plan: &Plan, cost: &Cost) -> usize {
    plan.size() + cost.weight() as usize + cost.reply_bytes
}

/// The requests of a connection, from their start until their replies are sent.
pub(crate) struct Pipeline {
    context: Rc<ThreadContext>,
    mailbox: Rc<Mailbox>,
    queue: VecDeque<Entry>,
    /// Number of `Entry::Logged` in `queue`.
    logged: usize,
    /// Number of `Entry::Script` in `queue`.
    script_calls: usize,
    /// Total bytes of the entries in `queue`.
    queued_bytes: usize,
    /// How heavy the connection's recent writes were, for the throttle.
    balance: Balance,
    /// The work of local reads since the connection last yielded because of it.
    work: u64,
    /// Whether a request has been answered by a read at once, until the connection asks.
    has_read: bool,
    /// While an operation runs, no request starts and no queued request is answered.
    operation: Option<Operation>,
    /// The effect of the latest operation.
    effect: Effect,
    /// Set while the operation is a search.
    search: Option<RunningSearch>,
    /// What replaces the newest request if that fails. No later request starts before that is known.
    fallback: Option<Operation>,
    /// The next request, if it must wait until `queue` is empty.
    deferred: Option<Request<Plan>>,
    output: Output,
    /// The statistics and the reply mode of each unanswered request. These are not only script calls.
    calls: Calls,
    /// Reports to redelivery what becomes of the connection's takes.
    consumer: Consumer,
    /// How the request that was answered last has ended.
    last_ending: Ending,
    /// The errors of writes that have exceeded a limit, until they are reported.
    exceeded_limits: Vec<CommandError>,
}

impl Pipeline {
    pub(super) fn new(context: Rc<ThreadContext>, client: Arc<Client>) -> Pipeline {
        Pipeline {
            mailbox: Rc::default(),
            queue: VecDeque::new(),
            logged: 0,
            script_calls: 0,
            queued_bytes: 0,
            balance: Balance::default(),
            work: 0,
            has_read: false,
            operation: None,
            effect: Effect::None,
            search: None,
            fallback: None,
            deferred: None,
            last_ending: Ending::Other,
            exceeded_limits: Vec::new(),
            output: Output::new(Rc::clone(&context), Arc::clone(&client)),
            consumer: Consumer::new(Rc::clone(&context), client.id()),
            calls: Calls::new(Rc::clone(&context), client),
            context,
        }
    }

    pub(super) fn calls(&self) -> &Calls {
        &self.calls
    }

    pub(super) fn calls_mut(&mut self) -> &mut Calls {
        &mut self.calls
    }

    pub(super) fn consumer(&mut self) -> &mut Consumer {
        &mut self.consumer
    }

    /// Ends a *step*, in which the connection has started or advanced a request, and accounts for any reply written at
    /// the output's offset `reply_start`. `is_last` tells that the newest request has no more commands to start.
    pub(super) fn end_step(&mut self, reply_start: usize, is_last: bool) {
        if is_last && self.operation.is_none() && self.deferred.is_none() && !self.output.is_blocking() {
            // The newest request is complete once the entries that are now queued are answered.
            self.calls.place(self.queue.len());
        }
        // A step that has only queued a request has completed none.
        if self.output.len() > reply_start || self.queue.is_empty() {
            self.account(reply_start);
        }
    }

    /// Completes the request whose reply was written at `reply_start`, if any: starts its fallback, ends its blocking,
    /// records its statistics, and drops the reply if `CLIENT REPLY` has suppressed it.
    fn account(&mut self, reply_start: usize) {
        if self.fallback.is_some() && self.output.len() > reply_start {
            self.settle_fallback(reply_start);
        }
        if self.output.is_blocking() && self.output.len() > reply_start {
            self.output.end_blocking();
            self.calls.place(0);
        }
        let (ending, is_suppressed) = (self.output.ending(), self.calls.is_oldest_silent());
        let (reply, lookups) = self.output.take_written(reply_start);
        lookups.add_to(&self.context.counters);
        // An operation still owes the reply of the request that started it.
        if self.operation.is_none() {
            self.last_ending = ending;
            self.calls.finish(reply);
        }
        if is_suppressed {
            // The output does not fill up, so only this makes the connection yield between large replies.
            self.work += reply.len() as u64;
            self.output.discard(reply_start);
        }
    }

    /// Withdraws the reply at `reply_start` and starts the fallback, if the request was too large.
    #[cold]
    fn settle_fallback(&mut self, reply_start: usize) {
        if let Some(fallback) = self.fallback.take().filter(|_| self.output.ending() == Ending::TooLarge) {
            self.output.truncate(reply_start);
            self.start_with_effect(fallback, Effect::Uncertain);
        }
    }

    /// Returns whether the latest reply has told the client that its transaction has committed.
    pub(super) fn has_committed(&self) -> bool {
        self.last_ending == Ending::Committed
    }

    pub(super) fn take_exceeded_limit(&mut self) -> Option<CommandError> {
        self.exceeded_limits.pop()
    }

    pub(super) fn output(&self) -> &Output {
        &self.output
    }

    /// Returns the output buffer. Writing to it bypasses the queue; a new request uses [`Pipeline::reply`] instead.
    pub(super) fn output_mut(&mut self) -> &mut Output {
        &mut self.output
    }

    pub(super) fn mailbox(&self) -> &Rc<Mailbox> {
        &self.mailbox
    }

    /// Returns whether the queue is empty.
    pub(super) fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns whether the queue is empty and no operation runs.
    pub(super) fn is_idle(&self) -> bool {
        self.is_drained() && self.operation.is_none()
    }

    /// Returns whether every started request is answered and its reply is sent.
    pub(super) fn is_finished(&self) -> bool {
        self.is_idle() && self.output.len() == 0
    }

    /// Returns whether a command that goes through the replicated log is unanswered.
    pub(super) fn has_logged_commands(&self) -> bool {
        self.logged > 0
    }

    /// Returns what is unanswered, for the gate.
    pub(super) fn queue(&self) -> Queue {
        match (self.has_logged_commands(), self.is_drained()) {
            (true, _) => Queue::Logged,
            (false, true) => Queue::Empty,
            (false, false) => Queue::Local,
        }
    }

    pub(super) fn balance_mut(&mut self) -> &mut Balance {
        &mut self.balance
    }

    /// Returns the number of unanswered script calls.
    pub(super) fn script_calls(&self) -> usize {
        self.script_calls
    }

    /// Returns whether no other connection of this thread has been active lately.
    pub(crate) fn is_alone(&self) -> bool {
        self.context.proxy.has_one_client()
    }

    /// Returns the bytes that wait with script calls, which the proxy does not account for.
    pub(super) fn script_bytes(&self) -> usize {
        if self.has_script_calls() { self.queued_bytes } else { 0 }
    }

    pub(super) fn has_script_calls(&self) -> bool {
        self.script_calls > 0
    }

    /// Returns whether any of these requests is unanswered.
    pub(super) fn has_unanswered(&self, requests: WaitsFor) -> bool {
        match requests {
            WaitsFor::Nothing => false,
            WaitsFor::Scripts => self.has_script_calls(),
            // The queue never has both commands and script calls.
            WaitsFor::Commands => !self.is_drained() && !self.has_script_calls(),
            WaitsFor::Everything | WaitsFor::Contents => !self.is_drained(),
        }
    }

    /// Reserves the place of a script call's reply.
    pub(super) fn add_script_call(&mut self, bytes: usize, access: Access) {
        self.script_calls += 1;
        self.queued_bytes += bytes;
        self.queue.push_back(Entry::Script { bytes, access });
    }

    /// Answers the oldest script call. The reply is already in memory, so it does not wait for capacity.
    pub(super) fn answer_script_call(&mut self, outcome: CallOutcome, is_commit: bool, run_time: Option<Duration>) {
        while self.answer_oldest() {}
        let Some(Entry::Script { bytes, access }) = self.queue.pop_front() else { unreachable!("a call is queued") };
        self.script_calls -= 1;
        self.queued_bytes -= bytes;
        let reply_start = self.output.len();
        self.output.write_outcome(outcome, access, |output, reply| {
            output.set_ending(if is_commit { Ending::Committed } else { Ending::Other });
            output.write_encoded(&reply)
        });
        self.output.update_charge();
        self.calls.add_own_time(run_time);
        self.calls.advance();
        self.account(reply_start);
    }

    /// Returns whether another request may start.
    pub(super) fn can_accept(&self) -> bool {
        let can_queue = self.is_drained()
            || self.deferred.is_none()
                && self.fallback.is_none()
                && self.queue.len() < MAX_QUEUE_LEN
                && self.queued_bytes + self.calls.bytes() < MAX_CONNECTION_BYTES
                && self.context.proxy.bytes() < MAX_THREAD_BYTES;
        can_queue && self.can_answer()
    }

    fn can_answer(&self) -> bool {
        self.operation.is_none() && self.output.has_capacity()
    }

    /// Returns whether local reads have done so much work that other connections should run first.
    pub(super) fn is_slice_over(&self) -> bool {
        self.work >= MAX_SLICE_WORK
    }

    /// Counts other work on this thread toward the slice.
    pub(super) fn add_work(&mut self, work: u64) {
        self.work += work;
    }

    /// Records that other connections have had their turn.
    pub(super) fn begin_slice(&mut self) {
        self.work = 0;
    }

    /// Keeps `request`, and so blocks later ones, until the queue is empty.
    pub(super) fn defer(&mut self, request: Request<Plan>) {
        self.deferred = Some(request);
    }

    pub(super) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    pub(super) fn take_deferred(&mut self) -> Option<Request<Plan>> {
        self.deferred.take()
    }

    /// Starts an operation that is safe to repeat. Its reply would precede those in the queue, which must be empty.
    pub(super) fn start(&mut self, operation: Operation) {
        self.start_with_effect(operation, Effect::None);
    }

    /// Like [`Pipeline::start`], for any operation.
    pub(super) fn start_with_effect(&mut self, operation: Operation, effect: Effect) {
        debug_assert!(self.is_drained(), "a request that starts an operation waits for everything");
        self.operation = Some(operation);
        self.effect = effect;
    }

    /// Like [`Pipeline::start`], for a search whose request keeps `bytes` in memory.
    pub(super) fn start_search(&mut self, operation: Operation, bytes: usize) {
        self.start(operation);
        self.search = Some(RunningSearch { began: Instant::now(), bytes });
    }

    pub(super) fn search(&self) -> Option<RunningSearch> {
        self.search
    }

    /// Lets an operation answer the newest request if that fails at a limit or on a full disk, and so has no effect.
    /// The queue must be empty.
    pub(super) fn set_fallback(&mut self, operation: Option<Operation>) {
        self.fallback = operation;
    }

    /// Answers the latest operation, which a shutdown has interrupted.
    pub(super) fn report_shutdown(&mut self) {
        self.fallback = None;
        self.output.writer().error(self.effect.shutdown_error());
    }

    /// Drops the running operation, whose reply the caller must write. Returns whether there was one.
    pub(super) fn abandon_operation(&mut self) -> bool {
        self.search = None;
        self.operation.take().is_some()
    }

    /// Writes a reply, or queues it behind earlier unanswered requests.
    pub(super) fn reply(&mut self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        if self.is_drained() {
            write(&mut self.output.writer());
        } else {
            let mut bytes = BytesMut::new();
            write(&mut ReplyWriter::new(&mut bytes, self.output.version()));
            self.queued_bytes += bytes.len();
            self.queue.push_back(Entry::Encoded(bytes.freeze()));
        }
    }

    pub(super) fn ok(&mut self) {
        self.reply(|writer| writer.ok());
    }

    pub(super) fn error(&mut self, error: impl Display) {
        self.reply(|writer| writer.error(error));
    }

    /// Like [`Pipeline::error`], for a request that has met a size limit or a lack of memory. That is also logged.
    pub(super) fn refuse(&mut self, error: impl Display) {
        self.output.log_refusal(&error);
        self.error(error);
    }

    /// Answers a command that the gate has refused.
    pub(super) fn reject(&mut self, rejection: &Rejection) {
        if rejection.is_for_size() && self.is_drained() {
            self.output.set_ending(Ending::TooLarge);
        }
        self.error(rejection);
    }

    pub(super) fn frame(&mut self, frame: &Frame) {
        self.reply(|writer| frame.write(writer));
    }

    /// Sends a small write through the replicated log.
    #[inline]
    pub(super) fn submit_small_write(&mut self, plan: Plan, shape: Shape, write: SmallWrite) {
        let (bytes, stopwatch) = (plan.size(), plan.reaches_nodes().then(|| self.calls.stopwatch()));
        self.enqueue(Entry::Logged { shape, bytes, access: Access::Write, is_take: false }, bytes);
        self.context
            .proxy
            .submit(Submission::new(plan, bytes, Funding::Credit(write)).timed_by(stopwatch), &self.mailbox);
    }

    /// Sends any other command through the replicated log, behind the connection's earlier ones. `bytes` are its
    /// [`logged_bytes`].
    pub(super) fn submit(
        &mut self,
        plan: Plan,
        shape: Shape,
        bytes: usize,
        funding: Funding,
        observer: Option<Observer>,
    ) {
        let access = if plan.is_read_only() { Access::Read } else { Access::Write };
        let is_take = matches!(&plan.command().action, Action::Delivery(command) if command.is_take());
        self.enqueue(Entry::Logged { shape, bytes, access, is_take }, bytes);
        // What a command does to a collection cannot be foreseen. Short strings are not worth two clock reads.
        let may_be_slow = plan.reaches_nodes() || bytes >= MIN_TIMED_BYTES || plan.footprint() == Footprint::Everything;
        let submission = Submission::new(plan, bytes, funding).observed_by(observer);
        self.context.proxy.submit(submission.timed_by(may_be_slow.then(|| self.calls.stopwatch())), &self.mailbox);
    }

    #[inline]
    fn enqueue(&mut self, logged: Entry, bytes: usize) {
        self.queued_bytes += bytes;
        self.logged += 1;
        self.queue.push_back(logged);
    }

    /// Queues a read behind the proxy's read barrier. No logged command may be unanswered.
    pub(super) fn submit_read(&mut self, plan: Plan, shape: Shape, freshness: Freshness) {
        let bytes = plan.size();
        self.queued_bytes += bytes;
        self.context.proxy.submit_read(&plan, bytes, freshness != Freshness::ReadIndex, &self.mailbox);
        self.queue.push_back(Entry::Read { plan, shape, bytes, freshness });
    }

    /// Serves a read from the local state, without a barrier. The queue must be empty. Returns `false`, having written
    /// nothing, if the read may have seen the partial results of running workers.
    pub(super) fn try_read(&mut self, plan: &Plan, shape: &Shape, freshness: Freshness) -> bool {
        // `turns` tracks the workers' time slices. `is_whole` holds if none has overlapped the read, or if the value
        // was written before those that have.
        let (start, before) = (self.output.len(), self.context.server.replica.time_slices().map(|turns| turns.look()));
        self.has_read = true;
        let outcome = self.read_local(plan, shape, freshness);
        let LocalRead::Answered(newest) = outcome else {
            self.repeat_read(outcome, plan.clone(), shape.clone(), freshness);
            return true;
        };
        let turns = self.context.server.replica.time_slices();
        let is_consistent = turns.zip(before).is_none_or(|(turns, before)| turns.is_whole(before, newest));
        if !is_consistent {
            self.output.truncate(start);
        }
        is_consistent
    }

    /// Returns whether [`Pipeline::try_read`] was called since the last call of this.
    #[inline]
    pub(super) fn take_has_read(&mut self) -> bool {
        std::mem::take(&mut self.has_read)
    }

    /// Evaluates a read on the local state. It writes a reply only if it returns `Answered`.
    fn read_local(&mut self, plan: &Plan, shape: &Shape, freshness: Freshness) -> LocalRead {
        let (replica, output) = (&self.context.server.replica, &mut self.output);
        let (engine, start, is_stale) = (replica.engine(), output.len(), freshness == Freshness::Stale);
        self.work += engine.store().read_work(plan);
        let result = read_at_current_time(replica, is_stale, self.mailbox.settled_ms(), |time| {
            // GET copies a plain string from the segment straight into the output.
            if let (Action::String(StringCommand::Read { .. }), Shape::Plain) = (&plan.command().action, shape)
                && let Some(PlannedKey { key, hash, .. }) = plan.keys().next()
            {
                // `Continue` falls through to `read_plan` below. `Break(None)` means that the expiry is in doubt.
                let copy = |stored: Option<Stored<'_>>| match stored {
                    _ if engine.store().check_readable(key).is_err() => ControlFlow::Continue(()),
                    Some(stored) if time.doubts(&stored) => ControlFlow::Break(None),
                    Some(stored) if stored.value_type != ValueType::String => ControlFlow::Continue(()),
                    _ => {
                        output.write_value(stored.map(|stored| stored.value));
                        ControlFlow::Break(Some(LocalRead::Answered(stored.map(|stored| stored.revision.instance()))))
                    }
                };
                if let ControlFlow::Break(answer) = engine.store().read_hashed(key, hash, time.settled_ms, copy)? {
                    return Ok(answer);
                }
            }
            Ok(engine.store().read_plan(plan, time)?.map(|reply| {
                if reply.is_too_long() {
                    return LocalRead::TooLong;
                }
                output.encode_read(reply, shape);
                LocalRead::Answered(None)
            }))
        });
        let (outcome, fault) = match result {
            Ok(answer) => (answer.unwrap_or(LocalRead::NeedsLog), None),
            Err(fault) => (LocalRead::Answered(None), Some(fault)),
        };
        output.finish_read(replica, start, fault);
        outcome
    }

    /// Repeats the oldest unanswered read, which has had this outcome. It goes through the log, for example to decide
    /// whether an in-flight write still sees a key that has just expired. If it is a scan or its reply is long, it runs on
    /// a pinned cut instead. Later reads must not see an older state, so they are reissued afterwards.
    #[cold]
    fn repeat_read(&mut self, outcome: LocalRead, plan: Plan, shape: Shape, freshness: Freshness) {
        self.mailbox.invalidate_reads();
        let is_stale = freshness == Freshness::Stale;
        let is_long = outcome == LocalRead::TooLong
            || plan.footprint() == Footprint::Everything
            || self.context.proxy.estimate(&plan).0.reply_bytes >= MAX_REPLY_LEN;
        let stopwatch = self.calls.oldest_stopwatch();
        self.operation = Some(match is_long {
            true => operation::read_pinned(&self.context, plan, shape, is_stale, stopwatch),
            false => operation::read_through_log(&self.context, &self.mailbox, plan, shape, stopwatch),
        });
        self.effect = Effect::None;
    }

    /// Moves replies from the mailbox to the output, in request order and within the output limits. If it cannot answer
    /// now, it releases the *views* of its ready reads, because those may pause out-of-order execution.
    pub(super) fn collect_replies(&mut self) {
        let end = self.output.len() + MAX_OUTPUT;
        self.calls.forget_time();
        if let (Some(Entry::Read { .. }), Some(Entry::Read { .. })) = (self.queue.front(), self.queue.get(1)) {
            self.prefetch_reads();
        }
        while self.output.len() < end && !self.is_slice_over() && self.can_answer() && self.answer_oldest() {}
        self.output.update_charge();
        if self.can_answer() {
            self.context.proxy.schedule_reads(&self.mailbox);
        } else {
            self.mailbox.release_views();
        }
    }

    /// Prefetches the records of the first reads in the queue, if these are about to execute.
    fn prefetch_reads(&self) {
        let store = self.context.server.replica.engine().store();
        if self.mailbox.has_next() && store.exceeds_cpu_caches() {
            store.prefetch(
                self.queue.iter().map_while(|it| if let Entry::Read { plan, .. } = it { Some(plan) } else { None }),
            );
        }
    }

    /// Answers the request at the head of the queue. Returns `false` if there is none or its result has not arrived.
    fn answer_oldest(&mut self) -> bool {
        let (bytes, completion) = match self.queue.front() {
            None | Some(Entry::Script { .. }) => return false,
            Some(Entry::Encoded(reply)) => (reply.len(), None),
            Some(Entry::Logged { bytes, .. } | Entry::Read { bytes, .. }) => match self.mailbox.take() {
                None => return false,
                Some(Completion::Retry) => {
                    self.retry_reads();
                    return false;
                }
                completion => (*bytes, completion),
            },
        };
        let (replica, reply_start) = (&self.context.server.replica, self.output.len());
        match (self.queue.pop_front(), completion) {
            (Some(Entry::Encoded(reply)), _) => self.output.write_encoded(&reply),
            (Some(Entry::Logged { shape, access, is_take, .. }), Some(Completion::Reply(result, _charge))) => {
                if let (Access::Write, Ok(Reply::Failed(error @ CommandError::OverLimit { .. }))) = (access, &result) {
                    self.exceeded_limits.push(error.clone());
                }
                let take = is_take.then(|| TakeOutcome::of(result.as_ref()));
                self.output.write_logged(replica, result, &shape, access);
                if let Some(mut outcome) = take {
                    // The output replaces a reply for which it has no memory.
                    if outcome == TakeOutcome::Element && self.output.ending() == Ending::ReplyLost {
                        outcome = TakeOutcome::Uncertain;
                    }
                    self.consumer.finish_take(outcome, self.output.end());
                }
                self.logged -= 1;
            }
            (Some(Entry::Read { plan, shape, freshness, .. }), Some(Completion::ReadReady(Ok(_view)))) => {
                let began = self.calls.now();
                let outcome = self.read_local(&plan, &shape, freshness);
                if !matches!(outcome, LocalRead::Answered(_)) {
                    self.repeat_read(outcome, plan, shape, freshness);
                }
                self.calls.end_execution(began);
            }
            (Some(Entry::Read { plan, shape, freshness, .. }), Some(Completion::Read(result, _charge))) => match result
                .transpose()
            {
                Some(Ok(reply)) if reply.is_too_long() => self.repeat_read(LocalRead::TooLong, plan, shape, freshness),
                Some(result) => self.output.write_read(replica, result, &shape),
                None => self.repeat_read(LocalRead::NeedsLog, plan, shape, freshness),
            },
            (Some(Entry::Read { .. }), Some(Completion::ReadReady(Err(refusal)))) => {
                self.output.writer().error(refusal_text(&refusal));
            }
            _ => unreachable!("completions arrive in request order"),
        }
        self.queued_bytes -= bytes;
        self.calls.advance();
        self.account(reply_start);
        true
    }

    /// Issues again the reads at the head of the queue that the mailbox has marked for retry.
    fn retry_reads(&self) {
        let reads = self.queue.iter().filter_map(|entry| match entry {
            Entry::Read { plan, bytes, freshness, .. } => Some((plan, *bytes, *freshness != Freshness::ReadIndex)),
            _ => None,
        });
        self.context.proxy.retry_reads(reads, &self.mailbox);
    }

    /// Returns `Ready` when the pipeline can advance, with the operation's result if it has finished.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<OperationResult>> {
        // Other connections may have freed or used reply memory in the meantime.
        let (has_capacity, mut is_ready) = (self.output.has_capacity(), self.output.take_regained_capacity());
        if !has_capacity {
            // Register for wake-ups so that views delivered later are released too.
            self.mailbox.listen(cx);
            self.mailbox.release_views();
        }
        if let Some(operation) = &mut self.operation {
            if let Poll::Ready(result) = operation.as_mut().poll(cx) {
                (self.operation, self.search) = (None, None);
                return Poll::Ready(Some(result));
            }
        } else if has_capacity {
            is_ready |= match self.queue.front() {
                None | Some(Entry::Script { .. }) => false,
                Some(Entry::Encoded(_)) => true,
                Some(_) => self.mailbox.poll(cx).is_ready(),
            };
        }
        if is_ready { Poll::Ready(None) } else { Poll::Pending }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.context.proxy.cancel_reads(&self.mailbox);
    }
}
