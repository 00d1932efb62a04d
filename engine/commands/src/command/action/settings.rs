//! How commands change the [`Settings`].

use super::Action;
use crate::command::evaluation::Context;
use crate::command::ownership::{OwnershipChange, Step};
use crate::command::reply::CommandError;
use crate::command::restore_point::PointNote;
use crate::command::settings::Settings;
use crate::key::Space;
use std::sync::Arc;

impl Settings {
    /// Returns the settings after an action. `has_keys` tells whether a database has any.
    ///
    /// # Errors
    /// These settings, or the keys, do not allow the action.
    pub fn after(
        &self,
        action: &Action,
        context: Context,
        has_keys: impl Fn(Space) -> bool,
    ) -> Result<Settings, CommandError> {
        let mut next = self.clone();
        match action {
            Action::Finalize(version) if *version <= self.version => {}
            Action::Finalize(_) if self.ownership.current_move().is_some() => return Err(CommandError::SlotsAreMoving),
            Action::Finalize(version) => next.version = *version,
            Action::SetNotifications(notifications) => next.notifications = *notifications,
            Action::Note(note) if **note == PointNote::Erase => next.points_erased = context.revision.instance(),
            Action::DeclareCache(declaration) => next.cache.add(declaration),
            Action::ChangeOwnership(change) => {
                let OwnershipChange { step, .. } = &**change;
                if let (Step::Export(_), false) = (step, self.ownership.is_shard())
                    && let Some(database) = Space::databases().skip(1).find(|database| has_keys(*database))
                {
                    let text = format!(
                        "database {database} has keys, but a shard has only database 0; move them there with MOVE, \
                         or delete them"
                    );
                    return Err(CommandError::Other(text.into()));
                }
                next.ownership = Arc::new(self.ownership.after(change, context.revision, context.now_ms)?);
            }
            _ => {}
        }
        Ok(next)
    }
}

impl Action {
    /// Returns whether the action is on the [`Settings`] instead of records.
    #[inline]
    pub fn is_on_settings(&self) -> bool {
        matches!(
            self,
            Action::Finalize(_)
                | Action::SetNotifications(_)
                | Action::ChangeOwnership(_)
                | Action::Note(_)
                | Action::DeclareCache(_)
        )
    }
}
