//! Reads beside the order, which go by a clock where commands go by the time of their batches.
//!
//! A command that was given its time before a key expired may be executed afterwards, and find the key: a lease is renewed that a read has
//! just called gone. Only the order can tell. So a read that meets a key which has expired by the clock, and not yet in the order, gets no answer here.

use super::{Context, Stored, View, Walk, evaluate};
use crate::command::{Command, Range, Reply};
use crate::position::Revision;
use std::cell::Cell;

/// When a read takes place, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadTime {
    /// By the clock; not before `settled_ms`.
    pub now_ms: u64,
    /// No command that is still to be executed has an earlier time.
    pub settled_ms: u64,
}

impl ReadTime {
    /// For a read that takes this time for the order's: nothing is in doubt.
    pub fn at(now_ms: u64) -> ReadTime {
        ReadTime { now_ms, settled_ms: now_ms }
    }

    /// Whether a version has expired, while a command may come that still finds it.
    pub fn doubts(self, stored: &Stored<'_>) -> bool {
        stored.is_visible_at(self.settled_ms) && !stored.is_visible_at(self.now_ms)
    }
}

/// Evaluates a command that only reads; `None` if it met a version that is [in doubt](ReadTime::doubts).
///
/// # Panics
/// If the command writes.
pub(crate) fn read_beside<V: View>(
    command: &Command,
    view: &V,
    time: ReadTime,
    max_value_len: usize,
) -> Result<Option<Reply>, V::Error> {
    let watched = Watched { view, time, has_doubt: Cell::new(false) };
    let outcome =
        evaluate(command, &watched, Context { revision: Revision::ZERO, now_ms: time.now_ms, max_value_len })?;
    assert!(outcome.effects.is_empty(), "nothing is written beside the order");
    Ok((!watched.has_doubt.get()).then_some(outcome.reply))
}

/// A view that looks at every version that it shows.
struct Watched<'v, V> {
    view: &'v V,
    time: ReadTime,
    has_doubt: Cell<bool>,
}

impl<V> Watched<'_, V> {
    fn show<'s>(&self, stored: Stored<'s>) -> Stored<'s> {
        self.has_doubt.set(self.has_doubt.get() || self.time.doubts(&stored));
        stored
    }
}

impl<V: View> View for Watched<'_, V> {
    type Error = V::Error;

    fn stored(&self, key: &[u8]) -> Result<Option<Stored<'_>>, V::Error> {
        Ok(self.view.stored(key)?.map(|stored| self.show(stored)))
    }

    fn walk(&self, range: &Range, visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), V::Error> {
        self.view.walk(range, &mut |key, stored| visit(key, self.show(stored)))
    }

    fn scan(&self, cursor: u64, limit: usize, visit: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, V::Error> {
        self.view.scan(cursor, limit, &mut |key, stored| visit(key, self.show(stored)))
    }

    fn count(&self) -> Result<u64, V::Error> {
        self.view.count()
    }
}
