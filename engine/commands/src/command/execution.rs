//! The ways to evaluate a command: alone, in a transaction, step by step in a draft, or as a local read.
//!
//! This file has the entry points for one command or transaction. They differ in their budget, and all call
//! `evaluate_within`. None applies the effects that it computes. A *budget* limits the work and the bytes of an
//! evaluation. A local one also *claims* memory, so its outcome can differ between replicas.

pub(super) mod attempt;

// Several commands as one.
pub(super) mod key_table;
pub(super) mod scanned;
pub(super) mod stepwise;
mod transaction;
pub(super) mod write_set;

// Reads outside the replicated log.
pub(super) mod local_read;
pub(super) mod pending;

use super::action::{Action, Command};
use super::evaluation::budget::Budget;
use super::evaluation::tree::PrivateTrees;
use super::evaluation::view::View;
use super::evaluation::{Context, Effect, Outcome, evaluate_with};
use super::plan::Plan;
use super::reply::{CommandError, Reply};
use super::sizes::{Limit, MAX_WORK};
use crate::error::Fault;

/// Evaluates a command. The caller must keep the view unchanged until it has applied the effects.
///
/// # Errors
/// Fails only on a fault of the view. A command error is returned as [`Reply::Failed`].
pub fn evaluate(plan: &Plan, view: &dyn View, context: Context) -> Result<Outcome, Fault> {
    evaluate_within(plan, view, context, &mut Budget::new(context.max_value_len), None)
}

/// Like [`evaluate_with_work`], but if this replica is short of memory, the command has no effect and fails with
/// [`CommandError::OutOfMemory`]. An ordered write must then be evaluated again (E2).
#[inline]
pub fn evaluate_locally(
    plan: &Plan,
    view: &dyn View,
    context: Context,
    trees: Option<&mut PrivateTrees>,
) -> Result<(Outcome, u64), Fault> {
    evaluate_claiming(plan, view, context, &mut Budget::local(context.max_value_len), trees)
}

/// Like [`evaluate_with_work`], in an [attempt](attempt::Attempt). Passes the outcome and the work to
/// `finish`. Returns `None` if the command cannot be evaluated that way, for example because it takes too long.
#[inline(always)]
pub fn evaluate_in_place(
    plan: &Plan,
    view: &dyn View,
    context: Context,
    trees: &mut PrivateTrees,
    finish: impl FnOnce(&mut Outcome, u64) -> Result<Option<Reply>, Fault>,
) -> Result<Option<Reply>, Fault> {
    let mut budget = Budget::new(context.max_value_len);
    match budget.briefly(|budget| evaluate_within(plan, view, context, budget, Some(trees))) {
        ref result if attempt::needs_private_trees(result) => Ok(None),
        Ok(ref mut outcome) => finish(outcome, budget.spent(Limit::Work)),
        Err(fault) => Err(fault),
    }
}

/// Like [`evaluate_locally`], within a budget that claims memory.
#[inline(always)]
fn evaluate_claiming(
    plan: &Plan,
    view: &dyn View,
    context: Context,
    budget: &mut Budget,
    trees: Option<&mut PrivateTrees>,
) -> Result<(Outcome, u64), Fault> {
    let outcome = evaluate_within(plan, view, context, budget, trees)?;
    if let Some(error) = budget.out_of_memory {
        return Ok((Outcome::without_effect(Reply::Failed(CommandError::OutOfMemory(error))), 0));
    }
    Ok((outcome, budget.spent(Limit::Work).min(MAX_WORK)))
}

/// Like [`evaluate`], but also returns the units of [work](Limit::Work) done. `trees` are those that earlier commands
/// on this state have left open.
pub fn evaluate_with_work(
    plan: &Plan,
    view: &dyn View,
    context: Context,
    trees: Option<&mut PrivateTrees>,
) -> Result<(Outcome, u64), Fault> {
    // A read may fail for lack of memory without breaking E2, because only the replica of its client executes it.
    let mut budget =
        if plan.is_read_only() { Budget::local(context.max_value_len) } else { Budget::new(context.max_value_len) };
    let outcome = evaluate_within(plan, view, context, &mut budget, trees)?;
    Ok((outcome, budget.spent(Limit::Work).min(MAX_WORK)))
}

/// Evaluates any command within a budget, and cancels it if it writes more than admission has reserved for it.
#[inline(always)]
pub(super) fn evaluate_within(
    plan: &Plan,
    view: &dyn View,
    context: Context,
    budget: &mut Budget,
    trees: Option<&mut PrivateTrees>,
) -> Result<Outcome, Fault> {
    let command = plan.command();
    let key_check = if budget.allows_any_key_count() { Ok(()) } else { plan.check_key_count() };
    let mut result = match (key_check, &command.action) {
        (Err(error), _) => Ok(Outcome::without_effect(Reply::Failed(error))),
        (Ok(()), Action::Transaction(transaction)) => {
            transaction.evaluate(plan, view, context, budget, trees.unwrap_or(&mut PrivateTrees::default()))
        }
        // A large call carries the effects that the leader has computed.
        (Ok(()), Action::Apply(apply)) => Ok(match apply.refusal(context.max_value_len) {
            Some(reply) => Outcome::without_effect(reply),
            None => Outcome {
                reply: Reply::Written(context.revision),
                effects: apply.effects.clone().into(),
                messages: apply.messages.clone(),
            },
        }),
        (Ok(()), _) => evaluate_part(command, view, context, budget, trees),
    };
    if let Some(limit) = command.max_written.map(|limit| u64::from(limit.get()))
        && budget.records_len() > limit
        && let Ok(outcome) = &mut result
    {
        if command.is_transaction() && budget.is_brief() {
            // Only its effects tell what a transaction writes, and changes in place have none.
            return Err(Fault::Missing(Vec::new()));
        }
        enforce_reservation(command, budget, limit, outcome);
    }
    result
}

/// Cancels a command whose records exceed `limit` bytes.
#[cold]
fn enforce_reservation(command: &Command, budget: &Budget, limit: u64, outcome: &mut Outcome) {
    // A transaction pays for every change to a record, but writes only the last. A single command has no effects for
    // what it changes in place.
    let needed = match command.is_transaction() {
        true => outcome.effects.iter().map(Effect::record_len).sum(),
        false => budget.records_len(),
    };
    if needed > limit && !outcome.reply.is_failure() {
        *outcome = Outcome::without_effect(Reply::Failed(CommandError::OverReservation { needed }));
    }
}

/// Evaluates a command that is not a transaction, on its own or inside one.
#[inline]
pub(super) fn evaluate_part(
    command: &Command,
    view: &dyn View,
    context: Context,
    budget: &mut Budget,
    trees: Option<&mut PrivateTrees>,
) -> Result<Outcome, Fault> {
    evaluate_with(|cx| command.action.evaluate(cx), command.database, view, context, budget, trees)
}
