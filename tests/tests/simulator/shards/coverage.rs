//! Counts what the moves of some runs have met.

use super::log::Applied;
use super::workload::is_not_served;
use crate::world::World;
use skink_engine::command::{Action, Step};

#[derive(Debug, Clone, Copy, Default)]
pub struct Coverage {
    /// The moves that have finished, by their source.
    pub finished: [u64; 2],
    pub aborted: u64,
    pub discarded: u64,
    /// Steps and pages that came too late, or twice.
    pub outdated: u64,
    /// Pages that end in the middle of a tree.
    pub partial_pages: u64,
    pub not_served: u64,
    /// The moves during which a process of either shard has ended, has received a hand-off, or had a corrupt disk.
    pub with_crash: u64,
    pub with_handoff: u64,
    pub with_corruption: u64,
    pub jobs: u64,
    pub script_calls: u64,
    /// Whether the current move has met each of those three.
    met: [bool; 3],
    running: usize,
}

impl Coverage {
    pub fn count(&mut self, shard: usize, applied: &Applied) {
        self.not_served += u64::from(is_not_served(&applied.reply));
        match (&applied.command.action, applied.transition.as_ref().map(|transition| &transition.step)) {
            (Action::Migrate(_) | Action::ChangeOwnership(_), _) if applied.reply.is_failure() => self.outdated += 1,
            (Action::Migrate(page), _) => {
                self.partial_pages += u64::from(page.complete_keys() < page.keys.len() as u64)
            }
            (_, Some(Step::Export(_))) => self.met = [false; 3],
            (_, Some(Step::Finish)) => self.finished[shard] += 1,
            (_, Some(Step::Abort(_))) => self.aborted += 1,
            (_, Some(Step::Discard)) => self.discarded += 1,
            _ => {}
        }
    }

    /// Looks for faults, once in each millisecond.
    pub fn observe(&mut self, shards: &[World; 2]) {
        let machines = || shards.iter().flat_map(|world| &world.machines);
        let processes = || machines().filter_map(|machine| machine.process.as_ref());
        let running = processes().count();
        let has_crashed = running < std::mem::replace(&mut self.running, running);
        if shards.iter().all(|world| world.reference.shard().state().ownership().current_move().is_none()) {
            return;
        }
        let has_handoff = processes().any(|process| process.node.handoff().is_some_and(|handoff| !handoff.is_done));
        let faults = [has_crashed, has_handoff, machines().any(|machine| machine.is_corrupt)];
        let counts = [&mut self.with_crash, &mut self.with_handoff, &mut self.with_corruption];
        for ((count, met), has_fault) in counts.into_iter().zip(&mut self.met).zip(faults) {
            *count += u64::from(has_fault && !std::mem::replace(met, true));
        }
    }

    /// Returns each count with its name.
    pub fn counts(&self) -> [(&'static str, u64); 12] {
        [
            ("moves from a", self.finished[0]),
            ("moves from b", self.finished[1]),
            ("aborted moves", self.aborted),
            ("discarded copies", self.discarded),
            ("outdated steps and pages", self.outdated),
            ("pages with a partial tree", self.partial_pages),
            ("commands not served", self.not_served),
            ("moves with a crash", self.with_crash),
            ("moves with a hand-off", self.with_handoff),
            ("moves with corruption", self.with_corruption),
            ("jobs", self.jobs),
            ("script calls", self.script_calls),
        ]
    }
}
