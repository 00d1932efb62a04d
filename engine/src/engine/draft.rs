//! Drafts: the transactions of a future batch, computed without changing the state.
//!
//! The caller begins with `new`, and with `follow` if earlier batches are *in flight* (not executed yet). For each
//! script call, it runs `evaluate` for each command and then `close`. `finish` returns the write set, which
//! `Drafted::commit` writes when the batch executes.
//!
//! ```text
//! executed state --> batches in flight --> this draft
//!                    earlier drafts: their changes are in the key table, which each draft passes on to the next
//!                    other batches: the draft must not use the keys that they write
//! ```
//!
//! The batches in flight may execute while a draft is in use. That changes nothing that the draft reads from the store:
//! each key that they write is either in its table, or refused.
//!
//! A transaction is normally logged as its commands. If they are too large for a batch, or too costly to evaluate
//! again, it is logged as the records that they change (`log_records`), and ends the draft.

mod libraries;
mod scripts;
#[cfg(test)]
mod tests;

use super::Engine;
use crate::command::FLUSH_ADVICE;
use crate::command::{
    Command, CommandError, Context, Effect, Flush, Footprint, KeyTable, Limit, MAX_DRAFT_MEMORY, MAX_KEYS_PER_COMMAND,
    MAX_WORK, Message, Plan, ReadTime, Reply, Stepwise, WriteKind, WriteSet,
};
use crate::env::memory::{self, CLAIM_STEP, MemoryBudget, OutOfMemory, Purpose};
use crate::error::Fault;
use crate::key::KeyHash;
use crate::position::{Instance, Revision};
use crate::store::view_of;
use rustc_hash::FxHashSet;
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
    /// It needs a key that a batch in flight may write. A new draft can succeed once that batch is executed.
    #[error("it must wait for a write in flight")]
    Conflict,
    /// The shard does not [serve](crate::command::Ownership::check) a command (C2).
    #[error(transparent)]
    NotServed(CommandError),
    /// The state cannot be read. This proves corruption only if the log is still the one that the draft has assumed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl DraftError {
    /// Says how to empty a large database, if a `FLUSHDB` has exceeded the limit.
    fn with_advice_for(self, flush: Option<Flush>) -> DraftError {
        match (self, flush) {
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

/// The batches between the executed state and a draft.
pub struct InFlight {
    /// The last instance that the state has executed.
    pub executed: Instance,
    /// The changes of the drafts among those batches, if the last of them has passed them on.
    pub drafted: Option<DraftedChanges>,
    /// Returns whether any other of those batches may write a key with this [digest](KeyHash::digest).
    pub may_write: Box<dyn Fn(u32) -> bool + Send>,
}

/// The changes of consecutive drafts, for the next one to build on. They are valid only in a log that has all of those.
pub struct DraftedChanges(Box<KeyTable>);

impl DraftedChanges {
    /// Returns their collections to the store's cache. Call this only once all of the drafts have been executed.
    pub fn release(mut self, engine: &Engine) {
        engine.store.release_executed(&mut self.0, Instance::MAX);
        engine.store.keep_table(*self.0);
    }
}

/// The outcome of a draft's transactions, so that their replica need not evaluate them a second time.
pub struct Drafted {
    write_set: WriteSet,
    /// The context of the first transaction.
    context: Context,
}

impl Drafted {
    /// Returns an estimate of the bytes that it takes.
    pub fn memory(&self) -> usize {
        let WriteSet { effects, messages, .. } = &self.write_set;
        let records_len: u64 = effects.iter().map(Effect::record_len).sum();
        records_len as usize + messages.iter().flat_map(|(_, messages)| messages).map(Message::size).sum::<usize>()
    }

    /// Executes the draft's transactions, which are `plans`, as a batch with this instance and time. Returns `false`,
    /// having done nothing, if they must be evaluated instead.
    ///
    /// # Errors
    /// Those of [`Store::execute_plan`](super::Store::execute_plan), for all of them together.
    pub fn commit<'p>(
        &self,
        engine: &Engine,
        plans: impl ExactSizeIterator<Item = &'p Plan>,
        instance: Instance,
        now_ms: u64,
    ) -> Result<bool, Fault> {
        if (instance.revision(0), now_ms) != (self.context.revision, self.context.now_ms) {
            return Ok(false);
        }
        engine.store.commit_drafted(&self.write_set, plans, self.context)
    }
}

/// The keys that a draft must not use.
struct Conflicts {
    may_write: Box<dyn Fn(u32) -> bool + Send>,
    /// The digests for which that has returned `false`.
    free: FxHashSet<u32>,
    has_occurred: bool,
}

/// A sequence of transactions, of which the last is open. Each command sees the effects of all earlier ones.
///
/// Between two commands, a draft holds no lock and does not keep the engine open. If the log before it turns out to be
/// another than it has assumed, its replies are meaningless, and its transactions must not be executed (L2).
pub struct Draft {
    engine: Weak<Engine>,
    /// The seed of the keys' hashes.
    seed: u64,
    /// The revision of the first transaction.
    first: Revision,
    /// Evaluates the commands, and has the key table and the open transaction.
    steps: Stepwise,
    /// `None` if no batch is in flight.
    conflicts: Option<Conflicts>,
    max_size: usize,
    /// The bytes and the keys of the open transaction's commands.
    size: usize,
    keys: usize,
    memory: MemoryBudget,
    /// The bytes of the open transaction for which memory has been claimed.
    claimed: usize,
    /// The time of the log before the draft, for as long as the draft could do without the log.
    settled_ms: Option<u64>,
}

impl Draft {
    /// Begins a draft whose first transaction has this revision and ordered time. One whose [size](Plan::size) exceeds
    /// `max_size` bytes is logged as its records.
    pub fn new(engine: &Arc<Engine>, first: Revision, now_ms: u64, max_size: usize) -> Draft {
        let seed = engine.store.seed();
        let max_value_len = engine.format().shape.max_value_len as usize;
        let context = Context { revision: first, now_ms, max_value_len };
        Draft {
            engine: Arc::downgrade(engine),
            seed,
            first,
            steps: Stepwise::new(seed, context, engine.store.empty_table(first)),
            conflicts: None,
            max_size,
            size: 0,
            keys: 0,
            memory: MemoryBudget::UNLIMITED,
            claimed: 0,
            settled_ms: None,
        }
    }

    /// Sets the time of the log before a new draft, so that it can tell whether it [needs the log](Draft::needs_log).
    pub fn set_settled_time(&mut self, settled_ms: u64) {
        self.settled_ms = Some(settled_ms);
    }

    /// Returns whether its replies hold only once the log has its batch: it has writes, or it may have seen an expiry
    /// that the log's time has not reached.
    pub fn needs_log(&self) -> bool {
        self.settled_ms.is_none()
    }

    /// Makes a new draft follow batches that are not executed yet. None of them may change the settings, or write keys
    /// that it does not name.
    pub fn follow(&mut self, InFlight { executed, drafted, may_write }: InFlight) {
        self.conflicts = Some(Conflicts { may_write, free: FxHashSet::default(), has_occurred: false });
        if let (Some(DraftedChanges(mut table)), Some(engine)) = (drafted, self.engine.upgrade()) {
            engine.store.release_executed(&mut table, executed);
            engine.store.keep_table(self.steps.continue_on(*table));
        }
    }

    /// Returns whether a command has failed with [`DraftError::Conflict`].
    pub fn has_conflict(&self) -> bool {
        self.conflicts.as_ref().is_some_and(|conflicts| conflicts.has_occurred)
    }

    /// Fails if a batch in flight may write any key of a footprint, which names the keys with these hashes.
    fn check_conflicts(
        &mut self,
        footprint: Footprint,
        mut hashes: impl Iterator<Item = KeyHash>,
    ) -> Result<(), DraftError> {
        let Some(Conflicts { may_write, free, has_occurred }) = &mut self.conflicts else { return Ok(()) };
        // Each digest is looked up only once. A conflict is permanent, so a written one may stay in `free`. A command
        // with the footprint `Everything` may touch any key, so it always conflicts.
        let is_written = |hash: KeyHash| free.insert(hash.digest()) && may_write(hash.digest());
        *has_occurred = *has_occurred || footprint == Footprint::Everything || hashes.any(is_written);
        if *has_occurred { Err(DraftError::Conflict) } else { Ok(()) }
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
        self.steps.has_writes()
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
    /// Fails at a limit, on a conflict, on a slot that is not served, or on a fault. Any other failure is a [`Reply::Failed`], and has no effect.
    pub fn evaluate(&mut self, command: &Command) -> Result<Reply, DraftError> {
        self.evaluate_plan(self.plan(command.clone()))
    }

    /// Plans a command.
    pub fn plan(&self, command: Command) -> Plan {
        Plan::new(command, self.seed)
    }

    /// Like [`Draft::evaluate`], for a command that has been planned.
    ///
    /// # Errors
    /// Those of [`Draft::evaluate`].
    pub fn evaluate_plan(&mut self, plan: Plan) -> Result<Reply, DraftError> {
        let engine = upgrade(&self.engine)?;
        engine.store.check_served(&plan).map_err(DraftError::NotServed)?;
        self.check_conflicts(plan.footprint(), plan.hashes().map(|(hash, _)| hash))?;
        let Context { revision, now_ms, .. } = self.context();
        let evaluated = match plan.footprint() {
            Footprint::Keys => {
                engine.store.read_keys(self.steps.table(), &plan);
                let (view, table) = (view_of(&engine.store, &plan), self.steps.table());
                let doubts =
                    |settled_ms| plan.keys().any(|key| table.doubts(key, &view, ReadTime { now_ms, settled_ms }));
                self.settled_ms.take_if(|settled_ms| doubts(*settled_ms));
                self.steps.evaluate(&plan, &view)
            }
            // Locking all segments would stop other clients' reads.
            Footprint::Everything => {
                self.settled_ms = None;
                self.steps.evaluate(&plan, &engine.store().pin(revision.instance(), now_ms))
            }
        };
        let (reply, is_write) = evaluated.map_err(|fault| engine.store().as_corruption(fault))?;
        if let Reply::Failed(error @ CommandError::NotServed(_)) = reply {
            return Err(DraftError::NotServed(error));
        }
        let flush = if plan.footprint() == Footprint::Keys { None } else { plan.command().flush() };
        if is_write {
            self.settled_ms = None;
            self.size += plan.size();
            self.keys += plan.key_count();
            self.steps.add(plan);
        }
        if let Reply::Failed(error @ (CommandError::OverLimit { .. } | CommandError::OutOfMemory(_))) = &reply {
            let has_advice = matches!(error, CommandError::OverLimit { limit: Limit::Effects, .. });
            let error = DraftError::OverLimit(error.to_string());
            return Err(if has_advice { error } else { error.with_advice_for(flush) });
        }
        if self.exceeds_a_batch() {
            self.steps.log_records();
        }
        self.check_memory().map_err(|error| error.with_advice_for(flush))?;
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
        self.steps.close(&|key| upgrade(&self.engine)?.store.contains_even_dirty(key)).map(Some)
    }

    /// Ends the draft, and encodes the changes of the closed transactions. The result is only for a batch that has all
    /// of them. Returns `None` if the open transaction has writes, or if the changes are large or include a flush.
    pub fn finish(self) -> Option<(Drafted, DraftedChanges)> {
        let (engine, context) = (self.engine.upgrade()?, Context { revision: self.first, ..self.context() });
        let (write_set, table) = self.steps.finish(&|key| engine.store.contains_even_dirty(key))?;
        Some((Drafted { write_set, context }, DraftedChanges(Box::new(table))))
    }
}

fn upgrade(engine: &Weak<Engine>) -> Result<Arc<Engine>, Fault> {
    engine.upgrade().ok_or_else(|| Fault::Superseded("the replica has stopped".into()))
}
