//! Computes the effects of blind writes, which do not depend on the state.

use super::{Context, Effect, Stored, View, Walk, evaluate};
use crate::command::{Command, Order, Range};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space};

/// A view of an empty state.
struct Empty;

impl View for Empty {
    fn stored(&self, _: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        Ok(None)
    }

    fn walk(&self, _: Space, _: &Range, _: Order, _: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Fault> {
        Ok(())
    }

    fn scan(&self, _: Space, _: u64, _: usize, _: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, Fault> {
        Ok(0)
    }

    fn count(&self, _: Space) -> Result<u64, Fault> {
        Ok(0)
    }
}

/// Returns the keys that a [blind](Command::is_blind) command overwrites: all its keys, unless it fails, for example on
/// an oversized value. Returns `None` if the command is not blind.
pub fn overwritten_keys(command: &Command, context: Context) -> Option<impl Iterator<Item = KeyBuf>> {
    if !command.is_blind() {
        return None;
    }
    let outcome = evaluate(command, &Empty, context).ok()?;
    Some(outcome.effects.into_iter().filter_map(|effect| match effect {
        Effect::Put { key, .. } => Some(key),
        Effect::Delete { .. } | Effect::Flush => None,
    }))
}
