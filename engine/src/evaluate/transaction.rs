//! Transactions: commands are evaluated in sequence on an overlay that holds the earlier commands' writes.

use super::{
    Budget, Context, Effect, Effects, Evaluation, Outcome, Stored, View, Walk, evaluate_single, oversized_value,
};
use crate::command::{Command, CommandError, MAX_RANGE_LIMIT, MAX_REWRITTEN_LEN, Order, Range, Reply, Transaction};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space, ValueType};
use crate::position::Revision;
use bytes::Bytes;
use smallvec::smallvec;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Evaluates a transaction and returns its combined effects, or none if it is aborted.
pub(super) fn evaluate<V: View>(transaction: &Transaction, view: &V, context: Context) -> Result<Outcome, Fault> {
    let budget = &Budget::new(context);
    for precondition in &transaction.preconditions {
        let revision = Evaluation { view, context, budget }.visible(&precondition.key)?.map(|stored| stored.revision);
        if revision != precondition.revision {
            return Ok(Outcome::read(Reply::Aborted));
        }
    }
    let mut overlay = Overlay::new(view, context.revision);
    let mut replies = Vec::with_capacity(transaction.commands.len());
    let (mut replies_len, mut rewritten, mut scanned, mut deleted) = (0, 0, 0, 0);
    for (index, command) in transaction.commands.iter().enumerate() {
        let outcome = match oversized_value(command, context.max_value_len) {
            Some(error) => Outcome::fail(error),
            None => evaluate_single(command, &overlay, context, budget)?,
        };
        // The limit is the transaction's, so it cancels all commands in both modes.
        if let Reply::Failed(CommandError::TooMuchWork { .. }) = outcome.reply {
            return Ok(outcome);
        }
        let error = match (command, &outcome.reply) {
            _ if !transaction.all_or_nothing => None,
            (_, Reply::Failed(error)) => Some(error.clone()),
            // A page shorter than the client's limit counts as a failed command.
            (Command::ReadRange(query), Reply::Entries { entries, next: Some(_) }) => {
                let count = entries.len();
                ((count as u64) < u64::from(query.limit)).then_some(CommandError::TooManyRows { count })
            }
            _ => None,
        };
        match (error, outcome.reply) {
            (Some(error), _) => return Ok(Outcome::read(Reply::RolledBack { index, error })),
            // Scan results differ between replicas, so they must not affect whether the transaction commits (E2).
            (None, reply @ Reply::Scanned { .. }) => {
                let has_room = scanned < context.max_reply_len();
                scanned += reply.size();
                let too_long = || Reply::Failed(CommandError::ReplyTooLong { max: context.max_reply_len() });
                replies.push(if has_room { reply } else { too_long() });
            }
            (None, reply) => {
                // In both modes this cancels the whole transaction: without the replies, the client could not tell what
                // it did.
                replies_len += reply.values_len();
                let max = context.max_reply_len();
                if replies_len > max {
                    return Ok(Outcome::fail(CommandError::ReplyTooLong { max }));
                }
                replies.push(reply);
            }
        }
        if let (Some(_), [Effect::Put { value, .. }, ..]) = (command.rewritten_key(), &outcome.effects[..]) {
            rewritten += value.len();
            let max = MAX_REWRITTEN_LEN.max(context.max_value_len);
            if rewritten > max {
                return Ok(Outcome::fail(CommandError::TooMuchRewritten { max }));
            }
        }
        if let Command::DeleteRange(_) = command {
            deleted += outcome.effects.len();
            if deleted > MAX_RANGE_LIMIT as usize {
                return Ok(Outcome::fail(CommandError::TooManyDeleted { max: MAX_RANGE_LIMIT }));
            }
        }
        overlay.apply(outcome.effects)?;
    }
    Ok(Outcome { reply: Reply::Transaction(replies), effects: overlay.into_effects()? })
}

/// The transaction's latest change to a key.
enum Change {
    Put { value: Bytes, expires_at_ms: u64 },
    Delete,
}

/// A view that layers a transaction's changes over the base view.
struct Overlay<'v, V> {
    base: &'v V,
    revision: Revision,
    flushed: bool,
    changes: BTreeMap<Bytes, Change>,
    /// The net number of keys added to the base, or to the empty state after a flush. The base is counted only on
    /// request, because a transaction on individual keys cannot access the rest of it.
    added: i64,
}

impl<'v, V: View> Overlay<'v, V> {
    fn new(base: &'v V, revision: Revision) -> Self {
        Overlay { base, revision, flushed: false, changes: BTreeMap::new(), added: 0 }
    }

    fn apply(&mut self, effects: Effects) -> Result<(), Fault> {
        for effect in effects {
            match effect {
                Effect::Put { key, value, expires_at_ms, .. } => {
                    self.recount(key.as_key(), true)?;
                    self.changes.insert(key.name, Change::Put { value, expires_at_ms });
                }
                Effect::Delete { key } => {
                    self.recount(key.as_key(), false)?;
                    self.changes.insert(key.name, Change::Delete);
                }
                Effect::Flush => {
                    self.flushed = true;
                    self.changes.clear();
                    self.added = 0;
                }
            }
        }
        Ok(())
    }

    fn recount(&mut self, key: Key<'_>, will_exist: bool) -> Result<(), Fault> {
        let exists = self.stored(key)?.is_some();
        self.added += i64::from(will_exist) - i64::from(exists);
        Ok(())
    }

    /// Returns one effect per key, in key order. A key that was created and deleted again has none.
    fn into_effects(self) -> Result<Effects, Fault> {
        let mut effects: Effects = if self.flushed { smallvec![Effect::Flush] } else { smallvec![] };
        for (key, change) in self.changes {
            match change {
                Change::Put { value, expires_at_ms } => effects.push(Effect::Put {
                    key: KeyBuf::new(Space::DEFAULT, key),
                    value_type: ValueType::String,
                    value,
                    expires_at_ms,
                }),
                // After a flush there is nothing to delete. Without one, the key may exist only in this transaction.
                Change::Delete if self.flushed => {}
                Change::Delete => {
                    if self.base.stored(Key::new(Space::DEFAULT, &key))?.is_some() {
                        effects.push(Effect::Delete { key: KeyBuf::new(Space::DEFAULT, key) });
                    }
                }
            }
        }
        Ok(effects)
    }

    fn shown<'c>(&self, change: &'c Change) -> Option<Stored<'c>> {
        match change {
            Change::Put { value, expires_at_ms } => Some(Stored {
                value_type: ValueType::String,
                value,
                revision: self.revision,
                expires_at_ms: *expires_at_ms,
            }),
            Change::Delete => None,
        }
    }
}

impl<V: View> View for Overlay<'_, V> {
    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        match self.changes.get(key.name) {
            Some(change) => Ok(self.shown(change)),
            None if self.flushed => Ok(None),
            None => self.base.stored(key),
        }
    }

    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        let bounds = (range.start.as_ref(), range.end.as_ref());
        // `BTreeMap::range` panics if the start is after the end.
        let empty = match bounds {
            (Bound::Included(start), Bound::Included(end)) => start > end,
            (Bound::Included(start) | Bound::Excluded(start), Bound::Included(end) | Bound::Excluded(end)) => {
                start >= end
            }
            _ => false,
        };
        if empty {
            return Ok(());
        }
        let mut changes = order.arrange(self.changes.range::<Bytes, _>(bounds)).peekable();
        let mut stopped = false;
        if !self.flushed {
            self.base.walk(space, range, order, &mut |key, stored| {
                while let Some((changed, change)) = changes.next_if(|(changed, _)| order.compare(changed, key).is_lt())
                {
                    if let Some(stored) = self.shown(change)
                        && visit(changed, stored) == Walk::Stop
                    {
                        stopped = true;
                        return Walk::Stop;
                    }
                }
                let walk = match changes.next_if(|(changed, _)| changed.as_ref() == key) {
                    None => visit(key, stored),
                    Some((_, change)) => self.shown(change).map_or(Walk::On, |stored| visit(key, stored)),
                };
                stopped = walk == Walk::Stop;
                walk
            })?;
        }
        for (changed, change) in changes {
            if stopped {
                break;
            }
            if let Some(stored) = self.shown(change) {
                stopped = visit(changed, stored) == Walk::Stop;
            }
        }
        Ok(())
    }

    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        // Keys created by the transaction are returned in the first step. Overwritten keys are returned at their
        // position in the base, so that a scan begun before the transaction still sees them.
        if cursor == 0 {
            for (key, change) in &self.changes {
                if let Some(stored) = self.shown(change)
                    && (self.flushed || self.base.stored(Key::new(space, key))?.is_none())
                {
                    visit(key, stored);
                }
            }
        }
        if self.flushed {
            return Ok(0);
        }
        self.base.scan(space, cursor, limit, &mut |key, stored| match self.changes.get(key) {
            None => visit(key, stored),
            Some(change) => {
                if let Some(stored) = self.shown(change) {
                    visit(key, stored);
                }
            }
        })
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        self.base.random_cursor(seed)
    }

    fn count(&self, space: Space) -> Result<u64, Fault> {
        let base = if self.flushed { 0 } else { self.base.count(space)? };
        Ok(base.saturating_add_signed(self.added))
    }
}
