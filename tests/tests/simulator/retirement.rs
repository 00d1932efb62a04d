//! The operator retires the cluster and cancels that again, over and over. Steps of earlier splits arrive late.

use crate::plan::MS;
use crate::process::Input;
use crate::world::{Next, World};
use skink_engine::command::{ShardChange, ShardState, SplitId, SplitStep};

/// How often the operator looks at the cluster, and repeats a step that has not happened.
const INTERVAL: u64 = 10 * MS;

/// The step that the operator is working on.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    Retire(SplitId),
    Cancel(SplitId),
}

impl World {
    pub fn retirement_event(&mut self, event: Event) {
        let settings = self.reference.model().settings();
        let has_executed = |split| {
            let mut processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
            processes.any(|process| process.engine.store().shard_state() == ShardState::Retired(split))
        };
        let (delay, next) = match event {
            Event::Retire(split) if has_executed(split) => {
                self.checkers.retirement.begin(self.history.stamp());
                (if self.has_faults { self.random.timing.between(MS, 800 * MS) } else { 0 }, Event::Cancel(split))
            }
            // A proposal may be stranded at a former leader.
            Event::Retire(split) if !self.has_faults => (0, Event::Cancel(split)),
            Event::Retire(split) => {
                self.propose_step(SplitStep::Retire, split);
                (INTERVAL, event)
            }
            Event::Cancel(split) if settings.ended_splits.last() != Some(split) => {
                self.checkers.retirement.end();
                self.propose_step(SplitStep::Cancel, split);
                (INTERVAL, event)
            }
            Event::Cancel(_) if !self.has_faults => return,
            Event::Cancel(split) => {
                let late = [SplitStep::Retire, SplitStep::Cancel, SplitStep::Replace];
                let step = late[self.random.workload.below(late.len() as u64) as usize];
                self.propose_step(step, split);
                (self.random.timing.between(MS, 1000 * MS), Event::Retire(SplitId(split.0 + 1)))
            }
        };
        self.plan_in(delay, Next::Retirement(next));
    }

    /// Asks whichever replica leads to propose a step.
    fn propose_step(&mut self, step: SplitStep, split: SplitId) {
        let last_ended = self.reference.model().settings().ended_splits.last();
        for at in 0..self.machines.len() {
            if self.machines[at].process.is_some() {
                self.input(at, Input::ChangeShard(ShardChange { step, split, last_ended }));
            }
        }
    }
}
