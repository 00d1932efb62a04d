//! Reads: answered at once, when the replica lets them pass, or in the order.
//!
//! They go through the order behind a write of their connection, and where they meet a key that has just expired: whether a write that is under way
//! still finds it, only the order can tell (`docs/decisions/0042-expiry-in-the-order.md`).

use super::memory::NOT_READ;
use super::{Connection, Freshness, Waiting, operation};
use crate::proxy::read_at_present;
use crate::redis::{Request, Shape, encode_reply};
use crate::resp::ReplyWriter;
use skink_engine::command::{Command, Footprint, MAX_KEY_LEN};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::rc::Rc;
use std::sync::atomic::Ordering;

/// What came of a read of the state as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answered {
    /// Its reply is written; of one that found a key's value, the instance that wrote it.
    Yes(Option<Instance>),
    /// It met a key that has expired by the clock alone.
    InDoubt,
}

impl Connection {
    pub(super) fn begin_read(&mut self, command: Command, shape: Shape) {
        if let Some(absent) = self.absent_of(&command) {
            return self.read_while_absent(command, shape, absent);
        }
        // `EXEC` has forgotten by now that keys were watched.
        let is_guarded = matches!(&command, Command::Transaction(it) if !it.preconditions.is_empty());
        let replica = &self.context.server.replica;
        // The state of one that was removed is not only behind: it stays so. Who asks it hears of that.
        let is_removed = || replica.statistics().is_removed.load(Ordering::Relaxed);
        let is_stale = self.session.reads_stale() && !is_guarded && !is_removed();
        if command.is_over_ranges() || command == Command::Count {
            if !self.waiting.is_empty() {
                self.held = Some(Request::Execute { command, shape });
                return;
            }
            self.operation = Some(match command {
                Command::Count => operation::count(replica, shape, is_stale),
                command => operation::read_at_pin(&self.context, command, shape, is_stale),
            });
            return;
        }
        // Over everything, but inside a transaction: no command may be in flight.
        if command.footprint(&mut |_, _| ()) == Footprint::Everything {
            if !self.waiting.is_empty() {
                self.held = Some(Request::Execute { command, shape });
            } else if replica.is_current() {
                self.submit(command, shape, false);
            } else {
                self.operation = Some(operation::submit_when_whole(replica, command, shape));
            }
            return;
        }
        if self.waiting_ordered > 0 {
            return self.submit(command, shape, false);
        }
        let freshness = match is_stale {
            true => Freshness::Stale,
            false if replica.is_current() => Freshness::Present,
            false => Freshness::Asked,
        };
        let (is_present, has_workers) = (freshness != Freshness::Asked, replica.turns().is_some());
        if is_present && self.waiting.is_empty() {
            match self.read_whole(&command, &shape, is_stale) {
                Some(Answered::Yes(_)) => return,
                Some(Answered::InDoubt) => return self.read_in_order(command, shape),
                None => {}
            }
        }
        if is_present && !has_workers {
            self.held = Some(Request::Execute { command, shape });
            return;
        }
        let bytes = command.size();
        self.waiting_bytes += bytes;
        self.context.proxy.submit_read(&command, bytes, is_present, &self.mailbox);
        self.waiting.push_back(Waiting::Read(command, shape, bytes, freshness));
    }

    /// Answers a read from the state as it is, unless workers execute meanwhile and it saw what they have done so far.
    fn read_whole(&mut self, command: &Command, shape: &Shape, is_stale: bool) -> Option<Answered> {
        let context = Rc::clone(&self.context);
        let Some(turns) = context.server.replica.turns() else { return Some(self.read_now(command, shape, is_stale)) };
        let (before, glance) = (self.output.len(), turns.look());
        match self.read_now(command, shape, is_stale) {
            Answered::Yes(newest) if !turns.is_whole(glance, newest) => {
                self.output.truncate(before);
                None
            }
            answered => Some(answered),
        }
    }

    /// Answers a read from the state as it is.
    pub(super) fn read_now(&mut self, command: &Command, shape: &Shape, is_stale: bool) -> Answered {
        let replica = &self.context.server.replica;
        let (engine, before) = (replica.engine(), self.output.len());
        let result = read_at_present(replica, is_stale, self.mailbox.settled_ms(), |time| match (command, shape) {
            (Command::Read { key }, Shape::Value) if key.len() <= MAX_KEY_LEN => {
                engine.read(key, time.settled_ms, |stored| {
                    if stored.is_some_and(|stored| time.doubts(&stored)) {
                        return None;
                    }
                    ReplyWriter::new(&mut self.output, self.version).optional_bulk(stored.map(|stored| stored.value));
                    Some(stored.map(|stored| stored.revision.instance()))
                })
            }
            _ => Ok(engine.read_beside(command, time)?.map(|reply| {
                encode_reply(&reply, shape, self.version, &mut self.output);
                None
            })),
        });
        let answered = result.as_ref().map_or(Answered::Yes(None), |it| it.map_or(Answered::InDoubt, Answered::Yes));
        self.tell_fault(result.map(drop));
        self.bound_reply(before, NOT_READ);
        answered
    }

    /// The read whose reply is next goes through the order. Those behind it must not see less: they are asked for again afterwards.
    pub(super) fn read_in_order(&mut self, command: Command, shape: Shape) {
        self.mailbox.void_reads();
        self.operation = Some(operation::read_in_order(&self.context, &self.mailbox, command, shape));
    }

    /// Tells of a read that failed.
    pub(super) fn tell_fault(&mut self, result: Result<(), Fault>) {
        if let Err(fault) = result {
            let text = self.fault_text(&fault);
            ReplyWriter::new(&mut self.output, self.version).error(text);
        }
    }
}
