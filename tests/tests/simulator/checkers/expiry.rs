//! E4: a minority of wrong clocks expires no key early by more than 0.25 s plus a round trip.
//!
//! A key expires early by as much as the time of its write was behind, plus as much as the time of a later command or
//! read is ahead. The checker adds the largest of each, and so covers every TTL that any write could have set.

use crate::clock::START_MS;
use crate::plan::MS;
use crate::world::World;

/// The simulated network's longest round trip takes 40 ms.
const MAX_EARLY_MS: u64 = 250 + 40;

#[derive(Default)]
pub struct EarlyExpiry {
    /// The right time at which each batch, and each script call, was submitted.
    batches: Vec<u64>,
    calls: Vec<u64>,
    /// The numbers of log entries and script runs that have been checked.
    steps: usize,
    runs: usize,
    /// The most by which the time of a write was before its submission.
    behind_ms: u64,
}

impl EarlyExpiry {
    /// Checks what has happened in the last millisecond.
    pub fn check(&mut self, world: &World) -> Result<(), String> {
        let right_ms = START_MS + world.now / MS;
        let (steps, scripts) = (world.reference.steps(), &world.checkers.scripts);
        self.batches.resize(world.batches.last() as usize + 1, right_ms);
        self.calls.resize(scripts.calls.len(), right_ms);
        let batches = steps[self.steps..].iter().filter_map(|it| Some((self.batches[it.batch? as usize], it.time_ms)));
        let calls = scripts.runs[self.runs..].iter().map(|run| (self.calls[run.call], run.now_ms));
        for (submitted_ms, time_ms) in batches.chain(calls) {
            self.behind_ms = self.behind_ms.max(submitted_ms.saturating_sub(time_ms));
        }
        (self.steps, self.runs) = (steps.len(), scripts.runs.len());

        let of_reads = world.machines.iter().filter_map(|machine| machine.process.as_ref()?.node.cluster_time_ms());
        let latest_ms = of_reads.chain(steps.last().map(|step| step.time_ms)).max().unwrap_or(0);
        let (behind_ms, ahead_ms) = (self.behind_ms, latest_ms.saturating_sub(right_ms));
        if behind_ms + ahead_ms > MAX_EARLY_MS {
            return Err(format!("E4: a write was {behind_ms} ms behind, and the time is {ahead_ms} ms ahead"));
        }
        Ok(())
    }
}
