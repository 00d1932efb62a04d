//! Evaluates consecutive transactions one command at a time, while a script decides what the commands are.
//!
//! Only commands with effects are kept. They are charged as [`Transaction`] charges them, so the finished transaction
//! has the same effects when it executes, and cannot exceed a limit then (L2).

use super::budget::Budget;
use super::evaluation::evaluate_part;
use super::overlay::{Layer, Overlay};
use super::transaction::WORK_PER_CHANGE;
use super::{Command, Context, Guard, Limit, Outcome, Reply, Transaction, View, evaluate};
use crate::error::Fault;
use crate::key::Key;

pub(crate) struct Stepwise {
    /// The context of the open transaction.
    context: Context,
    /// The effects of all transactions, including the open one.
    layer: Layer,
    budget: Budget,
    commands: Vec<Command>,
}

impl Stepwise {
    pub(crate) fn new(context: Context) -> Stepwise {
        Stepwise { context, layer: Layer::default(), budget: Budget::new(context.max_value_len), commands: Vec::new() }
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
            evaluate(command, &overlay, self.context).map(|outcome| outcome.reply)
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
        let Outcome { reply, effects } = evaluate_part(command, overlay, self.context, &mut budget)?;
        if !effects.is_empty() || command.published(&reply).next().is_some() {
            self.budget = budget;
            self.commands.push(command.clone());
            overlay.apply(effects)?;
        }
        Ok(reply)
    }

    /// Closes the open transaction, and opens one at the next revision.
    pub(crate) fn close(&mut self) -> Transaction {
        let Context { revision, now_ms, max_value_len } = self.context;
        let next = revision.index().checked_add(1).expect("a batch can number all transactions");
        self.context.revision = revision.instance().revision(next);
        self.budget = Budget::new(max_value_len);
        Transaction::guarded(Guard { revision, now_ms }, std::mem::take(&mut self.commands))
    }
}
