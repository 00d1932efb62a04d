//! Drafts: the transactions of a future batch, computed from the current state without changing it.

mod scripts;
#[cfg(test)]
mod tests;

use super::Engine;
use crate::command::{
    Command, CommandError, Context, Footprint, Guard, MAX_KEYS_PER_COMMAND, Reply, Stepwise, Transaction,
};
use crate::error::Fault;
use crate::store::view_of;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use thiserror::Error;

/// An upper bound on the bytes that a transaction adds to the [sizes](Command::size) of its commands.
const TRANSACTION_OVERHEAD: usize = 64;

/// Why the open transaction of a [`Draft`] must not be closed. If it has commands, the draft is then unusable.
#[derive(Debug, Error)]
pub enum DraftError {
    /// It exceeds a limit.
    #[error("{0}")]
    OverLimit(String),
    /// The state cannot be read. This proves corruption only if nothing has executed since the draft began.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// A sequence of guarded transactions, of which the last is open. Each command sees the effects of all earlier ones.
///
/// Between two commands, a draft holds no lock and does not keep the engine open. If anything executes in the meantime,
/// its replies are meaningless, and its guards fail.
pub struct Draft {
    engine: Weak<Engine>,
    steps: Stepwise,
    max_size: usize,
    /// The bytes and the keys of the open transaction's commands.
    size: usize,
    keys: usize,
    is_writing: Arc<AtomicBool>,
}

impl Draft {
    /// Begins a draft whose first transaction has the guard `first`. The [size](Command::size) of each is at most
    /// `max_size` bytes.
    pub fn new(engine: &Arc<Engine>, first: Guard, max_size: usize) -> Draft {
        let max_value_len = engine.format().shape.max_value_len as usize;
        let steps = Stepwise::new(Context { revision: first.revision, now_ms: first.now_ms, max_value_len });
        Draft { engine: Arc::downgrade(engine), steps, max_size, size: 0, keys: 0, is_writing: Arc::default() }
    }

    /// Returns a flag that is set while a write is evaluated. If it has effects, the followers repeat that work.
    pub fn write_flag(&self) -> &Arc<AtomicBool> {
        &self.is_writing
    }

    /// Returns the context in which the open transaction will execute.
    pub fn context(&self) -> Context {
        self.steps.context()
    }

    /// Returns the commands of the open transaction: those that had effects or published a message.
    pub fn commands(&self) -> &[Command] {
        self.steps.commands()
    }

    /// Evaluates the next command, which may be a transaction only if it is read-only.
    ///
    /// # Errors
    /// Fails at a limit or on a fault. Any other failure is a [`Reply::Failed`], and has no effect.
    pub fn evaluate(&mut self, command: &Command) -> Result<Reply, DraftError> {
        let engine = upgrade(&self.engine)?;
        let Context { revision, now_ms, .. } = self.context();
        let earlier_commands = self.commands().len();
        let mut keys = 0;
        let footprint = command.footprint(&mut |_, _| keys += 1);

        self.is_writing.store(!command.is_read_only(), Ordering::Relaxed);
        let evaluated = match footprint {
            Footprint::Keys => self.steps.evaluate(command, &view_of(&engine.store, command)),
            // Locking all segments would stop other clients' reads.
            Footprint::Everything => self.steps.evaluate(command, &engine.pin(revision.instance(), now_ms)),
        };
        self.is_writing.store(false, Ordering::Relaxed);

        let has_joined_transaction = self.commands().len() > earlier_commands;
        if has_joined_transaction {
            self.size += command.size();
            self.keys += keys;
        }
        let reply = evaluated.map_err(|fault| engine.as_corruption(fault))?;
        if let Reply::Failed(error @ CommandError::OverLimit { .. }) = &reply {
            return Err(DraftError::OverLimit(error.to_string()));
        }
        self.check_size()?;
        Ok(reply)
    }

    /// Checks that the open transaction fits in a batch.
    fn check_size(&self) -> Result<(), DraftError> {
        let excess = if self.keys.max(self.commands().len()) > MAX_KEYS_PER_COMMAND {
            format!("have more than {MAX_KEYS_PER_COMMAND} keys or commands")
        } else if self.size + TRANSACTION_OVERHEAD > self.max_size {
            format!("take more than {} bytes in the log", self.max_size)
        } else {
            return Ok(());
        };
        Err(DraftError::OverLimit(format!("the writes {excess}, so they had no effect; split them")))
    }

    /// Closes the open transaction and returns it, unless it has no commands.
    ///
    /// # Panics
    /// Panics if there are more transactions than a batch holds.
    pub fn close(&mut self) -> Option<Transaction> {
        self.size = 0;
        self.keys = 0;
        if self.commands().is_empty() {
            return None;
        }
        Some(self.steps.close(|key| upgrade(&self.engine)?.store.contains(key)))
    }
}

fn upgrade(engine: &Weak<Engine>) -> Result<Arc<Engine>, Fault> {
    engine.upgrade().ok_or_else(|| Fault::Superseded("the replica has stopped".into()))
}
