//! Execution ahead of order: what somebody waits for is executed before old commands that it does not depend on.
//!
//! ```text
//! a key that is needed --> the old batches that touch it, oldest first --> of each: its commands on that key
//!                                                                             '--> and what those need on other keys
//! ```
//!
//! A replica that comes back has many old commands to execute. A read, or a new command of its own clients, needs those
//! on its own keys alone; they are looked up in the plan, and executed at once (R1). All others follow in order. So no
//! command waits for the replay of a log; what it waits for is the payloads that it needs, if they are not here.
//!
//! The outcome is that of executing everything in order (E1): a command is executed only after all commands before it that
//! conflict with it. Overwrites don't with each other, and a read needs the last one alone. What touches everything is executed in order, and nothing behind it before it. While
//! something is executed ahead there is no cut (R3), and reads of several keys see at least the last command that was.

mod backwards;
mod loading;

use super::part::{Loaded, LocalReads};
use super::{Node, ReadKey, Touches};
use crate::crew::OnEngine;
use crate::executor::Work;
use crate::header::BatchId;
use backwards::Backwards;
use rustc_hash::{FxHashMap, FxHashSet};
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::log::BodyReader;
use skink_engine::position::Instance;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

/// Headers that are entered into the plan in one cycle: some milliseconds. Nobody is answered before all are.
const MAX_ENTERED: usize = 32 << 10;
/// Keys that the plan's table gets in one cycle: some 2 ms.
const MAX_INDEXED: usize = 40 << 10;
/// Batches whose payloads are read in one cycle to execute commands ahead: the rest waits for the next.
const MAX_LOADS: usize = 64;
/// Of the loads, at least so many are for reads, however many writes wait.
const LOADS_FOR_READS: usize = 32;
/// Old batches on a key from which on they are remembered: to look for them in each cycle would take longer than to execute them.
const LONG_CHAIN: usize = 4 * MAX_LOADS;
/// Keys of which that is remembered.
const MAX_LONG_CHAINS: usize = 64;
/// Batches that one command may depend on by way of others' keys; more are left to execution in order.
const MAX_CLOSURE: usize = 256;
/// Keys that one such command may have.
const MAX_WIDTH: usize = 4096;
/// Ticks for which what depends on too many, or on more than memory keeps, is not tried again; and one more for each MiB that it has read.
const PAUSE_TICKS: u64 = 2;
/// Own batches that wait for old commands, of which each cycle looks at so many.
const MAX_TRIES: usize = 64;

/// What is under way ahead of order.
#[derive(Default)]
pub(super) struct Early {
    /// Own batches that are delivered and not executed, first those that wait longest.
    own: VecDeque<Instance>,
    /// Batches whose commands are in memory, and their bytes.
    loaded: VecDeque<(Instance, usize)>,
    loaded_bytes: usize,
    /// Payloads that somebody waits for, when they were last asked for, and how often.
    asked: FxHashMap<BatchId, (u64, u64)>,
    loads_left: usize,
    /// The first new batch that was not looked at, beside a replay.
    pub(super) next_new: Instance,
    /// Somebody here has waited for something since the plan began.
    pub(super) has_clients: bool,
    backwards: Backwards,
    /// Of keys that many old batches touch: those that are left, latest first, up to where they were last looked for.
    long_chains: FxHashMap<u32, Vec<Instance>>,
    /// What needs too much, by its first goal, and the tick at which it is tried again.
    put_off: FxHashMap<Goal, u64>,
    /// Goals that were looked at in vain, since the start.
    walked: u64,
    /// The disk had no room.
    is_full: bool,
    /// Held by those who read several keys from a state in which nothing was executed ahead.
    pub(super) views: Arc<()>,
    /// Reads that were answered since the start while there was something older that they did not wait for.
    pub(super) reads: u64,
    /// Commands that were executed ahead since the start.
    pub(super) commands: u64,
    /// Batches that were executed from the end of what was missed, since the start.
    pub(super) backward_batches: u64,
    /// The latest time of a batch that was planned.
    pub(super) time_ms: u64,
    /// Ticks that a request waited at most, since the start, while there were old commands.
    pub(super) longest_wait: u64,
}

impl Early {
    /// Whether somebody reads several keys at this moment, and must find a state of commands executed in order.
    pub(super) fn is_seen(&self) -> bool {
        Arc::strong_count(&self.views) > 1
    }

    /// Everything that was planned is executed, or void.
    pub(super) fn clear(&mut self) {
        self.own.clear();
        self.has_clients = false;
        self.next_new = Instance::ZERO;
        self.loaded.clear();
        self.loaded_bytes = 0;
        self.asked.clear();
        self.forget_chains();
    }

    /// What waits for execution on a key is another thing from now on.
    pub(super) fn forget_chains(&mut self) {
        self.backwards = Backwards::default();
        self.long_chains.clear();
        self.put_off.clear();
    }

    /// Reads may need payloads, too.
    pub(super) fn load_for_reads(&mut self) {
        self.loads_left = self.loads_left.max(LOADS_FOR_READS);
    }

    /// Whether more payloads would have been read than one cycle may.
    pub(super) fn wants_loads(&self) -> bool {
        self.loads_left == 0
    }

    /// What is left on a key that many old batches touch is looked at in the next cycles, too.
    fn remember(&mut self, digest: u32, chain: Vec<Instance>) {
        if chain.len() >= LONG_CHAIN && self.long_chains.len() < MAX_LONG_CHAINS {
            self.long_chains.insert(digest, chain);
        }
    }

    /// The commands of a batch are not needed any more, if it is the last one that was loaded.
    pub(super) fn unload(&mut self, instance: Instance) {
        if let Some((_, bytes)) = self.loaded.pop_back_if(|(last, _)| *last == instance) {
            self.loaded_bytes -= bytes;
        }
    }

    /// Whether a payload is on its way that somebody waits for.
    pub(super) fn expects_payload(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Own batches that wait.
    pub(super) fn waiting(&self) -> usize {
        self.own.len()
    }
}

/// Something that must be executed: what of a batch touches a key.
type Goal = (Instance, u32);

impl Node {
    /// Enters what was delivered into the plan, if somebody here waits for what is behind other batches.
    pub(super) fn plan_ahead(&mut self) {
        let executed = self.execution.progress.instance;
        self.execution.plan.release(executed);
        if self.execution.plan.entered().is_none() {
            self.execution.early.clear();
        }
        self.unload_beyond(self.options.early_bytes);
        let is_asked = self.reads.highest_index(self.execution.covered()).is_some_and(|index| index > executed);
        let is_read = is_asked || self.reads.parked() > 0;
        let is_behind = self.is_behind();
        self.execution.early.has_clients |= is_read || is_behind && self.batches.len() > 0;
        let is_wanted = self.execution.early.has_clients || is_behind && self.may_go_backwards();
        if is_wanted || self.handoffs.is_open() || self.execution.plan.entered().is_some() {
            self.enter_delivered();
        }
    }

    /// Enters what was delivered into the plan, as far as one turn goes.
    pub(super) fn enter_delivered(&mut self) {
        // A donor's cut is behind most of it; and nobody can be answered before there is a session.
        if self.may_still_jump() {
            return;
        }
        // Who asks first is answered by a search, which takes less than the table.
        let is_table_next = self.is_behind() && self.execution.plan.entered().is_none();
        // Nor is anybody answered before the sync is here, which a step of the table would keep waiting.
        let waits = self.log.defers() || self.is_just_started() && !self.protocol.accepts();
        // The replay goes on as soon as it is done.
        self.is_stirred |= !waits && self.waits_for_table();
        let execution = &mut self.execution;
        if !execution.goes_on() {
            return;
        }
        let executed = execution.progress.instance;
        if execution.plan.entered().is_none() {
            execution.plan.begin(&execution.progress, execution.delivered());
        }
        let entered = execution.plan.entered().unwrap_or(executed);
        let skipped = usize::try_from(entered.get() - executed.get()).unwrap_or(usize::MAX);
        execution.plan.reserve(execution.delivered.len().saturating_sub(skipped));
        for delivered in execution.delivered.iter().skip(skipped).take(MAX_ENTERED) {
            let own = delivered.batch().and_then(|id| self.batches.get(&id));
            let local = own.map_or(LocalReads::None, |own| LocalReads::of(&own.commands, |key| self.engine.hash(key)));
            execution.plan.enter(delivered, local);
            if own.is_some() {
                execution.early.own.push_back(delivered.instance);
            }
        }
        execution.early.time_ms = execution.early.time_ms.max(execution.plan.time_ms());
        let has_all = waits || !is_table_next && execution.plan.index(MAX_INDEXED, executed);
        if !has_all || execution.plan.entered() < Some(execution.delivered()) {
            self.is_stirred = true;
        }
    }

    /// Whether the replay leaves this thread to the plan's table. A few clients are served by searches; all others wait until it has the keys.
    pub(super) fn waits_for_table(&self) -> bool {
        self.execution.early.has_clients && self.execution.plan.unindexed() > self.options.early_lag && self.is_behind()
    }

    /// Whether it is worth it, and nobody minds.
    pub(super) fn may_execute_early(&self) -> bool {
        self.is_behind()
            && !self.execution.early.is_seen()
            && !self.execution.is_within_a_batch()
            && !self.handoffs.is_asking()
    }

    /// Takes note of how long requests have waited, where old commands may be the reason.
    pub(super) fn note_waits(&mut self) {
        if self.is_behind() {
            self.execution.early.longest_wait = self.execution.early.longest_wait.max(self.longest_wait());
        }
    }

    /// Ticks for which the oldest request has waited.
    pub(super) fn longest_wait(&self) -> u64 {
        let oldest = self.reads.oldest_parked().into_iter().chain(self.batches.oldest()).min();
        oldest.map_or(0, |since| self.now.saturating_sub(since))
    }

    /// Executes own batches that are delivered, where many old ones are before them.
    pub(super) fn execute_early(&mut self) -> Result<(), Fault> {
        self.execution.early.loads_left = MAX_LOADS;
        self.execution.early.is_full = false;
        if self.execution.early.own.is_empty() || !self.may_execute_early() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        for _ in 0..self.execution.early.own.len().min(MAX_TRIES) {
            let Some(instance) = self.execution.early.own.pop_front() else { break };
            let is_over = instance <= self.executed() || self.execution.plan.is_executed(instance);
            if !is_over && !self.execute_own(instance, &mut reader)? {
                self.execution.early.own.push_back(instance);
            }
            if self.execution.early.loads_left == 0 {
                self.is_stirred = true;
                break;
            }
        }
        Ok(())
    }

    /// Executes a batch of this replica's clients ahead, if that can be; whether nothing is left of it.
    fn execute_own(&mut self, instance: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if self.execution.plan.barrier(instance).is_some() || self.execution.is_handed_over(instance) {
            return Ok(false);
        }
        if !self.load(instance, reader)? {
            return Ok(false);
        }
        let planned = self.execution.plan.get(instance);
        let part = planned.and_then(|planned| planned.part.as_ref());
        let touches = part.and_then(|part| part.loaded.as_ref()).and_then(Loaded::all_touches);
        let Some(touches) = touches.filter(|keys| self.execution.plan.can_tell(keys.len(), instance)) else {
            return Ok(false);
        };
        let mut is_ready = true;
        for digest in &touches {
            if let Some(before) = self.execution.plan.last_conflict(instance, *digest) {
                is_ready &= self.settle_chain(*digest, before, reader)?;
            }
        }
        let goals: Vec<Goal> = touches.iter().map(|digest| (instance, *digest)).collect();
        Ok(is_ready && self.settle(&goals, reader)? && self.execute_keyless(instance, reader)?)
    }

    /// No key leads to a command that has none, and its batch is not answered without it.
    fn execute_keyless(&mut self, instance: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if self.execution.plan.is_executed(instance) {
            return Ok(true);
        }
        if !self.load(instance, reader)? {
            return Ok(false);
        }
        let part = self.execution.plan.get(instance).and_then(|planned| planned.part.as_ref());
        for number in part.map(|part| part.keyless()).unwrap_or_default() {
            if !self.execute_one(instance, number)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Executes what old commands there are, up to an instance, on the keys that something touches, if that can be done
    /// now. The plan says what is left.
    pub(super) fn demand(
        &mut self,
        touches: &Touches,
        upto: Instance,
        reader: &mut BodyReader<'_>,
    ) -> Result<(), Fault> {
        let Touches::Keys(keys) = touches else { return Ok(()) };
        if self.execution.plan.barrier(upto).is_some() || !self.may_execute_early() {
            return Ok(());
        }
        // What the first ones lack is asked for at once.
        let (mut unsettled, walked) = (0, self.execution.early.walked);
        for key in keys {
            unsettled += usize::from(!self.settle_for_read(key, upto, reader)?);
            if unsettled == MAX_LOADS || self.execution.early.walked - walked > MAX_WIDTH as u64 / 4 {
                break;
            }
        }
        Ok(())
    }

    /// The instance of a key's version, as far as that is known.
    pub(super) fn last_written(&self, key: &ReadKey) -> Instance {
        self.engine.revision_of(&key.key).map_or(Instance::ZERO, |revision| revision.instance())
    }

    /// Executes what a read of a key must see; whether nothing of that is left.
    fn settle_for_read(&mut self, key: &ReadKey, upto: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        let awaited = |node: &Node| node.execution.plan.awaited(key, upto, |key| node.last_written(key));
        let digest = key.hash.digest();
        let Some(last) = awaited(self) else { return Ok(true) };
        self.ask_for_payload(last);
        if let Some(before) = self.execution.plan.last_conflict(last, digest)
            && !self.settle_chain(digest, before, reader)?
        {
            return Ok(false);
        }
        if !self.settle(&[(last, digest)], reader)? {
            return Ok(false);
        }
        // It has overwritten another key with that digest, or failed.
        awaited(self).map_or(Ok(true), |rest| self.settle_chain(digest, rest, reader))
    }

    /// Executes all old commands on a key up to an instance, oldest first; whether none is left.
    fn settle_chain(&mut self, digest: u32, upto: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        while self.execution.early.loads_left > 0 && !self.execution.early.is_full {
            let known = self.execution.early.long_chains.remove(&digest);
            let is_new = known.is_none();
            let mut chain = known.unwrap_or_else(|| self.execution.plan.chain(digest, upto).collect());
            // All that is missing is asked for at once.
            for instance in chain.iter().rev().take(MAX_LOADS) {
                self.ask_for_payload(*instance);
            }
            let mut is_settled = true;
            while let Some(next) = chain.last().copied().filter(|next| is_settled && *next <= upto) {
                is_settled = self.execution.plan.has_settled(next, digest) || self.settle(&[(next, digest)], reader)?;
                if is_settled {
                    chain.pop();
                }
            }
            // What came after those that were known is looked for, too.
            if is_new || !chain.is_empty() {
                self.execution.early.remember(digest, chain);
                return Ok(is_settled);
            }
        }
        Ok(false)
    }

    /// Executes what of some batches touches some keys, and before it all that it needs on other keys; whether that could
    /// be done. Else nothing is executed.
    fn settle(&mut self, goals: &[Goal], reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if goals.first().is_some_and(|goal| self.execution.early.put_off.get(goal).is_some_and(|end| self.now < *end)) {
            return Ok(false);
        }
        let mut heap: BinaryHeap<Goal> = goals.iter().copied().collect();
        let mut seen: FxHashSet<Goal> = goals.iter().copied().collect();
        let mut commands: BTreeSet<(Instance, usize)> = BTreeSet::new();
        let mut most = MAX_CLOSURE.max(2 * goals.len());
        let mut keys: Vec<KeyHash> = Vec::new();
        let (mut is_complete, mut bytes, mut last) = (true, 0, Instance::ZERO);
        while let Some((instance, digest)) = heap.pop() {
            if !self.load(instance, reader)? {
                is_complete = false;
                continue;
            }
            let plan = &self.execution.plan;
            let part = plan.get(instance).and_then(|planned| planned.part.as_ref());
            let Some((part, loaded)) = part.and_then(|part| Some((part, part.loaded.as_ref()?))) else {
                return Ok(false);
            };
            if std::mem::replace(&mut last, instance) != instance {
                bytes += loaded.bytes();
            }
            for number in loaded.touching(digest).filter(|number| !part.is_done(*number)) {
                // A command is met once for each of its keys.
                if !commands.insert((instance, number)) {
                    continue;
                }
                let Some(touches) = loaded.touches(number).filter(|keys| keys.len() <= most.max(MAX_WIDTH)) else {
                    return Ok(false);
                };
                // Without the table, each of its keys is searched in all old batches.
                if touches.len() > MAX_CLOSURE && !plan.can_tell(touches.len(), instance) {
                    return Ok(false);
                }
                most = most.max(2 * touches.len().min(MAX_WIDTH));
                if !loaded.is_blind(number) {
                    keys.extend_from_slice(touches);
                }
                for other in touches.iter().map(|key| key.digest()) {
                    if seen.insert((instance, other)) {
                        heap.push((instance, other));
                    }
                }
            }
            for before in plan.conflicts(instance, digest).take(most) {
                if seen.insert((before, digest)) {
                    heap.push((before, digest));
                }
            }
            if seen.len() > most {
                return Ok(self.put_off(goals, seen.len(), bytes));
            }
        }
        if !is_complete && self.execution.early.wants_loads() && bytes > self.options.early_bytes {
            return Ok(self.put_off(goals, seen.len(), bytes));
        }
        // All of them are asked for at once.
        let missing = keys.into_iter().filter(|key| !self.is_handed_over(*key)).count();
        if !is_complete || missing > 0 {
            self.execution.early.walked += seen.len() as u64;
            return Ok(false);
        }
        for (instance, number) in commands {
            if !self.execute_one(instance, number)? {
                return Ok(false);
            }
        }
        for (instance, digest) in seen {
            if let Some(part) = self.execution.plan.get_mut(instance).and_then(|planned| planned.part.as_mut()) {
                part.settle(digest);
            }
        }
        Ok(true)
    }

    /// These need too much, of which so many goals were looked at and so many bytes read: to try in each cycle would leave nothing to others, nor to execution in order. They are
    /// not settled.
    fn put_off(&mut self, goals: &[Goal], walked: usize, bytes: usize) -> bool {
        self.execution.early.walked += walked as u64;
        let (now, put_off) = (self.now, &mut self.execution.early.put_off);
        if put_off.len() == put_off.capacity() {
            put_off.retain(|_, end| now < *end);
        }
        put_off.extend(goals.first().map(|goal| (*goal, now + PAUSE_TICKS + (bytes >> 20) as u64)));
        false
    }

    /// Executes a command ahead; whether the disk had room.
    pub(super) fn execute_one(&mut self, instance: Instance, number: usize) -> Result<bool, Fault> {
        let Some(planned) = self.execution.plan.get_mut(instance) else { return Ok(false) };
        let id = planned.header().map(|header| header.id);
        let (Some(part), Some(id)) = (&mut planned.part, id) else { return Ok(false) };
        let work = Work { instance, time_ms: planned.time_ms, commands: &[] };
        self.engine.note_ahead(instance);
        match part.execute(number, &work, &OnEngine::new(&self.engine)) {
            Err(fault) if fault.is_transient() => {
                // Execution in order meets the same, and says so.
                self.execution.early.is_full = true;
                return Ok(false);
            }
            result => result?,
        }
        self.execution.early.commands += 1;
        self.execution.count(instance, 1);
        self.execution.plan.executed_early(instance);
        if let Some(replies) = self.execution.plan.take_replies(instance)
            && let Some(reply) = self.batches.take(&id).and_then(|own| own.reply)
        {
            self.execution.has_answered = true;
            self.outputs.push(reply.executed(replies));
        }
        Ok(true)
    }
}
