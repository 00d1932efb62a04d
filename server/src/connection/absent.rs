//! Reads of keys that were not there when they were watched.
//!
//! A key that was deleted leaves no revision behind, so `EXEC` can't tell that one has come and gone. That matters only where the client has seen it in between:
//! `WATCH voucher`, somebody makes it, `GET voucher`, somebody spends it, `EXEC` spends it again. So such a read is done on the condition that the keys are still
//! missing; where they are not, the transaction is lost, and the read is done as any other.

use super::Connection;
use super::operation::{OperationResult, when_current};
use crate::io_thread::ThreadContext;
use crate::proxy::{Mailbox, read_at_present};
use crate::redis::{Request, Shape};
use skink_engine::command::{Command, Footprint, Precondition, Reply, Transaction};
use skink_replication::node::Touches;
use std::rc::Rc;
use std::sync::Arc;

/// Which of a read's keys are watched as missing.
pub(super) struct Absent {
    preconditions: Vec<Precondition>,
    /// It reads no others: its reply has no values.
    are_all: bool,
}

impl Connection {
    /// `None` where there are none, or the read is over ranges.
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
    // The order counts the bytes of values on their way to clients; but it takes nothing while the disk is full.
    if are_all || replica.lacks_room() {
        let touches = Touches::of(&guarded, |key| replica.engine().hash(key));
        let (there, guarded, settled_ms) = (Arc::clone(replica), guarded.clone(), of.settled_ms());
        let look =
            move || read_at_present(&there, false, settled_ms, |time| there.engine().read_beside(&guarded, time));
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
