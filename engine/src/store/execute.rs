//! Command execution: lock the segments, evaluate the command, reserve space, apply the effects.
//!
//! A command on strings holds the locks of its segments throughout. One on resident trees changes them
//! [in place](super::in_place). Any other is evaluated without locks, and then applies its effects. Consecutive
//! transactions can also be executed [together](super::together).

use super::Store;
use super::snapshot::with_nodes;
use super::view::Locked;
use crate::command::{Action, Apply, Command, DatabaseCommand, KeyspaceCommand, Reply, evaluate_with_work};
use crate::command::{
    CommandError, Context, Effect, Effects, Head, MAX_WRITTEN_LEN, Message, Outcome, Plan, PlannedKey, PrivateTrees,
    Put, ReadTime, Size, Stored, StringCommand, View, evaluate, evaluate_locally, read_local,
};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, KeyHash, Space, ValueType, record_len};
use crate::position::{Instance, Revision};
use crate::segment::{Absent, Content, Installed, Kind};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A blind `SET` of up to this [size](Plan::size) is within all limits but that on its value.
const SHORT_PUT_LEN: usize = 1024;
/// The work of encoding and writing a record of a collection, apart from its bytes.
const WORK_PER_WRITTEN_RECORD: u64 = 768;
/// An estimate waits this long for a resident tree, and otherwise uses the stored head.
const SIZE_TIMEOUT: Duration = Duration::from_millis(1);

/// The revisions of some effects.
#[derive(Clone, Copy)]
pub(super) enum Revisions<'r> {
    /// They are those of one command.
    One(Revision),
    /// They are those of several transactions. A key may be deleted that only an earlier one of these has created.
    Each(&'r [Revision]),
}

impl Revisions<'_> {
    /// Returns the revision of an effect, and what it does if it deletes an absent key.
    #[inline]
    fn of(self, index: usize) -> (Revision, Absent) {
        match self {
            Revisions::One(revision) => (revision, Absent::Skip),
            Revisions::Each(revisions) => (revisions[index], Absent::Bury),
        }
    }
}

impl Store {
    /// Plans a command for this store.
    #[inline]
    pub fn plan(&self, command: Command) -> Plan {
        Plan::new(command, self.seed())
    }

    /// Plans a command and [executes](Store::execute_plan) it.
    ///
    /// # Errors
    /// Those of [`Store::execute_plan`].
    pub fn execute(&self, command: &Command, context: Context) -> Result<Reply, Fault> {
        self.execute_plan(&self.plan(command.clone()), context)
    }

    /// Executes a command atomically: if it returns a fault, the command had no effect, or it took effect on all keys
    /// but those whose records are corrupt.
    ///
    /// Commands that touch the same keys must be executed in revision order (E1); others may run concurrently. See
    /// [`Store::note_ahead`] for an exception.
    ///
    /// # Errors
    /// On a full disk, retry once space is available. After corruption or an IO error, the caller must not write to the
    /// engine again.
    #[inline]
    pub fn execute_plan(&self, plan: &Plan, context: Context) -> Result<Reply, Fault> {
        debug_assert!(plan.keys().take(1).all(|it| it.hash == self.hash(it.key)), "the plan has another seed");
        if let Action::String(StringCommand::Put(put)) = &plan.command().action
            && self.try_short_put(plan, put, context)?
        {
            return Ok(Reply::Written(context.revision));
        }
        self.execute_in_general(plan, context)
    }

    /// Writes the record of a plain `SET` without an evaluation, whose only effect it would be. Returns `false`, having
    /// done nothing, if an evaluation could have any other outcome.
    #[inline]
    fn try_short_put(&self, plan: &Plan, put: &Put, context: Context) -> Result<bool, Fault> {
        let Context { revision, now_ms, max_value_len } = context;
        let is_plain = plan.is_blind()
            && plan.size() <= SHORT_PUT_LEN.min(max_value_len)
            && plan.command().max_written.is_none()
            && self.check_served(plan).is_ok()
            && !self.evaluation_settings().notifications.are_on()
            && self.is_in_order(revision);
        let (true, Some(PlannedKey { key, hash, .. })) = (is_plain, plan.keys().next()) else { return Ok(false) };
        let Ok(Some(expires_at_ms)) = put.expiry.resolve(now_ms, None) else { return Ok(false) };
        if self.resident_trees.may_be_dirty(hash) {
            return Ok(false);
        }
        let mut guard = self.lock_segment_of(hash)?;
        guard.reserve(record_len(key.name.len(), put.value.len()))?;
        let content = Content { value: Some(&put.value), value_type: ValueType::String, revision, expires_at_ms };
        let result = guard.append(hash, key, &content, Absent::Skip);
        self.changes.record_name(key.space, &put.key, revision);
        result.map(|()| true)
    }

    fn execute_in_general(&self, plan: &Plan, context: Context) -> Result<Reply, Fault> {
        let command = plan.command();
        if let Err(error) = self.check_served(plan) {
            return Ok(Reply::Failed(error));
        }
        if let Action::Database(DatabaseCommand::Count) = command.action {
            return Ok(Reply::Integer(i64::try_from(self.key_count_in(command.database)).unwrap_or(i64::MAX)));
        }
        if command.action.is_on_settings() {
            return self.change_settings(&command.action, context);
        }
        if let Action::Apply(apply) = &command.action {
            return self.execute_large_call(apply, context);
        }
        let result = self.evaluate_and_apply(plan, context, evaluate_locally);
        if let (Action::Keyspace(KeyspaceCommand::Sweep { .. }), Ok(Reply::Integer(count))) = (&command.action, &result)
        {
            self.expired.fetch_add(count.unsigned_abs(), Ordering::Relaxed);
        }
        if matches!(result, Ok(Reply::Failed(CommandError::OutOfMemory(_)))) && !plan.is_read_only() {
            // An ordered write cannot be refused (E2), but it need not run beside other large ones.
            let _turn = self.large_write.lock();
            return self.evaluate_and_apply(plan, context, evaluate_with_work);
        }
        result
    }

    fn execute_large_call(&self, apply: &Apply, context: Context) -> Result<Reply, Fault> {
        if let Some(reply) = apply.refusal(context.max_value_len) {
            return Ok(reply);
        }
        self.write_back_under(&apply.effects)?;
        self.apply_unlocked(&apply.effects, context.revision)?;
        self.add_work(apply.work(), &apply.effects);
        self.publish(apply.messages.clone(), context.revision);
        Ok(Reply::Written(context.revision))
    }

    #[cold]
    fn change_settings(&self, action: &Action, context: Context) -> Result<Reply, Fault> {
        let settings = match self.settings().after(action, context, |database| self.key_count_in(database) > 0) {
            Ok(settings) => settings,
            Err(error) => return Ok(Reply::Failed(error)),
        };
        self.data.record_version(settings.version)?;
        self.set_settings(settings);
        Ok(Reply::Written(context.revision))
    }

    /// Tries the ways of evaluating a command that need no private trees: `in_place` on resident ones, and `locked` on
    /// the records of its keys. Returns `None` if neither fits.
    #[inline(always)]
    fn without_private_trees<T>(
        &self,
        plan: &Plan,
        in_place: impl Fn() -> Result<Option<T>, Fault>,
        locked: impl FnOnce() -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        if plan.reaches_nodes() {
            return in_place();
        }
        // A blind write must compare revisions, and replaces any tree anyway.
        let may_have_tree = self.may_have_dirty_tree(plan) && !plan.is_blind();
        if may_have_tree && let Some(result) = in_place()? {
            return Ok(Some(result));
        }
        match locked() {
            // It has found a chunked string.
            Err(Fault::Missing(_)) if may_have_tree => Ok(None),
            Err(Fault::Missing(_)) => in_place(),
            result => result.map(Some),
        }
    }

    #[inline]
    fn evaluate_and_apply(
        &self,
        plan: &Plan,
        context: Context,
        evaluate: impl Fn(&Plan, &dyn View, Context, Option<&mut PrivateTrees>) -> Result<(Outcome, u64), Fault>,
    ) -> Result<Reply, Fault> {
        let (in_place, locked) =
            (|| self.execute_in_place(plan, context), || self.execute_locked(plan, context, &evaluate));
        if let Some(reply) = self.without_private_trees(plan, in_place, locked)? {
            return Ok(reply);
        }
        let evaluated = self.with_trees(plan, |view, trees| evaluate(plan, view, context, Some(trees)))?;
        let ((Outcome { reply, effects, messages }, work), mut trees) =
            evaluated.expect("E1: no conflicting command runs at the same time");
        self.apply_unlocked(&effects, context.revision)?;
        self.count_work(plan, work, &effects);
        self.publish(messages, context.revision);
        // A transaction may have saved trees before it exceeded its reservation.
        if reply.is_failure() {
            return Ok(reply);
        }
        self.resident_trees.keep(&mut trees);
        self.resident_trees.keep_within_limit();
        Ok(reply)
    }

    /// Executes a command under the locks of its footprint. If it reads a node elsewhere, it has no effect and fails
    /// with [`Fault::Missing`].
    #[inline]
    fn execute_locked(
        &self,
        plan: &Plan,
        context: Context,
        evaluate: impl Fn(&Plan, &dyn View, Context, Option<&mut PrivateTrees>) -> Result<(Outcome, u64), Fault>,
    ) -> Result<Reply, Fault> {
        let locked = self.lock_for(plan)?;
        let (mut outcome, _) = evaluate(plan, &locked, context, None)?;
        if context.revision.instance().get() < self.ahead.load(Ordering::Relaxed) && plan.is_blind() {
            outcome.effects = without_older(outcome.effects, &locked, context.revision)?;
        }
        if outcome.effects.iter().any(|effect| matches!(effect, Effect::Put { key, .. } if key.space == Space::NODES)) {
            // It has written chunks, which belong to other segments.
            drop(locked);
            self.apply_unlocked(&outcome.effects, context.revision)?;
        } else if !outcome.effects.is_empty() {
            self.apply(locked, &outcome.effects, Revisions::One(context.revision))?;
        }
        if self.evaluation_settings().notifications.depend_on_old_records()
            && !self.is_in_order(context.revision)
            && plan.is_blind()
        {
            // Out of order, a blind write may see the wrong old record, so `expired` and `new` are unreliable.
            self.outbox.lock().record_gap(context.revision.instance());
        }
        self.publish(outcome.messages, context.revision);
        Ok(outcome.reply)
    }

    /// Like [`with_nodes`], with the command's clean resident trees as private ones. Also returns the trees that the
    /// last attempt leaves open.
    #[inline]
    fn with_trees<T>(
        &self,
        plan: &Plan,
        evaluate: impl Fn(&dyn View, &mut PrivateTrees) -> Result<T, Fault>,
    ) -> Result<Option<(T, PrivateTrees)>, Fault> {
        with_nodes(self, plan, |view| {
            let mut trees = self.resident_trees.take_clean(plan.keys().map(|it| (it.key, it.hash)));
            Ok((evaluate(view, &mut trees)?, trees))
        })
    }

    /// Passes the messages of a command that has taken effect to the outbox.
    #[inline]
    pub(super) fn publish(&self, messages: Vec<Message>, revision: Revision) {
        if !messages.is_empty() {
            self.outbox.lock().record(messages, revision);
        }
    }

    /// Returns whether the state is complete, and nothing from this revision's instance on has executed out of order.
    pub(super) fn is_in_order(&self, revision: Revision) -> bool {
        revision.instance().get() > self.ahead.load(Ordering::Relaxed) && !self.is_adopting()
    }

    /// Evaluates a command without any effect, to learn from [`Fault::Missing`] which records it needs.
    pub fn dry_run(&self, plan: &Plan, context: Context) -> Result<(), Fault> {
        with_nodes(self, plan, |view| evaluate(plan, view, context)).map(drop)
    }

    /// Evaluates a write on the current state without changing it, and returns the bytes of its records. Returns `None`
    /// if the state cannot be read or memory is short.
    pub fn measure_write(&self, plan: &Plan, now_ms: u64) -> Option<u64> {
        let max_value_len = self.data.format.shape.max_value_len as usize;
        let context = Context { revision: Instance::MAX.revision(0), now_ms, max_value_len };
        let (outcome, _) = with_nodes(self, plan, |view| evaluate_locally(plan, view, context, None)).ok()??;
        let is_complete = !matches!(outcome.reply, Reply::Failed(CommandError::OutOfMemory(_)));
        is_complete.then(|| outcome.effects.iter().map(Effect::record_len).sum())
    }

    /// Returns the units of [work](crate::command::MAX_WORK) of the commands on collections executed since the start.
    pub fn collection_work(&self) -> u64 {
        self.collection_work.load(Ordering::Relaxed)
    }

    /// Returns the number of expired keys removed since the start.
    pub fn expired_count(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    /// Plans a read-only command and [executes](Store::read_plan) it locally.
    ///
    /// # Errors
    /// Those of [`Store::read_plan`].
    pub fn read_local(&self, command: &Command, time: ReadTime) -> Result<Option<Reply>, Fault> {
        self.read_plan(&self.plan(command.clone()), time)
    }

    /// Estimates the units of [work](crate::command::MAX_WORK) of a read on the current state.
    #[inline]
    pub fn read_work(&self, plan: &Plan) -> u64 {
        plan.read_work(self.data.format.shape.max_value_len as usize, |key| self.size_of(key))
    }

    /// Executes a read-only command locally, outside the replicated log. Returns `None` if only the log can answer:
    /// an expiry is [uncertain](ReadTime::doubts), or writes to a collection keep overtaking the read.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    ///
    /// # Panics
    /// Panics if the command writes.
    pub fn read_plan(&self, plan: &Plan, time: ReadTime) -> Result<Option<Reply>, Fault> {
        if let Err(error) = self.check_served(plan) {
            return Ok(Some(Reply::Failed(error)));
        }
        let reply = self.read_served(plan, time)?;
        // The keys may have moved away and been deleted meanwhile.
        Ok(self.check_served(plan).map_or_else(|error| Some(Reply::Failed(error)), |()| reply))
    }

    #[inline(always)]
    fn read_served(&self, plan: &Plan, time: ReadTime) -> Result<Option<Reply>, Fault> {
        let max_value_len = self.data.format.shape.max_value_len as usize;
        let in_place = || Ok(self.read_in_place(plan, time)?.map(Some));
        let locked = || read_local(plan, &self.lock_for(plan)?, time, max_value_len, None);
        if let Some(reply) = self.without_private_trees(plan, in_place, locked)? {
            return Ok(reply);
        }
        let read = self.with_trees(plan, |view, trees| read_local(plan, view, time, max_value_len, Some(trees)))?;
        let Some((reply, mut trees)) = read else { return Ok(None) };
        self.resident_trees.keep(&mut trees);
        self.resident_trees.keep_within_limit();
        Ok(reply)
    }

    /// Announces that a command of `instance` is about to execute out of order. [Blind](Plan::is_blind) writes of
    /// earlier instances may then follow it on the same keys, and leave newer versions unchanged (Thomas' write rule).
    pub fn note_ahead(&self, instance: Instance) {
        self.ahead.fetch_max(instance.get(), Ordering::Relaxed);
    }

    /// Reads one key without copying, passing the version visible at `now_ms` to `f`.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    #[inline]
    pub fn read<T>(&self, key: Key<'_>, now_ms: u64, f: impl FnOnce(Option<Stored<'_>>) -> T) -> Result<T, Fault> {
        self.read_hashed(key, self.hash(key), now_ms, f)
    }

    /// Like [`Store::read`], for a key whose hash is known.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    #[inline]
    pub fn read_hashed<T>(
        &self,
        key: Key<'_>,
        hash: KeyHash,
        now_ms: u64,
        f: impl FnOnce(Option<Stored<'_>>) -> T,
    ) -> Result<T, Fault> {
        if key.space.is_database() && self.resident_trees.may_be_dirty(hash) {
            self.write_back_in(&self.resident_trees.lock(hash), hash, key)?;
        }
        let guard = self.lock_segment_of(hash)?;
        let stored = guard.installed().stored(hash, key)?;
        let visible = stored.filter(|stored| stored.is_visible_at(now_ms));
        if stored.is_some() && visible.is_none() {
            self.note_expired(key);
        }
        Ok(f(visible))
    }

    /// Returns whether a key has a version, even an expired one, without reading or verifying the value.
    pub(crate) fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        let hash = self.hash(key);
        Ok(self
            .lock_segment_of(hash)?
            .installed()
            .newest(hash, key)?
            .is_some_and(|record| record.head.kind == Kind::Put))
    }

    /// Returns the size of a key's value, even if it has expired, without reading a string's value. The size is 0 if
    /// the key is absent or its record is corrupt, and the maximum value length if the segment's lock is not available
    /// promptly.
    pub fn size_of(&self, key: Key<'_>) -> Size {
        let hash = self.hash(key);
        if self.resident_trees.may_be_dirty(hash)
            && let Some(stripe) = self.resident_trees.try_lock_for(hash, SIZE_TIMEOUT)
            && let Some(resident) = stripe.find(hash, key).filter(|resident| resident.is_dirty())
        {
            return resident.tree.borrow().with_head(|head| self.size_of_version(head));
        }
        let segment = &self.segments[hash.segment(self.place.segments).index()];
        let Ok(guard) = segment.lock_soon(&self.place) else { return Size::default() };
        let Some(guard) = guard else {
            let value_len = self.data.format.shape.max_value_len as usize;
            return Size { value_len, unseen_len: MAX_WRITTEN_LEN as u64, ..Size::default() };
        };
        let stored =
            guard.installed().newest(hash, key).ok().flatten().and_then(|record| match record.head.value_type {
                ValueType::String => record.stored_unverified(),
                _ => record.stored().ok()?,
            });
        stored.map_or_else(Size::default, |stored| self.size_of_version(stored))
    }

    fn size_of_version(&self, stored: Stored<'_>) -> Size {
        let is_chunked = stored.value_type == ValueType::ChunkedString;
        let size = Size { is_chunked, ..Size::of_string(stored.value_len()) };
        let Some(Head { tree, elements, data_len, .. }) = stored.collection() else { return size };
        let longest_leaf = tree.map_or(0, |tree| self.long_nodes.longest(tree)).into();
        Size { elements, data_len, longest_leaf, ..size }
    }

    /// Returns the revision of a key's newest version, even if it is expired or a tombstone. Returns `None` if there is
    /// no version or it cannot be read.
    pub fn revision_of(&self, key: Key<'_>) -> Option<Revision> {
        let hash = self.hash(key);
        if self.resident_trees.may_be_dirty(hash)
            && let Some(resident) = self.resident_trees.lock(hash).find(hash, key).filter(|it| it.is_dirty())
        {
            return resident.tree.borrow().revision();
        }
        self.lock_segment_of(hash).ok()?.revision(hash, key).ok()?
    }

    /// Applies a write set that was computed without locks. No dirty tree may depend on a record that it replaces.
    pub(super) fn apply_unlocked(&self, effects: &[Effect], revision: Revision) -> Result<(), Fault> {
        if effects.is_empty() {
            Ok(())
        } else {
            self.apply(self.lock_for_effects(effects)?, effects, Revisions::One(revision))
        }
    }

    /// Writes back the trees whose heads a write set replaces (W3).
    pub(super) fn write_back_under(&self, effects: &[Effect]) -> Result<(), Fault> {
        if self.resident_trees.dirty_len() == 0 {
            return Ok(());
        }
        for effect in effects {
            let Some(key) = effect.key().map(KeyBuf::as_key) else { return self.write_back_all() };
            let hash = key.space.is_database().then(|| self.hash(key));
            if let Some(hash) = hash.filter(|hash| self.resident_trees.may_be_dirty(*hash)) {
                self.write_back_in(&self.resident_trees.lock(hash), hash, key)?;
            }
        }
        Ok(())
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

/// Drops the puts whose key already has a newer version.
fn without_older(effects: Effects, locked: &Locked<'_>, revision: Revision) -> Result<Effects, Fault> {
    let mut left = Effects::new();
    for effect in effects {
        if let Effect::Put { key, .. } = &effect {
            let hash = locked.hash(key.as_key());
            if locked.guard(hash).revision(hash, key.as_key())? > Some(revision) {
                continue;
            }
        }
        left.push(effect);
    }
    Ok(left)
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
