//! The model of a cluster that is not active.

use crate::command::family::hash::HashOperation;
use crate::command::{Action, Command, CommandError, DeliveryCommand, HashCommand, KeyspaceCommand, Reply, ShardState};
use crate::key::Space;

/// Returns the reply to a command that a cluster in this state does not execute.
pub(super) fn refusal(state: ShardState, command: &Command) -> Option<Reply> {
    match &command.action {
        _ if state == ShardState::Active => None,
        Action::Finalize(_) | Action::SetNotifications(_) | Action::ChangeShard(_) => None,
        Action::Keyspace(KeyspaceCommand::Sweep { .. } | KeyspaceCommand::Reap { .. }) => None,
        Action::Hash(HashCommand { operation: HashOperation::Sweep { .. }, .. }) => None,
        Action::Keyspace(KeyspaceCommand::Delete { .. }) if command.database == Space::DELIVERIES => None,
        Action::Delivery(DeliveryCommand::Return { .. }) => None,
        _ => Some(Reply::Failed(CommandError::Inactive)),
    }
}
