//! The model of a cluster that is not active.

use crate::command::{
    Action, Command, CommandError, Context, DeliveryCommand, Guard, KeyspaceCommand, Reply, ShardState,
};
use crate::key::Space;

/// Returns the reply to a command that a cluster in this state does not execute.
pub(super) fn refusal(state: ShardState, command: &Command, context: Context) -> Option<Reply> {
    match &command.action {
        _ if state == ShardState::Active => None,
        _ if command.guard().is_some_and(|guard| guard != Guard::of(context)) => Some(Reply::Aborted),
        _ if command.guard().is_some() && command.parts().is_empty() => None,
        Action::Finalize(_) | Action::SetNotifications(_) | Action::ChangeShard(_) => None,
        Action::Keyspace(KeyspaceCommand::Sweep { .. } | KeyspaceCommand::Reap { .. }) => None,
        Action::Keyspace(KeyspaceCommand::Delete { .. }) if command.database == Space::DELIVERIES => None,
        Action::Delivery(DeliveryCommand::Return { .. }) => None,
        _ => Some(Reply::Failed(CommandError::Inactive)),
    }
}
