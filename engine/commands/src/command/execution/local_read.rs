//! Local reads, which run outside the replicated log and evaluate expiry by the clock rather than by batch time.
//!
//! A command timestamped before a key expired may execute after the expiry and still find the key. It could, for
//! example, renew a lease that a local read has just reported as gone. Only the replicated log can settle this. A local
//! read therefore returns no result if it sees a key that has expired by the clock but not yet by the log's time.

use super::{evaluate_claiming, evaluate_in_place};
use crate::command::evaluation::Context;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::tree::{Loan, PrivateTrees};
use crate::command::evaluation::view::{RangeView, Stored, View, Walk, all_keys};
use crate::command::ownership::Ownership;
use crate::command::plan::Plan;
use crate::command::range::{Order, Range};
use crate::command::reply::Reply;
use crate::command::settings::EvaluationSettings;
use crate::error::Fault;
use crate::key::{Key, Space};
use crate::position::Revision;
use std::cell::Cell;
use std::sync::Arc;

/// The time of a local read, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadTime {
    /// The clock time, which is at least `settled_ms`.
    pub now_ms: u64,
    /// A lower bound on the time of every command that has yet to execute.
    pub settled_ms: u64,
}

impl ReadTime {
    /// Returns a read time that is already settled, so that no expiry is uncertain.
    pub fn at(now_ms: u64) -> ReadTime {
        ReadTime { now_ms, settled_ms: now_ms }
    }

    /// Returns whether a record's expiry is uncertain: it has expired by the clock, but a pending command may still see
    /// it.
    pub fn doubts(self, stored: &Stored<'_>) -> bool {
        !stored.is_visible_at(self.now_ms) && stored.is_visible_at(self.settled_ms)
    }
}

/// Evaluates a read-only command. Returns `None` if it reads a version whose expiry is [uncertain](ReadTime::doubts).
///
/// # Panics
/// Panics if the command writes.
pub fn read_local(
    plan: &Plan,
    view: &dyn View,
    time: ReadTime,
    max_value_len: usize,
    trees: Option<&mut PrivateTrees>,
) -> Result<Option<Reply>, Fault> {
    read_within(plan, view, time, max_value_len, &mut Budget::local(max_value_len), trees)
}

/// Like [`read_local`], in an [attempt](super::attempt::Attempt). Also returns `None` if the command cannot be
/// evaluated that way.
#[inline]
pub fn read_in_place(
    plan: &Plan,
    view: &dyn View,
    time: ReadTime,
    max_value_len: usize,
    trees: &mut PrivateTrees,
) -> Result<Option<Reply>, Fault> {
    let watched = ObservedView { view, time, has_doubt: Cell::new(false) };
    let context = Context { revision: Revision::ZERO, now_ms: time.now_ms, max_value_len };
    evaluate_in_place(plan, &watched, context, trees, |outcome, _| {
        Ok((!watched.has_doubt.get()).then(|| std::mem::replace(&mut outcome.reply, Reply::Null)))
    })
}

/// Like [`read_local`], but the memory budget bounds the reply.
pub fn read_large(plan: &Plan, view: &dyn View, time: ReadTime, max_value_len: usize) -> Result<Option<Reply>, Fault> {
    read_within(plan, view, time, max_value_len, &mut Budget::large_read(max_value_len), None)
}

fn read_within(
    plan: &Plan,
    view: &dyn View,
    time: ReadTime,
    max_value_len: usize,
    budget: &mut Budget,
    trees: Option<&mut PrivateTrees>,
) -> Result<Option<Reply>, Fault> {
    let watched = ObservedView { view, time, has_doubt: Cell::new(false) };
    let context = Context { revision: Revision::ZERO, now_ms: time.now_ms, max_value_len };
    let (outcome, _) = evaluate_claiming(plan, &watched, context, budget, trees)?;
    assert!(outcome.effects.is_empty(), "a local read must not write");
    Ok((!watched.has_doubt.get()).then_some(outcome.reply))
}

/// A view that records whether any version it returned has an uncertain expiry.
struct ObservedView<'v> {
    view: &'v dyn View,
    time: ReadTime,
    has_doubt: Cell<bool>,
}

impl ObservedView<'_> {
    fn doubt_if(&self, is_uncertain: bool) {
        self.has_doubt.set(self.has_doubt.get() || is_uncertain);
    }

    fn show<'s>(&self, stored: Stored<'s>) -> Stored<'s> {
        self.doubt_if(self.time.doubts(&stored));
        stored
    }
}

impl View for ObservedView<'_> {
    fn settings(&self) -> EvaluationSettings {
        self.view.settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.view.shard()
    }

    fn note_expired(&self, key: Key<'_>) {
        self.view.note_expired(key);
    }

    fn note_expired_field(&self, expires_at_ms: u64) {
        self.doubt_if(expires_at_ms > self.time.settled_ms);
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        Ok(self.view.stored(key)?.map(|stored| self.show(stored)))
    }

    fn loan(&self, key: Key<'_>) -> Option<&Loan<'_>> {
        let ReadTime { now_ms, settled_ms } = self.time;
        self.view.loan(key).inspect(|loan| self.doubt_if(!loan.is_visible_at(now_ms) && loan.is_visible_at(settled_ms)))
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        self.view.fetch(key, visit)
    }

    fn ranges(&self) -> Option<&dyn RangeView> {
        self.view.ranges().is_some().then_some(self)
    }
}

impl RangeView for ObservedView<'_> {
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        all_keys(self.view).walk(space, range, order, &mut |key, stored| visit(key, self.show(stored)))
    }

    fn walk_names(
        &self,
        space: Space,
        range: &Range,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        all_keys(self.view).walk_names(space, range, &mut |key, stored| visit(key, self.show(stored)))
    }

    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        all_keys(self.view).scan(space, cursor, limit, &mut |key, stored| visit(key, self.show(stored)))
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        all_keys(self.view).random_cursor(seed)
    }

    fn count(&self, space: Space) -> Result<u64, Fault> {
        all_keys(self.view).count(space)
    }
}
