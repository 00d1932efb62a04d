//! Reads of a key that a scan has just visited. They need no plan, and no second lookup.

use super::evaluate_part;
use crate::command::action::Command;
use crate::command::evaluation::Context;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::view::{Stored, View};
use crate::command::ownership::Ownership;
use crate::command::reply::Reply;
use crate::command::settings::EvaluationSettings;
use crate::error::Fault;
use crate::key::Key;
use crate::position::Revision;
use std::sync::Arc;

/// Evaluates a read-only command that is not a transaction, with expiry at `now_ms`. The name and version that were
/// found must be the view's, in the command's database.
///
/// # Panics
/// Panics if the command writes.
pub fn read_scanned(
    command: &Command,
    view: &dyn View,
    (name, stored): (&[u8], Stored<'_>),
    now_ms: u64,
    max_value_len: usize,
) -> Result<Reply, Fault> {
    let view = Scanned { view, key: Key::new(command.database, name), stored };
    let context = Context { revision: Revision::ZERO, now_ms, max_value_len };
    let outcome = evaluate_part(command, &view, context, &mut Budget::local(max_value_len), None)?;
    assert!(outcome.effects.is_empty(), "a scan must not write");
    Ok(outcome.reply)
}

struct Scanned<'v> {
    view: &'v dyn View,
    key: Key<'v>,
    stored: Stored<'v>,
}

impl View for Scanned<'_> {
    fn settings(&self) -> EvaluationSettings {
        self.view.settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.view.shard()
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        if key == self.key { Ok(Some(self.stored)) } else { self.view.stored(key) }
    }
}
