//! Deletes the keys of a range.
//!
//! The command does not list its keys, so its size says nothing about its cost, and every replica executes nothing else
//! meanwhile. Both the keys that it deletes and those that it passes over are therefore limited.

use super::{Effect, Effects, Evaluation, Outcome, View, Walk};
use crate::command::{CommandError, MAX_EXAMINED_KEYS, MAX_RANGE_LIMIT, Pattern, RangeQuery, Reply};
use crate::error::Fault;
use crate::key::{KeyBuf, Space};
use bytes::Bytes;

impl<V: View> Evaluation<'_, V> {
    pub(super) fn delete_range(&self, query: &RangeQuery) -> Result<Outcome, Fault> {
        let (mut effects, mut examined, mut error) = (Effects::new(), 0, None);
        let matcher = query.pattern.as_ref().map(Pattern::matcher);
        self.view.walk(Space::DEFAULT, &query.narrowed(), query.order, &mut |key, stored| {
            if effects.len() == query.limit as usize {
                return Walk::Stop;
            }
            examined += 1;
            if examined > MAX_EXAMINED_KEYS {
                error = Some(CommandError::TooManyExamined { max: MAX_EXAMINED_KEYS });
            } else if stored.is_visible_at(self.context.now_ms) && matcher.as_ref().is_none_or(|it| it.matches(key)) {
                effects.push(Effect::Delete { key: KeyBuf::new(Space::DEFAULT, Bytes::copy_from_slice(key)) });
                if effects.len() > MAX_RANGE_LIMIT as usize {
                    error = Some(CommandError::TooManyDeleted { max: MAX_RANGE_LIMIT });
                }
            }
            if error.is_some() { Walk::Stop } else { Walk::On }
        })?;
        let reply = Reply::RangeDeleted { count: effects.len() as u32, revision: self.context.revision };
        Ok(error.map_or(Outcome { reply, effects }, Outcome::fail))
    }
}
