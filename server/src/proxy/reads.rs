//! Reads of connections that have no write under way: asked for with others, and executed when the replica lets them pass.
//!
//! ```text
//! submit_read --> the connection's queue --one unit at a time--> question with those of others --> passes --> mailbox
//! ```
//!
//! What a connection has asked for behind each other is a *unit*: one read of all their keys. The replica may execute ahead of order, or by several threads, so that a key
//! shows something newer than another one; then a unit sees one state, and the next one is asked for when it was answered. So no read sees less than one before it on its connection.

use super::at_once::{AtOnce, UnitReplies};
use super::{Delivery, Mailbox, Outcome, Proxy, at_once};
use skink_engine::command::{Command, MAX_REPLY_LEN, Reply};
use skink_engine::error::Fault;
use skink_engine::evaluate::ReadTime;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::node::{Passes, Question, Touches, View};
use skink_replication::replica::Replica;
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Questions for reads of which nothing is known yet, at the same time.
const MAX_QUESTIONS: usize = 4;
/// Reads of a unit, at most: at a replica that comes back they wait for each other.
const MAX_UNIT: usize = 512;

/// Whether a read takes the clock's word that a key has expired: it may be stale, or the order can't be asked, as the disk is full.
pub fn goes_by_clock(replica: &Replica, is_stale: bool) -> bool {
    is_stale || replica.lacks_room()
}

/// Reads at the present time. `None`, from `read` and from this, says that a key's expiry is in doubt. `settled_ms` is a time that the
/// order was known to have before the read was asked for.
pub fn read_at_present<T>(
    replica: &Replica,
    is_stale: bool,
    settled_ms: u64,
    mut read: impl FnMut(ReadTime) -> Result<Option<T>, Fault>,
) -> Result<Option<T>, Fault> {
    let time = replica.read_time();
    let time = ReadTime { now_ms: time.now_ms.max(settled_ms), settled_ms: time.settled_ms.max(settled_ms) };
    match read(time)? {
        None if goes_by_clock(replica, is_stale) => read(ReadTime::at(time.now_ms)),
        found => Ok(found),
    }
}

/// A read that no question was asked for yet.
struct PendingRead {
    command: Command,
    touches: Touches,
    /// Where its reply goes in the mailbox.
    place: u64,
    /// What its connection counts for it.
    bytes: usize,
    /// It may be answered from the state as it is.
    is_present: bool,
}

/// The reads of one connection.
#[derive(Default)]
pub(super) struct ReadQueue {
    pending: RefCell<VecDeque<PendingRead>>,
    /// Reads that were asked for and whose replies are not taken.
    under_way: Cell<usize>,
    /// Whether the next flush looks here.
    is_listed: Cell<bool>,
}

impl ReadQueue {
    /// The reply to one was taken.
    pub(super) fn taken(&self) {
        self.under_way.set(self.under_way.get().saturating_sub(1));
    }

    /// Whether the next unit may be answered from the state as it is.
    fn is_next_present(&self) -> bool {
        self.pending.borrow().front().is_some_and(|first| first.is_present)
    }

    /// The next unit, if all before it was answered.
    fn next_unit(&self) -> Vec<PendingRead> {
        let mut pending = self.pending.borrow_mut();
        let Some(first) = pending.front() else { return Vec::new() };
        // What touches everything waits for everything, and nothing else should.
        let is_wide = |read: &PendingRead| read.touches == Touches::Everything;
        let (is_present, is_alone) = (first.is_present, is_wide(first));
        let joins = |read: &&PendingRead| !is_alone && !is_wide(read) && read.is_present == is_present;
        let count = 1 + pending.iter().skip(1).take(MAX_UNIT - 1).take_while(joins).count();
        self.under_way.set(self.under_way.get() + count);
        pending.drain(..count).collect()
    }
}

/// Where the replies of a unit's reads go, and what its connection counts for each.
struct WaitingUnit {
    owner: Rc<Mailbox>,
    reads: SmallVec<[(u64, usize); 1]>,
}

/// Units that were asked for together.
struct Asked {
    /// `None` are those that have their pass.
    units: Vec<Option<WaitingUnit>>,
    waiting: usize,
    /// Whether anything was heard of it: then more may be asked.
    is_known: bool,
}

/// The reads of an IO thread's connections.
#[derive(Default)]
pub(super) struct Reads {
    /// Connections with reads that may be asked for.
    listed: Vec<Rc<Mailbox>>,
    /// Units that are asked for again.
    again: Vec<(Rc<Mailbox>, Vec<PendingRead>)>,
    /// Those that wait for an answer, by question.
    asked: BTreeMap<u64, Asked>,
    last_question: u64,
    /// Questions of which nothing was heard.
    unknown: usize,
}

impl Reads {
    /// Refuses all that was asked for, and what comes next of each connection; how many bytes these counted for that.
    pub(super) fn refuse(&mut self, refusal: &Refusal) -> usize {
        self.unknown = 0;
        let mut freed = 0;
        let listed = self.listed.drain(..).map(|owner| {
            owner.reads.is_listed.set(false);
            let unit = owner.reads.next_unit();
            (owner, unit)
        });
        for (owner, unit) in listed.chain(self.again.drain(..)) {
            for PendingRead { place, bytes, .. } in unit {
                freed += bytes;
                owner.fill(place, Delivery::Pass(Err(refusal.clone())));
            }
        }
        for WaitingUnit { owner, reads } in
            std::mem::take(&mut self.asked).into_values().flat_map(|it| it.units).flatten()
        {
            for (place, bytes) in reads {
                freed += bytes;
                owner.fill(place, Delivery::Pass(Err(refusal.clone())));
            }
        }
        freed
    }
}

/// Units that go into one question.
#[derive(Default)]
struct Units {
    waiting: Vec<Option<WaitingUnit>>,
    touches: Vec<Touches>,
    at_once: Vec<AtOnce>,
}

impl Units {
    fn add(&mut self, owner: Rc<Mailbox>, unit: Vec<PendingRead>) {
        let mut keys = SmallVec::new();
        let mut touches = None;
        let (mut reads, mut commands) = (SmallVec::new(), SmallVec::new());
        for read in unit {
            match read.touches {
                Touches::Keys(more) => keys.extend(more),
                Touches::Everything => touches = Some(Touches::Everything),
            }
            reads.push((read.place, read.bytes));
            commands.push((read.command, read.place));
        }
        if reads.len() > 1 {
            keys.sort_unstable();
            keys.dedup();
        }
        self.touches.push(touches.unwrap_or(Touches::Keys(keys)));
        self.at_once.push(AtOnce { commands, taker: Arc::clone(&owner.taker) });
        self.waiting.push(Some(WaitingUnit { owner, reads }));
    }
}

impl Proxy {
    /// Takes a read of a connection that has no write under way: the mailbox gets a pass for it. `bytes` is what it takes.
    /// `is_present` says that the state as it is will do.
    pub fn submit_read(&self, command: &Command, bytes: usize, is_present: bool, mailbox: &Rc<Mailbox>) {
        let pending = self.pending_read(command, bytes, is_present, mailbox.reserve());
        mailbox.reads.pending.borrow_mut().push_back(pending);
        self.go_on_reading(mailbox);
    }

    /// Executes a read at a place in the order, whose time is then at least the present one: that is noted with `of`, a mailbox for which no read is asked meanwhile.
    pub async fn read_in_order(&self, command: Command, of: &Mailbox) -> Result<Reply, Refusal> {
        let now_ms = self.replica.read_time().now_ms;
        let (mailbox, mut bytes) = (Rc::<Mailbox>::default(), command.size());
        command.answered_keys(&mut |key| bytes = bytes.saturating_add(self.replica.engine().value_len(key)));
        self.submit(command, false, bytes.min(MAX_REPLY_LEN), &mailbox);
        std::future::poll_fn(|context| mailbox.poll(context)).await;
        let Some(Delivery::Reply(result, _)) = mailbox.take() else { unreachable!("a command gets a reply") };
        // A batch does not get the time of a clock that is far off.
        let settled_ms = now_ms.min(self.replica.order_time_ms());
        result.map_err(WriteError::for_read).inspect(|_| of.taker.settled_ms.store(settled_ms, Ordering::Relaxed))
    }

    /// Asks for a connection's next reads if those before them are answered.
    pub fn go_on_reading(&self, mailbox: &Rc<Mailbox>) {
        let queue = &mailbox.reads;
        if queue.under_way.get() > 0 || queue.is_listed.get() || queue.pending.borrow().is_empty() {
            return;
        }
        queue.is_listed.set(true);
        let listed = &mut self.state.borrow_mut().reads.listed;
        listed.push(Rc::clone(mailbox));
        if listed.len() == 1 || queue.is_next_present() {
            self.has_pending.notify_one();
        }
    }

    /// Takes those of a connection's reads again that must be asked for again, out of all that it waits for.
    pub fn ask_again<'a>(&self, reads: impl Iterator<Item = (&'a Command, usize, bool)>, mailbox: &Rc<Mailbox>) {
        let reads = reads.take(mailbox.take_again()).zip(mailbox.taken()..);
        let pending = |((command, bytes, is_present), place)| self.pending_read(command, bytes, is_present, place);
        let unit = reads.map(pending).collect();
        self.state.borrow_mut().reads.again.push((Rc::clone(mailbox), unit));
        self.has_pending.notify_one();
    }

    /// A connection has ended: nobody waits for what it had not asked for yet.
    pub fn leave(&self, mailbox: &Mailbox) {
        let bytes: usize = mailbox.reads.pending.borrow_mut().drain(..).map(|read| read.bytes).sum();
        self.state.borrow_mut().bytes -= bytes;
    }

    fn pending_read(&self, command: &Command, bytes: usize, is_present: bool, place: u64) -> PendingRead {
        self.state.borrow_mut().bytes += bytes;
        let engine = self.replica.engine();
        let touches = Touches::of(command, |key| engine.hash(key));
        PendingRead { command: command.clone(), touches, place, bytes, is_present }
    }

    /// Asks for all reads that have gathered.
    pub(super) fn flush_reads(&self) {
        let reads = &mut self.state.borrow_mut().reads;
        let (mut current, mut present) = (Units::default(), Units::default());
        // What waits for no other replica does not wait for those who do.
        let is_open = reads.unknown < MAX_QUESTIONS;
        let are_present = |unit: &[PendingRead]| unit.iter().all(|read| read.is_present);
        for (owner, unit) in reads.again.extract_if(.., |(_, unit)| is_open || are_present(unit)) {
            let units = if are_present(&unit) { &mut present } else { &mut current };
            units.add(owner, unit);
        }
        for owner in reads.listed.extract_if(.., |owner| is_open || owner.reads.is_next_present()) {
            owner.reads.is_listed.set(false);
            let is_present = owner.reads.is_next_present();
            let unit = owner.reads.next_unit();
            let units = if is_present { &mut present } else { &mut current };
            if !unit.is_empty() {
                units.add(owner, unit);
            }
        }
        for (units, is_present) in [(current, false), (present, true)] {
            if !units.waiting.is_empty() {
                self.ask(reads, units, is_present);
            }
        }
    }

    fn ask(&self, reads: &mut Reads, units: Units, is_present: bool) {
        let Units { waiting: units, touches, at_once } = units;
        reads.last_question += 1;
        let number = reads.last_question;
        let waiting = units.len();
        reads.asked.insert(number, Asked { units, waiting, is_known: is_present });
        reads.unknown += usize::from(!is_present);
        let (outcomes, held) = (self.outcomes.clone(), Arc::clone(&self.held));
        let replica = Arc::downgrade(&self.replica);
        let tell = move |passes: Passes, result| {
            let replies = match (&result, replica.upgrade()) {
                (Ok(View::Now), Some(replica)) => {
                    // Among others, only what may be stale is answered from the state as it is.
                    let is_stale = is_present && replica.is_among_others();
                    at_once::execute(&at_once, &passes, &held, |command, settled_ms| {
                        read_at_present(&replica, is_stale, settled_ms, |time| {
                            replica.engine().read_beside(command, time)
                        })
                    })
                }
                _ => Vec::new(),
            };
            let _ = outcomes.send(Outcome::Reads(number, passes, result, replies));
        };
        self.replica.when_current(Question { touches, is_present, tell: Arc::new(tell) });
    }

    /// Hands out passes.
    pub(super) fn pass(&self, number: u64, passes: Passes, result: &Result<View, Refusal>, replies: Vec<UnitReplies>) {
        let state = &mut *self.state.borrow_mut();
        let Some(asked) = state.reads.asked.get_mut(&number) else { return };
        if !std::mem::replace(&mut asked.is_known, true) {
            state.reads.unknown -= 1;
        }
        let mut passing: Vec<(WaitingUnit, UnitReplies)> = Vec::new();
        for (unit, replies) in replies {
            let waiting = asked.units.get_mut(unit).and_then(Option::take);
            passing.extend(waiting.map(|waiting| (waiting, (unit, replies))));
        }
        let rest: &mut dyn Iterator<Item = WaitingUnit> = match passes {
            Passes::Rest => &mut asked.units.iter_mut().filter_map(Option::take),
            Passes::Some(units) => &mut units.into_iter().filter_map(|unit| asked.units.get_mut(unit)?.take()),
        };
        passing.extend(rest.map(|waiting| (waiting, (0, Vec::new()))));
        asked.waiting -= passing.len();
        if asked.waiting == 0 {
            state.reads.asked.remove(&number);
        }
        for (WaitingUnit { owner, reads }, (_, replies)) in passing {
            let mut replies = replies.into_iter();
            for (place, bytes) in reads {
                state.bytes -= bytes;
                let delivery = match (replies.next(), result) {
                    (Some((reply, held)), _) => Delivery::Read(reply, held),
                    // It was not executed at once: there was no room for its reply.
                    (None, Ok(View::Now)) => Delivery::Again,
                    (None, result) => Delivery::Pass(result.clone()),
                };
                owner.fill(place, delivery);
            }
        }
    }
}
