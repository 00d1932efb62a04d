//! How commands change the [`Settings`], and what the settings allow.

use super::{Action, Command};
use crate::command::family::delivery::DeliveryCommand;
use crate::command::family::hash::{HashCommand, HashOperation};
use crate::command::family::keyspace::KeyspaceCommand;
use crate::command::reply::CommandError;
use crate::command::settings::Settings;
use crate::key::Space;

impl Settings {
    /// Returns the settings after an action.
    ///
    /// # Errors
    /// The action is a step of a split that these settings do not allow.
    pub fn after(self, action: &Action) -> Result<Settings, CommandError> {
        Ok(match *action {
            Action::Finalize(version) => Settings { version: self.version.max(version), ..self },
            Action::SetNotifications(notifications) => Settings { notifications, ..self },
            Action::ChangeShard(change) => {
                let (shard_state, ended_splits) = change.apply(self.shard_state, self.ended_splits)?;
                Settings { shard_state, ended_splits, ..self }
            }
            _ => self,
        })
    }
}

impl Action {
    /// Returns whether the action is on the [`Settings`] instead of records.
    #[inline]
    pub fn is_on_settings(&self) -> bool {
        matches!(self, Action::Finalize(_) | Action::SetNotifications(_) | Action::ChangeShard(_))
    }
}

impl Command {
    /// Returns whether the command reads or writes for a client. The others change the settings, remove what no client
    /// can see any more, or settle deliveries.
    pub fn is_data_request(&self) -> bool {
        match &self.action {
            Action::Transaction(_) => true,
            Action::Keyspace(KeyspaceCommand::Sweep { .. } | KeyspaceCommand::Reap { .. }) => false,
            Action::Hash(HashCommand { operation: HashOperation::Sweep { .. }, .. }) => false,
            Action::Delivery(DeliveryCommand::Return { .. }) => false,
            action => !action.is_on_settings() && self.database != Space::DELIVERIES,
        }
    }
}
