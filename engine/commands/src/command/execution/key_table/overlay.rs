//! The view of a key table on top of its base, which is the state below it. The table's version of a key comes first.
//!
//! A `Slot` is the table's entry for one key, not a hash slot. After a flush in the table, the base counts as empty.

use super::{KeyTable, Slot, Version};
use crate::command::evaluation::view::{RangeView, Stored, View, Walk};
use crate::command::execution::local_read::ReadTime;
use crate::command::ownership::Ownership;
use crate::command::plan::PlannedKey;
use crate::command::range::{Order, Range};
use crate::command::settings::EvaluationSettings;
use crate::error::Fault;
use crate::key::{Key, KeyHash, Space};
use std::ops::RangeBounds;
use std::sync::Arc;

/// The records of a table, and below them those of its base. Those of a dirty tree are outdated.
struct Overlay<'a> {
    table: &'a KeyTable,
    base: &'a dyn View,
}

impl Slot {
    /// Returns its version. That is also `None` if only the base knows it.
    #[inline]
    fn stored(&self) -> Option<Stored<'_>> {
        let Version::Present { value_type, ref value, revision, expires_at_ms } = self.version else { return None };
        Some(Stored { value_type, value, revision, expires_at_ms })
    }
}

impl KeyTable {
    /// Returns a view of the table on top of `base`.
    #[inline]
    pub(in crate::command::execution) fn over<'a>(&'a self, base: &'a dyn View) -> impl View + 'a {
        Overlay { table: self, base }
    }

    /// Returns the slot of this number, unless only the base knows its version.
    #[inline]
    fn known(&self, at: Option<usize>) -> Option<&Slot> {
        at.map(|at| &self.slots[at]).filter(|slot| !matches!(slot.version, Version::InBase))
    }

    /// Returns the version of a key whose slot is `at`.
    #[inline]
    pub(super) fn stored_in<'a>(
        &'a self,
        at: Option<usize>,
        key: Key<'_>,
        base: &'a dyn View,
    ) -> Result<Option<Stored<'a>>, Fault> {
        match self.known(at) {
            Some(slot) => Ok(slot.stored()),
            None if self.is_flushed() => Ok(None),
            None => base.stored(key),
        }
    }
}

impl KeyTable {
    /// Returns whether a key or one of its fields may have expired by the clock, but not by the log's time.
    pub fn doubts(&self, key: PlannedKey<'_>, base: &dyn View, time: ReadTime) -> bool {
        // The times in a head are current even if its tree is dirty (W1). A fault shows again in the command.
        let stored = self.stored_in(self.find(key.hash, key.key), key.key, base).ok().flatten();
        stored.is_some_and(|stored| {
            stored.is_visible_at(time.settled_ms)
                && (!stored.is_visible_at(time.now_ms) || stored.field_expiry().has_begun(time.now_ms))
        })
    }
}

impl<'a> Overlay<'a> {
    /// Returns the base, unless a flush hides it.
    fn base(&self) -> Option<&'a dyn View> {
        (!self.table.is_flushed()).then_some(self.base)
    }

    fn base_ranges(&self) -> Option<&'a dyn RangeView> {
        self.base()?.ranges()
    }

    #[inline]
    fn find(&self, key: Key<'_>) -> Option<usize> {
        self.table.find(KeyHash::of(key, self.table.seed), key)
    }

    /// Returns the slots of a space that have changed, in no particular order.
    fn changed(&self, space: Space) -> impl Iterator<Item = &'a Slot> {
        let table = self.table;
        table.changes_in(space).into_iter().flat_map(|changes| &changes.slots).map(|at| &table.slots[*at])
    }
}

impl View for Overlay<'_> {
    #[inline]
    fn settings(&self) -> EvaluationSettings {
        self.base.settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.base.shard()
    }

    fn note_expired(&self, key: Key<'_>) {
        self.base().into_iter().for_each(|base| base.note_expired(key));
    }

    fn note_expired_field(&self, expires_at_ms: u64) {
        self.base().into_iter().for_each(|base| base.note_expired_field(expires_at_ms));
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        self.table.stored_in(self.find(key), key, self.base)
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        let Some(slot) = self.table.known(self.find(key)) else {
            return self.base().map_or(Ok(()), |base| base.fetch(key, visit));
        };
        slot.stored().into_iter().for_each(visit);
        Ok(())
    }

    fn ranges(&self) -> Option<&dyn RangeView> {
        self.base().is_none_or(|base| base.ranges().is_some()).then_some(self)
    }
}

impl RangeView for Overlay<'_> {
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        // Merge the table's changed keys, sorted, into the walk of the base. A deleted key hides that of the base.
        let bounds = (range.start.clone(), range.end.clone());
        let mut changed: Vec<&Slot> = self.changed(space).filter(|slot| bounds.contains(&slot.key.name)).collect();
        changed.sort_unstable_by(|one, other| order.compare(&one.key.name, &other.key.name));
        let mut changed = changed.into_iter().peekable();
        let mut walk = Walk::On;
        if let Some(base) = self.base_ranges() {
            base.walk(space, range, order, &mut |name, stored| {
                let mut is_replaced = false;
                while walk == Walk::On
                    && let Some(slot) = changed.next_if(|slot| order.compare(&slot.key.name, name).is_le())
                {
                    is_replaced = slot.key.name == name;
                    walk = slot.stored().map_or(Walk::On, |stored| visit(&slot.key.name, stored));
                }
                if walk == Walk::On && !is_replaced {
                    walk = visit(name, stored);
                }
                walk
            })?;
        }
        while let (Walk::On, Some(slot)) = (walk, changed.next()) {
            walk = slot.stored().map_or(Walk::On, |stored| visit(&slot.key.name, stored));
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
        for slot in self.changed(space).take_while(|_| cursor == 0) {
            if let Some(stored) = slot.stored()
                && self.base().map_or(Ok(None), |base| base.stored(slot.key.as_key()))?.is_none()
            {
                visit(&slot.key.name, stored);
            }
        }
        let Some(base) = self.base_ranges() else { return Ok(0) };
        base.scan(space, cursor, limit, &mut |name, stored| {
            if let Some(stored) = self.table.known(self.find(Key::new(space, name))).map_or(Some(stored), Slot::stored)
            {
                visit(name, stored);
            }
        })
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        self.base_ranges().map_or(0, |base| base.random_cursor(seed))
    }

    fn count(&self, space: Space) -> Result<u64, Fault> {
        let added = self.table.changes_in(space).map_or(0, |changes| changes.added);
        Ok(self.base_ranges().map_or(Ok(0), |base| base.count(space))?.saturating_add_signed(added))
    }
}
