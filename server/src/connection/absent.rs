//! Reads of keys that were absent when they were watched.
//!
//! A deleted key leaves no revision, so `EXEC` cannot detect that a key was created and deleted again. This matters
//! only if the client saw the key in between: `WATCH voucher`, another client creates it, `GET voucher`, another client
//! spends it, and `EXEC` spends it again. Such a read therefore runs with the precondition that the keys are still
//! absent. If they are not, the transaction is marked to abort and the read is retried as an ordinary one.

use super::Connection;
use super::operation::{OperationResult, when_current};
use crate::io_thread::ThreadContext;
use crate::proxy::{Mailbox, read_at_present};
use crate::redis::{Request, Shape};
use skink_engine::command::{Command, Footprint, Precondition, Reply, Transaction};
use skink_replication::node::ReadSet;
use std::rc::Rc;
use std::sync::Arc;

/// The keys of a read that are watched as absent.
pub(super) struct Absent {
    preconditions: Vec<Precondition>,
    /// Whether the read has no other keys, so its reply carries no values.
    are_all: bool,
}

impl Connection {
    /// Returns the keys of `command` that are watched as absent; `None` if there are none or it reads a range.
    pub(super) fn absent_of(&self, command: &Command) -> Option<Absent> {
        if !self.session.watches_absent() {
            return None;
        }
        let mut absent = Absent { preconditions: Vec::new(), are_all: true };
        let footprint = command.footprint(&mut |key, _| match self.session.is_watched_as_absent(key) {
            true => absent.preconditions.push(Precondition { key: key.clone(), revision: None }),
            false => absent.are_all = false,
        });
        (footprint == Footprint::Keys && !absent.preconditions.is_empty()).then_some(absent)
    }

    pub(super) fn read_while_absent(&mut self, command: Command, shape: Shape, absent: Absent) {
        if !self.waiting.is_empty() {
            self.held = Some(Request::Execute { command, shape });
            return;
        }
        let (context, mailbox) = (Rc::clone(&self.context), Rc::clone(&self.mailbox));
        self.operation = Some(Box::pin(read(context, mailbox, command, shape, absent)));
    }
}

async fn read(
    context: Rc<ThreadContext>,
    of: Rc<Mailbox>,
    command: Command,
    shape: Shape,
    Absent { preconditions, are_all }: Absent,
) -> OperationResult {
    let guarded = Command::Transaction(match command.clone() {
        Command::Transaction(transaction) => Transaction { preconditions, ..transaction },
        single => Transaction { preconditions, commands: vec![single], all_or_nothing: false },
    });
    let replica = &context.server.replica;
    let mut reply = None;
    // Reads that may return values use the log, which accounts for their reply memory, unless the disk is full.
    if are_all || replica.lacks_disk_space() {
        let touches = ReadSet::of(&guarded, |key| replica.engine().hash(key));
        let (there, guarded, settled_ms) = (Arc::clone(replica), guarded.clone(), of.settled_ms());
        let look = move || read_at_present(&there, false, settled_ms, |time| there.engine().read_local(&guarded, time));
        reply = match when_current(Arc::clone(replica), touches, replica.is_current(), look).await {
            Ok(Ok(Ok(reply))) => reply,
            Ok(Ok(Err(fault))) => return OperationResult::Reply(Err(fault), shape),
            Ok(Err(refusal)) => return OperationResult::Refused(refusal),
            Err(_) => return OperationResult::Close,
        };
    }
    let reply = match reply {
        Some(reply) => Ok(reply),
        None => context.proxy.read_in_order(guarded, &of).await,
    };
    match reply {
        Ok(Reply::Aborted) => OperationResult::Appeared(command, shape),
        Ok(Reply::Transaction(mut replies)) if !matches!(command, Command::Transaction(_)) && replies.len() == 1 => {
            OperationResult::Ordered(Ok(replies.remove(0)), shape)
        }
        reply => OperationResult::Ordered(reply, shape),
    }
}
