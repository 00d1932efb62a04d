//! A view that layers a transaction's changes over the state.

use super::{Effect, Effects, Order, Range, Stored, View, Walk};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space, ValueType};
use crate::position::Revision;
use bytes::Bytes;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;

/// The latest change to a key.
enum Change {
    Put { value_type: ValueType, value: Bytes, revision: Revision, expires_at_ms: u64 },
    Delete,
}

impl Change {
    fn shown(&self) -> Option<Stored<'_>> {
        let &Change::Put { value_type, ref value, revision, expires_at_ms } = self else { return None };
        Some(Stored { value_type, value, revision, expires_at_ms })
    }
}

/// The changes to one space.
#[derive(Default)]
struct Changes {
    by_name: BTreeMap<Bytes, Change>,
    /// The net number of keys added. The base is counted only on request, because a transaction on individual keys
    /// cannot access the rest of it.
    added: i64,
}

/// The changes of an overlay without its base, which need not stay locked between two commands.
#[derive(Default)]
pub(super) struct Layer {
    hides_base: bool,
    spaces: BTreeMap<Space, Changes>,
}

impl Layer {
    /// Returns whether a key has a version, or `None` if that depends on the base.
    pub(super) fn contains(&self, key: Key<'_>) -> Option<bool> {
        let change = self.spaces.get(&key.space).and_then(|changes| changes.by_name.get(key.name));
        change.map(|change| change.shown().is_some()).or(self.hides_base.then_some(false))
    }

    /// Returns an overlay whose further changes have this revision.
    pub(super) fn over(self, base: &dyn View, revision: Revision) -> Overlay<'_> {
        Overlay { base: Some(base).filter(|_| !self.hides_base), revision, spaces: self.spaces }
    }
}

pub(super) struct Overlay<'a> {
    /// `None` is the empty state, which a flush leaves.
    base: Option<&'a dyn View>,
    revision: Revision,
    spaces: BTreeMap<Space, Changes>,
}

impl<'a> Overlay<'a> {
    pub(super) fn new(base: Option<&'a dyn View>, revision: Revision) -> Self {
        Overlay { base, revision, spaces: BTreeMap::new() }
    }

    pub(super) fn into_layer(self) -> Layer {
        Layer { hides_base: self.base.is_none(), spaces: self.spaces }
    }

    pub(super) fn apply(&mut self, effects: Effects) -> Result<(), Fault> {
        effects.into_iter().try_for_each(|effect| self.apply_one(effect).map(drop))
    }

    /// Applies an effect. Returns whether its key had a version, or `None` if only the base knows that.
    pub(super) fn apply_one(&mut self, effect: Effect) -> Result<Option<bool>, Fault> {
        let (KeyBuf { space, name }, change) = match effect {
            Effect::Put { key, value_type, value, expires_at_ms } => {
                (key, Change::Put { value_type, value, revision: self.revision, expires_at_ms })
            }
            Effect::Delete { key } => (key, Change::Delete),
            Effect::Flush => {
                *self = Overlay::new(None, self.revision);
                return Ok(None);
            }
        };
        // No command counts the other internal spaces.
        let is_counted = space.is_database() || space == Space::DELIVERIES;
        let changes = self.spaces.entry(space).or_default();
        let entry = changes.by_name.entry(name);
        let existed = match (&entry, self.base) {
            (Entry::Occupied(earlier), _) => Some(earlier.get().shown().is_some()),
            (Entry::Vacant(_), None) => Some(false),
            (Entry::Vacant(new), Some(base)) if is_counted => Some(base.contains(Key::new(space, new.key()))?),
            (Entry::Vacant(_), Some(_)) => None,
        };
        if is_counted {
            changes.added += i64::from(change.shown().is_some()) - i64::from(existed == Some(true));
        }
        entry.insert_entry(change);
        Ok(existed)
    }

    /// Returns one effect per key, in key order. A key that was created and deleted again has none.
    pub(super) fn into_effects(mut self) -> Result<Effects, Fault> {
        let mut effects = Effects::from_iter(self.base.is_none().then_some(Effect::Flush));
        for (space, changes) in std::mem::take(&mut self.spaces) {
            for (name, change) in changes.by_name {
                let key = KeyBuf::new(space, name);
                match change {
                    Change::Put { value_type, value, expires_at_ms, .. } => {
                        effects.push(Effect::Put { key, value_type, value, expires_at_ms });
                    }
                    Change::Delete if self.base.map_or(Ok(false), |base| base.contains(key.as_key()))? => {
                        effects.push(Effect::Delete { key })
                    }
                    Change::Delete => {}
                }
            }
        }
        Ok(effects)
    }

    /// Returns the number of keys of a space that have been written or deleted.
    pub(super) fn changed_keys(&self, space: Space) -> u64 {
        self.changes(space).by_name.len() as u64
    }

    fn changes(&self, space: Space) -> &Changes {
        static NONE: Changes = Changes { by_name: BTreeMap::new(), added: 0 };
        self.spaces.get(&space).unwrap_or(&NONE)
    }

    fn in_base(&self, key: Key<'_>) -> Result<Option<Stored<'a>>, Fault> {
        self.base.map_or(Ok(None), |base| base.stored(key))
    }
}

impl View for Overlay<'_> {
    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        match self.changes(key.space).by_name.get(key.name) {
            Some(change) => Ok(change.shown()),
            None => self.in_base(key),
        }
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        let Some(change) = self.changes(key.space).by_name.get(key.name) else {
            return self.base.map_or(Ok(()), |base| base.fetch(key, visit));
        };
        change.shown().into_iter().for_each(visit);
        Ok(())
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
        let mut changes = order.arrange(self.changes(space).by_name.range::<Bytes, _>(bounds)).peekable();
        let mut stopped = false;
        if let Some(base) = self.base {
            base.walk(space, range, order, &mut |key, stored| {
                while let Some((changed, change)) = changes.next_if(|(changed, _)| order.compare(changed, key).is_lt())
                {
                    if let Some(stored) = change.shown()
                        && visit(changed, stored) == Walk::Stop
                    {
                        stopped = true;
                        return Walk::Stop;
                    }
                }
                let walk = match changes.next_if(|(changed, _)| changed.as_ref() == key) {
                    None => visit(key, stored),
                    Some((_, change)) => change.shown().map_or(Walk::On, |stored| visit(key, stored)),
                };
                stopped = walk == Walk::Stop;
                walk
            })?;
        }
        for (changed, change) in changes {
            if stopped {
                break;
            }
            if let Some(stored) = change.shown() {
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
        let changes = &self.changes(space).by_name;
        // Keys created by the transaction are returned in the first step. Overwritten keys are returned at their
        // position in the base, so that a scan begun before the transaction still sees them.
        for (name, change) in changes.iter().take_while(|_| cursor == 0) {
            if let Some(stored) = change.shown()
                && self.in_base(Key::new(space, name))?.is_none()
            {
                visit(name, stored);
            }
        }
        let Some(base) = self.base else { return Ok(0) };
        base.scan(space, cursor, limit, &mut |name, stored| {
            if let Some(stored) = changes.get(name).map_or(Some(stored), |change| change.shown()) {
                visit(name, stored);
            }
        })
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        self.base.map_or(0, |base| base.random_cursor(seed))
    }

    fn count(&self, space: Space) -> Result<u64, Fault> {
        Ok(self.base.map_or(Ok(0), |base| base.count(space))?.saturating_add_signed(self.changes(space).added))
    }
}
