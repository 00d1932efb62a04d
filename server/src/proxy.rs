//! The proxy: groups the commands of one IO thread's connections into batches, and hands replies back.
//!
//! ```text
//! connections --submit--> pending --flush--> batch --> replica ... --> outcome --> mailboxes of the connections
//! ```
//!
//! Reads of a replica among others go out in the same way, not as commands but as a question: each is executed at its
//! connection when the state of what it touches is here as new as everything that was acknowledged when it was asked. One
//! that waits for old commands keeps back no other, but those behind it on its own connection.
//!
//! A batch goes out as soon as the pipeline has room: when idle one command is a batch, under load what gathered
//! while earlier batches were under way. All of it belongs to one thread, so nothing is locked.

mod askers;
mod at_once;
mod reads;
mod share;
pub mod standstill;

pub use at_once::Held;
pub use reads::{goes_by_clock, read_at_present};

use crate::metrics::Commands;
use askers::Askers;
use at_once::{Taker, UnitReplies};
use reads::{ReadQueue, Reads};
use share::{Share, UnderWay};
use skink_engine::command::{Command, Reply};
use skink_engine::error::Fault;
use skink_replication::batch::{BatchEncoder, BatchOutcome, LocalBatch, LocalCommand, Refusal, WriteError};
use skink_replication::header::{Content, Digests};
use skink_replication::node::{Passes, View};
use skink_replication::replica::Replica;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

/// How often commands that wait for a slot look whether those before them are parked.
const LOOK_FOR_SLOTS: Duration = Duration::from_millis(3);
/// Commands in a batch, at most.
const MAX_BATCH_COMMANDS: usize = 16_384;
/// Bytes of commands in a batch after which no more are taken. With several of them under way, one is sent while another one is
/// written and a third executed.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// Bytes of a batch's payload, at most, that the IO thread writes to the log itself.
const MAX_OWN_WRITE: usize = 64 << 10;

/// Bytes of requests and of their replies that wait after which a connection is not read from.
pub(crate) const MAX_CONNECTION_BYTES: usize = 4 << 20;
/// The same bytes for all connections of an IO thread: beyond it each has one request under way.
pub(crate) const MAX_THREAD_BYTES: usize = 128 << 20;

/// What a connection waits for.
pub enum Delivery {
    /// The reply to a command; unless it is short, it counts until it is taken.
    Reply(Result<Reply, WriteError>, Option<Held>),
    /// A read may be executed now, as long as the view is kept.
    Pass(Result<View, Refusal>),
    /// A read was executed, or met a key whose expiry is in doubt; so much is held until it is taken.
    Read(Result<Option<Reply>, Fault>, Held),
    /// A read could have been executed, but its reply had no room: with [`Proxy::ask_again`] it keeps its place.
    Again,
}

/// Replies for one connection, in the order of its commands.
#[derive(Default)]
pub struct Mailbox {
    /// Each has a place from the beginning, as they come in any order.
    replies: RefCell<VecDeque<Option<Delivery>>>,
    reads: ReadQueue,
    /// How many were taken.
    taker: Arc<Taker>,
    waker: Cell<Option<Waker>>,
}

impl Mailbox {
    /// The next reply, if it is there.
    pub fn take(&self) -> Option<Delivery> {
        let mut replies = self.replies.borrow_mut();
        if let Some(Some(Delivery::Again)) = replies.front() {
            return Some(Delivery::Again);
        }
        let next = replies.pop_front_if(|next| next.is_some()).flatten();
        if next.is_some() {
            self.taker.taken.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(Delivery::Pass(_) | Delivery::Read(..)) = next {
            self.reads.taken();
        }
        next
    }

    /// What may be read now is asked for again later: nobody keeps a view while a client takes its time.
    pub fn release_views(&self) {
        let is_held = |next: &&mut Option<Delivery>| matches!(next, Some(Delivery::Pass(Ok(View::Held(_)))));
        self.replies.borrow_mut().iter_mut().filter(is_held).for_each(|next| *next = Some(Delivery::Again));
    }

    /// A time that the order had reached before what is asked for next, in milliseconds since 1970.
    pub fn settled_ms(&self) -> u64 {
        self.taker.settled_ms.load(Ordering::Relaxed)
    }

    /// All reads that have passed are asked for again.
    pub fn void_reads(&self) {
        let has_passed =
            |next: &&mut Option<Delivery>| matches!(next, Some(Delivery::Pass(Ok(_)) | Delivery::Read(..)));
        self.replies.borrow_mut().iter_mut().filter(has_passed).for_each(|next| *next = Some(Delivery::Again));
    }

    /// How many of the next reads must be asked for again; they have no reply from now on.
    fn take_again(&self) -> usize {
        let mut replies = self.replies.borrow_mut();
        let count = replies.iter().take_while(|next| matches!(next, Some(Delivery::Again))).count();
        replies.iter_mut().take(count).for_each(|next| *next = None);
        count
    }

    fn taken(&self) -> u64 {
        self.taker.taken.load(Ordering::Relaxed)
    }

    /// Ready when the next reply is there.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.replies.borrow().front().is_some_and(Option::is_some) {
            return Poll::Ready(());
        }
        self.listen(context);
        Poll::Pending
    }

    /// Something that comes wakes whoever asks, be it the next reply or not.
    pub fn listen(&self, context: &mut Context<'_>) {
        let waker = self.waker.take().filter(|waker| waker.will_wake(context.waker()));
        self.waker.set(Some(waker.unwrap_or_else(|| context.waker().clone())));
    }

    /// A place for a reply, behind those that are there.
    fn reserve(&self) -> u64 {
        let mut replies = self.replies.borrow_mut();
        replies.push_back(None);
        self.taken() + replies.len() as u64 - 1
    }

    /// Puts a reply in its place.
    fn fill(&self, place: u64, reply: Delivery) {
        let at = place.checked_sub(self.taken()).and_then(|at| usize::try_from(at).ok());
        let mut replies = self.replies.borrow_mut();
        if let Some(place) = at.and_then(|at| replies.get_mut(at)) {
            *place = Some(reply);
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

/// A batch that was handed in.
struct InFlight {
    /// Who gets the replies, one for each command, and at which place.
    owners: Vec<(Rc<Mailbox>, u64)>,
    /// What its connections count for it.
    bytes: usize,
    payload_bytes: usize,
    /// When the first of its commands came.
    since: Instant,
    /// When the last one did.
    until: Instant,
}

/// A command that is in no batch yet.
struct Pending {
    local: LocalCommand,
    owner: Rc<Mailbox>,
    /// Where its reply goes in the mailbox.
    place: u64,
    bytes: usize,
    /// When it came, or a little before.
    since: Instant,
}

/// What came of something that was handed in.
pub enum Outcome {
    /// Of the batch with this number.
    Batch(u64, BatchOutcome),
    /// Of reads of the question with this number; those that had to be executed at once, by their numbers.
    Reads(u64, Passes, Result<View, Refusal>, Vec<UnitReplies>),
}

#[derive(Default)]
struct State {
    pending: VecDeque<Pending>,
    /// What their connections count for them.
    pending_bytes: usize,
    reads: Reads,
    /// Bytes of all that was submitted and has no reply yet.
    bytes: usize,
    /// Batches that have no outcome yet, by their numbers.
    in_flight: BTreeMap<u64, InFlight>,
    last_batch: u64,
    encoder: BatchEncoder,
    /// When the first command came since batches went out last.
    turn: Option<Instant>,
}

/// The proxy of one IO thread.
pub struct Proxy {
    id: u32,
    replica: Arc<Replica>,
    /// What fits the log; no command is longer.
    max_batch_len: usize,
    share: Share,
    state: RefCell<State>,
    /// Bytes of replies that wait: of reads that were executed at once, and of commands.
    held: Arc<AtomicUsize>,
    has_pending: Notify,
    outcomes: mpsc::UnboundedSender<Outcome>,
    askers: Cell<Askers>,
    commands: Arc<Commands>,
}

impl Proxy {
    /// The proxy with this number, one of so many, and the channel on which outcomes of its batches come; for [`Proxy::run`].
    pub fn new(
        id: u32,
        proxies: usize,
        replica: Arc<Replica>,
        commands: Arc<Commands>,
    ) -> (Rc<Proxy>, mpsc::UnboundedReceiver<Outcome>) {
        let (outcomes, receiver) = mpsc::unbounded_channel();
        let max_batch_len = replica.max_batch_len();
        let share = if replica.is_among_others() { Share::among_others(proxies) } else { Share::ALONE };
        let (state, has_pending) = (RefCell::default(), Notify::new());
        let (held, askers) = (Arc::default(), Cell::default());
        let proxy = Proxy { id, replica, max_batch_len, share, state, held, has_pending, outcomes, askers, commands };
        (Rc::new(proxy), receiver)
    }

    /// A connection had a request, or several at once, and waits for a write or not.
    pub fn heard(&self, connection: u64, waits_for_write: bool) {
        let mut askers = self.askers.get();
        askers.note(connection, waits_for_write);
        self.askers.set(askers);
    }

    /// Takes a command of a connection. `is_ordered` is false for reads that only have to come after the connection's
    /// earlier writes. `bytes` is what it and its reply take, about.
    pub fn submit(&self, command: Command, is_ordered: bool, bytes: usize, mailbox: &Rc<Mailbox>) {
        let mut state = self.state.borrow_mut();
        let local = LocalCommand { command, is_ordered };
        // One look at the clock is enough for all that come in a turn of the thread.
        let since = state.turn.get_or_insert_with(Instant::now);
        let pending = Pending { local, owner: Rc::clone(mailbox), place: mailbox.reserve(), bytes, since: *since };
        state.pending.push_back(pending);
        state.bytes += bytes;
        let was_short = state.pending_bytes < MAX_BATCH_BYTES;
        state.pending_bytes += bytes;
        if state.pending.len() == 1 || was_short && state.pending_bytes >= MAX_BATCH_BYTES {
            // The flush runs after the connections that are ready now, so that their commands share a batch.
            self.has_pending.notify_one();
        }
    }

    /// Bytes of what was submitted and has no reply yet, and of replies that wait.
    pub fn bytes(&self) -> usize {
        self.state.borrow().bytes + self.held.load(Ordering::Relaxed)
    }

    /// Whether another batch may go out now.
    fn has_room(&self, state: &State) -> bool {
        let parked = self.replica.statistics().parked_batches.load(Ordering::Relaxed) as usize;
        let bytes = state.in_flight.values().map(|batch| batch.bytes).sum();
        let payload_bytes = state.in_flight.values().map(|batch| batch.payload_bytes).sum();
        let under_way = UnderWay { batches: state.in_flight.len(), bytes, payload_bytes };
        self.share.has_room(under_way, parked, state.pending_bytes >= MAX_BATCH_BYTES)
    }

    /// Whether commands wait for a slot that may be free without any outcome.
    fn may_be_parked(&self) -> bool {
        self.replica.is_among_others() && !self.state.borrow().pending.is_empty()
    }

    fn flush(&self) {
        // What it can't do now must not pile up, to be done when nobody wants it any more.
        self.give_up_if_it_stands_still();
        self.flush_reads();
        let mut state = self.state.borrow_mut();
        state.turn = None;
        while !state.pending.is_empty() && self.has_room(&state) {
            let count = state.pending.len().min(MAX_BATCH_COMMANDS);
            let (mut commands, mut owners) = (Vec::with_capacity(count), Vec::with_capacity(count));
            let (mut len, mut bytes) = (0, 0);
            let since = state.pending.front().map_or_else(Instant::now, |first| first.since);
            let mut until = since;
            // Both bound it: a batch fits the log, and its replies are all there at once.
            while commands.len() < MAX_BATCH_COMMANDS && len.max(bytes) < MAX_BATCH_BYTES {
                let next_len = state.pending.front().map_or(0, |next| next.local.command.size());
                if !commands.is_empty() && len + next_len > self.max_batch_len {
                    break;
                }
                let Some(next) = state.pending.pop_front() else { break };
                len += next_len;
                bytes += next.bytes;
                until = next.since;
                commands.push(next.local);
                owners.push((next.owner, next.place));
            }
            state.pending_bytes -= bytes;
            let engine = self.replica.engine();
            let (content, payload) = state.encoder.encode(&commands, |key| engine.hash(key));
            let time_ms = engine.environment().clock.now_ms();
            state.last_batch += 1;
            let number = state.last_batch;
            // Nobody has anything to do for this thread until the batch is executed.
            let helps = commands.len() <= self.askers.get().commands_at_once()
                && state.in_flight.is_empty()
                && commands.iter().any(|local| local.is_ordered)
                && payload.len() <= MAX_OWN_WRITE
                && !matches!(content, Content::Commands { digests: Digests::Everything, .. });
            state.in_flight.insert(number, InFlight { owners, bytes, payload_bytes: payload.len(), since, until });
            let outcomes = self.outcomes.clone();
            let batch = LocalBatch { proxy: self.id, time_ms, commands, content, payload };
            let reply = Box::new(move |outcome| drop(outcomes.send(Outcome::Batch(number, outcome))));
            match helps {
                true => self.replica.submit_and_help(batch, reply),
                false => self.replica.submit(batch, reply),
            }
        }
    }

    fn take_outcome(&self, outcome: Outcome) {
        match outcome {
            Outcome::Batch(number, outcome) => self.complete(number, outcome),
            Outcome::Reads(number, passes, result, replies) => self.pass(number, passes, &result, replies),
        }
    }

    /// Takes a batch's outcome. Outcomes come in any order: at a replica that comes back, one batch waits for old commands and the next one
    /// doesn't.
    fn complete(&self, number: u64, outcome: BatchOutcome) {
        let state = &mut *self.state.borrow_mut();
        let Some(InFlight { owners, bytes, since, .. }) = state.in_flight.remove(&number) else { return };
        state.bytes -= bytes;
        match outcome {
            Ok(replies) => {
                self.commands.times.note(since.elapsed(), owners.len() as u64);
                owners.iter().zip(replies).for_each(|((owner, place), reply)| {
                    owner.fill(*place, at_once::delivery(reply, &owner.taker, &self.held));
                });
            }
            Err(error) => {
                self.commands.refuse(owners.len());
                for (owner, place) in &owners {
                    owner.fill(*place, Delivery::Reply(Err(error.clone()), None));
                }
            }
        }
    }

    /// Sends batches and hands out replies, until the thread ends.
    pub async fn run(self: Rc<Self>, mut outcomes: mpsc::UnboundedReceiver<Outcome>) {
        let mut looks = tokio::time::interval(standstill::LOOK);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                outcome = outcomes.recv() => {
                    let Some(outcome) = outcome else { return };
                    self.take_outcome(outcome);
                    while let Ok(outcome) = outcomes.try_recv() {
                        self.take_outcome(outcome);
                    }
                    // Connections whose replies came get to send their next commands first.
                    tokio::task::yield_now().await;
                }
                () = self.has_pending.notified() => {}
                () = tokio::time::sleep(LOOK_FOR_SLOTS), if self.may_be_parked() => {}
                _ = looks.tick(), if self.replica.is_among_others() => {
                    self.give_up_if_it_stands_still();
                    self.give_up_overdue();
                }
            }
            self.flush();
        }
    }
}
