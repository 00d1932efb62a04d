//! Reads: served immediately, after a read barrier, or through the replicated log.
//!
//! A read goes through the log if it follows a pending write on its connection, or if it finds a key that has just
//! expired. Only the log can decide whether an in-flight write still sees such a key.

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

/// The outcome of a local read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answered {
    /// The reply was written. For a single-key read that found a value, holds the instance that wrote it.
    Yes(Option<Instance>),
    /// The read found a key that has expired by the local clock but not by the ordered time.
    InDoubt,
}

impl Connection {
    pub(super) fn begin_read(&mut self, command: Command, shape: Shape) {
        if let Some(absent) = self.absent_of(&command) {
            return self.read_while_absent(command, shape, absent);
        }
        // `EXEC` has already cleared the session's watched keys.
        let is_guarded = matches!(&command, Command::Transaction(it) if !it.preconditions.is_empty());
        let replica = &self.context.server.replica;
        // A removed replica never catches up, so it reports its removal instead of serving stale reads.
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
        // A transaction that reads the whole state; no other command may be in flight.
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

    /// Serves a read from the local state. Returns `None` if it may have seen the partial results of running workers.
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

    /// Serves a read from the local state immediately.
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
            _ => Ok(engine.read_local(command, time)?.map(|reply| {
                encode_reply(&reply, shape, self.version, &mut self.output);
                None
            })),
        });
        let answered = result.as_ref().map_or(Answered::Yes(None), |it| it.map_or(Answered::InDoubt, Answered::Yes));
        self.write_fault(result.map(drop));
        self.bound_reply(before, NOT_READ);
        answered
    }

    /// Sends the read at the head of the queue through the log. Later reads must not see an older state, so they are
    /// reissued afterwards.
    pub(super) fn read_in_order(&mut self, command: Command, shape: Shape) {
        self.mailbox.void_reads();
        self.operation = Some(operation::read_in_order(&self.context, &self.mailbox, command, shape));
    }

    /// Writes the error reply if the read failed.
    pub(super) fn write_fault(&mut self, result: Result<(), Fault>) {
        if let Err(fault) = result {
            let text = self.fault_text(&fault);
            ReplyWriter::new(&mut self.output, self.version).error(text);
        }
    }
}
