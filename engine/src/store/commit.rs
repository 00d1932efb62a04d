//! Writes effects to the segments: all of a write set, or none. An *effect* puts or deletes one record, or empties all
//! segments (a flush). A write set is a list of effects.
//!
//! `commit` first writes back the dirty trees that the effects replace, which locks their *stripes* (parts of the table
//! of resident trees). It then locks the segments, and `apply` reserves the space and appends the records. A dirty tree
//! that the effects only change [follows](super::dirty_copies) them instead.
//! `count_work` adds up the work on collections, as an estimate of what a replay would take.

use super::Store;
use super::dirty_copies::continues;
use super::view::Locked;
use crate::command::{Effect, Plan};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, KeyHash};
use crate::position::Revision;
use crate::segment::{Absent, Content, Installed};
use std::sync::atomic::Ordering;

/// The work of encoding and writing a record of a collection, apart from its bytes.
const WORK_PER_WRITTEN_RECORD: u64 = 768;

/// The revisions of some effects.
#[derive(Clone, Copy)]
pub(super) enum Revisions<'r> {
    /// They are those of one command.
    One(Revision),
    /// They are those of several transactions. A key may be deleted that only an earlier one of these has created, so
    /// deleting an absent key still writes a tombstone (`Absent::Bury`).
    Each(&'r [Revision]),
}

impl Revisions<'_> {
    /// Returns the revision of an effect, and what it does if it deletes an absent key.
    #[inline]
    pub(super) fn of(self, index: usize) -> (Revision, Absent) {
        match self {
            Revisions::One(revision) => (revision, Absent::Skip),
            Revisions::Each(revisions) => (revisions[index], Absent::Bury),
        }
    }
}

impl Store {
    /// Commits a write set that was computed without locks: on private trees, on a key table, or by the leader. No stripe
    /// may be locked.
    pub(super) fn commit(&self, effects: &[Effect], revisions: Revisions<'_>) -> Result<(), Fault> {
        let continued = self.write_back_under(effects, revisions)?;
        let stripes = self.resident_trees.lock_each(continued.iter().map(|(hash, ..)| *hash));
        self.lock_and_apply(effects, revisions)?;
        for (hash, key, index) in continued {
            let stripe = stripes.iter().find(|stripe| stripe.covers(hash)).expect("the key's stripe is locked");
            // The tree may have been written back, and evicted, since.
            if let Some(resident) = stripe.find(hash, key).filter(|resident| resident.is_dirty()) {
                self.follow(stripe, resident, (effects, revisions), index)?;
            }
        }
        Ok(())
    }

    /// Locks the segments of some effects, and applies those. No dirty tree may depend on a record that they replace.
    pub(super) fn lock_and_apply(&self, effects: &[Effect], revisions: Revisions<'_>) -> Result<(), Fault> {
        if effects.is_empty() { Ok(()) } else { self.apply(self.lock_for_effects(effects)?, effects, revisions) }
    }

    /// Writes back the trees whose heads a write set replaces (W3). Returns the keys of the dirty ones that it
    /// continues, each with the index of its effect.
    fn write_back_under<'e>(
        &self,
        effects: &'e [Effect],
        revisions: Revisions<'_>,
    ) -> Result<Vec<(KeyHash, Key<'e>, usize)>, Fault> {
        let mut continued = Vec::new();
        if self.resident_trees.dirty_len() == 0 {
            return Ok(continued);
        }
        for (index, effect) in effects.iter().enumerate() {
            let Some(key) = effect.key().map(KeyBuf::as_key) else { return self.write_back_all().map(|()| Vec::new()) };
            let hash = key.space.is_database().then(|| self.hash(key));
            if let Some(hash) = hash.filter(|hash| self.resident_trees.may_be_dirty(*hash)) {
                let stripe = self.resident_trees.lock(hash);
                match stripe.find(hash, key).filter(|resident| resident.is_dirty()) {
                    Some(resident) if continues(resident, effect, revisions, index) => {
                        continued.push((hash, key, index))
                    }
                    _ => self.write_back_in(&stripe, hash, key)?,
                }
            }
        }
        Ok(continued)
    }

    /// Counts what a replay of a command on collections would take: its work, and that of writing its effects.
    #[inline]
    pub(super) fn count_work(&self, plan: &Plan, work: u64, effects: &[Effect]) {
        if plan.reaches_nodes() {
            self.add_work(work, effects);
        }
    }

    #[inline]
    pub(super) fn add_work(&self, work: u64, effects: &[Effect]) {
        let writing: u64 = effects.iter().map(|effect| WORK_PER_WRITTEN_RECORD + effect.record_len() / 2).sum();
        self.collection_work.fetch_add(work + writing, Ordering::Relaxed);
    }

    /// Applies all effects or none, and releases the locks.
    pub(super) fn apply(
        &self,
        mut locked: Locked<'_>,
        effects: &[Effect],
        revisions: Revisions<'_>,
    ) -> Result<(), Fault> {
        // Apart from corruption, reserving space is the only step that can fail, so do it before changing anything.
        match effects {
            [Effect::Flush, after @ ..] => {
                let room = space_for(&locked, after);
                self.flush(&mut locked, &room)?;
                self.note_state_replaced(revisions.of(0).0.instance());
            }
            [one @ (Effect::Put { key, .. } | Effect::Delete { key })] => {
                let hash = locked.hash(key.as_key());
                locked.guard_mut(hash).reserve(one.record_len())?;
            }
            many => {
                let sums = space_for(&locked, many);
                for (guard, sum) in locked.guards.iter_mut().zip(sums).filter(|(_, sum)| *sum > 0) {
                    guard.reserve(sum)?;
                }
            }
        }
        let mut result = Ok(());
        for (index, effect) in effects.iter().enumerate() {
            let (revision, absent) = revisions.of(index);
            // A hint for cost estimates: which trees have long nodes.
            self.long_nodes.record(effect);
            let (key, content) = match effect {
                Effect::Put { key, value_type, value, expires_at_ms } => (
                    key,
                    Content { value: Some(value), value_type: *value_type, revision, expires_at_ms: *expires_at_ms },
                ),
                Effect::Delete { key } => (key, Content::tombstone(revision)),
                Effect::Flush => continue,
            };
            let hash = locked.hash(key.as_key());
            // A key that cannot be written cannot be read either, so going on shows no reader a part of the command.
            if let Err(fault) = locked.guard_mut(hash).append(hash, key.as_key(), &content, absent) {
                result = result.and(Err(fault));
            }
            // Tell the readers of the change feed, such as those that wait for the key.
            self.changes.record(key, revision);
        }
        drop(locked);
        if matches!(effects, [Effect::Flush, ..]) {
            self.resident_trees.evict_clean();
        }
        result
    }

    /// Empties every segment by switching it to a new generation, whose file is created by the first write.
    fn flush(&self, locked: &mut Locked<'_>, space_for_rest: &[u64]) -> Result<(), Fault> {
        let no_cut = self.layout.lock();
        let generation = self.generations().allocate()?;
        let mut new: Vec<Installed> = Vec::with_capacity(locked.guards.len());
        for (guard, &len) in locked.guards.iter().zip(space_for_rest) {
            let mut installed = Installed::empty(&self.place, guard.id(), generation);
            // Reserve space for the rest of the transaction, which must not fail either.
            let room = if len > 0 { installed.reserve(len) } else { Ok(()) };
            new.push(installed);
            if let Err(fault) = room {
                // Do not leave the files of a failed flush on an already full disk.
                for begun in &new {
                    let path = self.place.segment_path(begun.id(), begun.generation());
                    crate::files::remove_incrementally(self.data.disk(), &path)?;
                }
                return Err(fault);
            }
        }
        let (mut replaced, mut unreferenced) = (Vec::with_capacity(locked.guards.len()), Vec::new());
        for (guard, new) in locked.guards.iter_mut().zip(new) {
            let (old, length) = (guard.installed().generation(), guard.installed().length());
            let is_pinned = self.pins.need(guard.id().index(), old);
            // A file that a cut may include waits for the next checkpoint. Any other can be removed at once. `frozen`
            // is the file's length at the latest cut.
            let is_referenced = guard.frozen() > 0 && self.layout.may_be_referenced(old);
            replaced.push(guard.replace(new, is_pinned));
            let (file, image) = (self.place.segment_path(guard.id(), old), self.place.image_path(guard.id(), old));
            if is_referenced {
                self.layout.add_garbage(file, length, image);
            } else if length > 0 {
                unreferenced.extend([file, image]);
            }
        }
        drop(no_cut);
        // Unmap the old files first: a mapped file is not removed incrementally.
        drop(replaced);
        self.layout.add_flushed(unreferenced);
        Ok(())
    }
}

/// Returns the total bytes that `effects` append to each locked segment. Reservations do not add up, so each segment
/// must reserve its total in one call.
fn space_for(locked: &Locked<'_>, effects: &[Effect]) -> Vec<u64> {
    let mut sums = vec![0_u64; locked.guards.len()];
    for effect in effects {
        let (Effect::Put { key, .. } | Effect::Delete { key }) = effect else { continue };
        let id = locked.guard(locked.hash(key.as_key())).id();
        if let Ok(position) = locked.guards.binary_search_by_key(&id, |guard| guard.id()) {
            sums[position] += effect.record_len();
        }
    }
    sums
}
