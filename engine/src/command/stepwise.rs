//! Evaluates consecutive transactions one command at a time, while a script decides what the commands are.
//!
//! Only commands with effects are kept. They are charged as [`Transaction`] charges them, so the finished transaction
//! has the same effects when it executes, and cannot exceed a limit then (L2). Unless they are large, those effects
//! stay attached to it.

use super::budget::Budget;
use super::evaluation::evaluate_part;
use super::overlay::{Layer, Overlay};
use super::transaction::WORK_PER_CHANGE;
use super::{
    Command, Context, Drafted, Effect, Effects, Guard, Limit, OpenTrees, Outcome, Reply, Transaction, View,
    evaluate_on_trees,
};
use crate::error::Fault;
use crate::key::Key;
use std::sync::Arc;

/// The transactions of a draft keep their outcomes until their writes and replies add up to this many bytes.
const MAX_DRAFTED_LEN: u64 = 16 << 20;

/// What the commands of a transaction have produced, in order.
#[derive(Default)]
struct Journal {
    replies: Vec<Reply>,
    /// With each, whether its key had a version, or `None` if only the base knows that.
    effects: Vec<(Effect, Option<bool>)>,
}

impl Journal {
    /// Returns the outcome that [`Transaction`] computes: the last effect on each key, in key order, except for keys
    /// that were created and deleted again.
    fn into_outcome(mut self, is_in_base: impl Fn(Key<'_>) -> Result<bool, Fault>) -> Result<Outcome, Fault> {
        self.effects.sort_by(|(one, _), (other, _)| one.key().cmp(&other.key()));
        let (mut all, mut effects) = (self.effects.into_iter().peekable(), Effects::new());
        while let Some((mut effect, existed)) = all.next() {
            while let Some((later, _)) = all.next_if(|(later, _)| later.key() == effect.key()) {
                effect = later;
            }
            match &effect {
                Effect::Delete { key } if !existed.map_or_else(|| is_in_base(key.as_key()), Ok)? => {}
                _ => effects.push(effect),
            }
        }
        Ok(Outcome { reply: Reply::Transaction(self.replies), effects })
    }
}

pub(crate) struct Stepwise {
    /// The context of the open transaction.
    context: Context,
    /// The effects of all transactions, including the open one.
    layer: Layer,
    trees: OpenTrees,
    budget: Budget,
    commands: Vec<Command>,
    /// `None` if the open transaction must be evaluated again.
    journal: Option<Journal>,
    /// The bytes that the closed transactions have written and replied.
    closed_len: u64,
}

impl Stepwise {
    pub(crate) fn new(context: Context) -> Stepwise {
        Stepwise {
            context,
            layer: Layer::default(),
            trees: OpenTrees::default(),
            budget: Budget::new(context.max_value_len),
            commands: Vec::new(),
            journal: Some(Journal::default()),
            closed_len: 0,
        }
    }

    pub(crate) fn context(&self) -> Context {
        self.context
    }

    /// Returns the commands of the open transaction.
    pub(crate) fn commands(&self) -> &[Command] {
        &self.commands
    }

    /// Returns whether the effects so far leave a key with a version, or `None` if they do not affect it.
    pub(crate) fn contains(&self, key: Key<'_>) -> Option<bool> {
        self.layer.contains(key)
    }

    /// Evaluates a command on `base` and all earlier effects, and adds it to the open transaction if it has any.
    pub(crate) fn evaluate(&mut self, command: &Command, base: &dyn View) -> Result<Reply, Fault> {
        let mut overlay = std::mem::take(&mut self.layer).over(base, self.context.revision);
        let reply = if command.is_read_only() {
            evaluate_on_trees(command, &overlay, self.context, Some(&mut self.trees)).map(|(outcome, _)| outcome.reply)
        } else {
            self.write(command, &mut overlay)
        };
        self.layer = overlay.into_layer();
        reply
    }

    fn write(&mut self, command: &Command, overlay: &mut Overlay<'_>) -> Result<Reply, Fault> {
        let mut budget = self.budget.clone();
        let scanned = if command.is_over_ranges() { overlay.changed_keys(command.database) } else { 0 };
        if let Err(error) = command.check_keys().and_then(|()| budget.spend(Limit::Work, WORK_PER_CHANGE * scanned)) {
            return Ok(Reply::Failed(error));
        }
        let Outcome { reply, effects } =
            evaluate_part(command, overlay, self.context, &mut budget, Some(&mut self.trees))?;
        if !effects.is_empty() || command.published(&reply).next().is_some() {
            self.budget = budget;
            self.commands.push(command.clone());
            self.record(command, &reply, effects, overlay)?;
        }
        Ok(reply)
    }

    fn len(&self) -> u64 {
        self.closed_len + self.budget.spent(Limit::WrittenBytes) + self.budget.spent(Limit::ReplyBytes)
    }

    fn record(
        &mut self,
        command: &Command,
        reply: &Reply,
        effects: Effects,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), Fault> {
        // The work of a range is only an upper bound here, because it counts the changes of earlier transactions.
        if self.len() > MAX_DRAFTED_LEN || command.is_over_ranges() || effects.first() == Some(&Effect::Flush) {
            self.journal = None;
        }
        let Some(journal) = &mut self.journal else { return overlay.apply(effects) };
        journal.replies.push(reply.clone());
        for effect in effects {
            let existed = overlay.apply_one(effect.clone())?;
            journal.effects.push((effect, existed));
        }
        Ok(())
    }

    /// Closes the open transaction, and opens one at the next revision.
    pub(crate) fn close(&mut self, is_in_base: impl Fn(Key<'_>) -> Result<bool, Fault>) -> Transaction {
        // A fault shows again when the transaction is evaluated.
        let outcome =
            self.journal.replace(Journal::default()).and_then(|journal| journal.into_outcome(is_in_base).ok());
        let drafted = outcome.map(|outcome| Arc::new(Drafted { outcome, work: self.budget.spent(Limit::Work) }));
        let Context { revision, now_ms, max_value_len } = self.context;
        let next = revision.index().checked_add(1).expect("a batch can number all transactions");
        self.context.revision = revision.instance().revision(next);
        self.closed_len = self.len();
        self.budget = Budget::new(max_value_len);
        Transaction { drafted, ..Transaction::guarded(Guard { revision, now_ms }, std::mem::take(&mut self.commands)) }
    }
}
