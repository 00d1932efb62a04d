//! Out-of-order execution, the core of speedy recovery (paper, section V.A): a command that a client waits for runs
//! before the old commands that it does not depend on.
//!
//! ```text
//! needed key --> the old batches that access it, oldest first --> in each: the commands on that key
//!                                                                   '--> and their dependencies on other keys
//! ```
//!
//! A recovering replica has many old commands to execute. A read, or a new command from its own clients, depends only
//! on those that access its keys. They are looked up in the dependency log (`DependencyLog`) and executed at once (R1);
//! the rest follow in order. No command therefore waits for the whole replay, only for any missing payloads that it
//! needs.
//!
//! The result equals that of executing everything in order (E1), because a command runs only after all earlier commands
//! that conflict with it. Overwrites do not conflict with each other, and a read needs only the last one. A command
//! that accesses all keys is executed in order, and no later command overtakes it. While any command has run out of
//! order, no cut is taken (R3), and multi-key reads see the log at least up to the last such command.

mod loading;
mod newest_first;

use super::partial_batch::{Loaded, LocalReads};
use super::{Node, ReadKey, ReadSet};
use crate::executor::Work;
use crate::header::BatchId;
use crate::parallelizer::executor::OnEngine;
use newest_first::NewestFirst;
use rustc_hash::{FxHashMap, FxHashSet};
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;

/// Headers entered into the dependency log per cycle (a few milliseconds). No request is answered until all are
/// entered.
const MAX_ENTERED: usize = 32 << 10;
/// Keys indexed in the dependency log per cycle (about 2 ms).
const MAX_INDEXED: usize = 40 << 10;
/// Payloads loaded per cycle for out-of-order execution. The rest wait for the next cycle.
const MAX_LOADS: usize = 64;
/// Loads per cycle that are guaranteed to reads, however many writes are waiting.
const LOADS_FOR_READS: usize = 32;
/// Minimum length of a key's chain of old batches for it to be cached. Rebuilding such a chain in every cycle would
/// take longer than executing it.
const LONG_CHAIN: usize = 4 * MAX_LOADS;
/// Maximum number of cached chains.
const MAX_LONG_CHAINS: usize = 64;
/// Maximum size of a command's transitive dependency closure. Larger ones are left to in-order execution.
const MAX_CLOSURE: usize = 256;
/// Maximum number of keys of a command in such a closure.
const MAX_WIDTH: usize = 4096;
/// Ticks before retrying a command whose closure is too large or exceeds the memory budget, plus one per MiB loaded.
const PAUSE_TICKS: u64 = 2;
/// Maximum number of waiting local batches that are tried per cycle.
const MAX_TRIES: usize = 64;

/// The state of out-of-order execution.
#[derive(Default)]
pub(super) struct OutOfOrder {
    /// Local batches that are delivered but not executed, longest waiting first.
    own: VecDeque<Instance>,
    /// Batches whose commands are in memory, with their sizes in bytes.
    loaded: VecDeque<(Instance, usize)>,
    loaded_bytes: usize,
    /// Payloads that clients wait for, with the tick of the last request and the number of requests.
    asked: FxHashMap<BatchId, (u64, u64)>,
    loads_left: usize,
    /// During a replay, the first new batch that has not been examined yet.
    pub(super) next_new: Instance,
    /// Whether a local client has waited for anything since the dependency log was started.
    pub(super) has_clients: bool,
    newest_first: NewestFirst,
    /// Cached chains of keys with many old batches: the unexecuted batches as of the last lookup, latest first.
    long_chains: FxHashMap<u32, Vec<Instance>>,
    /// Postponed closures that were too large, keyed by their first goal, with the tick at which to retry.
    deferred: FxHashMap<Goal, u64>,
    /// Goals visited without result since startup.
    walked: u64,
    /// Whether the disk was found full in this cycle.
    is_full: bool,
    /// Guard held by multi-key readers, which need a state without out-of-order execution.
    pub(super) views: Arc<()>,
    /// Reads answered since startup without waiting for older, unexecuted commands.
    pub(super) reads: u64,
    /// Commands executed out of order since startup.
    pub(super) commands: u64,
    /// Batches executed by newest-first replay since startup.
    pub(super) backward_batches: u64,
    /// The latest time of any batch entered into the dependency log.
    pub(super) time_ms: u64,
    /// The longest wait of a request since startup, in ticks, while old commands were outstanding.
    pub(super) longest_wait: u64,
}

impl OutOfOrder {
    /// Returns whether a multi-key read is in progress, which pauses out-of-order execution.
    pub(super) fn is_seen(&self) -> bool {
        Arc::strong_count(&self.views) > 1
    }

    /// Resets the state once all batches in the dependency log are executed or obsolete.
    pub(super) fn clear(&mut self) {
        self.own.clear();
        self.has_clients = false;
        self.next_new = Instance::ZERO;
        self.loaded.clear();
        self.loaded_bytes = 0;
        self.asked.clear();
        self.forget_chains();
    }

    /// Discards everything derived from the dependency chains, after they have changed.
    pub(super) fn forget_chains(&mut self) {
        self.newest_first = NewestFirst::default();
        self.long_chains.clear();
        self.deferred.clear();
    }

    /// Replenishes the load budget for reads.
    pub(super) fn load_for_reads(&mut self) {
        self.loads_left = self.loads_left.max(LOADS_FOR_READS);
    }

    /// Returns whether this cycle's load budget is exhausted.
    pub(super) fn wants_loads(&self) -> bool {
        self.loads_left == 0
    }

    /// Caches the rest of a key's chain for later cycles, if it is long.
    fn remember(&mut self, digest: u32, chain: Vec<Instance>) {
        if chain.len() >= LONG_CHAIN && self.long_chains.len() < MAX_LONG_CHAINS {
            self.long_chains.insert(digest, chain);
        }
    }

    /// Stops accounting for a batch's commands, if it is the most recently loaded one.
    pub(super) fn unload(&mut self, instance: Instance) {
        if let Some((_, bytes)) = self.loaded.pop_back_if(|(last, _)| *last == instance) {
            self.loaded_bytes -= bytes;
        }
    }

    /// Returns whether a payload that a client waits for is in flight.
    pub(super) fn expects_payload(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Returns the number of local batches that are waiting.
    pub(super) fn waiting(&self) -> usize {
        self.own.len()
    }
}

/// A unit of work: the commands of one batch that access one key digest.
type Goal = (Instance, u32);

impl Node {
    /// Maintains the dependency log, and enters delivered batches into it if a local request waits behind other
    /// batches.
    pub(super) fn extend_dependency_log(&mut self) {
        let executed = self.execution.progress.instance;
        self.execution.dependency_log.release(executed);
        if self.execution.dependency_log.entered().is_none() {
            self.execution.out_of_order.clear();
        }
        self.unload_beyond(self.options.out_of_order_bytes);
        let is_asked = self.reads.highest_index(self.execution.covered()).is_some_and(|index| index > executed);
        let is_read = is_asked || self.reads.parked() > 0;
        let is_behind = self.is_behind();
        self.execution.out_of_order.has_clients |= is_read || is_behind && self.batches.len() > 0;
        let is_wanted = self.execution.out_of_order.has_clients || is_behind && self.may_replay_newest_first();
        if is_wanted || self.handoffs.is_open() || self.execution.dependency_log.entered().is_some() {
            self.enter_delivered();
        }
    }

    /// Enters delivered batches into the dependency log, up to the per-cycle limit.
    pub(super) fn enter_delivered(&mut self) {
        // A donor's cut would cover most of them, and no request can be answered before there is a session.
        if self.may_still_fast_forward() {
            return;
        }
        // Answer the first requests by searching, which is faster than indexing.
        let is_table_next = self.is_behind() && self.execution.dependency_log.entered().is_none();
        // No request is answered before the leader's log sync arrives either, and indexing would delay that.
        let waits = self.log.defers() || self.is_just_started() && !self.protocol.accepts();
        // Replay resumes as soon as indexing is done.
        self.needs_poll |= !waits && self.waits_for_table();
        let execution = &mut self.execution;
        if !execution.goes_on() {
            return;
        }
        let executed = execution.progress.instance;
        if execution.dependency_log.entered().is_none() {
            execution.dependency_log.begin(&execution.progress, execution.delivered());
        }
        let entered = execution.dependency_log.entered().unwrap_or(executed);
        let skipped = usize::try_from(entered.get() - executed.get()).unwrap_or(usize::MAX);
        execution.dependency_log.reserve(execution.delivered.len().saturating_sub(skipped));
        for delivered in execution.delivered.iter().skip(skipped).take(MAX_ENTERED) {
            let own = delivered.batch().and_then(|id| self.batches.get(&id));
            let local = own.map_or(LocalReads::None, |own| LocalReads::of(&own.commands, |key| self.engine.hash(key)));
            execution.dependency_log.enter(delivered, local);
            if own.is_some() {
                execution.out_of_order.own.push_back(delivered.instance);
            }
        }
        execution.out_of_order.time_ms = execution.out_of_order.time_ms.max(execution.dependency_log.time_ms());
        let has_all = waits || !is_table_next && execution.dependency_log.index(MAX_INDEXED, executed);
        if !has_all || execution.dependency_log.entered() < Some(execution.delivered()) {
            self.needs_poll = true;
        }
    }

    /// Returns whether replay should yield this thread to indexing. Searches can serve a few clients; the others wait
    /// until the keys are indexed.
    pub(super) fn waits_for_table(&self) -> bool {
        self.execution.out_of_order.has_clients
            && self.execution.dependency_log.unindexed() > self.options.out_of_order_lag
            && self.is_behind()
    }

    /// Returns whether out-of-order execution is both worthwhile and currently safe.
    pub(super) fn may_execute_out_of_order(&self) -> bool {
        self.is_behind()
            && !self.execution.out_of_order.is_seen()
            && !self.execution.is_within_a_batch()
            && !self.handoffs.is_asking()
    }

    /// Updates the longest request wait, if old commands may be its cause.
    pub(super) fn note_waits(&mut self) {
        if self.is_behind() {
            self.execution.out_of_order.longest_wait =
                self.execution.out_of_order.longest_wait.max(self.longest_wait());
        }
    }

    /// Returns how many ticks the oldest request has waited.
    pub(super) fn longest_wait(&self) -> u64 {
        let oldest = self.reads.oldest_parked().into_iter().chain(self.batches.oldest()).min();
        oldest.map_or(0, |since| self.now.saturating_sub(since))
    }

    /// Executes delivered local batches out of order, if many old batches precede them.
    pub(super) fn execute_out_of_order(&mut self) -> Result<(), Fault> {
        self.execution.out_of_order.loads_left = MAX_LOADS;
        self.execution.out_of_order.is_full = false;
        if self.execution.out_of_order.own.is_empty() || !self.may_execute_out_of_order() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        for _ in 0..self.execution.out_of_order.own.len().min(MAX_TRIES) {
            let Some(instance) = self.execution.out_of_order.own.pop_front() else { break };
            let is_over = instance <= self.executed() || self.execution.dependency_log.is_executed(instance);
            if !is_over && !self.execute_own(instance, &mut reader)? {
                self.execution.out_of_order.own.push_back(instance);
            }
            if self.execution.out_of_order.loads_left == 0 {
                self.needs_poll = true;
                break;
            }
        }
        Ok(())
    }

    /// Tries to execute a local batch out of order. Returns whether it is now fully executed.
    fn execute_own(&mut self, instance: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if self.execution.dependency_log.barrier(instance).is_some() || self.execution.is_covered_by_handoff(instance) {
            return Ok(false);
        }
        if !self.load(instance, reader)? {
            return Ok(false);
        }
        let log_entry = self.execution.dependency_log.get(instance);
        let part = log_entry.and_then(|log_entry| log_entry.part.as_ref());
        let touches = part.and_then(|part| part.loaded.as_ref()).and_then(Loaded::all_touches);
        let Some(touches) = touches.filter(|keys| self.execution.dependency_log.can_look_up(keys.len(), instance))
        else {
            return Ok(false);
        };
        let mut is_ready = true;
        for digest in &touches {
            if let Some(before) = self.execution.dependency_log.last_conflict(instance, *digest) {
                is_ready &= self.settle_chain(*digest, before, reader)?;
            }
        }
        let goals: Vec<Goal> = touches.iter().map(|digest| (instance, *digest)).collect();
        Ok(is_ready && self.settle(&goals, reader)? && self.execute_keyless(instance, reader)?)
    }

    /// Executes a batch's keyless commands. No dependency chain reaches them, but the batch's reply needs them.
    fn execute_keyless(&mut self, instance: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if self.execution.dependency_log.is_executed(instance) {
            return Ok(true);
        }
        if !self.load(instance, reader)? {
            return Ok(false);
        }
        let part = self.execution.dependency_log.get(instance).and_then(|log_entry| log_entry.part.as_ref());
        for number in part.map(|part| part.keyless()).unwrap_or_default() {
            if !self.execute_one(instance, number)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Executes the old commands up to `upto` that a read depends on, as far as possible now. The caller consults the
    /// dependency log for what remains.
    pub(super) fn demand(
        &mut self,
        touches: &ReadSet,
        upto: Instance,
        reader: &mut BodyReader<'_>,
    ) -> Result<(), Fault> {
        let ReadSet::Keys(keys) = touches else { return Ok(()) };
        if self.execution.dependency_log.barrier(upto).is_some() || !self.may_execute_out_of_order() {
            return Ok(());
        }
        // Continue past unsettled keys, so that the missing payloads of several keys are requested at once.
        let (mut unsettled, walked) = (0, self.execution.out_of_order.walked);
        for key in keys {
            unsettled += usize::from(!self.settle_for_read(key, upto, reader)?);
            if unsettled == MAX_LOADS || self.execution.out_of_order.walked - walked > MAX_WIDTH as u64 / 4 {
                break;
            }
        }
        Ok(())
    }

    /// Returns the instance of a key's current version, or zero if unknown.
    pub(super) fn last_written(&self, key: &ReadKey) -> Instance {
        self.engine.revision_of(&key.key).map_or(Instance::ZERO, |revision| revision.instance())
    }

    /// Executes the commands that a read of `key` must see. Returns whether none remain.
    fn settle_for_read(&mut self, key: &ReadKey, upto: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        let awaited = |node: &Node| node.execution.dependency_log.awaited(key, upto, |key| node.last_written(key));
        let digest = key.hash.digest();
        let Some(last) = awaited(self) else { return Ok(true) };
        self.ask_for_payload(last);
        if let Some(before) = self.execution.dependency_log.last_conflict(last, digest)
            && !self.settle_chain(digest, before, reader)?
        {
            return Ok(false);
        }
        if !self.settle(&[(last, digest)], reader)? {
            return Ok(false);
        }
        // Go further back if that batch overwrote another key with the same digest, or if its command failed.
        awaited(self).map_or(Ok(true), |rest| self.settle_chain(digest, rest, reader))
    }

    /// Executes all old commands on a key up to `upto`, oldest first. Returns whether none remain.
    fn settle_chain(&mut self, digest: u32, upto: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        while self.execution.out_of_order.loads_left > 0 && !self.execution.out_of_order.is_full {
            let known = self.execution.out_of_order.long_chains.remove(&digest);
            let is_new = known.is_none();
            let mut chain = known.unwrap_or_else(|| self.execution.dependency_log.chain(digest, upto).collect());
            // Request the missing payloads all at once.
            for instance in chain.iter().rev().take(MAX_LOADS) {
                self.ask_for_payload(*instance);
            }
            let mut is_settled = true;
            while let Some(next) = chain.last().copied().filter(|next| is_settled && *next <= upto) {
                is_settled = self.execution.dependency_log.has_settled(next, digest)
                    || self.settle(&[(next, digest)], reader)?;
                if is_settled {
                    chain.pop();
                }
            }
            // If a cached chain is used up, loop to look for batches that were added after it.
            if is_new || !chain.is_empty() {
                self.execution.out_of_order.remember(digest, chain);
                return Ok(is_settled);
            }
        }
        Ok(false)
    }

    /// Executes `goals`, preceded by their transitive dependencies on other keys. Returns whether it succeeded.
    /// Executes nothing unless all dependencies are available.
    fn settle(&mut self, goals: &[Goal], reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if goals
            .first()
            .is_some_and(|goal| self.execution.out_of_order.deferred.get(goal).is_some_and(|end| self.now < *end))
        {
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
            let dependency_log = &self.execution.dependency_log;
            let part = dependency_log.get(instance).and_then(|log_entry| log_entry.part.as_ref());
            let Some((part, loaded)) = part.and_then(|part| Some((part, part.loaded.as_ref()?))) else {
                return Ok(false);
            };
            if std::mem::replace(&mut last, instance) != instance {
                bytes += loaded.bytes();
            }
            for number in loaded.touching(digest).filter(|number| !part.is_done(*number)) {
                // A command is visited once for each of its keys.
                if !commands.insert((instance, number)) {
                    continue;
                }
                let Some(touches) = loaded.touches(number).filter(|keys| keys.len() <= most.max(MAX_WIDTH)) else {
                    return Ok(false);
                };
                // Without the index, each of its keys would need a search over all old batches.
                if touches.len() > MAX_CLOSURE && !dependency_log.can_look_up(touches.len(), instance) {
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
            for before in dependency_log.conflicts(instance, digest).take(most) {
                if seen.insert((before, digest)) {
                    heap.push((before, digest));
                }
            }
            if seen.len() > most {
                return Ok(self.deferred(goals, seen.len(), bytes));
            }
        }
        if !is_complete && self.execution.out_of_order.wants_loads() && bytes > self.options.out_of_order_bytes {
            return Ok(self.deferred(goals, seen.len(), bytes));
        }
        // `count` does not short-circuit, so all missing keys are requested at once.
        let missing = keys.into_iter().filter(|key| !self.is_covered_by_handoff(*key)).count();
        if !is_complete || missing > 0 {
            self.execution.out_of_order.walked += seen.len() as u64;
            return Ok(false);
        }
        for (instance, number) in commands {
            if !self.execute_one(instance, number)? {
                return Ok(false);
            }
        }
        for (instance, digest) in seen {
            if let Some(part) =
                self.execution.dependency_log.get_mut(instance).and_then(|log_entry| log_entry.part.as_mut())
            {
                part.settle(digest);
            }
        }
        Ok(true)
    }

    /// Postpones goals whose closure is too large, after `walked` goals were visited and `bytes` bytes loaded. Retrying
    /// in every cycle would starve other requests and in-order execution. Always returns `false` (not settled).
    fn deferred(&mut self, goals: &[Goal], walked: usize, bytes: usize) -> bool {
        self.execution.out_of_order.walked += walked as u64;
        let (now, deferred) = (self.now, &mut self.execution.out_of_order.deferred);
        if deferred.len() == deferred.capacity() {
            deferred.retain(|_, end| now < *end);
        }
        deferred.extend(goals.first().map(|goal| (*goal, now + PAUSE_TICKS + (bytes >> 20) as u64)));
        false
    }

    /// Executes one command out of order. Returns `false` if the disk is full.
    pub(super) fn execute_one(&mut self, instance: Instance, number: usize) -> Result<bool, Fault> {
        // `extend_dependency_log` must run between in-order execution and this, to release the executed batches.
        assert!(instance > self.executed(), "E3: a batch that was executed in order is not executed again");
        let Some(log_entry) = self.execution.dependency_log.get_mut(instance) else { return Ok(false) };
        let id = log_entry.header().map(|header| header.id);
        let (Some(part), Some(id)) = (&mut log_entry.part, id) else { return Ok(false) };
        let work = Work { instance, time_ms: log_entry.time_ms, commands: &[] };
        self.engine.note_ahead(instance);
        match part.execute(number, &work, &OnEngine::new(&self.engine)) {
            Err(fault) if fault.is_transient() => {
                // In-order execution will hit the same error and report it.
                self.execution.out_of_order.is_full = true;
                return Ok(false);
            }
            result => result?,
        }
        self.execution.out_of_order.commands += 1;
        self.execution.count(instance, 1);
        self.execution.dependency_log.executed_out_of_order(instance);
        if let Some(replies) = self.execution.dependency_log.take_replies(instance)
            && let Some(reply) = self.batches.take(&id).and_then(|own| own.reply)
        {
            self.execution.has_answered = true;
            self.outputs.push(reply.executed(replies));
        }
        Ok(true)
    }
}
