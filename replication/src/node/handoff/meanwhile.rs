//! What is decided while the state is handed over, or old commands are executed: it is executed at once where nothing of it has to be waited
//! for (the paper's Algorithm 1, lines 28 to 33). Left for the end, it would have to be read from the log, and clients would wait.
//!
//! ```text
//! behind the split point, in order:  batch --> batch --> batch ...        each once
//!   of each, a command is executed if all before it that conflict with it are, and
//!     it only writes over them, or they are here
//!   what is left of it is executed when all is here
//! ```

use super::super::burst::Turn;
use super::super::execution::Execution;
use super::super::part::Loaded;
use super::{FORESEEN, Node};
use rustc_hash::FxHashSet;
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::log::BodyReader;
use skink_engine::position::Instance;
use std::sync::Arc;

/// What is executed in one turn is about so much at most: what this replica's own clients ask for goes first, and waits for no more
/// than that.
const MAX_COMMANDS: u64 = 128;
const MAX_BYTES: usize = 256 << 10;

/// The commands of a batch, as far as they can be executed.
#[derive(Default)]
struct Ripe {
    commands: Vec<usize>,
    /// Keys of which nothing is left in it afterwards.
    settled: Vec<u32>,
}

impl Node {
    /// Executes what is decided behind the split point, as far as one turn goes.
    pub(in crate::node) fn execute_meanwhile(&mut self) -> Result<(), Fault> {
        let Some(mut next) = self.next_new_batch() else { return Ok(()) };
        // A replay has few and long turns.
        let times = if self.handoffs.is_open() { 1 } else { 4 };
        // A segment that is not installed would be by the first command on it, while somebody waits for an answer.
        if !self.execution.are_installed || !self.may_execute_early() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        let (mut commands, mut bytes, turn) = (0, 0, Turn::begin(&engine));
        while self.execution.plan.get(next).is_some() && self.execution.plan.barrier(next).is_none() {
            let is_short = times > 1 && commands > 0 && self.execution.rest.cuts_short(&turn, self.now);
            // No cycle follows for its sake: what is left at the end is executed then.
            if is_short
                || commands >= times as u64 * MAX_COMMANDS
                || bytes >= times * MAX_BYTES
                || turn.is_slow(commands)
            {
                break;
            }
            let Some((executed, size)) = self.execute_ripe(next, &mut reader)? else { break };
            (commands, bytes) = (commands + executed, bytes + size);
            next = next.next();
        }
        match self.handoffs.open() {
            Some(open) => open.next = next,
            None => self.execution.early.next_new = next,
        }
        Ok(())
    }

    /// The first batch behind the split point that was not looked at, while something before that point is not here.
    fn next_new_batch(&mut self) -> Option<Instance> {
        if let Some(open) = self.handoffs.open() {
            return Some(open.next);
        }
        let split = self.execution.split.filter(|split| *split > self.executed())?;
        // Without clients it is worth more that checkpoints stay possible.
        let is_wanted = !self.stays_in_order() && (self.execution.early.has_clients || !self.is_in_order());
        (is_wanted && self.execution.plan.is_indexed()).then(|| self.execution.early.next_new.max(split.next()))
    }

    /// Whether nothing is executed ahead that nobody waits for: a state that is in order gets a donor without holding anybody up.
    pub(in crate::node) fn stays_in_order(&self) -> bool {
        self.options.recovery.hands_over() && self.is_in_order()
    }

    /// Executes what can be executed of a batch; how many commands, and the bytes of the batch. `None` where it isn't here, or
    /// there is no room on the disk.
    pub(in crate::node) fn execute_ripe(
        &mut self,
        instance: Instance,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<(u64, usize)>, Fault> {
        let plan = &self.execution.plan;
        if plan.is_executed(instance) || plan.get(instance).is_none_or(|planned| planned.header().is_none()) {
            return Ok(Some((0, 0)));
        }
        if !self.load(instance, reader)? {
            return Ok(None);
        }
        let Some((ripe, size)) = self.ripe(instance) else { return Ok(None) };
        let count = ripe.commands.len() as u64;
        for numbers in ripe.commands.chunks(FORESEEN) {
            let part = self.execution.plan.get(instance).and_then(|planned| planned.part.as_ref());
            if let Some(loaded) = part.and_then(|part| part.loaded.as_ref()) {
                self.engine.foresee(numbers.iter().filter_map(|number| loaded.command(*number)));
            }
            for number in numbers {
                if !self.execute_one(instance, *number)? {
                    return Ok(None);
                }
            }
        }
        let Execution { plan, early, .. } = &mut self.execution;
        if let Some(part) = plan.get_mut(instance).and_then(|planned| planned.part.as_mut()) {
            ripe.settled.into_iter().for_each(|digest| part.settle(digest));
            if part.is_whole() {
                part.loaded = None;
                early.unload(instance);
            }
        }
        Ok(Some((count, size)))
    }

    /// What of a batch can be executed, and the batch's bytes.
    fn ripe(&mut self, instance: Instance) -> Option<(Ripe, usize)> {
        let open = self.handoffs.open();
        let plan = &self.execution.plan;
        let part = plan.get(instance)?.part.as_ref()?;
        let loaded: &Loaded = part.loaded.as_ref()?;
        let mut ripe = Ripe::default();
        let mut left: FxHashSet<u32> = FxHashSet::default();
        for number in 0..part.len() {
            let keys = loaded.touches(number)?;
            let is_done = part.is_done(number);
            let is_blind = loaded.is_blind(number);
            let is_free = |key: &KeyHash| {
                let digest = key.digest();
                let is_next = !left.contains(&digest) && plan.last_conflict(instance, digest).is_none();
                is_next && (is_blind || open.as_ref().is_none_or(|open| open.has(*key)))
            };
            if !is_done && !keys.iter().all(is_free) {
                left.extend(keys.iter().map(|key| key.digest()));
                continue;
            }
            ripe.settled.extend(keys.iter().map(|key| key.digest()));
            if !is_done {
                ripe.commands.push(number);
            }
        }
        ripe.settled.retain(|digest| !left.contains(digest));
        Some((ripe, loaded.bytes()))
    }
}
