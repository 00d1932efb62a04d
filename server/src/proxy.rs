//! The proxy: groups the commands of one IO thread's connections into batches, and hands replies back.
//!
//! ```text
//! connections --submit--> pending --flush--> batch --> replica ... --> outcome --> mailboxes of the connections
//! ```
//!
//! In a cluster, reads are batched the same way, but as a read barrier (a `ReadBatch`) instead of as commands. Each
//! read executes once the local state of its keys includes every write acknowledged before the read arrived. A read
//! that waits for *old commands*, which a recovering replica has missed, delays only the later requests on its own
//! connection. A batch that waits for them is *parked*.
//!
//! A proxy has a few *slots* for batches in flight, and sends a batch as soon as one is free. When idle, a batch is a
//! single command; under load it holds the commands that arrived while earlier batches were in flight. On a slow
//! network, more batches `overlap`. All state belongs to one thread, so there are no locks.

mod active_connections;
pub(crate) mod barrier;
pub(crate) mod errors;
pub(crate) mod job_keys;
pub(crate) mod mass_changes;
mod overlap;
mod quota;
mod reads;
pub mod redelivery;
mod reply_memory;
pub mod stall;
pub(crate) mod throttle;

pub use reads::{read_at_current_time, uses_local_clock};
pub use reply_memory::Charge;

use crate::activity::counters::ThreadCounters;
use crate::config::sizes::{MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, MAX_INLINE_WRITE};
use crate::config::timeouts::STALL_CHECK_INTERVAL;
use active_connections::ActiveConnections;
use overlap::Overlap;
use quota::{InFlightTotals, Quota};
use reads::{ReadQueue, Reads};
use reply_memory::{ReplyAccount, UnitReplies};
use skink_engine::command::{Cost, KeyGrowth, Plan, Reply};
use skink_engine::error::Fault;
use skink_replication::batch::admission::{Reservation, SmallWrite, SmallWrites};
use skink_replication::batch::{BatchEncoder, BatchOutcome, LocalBatch, LocalCommand, Refusal, WriteError};
use skink_replication::node::{ReadView, ReadyReads};
use skink_replication::runtime::{Replica, RequestClock};
use skink_replication::types::header::{Content, Digests};
use skink_replication::types::metrics::Stopwatch;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

/// How often commands waiting for a batch slot check whether the batches in flight are parked behind old commands.
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(3);

/// The result of one request, as it arrives in a connection's mailbox.
pub enum Completion {
    /// The reply to a command. A large reply is charged to the memory budget until it is taken.
    Reply(Result<Reply, WriteError>, Option<Charge>),
    /// A read may be executed now, as long as the *view* is kept, which may pause out-of-order execution meanwhile.
    ReadReady(Result<ReadView, Refusal>),
    /// The result of a read (`None` if a key's expiry is in doubt), and the memory charged until it is taken.
    Read(Result<Option<Reply>, Fault>, Charge),
    /// A read was ready, but there was no memory for its reply. [`Proxy::retry_reads`] retries it in the same position.
    Retry,
}

/// Learns the outcome of a command that reached the replica, even after its client has left or timed out. It runs on
/// the thread that drives the replica, and must not block.
pub type Observer = Box<dyn FnOnce(Result<&Reply, &WriteError>) + Send>;

/// Replies for one connection, in the order of its commands.
#[derive(Default)]
pub struct Mailbox {
    /// One slot per request, reserved on submission because replies arrive in any order.
    replies: RefCell<VecDeque<Option<Completion>>>,
    reads: ReadQueue,
    /// Tracks how many replies the connection has taken.
    account: Arc<ReplyAccount>,
    waker: Cell<Option<Waker>>,
}

impl Mailbox {
    /// Takes the next reply, if it has arrived.
    pub fn take(&self) -> Option<Completion> {
        let mut replies = self.replies.borrow_mut();
        if let Some(Some(Completion::Retry)) = replies.front() {
            return Some(Completion::Retry);
        }
        let next = replies.pop_front_if(|next| next.is_some()).flatten();
        if next.is_some() {
            // Only this thread writes it.
            self.account.taken.store(self.taken() + 1, Ordering::Relaxed);
        }
        if let Some(Completion::ReadReady(_) | Completion::Read(..)) = next {
            self.reads.taken();
        }
        next
    }

    /// Releases the views of ready reads and marks them for retry, so that a slow client does not hold a view.
    pub fn release_views(&self) {
        let is_held =
            |next: &&mut Option<Completion>| matches!(next, Some(Completion::ReadReady(Ok(ReadView::Held(_)))));
        self.replies.borrow_mut().iter_mut().filter(is_held).for_each(|next| *next = Some(Completion::Retry));
    }

    /// Returns an ordered time that the log reached before the next request, in milliseconds since the Unix epoch.
    pub fn settled_ms(&self) -> u64 {
        self.account.settled_ms.load(Ordering::Relaxed)
    }

    /// Marks all reads that have passed the barrier for retry.
    pub fn invalidate_reads(&self) {
        let has_passed =
            |next: &&mut Option<Completion>| matches!(next, Some(Completion::ReadReady(Ok(_)) | Completion::Read(..)));
        self.replies.borrow_mut().iter_mut().filter(has_passed).for_each(|next| *next = Some(Completion::Retry));
    }

    /// Clears the retry marks at the head of the queue and returns their number.
    fn take_retries(&self) -> usize {
        let mut replies = self.replies.borrow_mut();
        let count = replies.iter().take_while(|next| matches!(next, Some(Completion::Retry))).count();
        replies.iter_mut().take(count).for_each(|next| *next = None);
        count
    }

    fn taken(&self) -> u64 {
        self.account.taken.load(Ordering::Relaxed)
    }

    /// Returns whether the next reply has arrived.
    pub fn has_next(&self) -> bool {
        self.replies.borrow().front().is_some_and(Option::is_some)
    }

    /// Returns `Ready` once the next reply has arrived.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.has_next() {
            return Poll::Ready(());
        }
        self.listen(context);
        Poll::Pending
    }

    /// Waits for the outcome of the next command. No reads may have been queued.
    pub async fn next_reply(&self) -> Result<Reply, WriteError> {
        std::future::poll_fn(|cx| self.poll(cx)).await;
        let Some(Completion::Reply(result, _)) = self.take() else { unreachable!("a command gets a reply") };
        result
    }

    /// Registers the caller's waker for any completion, not only the next reply.
    pub fn listen(&self, context: &mut Context<'_>) {
        let waker = self.waker.take().filter(|waker| waker.will_wake(context.waker()));
        self.waker.set(Some(waker.unwrap_or_else(|| context.waker().clone())));
    }

    /// Reserves a reply slot at the end of the queue and returns its position.
    fn reserve(&self) -> u64 {
        let mut replies = self.replies.borrow_mut();
        replies.push_back(None);
        self.taken() + replies.len() as u64 - 1
    }

    /// Stores a reply in its slot and wakes the connection.
    fn fill(&self, position: u64, reply: Completion) {
        let at = position.checked_sub(self.taken()).and_then(|at| usize::try_from(at).ok());
        let mut replies = self.replies.borrow_mut();
        if let Some(position) = at.and_then(|at| replies.get_mut(at)) {
            *position = Some(reply);
        }
        drop(replies);
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// A batch that was submitted to the replica.
struct InFlight {
    /// The mailbox and position for each command's reply.
    owners: Vec<(Rc<Mailbox>, u64)>,
    /// Bytes charged to the connections.
    bytes: usize,
    payload_bytes: usize,
    /// Arrival time of the first command.
    since: Instant,
    /// Arrival time of the last command, on the request clock.
    until: Duration,
    sent: Instant,
}

/// A command for the log, and what goes with it.
pub struct Submission {
    local: LocalCommand,
    /// The approximate bytes of the command and its reply.
    bytes: usize,
    funding: Funding,
    observer: Option<Observer>,
}

/// What holds the disk space of a command until it has been executed or has failed.
pub enum Funding {
    /// Nothing: it writes no records, or is needed to free space.
    None,
    /// The *credit* of its batch: what the proxy reserves for many small writes at once.
    Credit(SmallWrite),
    /// A reservation of its own.
    Reserved(Box<Reservation>),
}

impl Submission {
    /// Creates a submission that counts `bytes` against its connection. A read only follows the connection's earlier
    /// writes, and is not ordered.
    #[inline]
    pub fn new(plan: Plan, bytes: usize, funding: Funding) -> Submission {
        let local = LocalCommand { is_ordered: !plan.is_read_only(), plan, stopwatch: None };
        Submission { local, bytes, funding, observer: None }
    }

    /// Creates the submission of a write that needs no space for its reply.
    pub fn of_write(plan: Plan, reservation: Option<Reservation>) -> Submission {
        let size = plan.size();
        Submission::new(plan, size, reservation.map_or(Funding::None, |it| Funding::Reserved(Box::new(it))))
    }

    /// Sets the observer of the command's outcome.
    #[inline]
    pub fn observed_by(self, observer: Option<Observer>) -> Submission {
        Submission { observer, ..self }
    }

    /// Sets the stopwatch of the command's execution.
    #[inline]
    pub fn timed_by(mut self, stopwatch: Option<Stopwatch>) -> Submission {
        self.local.stopwatch = stopwatch;
        self
    }
}

/// A command that is not in a batch yet.
struct Pending {
    submission: Submission,
    owner: Rc<Mailbox>,
    /// The position of its reply in the mailbox.
    position: u64,
    /// Its arrival time, or slightly earlier.
    since: Instant,
    /// The same on the request clock.
    request_time: Duration,
}

/// A result from the replica.
pub enum Outcome {
    /// The outcome of the batch with this number.
    Batch(u64, BatchOutcome),
    /// Reads released from the read batch with this number, and the replies of units that the callback executed.
    Reads(u64, ReadyReads, Result<ReadView, Refusal>, Vec<UnitReplies>),
    /// The replica has stopped, and will not answer the requests that are still in flight.
    Stopped,
}

#[derive(Default)]
struct State {
    pending: VecDeque<Pending>,
    /// Bytes charged to the connections for `pending`.
    pending_bytes: usize,
    reads: Reads,
    /// Bytes of all submitted requests that have no reply yet.
    bytes: usize,
    /// Batches without an outcome, by number.
    in_flight: BTreeMap<u64, InFlight>,
    last_batch: u64,
    overlap: Overlap,
    encoder: BatchEncoder,
    /// Arrival time of the first command since the last flush, and the same on the request clock.
    turn: Option<(Instant, Duration)>,
}

/// The proxy of one IO thread.
pub struct Proxy {
    id: u32,
    replica: Arc<Replica>,
    request_clock: RequestClock,
    /// The largest batch that fits the WAL, in bytes. No command is larger.
    max_batch_len: usize,
    quota: Quota,
    state: RefCell<State>,
    small_writes: RefCell<SmallWrites>,
    /// Bytes of buffered replies, from commands and from reads executed in the barrier's callback.
    held: Arc<AtomicUsize>,
    has_pending: Notify,
    outcomes: mpsc::UnboundedSender<Outcome>,
    active_connections: Cell<ActiveConnections>,
    counters: Arc<ThreadCounters>,
}

impl Proxy {
    /// Creates proxy `id` of `proxies`. Also returns the outcome channel to pass to [`Proxy::run`].
    pub fn new(
        id: u32,
        proxies: usize,
        replica: Arc<Replica>,
        request_clock: RequestClock,
        counters: Arc<ThreadCounters>,
    ) -> (Rc<Proxy>, mpsc::UnboundedReceiver<Outcome>) {
        let (outcomes, receiver) = mpsc::unbounded_channel();
        let last = outcomes.clone();
        replica.after_last_answer(move || drop(last.send(Outcome::Stopped)));
        let max_batch_len = replica.max_batch_len();
        let quota = if replica.is_clustered() { Quota::clustered(proxies) } else { Quota::STANDALONE };
        let (state, has_pending) = (RefCell::default(), Notify::new());
        let (held, active_connections) = (Arc::default(), Cell::default());
        let proxy = Proxy {
            id,
            small_writes: RefCell::new(SmallWrites::new(Arc::clone(replica.admission()), proxies)),
            replica,
            request_clock,
            max_batch_len,
            quota,
            state,
            held,
            has_pending,
            outcomes,
            active_connections,
            counters,
        };
        (Rc::new(proxy), receiver)
    }

    /// Records that a connection started one or more requests, and whether it is waiting for a write.
    pub fn record_activity(&self, connection: u64, waits_for_write: bool) {
        let mut active_connections = self.active_connections.get();
        active_connections.record(connection, waits_for_write);
        self.active_connections.set(active_connections);
    }

    /// Returns whether a single connection has sent all the recent requests.
    pub fn has_one_client(&self) -> bool {
        self.active_connections.get().is_one()
    }

    /// Admits a write on the credit of the next batch, if it is small and fits. It must then be submitted.
    #[inline]
    pub fn admit_small_write(&self, plan: &Plan) -> Option<SmallWrite> {
        if self.replica.is_stalled() { None } else { self.small_writes.borrow_mut().admit(plan) }
    }

    /// Estimates a command's cost after the writes in flight.
    pub fn estimate(&self, plan: &Plan) -> (Cost, KeyGrowth) {
        self.replica.admission().estimate(plan, self.small_writes.borrow().unbatched_len())
    }

    /// Queues a connection's command, behind its earlier ones.
    #[inline]
    pub fn submit(&self, submission: Submission, mailbox: &Rc<Mailbox>) {
        let (mut state, bytes) = (self.state.borrow_mut(), submission.bytes);
        // Read the clock once for all commands that arrive before the next flush.
        let (since, request_time) = *state.turn.get_or_insert_with(|| (Instant::now(), self.request_clock.now()));
        let (owner, position) = (Rc::clone(mailbox), mailbox.reserve());
        state.pending.push_back(Pending { submission, owner, position, since, request_time });
        state.bytes += bytes;
        let was_short = state.pending_bytes < MAX_BATCH_BYTES;
        state.pending_bytes += bytes;
        if state.pending.len() == 1 || was_short && state.pending_bytes >= MAX_BATCH_BYTES {
            // The flush runs after the connections that are ready now, so that their commands share a batch.
            self.has_pending.notify_one();
        }
    }

    /// Submits a command that belongs to no connection's queue, and waits for its outcome.
    pub async fn execute(&self, submission: Submission) -> Result<Reply, WriteError> {
        let mailbox = Rc::default();
        self.submit(submission, &mailbox);
        mailbox.next_reply().await
    }

    /// Returns the bytes of unanswered requests plus buffered replies.
    pub fn bytes(&self) -> usize {
        self.state.borrow().bytes + self.held.load(Ordering::Relaxed)
    }

    /// Returns whether another batch may be sent at `time`.
    fn has_capacity(&self, state: &State, time: Instant) -> bool {
        let parked = self.replica.statistics().parked_batches.load(Ordering::Relaxed) as usize;
        let bytes = state.in_flight.values().map(|batch| batch.bytes).sum();
        let payload_bytes = state.in_flight.values().map(|batch| batch.payload_bytes).sum();
        let in_flight_totals = InFlightTotals { batches: state.in_flight.len(), bytes, payload_bytes };
        let is_due = state.pending_bytes >= MAX_BATCH_BYTES || self.write_due(state).is_some_and(|due| due <= time);
        self.quota.has_capacity(in_flight_totals, parked, is_due)
    }

    /// Returns when the pending commands may be sent without a slot, or `None` if they must wait for an answer.
    fn write_due(&self, state: &State) -> Option<Instant> {
        let is_waiting = self.replica.is_clustered() && !state.pending.is_empty();
        state.overlap.due(state.in_flight.len(), self.quota.slots).filter(|_| is_waiting)
    }

    /// Waits until a read batch or a write batch may be sent without a slot.
    async fn overlap_due(&self) {
        let due = {
            let state = self.state.borrow();
            let write = self.write_due(&state).filter(|due| self.has_capacity(&state, *due));
            write.into_iter().chain(state.reads.due()).min()
        };
        match due {
            Some(due) => tokio::time::sleep_until(due.into()).await,
            None => std::future::pending().await,
        }
    }

    /// Returns whether commands are waiting for a slot that may be freed by parking, which produces no outcome.
    fn may_be_parked(&self) -> bool {
        self.replica.is_clustered() && !self.state.borrow().pending.is_empty()
    }

    /// Issues the queued reads, and sends the pending commands in as many batches as the quota allows.
    fn flush(&self) {
        // Requests must not pile up at a stalled replica, only to execute after their clients have given up.
        self.fail_if_stalled();
        let now = Instant::now();
        self.flush_reads(now);
        let (mut state, mut small_writes) = (self.state.borrow_mut(), self.small_writes.borrow_mut());
        state.turn = None;
        small_writes.end_turn();
        while !state.pending.is_empty() && self.has_capacity(&state, now) {
            let count = state.pending.len().min(MAX_BATCH_COMMANDS);
            let (mut commands, mut owners) = (Vec::with_capacity(count), Vec::with_capacity(count));
            let (mut len, mut bytes) = (0, 0);
            let since = state.pending.front().map_or_else(Instant::now, |first| first.since);
            let (mut until, mut observers) = (Duration::ZERO, Vec::new());
            let mut reservations = None;
            // Two limits apply: the batch must fit the WAL, and all its replies are in memory at once.
            while commands.len() < MAX_BATCH_COMMANDS && len.max(bytes) < MAX_BATCH_BYTES {
                let next_len = state.pending.front().map_or(0, |next| next.submission.local.plan.size());
                if !commands.is_empty() && len + next_len > self.max_batch_len {
                    break;
                }
                let Some(Pending { submission, owner, position, request_time, .. }) = state.pending.pop_front() else {
                    break;
                };
                let Submission { mut local, bytes: next_bytes, funding, observer } = submission;
                (len, bytes, until) = (len + next_len, bytes + next_bytes, request_time);
                if let Some(observer) = observer {
                    observers.push((commands.len(), observer));
                }
                match funding {
                    Funding::None => {}
                    Funding::Credit(write) => small_writes.add_to_batch(write, &mut local.plan, count),
                    Funding::Reserved(reservation) => {
                        reservation.add_to_batch(&mut local.plan, count, &mut reservations)
                    }
                }
                commands.push(local);
                owners.push((owner, position));
            }
            small_writes.close_batch(&mut reservations);
            state.pending_bytes -= bytes;
            let (mut content, payload) = state.encoder.encode(&commands);
            if let Some(reservations) = &reservations {
                content.set_max_written(reservations.max_written());
            }
            state.last_batch += 1;
            let number = state.last_batch;
            // Execute inline if this thread has nothing else to do until the batch completes.
            let is_inline = commands.len() <= self.active_connections.get().inline_limit()
                && state.in_flight.is_empty()
                && commands.iter().any(|local| local.is_ordered)
                && payload.len() <= MAX_INLINE_WRITE
                && !matches!(content, Content::Commands { digests: Digests::Everything, .. });
            let in_flight = InFlight { owners, bytes, payload_bytes: payload.len(), since, until, sent: now };
            state.in_flight.insert(number, in_flight);
            state.overlap.sent(now);
            let outcomes = self.outcomes.clone();
            let batch = LocalBatch { proxy: self.id, commands, content, payload };
            let reply = Box::new(move |outcome: BatchOutcome| {
                if let Some(reservations) = reservations {
                    reservations.end(&outcome);
                }
                for (index, observer) in observers {
                    observer(outcome.as_ref().map(|replies| replies.get(index).unwrap_or(&Reply::Missing)));
                }
                drop(outcomes.send(Outcome::Batch(number, outcome)));
            });
            match is_inline {
                true => self.replica.submit_and_help(batch, reply),
                false => self.replica.submit(batch, reply),
            }
        }
    }

    fn take_outcome(&self, outcome: Outcome) {
        match outcome {
            Outcome::Batch(number, outcome) => self.complete(number, outcome),
            Outcome::Reads(number, ready, result, replies) => self.release_reads(number, ready, &result, replies),
            Outcome::Stopped => {
                self.fail_all(&WriteError::Uncertain("the replica has stopped".into()), &Refusal::ShuttingDown);
            }
        }
    }

    /// Delivers a batch's outcome. Outcomes arrive in any order: on a recovering replica, one batch may wait for old
    /// commands while the next does not.
    fn complete(&self, number: u64, outcome: BatchOutcome) {
        let state = &mut *self.state.borrow_mut();
        let Some(InFlight { owners, bytes, since, sent, .. }) = state.in_flight.remove(&number) else { return };
        state.bytes -= bytes;
        match outcome {
            Ok(replies) => {
                let now = Instant::now();
                state.overlap.answered(sent, now);
                self.counters.logged.record(now - since, owners.len() as u64);
                owners.iter().zip(replies).for_each(|((owner, position), reply)| {
                    owner.fill(*position, reply_memory::completion(reply, &owner.account, &self.held));
                });
            }
            Err(error) => {
                self.counters.refused.add(owners.len() as u64);
                for (owner, position) in &owners {
                    owner.fill(*position, Completion::Reply(Err(error.clone()), None));
                }
            }
        }
    }

    /// Sends batches and delivers replies until the thread ends.
    pub async fn run(self: Rc<Self>, mut outcomes: mpsc::UnboundedReceiver<Outcome>) {
        let mut stall_checks = tokio::time::interval(STALL_CHECK_INTERVAL);
        stall_checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                outcome = outcomes.recv() => {
                    let Some(outcome) = outcome else { return };
                    self.take_outcome(outcome);
                    while let Ok(outcome) = outcomes.try_recv() {
                        self.take_outcome(outcome);
                    }
                    // Let the connections that just got replies submit their next commands before flushing.
                    tokio::task::yield_now().await;
                }
                () = self.has_pending.notified() => {}
                () = self.overlap_due() => {}
                () = tokio::time::sleep(SLOT_POLL_INTERVAL), if self.may_be_parked() => {}
                _ = stall_checks.tick(), if self.replica.is_clustered() => {
                    self.fail_if_stalled();
                    self.fail_overdue();
                }
            }
            self.flush();
        }
    }
}
