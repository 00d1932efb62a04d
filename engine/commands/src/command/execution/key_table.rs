//! The key table: the uncommitted state of a transaction, of the transactions of a batch, or of a draft.
//!
//! ```text
//! base --read once--> record --decode--> tree --commands change it in place--> dirty tree
//!                       |  ^--------------------------write back--------------------'
//!                       '--> effects
//! ```
//!
//! The *base* is the state below the table. A key's *version* is its record. A *slot* is the table's entry for one key,
//! with the key's latest version and its tree; it is not a hash slot. Each command makes an [`Attempt`] on those trees,
//! as a single command does on the store's, so one that fails leaves no trace. A command that cannot finish in place is
//! evaluated again, after its trees have been written back to the table's records.
//!
//! The base may also be an attempt, in which the store has lent its trees to a transaction. The table lends those on to
//! each command, and has no slots for them. If a command cannot finish in place then, the whole attempt ends.
//!
//! Commands belong to the *open* transaction, which is the latest. The table cannot undo a command that has succeeded.
//! To discard a transaction, drop the table.
//!
//! To *lend* a tree is to give an attempt a `Loan` of it, which restores the tree unless it is committed. A tree's
//! `held` is the bytes of its dirty records. A *part* is one command of a transaction.

mod overlay;

use super::attempt::{Attempt, Lender, MAX_LOANS, needs_private_trees};
use super::evaluate_part;
use crate::command::evaluation::budget::Budget;
use crate::command::evaluation::tree::{DirtyRecord, Loan, MAX_OPEN_WORK, PrivateTrees, Tree};
use crate::command::evaluation::view::{Stored, View};
use crate::command::evaluation::{Context, Effect, Effects, Outcome};
use crate::command::notification::Message;
use crate::command::plan::{PlannedKey, PlannedPart};
use crate::command::reply::Reply;
use crate::command::sizes::CHANGE_OVERHEAD;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, KeyHash, Space, ValueType, record_len};
use crate::position::{Instance, Revision};
use bytes::Bytes;
use hashbrown::HashTable;
use smallvec::SmallVec;
use std::cell::RefCell;

/// The most keys of a command whose trees are decoded before it is evaluated.
const MAX_DECODED: usize = 2;
/// A table that copies keys is that of a script round, and starts with this capacity.
const USUAL_SLOTS: usize = 200;
const MAX_KEPT_SLOTS: usize = 4096;
/// The table copies no more keys from its base once they take this many bytes.
const MAX_READ_LEN: usize = 4 << 20;

/// Returns whether a key has a version in the base.
pub(crate) type IsInBase<'a> = dyn Fn(Key<'_>) -> Result<bool, Fault> + 'a;

/// What the table knows about a key's version. The value is outdated while the key's tree is dirty.
#[derive(Clone)]
enum Version {
    /// Nothing: the base must be asked.
    InBase,
    Absent,
    Present {
        value_type: ValueType,
        value: Bytes,
        revision: Revision,
        expires_at_ms: u64,
    },
}

impl Version {
    fn of(stored: Option<Stored<'_>>) -> Version {
        let Some(Stored { value_type, value, revision, expires_at_ms }) = stored else { return Version::Absent };
        Version::Present { value_type, value: Bytes::copy_from_slice(value), revision, expires_at_ms }
    }

    fn value_len(&self) -> usize {
        if let Version::Present { value, .. } = self { value.len() } else { 0 }
    }

    fn is_present(&self) -> bool {
        matches!(self, Version::Present { .. })
    }

    fn into_effect(self, key: KeyBuf) -> Effect {
        match self {
            Version::Present { value_type, value, expires_at_ms, .. } => {
                Effect::Put { key, value_type, value, expires_at_ms }
            }
            Version::InBase | Version::Absent => Effect::Delete { key },
        }
    }
}

struct Slot {
    key: KeyBuf,
    hash: KeyHash,
    version: Version,
    /// The revision of the latest change, or `None` if the key has only been read.
    changed_at: Option<Revision>,
    /// Whether the key had a version when any of the transactions that changed it began. Known only for keys that are
    /// [counted](is_counted).
    has_existed: bool,
    tree: Option<RefCell<Box<Tree>>>,
}

impl Slot {
    /// Returns an estimate of the bytes of memory that its change takes.
    fn memory(&self) -> usize {
        CHANGE_OVERHEAD + self.key.name.len() + self.version.value_len()
    }

    fn record_len(&self) -> u64 {
        record_len(self.key.name.len(), self.version.value_len())
    }
}

/// Returns whether commands count the keys of a space. No command counts the other internal spaces.
fn is_counted(space: Space) -> bool {
    space.is_database() || space == Space::DELIVERIES
}

/// The changes to a space whose keys are counted.
struct SpaceChanges {
    space: Space,
    /// The numbers of the slots that have changed.
    slots: Vec<usize>,
    /// The net number of keys added. The base is counted only on request, because a transaction on individual keys
    /// cannot access the rest of it.
    added: i64,
}

/// The sizes of the changes of the open transaction, in bytes.
#[derive(Default)]
struct OpenSizes {
    memory: usize,
    records_len: u64,
    /// The records that its commands have changed in place, each as often as it was changed.
    in_place_len: u64,
}

/// What a command has done in a table.
pub(super) struct Applied {
    pub(super) reply: Reply,
    pub(super) messages: Vec<Message>,
    pub(super) has_changes: bool,
}

/// A table holds no disk space, and adds a command's effects after its loans have ended.
#[derive(Default)]
struct TableLender {
    has_changed_tree: bool,
}

impl Lender for TableLender {
    fn prepare(&mut self, _: &[Loan<'_>], _: &[Effect]) -> Result<(), Fault> {
        Ok(())
    }

    fn note_change(&mut self, _: usize) {
        self.has_changed_tree = true;
    }

    fn release(&mut self, _: usize, _: u64) -> Result<(), Fault> {
        Ok(())
    }
}

/// The keys that consecutive transactions use. The state below them, the *base*, need not stay locked between two
/// commands.
pub struct KeyTable {
    seed: u64,
    slots: Vec<Slot>,
    /// The numbers of the slots, by the hashes of their keys.
    index: HashTable<usize>,
    spaces: Vec<SpaceChanges>,
    /// The revision of the open transaction.
    revision: Revision,
    /// The revision of the transaction that directly follows the base.
    first_revision: Revision,
    /// The revision of the last flush, which hides the base.
    flushed_at: Option<Revision>,
    open: OpenSizes,
    /// The bytes of memory that the changed slots take, and that the copies from the base have taken.
    changed_len: usize,
    read_len: usize,
    /// The numbers of the slots whose trees may be dirty, and the bytes of the dirty records.
    dirty: Vec<usize>,
    dirty_len: u64,
    /// The work since the trees were last dropped. Dropping them at `MAX_OPEN_WORK` bounds their memory.
    work: u64,
}

/// Slots and trees.
impl KeyTable {
    /// Creates an empty table for keys that are hashed with `seed`. Its open transaction has this revision.
    pub fn new(seed: u64, revision: Revision) -> KeyTable {
        KeyTable {
            seed,
            slots: Vec::new(),
            index: HashTable::new(),
            spaces: Vec::new(),
            revision,
            first_revision: revision,
            flushed_at: None,
            open: OpenSizes::default(),
            changed_len: 0,
            read_len: 0,
            dirty: Vec::new(),
            dirty_len: 0,
            work: 0,
        }
    }

    /// Empties the table for transactions from this revision on. It keeps its memory, unless that is unusually much.
    pub fn reset(&mut self, revision: Revision) {
        let KeyTable { mut slots, mut index, .. } = std::mem::replace(self, KeyTable::new(self.seed, revision));
        if slots.capacity() <= MAX_KEPT_SLOTS {
            slots.clear();
            index.clear();
            (self.slots, self.index) = (slots, index);
        }
    }

    #[inline]
    fn find(&self, hash: KeyHash, key: Key<'_>) -> Option<usize> {
        self.index.find(hash.get(), |at| self.slots[*at].key.as_key() == key).copied()
    }

    fn add(&mut self, slot: Slot) -> usize {
        let KeyTable { slots, index, .. } = self;
        index.insert_unique(slot.hash.get(), slots.len(), |at| slots[*at].hash.get());
        slots.push(slot);
        slots.len() - 1
    }

    fn add_unchanged(&mut self, hash: KeyHash, key: KeyBuf, version: Version) -> usize {
        self.add(Slot { key, hash, version, changed_at: None, has_existed: false, tree: None })
    }

    /// Returns the number of a key's slot. If it has none, adds one.
    #[inline]
    fn slot_for(&mut self, key: Key<'_>) -> usize {
        let hash = KeyHash::of(key, self.seed);
        let version = if self.is_flushed() { Version::Absent } else { Version::InBase };
        self.find(hash, key).unwrap_or_else(|| self.add_unchanged(hash, key.to_buf(), version))
    }

    /// Returns whether the table would keep a [copy](KeyTable::add_read) of a key's version.
    #[inline]
    pub fn should_read(&self, hash: KeyHash, key: Key<'_>) -> bool {
        self.find(hash, key).is_none() && self.read_len < MAX_READ_LEN && !self.is_flushed()
    }

    /// Copies the version that a key has in the base. The key must have no slot.
    pub fn add_read(&mut self, hash: KeyHash, key: Key<'_>, stored: Option<Stored<'_>>) {
        if self.slots.capacity() == 0 {
            self.slots.reserve(USUAL_SLOTS);
            self.index = HashTable::with_capacity(USUAL_SLOTS);
        }
        let at = self.add_unchanged(hash, key.to_buf(), Version::of(stored));
        self.read_len += self.slots[at].memory();
    }

    /// Adds a clean tree, which must be the current version of its key.
    pub fn add_tree(&mut self, tree: Box<Tree>) {
        let at = self.slot_for(tree.owner().as_key());
        self.slots[at].tree = Some(RefCell::new(tree));
    }

    /// Removes all trees, which must have been written back.
    pub fn take_trees(&mut self) -> impl Iterator<Item = Box<Tree>> {
        assert!(self.dirty.is_empty(), "the trees are written back first");
        self.slots.iter_mut().filter_map(|slot| slot.tree.take()).map(RefCell::into_inner)
    }

    /// Returns whether a key has a version, or `None` if that depends on the base.
    pub fn contains(&self, key: Key<'_>) -> Option<bool> {
        match self.find(KeyHash::of(key, self.seed), key).map(|at| &self.slots[at].version) {
            None | Some(Version::InBase) => self.is_flushed().then_some(false),
            Some(version) => Some(version.is_present()),
        }
    }

    /// Returns whether a flush hides the base.
    pub(crate) fn is_flushed(&self) -> bool {
        self.flushed_at.is_some()
    }

    /// Returns whether the open transaction has flushed, and has changed no key of a database since.
    pub(super) fn has_just_flushed(&self) -> bool {
        self.flushed_at == Some(self.revision) && self.spaces.iter().all(|changes| !changes.space.is_database())
    }

    /// Returns the number of keys of a space that have been written or deleted.
    pub(super) fn changed_keys(&mut self, space: Space) -> u64 {
        self.write_back_all();
        self.changes_in(space).map_or(0, |changes| changes.slots.len() as u64)
    }

    fn changes_in(&self, space: Space) -> Option<&SpaceChanges> {
        self.spaces.iter().find(|changes| changes.space == space)
    }

    /// Returns an estimate of the bytes that the changes of all transactions take.
    pub fn memory(&self) -> usize {
        self.changed_len + self.dirty_len as usize
    }

    /// Returns an estimate of the bytes that the changes of the open transaction take.
    pub(super) fn open_memory(&self) -> usize {
        self.open.memory + self.open.in_place_len.min(self.dirty_len) as usize
    }

    /// Returns an upper bound on the bytes that the changes of the open transaction take in segments.
    pub(super) fn open_records_len(&self) -> u64 {
        self.open.records_len + self.open.in_place_len.min(self.dirty_len)
    }

    /// Closes the open transaction, and opens one with a higher revision.
    pub(crate) fn begin_transaction(&mut self, revision: Revision) {
        self.revision = revision;
        self.open = OpenSizes::default();
    }
}

/// Evaluating commands.
impl KeyTable {
    /// Evaluates a command on `base` and all earlier changes, and adds its own. After a fault, the table is unusable
    /// for writes.
    pub(super) fn evaluate(
        &mut self,
        part: PlannedPart<'_>,
        base: &dyn View,
        context: Context,
        budget: &mut Budget,
    ) -> Result<Applied, Fault> {
        let earlier_work = budget.all_work();
        let applied = match self.evaluate_in_place(part, base, context, budget)? {
            Some(applied) => applied,
            None if part.keys().any(|it| base.loan(it.key).is_some()) => return Err(Fault::Missing(Vec::new())),
            None => self.evaluate_on_records(part.keys(), part.names_all_keys(), base, |view, trees| {
                evaluate_part(part.command, view, context, budget, Some(trees))
            })?,
        };
        self.work += budget.all_work() - earlier_work;
        if self.work > MAX_OPEN_WORK {
            self.work = 0;
            self.write_back_all();
            self.take_trees().for_each(drop);
        }
        Ok(applied)
    }

    /// Tries to evaluate a command on the trees of its keys. Returns `None`, without any change, if they have none, or
    /// if the command needs private ones.
    #[inline]
    fn evaluate_in_place(
        &mut self,
        part: PlannedPart<'_>,
        base: &dyn View,
        context: Context,
        budget: &mut Budget,
    ) -> Result<Option<Applied>, Fault> {
        if !part.names_all_keys() || part.key_count() > MAX_LOANS {
            return Ok(None);
        }
        // The number of each slot whose tree is lent, and the bytes of that tree's dirty records before the command.
        let mut lent = SmallVec::<(usize, u64), 2>::new();
        let mut borrowed = SmallVec::<&Loan<'_>, 2>::new();
        for PlannedKey { key, hash, .. } in part.keys() {
            if let Some(loan) = base.loan(key) {
                borrowed.extend(borrowed.iter().all(|other| other.key() != key).then_some(loan));
                continue;
            }
            let mut found = self.find(hash, key);
            if part.reaches_nodes() && part.key_count() <= MAX_DECODED {
                found = self.decode_tree(found, key, base, context.revision);
            }
            if let Some(at) = found.filter(|at| lent.iter().all(|(other, _)| other != at))
                && let Some(tree) = &self.slots[at].tree
            {
                lent.push((at, tree.borrow().held()));
            }
        }
        if lent.is_empty() && borrowed.is_empty() {
            return Ok(None);
        }
        let (before, mut private) = (budget.clone(), PrivateTrees::default());
        let Some((outcome, has_changed_tree)) = self.lend(&lent, &borrowed, base, |view| {
            budget.briefly(|budget| evaluate_part(part.command, view, context, budget, Some(&mut private)))
        })?
        else {
            *budget = before;
            return Ok(None);
        };
        for &(at, held_before) in &lent {
            let held = self.slots[at].tree.as_mut().map_or(0, |tree| tree.get_mut().held());
            self.dirty_len = self.dirty_len + held - held_before;
            if held_before == 0 && held > 0 {
                self.dirty.push(at);
            }
        }
        if has_changed_tree {
            self.open.in_place_len += budget.records_len() - before.records_len();
        }
        let applied = self.apply(outcome, &lent, private, base)?;
        Ok(Some(Applied { has_changes: applied.has_changes || has_changed_tree, ..applied }))
    }

    /// Gives a key a tree, if it has none and holds a collection. Returns its slot, which was `found` before. Any fault
    /// shows again when the command reads the key.
    #[inline]
    fn decode_tree(&mut self, found: Option<usize>, key: Key<'_>, base: &dyn View, now: Revision) -> Option<usize> {
        if found.is_some_and(|at| self.slots[at].tree.is_some()) {
            return found;
        }
        let stored = self.stored_in(found, key, base).ok().flatten().filter(|it| it.value_type != ValueType::String);
        let Some(tree) = stored.and_then(|stored| Tree::decode(key, stored, now).ok()) else { return found };
        let at = found.unwrap_or_else(|| self.slot_for(key));
        self.slots[at].tree = Some(RefCell::new(tree));
        Some(at)
    }

    /// Lends the trees of these slots, and those that are `borrowed` from the base, to `evaluate`. If its outcome can
    /// take effect in place, commits the loans, and returns it and whether any tree has changed.
    #[inline]
    fn lend<'a>(
        &'a self,
        lent: &[(usize, u64)],
        borrowed: &[&'a Loan<'a>],
        base: &dyn View,
        evaluate: impl FnOnce(&dyn View) -> Result<Outcome, Fault>,
    ) -> Result<Option<(Outcome, bool)>, Fault> {
        let mut loans = SmallVec::<Loan<'_>, 2>::new();
        for Slot { key, tree, .. } in lent.iter().map(|(at, _)| &self.slots[*at]) {
            loans.push(Loan::new(key.as_key(), tree.as_ref().expect("a lent slot has a tree")));
        }
        loans.extend(borrowed.iter().map(|loan| loan.lend_on()));
        let (attempt, mut lender) = (Attempt { loans: &loans, records: &self.over(base) }, TableLender::default());
        let mut outcome = match evaluate(&attempt) {
            ref result if needs_private_trees(result) => return Ok(None),
            result => result?,
        };
        if !attempt.commit(&mut lender, &mut outcome, self.revision)? {
            return Ok(None);
        }
        Ok(Some((outcome, lender.has_changed_tree)))
    }

    /// Evaluates a command with private trees, after writing back those of its `keys`. Unless it `names_all_keys`, all
    /// trees are written back.
    pub(super) fn evaluate_on_records<'k>(
        &mut self,
        keys: impl Iterator<Item = PlannedKey<'k>>,
        names_all_keys: bool,
        base: &dyn View,
        evaluate: impl FnOnce(&dyn View, &mut PrivateTrees) -> Result<Outcome, Fault>,
    ) -> Result<Applied, Fault> {
        let mut private = PrivateTrees::default();
        if names_all_keys {
            for PlannedKey { key, hash, .. } in keys {
                if let Some(at) = self.find(hash, key).filter(|at| self.slots[*at].tree.is_some()) {
                    self.write_back(at);
                    self.slots[at].tree.take().into_iter().for_each(|tree| private.keep(tree.into_inner()));
                }
            }
        } else {
            self.write_back_all();
        }
        let outcome = evaluate(&self.over(base), &mut private)?;
        self.apply(outcome, &[], private, base)
    }

    /// Adds the effects of a command, and the trees that it has left open. An effect drops the tree of its key, unless
    /// that is `lent`, and so has followed the effect.
    #[inline]
    fn apply(
        &mut self,
        Outcome { reply, effects, messages }: Outcome,
        lent: &[(usize, u64)],
        mut private: PrivateTrees,
        base: &dyn View,
    ) -> Result<Applied, Fault> {
        let has_changes = !effects.is_empty();
        for effect in effects {
            if let Some(at) = self.apply_effect(effect, base)?
                && lent.iter().all(|(other, _)| *other != at)
            {
                self.slots[at].tree = None;
            }
        }
        while let Some(tree) = private.pop() {
            self.add_tree(tree);
        }
        Ok(Applied { reply, messages, has_changes })
    }

    /// Adds an effect of the open transaction. Returns the slot of its key, unless it is a flush.
    pub(super) fn apply_effect(&mut self, effect: Effect, base: &dyn View) -> Result<Option<usize>, Fault> {
        let revision = self.revision;
        let (key, version) = match effect {
            Effect::Put { key, value_type, mut value, expires_at_ms } => {
                // A short argument may share a much longer buffer, which would stay in memory without being counted.
                if value_type == ValueType::String && key.space.is_database() && value.len() <= CHANGE_OVERHEAD {
                    value = Bytes::copy_from_slice(&value);
                }
                (key, Version::Present { value_type, value, revision, expires_at_ms })
            }
            Effect::Delete { key } => (key, Version::Absent),
            Effect::Flush => {
                *self = KeyTable { flushed_at: Some(revision), ..KeyTable::new(self.seed, revision) };
                return Ok(None);
            }
        };
        let at = self.slot_for(key.as_key());
        let was_present = match &self.slots[at].version {
            Version::InBase => is_counted(key.space) && base.contains(key.as_key())?,
            known => known.is_present(),
        };
        self.change(at, version, revision, was_present);
        Ok(Some(at))
    }

    /// Replaces the version in a slot, and updates all totals.
    fn change(&mut self, at: usize, version: Version, revision: Revision, was_present: bool) {
        let slot = &mut self.slots[at];
        if is_counted(slot.key.space) {
            let space = slot.key.space;
            let position = self.spaces.iter().position(|changes| changes.space == space).unwrap_or_else(|| {
                self.spaces.push(SpaceChanges { space, slots: Vec::new(), added: 0 });
                self.spaces.len() - 1
            });
            let changes = &mut self.spaces[position];
            changes.added += i64::from(version.is_present()) - i64::from(was_present);
            if slot.changed_at.is_none() {
                changes.slots.push(at);
            }
        }
        // Only a transaction's first change to the key shows whether that existed when it began.
        slot.has_existed |= was_present && slot.changed_at != Some(revision);
        if slot.changed_at.is_some() {
            self.changed_len -= slot.memory();
        }
        // Only changes of the open transaction count in `open`. A write-back may bring those of an earlier one.
        if slot.changed_at == Some(self.revision) {
            self.open.memory -= slot.memory();
            self.open.records_len -= slot.record_len();
        }
        (slot.version, slot.changed_at) = (version, Some(revision));
        self.changed_len += slot.memory();
        if revision == self.revision {
            self.open.memory += slot.memory();
            self.open.records_len += slot.record_len();
        }
    }

    /// Encodes the dirty records of a slot's tree. Each keeps the revision of the transaction that has changed it last.
    fn write_back(&mut self, at: usize) {
        let Some(mut tree) = self.slots[at].tree.take() else { return };
        self.dirty_len -= tree.get_mut().held();
        let written = tree.get_mut().write_back(u64::MAX, &mut |record| {
            let DirtyRecord { key, value, value_type, revision, expires_at_ms, .. } = record;
            let version = Version::of(value.map(|value| Stored { value_type, value, revision, expires_at_ms }));
            let at = self.slot_for(key);
            // Only heads are counted, and a dirty tree has had one since it was created (W1).
            self.change(at, version, revision, true);
            Ok(())
        });
        written.expect("writing to a table cannot fail");
        self.slots[at].tree = Some(tree);
    }

    /// Makes the records of all keys current.
    pub(crate) fn write_back_all(&mut self) {
        while let Some(at) = self.dirty.pop() {
            self.write_back(at);
        }
    }
}

/// Turning changes into effects.
impl KeyTable {
    /// Returns whether the change in a slot is an effect. A key that one transaction has created and deleted again has
    /// none. After two, it needs a tombstone, because another replica may have executed only the first.
    fn is_effect(&self, slot: &Slot, is_in_base: &IsInBase<'_>) -> Result<bool, Fault> {
        Ok(match slot.version {
            Version::Present { .. } => true,
            _ if is_counted(slot.key.space) => slot.has_existed,
            // For other spaces, only the base can tell, and only for the first transaction above it.
            _ if slot.changed_at != Some(self.first_revision) => true,
            _ => !self.is_flushed() && is_in_base(slot.key.as_key())?,
        })
    }

    /// Returns the effects of the open transaction: one per key, in key order. No tree may be dirty.
    pub(super) fn into_effects(mut self, is_in_base: &IsInBase<'_>) -> Result<Effects, Fault> {
        assert!(self.dirty.is_empty(), "the trees are written back first");
        let own = std::mem::take(&mut self.slots).into_iter().filter(|slot| slot.changed_at == Some(self.revision));
        let effect_of = |slot: Slot| match self.is_effect(&slot, is_in_base) {
            Ok(is_effect) => is_effect.then(|| Ok(slot.version.into_effect(slot.key))),
            Err(fault) => Some(Err(fault)),
        };
        let mut effects: Vec<Effect> = own.filter_map(effect_of).collect::<Result<_, _>>()?;
        effects.extend((self.flushed_at == Some(self.revision)).then_some(Effect::Flush));
        effects.sort_unstable_by(|one, other| one.key().cmp(&other.key()));
        effects.shrink_to_fit();
        Ok(effects.into())
    }

    /// Returns the latest effect on each key that the open transaction's batch has changed, and the revision of each.
    /// The table must not be flushed.
    pub(crate) fn effects_of_batch(
        &mut self,
        is_in_base: &IsInBase<'_>,
    ) -> Result<(Vec<Effect>, Vec<Revision>), Fault> {
        self.write_back_all();
        let (mut effects, mut revisions) = (Vec::new(), Vec::new());
        for slot in &self.slots {
            if let Some(revision) = slot.changed_at.filter(|it| it.instance() == self.revision.instance())
                && self.is_effect(slot, is_in_base)?
            {
                effects.push(slot.version.clone().into_effect(slot.key.clone()));
                revisions.push(revision);
            }
        }
        Ok((effects, revisions))
    }

    /// Removes all slots but those with changes after the instance `executed`, which the base has reached. Passes their
    /// trees to `release`. The table can then no longer count or list the keys of a space.
    pub fn keep_after(&mut self, executed: Instance, mut release: impl FnMut(Box<Tree>)) {
        assert!(self.dirty.is_empty(), "the trees are written back first");
        let is_outdated = |slot: &mut Slot| slot.changed_at.is_none_or(|revision| revision.instance() <= executed);
        self.slots.extract_if(.., is_outdated).filter_map(|slot| slot.tree).for_each(|tree| release(tree.into_inner()));
        let KeyTable { slots, index, .. } = self;
        index.clear();
        for (at, slot) in slots.iter().enumerate() {
            index.insert_unique(slot.hash.get(), at, |at| slots[*at].hash.get());
        }
        self.changed_len = self.slots.iter().map(Slot::memory).sum();
        self.read_len = 0;
        self.spaces.clear();
    }
}
