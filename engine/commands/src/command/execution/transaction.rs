//! Transactions: commands are evaluated in sequence on a key table, which holds the earlier commands' writes.

use super::evaluate_part;
use super::key_table::{Applied, KeyTable};
use crate::command::action::{Precondition, Transaction};
use crate::command::description::Keys;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::missing::add_missing;
use crate::command::evaluation::tree::PrivateTrees;
use crate::command::evaluation::view::View;
use crate::command::evaluation::{Context, Outcome};
use crate::command::notification::Message;
use crate::command::plan::Plan;
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::Limit;
use crate::error::Fault;

/// The work of iterating past a key that the transaction has changed.
pub(super) const WORK_PER_CHANGE: u64 = 256;

/// How a transaction has ended.
pub(super) enum Ending {
    /// Its changes are in the table.
    Commit { replies: Vec<Reply>, messages: Vec<Message> },
    /// It has no effect, so the table must be dropped.
    Cancel(Reply),
}

impl Transaction {
    /// Returns the replies and the combined effects, or no effects if the transaction does not commit. `plan` is its
    /// own. It uses those of `trees` that are current, and replaces them by those that are current after its effects.
    pub(super) fn evaluate(
        &self,
        plan: &Plan,
        view: &dyn View,
        context: Context,
        budget: &mut Budget,
        trees: &mut PrivateTrees,
    ) -> Result<Outcome, Fault> {
        for Precondition { key, revision } in &self.preconditions {
            let visible = view.stored(key.as_key())?.filter(|stored| stored.is_visible_at(context.now_ms));
            let holds = match (visible, revision) {
                (Some(stored), Some(revision)) => stored.has_revision(*revision, context.now_ms),
                (stored, revision) => stored.is_none() && revision.is_none(),
            };
            if !holds {
                return Ok(Outcome::without_effect(Reply::Aborted));
            }
        }
        let mut table = KeyTable::new(plan.seed(), context.revision);
        while let Some(tree) = trees.pop() {
            if matches!(view.stored(tree.owner().as_key()), Ok(Some(head)) if Some(head.revision) == tree.revision()) {
                table.add_tree(tree);
            }
        }
        let (replies, messages) = match self.evaluate_on(&mut table, plan, view, context, budget)? {
            Ending::Commit { replies, messages } => (replies, messages),
            // The trees that it has borrowed may have changes, which only the end of the attempt undoes.
            Ending::Cancel(_) if budget.is_brief() => return Err(Fault::Missing(Vec::new())),
            Ending::Cancel(reply) => return Ok(Outcome::without_effect(reply)),
        };
        table.write_back_all();
        table.take_trees().for_each(|tree| trees.keep(tree));
        Ok(Outcome {
            reply: Reply::Transaction(replies),
            effects: table.into_effects(&|key| view.contains(key))?,
            messages,
        })
    }

    /// Evaluates the commands as the open transaction of a table. Preconditions are not checked.
    pub(super) fn evaluate_on(
        &self,
        table: &mut KeyTable,
        plan: &Plan,
        base: &dyn View,
        context: Context,
        budget: &mut Budget,
    ) -> Result<Ending, Fault> {
        let mut replies = Vec::with_capacity(self.commands.len());
        let mut messages = Vec::new();
        let mut scan_budget = budget.clone();
        for (index, part) in plan.each_part().enumerate() {
            let command = part.command;
            // An iteration passes the keys that earlier commands have deleted, without seeing them.
            if command.is_over_ranges()
                && let Err(error) = budget.spend(Limit::Work, WORK_PER_CHANGE * table.changed_keys(command.database))
            {
                return Ok(Ending::Cancel(Reply::Failed(error)));
            }
            // Scan results differ between replicas, so they must not affect whether the transaction commits (E2).
            if let Some(Keys::Scan(_)) = command.unnamed_keys() {
                replies.push(table.evaluate(part, base, context, &mut scan_budget)?.reply);
                continue;
            }
            let Applied { reply, messages: own_messages, .. } = match table.evaluate(part, base, context, budget) {
                Ok(applied) => applied,
                // An attempt in place is repeated with private trees anyway.
                Err(fault) if budget.is_brief() => return Err(fault),
                Err(mut fault) => {
                    table.write_back_all();
                    // During a hand-off, find the nodes that the later commands lack too, to fetch all at once.
                    let view = table.over(base);
                    let rest = self.commands[index + 1..].iter().filter(|it| it.may_reach_nodes());
                    add_missing(
                        &mut fault,
                        &mut rest.map(|it| Ok(evaluate_part(it, &view, context, budget, None).map(drop)?)),
                    );
                    return Err(fault);
                }
            };
            let error = match reply {
                // The limits are the transaction's, so they cancel all commands in both modes.
                Reply::Failed(
                    CommandError::OverLimit { .. } | CommandError::KeyTooLong { .. } | CommandError::OutOfMemory(_),
                ) => return Ok(Ending::Cancel(reply)),
                Reply::Failed(error) if self.all_or_nothing => error,
                Reply::Entries { entries, is_truncated: true } if self.all_or_nothing => {
                    CommandError::TooManyRows { count: entries.len() }
                }
                reply => {
                    replies.push(reply);
                    messages.extend(own_messages);
                    continue;
                }
            };
            return Ok(Ending::Cancel(Reply::RolledBack { index, error }));
        }
        Ok(Ending::Commit { replies, messages })
    }
}
