//! Command execution: lock the segments, evaluate the command, reserve space, apply the effects.
//!
//! A command on strings holds the locks of its segments throughout. Any other is evaluated without locks, or has been
//! [prepared](Prepared) by a draft, and then [commits](Store::commit) its write set.

use super::Store;
use super::snapshot::{view_of, with_nodes};
use super::view::Locked;
use crate::command::{
    Access, Action, Command, DatabaseCommand, Footprint, Keys, KeyspaceCommand, Reply, evaluate_with_work,
};
use crate::command::{
    Added, CommandError, Context, Effect, Effects, Head, MAX_WRITTEN_LEN, Message, OpenTrees, Outcome, Plan,
    PlannedKey, Prepared, Put, ReadTime, Run, RunOutput, Size, Stored, StringCommand, View, evaluate, evaluate_locally,
    read_local,
};
use crate::error::Fault;
use crate::key::{Key, KeyHash, SegmentId, Space, ValueType, record_len};
use crate::position::{Instance, Revision};
use crate::segment::{Content, Installed, Kind, SegmentGuard};
use smallvec::SmallVec;
use std::cell::RefCell;
use std::sync::atomic::Ordering;

/// A blind `SET` of up to this [size](Plan::size) is within all limits but that on its value.
const SHORT_PUT_LEN: usize = 1024;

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
            && self.settings.is_active()
            && !self.evaluation_settings().notifications.are_on()
            && self.is_in_order(revision);
        let (true, Some(PlannedKey { key, hash, .. })) = (is_plain, plan.keys().next()) else { return Ok(false) };
        let Ok(Some(expires_at_ms)) = put.expiry.resolve(now_ms, None) else { return Ok(false) };
        let mut guard = self.lock_segment(hash.segment(self.place.segments).index())?;
        guard.reserve(record_len(key.name.len(), put.value.len()))?;
        let content = Content { value: Some(&put.value), value_type: ValueType::String, revision, expires_at_ms };
        let result = guard.write(hash, key, &content, self.deferral_limit.get());
        self.changes.record_name(key.space, &put.key);
        result.map(|()| true)
    }

    fn execute_in_general(&self, plan: &Plan, context: Context) -> Result<Reply, Fault> {
        let command = plan.command();
        if !self.settings.is_active()
            && let Some(reply) = command.refusal_while_inactive(context)
        {
            return Ok(reply);
        }
        if let Action::Database(DatabaseCommand::Count) = command.action {
            return Ok(Reply::Integer(i64::try_from(self.key_count_in(command.database)).unwrap_or(i64::MAX)));
        }
        if command.action.is_on_settings() {
            return self.change_settings(&command.action, context.revision);
        }
        if let Some(Prepared { reply, effects, messages, work }) =
            command.prepared(context, || self.is_in_order(context.revision))
        {
            debug_assert!(
                !command.is_transaction()
                    || with_nodes(self, plan, |view| evaluate_with_work(plan, view, context, None))?
                        == Some((
                            Outcome { reply: reply.clone(), effects: effects.into(), messages: messages.into() },
                            work
                        )),
                "L2: a transaction has the outcome that it had on its draft"
            );
            let work = if command.is_transaction() && !command.reaches_nodes() { 0 } else { work };
            self.commit(effects, |_| context.revision, work)?;
            self.publish(messages.to_vec(), context.revision);
            return Ok(reply);
        }
        // Evaluating the refusal would lock and install all segments.
        if let Action::Apply(apply) = &command.action
            && let Some(reply) = apply.refusal(context)
        {
            return Ok(reply);
        }
        let result = self.evaluate_and_apply(plan, context, evaluate_locally);
        if matches!(result, Ok(Reply::Failed(CommandError::OutOfMemory(_)))) && !plan.is_read_only() {
            // An ordered write cannot be refused (E2), but it need not run beside other large ones.
            let _turn = self.large_write.lock();
            return self.evaluate_and_apply(plan, context, evaluate_with_work);
        }
        result
    }

    #[cold]
    fn change_settings(&self, action: &Action, revision: Revision) -> Result<Reply, Fault> {
        let settings = match self.settings().after(action) {
            Ok(settings) => settings,
            Err(error) => return Ok(Reply::Failed(error)),
        };
        self.data.record_version(settings.version)?;
        self.set_settings(settings);
        Ok(Reply::Written(revision))
    }

    /// Executes the first of these consecutive commands as a run, if at least two are on the same collection alone, and
    /// returns their replies. The outcome is that of [`Store::execute`], but each changed record is encoded only once.
    /// The next command must then execute alone. Nothing that conflicts with any of the commands may run meanwhile.
    ///
    /// `measure` is called with a command's position, and its result is held while that command is evaluated.
    ///
    /// # Errors
    /// Those of [`Store::execute`]. On a full disk, none of the commands has an effect.
    pub fn execute_run<'c, T>(
        &self,
        commands: impl Iterator<Item = (&'c Plan, Context)> + Clone,
        measure: impl Fn(usize) -> T,
    ) -> Result<Vec<Reply>, Fault> {
        let mut rest = commands.clone();
        let Some((first, context)) = rest.next() else { return Ok(Vec::new()) };
        let Some(key) = first.run_key() else { return Ok(Vec::new()) };
        if rest.next().is_none_or(|(second, _)| second.run_key() != Some(key)) || !self.settings.is_active() {
            return Ok(Vec::new());
        }
        let (base, mut max_len) = (view_of(self, first), usize::MAX);
        let run = 'attempt: loop {
            let mut run =
                Run::new(self.resident_trees.take(first.keys().map(|it| (it.key, it.hash))), context.revision);
            for (plan, context) in commands.clone().take(max_len).take_while(|(it, _)| it.run_key() == Some(key)) {
                let _measurement = measure(run.len());
                match run.add(plan, &base, context) {
                    Added::Yes => {}
                    Added::Last | Added::No => break,
                    Added::Spoiled => {
                        max_len = run.len();
                        continue 'attempt;
                    }
                }
            }
            break run;
        };
        drop(base);
        let Some((RunOutput { replies, effects, revisions, messages, work }, trees)) = run.finish() else {
            return Ok(Vec::new());
        };
        self.commit(&effects, |at| revisions[at], work)?;
        messages.into_iter().for_each(|(messages, revision)| self.publish(messages, revision));
        self.resident_trees.keep(trees);
        Ok(replies)
    }

    #[inline]
    fn evaluate_and_apply(
        &self,
        plan: &Plan,
        context: Context,
        evaluate: impl Fn(&Plan, &dyn View, Context, Option<&mut OpenTrees>) -> Result<(Outcome, u64), Fault>,
    ) -> Result<Reply, Fault> {
        let reaches_nodes = plan.command().reaches_nodes();
        if !reaches_nodes {
            match self.execute_locked(plan, context, &evaluate) {
                // It has found a chunked string.
                Err(Fault::Missing(_)) => {}
                result => return result,
            }
        }
        let evaluated = self.with_trees(plan, |view, trees| evaluate(plan, view, context, Some(trees)))?;
        let ((Outcome { reply, effects, messages }, work), mut trees) =
            evaluated.expect("E1: no conflicting command runs at the same time");
        self.commit(&effects, |_| context.revision, if reaches_nodes { work } else { 0 })?;
        self.publish(messages, context.revision);
        if effects.is_empty() {
            // A transaction may have saved trees before it was rolled back.
            trees.close_saved_at(context.revision);
        }
        self.resident_trees.keep(trees);
        Ok(reply)
    }

    /// Executes a command under the locks of its footprint. If it reads a node elsewhere, it has no effect and fails
    /// with [`Fault::Missing`].
    #[inline]
    fn execute_locked(
        &self,
        plan: &Plan,
        context: Context,
        evaluate: impl Fn(&Plan, &dyn View, Context, Option<&mut OpenTrees>) -> Result<(Outcome, u64), Fault>,
    ) -> Result<Reply, Fault> {
        let mut locked = self.lock_for(plan)?;
        let (mut outcome, _) = evaluate(plan, &locked, context, None)?;
        if context.revision.instance().get() < self.ahead.load(Ordering::Relaxed) && plan.is_blind() {
            outcome.effects = without_older(outcome.effects, &locked, context.revision)?;
        }
        if outcome.effects.iter().any(|effect| matches!(effect, Effect::Put { key, .. } if key.space == Space::NODES)) {
            // It has written chunks, which belong to other segments.
            drop(locked);
            self.commit(&outcome.effects, |_| context.revision, 0)?;
        } else if !outcome.effects.is_empty() {
            self.apply(&mut locked, &outcome.effects, |_| context.revision)?;
        }
        if let Action::Keyspace(KeyspaceCommand::Sweep { .. }) = plan.command().action {
            self.expired.fetch_add(outcome.effects.len() as u64, Ordering::Relaxed);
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

    /// Like [`with_nodes`], with the command's resident trees. Also returns the trees that the last attempt leaves
    /// open.
    #[inline]
    fn with_trees<T>(
        &self,
        plan: &Plan,
        evaluate: impl Fn(&dyn View, &mut OpenTrees) -> Result<T, Fault>,
    ) -> Result<Option<(T, OpenTrees)>, Fault> {
        with_nodes(self, plan, |view| {
            let mut trees = self.resident_trees.take(plan.keys().map(|it| (it.key, it.hash)));
            Ok((evaluate(view, &mut trees)?, trees))
        })
    }

    /// Passes the messages of a command that has taken effect to the outbox.
    #[inline]
    fn publish(&self, messages: Vec<Message>, revision: Revision) {
        if !messages.is_empty() {
            self.outbox.lock().record(messages, revision);
        }
    }

    /// Returns whether the state is complete, and nothing from this revision's instance on has executed out of order.
    fn is_in_order(&self, revision: Revision) -> bool {
        revision.instance().get() > self.ahead.load(Ordering::Relaxed) && !self.is_adopting()
    }

    /// Evaluates a command without any effect, to learn from [`Fault::Missing`] which records it needs.
    pub fn dry_run(&self, plan: &Plan, context: Context) -> Result<(), Fault> {
        // The caller's context is only an estimate, which no guard would accept.
        let context = plan.command().guard().map_or(context, |it| Context {
            revision: it.revision,
            now_ms: it.now_ms,
            ..context
        });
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
        if let Err(error) = self.check_active() {
            return Ok(Some(Reply::Failed(error)));
        }
        let max_value_len = self.data.format.shape.max_value_len as usize;
        if !plan.command().reaches_nodes() {
            match read_local(plan, &self.lock_for(plan)?, time, max_value_len, None) {
                // It has found a chunked string.
                Err(Fault::Missing(_)) => {}
                result => return result,
            }
        }
        let read = self.with_trees(plan, |view, trees| read_local(plan, view, time, max_value_len, Some(trees)))?;
        let Some((reply, trees)) = read else { return Ok(None) };
        self.resident_trees.keep(trees);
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
        let guard = self.lock_segment(hash.segment(self.place.segments).index())?;
        let stored = guard.stored(hash, key)?;
        let visible = stored.filter(|stored| stored.is_visible_at(now_ms));
        if stored.is_some() && visible.is_none() {
            self.note_expired(key);
        }
        Ok(f(visible))
    }

    /// Returns whether a key has a version, even an expired one, without reading or verifying the value.
    pub(crate) fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        let hash = self.hash(key);
        let guard = self.lock_segment(hash.segment(self.place.segments).index())?;
        Ok(guard.installed().newest(hash, key)?.is_some_and(|record| record.head.kind == Kind::Put))
    }

    /// Returns the size of a key's value, even if it has expired, without reading a string's value. The size is 0 if
    /// the key is absent or its record is corrupt, and the maximum value length if the segment's lock is not available
    /// promptly.
    pub fn size_of(&self, key: Key<'_>) -> Size {
        let hash = self.hash(key);
        let segment = &self.segments[hash.segment(self.place.segments).index()];
        let Ok(guard) = segment.lock_soon(&self.place) else { return Size::default() };
        let Some(guard) = guard else {
            let value_len = self.data.format.shape.max_value_len as usize;
            return Size { value_len, unseen_len: MAX_WRITTEN_LEN as u64, ..Size::default() };
        };
        let stored = guard.deferred(hash, key).or_else(|| {
            let record = guard.installed().newest(hash, key).ok()??;
            if record.head.value_type == ValueType::String {
                record.stored_unverified()
            } else {
                record.stored().ok()?
            }
        });
        let is_chunked = stored.is_some_and(|stored| stored.value_type == ValueType::ChunkedString);
        let size = Size { is_chunked, ..Size::of_string(stored.map_or(0, Stored::value_len)) };
        let Some(Head { tree, elements, data_len, .. }) = stored.and_then(Stored::collection) else { return size };
        let longest_leaf = tree.map_or(0, |tree| self.long_nodes.longest(tree)).into();
        Size { elements, data_len, longest_leaf, ..size }
    }

    /// Returns the revision of a key's newest version, even if it is expired or a tombstone. Returns `None` if there is
    /// no version or it cannot be read.
    pub fn revision_of(&self, key: Key<'_>) -> Option<Revision> {
        let hash = self.hash(key);
        let guard = self.lock_segment(hash.segment(self.place.segments).index()).ok()?;
        guard.revision(hash, key).ok()?
    }

    pub(super) fn lock_for(&self, plan: &Plan) -> Result<Locked<'_>, Fault> {
        let segment_of = |(hash, _): (KeyHash, Access)| hash.segment(self.place.segments);
        match (plan.footprint(), plan.key_count(), plan.hashes().next()) {
            (Footprint::Everything, ..) => self.lock_all(plan),
            (Footprint::Keys, 1, Some(only @ (hash, _))) => {
                let guard = self.lock_segment(segment_of(only).index())?;
                // Prefetch the index slot, so that it loads while evaluation starts.
                if let Some(slot) = guard.installed().slot_of(hash) {
                    slot.ask();
                }
                Ok(self.locked(SmallVec::from_buf([guard])))
            }
            (Footprint::Keys, ..) => self.lock_each(&mut plan.hashes().map(segment_of).collect::<SmallVec<[_; 4]>>()),
        }
    }

    /// Applies a write set that was computed without locks, and counts its work on collections.
    fn commit(&self, effects: &[Effect], revision_at: impl Fn(usize) -> Revision, work: u64) -> Result<(), Fault> {
        if !effects.is_empty() {
            self.apply(&mut self.lock_for_effects(effects)?, effects, revision_at)?;
        }
        self.collection_work.fetch_add(work, Ordering::Relaxed);
        Ok(())
    }

    fn lock_for_effects(&self, effects: &[Effect]) -> Result<Locked<'_>, Fault> {
        let segment_of = |effect: &Effect| Some(self.hash(effect.key()?.as_key()).segment(self.place.segments));
        let segments: Option<SmallVec<[SegmentId; 16]>> = effects.iter().map(segment_of).collect();
        self.lock_each(&mut segments.unwrap_or_else(|| (0..self.place.segments).map(SegmentId).collect()))
    }

    fn lock_each(&self, segments: &mut [SegmentId]) -> Result<Locked<'_>, Fault> {
        segments.sort_unstable();
        let mut guards = SmallVec::with_capacity(segments.len().min(self.segments.len()));
        for equal in segments.chunk_by(SegmentId::eq) {
            guards.push(self.lock_segment(equal[0].index())?);
        }
        Ok(self.locked(guards))
    }

    pub(super) fn lock_all(&self, plan: &Plan) -> Result<Locked<'_>, Fault> {
        let (mut guards, needs_key_order) = (SmallVec::new(), self.needs_key_order(plan.command()));
        for index in 0..self.segments.len() {
            let mut guard = self.lock_segment(index)?;
            // W3: a walk or a scan reads heads from the file.
            guard.write_back_where(|space, _| space != Space::NODES)?;
            if needs_key_order {
                guard.installed_mut().sort()?;
            }
            guards.push(guard);
        }
        Ok(self.locked(guards))
    }

    #[inline]
    fn locked<'s>(&'s self, guards: SmallVec<[SegmentGuard<'s>; 1]>) -> Locked<'s> {
        Locked { guards, store: self, checked: RefCell::default() }
    }

    /// Returns whether the command needs keys in sorted order. Sorting reads every key added since the last index
    /// image.
    fn needs_key_order(&self, command: &Command) -> bool {
        command.parts().iter().filter_map(Command::unnamed_keys).any(|keys| match keys {
            Keys::Range(_) => true,
            // The counts are stable, because nothing runs beside a write to all keys.
            Keys::Database => {
                command.is_transaction()
                    || self.key_count_in(Space::DELIVERIES) > 0
                    || (1..self.key_count()).contains(&self.key_count_in(command.database))
            }
            Keys::Listed(_) | Keys::Entries(_) | Keys::Transfer { .. } | Keys::Orphans(_) => false,
            Keys::Delivery { .. } | Keys::Indirect { .. } | Keys::Scan(_) | Keys::All => false,
        })
    }

    /// Applies all effects or none. `revision_at` maps the position of an effect to its revision.
    fn apply(
        &self,
        locked: &mut Locked<'_>,
        effects: &[Effect],
        revision_at: impl Fn(usize) -> Revision,
    ) -> Result<(), Fault> {
        // Apart from corruption, reserving space is the only step that can fail, so do it before changing anything.
        match effects {
            [Effect::Flush, after @ ..] => {
                let room = space_for(locked, after);
                self.flush(locked, &room)?;
                self.note_state_replaced(revision_at(0).instance());
            }
            [one @ (Effect::Put { key, .. } | Effect::Delete { key })] => {
                let hash = locked.hash(key.as_key());
                locked.guard_mut(hash).reserve(one.record_len())?;
            }
            many => {
                let sums = space_for(locked, many);
                for (guard, sum) in locked.guards.iter_mut().zip(sums).filter(|(_, sum)| *sum > 0) {
                    guard.reserve(sum)?;
                }
            }
        }
        let (mut result, deferral_limit) = (Ok(()), self.deferral_limit.get());
        for (at, effect) in effects.iter().enumerate() {
            self.long_nodes.record(effect);
            let revision = revision_at(at);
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
            if let Err(fault) = locked.guard_mut(hash).write(hash, key.as_key(), &content, deferral_limit) {
                result = result.and(Err(fault));
            }
            self.changes.record(key);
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
            guard.discard_deferred();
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
