//! The write set: the uncommitted changes of a transaction, of the calls of a draft, or of a large call.
//!
//! It holds the latest change to each key, and turns those of one revision into the effects that the store commits. An
//! [`Overlay`] shows them on top of the state.

use crate::command::evaluation::view::{Stored, View, Walk};
use crate::command::evaluation::{Effect, Effects};
use crate::command::range::{Order, Range};
use crate::command::settings::{EvaluationSettings, Settings};
use crate::command::sizes::CHANGE_OVERHEAD;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space, ValueType, record_len};
use crate::position::Revision;
use crate::version::ClusterVersion;
use bytes::Bytes;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;

/// Returns whether a key has a version in the base.
pub(super) type IsInBase<'a> = dyn Fn(Key<'_>) -> Result<bool, Fault> + 'a;

/// The latest change to a key.
#[derive(Clone)]
struct Change {
    /// `None` deletes the key.
    put: Option<Put>,
    revision: Revision,
    /// Whether the key had a version before this revision, or `None` if only the base knows that.
    existed: Option<bool>,
}

#[derive(Clone)]
struct Put {
    value_type: ValueType,
    value: Bytes,
    expires_at_ms: u64,
}

fn effect_of(key: KeyBuf, put: Option<Put>) -> Effect {
    match put {
        Some(Put { value_type, value, expires_at_ms }) => Effect::Put { key, value_type, value, expires_at_ms },
        None => Effect::Delete { key },
    }
}

impl Change {
    fn shown(&self) -> Option<Stored<'_>> {
        let &Put { value_type, ref value, expires_at_ms } = self.put.as_ref()?;
        Some(Stored { value_type, value, revision: self.revision, expires_at_ms })
    }

    /// Returns the effect, unless the key was created and deleted again.
    fn into_effect(self, key: KeyBuf, is_in_base: &IsInBase<'_>) -> Result<Option<Effect>, Fault> {
        let is_change = self.put.is_some() || self.existed.map_or_else(|| is_in_base(key.as_key()), Ok)?;
        Ok(is_change.then(|| effect_of(key, self.put)))
    }

    fn value_len(&self) -> usize {
        self.put.as_ref().map_or(0, |put| put.value.len())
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

/// Uncommitted changes. The state below them, the *base*, need not stay locked between two commands.
#[derive(Default)]
pub(super) struct WriteSet {
    /// The revision of the last flush, which hides the base.
    flushed_at: Option<Revision>,
    spaces: BTreeMap<Space, Changes>,
    memory: usize,
    records_len: u64,
}

impl WriteSet {
    /// Returns whether a key has a version, or `None` if that depends on the base.
    pub(super) fn contains(&self, key: Key<'_>) -> Option<bool> {
        let change = self.spaces.get(&key.space).and_then(|changes| changes.by_name.get(key.name));
        change.map(|change| change.put.is_some()).or(self.flushed_at.map(|_| false))
    }

    /// Estimates the bytes that the changes of the latest revision take.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    /// Returns the bytes that the changes of the latest revision take in segments.
    pub(super) fn records_len(&self) -> u64 {
        self.records_len
    }

    /// Prepares for changes of a higher revision.
    pub(super) fn end_revision(&mut self) {
        self.memory = 0;
        self.records_len = 0;
    }

    /// Returns an overlay whose further changes have this revision.
    pub(super) fn over(self, base: &dyn View, revision: Revision) -> Overlay<'_> {
        Overlay { settings: base.settings(), base: self.flushed_at.is_none().then_some(base), revision, writes: self }
    }

    /// Returns the effects of the latest revision: one per key, in key order. A key that it has created and deleted
    /// again has none.
    pub(super) fn into_effects(self, revision: Revision, is_in_base: &IsInBase<'_>) -> Result<Effects, Fault> {
        let mut effects = Effects::from_iter((self.flushed_at == Some(revision)).then_some(Effect::Flush));
        effects.reserve_exact(self.spaces.values().map(|changes| changes.by_name.len()).sum());
        for (space, changes) in self.spaces {
            for (name, change) in changes.by_name.into_iter().filter(|(_, change)| change.revision == revision) {
                effects.extend(change.into_effect(KeyBuf::new(space, name), is_in_base)?);
            }
        }
        Ok(effects)
    }

    /// Like [`WriteSet::into_effects`], but keeps the changes for later revisions to see. `keys` are those that the
    /// latest revision has changed, in any order and with repetitions. It must not have flushed.
    pub(super) fn effects_on(&self, mut keys: Vec<KeyBuf>, is_in_base: &IsInBase<'_>) -> Result<Effects, Fault> {
        keys.sort_unstable();
        keys.dedup();
        let mut effects = Effects::with_capacity(keys.len());
        for key in keys {
            let change = self.spaces[&key.space].by_name[&key.name].clone();
            effects.extend(change.into_effect(key, is_in_base)?);
        }
        Ok(effects)
    }
}

/// A view of a write set on top of its base.
pub(super) struct Overlay<'a> {
    /// `None` is the empty state, which a flush leaves.
    base: Option<&'a dyn View>,
    settings: EvaluationSettings,
    revision: Revision,
    writes: WriteSet,
}

impl<'a> Overlay<'a> {
    pub(super) fn new(base: &'a dyn View, revision: Revision) -> Self {
        WriteSet::default().over(base, revision)
    }

    /// Returns an overlay on nothing, for commands on strings. One that succeeds on it does the same with any settings.
    pub(super) fn empty(revision: Revision) -> Self {
        let settings = Settings::at(ClusterVersion::OLDEST).for_evaluation();
        Overlay { base: None, settings, revision, writes: WriteSet::default() }
    }

    pub(super) fn into_writes(self) -> WriteSet {
        self.writes
    }

    pub(super) fn apply(&mut self, effects: Effects) -> Result<(), Fault> {
        effects.into_iter().try_for_each(|effect| self.apply_one(effect))
    }

    fn apply_one(&mut self, effect: Effect) -> Result<(), Fault> {
        let (KeyBuf { space, name }, put) = match effect {
            Effect::Put { key, value_type, value, expires_at_ms } => {
                (key, Some(Put { value_type, value, expires_at_ms }))
            }
            Effect::Delete { key } => (key, None),
            Effect::Flush => {
                self.base = None;
                self.writes = WriteSet { flushed_at: Some(self.revision), ..WriteSet::default() };
                return Ok(());
            }
        };
        // No command counts the other internal spaces.
        let is_counted = space.is_database() || space == Space::DELIVERIES;
        let changes = self.writes.spaces.entry(space).or_default();
        let entry = changes.by_name.entry(name);
        let existed = match (&entry, self.base) {
            (Entry::Occupied(earlier), _) => Some(earlier.get().put.is_some()),
            (Entry::Vacant(_), None) => Some(false),
            (Entry::Vacant(new), Some(base)) if is_counted => Some(base.contains(Key::new(space, new.key()))?),
            (Entry::Vacant(_), Some(_)) => None,
        };
        if is_counted {
            changes.added += i64::from(put.is_some()) - i64::from(existed == Some(true));
        }
        let mut change = Change { put, revision: self.revision, existed };
        match &entry {
            Entry::Occupied(earlier) if earlier.get().revision == self.revision => {
                change.existed = earlier.get().existed;
                self.writes.memory -= earlier.get().value_len();
                self.writes.records_len -= record_len(earlier.key().len(), earlier.get().value_len());
            }
            _ => self.writes.memory += CHANGE_OVERHEAD + entry.key().len(),
        }
        self.writes.memory += change.value_len();
        self.writes.records_len += record_len(entry.key().len(), change.value_len());
        entry.insert_entry(change);
        Ok(())
    }

    /// See [`WriteSet::into_effects`].
    pub(super) fn into_effects(self) -> Result<Effects, Fault> {
        self.writes.into_effects(self.revision, &|key| self.base.map_or(Ok(false), |base| base.contains(key)))
    }

    /// Returns the number of keys of a space that have been written or deleted.
    pub(super) fn changed_keys(&self, space: Space) -> u64 {
        self.changes(space).by_name.len() as u64
    }

    fn changes(&self, space: Space) -> &Changes {
        static NONE: Changes = Changes { by_name: BTreeMap::new(), added: 0 };
        self.writes.spaces.get(&space).unwrap_or(&NONE)
    }

    fn in_base(&self, key: Key<'_>) -> Result<Option<Stored<'a>>, Fault> {
        self.base.map_or(Ok(None), |base| base.stored(key))
    }
}

impl View for Overlay<'_> {
    fn settings(&self) -> EvaluationSettings {
        self.settings
    }

    fn note_expired(&self, key: Key<'_>) {
        if let Some(base) = self.base {
            base.note_expired(key);
        }
    }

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
