//! Evaluates consecutive transactions one command at a time, while a script decides what the commands are.
//!
//! Only commands with effects are kept. They are charged as [`Transaction`] charges them, so the finished transaction
//! has the same effects when it executes, and cannot exceed a limit then (L2).
//!
//! A transaction that outgrows those limits forgets its commands, and becomes an [`Apply`]: a large call, which logs
//! the changed records instead. The *base* is the state on which the key table builds.
//!
//! A draft calls `evaluate` for each command, and `add` if that has had effects. It calls `close` at the end of each
//! transaction, and `finish` after the last.

use super::evaluate_within;
use super::key_table::{Applied, IsInBase, KeyTable};
use super::transaction::WORK_PER_CHANGE;
use super::write_set::{MAX_WRITE_SET_LEN, WriteSet};
use crate::command::action::Apply;
#[cfg(doc)]
use crate::command::action::Transaction;
use crate::command::description::{Footprint, WriteKind};
use crate::command::evaluation::Context;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::view::View;
use crate::command::family::database::Flush;
use crate::command::notification::Message;
use crate::command::plan::Plan;
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::Limit;
use crate::error::Fault;
use crate::key::Space;

/// The scripts of job queues write up to about this many times.
const USUAL_COMMANDS: usize = 16;

/// How the open transaction will be logged.
enum LogForm {
    Commands(Vec<Plan>),
    /// As its changes in the table.
    Records,
}

/// Consecutive transactions on one key table, of which the last is open.
pub struct Stepwise {
    seed: u64,
    /// The context of the open transaction.
    context: Context,
    /// The changes of all transactions, including the open one.
    table: KeyTable,
    /// The messages and the work of the closed transactions. `finish` adds their effects.
    closed: WriteSet,
    /// Whether an evaluation has not ended, so that the table may have a part of its changes.
    is_torn: bool,
    /// What the commands of the open transaction have spent.
    budget: Budget,
    form: LogForm,
    /// The most work of any of its writes.
    peak_work: u64,
    /// What the open transaction does to the amount of data, for admission: the greatest kind of its commands with
    /// effects, and whether any command has tried to consume elements.
    kind: WriteKind,
    consumes: bool,
    flush: Option<Flush>,
    /// Its messages, and the bytes that they take.
    messages: Vec<Message>,
    message_memory: usize,
}

impl Stepwise {
    /// Opens the first transaction on an empty table, for keys that are hashed with `seed`.
    pub fn new(seed: u64, context: Context, table: KeyTable) -> Stepwise {
        Stepwise {
            seed,
            context,
            table,
            closed: WriteSet::default(),
            is_torn: false,
            budget: Budget::new(context.max_value_len),
            form: LogForm::Commands(Vec::new()),
            peak_work: 0,
            kind: WriteKind::LogOnly,
            consumes: false,
            flush: None,
            messages: Vec::new(),
            message_memory: 0,
        }
    }

    /// Continues the table of earlier transactions. Nothing may have been evaluated yet. Returns the empty table.
    pub fn continue_on(&mut self, mut table: KeyTable) -> KeyTable {
        table.begin_transaction(self.context.revision);
        std::mem::replace(&mut self.table, table)
    }

    /// Returns the table, so that the caller can copy a command's keys into it.
    pub fn table(&mut self) -> &mut KeyTable {
        &mut self.table
    }

    /// Returns the context of the open transaction.
    pub fn context(&self) -> Context {
        self.context
    }

    /// Returns the number of commands in the open transaction, or `None` if it will be logged as records.
    pub fn command_count(&self) -> Option<usize> {
        match &self.form {
            LogForm::Commands(commands) => Some(commands.len()),
            LogForm::Records => None,
        }
    }

    /// Returns whether the open transaction may have changed the table, or has a message.
    pub fn has_writes(&self) -> bool {
        self.is_torn || self.command_count() != Some(0)
    }

    /// Returns the widest flush of the open transaction.
    pub fn flush(&self) -> Option<Flush> {
        self.flush
    }

    /// Estimates the bytes of memory that the records and messages of the open transaction take.
    pub fn record_memory(&self) -> usize {
        self.message_memory + self.table.open_memory()
    }

    /// Returns an upper bound on the bytes that the records of the open transaction take in segments.
    pub fn records_len(&self) -> u64 {
        self.table.open_records_len()
    }

    /// Returns the most work of any write of the open transaction.
    pub fn peak_work(&self) -> u64 {
        self.peak_work
    }

    /// Returns what the open transaction does to the amount of data.
    pub fn write_kind(&self) -> WriteKind {
        self.kind.with_consumer(self.consumes)
    }

    /// Makes the open transaction log its records instead of its commands.
    pub fn log_records(&mut self) {
        self.form = LogForm::Records;
    }

    /// Evaluates a command on `base` and all earlier effects. Also returns whether it has any itself, or a message. The
    /// caller must then [add](Stepwise::add) it to the open transaction.
    pub fn evaluate(&mut self, plan: &Plan, base: &dyn View) -> Result<(Reply, bool), Fault> {
        let was_torn = std::mem::replace(&mut self.is_torn, true);
        let evaluated = if plan.command().is_transaction() {
            (self.read_transaction(plan, base)?, false)
        } else {
            self.step(plan, base)?
        };
        self.is_torn = was_torn;
        Ok(evaluated)
    }

    /// Adds a command that has had effects to the open transaction.
    pub fn add(&mut self, plan: Plan) {
        if let LogForm::Commands(commands) = &mut self.form {
            commands.reserve(if commands.is_empty() { USUAL_COMMANDS } else { 1 });
            commands.push(plan);
        }
    }

    /// Evaluates a transaction within the open one, which is allowed only if it just reads.
    fn read_transaction(&mut self, plan: &Plan, base: &dyn View) -> Result<Reply, Fault> {
        if !plan.is_read_only() {
            return Ok(Reply::Failed(CommandError::NestedTransaction));
        }
        let (context, mut budget) = (self.context, self.budget.next_in_call());
        let applied =
            self.table.evaluate_on_records(plan.keys(), plan.footprint() == Footprint::Keys, base, |view, _| {
                evaluate_within(plan, view, context, &mut budget, None)
            })?;
        Ok(applied.reply)
    }

    /// Evaluates a plain command. If it has effects or messages, adds its costs to those of the open transaction.
    fn step(&mut self, plan: &Plan, base: &dyn View) -> Result<(Reply, bool), Fault> {
        let (command, part) = (plan.command(), plan.each_part().next().expect("a plain command is its own part"));
        let mut budget = self.budget.next_in_call();
        // A write to a range also pays for the keys that earlier commands have changed in the table.
        if !plan.is_read_only()
            && command.is_over_ranges()
            && let Err(error) = budget.spend(Limit::Work, WORK_PER_CHANGE * self.table.changed_keys(command.database))
        {
            return Ok((Reply::Failed(error), false));
        }
        let Applied { reply, messages, has_changes } = self.table.evaluate(part, base, self.context, &mut budget)?;
        self.consumes = self.consumes || part.facts.consumes;
        if !has_changes && messages.is_empty() {
            return Ok((reply, false));
        }
        self.peak_work = self.peak_work.max(budget.spent(Limit::Work));
        let flush = if part.names_all_keys() { None } else { command.flush() };
        self.kind = self.kind.max(match flush {
            // `FLUSHDB` empties all segments if no other database has keys.
            Some(_) if self.table.has_just_flushed() => WriteKind::LogOnly,
            // A worker that starts on a full disk must be able to store its scripts. Their total size is limited.
            _ if matches!(command.database, Space::SCRIPTS | Space::LIBRARIES) => {
                part.facts.kind.min(WriteKind::Consume)
            }
            _ => part.facts.kind,
        });
        // As commands, the transaction would now exceed a limit when it executes.
        if self.budget.add(&budget).is_err() {
            self.log_records();
        }
        self.flush = self.flush.max(flush);
        self.message_memory += messages.iter().map(Message::size).sum::<usize>();
        self.messages.extend(messages);
        Ok((reply, true))
    }

    /// Closes the open transaction, and opens one at the next revision. An [`Apply`] takes the changes with it, so
    /// nothing may be evaluated after one.
    pub fn close(&mut self, is_in_base: &IsInBase<'_>) -> Result<Plan, Fault> {
        let revision = self.context.revision;
        let flush = self.flush.take();
        let messages = std::mem::take(&mut self.messages);
        self.message_memory = 0;
        self.peak_work = 0;
        (self.kind, self.consumes) = (WriteKind::LogOnly, false);
        let commands = match &mut self.form {
            LogForm::Commands(commands) => std::mem::take(commands),
            LogForm::Records => {
                let mut table = std::mem::replace(&mut self.table, KeyTable::new(self.seed, revision));
                table.write_back_all();
                let effects = table.into_effects(is_in_base)?.into_vec();
                return Ok(Plan::new(Apply { effects, messages, flush }.into(), self.seed));
            }
        };
        self.closed.add_transaction(revision, messages, self.budget.spent(Limit::Work));
        let next = revision.index().checked_add(1).expect("a batch can number all transactions");
        self.context.revision = revision.instance().revision(next);
        self.budget = Budget::new(self.context.max_value_len);
        self.table.begin_transaction(self.context.revision);
        Ok(Plan::of_transaction(commands, Vec::new(), self.seed))
    }

    /// Returns the write set of the closed transactions, and the table with their changes. Returns `None` if they must
    /// be evaluated again: the table also has other changes, is large, or has been flushed.
    pub fn finish(mut self, is_in_base: &IsInBase<'_>) -> Option<(WriteSet, KeyTable)> {
        if self.has_writes() || self.table.is_flushed() || self.table.memory() > MAX_WRITE_SET_LEN {
            return None;
        }
        // A fault shows again when they are evaluated.
        Some((self.closed.finish(&mut self.table, is_in_base).ok()?, self.table))
    }
}
