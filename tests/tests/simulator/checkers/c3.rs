//! C3 of moves: the source's log alone decides a move. The target owns the slots only after their release, and discards
//! its copy only after an abort.

use crate::shards::log::Transition;
use skink_engine::command::Step;
use skink_engine::key::slot::SlotSet;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Open,
    Released,
    Aborted,
}

/// For each shard, its moves by its number of steps after their start.
#[derive(Debug, Default)]
pub struct Decisions([BTreeMap<u64, (SlotSet, Decision)>; 2]);

impl Decisions {
    pub fn check(&mut self, shard: usize, transition: &Transition) -> Result<(), String> {
        let Transition { step, before, state } = transition;
        let required = match step {
            Step::Own(_) => Decision::Released,
            Step::Discard => Decision::Aborted,
            _ => {
                self.record(shard, step, state.ownership().steps);
                return Ok(());
            }
        };
        let import = before.current_move().unwrap();
        match self.0[1 - shard].get(&import.peer_steps) {
            Some((slots, decision)) if *slots == import.slots && *decision == required => Ok(()),
            other => Err(format!("C3: shard {shard} takes {step:?}, but the source's log has {other:?}")),
        }
    }

    fn record(&mut self, source: usize, step: &Step, steps: u64) {
        let moves = &mut self.0[source];
        match step {
            Step::Export(moving) => drop(moves.insert(steps, (moving.slots.clone(), Decision::Open))),
            Step::Release { .. } => moves.values_mut().next_back().unwrap().1 = Decision::Released,
            Step::Abort(_) => moves.values_mut().next_back().unwrap().1 = Decision::Aborted,
            _ => {}
        }
    }
}
