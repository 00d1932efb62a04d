//! Executes the consecutive transactions of a script round together. They share one key table, so each key
//! is read once, and each record is encoded and written once.
//!
//! `execute_together` may execute only some of them, or none. The caller executes the rest one by one, with the same
//! outcome (T3). Drafts also use this file, to fill their key tables and to commit their write sets.

use super::Store;
use super::commit::Revisions;
use super::snapshot::view_of;
use crate::command::{Context, Effect, KeyTable, MAX_WRITE_SET_LEN, Plan, PlannedKey, WriteSet};
use crate::error::Fault;
use crate::key::{Key, KeyHash, ValueType};
use crate::position::{Instance, Revision};
use std::collections::BTreeMap;

/// A table copies values of up to this many bytes, which includes every head. Longer ones are read where they are.
const MAX_COPIED_LEN: u32 = 8 << 10;

/// Transactions that have been evaluated, but not committed.
struct Evaluated {
    write_set: WriteSet,
    table: KeyTable,
    count: usize,
}

impl Store {
    /// Executes a prefix of these consecutive commands of a batch: the transactions that can share a table. The first
    /// has this context. Returns their number, which may be 0. Each has committed.
    ///
    /// # Errors
    /// Those of [`Store::execute_plan`], for all of them together.
    pub fn execute_together<'p>(
        &self,
        plans: impl Iterator<Item = &'p Plan>,
        context: Context,
    ) -> Result<usize, Fault> {
        let Some(Evaluated { write_set, mut table, count }) = self.evaluate_together(plans, context) else {
            return Ok(0);
        };
        self.commit_together(&write_set)?;
        table.take_trees().for_each(|tree| self.resident_trees.add(tree));
        self.resident_trees.keep_within_limit();
        self.keep_table(table);
        Ok(count)
    }

    /// Returns `None` if a transaction fails. Any fault shows again when it is executed alone.
    fn evaluate_together<'p>(&self, plans: impl Iterator<Item = &'p Plan>, context: Context) -> Option<Evaluated> {
        // While a hand-off is being received, the state is incomplete.
        if self.is_adopting() {
            return None;
        }
        // A blind write is one that does not depend on the state. If recovery has executed later commands ahead of
        // it, it must compare revisions, so it executes alone.
        let is_in_order = self.is_in_order(context.revision);
        let plans = plans.take_while(|plan| {
            WriteSet::accepts(plan) && (is_in_order || !plan.is_blind()) && self.check_served(plan).is_ok()
        });
        let (mut table, mut write_set) = (self.empty_table(context.revision), WriteSet::default());
        let mut count = 0;
        for (plan, index) in plans.zip(context.revision.index()..=u16::MAX) {
            let context = Context { revision: context.revision.instance().revision(index), ..context };
            self.read_keys(&mut table, plan);
            if !write_set.evaluate(&mut table, plan, &view_of(self, plan), context).ok()? {
                return None;
            }
            count += 1;
            if table.memory() > MAX_WRITE_SET_LEN {
                break;
            }
        }
        let write_set = write_set.finish(&mut table, &|key| self.contains_even_dirty(key)).ok()?;
        Some(Evaluated { write_set, table, count })
    }

    /// Returns an empty table whose open transaction has this revision. It has the memory of an earlier one.
    pub(crate) fn empty_table(&self, revision: Revision) -> KeyTable {
        let mut table = self.spare_table.lock().take().unwrap_or_else(|| KeyTable::new(self.seed(), revision));
        table.reset(revision);
        table
    }

    /// Keeps the memory of a table for the next one.
    pub(crate) fn keep_table(&self, mut table: KeyTable) {
        table.reset(Revision::ZERO);
        *self.spare_table.lock() = Some(table);
    }

    /// Copies the keys of a command into a table that lacks them, and moves their clean resident trees there.
    /// Nothing may write to those keys while the table is in use.
    #[inline]
    pub(crate) fn read_keys(&self, table: &mut KeyTable, plan: &Plan) {
        for PlannedKey { key, hash, .. } in plan.keys() {
            if table.should_read(hash, key) {
                // A fault shows again if the command needs the key.
                let _ = self.read_key(table, hash, key);
            }
        }
    }

    fn read_key(&self, table: &mut KeyTable, hash: KeyHash, key: Key<'_>) -> Result<(), Fault> {
        if self.with_dirty_head(hash, key, |head| table.add_read(hash, key, Some(head)))?.is_some() {
            return Ok(());
        }
        let guard = self.lock_segment_of(hash)?;
        let stored = match guard.installed().live(hash, key)? {
            Some(record) if record.head.value_len > MAX_COPIED_LEN => return Ok(()),
            Some(record) => guard.installed().stored_of(&record)?,
            None => None,
        };
        table.add_read(hash, key, stored);
        let head_revision = stored.filter(|it| it.value_type != ValueType::String).map(|head| head.revision);
        drop(guard);
        if head_revision.is_some()
            && let Some(tree) = self.resident_trees.take_if_clean(hash, key)
            && tree.revision() == head_revision
        {
            table.add_tree(tree);
        }
        Ok(())
    }

    /// Removes from a table what the state has, now that it has executed the instance `executed`. The trees of those
    /// keys become resident again.
    pub(crate) fn release_executed(&self, table: &mut KeyTable, executed: Instance) {
        table.keep_after(executed, |tree| self.resident_trees.add(tree));
        self.resident_trees.keep_within_limit();
    }

    /// Commits the write set that a draft has computed for these transactions, instead of evaluating them. Returns
    /// `false`, having done nothing, if the state is not that of a log prefix.
    pub(crate) fn commit_drafted<'p>(
        &self,
        write_set: &WriteSet,
        plans: impl ExactSizeIterator<Item = &'p Plan>,
        context: Context,
    ) -> Result<bool, Fault> {
        if !self.is_in_order(context.revision) {
            return Ok(false);
        }
        let count = plans.len();
        if cfg!(debug_assertions)
            && let Some(evaluated) = self.evaluate_together(plans, context).filter(|it| it.count == count)
        {
            assert!(
                self.visible_changes(&evaluated.write_set) == self.visible_changes(write_set)
                    && evaluated.write_set.messages == write_set.messages,
                "L2: the transactions of a round have the outcome that they had on their draft"
            );
        }
        self.commit_together(write_set).map(|()| true)
    }

    /// Returns the effects of a write set, apart from the deletions of absent keys.
    fn visible_changes<'w>(&self, write_set: &'w WriteSet) -> BTreeMap<Option<Key<'w>>, (&'w Effect, Revision)> {
        let changes = write_set.effects.iter().zip(write_set.revisions.iter().copied());
        let is_visible = |effect: &Effect| match effect {
            Effect::Delete { key } => self.contains_even_dirty(key.as_key()).unwrap_or(false),
            Effect::Put { .. } | Effect::Flush => true,
        };
        let visible = changes.filter(|(effect, _)| is_visible(effect));
        visible.map(|change| (change.0.key().map(|key| key.as_key()), change)).collect()
    }

    fn commit_together(&self, WriteSet { effects, revisions, messages, work }: &WriteSet) -> Result<(), Fault> {
        self.commit(effects, Revisions::Each(revisions))?;
        self.add_work(*work, effects);
        messages.iter().for_each(|(revision, messages)| self.publish(messages.clone(), *revision));
        Ok(())
    }
}
