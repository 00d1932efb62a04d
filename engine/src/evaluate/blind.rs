//! Computes the effects of blind writes, which do not depend on the state.

use super::{Context, Effect, Stored, View, Walk, evaluate};
use crate::command::{Command, Order, Range};
use bytes::Bytes;
use std::convert::Infallible;

/// A view of an empty state.
struct Empty;

impl View for Empty {
    type Error = Infallible;

    fn stored(&self, _: &[u8]) -> Result<Option<Stored<'_>>, Infallible> {
        Ok(None)
    }

    fn walk(&self, _: &Range, _: Order, _: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Infallible> {
        Ok(())
    }

    fn scan(&self, _: u64, _: usize, _: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, Infallible> {
        Ok(0)
    }

    fn count(&self) -> Result<u64, Infallible> {
        Ok(0)
    }
}

/// Returns the keys that a [blind](Command::is_blind) command overwrites: all its keys, unless it fails, for example on
/// an oversized value. Returns `None` if the command is not blind.
pub fn overwritten_keys(command: &Command, context: Context) -> Option<impl Iterator<Item = Bytes>> {
    if !command.is_blind() {
        return None;
    }
    let Ok(outcome) = evaluate(command, &Empty, context);
    Some(outcome.effects.into_iter().filter_map(|effect| match effect {
        Effect::Put { key, .. } => Some(key),
        Effect::Delete { .. } | Effect::Flush => None,
    }))
}
