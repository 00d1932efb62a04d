//! Executes new commands during a hand-off or replay as soon as they have no outstanding dependencies, as in speedy
//! recovery (paper, section V.A, Algorithm 1, lines 28 to 33). If they were left until the end, they would have to be
//! read back from the WAL while clients wait.
//!
//! ```text
//! after the split point, in order:  batch --> batch --> batch ...        each visited once
//!   a command is executed if all earlier conflicting commands are, and
//!     it is a blind write or its keys have been handed over
//!   the remaining commands are executed once the state is complete
//! ```

use super::super::execution::Execution;
use super::super::execution_budget::TimeSlice;
use super::super::partial_batch::Loaded;
use super::{FORESEEN, Node};
use rustc_hash::FxHashSet;
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use std::sync::Arc;

/// Approximate limits of one time slice. They bound the delay for local clients, whose requests have priority.
const MAX_COMMANDS: u64 = 128;
const MAX_BYTES: usize = 256 << 10;

/// The commands of a batch that are ready to execute.
#[derive(Default)]
struct ReadyCommands {
    commands: Vec<usize>,
    /// Digests of the keys on which the batch has no commands left afterwards.
    settled: Vec<u32>,
}

impl Node {
    /// Executes ready commands after the split point, for at most one time slice.
    pub(in crate::node) fn execute_new_commands(&mut self) -> Result<(), Fault> {
        let Some(mut next) = self.next_new_batch() else { return Ok(()) };
        // Replay has fewer and longer time slices than a hand-off.
        let times = if self.handoffs.is_open() { 1 } else { 4 };
        // Otherwise these commands would install segments while a client waits for an answer.
        if !self.execution.are_installed || !self.may_execute_out_of_order() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        let (mut commands, mut bytes, turn) = (0, 0, TimeSlice::begin(&engine));
        while self.execution.dependency_log.get(next).is_some() && self.execution.dependency_log.barrier(next).is_none()
        {
            let is_short = times > 1 && commands > 0 && self.execution.rest.cuts_short(&turn, self.now);
            // Do not request another cycle for this: whatever remains is executed at the end of recovery.
            if is_short
                || commands >= times as u64 * MAX_COMMANDS
                || bytes >= times * MAX_BYTES
                || turn.is_slow(commands)
            {
                break;
            }
            let Some((executed, size)) = self.execute_ready_commands(next, &mut reader)? else { break };
            (commands, bytes) = (commands + executed, bytes + size);
            next = next.next();
        }
        match self.handoffs.open() {
            Some(open) => open.next = next,
            None => self.execution.out_of_order.next_new = next,
        }
        Ok(())
    }

    /// Returns the first unvisited batch after the split point, while the state up to that point is incomplete.
    fn next_new_batch(&mut self) -> Option<Instance> {
        if let Some(open) = self.handoffs.open() {
            return Some(open.next);
        }
        let split = self.execution.split.filter(|split| *split > self.executed())?;
        // Without clients, staying in order is worth more, because it keeps checkpoints possible.
        let is_wanted = !self.stays_in_order() && (self.execution.out_of_order.has_clients || !self.is_in_order());
        (is_wanted && self.execution.dependency_log.is_indexed())
            .then(|| self.execution.out_of_order.next_new.max(split.next()))
    }

    /// Returns whether to avoid out-of-order execution that no client waits for. A replica whose state is in order can
    /// start a hand-off without pausing its clients.
    pub(in crate::node) fn stays_in_order(&self) -> bool {
        self.options.recovery.uses_handoff() && self.is_in_order()
    }

    /// Executes the ready commands of a batch. Returns their number and the batch's size in bytes, or `None` if the
    /// batch cannot be loaded or the disk is full.
    pub(in crate::node) fn execute_ready_commands(
        &mut self,
        instance: Instance,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<(u64, usize)>, Fault> {
        let dependency_log = &self.execution.dependency_log;
        if dependency_log.is_executed(instance)
            || dependency_log.get(instance).is_none_or(|log_entry| log_entry.header().is_none())
        {
            return Ok(Some((0, 0)));
        }
        if !self.load(instance, reader)? {
            return Ok(None);
        }
        let Some((ready_commands, size)) = self.ready_commands(instance) else { return Ok(None) };
        let count = ready_commands.commands.len() as u64;
        for numbers in ready_commands.commands.chunks(FORESEEN) {
            let part = self.execution.dependency_log.get(instance).and_then(|log_entry| log_entry.part.as_ref());
            if let Some(loaded) = part.and_then(|part| part.loaded.as_ref()) {
                self.engine.prefetch(numbers.iter().filter_map(|number| loaded.command(*number)));
            }
            for number in numbers {
                if !self.execute_one(instance, *number)? {
                    return Ok(None);
                }
            }
        }
        let Execution { dependency_log, out_of_order, .. } = &mut self.execution;
        if let Some(part) = dependency_log.get_mut(instance).and_then(|log_entry| log_entry.part.as_mut()) {
            ready_commands.settled.into_iter().for_each(|digest| part.settle(digest));
            if part.is_whole() {
                part.loaded = None;
                out_of_order.unload(instance);
            }
        }
        Ok(Some((count, size)))
    }

    /// Returns the ready commands of a batch, and the batch's size in bytes.
    fn ready_commands(&mut self, instance: Instance) -> Option<(ReadyCommands, usize)> {
        let open = self.handoffs.open();
        let dependency_log = &self.execution.dependency_log;
        let part = dependency_log.get(instance)?.part.as_ref()?;
        let loaded: &Loaded = part.loaded.as_ref()?;
        let mut ready_commands = ReadyCommands::default();
        let mut left: FxHashSet<u32> = FxHashSet::default();
        for number in 0..part.len() {
            let keys = loaded.touches(number)?;
            let is_done = part.is_done(number);
            let is_blind = loaded.is_blind(number);
            let is_free = |key: &KeyHash| {
                let digest = key.digest();
                let is_next = !left.contains(&digest) && dependency_log.last_conflict(instance, digest).is_none();
                is_next && (is_blind || open.as_ref().is_none_or(|open| open.has(*key)))
            };
            if !is_done && !keys.iter().all(is_free) {
                left.extend(keys.iter().map(|key| key.digest()));
                continue;
            }
            ready_commands.settled.extend(keys.iter().map(|key| key.digest()));
            if !is_done {
                ready_commands.commands.push(number);
            }
        }
        ready_commands.settled.retain(|digest| !left.contains(digest));
        Some((ready_commands, loaded.bytes()))
    }
}
