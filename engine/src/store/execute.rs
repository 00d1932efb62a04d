//! Executes a command of the log, in one of four ways.
//!
//! - A short, plain `SET` writes its record without an evaluation.
//! - A command that needs no tree is evaluated and applied under the locks of its segments.
//! - A short command or transaction on resident trees changes them [in place](super::in_place).
//! - Any other becomes a write set, which is then [committed](Store::commit). The transactions of a script round
//!   [share one](super::together).
//!
//! A write is *blind* if neither its effect nor its reply depends on the state, so a recovery may execute it out of
//! order. A command's *footprint* is the keys that it names, or all keys.

use super::Store;
use super::commit::Revisions;
use super::snapshot::{DirtyTrees, with_nodes};
use super::view::Locked;
use crate::command::{Action, Apply, Command, DatabaseCommand, KeyspaceCommand, Reply, evaluate_with_work};
use crate::command::{
    CommandError, Context, Effect, Effects, Message, Outcome, Plan, PlannedKey, PrivateTrees, Put, StringCommand, View,
    evaluate, evaluate_locally,
};
use crate::error::Fault;
use crate::key::{Space, ValueType, record_len};
use crate::position::{Instance, Revision};
use crate::segment::{Absent, Content};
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

    /// Executes any command. `DBSIZE`, a change of settings and a large call need no evaluation. The others are
    /// evaluated with `evaluate_locally`, which fails if memory is short, and a write is then repeated without that
    /// limit.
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
        if let (Action::Keyspace(command), Ok(Reply::Integer(count))) = (&command.action, &result) {
            match command {
                KeyspaceCommand::Sweep { .. } => _ = self.expired.fetch_add(count.unsigned_abs(), Ordering::Relaxed),
                KeyspaceCommand::Evict { .. } => _ = self.evicted.fetch_add(count.unsigned_abs(), Ordering::Relaxed),
                _ => {}
            }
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
        self.commit(&apply.effects, Revisions::One(context.revision))?;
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
        if let Action::Note(note) = action {
            self.point_notes.lock().push((context.revision, (**note).clone()));
        }
        Ok(Reply::Written(context.revision))
    }

    /// Tries the ways of evaluating a command that need no private trees: `in_place` on resident ones, and `locked` on
    /// the records of its keys. Returns `None` if neither fits.
    #[inline(always)]
    pub(super) fn without_private_trees<T>(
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

    /// Evaluates a command in place or under its locks if possible, and otherwise on private trees, and writes its
    /// effects.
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
        // A hand-off may not have brought the anchor that leads to a dirty tree yet.
        let is_copied = plan.command().is_transaction() && !self.is_adopting();
        let dirty_trees = if is_copied { DirtyTrees::Copied } else { DirtyTrees::WrittenBack };
        let evaluated = self.with_trees(plan, dirty_trees, |view, trees| evaluate(plan, view, context, Some(trees)))?;
        let ((Outcome { reply, effects, messages }, work), mut trees) =
            evaluated.expect("E1: no conflicting command runs at the same time");
        self.commit(&effects, Revisions::One(context.revision))?;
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
            self.commit(&outcome.effects, Revisions::One(context.revision))?;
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
    pub(super) fn with_trees<T>(
        &self,
        plan: &Plan,
        dirty_trees: DirtyTrees,
        evaluate: impl Fn(&dyn View, &mut PrivateTrees) -> Result<T, Fault>,
    ) -> Result<Option<(T, PrivateTrees)>, Fault> {
        with_nodes(self, plan, dirty_trees, |view| {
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
        with_nodes(self, plan, DirtyTrees::WrittenBack, |view| evaluate(plan, view, context)).map(drop)
    }

    /// Evaluates a write on the current state without changing it, and returns the bytes of its records. Returns `None`
    /// if the state cannot be read or memory is short.
    pub fn measure_write(&self, plan: &Plan, now_ms: u64) -> Option<u64> {
        let max_value_len = self.data.format.shape.max_value_len as usize;
        let context = Context { revision: Instance::MAX.revision(0), now_ms, max_value_len };
        let evaluate = |view: &dyn View| evaluate_locally(plan, view, context, None);
        let (outcome, _) = with_nodes(self, plan, DirtyTrees::WrittenBack, evaluate).ok()??;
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

    /// Returns the number of keys evicted since the start.
    pub fn evicted_count(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Announces that a command of `instance` is about to execute out of order. [Blind](Plan::is_blind) writes of
    /// earlier instances may then follow it on the same keys, and leave newer versions unchanged (Thomas' write rule).
    pub fn note_ahead(&self, instance: Instance) {
        self.ahead.fetch_max(instance.get(), Ordering::Relaxed);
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
