//! Drafts: the transactions of a future batch, computed from the current state without changing it.

mod scripts;
#[cfg(test)]
mod tests;

use super::Engine;
use crate::command::FLUSH_ADVICE;
use crate::command::{
    Command, CommandError, Context, Flush, Footprint, Guard, Limit, MAX_DRAFT_MEMORY, MAX_KEYS_PER_COMMAND, MAX_WORK,
    Plan, Reply, Stepwise, WriteKind,
};
use crate::env::memory::{self, CLAIM_STEP, MemoryBudget, OutOfMemory, Purpose};
use crate::error::Fault;
use crate::store::view_of;
use std::sync::{Arc, Weak};
use thiserror::Error;

/// An upper bound on the bytes that a transaction adds to the [sizes](Plan::size) of its commands.
const TRANSACTION_OVERHEAD: usize = 64;

/// Why the open transaction of a [`Draft`] must not be closed. If it has writes, the draft is then unusable.
#[derive(Debug, Error)]
pub enum DraftError {
    /// It exceeds a limit.
    #[error("{0}")]
    OverLimit(String),
    /// The state cannot be read. This proves corruption only if nothing has executed since the draft began.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl DraftError {
    /// Says how to empty a large database, if a `FLUSHDB` has exceeded the limit.
    fn with_advice_for(self, plan: &Plan) -> DraftError {
        match (self, plan.command().flush()) {
            (DraftError::OverLimit(text), Some(Flush::Database(_))) => {
                DraftError::OverLimit(format!("{text}; {FLUSH_ADVICE}"))
            }
            (error, _) => error,
        }
    }
}

impl From<OutOfMemory> for DraftError {
    fn from(error: OutOfMemory) -> DraftError {
        DraftError::OverLimit(error.to_string())
    }
}

/// A sequence of guarded transactions, of which the last is open. Each command sees the effects of all earlier ones.
///
/// Between two commands, a draft holds no lock and does not keep the engine open. If anything executes in the meantime,
/// its replies are meaningless, and its guards fail.
pub struct Draft {
    engine: Weak<Engine>,
    /// The seed of the keys' hashes.
    seed: u64,
    steps: Stepwise,
    max_size: usize,
    /// The bytes and the keys of the open transaction's commands.
    size: usize,
    keys: usize,
    memory: MemoryBudget,
    /// The bytes of the open transaction for which memory has been claimed.
    claimed: usize,
}

impl Draft {
    /// Begins a draft whose first transaction has the guard `first`. One whose [size](Plan::size) exceeds `max_size`
    /// bytes is logged as its records.
    pub fn new(engine: &Arc<Engine>, first: Guard, max_size: usize) -> Draft {
        let max_value_len = engine.format().shape.max_value_len as usize;
        let context = Context { revision: first.revision, now_ms: first.now_ms, max_value_len };
        let steps = Stepwise::new(context);
        Draft {
            engine: Arc::downgrade(engine),
            seed: engine.store.seed(),
            steps,
            max_size,
            size: 0,
            keys: 0,
            memory: MemoryBudget::UNLIMITED,
            claimed: 0,
        }
    }

    /// Limits the draft to what a replica with this memory can execute.
    pub fn set_memory(&mut self, memory: MemoryBudget) {
        self.memory = memory;
    }

    /// Returns the memory that limits the draft.
    pub fn memory(&self) -> MemoryBudget {
        self.memory
    }

    /// Returns the bytes that the records of the open transaction will take in segments.
    pub fn records_len(&self) -> u64 {
        self.steps.records_len()
    }

    /// Returns what the open transaction does to the amount of data.
    pub fn write_kind(&self) -> WriteKind {
        self.steps.write_kind()
    }

    /// Returns the context in which the open transaction will execute.
    pub fn context(&self) -> Context {
        self.steps.context()
    }

    /// Returns whether a command has had effects or published a message since the last transaction was closed. This
    /// stays true once the draft has ended.
    pub fn has_writes(&self) -> bool {
        self.steps.command_count() != Some(0)
    }

    /// Returns the widest flush of the open transaction.
    pub fn flush(&self) -> Option<Flush> {
        self.steps.flush()
    }

    /// Makes transactions of more than `max_size` bytes log their records.
    #[cfg(any(test, feature = "testing"))]
    pub fn log_records_beyond(&mut self, max_size: usize) {
        self.max_size = max_size;
    }

    /// Evaluates the next command, which may be a transaction only if it is read-only.
    ///
    /// # Errors
    /// Fails at a limit or on a fault. Any other failure is a [`Reply::Failed`], and has no effect.
    pub fn evaluate(&mut self, command: &Command) -> Result<Reply, DraftError> {
        self.evaluate_plan(&self.plan(command.clone()))
    }

    /// Plans a command.
    pub fn plan(&self, command: Command) -> Plan {
        Plan::new(command, self.seed)
    }

    /// Like [`Draft::evaluate`], for a command that has been planned.
    ///
    /// # Errors
    /// Those of [`Draft::evaluate`].
    pub fn evaluate_plan(&mut self, plan: &Plan) -> Result<Reply, DraftError> {
        let engine = upgrade(&self.engine)?;
        if let Err(error) = engine.store.check_active() {
            return Ok(Reply::Failed(error));
        }
        let Context { revision, now_ms, .. } = self.context();
        let earlier_commands = self.steps.command_count();
        let evaluated = match plan.footprint() {
            Footprint::Keys => self.steps.evaluate(plan, &view_of(&engine.store, plan)),
            // Locking all segments would stop other clients' reads.
            Footprint::Everything => self.steps.evaluate(plan, &engine.store().pin(revision.instance(), now_ms)),
        };

        let has_joined_transaction = self.steps.command_count() > earlier_commands;
        if has_joined_transaction {
            self.size += plan.size();
            self.keys += plan.key_count();
        }
        let reply = evaluated.map_err(|fault| engine.store().as_corruption(fault))?;
        if let Reply::Failed(error @ (CommandError::OverLimit { .. } | CommandError::OutOfMemory(_))) = &reply {
            let has_advice = matches!(error, CommandError::OverLimit { limit: Limit::Effects, .. });
            let error = DraftError::OverLimit(error.to_string());
            return Err(if has_advice { error } else { error.with_advice_for(plan) });
        }
        if self.exceeds_a_batch() {
            self.steps.log_records();
        }
        self.check_memory().map_err(|error| error.with_advice_for(plan))?;
        // The caller encodes the reply, and may convert it for a script.
        memory::claim(Purpose::Request, 2 * reply.data_len())?;
        Ok(reply)
    }

    /// Checks that every replica has the memory to execute the open transaction, and that this one has it now.
    fn check_memory(&mut self) -> Result<(), DraftError> {
        let (used, max) = (self.steps.record_memory(), self.memory.scale(MAX_DRAFT_MEMORY));
        if used > max + self.context().max_value_len {
            let advice = if max < MAX_DRAFT_MEMORY { ", or give every replica 2 GiB of memory" } else { "" };
            return Err(DraftError::OverLimit(format!(
                "the changes of one call exceeded the memory limit of {} MiB, so they had no effect; change fewer \
                 keys or jobs at a time{advice}",
                max >> 20
            )));
        }
        // Evaluating a command again may take a byte for each unit of its work, however little it writes.
        if self.steps.peak_work() > self.memory.scale(MAX_WORK as usize) as u64 {
            self.steps.log_records();
        }
        if used + self.size >= self.claimed + CLAIM_STEP {
            self.claimed = used + self.size;
            memory::claim(Purpose::Request, CLAIM_STEP)?;
        }
        Ok(())
    }

    /// Returns whether the open transaction is logged as its commands, and they do not fit in a batch.
    fn exceeds_a_batch(&self) -> bool {
        self.steps.command_count().is_some_and(|count| {
            self.keys.max(count) > MAX_KEYS_PER_COMMAND || self.size + TRANSACTION_OVERHEAD > self.max_size
        })
    }

    /// Closes the open transaction and returns it, unless it has no writes. If it has outgrown the limits of a
    /// transaction, the result is an [`Apply`](crate::command::Apply), which ends the draft.
    ///
    /// # Errors
    /// Fails on a fault, which also ends the draft.
    ///
    /// # Panics
    /// Panics if there are more transactions than a batch holds.
    pub fn close(&mut self) -> Result<Option<Plan>, Fault> {
        self.size = 0;
        self.keys = 0;
        self.claimed = 0;
        if !self.has_writes() {
            return Ok(None);
        }
        self.steps.close(self.seed, |key| upgrade(&self.engine)?.store.contains(key)).map(Some)
    }
}

fn upgrade(engine: &Weak<Engine>) -> Result<Arc<Engine>, Fault> {
    engine.upgrade().ok_or_else(|| Fault::Superseded("the replica has stopped".into()))
}
