//! Transactions: commands are evaluated in sequence on an overlay that holds the earlier commands' writes.

use super::evaluate_part;
use super::write_set::Overlay;
use crate::command::action::{Guard, Precondition, Transaction};
use crate::command::description::Keys;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::missing::add_missing;
use crate::command::evaluation::tree::PrivateTrees;
use crate::command::evaluation::view::View;
use crate::command::evaluation::{Context, Outcome};
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::Limit;
use crate::error::Fault;

/// The work of iterating past a key that the transaction has changed.
pub(super) const WORK_PER_CHANGE: u64 = 256;

impl Transaction {
    /// Returns the replies and the combined effects, or no effects if the transaction does not commit.
    pub(super) fn evaluate(
        &self,
        view: &dyn View,
        context: Context,
        budget: &mut Budget,
        trees: &mut PrivateTrees,
    ) -> Result<Outcome, Fault> {
        if self.guard.is_some_and(|guard| guard != Guard::of(context)) {
            return Ok(Outcome::without_effect(Reply::Aborted));
        }
        for Precondition { key, revision } in &self.preconditions {
            let visible = view.stored(key.as_key())?.filter(|stored| stored.is_visible_at(context.now_ms));
            if visible.map(|stored| stored.revision) != *revision {
                return Ok(Outcome::without_effect(Reply::Aborted));
            }
        }
        let mut overlay = Overlay::new(view, context.revision);
        let mut replies = Vec::with_capacity(self.commands.len());
        let mut messages = Vec::new();
        let mut scan_budget = budget.clone();
        for (index, command) in self.commands.iter().enumerate() {
            // An iteration passes the keys that earlier commands have deleted, without seeing them.
            if command.is_over_ranges()
                && let Err(error) = budget.spend(Limit::Work, WORK_PER_CHANGE * overlay.changed_keys(command.database))
            {
                return Ok(Outcome::without_effect(Reply::Failed(error)));
            }
            // Scan results differ between replicas, so they must not affect whether the transaction commits (E2).
            if let Some(Keys::Scan(_)) = command.unnamed_keys() {
                replies.push(evaluate_part(command, &overlay, context, &mut scan_budget, None)?.reply);
                continue;
            }
            let Outcome { reply, effects, messages: own_messages } =
                evaluate_part(command, &overlay, context, budget, Some(trees)).map_err(|mut fault| {
                    let rest = self.commands[index + 1..].iter().filter(|it| it.may_reach_nodes());
                    add_missing(
                        &mut fault,
                        &mut rest.map(|it| Ok(evaluate_part(it, &overlay, context, budget, None).map(drop)?)),
                    );
                    fault
                })?;
            let error = match reply {
                // The limits are the transaction's, so they cancel all commands in both modes.
                Reply::Failed(
                    CommandError::OverLimit { .. } | CommandError::KeyTooLong { .. } | CommandError::OutOfMemory(_),
                ) => {
                    return Ok(Outcome::without_effect(reply));
                }
                Reply::Failed(error) if self.all_or_nothing => error,
                Reply::Entries { entries, is_truncated: true } if self.all_or_nothing => {
                    CommandError::TooManyRows { count: entries.len() }
                }
                reply => {
                    replies.push(reply);
                    messages.extend(own_messages);
                    overlay.apply(effects)?;
                    continue;
                }
            };
            return Ok(Outcome::without_effect(Reply::RolledBack { index, error }));
        }
        Ok(Outcome { reply: Reply::Transaction(replies), effects: overlay.into_effects()?, messages })
    }
}
