//! Evaluates consecutive transactions one command at a time, while a script decides what the commands are.
//!
//! Only commands with effects are kept. They are charged as [`Transaction`] charges them, so the finished transaction
//! has the same effects when it executes, and cannot exceed a limit then (L2). Unless they are large, those effects
//! stay attached to it.
//!
//! A transaction that outgrows those limits forgets its commands, and becomes an [`Apply`].

use super::transaction::WORK_PER_CHANGE;
use super::write_set::{Overlay, WriteSet};
use super::{evaluate_part, evaluate_within};
use crate::command::action::{Apply, Drafted, Guard, Transaction};
use crate::command::description::WriteKind;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::tree::PrivateTrees;
use crate::command::evaluation::view::View;
use crate::command::evaluation::{Context, Effect, Effects, Outcome};
use crate::command::family::database::Flush;
use crate::command::notification::Message;
use crate::command::plan::Plan;
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::Limit;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space};
use std::sync::Arc;

/// The transactions of a draft keep their outcomes until their writes and replies add up to this many bytes.
const MAX_DRAFTED_LEN: u64 = 16 << 20;

/// What it takes, besides the write set, to attach a transaction's outcome to it.
#[derive(Default)]
struct Results {
    replies: Vec<Reply>,
    changed_keys: Vec<KeyBuf>,
}

/// How the open transaction will be logged.
enum LogForm {
    Commands {
        commands: Vec<Plan>,
        /// `None` if they must be evaluated again.
        results: Option<Results>,
    },
    /// As the changes in the write set.
    Records,
}

pub(crate) struct Stepwise {
    /// The context of the open transaction.
    context: Context,
    /// The effects of all transactions, including the open one.
    writes: WriteSet,
    trees: PrivateTrees,
    /// What the commands of the open transaction have spent.
    budget: Budget,
    form: LogForm,
    peak_work: u64,
    /// The last kind of the commands with effects, and whether any command has tried to consume elements.
    kind: WriteKind,
    consumes: bool,
    flush: Option<Flush>,
    /// Its messages, and the bytes that they take.
    messages: Vec<Message>,
    message_memory: usize,
    /// The bytes that the closed transactions have written and replied.
    closed_len: u64,
}

impl Stepwise {
    pub(crate) fn new(context: Context) -> Stepwise {
        Stepwise {
            context,
            writes: WriteSet::default(),
            trees: PrivateTrees::default(),
            budget: Budget::new(context.max_value_len),
            form: LogForm::Commands { commands: Vec::new(), results: Some(Results::default()) },
            peak_work: 0,
            kind: WriteKind::LogOnly,
            consumes: false,
            flush: None,
            messages: Vec::new(),
            message_memory: 0,
            closed_len: 0,
        }
    }

    pub(crate) fn context(&self) -> Context {
        self.context
    }

    /// Returns the number of commands in the open transaction, or `None` if it will be logged as records.
    pub(crate) fn command_count(&self) -> Option<usize> {
        match &self.form {
            LogForm::Commands { commands, .. } => Some(commands.len()),
            LogForm::Records => None,
        }
    }

    /// Returns the widest flush of the open transaction.
    pub(crate) fn flush(&self) -> Option<Flush> {
        self.flush
    }

    /// Estimates the bytes of memory that the records and messages of the open transaction take.
    pub(crate) fn record_memory(&self) -> usize {
        self.message_memory + self.writes.memory()
    }

    /// Returns the bytes that the records of the open transaction take in segments.
    pub(crate) fn records_len(&self) -> u64 {
        self.writes.records_len()
    }

    /// Returns the most work of any write of the open transaction.
    pub(crate) fn peak_work(&self) -> u64 {
        self.peak_work
    }

    /// Returns what the open transaction does to the amount of data.
    pub(crate) fn write_kind(&self) -> WriteKind {
        self.kind.with_consumer(self.consumes)
    }

    /// Returns whether the effects so far leave a key with a version, or `None` if they do not affect it.
    pub(crate) fn contains(&self, key: Key<'_>) -> Option<bool> {
        self.writes.contains(key)
    }

    /// Makes the open transaction log its records instead of its commands.
    pub(crate) fn log_records(&mut self) {
        self.form = LogForm::Records;
    }

    /// Evaluates a command on `base` and all earlier effects, and adds it to the open transaction if it has any.
    pub(crate) fn evaluate(&mut self, plan: &Plan, base: &dyn View) -> Result<Reply, Fault> {
        let mut overlay = std::mem::take(&mut self.writes).over(base, self.context.revision);
        let reply = if plan.is_read_only() { self.read(plan, &overlay) } else { self.write(plan, &mut overlay) };
        self.writes = overlay.into_writes();
        reply
    }

    fn read(&mut self, plan: &Plan, overlay: &Overlay<'_>) -> Result<Reply, Fault> {
        let mut budget = self.budget.next_in_call();
        Ok(evaluate_within(plan, overlay, self.context, &mut budget, Some(&mut self.trees))?.reply)
    }

    fn write(&mut self, plan: &Plan, overlay: &mut Overlay<'_>) -> Result<Reply, Fault> {
        let (command, &[part]) = (plan.command(), plan.parts()) else {
            return Ok(Reply::Failed(CommandError::NestedTransaction));
        };
        let mut budget = self.budget.next_in_call();
        let scanned = if command.is_over_ranges() { overlay.changed_keys(command.database) } else { 0 };
        if let Err(error) = budget.spend(Limit::Work, WORK_PER_CHANGE * scanned) {
            return Ok(Reply::Failed(error));
        }
        let Outcome { reply, effects, messages } =
            evaluate_part(command, overlay, self.context, &mut budget, Some(&mut self.trees))?;
        self.consumes = self.consumes || part.consumes;
        if effects.is_empty() && messages.is_empty() {
            return Ok(reply);
        }
        self.peak_work = self.peak_work.max(budget.spent(Limit::Work));
        self.kind = self.kind.max(match effects.first() {
            // `FLUSHDB` empties all segments if no other database has keys.
            Some(Effect::Flush) => WriteKind::LogOnly,
            // A worker that starts on a full disk must be able to store its scripts. Their total size is limited.
            _ if command.database == Space::SCRIPTS => part.kind.min(WriteKind::Consume),
            _ => part.kind,
        });
        if self.budget.add(&budget).is_err() {
            self.log_records();
        }
        self.flush = self.flush.max(command.flush());
        self.message_memory += messages.iter().map(Message::size).sum::<usize>();
        self.messages.extend(messages);
        self.record(plan, &reply, effects, overlay)?;
        Ok(reply)
    }

    fn len(&self) -> u64 {
        self.closed_len + self.budget.spent(Limit::WrittenBytes) + self.budget.spent(Limit::ReplyBytes)
    }

    fn record(&mut self, plan: &Plan, reply: &Reply, effects: Effects, overlay: &mut Overlay<'_>) -> Result<(), Fault> {
        let is_long = self.len() > MAX_DRAFTED_LEN;
        let LogForm::Commands { commands, results } = &mut self.form else { return overlay.apply(effects) };
        commands.push(plan.clone());
        // The work of a range is only an upper bound here, because it counts the changes of earlier transactions.
        if is_long || plan.command().is_over_ranges() || effects.first() == Some(&Effect::Flush) {
            *results = None;
        }
        if let Some(results) = results {
            results.replies.push(reply.clone());
            results.changed_keys.extend(effects.iter().filter_map(Effect::key).cloned());
        }
        overlay.apply(effects)
    }

    /// Closes the open transaction, and opens one at the next revision. An [`Apply`] takes the changes with it, so
    /// nothing may be evaluated after one.
    pub(crate) fn close(
        &mut self,
        seed: u64,
        is_in_base: impl Fn(Key<'_>) -> Result<bool, Fault>,
    ) -> Result<Plan, Fault> {
        let guard = Guard::of(self.context);
        let flush = self.flush.take();
        let messages = std::mem::take(&mut self.messages);
        self.message_memory = 0;
        self.peak_work = 0;
        (self.kind, self.consumes) = (WriteKind::LogOnly, false);
        let (commands, results) = match &mut self.form {
            LogForm::Commands { commands, results } => (std::mem::take(commands), results.replace(Results::default())),
            LogForm::Records => {
                let effects = std::mem::take(&mut self.writes).into_effects(guard.revision, &is_in_base)?.into_vec();
                return Ok(Plan::new(Apply { guard, effects, messages, flush }.into(), seed));
            }
        };
        // A fault shows again when the transaction is evaluated.
        let drafted = results.and_then(|Results { replies, changed_keys }| {
            let effects = self.writes.effects_on(changed_keys, &is_in_base).ok()?;
            Some(Arc::new(Drafted { replies, effects, messages, work: self.budget.spent(Limit::Work) }))
        });
        let next = guard.revision.index().checked_add(1).expect("a batch can number all transactions");
        self.context.revision = guard.revision.instance().revision(next);
        self.closed_len = self.len();
        self.budget = Budget::new(self.context.max_value_len);
        self.writes.end_revision();
        Ok(Plan::of_transaction(commands, seed, |commands| Transaction {
            drafted,
            ..Transaction::guarded(guard, commands)
        }))
    }
}
