//! A client connection: decodes requests, dispatches them and writes the replies in request order.
//!
//! ```text
//! socket --> Input --> dispatch --> handlers --> data, session or admin --> Pipeline --> Output --> socket
//!                                                                              '--> proxy, or the local engine
//! ```
//!
//! The modules form floors, and each imports only from the rows below it.
//!
//! | Module | Duty |
//! | --- | --- |
//! | [`sentinel`] | A connection to the Sentinel port |
//! | [`dispatch`], [`handlers`] | Passing a request through the [gate](crate::gate), and to the part that handles it |
//! | This file | The parts of a [`Connection`], and its event loop |
//! | [`data`], [`hold`] | The [routes](data::router) of commands; scripts, statements and transactions; paused slots |
//! | [`session`] | The client's user, options and subscriptions |
//! | [`admin`] | Administration, export and backup |
//! | [`moves`] | Moves of slots between shards |
//! | [`pipeline`] | Buffers, unanswered requests and the order of replies |
//! | [`pinned`], [`thread`] | The cuts and checkpoints that outlast a request; what an IO thread's connections share |
//!
//! The methods of a [`Connection`] are in this file, [`dispatch`] and [`handlers`]. The floors below borrow only the
//! parts that they use. To bound memory, the server stops reading from a client that sends faster than it reads, unless
//! that would be a [deadlock](pipeline::deadlock).
//!
//! A shutdown takes the thread's `drain` through four stages: `Serving`, `Finishing` (idle connections end),
//! `Answering` (no new request starts) and `Ending` (the replica has stopped, and running operations fail).

mod admin;
mod data;
mod dispatch;
mod handlers;
mod hold;
pub(crate) mod moves;
mod pinned;
mod pipeline;
pub(crate) mod sentinel;
mod session;
pub(crate) mod thread;

// The check for import cycles sees only paths from `crate` or `super`.
use crate::activity::blocking::waiter::WaiterStep;
use crate::activity::clients::{Client, Usage};
use crate::activity::feed::FeedReader;
use crate::activity::pubsub::subscriptions::Subscriptions;
use crate::config::sizes::{MAX_OUTPUT, SMALL_INPUT};
use crate::config::timeouts::{HALF_CLOSE_TIME, MIN_RETURN_DELAY, UNATTENDED_SEARCH_TIME};
use crate::connection::data::blocking::{self, Blocking};
use crate::connection::data::scripts::ScriptCalls;
use crate::connection::data::scripts::aborts::Submitter;
use crate::connection::data::statements::PendingStatements;
use crate::connection::data::transaction::Transaction;
use crate::connection::data::watch::Watches;
use crate::connection::hold::Holding;
use crate::connection::pinned::lease::Lease;
use crate::connection::pinned::snapshot::Snapshot;
use crate::connection::pinned::transfer::Transfer;
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::deadlock::{DeadlockWatch, Resolution};
use crate::connection::pipeline::input::{Input, OUT_OF_REQUEST_MEMORY};
use crate::connection::pipeline::operation::OperationResult;
use crate::connection::session::auth::Auth;
use crate::connection::session::tracking::Tracking;
use crate::connection::session::{Session, local, monitor, pubsub};
use crate::connection::thread::ThreadContext;
use crate::connection::thread::drain::Stage;
use crate::net::Port;
use crate::net::admission::ConnectionSlot;
use crate::net::socket::Socket;
use crate::redis::Request;
use crate::resp::Frame;
use pinned::state::Tense;
use skink_replication::batch::{Refusal, WriteError};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Number of requests to start before yielding to other connections.
const MAX_BURST: usize = 128;
/// Unsent replies of up to this many bytes are about to be sent, and are not reported in `CLIENT LIST`.
const SHORT_OUTPUT: usize = 4 << 10;

const SEARCH_CANCELLED: &str =
    "ERR the search was cancelled because the client closed its side of the connection; keep it open until the reply";

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// No more requests start, and the connection closes after the last reply.
    Closing,
    /// Like `Closing`, but the client may still be sending: its input was invalid, or it was dismissed.
    Lingering,
    /// The server is shutting down. No more requests are taken from the input, but those taken run to their end.
    Draining,
}

/// A client's connection.
pub(crate) struct Connection {
    context: Rc<ThreadContext>,
    client: Arc<Client>,
    socket: Socket,
    /// Whether the socket has reported the end of the input. Requests may still be buffered.
    has_input_ended: bool,
    state: State,
    input: Input,
    pipeline: Pipeline,
    deadlock: DeadlockWatch,
    auth: Auth,
    session: Session,
    transaction: Transaction,
    /// What the running `EXEC` changes if it commits. No later request starts before that is known.
    uncommitted: Option<local::Changes>,
    watches: Watches,
    scripts: ScriptCalls,
    blocking: Option<Box<Blocking>>,
    /// The request, if any, that waits for its hash slot instead of being redirected.
    holding: Holding,
    consumer_updates: blocking::ConsumerUpdates,
    subscriptions: Subscriptions,
    tracking: Tracking,
    monitor: Option<FeedReader>,
    statements: PendingStatements,
    export: Lease<Snapshot>,
    backup: Lease<Transfer>,
}

impl Connection {
    /// Creates a connection for a registered client.
    pub(crate) fn new(
        context: Rc<ThreadContext>,
        socket: Socket,
        slot: Rc<ConnectionSlot>,
        client: Arc<Client>,
    ) -> Connection {
        let auth = Auth::new(Arc::clone(&context.server), Port::Data, slot, socket.client, Arc::clone(&client));
        Connection {
            socket,
            state: State::Open,
            input: Input::new(Rc::clone(&context.input_budget), auth.request_limits()),
            pipeline: Pipeline::new(Rc::clone(&context), Arc::clone(&client)),
            deadlock: DeadlockWatch::default(),
            auth,
            session: Session::new(client.id(), Tense::initial(context.server.backup.as_ref())),
            transaction: Transaction::default(),
            uncommitted: None,
            has_input_ended: false,
            watches: Watches::default(),
            scripts: ScriptCalls::default(),
            blocking: None,
            holding: Holding::default(),
            consumer_updates: blocking::ConsumerUpdates::default(),
            subscriptions: context.server.broker.subscriptions(client.id()),
            tracking: Tracking::new(Arc::clone(&context.server), Arc::clone(&client)),
            monitor: None,
            statements: PendingStatements::default(),
            export: Lease::default(),
            backup: Lease::default(),
            client,
            context,
        }
    }

    /// Serves the client until either side closes the connection. Each turn collects the replies that have arrived,
    /// starts buffered requests, and then waits in `poll_events`, which also does the socket's IO.
    pub(crate) async fn run(mut self) {
        loop {
            if self.state == State::Open && self.context.drain.stage() >= Stage::Answering {
                self.state = State::Draining;
            }
            self.pipeline.collect_replies();
            while let Some(error) = self.pipeline.take_exceeded_limit() {
                Submitter::of(&self.auth).report_abort(&self.context.server, None, &error.to_string());
            }
            // A write that has been answered anywhere here is reported before the reply to any later request.
            if self.deliver_invalidations().is_err() {
                return;
            }
            let has_more = self.start_burst();
            self.publish_usage();
            if self.state != State::Open && self.is_answered() {
                self.context.drain.mark_answered();
                return match self.state {
                    _ if self.context.drain.stage() != Stage::Serving => self.socket.close_after_delivery().await,
                    State::Lingering => self.socket.linger().await,
                    _ => {
                        self.await_arrival().await;
                        self.socket.close().await;
                    }
                };
            }
            let was_blocked = !self.can_start();
            if self.pipeline.output().len() >= MAX_OUTPUT || self.pipeline.is_slice_over() {
                // Yield between chunks of large replies, and between expensive reads. Other connections may free reply
                // memory that this one needs.
                self.pipeline.output_mut().note_if_full();
                tokio::task::yield_now().await;
                self.pipeline.begin_slice();
            }
            if std::future::poll_fn(|cx| self.poll_events(cx, has_more, was_blocked)).await.is_err() {
                return;
            }
        }
    }

    /// Waits for the acknowledgement of the last popped element, which cannot be seen once the socket is closed.
    async fn await_arrival(&mut self) {
        let (consumer, socket) = (self.pipeline.consumer(), &self.socket);
        if !consumer.check_arrival(socket) {
            tokio::select! {
                () = std::future::poll_fn(|cx| consumer.poll_arrival(cx, socket)) => {}
                () = socket.failure() => {}
                () = tokio::time::sleep(MIN_RETURN_DELAY) => {}
            }
        }
    }

    /// Returns whether every request that will run has been answered, and its reply written to the socket.
    fn is_answered(&self) -> bool {
        let has_more = self.runs_requests() && (self.pipeline.has_deferred() || !self.statements.is_finished());
        !has_more && self.blocking.is_none() && self.pipeline.is_finished() && !self.socket.needs_flush()
    }

    fn runs_requests(&self) -> bool {
        matches!(self.state, State::Open | State::Draining)
    }

    /// Starts a limited number of requests, so that replies are sent in between. Returns whether it hit the limit.
    fn start_burst(&mut self) -> bool {
        let (mut started, end) = (0, self.pipeline.output().len() + MAX_OUTPUT);
        let is_over = |pipeline: &Pipeline| pipeline.output().len() >= end || pipeline.is_slice_over();
        while started < MAX_BURST && !is_over(&self.pipeline) && self.can_start() {
            let reply_start = self.pipeline.output().len();
            if !self.start_next() {
                break;
            }
            self.end_step(reply_start);
            started += 1;
            if self.pipeline.take_has_read() {
                self.input.prefetch(self.context.server.replica.engine().store(), self.database().unwrap_or_default());
            }
        }
        self.pipeline.output_mut().update_charge();
        if started > 0 {
            self.context.proxy.record_activity(self.session.id(), self.pipeline.has_logged_commands());
        }
        started == MAX_BURST || is_over(&self.pipeline)
    }

    /// Updates the statistics after a request has started or advanced, and written any reply at `reply_start`.
    fn end_step(&mut self, reply_start: usize) {
        self.pipeline.end_step(reply_start, self.statements.is_finished());
    }

    /// Publishes the connection's state for `CLIENT LIST`.
    fn publish_usage(&self) {
        let (command, active_at) = self.pipeline.calls().latest();
        let usage = Usage {
            command,
            active_at,
            is_waiting: self.pipeline.calls().is_waiting(),
            is_blocked: self.blocking.as_ref().is_some_and(|blocking| blocking.waiter().is_blocked()),
            queued: self.transaction.queued(),
            queued_bytes: self.transaction.bytes(),
            input_bytes: self.input.buffered(),
            output_bytes: Some(self.pipeline.output().len()).filter(|len| *len > SHORT_OUTPUT).unwrap_or(0),
            protocol: self.pipeline.output().version(),
            database: self.session.database().unwrap_or_default(),
            stale_reads: self.session.stale_reads(),
            is_monitor: self.monitor.is_some(),
            subscriptions: self.subscriptions.counts(),
        };
        self.client.set_usage(usage, self.auth.user().map(|user| user.name()));
    }

    fn can_start(&self) -> bool {
        self.runs_requests()
            && !self.client.is_killed()
            && self.blocking.is_none()
            && self.pipeline.can_accept()
            && !self.tracking.is_withholding()
            && (self.uncommitted.is_none() || self.pipeline.is_drained())
            && self.auth.allows_requests(self.pipeline.output().len())
    }

    /// Starts the next complete request. Returns `false` if there is none.
    fn start_next(&mut self) -> bool {
        // The `EXEC` has been answered, so its changes to the connection now take effect or are dropped.
        if let Some(changes) = self.uncommitted.take_if(|_| !self.pipeline.has_deferred()) {
            if self.pipeline.has_committed() { self.apply(changes) } else { self.subscriptions.roll_back() }
        }
        if !self.auth.follow_users() {
            return false;
        }
        // First a request that had to wait for earlier ones, then the rest of a `STATEMENT`, and only then new input.
        if let Some(request) = self.pipeline.take_deferred() {
            // The request's own time counts from this reading.
            self.pipeline.calls_mut().now();
            self.execute(request);
        } else if let Some((command, shape)) = self.statements.pop() {
            self.execute(Request::Execute { command: self.context.plan(command), shape });
        } else if self.state == State::Draining {
            return false;
        } else {
            match self.input.next_request() {
                Ok(Some(arguments)) => self.dispatch(arguments),
                Ok(None) => return false,
                Err(error) => {
                    if error.is_limit() && self.auth.is_authenticated() {
                        self.pipeline.output().log_refusal(error);
                    }
                    self.pipeline.error(error);
                    self.state = State::Lingering;
                    return false;
                }
            }
        }
        true
    }

    /// Returns `Ready` when bytes were transferred, a reply arrived or an operation finished. An error ends the
    /// connection. `has_more` means that the last burst ended at its limit, and `was_blocked` that no request could
    /// start after it. In both cases, complete requests may still be in the input buffer.
    fn poll_events(&mut self, cx: &mut Context<'_>, has_more: bool, was_blocked: bool) -> Poll<io::Result<()>> {
        if self.auth.poll_timeout(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.export.poll_timeout(cx);
        self.backup.poll_timeout(cx);
        let stage = self.context.drain.stage();
        let mut progressed = self.state == State::Open && stage >= Stage::Answering;
        if self.state != State::Open && stage != Stage::Serving {
            // A client may not read its replies before it has sent its whole pipeline.
            let _ = self.socket.poll_discard(cx);
        }
        // Poll the unanswered requests and the operation. A stopped replica or a departed client ends the operation.
        let mut polled = self.pipeline.poll(cx);
        if polled.is_pending() && stage == Stage::Ending && self.pipeline.abandon_operation() {
            polled = Poll::Ready(Some(OperationResult::Close));
        }
        if polled.is_pending() && self.is_search_unattended() && self.pipeline.abandon_operation() {
            polled = Poll::Ready(Some(OperationResult::Frame(Frame::error(SEARCH_CANCELLED))));
        }
        if let Poll::Ready(finished) = polled {
            if let Some(result) = finished {
                if let OperationResult::Prepared(..) = result {
                    // A subscription's messages precede the confirmation of its end.
                    self.deliver_messages(cx, usize::MAX)?;
                }
                let reply_start = self.pipeline.output().len();
                self.pipeline.calls_mut().forget_time();
                self.finish_operation(result);
                self.end_step(reply_start);
            }
            progressed = true;
        }
        progressed |= self.pipeline.has_script_calls() && self.advance_scripts(cx);
        progressed |= self.blocking.is_some() && self.advance_blocking(cx)?;
        // Before sending, so that the reply to a write and its invalidation arrive together.
        progressed |= self.deliver_invalidations()?;
        progressed |= self.auth.poll_delay_end(cx).is_ready();
        if !self.auth.is_delayed() {
            let unsent = self.pipeline.output().len();
            let has_sent = self.pipeline.output_mut().poll_send(cx, &mut self.socket)?.is_ready();
            // After a short reply to the last request, another turn of the loop would find nothing to do.
            let is_done = unsent <= SHORT_OUTPUT && !was_blocked && self.state == State::Open;
            progressed |= has_sent && !(is_done && self.pipeline.is_finished());
            self.context.counters.output_bytes.add((unsent - self.pipeline.output().len()) as u64);
        }
        // For redelivery, note which replies with popped jobs the client's kernel has acknowledged.
        let _ = self.pipeline.consumer().poll_arrival(cx, &self.socket);
        // After sending, so that a user who removes itself gets the reply to `ACL LOAD`.
        if self.auth.poll_revoked(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
        progressed |= self.deliver_messages(cx, pubsub::MESSAGE_OUTPUT)?;
        progressed |= self.deliver_feed(cx)?;
        self.pipeline.output_mut().shrink();
        if has_more {
            cx.waker().wake_by_ref();
        }
        if progressed || has_more {
            return Poll::Ready(Ok(()));
        }
        if !self.can_start() {
            if self.context.server.replica.awaits_long_script() || self.pipeline.search().is_some() {
                self.watch_for_departure(cx)?;
            }
            // All other events have a waker registered. Do not read from the socket: this is the backpressure.
            self.pipeline.output_mut().note_if_full();
            return if self.waits_for_reader() { self.poll_deadlock(cx) } else { Poll::Pending };
        }
        // Process buffered requests before reading again, or an end of stream would discard them.
        if was_blocked {
            return Poll::Ready(Ok(()));
        }
        if self.state == State::Draining {
            return Poll::Pending;
        }
        let read = self.poll_read(cx);
        if read.is_pending() && stage == Stage::Finishing && self.input.buffered() == 0 && self.is_answered() {
            self.state = State::Draining;
            return Poll::Ready(Ok(()));
        }
        read
    }

    /// Returns whether no more input would be read until the client reads its replies.
    fn waits_for_reader(&self) -> bool {
        let output = self.pipeline.output();
        if self.state == State::Open {
            return !output.has_capacity();
        }
        // A shutdown discards the input instead.
        self.context.drain.stage() == Stage::Serving && (output.len() > 0 || self.socket.needs_flush())
    }

    /// Lets a client that does not read finish sending. Fails if it cannot.
    #[cold]
    fn poll_deadlock(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A client that does not log in times out.
        if !self.auth.is_authenticated() {
            return Poll::Pending;
        }
        let (backlog, output) = (self.input.backlog_mut(), self.pipeline.output_mut());
        let resolution = self.deadlock.poll(cx, &mut self.socket, backlog, output)?;
        self.publish_usage();
        if ready!(resolution) == Resolution::Continue {
            return Poll::Ready(Ok(()));
        }
        if self.context.server.warning_limiter.may_log() {
            tracing::warn!(
                client = %self.client.address(),
                request_bytes = self.input.buffered(),
                reply_bytes = self.pipeline.output().len(),
                "client disconnected: its pipeline exceeds the memory budget, and it reads no replies; send shorter \
                 pipelines, read while sending, or give the server more memory"
            );
        }
        Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()))
    }

    /// Answers the script calls whose outcomes have arrived. Returns whether there were any.
    fn advance_scripts(&mut self, cx: &mut Context<'_>) -> bool {
        let Poll::Ready(outcomes) = self.scripts.poll(cx, &self.context.server, &self.pipeline, &self.auth) else {
            return false;
        };
        self.pipeline.calls_mut().forget_time();
        for outcome in outcomes {
            if let Ok(answer) = &outcome {
                if let Some(denial) = &answer.denial {
                    self.log_denial(denial, "lua");
                }
                if let (Some(check), Some((violation, command))) = (&self.context.server.slot_check, &answer.tolerated)
                {
                    check.count(*violation, command, self.client.address());
                }
                if let Some(accesses) = &answer.accesses {
                    self.tracking.add_accesses(accesses);
                }
                if answer.has_watched_key_changed {
                    self.watches.invalidate();
                }
            }
            if let Err(WriteError::Refused(refusal)) = &outcome {
                self.context.count_if_disk_full(refusal);
            }
            // The time for which the leader has run the call, for the slow log. `None` is unknown.
            let run_time = match &outcome {
                Ok(answer) => answer.run_us.map(Duration::from_micros),
                Err(WriteError::Refused(Refusal::ScriptAborted { run_ms, .. })) => {
                    Some(Duration::from_millis((*run_ms).into()))
                }
                Err(WriteError::Refused(Refusal::Rejected(_) | Refusal::Killed(_)) | WriteError::Uncertain(_)) => None,
                Err(_) => Some(Duration::ZERO),
            };
            let invalid = |error| WriteError::Uncertain(format!("the leader's answer is invalid: {error}"));
            let is_commit = outcome.as_ref().is_ok_and(|answer| answer.is_commit);
            let outcome = outcome.and_then(|answer| answer.into_reply().map_err(invalid));
            self.pipeline.answer_script_call(outcome, is_commit, run_time);
        }
        true
    }

    /// Advances the blocking command, unless a probe (a read of what its keys offer) or an attempt (one execution
    /// without blocking) is in flight. Returns whether anything happened.
    fn advance_blocking(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        if !self.pipeline.is_idle() {
            return Ok(false);
        }
        let reply_start = self.pipeline.output().len();
        self.pipeline.calls_mut().forget_time();
        // A client that closes its sending side at once still gets what is there.
        let is_new = self.blocking.as_ref().is_some_and(|blocking| blocking.waiter().is_new());
        if self.is_waiting() && !is_new {
            let backlog = self.input.backlog_mut();
            if blocking::read_ahead(cx, &mut self.socket, backlog, &mut self.pipeline)?.is_ready() {
                self.close();
            }
        }
        if self.is_waiting()
            && self.pipeline.output().len() == reply_start
            && let Some(blocking) = &mut self.blocking
        {
            let is_stale = blocking.is_stale();
            let Some(step) = blocking.next_step(cx, &self.context, &mut self.pipeline, &mut self.watches) else {
                self.publish_usage();
                return Ok(false);
            };
            if is_new && matches!(step, WaiterStep::Probe(_)) {
                self.consumer_updates.submit_if_due(&self.context, blocking.waiter());
            }
            self.take_step(step, is_stale);
        }
        self.end_step(reply_start);
        if !self.is_waiting() {
            self.blocking = None;
            self.publish_usage();
        }
        Ok(true)
    }

    /// Returns whether the client still waits for the reply to a blocking command.
    fn is_waiting(&self) -> bool {
        self.runs_requests() && self.pipeline.output().is_blocking()
    }

    /// Moves messages to the output until it has `bytes`. Returns whether there were any. An error ends the connection.
    #[inline]
    fn deliver_messages(&mut self, cx: &Context<'_>, bytes: usize) -> io::Result<bool> {
        if self.subscriptions.is_empty() || self.state != State::Open {
            return Ok(false);
        }
        let check = self.context.server.slot_check.as_ref();
        pubsub::deliver(cx, &mut self.subscriptions, check, &mut self.auth, &mut self.pipeline, bytes).map_err(|loss| {
            if self.context.server.warning_limiter.may_log() {
                tracing::warn!(client = %self.client.address(), "subscriber disconnected: {loss}");
            }
            io::Error::other(loss)
        })
    }

    /// Moves invalidations to the output. Returns whether anything has happened. An error ends the connection.
    #[inline]
    fn deliver_invalidations(&mut self) -> io::Result<bool> {
        if !self.tracking.is_due() {
            return Ok(false);
        }
        self.tracking.deliver(&mut self.pipeline, &mut self.auth, !self.subscriptions.is_empty()).inspect_err(|error| {
            if self.context.server.warning_limiter.may_log() {
                tracing::warn!(client = %self.client.address(), "tracking client disconnected: {error}");
            }
        })
    }

    /// Moves the lines of `MONITOR` to the output. Returns whether there were any. An error ends the connection.
    #[inline]
    fn deliver_feed(&mut self, cx: &Context<'_>) -> io::Result<bool> {
        let Some(reader) = &mut self.monitor else { return Ok(false) };
        // A shutdown does not wait for unread lines.
        if self.context.drain.stage() != Stage::Serving && !self.pipeline.calls().is_waiting() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        if self.state != State::Open {
            return Ok(false);
        }
        monitor::deliver(cx, reader, &mut self.auth, &mut self.pipeline).map_err(|reason| {
            if self.context.server.warning_limiter.may_log() {
                tracing::warn!(client = %self.client.address(), "monitor disconnected: {reason}");
            }
            io::Error::other(reason)
        })
    }

    /// Reads more input, unless the server has dismissed the client or has no memory for its requests.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.client.take_dismissal() && !self.works_without_quorum() {
            self.state = State::Lingering;
            return Poll::Ready(Ok(()));
        }
        if !self.input.reserve(self.retained_bytes()) {
            self.pipeline.refuse(OUT_OF_REQUEST_MEMORY);
            self.state = State::Lingering;
            return Poll::Ready(Ok(()));
        }
        match ready!(self.input.poll_read(cx, &mut self.socket))? {
            // The socket is read only after all complete requests have started, so only their replies remain.
            0 => {
                self.end_input()?;
                self.close();
            }
            len => self.context.counters.input_bytes.add(len as u64),
        }
        // A pop among the new requests confirms only what has arrived.
        self.pipeline.consumer().check_arrival(&self.socket);
        Poll::Ready(Ok(()))
    }

    /// Returns whether a search is running for a client that has probably left. Each of its slices causes a new check.
    fn is_search_unattended(&self) -> bool {
        self.has_input_ended && self.pipeline.search().is_some_and(|it| it.began.elapsed() > UNATTENDED_SEARCH_TIME)
    }

    /// Reads a little ahead while requests wait for a long script or a search, to notice if the client gives up.
    fn watch_for_departure(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.state == State::Open
            && !self.has_input_ended
            && self.input.buffered() < SMALL_INPUT
            && self.input.reserve(self.retained_bytes())
        {
            match self.input.poll_read(cx, &mut self.socket)? {
                Poll::Ready(0) => self.end_input()?,
                Poll::Ready(len) => self.context.counters.input_bytes.add(len as u64),
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    /// Fails if the client has given up on requests that wait for a long script. Ending the connection withdraws them.
    /// Otherwise a pop would lose its job, and a write that the client retries would execute twice.
    fn end_input(&mut self) -> io::Result<()> {
        let (_, requested_at) = self.pipeline.calls().latest();
        let has_given_up = !std::mem::replace(&mut self.has_input_ended, true)
            && !self.pipeline.is_idle()
            && !self.pipeline.calls().are_all_silent()
            && self.context.server.replica.awaits_long_script()
            && requested_at.elapsed() > HALF_CLOSE_TIME;
        if has_given_up { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }

    /// Returns whether the client is a stale reader, or is copying a snapshot.
    fn works_without_quorum(&self) -> bool {
        self.session.stale_reads() || self.export.is_held() || self.backup.is_held()
    }

    /// Returns the bytes that earlier requests left in memory, to be charged with the input. `None` exempts an
    /// unauthenticated client, which has small limits of its own and must not consume the shared budget.
    fn retained_bytes(&self) -> Option<usize> {
        let statements = self.statements.bytes() + self.pipeline.search().map_or(0, |search| search.bytes);
        let bytes = self.session.name().len() + self.transaction.bytes() + self.watches.bytes() + statements;
        self.auth.is_authenticated().then_some(
            bytes + self.pipeline.script_bytes() + self.blocking.as_ref().map_or(0, |blocking| blocking.bytes()),
        )
    }

    /// Closes the connection after its last reply.
    fn close(&mut self) {
        if self.runs_requests() {
            self.state = State::Closing;
        }
    }

    /// Handles an operation that cannot finish because the replica has stopped.
    fn interrupt(&mut self) {
        if self.context.drain.stage() == Stage::Serving {
            // After a fault, the outcome may be unknown. Only a read has requests behind it, and their replies must not
            // take the place of its own.
            if !self.pipeline.is_drained() {
                self.pipeline.report_shutdown();
            }
            return self.close();
        }
        self.pipeline.report_shutdown();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.pipeline.consumer().check_arrival(&self.socket);
    }
}
