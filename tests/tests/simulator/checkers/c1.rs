//! C1 of moves: at most one shard serves a slot. The two logs never own it at once, and no replica answers a read of it
//! while the other shard's log owns it.

use crate::shards::groups::Group;
use crate::shards::log::Transition;
use crate::shards::workload::is_not_served;
use crate::world::World;
use skink_engine::command::Step;
use std::ops::Range;

/// A period, in stamps of the history, during which a shard has certainly owned a group.
#[derive(Debug)]
struct Tenure {
    shard: usize,
    stamps: Range<u64>,
    has_ended: bool,
    is_frozen: bool,
}

/// Follows the steps of both shards, without trusting the ownership that results from them.
#[derive(Debug)]
pub struct Owners([Vec<Tenure>; Group::COUNT]);

impl Tenure {
    fn new(shard: usize, stamp: u64) -> Tenure {
        Tenure { shard, stamps: stamp..stamp, has_ended: false, is_frozen: false }
    }
}

impl Default for Owners {
    fn default() -> Owners {
        Owners(std::array::from_fn(|_| vec![Tenure::new(0, 0)]))
    }
}

impl Owners {
    fn current(&self, group: Group) -> Option<&Tenure> {
        self.0[group.index()].last().filter(|tenure| !tenure.has_ended)
    }

    pub fn owner(&self, group: Group) -> Option<usize> {
        self.current(group).map(|tenure| tenure.shard)
    }

    pub fn is_frozen(&self, group: Group) -> bool {
        self.current(group).is_some_and(|tenure| tenure.is_frozen)
    }

    /// Records that all steps up to this stamp have been checked.
    pub fn advance(&mut self, stamp: u64) {
        let current = self.0.iter_mut().filter_map(|tenures| tenures.last_mut()).filter(|tenure| !tenure.has_ended);
        current.for_each(|tenure| tenure.stamps.end = stamp);
    }

    /// Checks a step that was decided before this stamp.
    pub fn check(&mut self, shard: usize, transition: &Transition, stamp: u64) -> Result<(), String> {
        for group in Group::among(&transition.slots()) {
            let owner = self.owner(group);
            let tenures = &mut self.0[group.index()];
            let last = tenures.last_mut().unwrap();
            match transition.step {
                Step::Own(_) if owner.is_some() => return Err(format!("C1: both shards own {group:?}")),
                Step::Own(_) => tenures.push(Tenure::new(shard, stamp)),
                Step::Freeze => last.is_frozen = true,
                Step::Abort(_) => last.is_frozen = false,
                Step::Release { .. } => last.has_ended = true,
                _ => {}
            }
        }
        let owned = transition.state.ownership().owned();
        let expected: Vec<Group> = Group::all().filter(|group| self.owner(*group) == Some(shard)).collect();
        match Group::among(&owned) {
            found if found == expected && found.iter().all(|group| owned.includes(group.slots())) => Ok(()),
            _ => Err(format!("C1: shard {shard} owns {owned} after {:?}, instead of {expected:?}", transition.step)),
        }
    }

    /// Checks the local reads of a whole run.
    pub fn check_reads(&self, shards: &[World; 2]) -> Result<(), String> {
        for (shard, world) in shards.iter().enumerate() {
            for read in world.checkers.heard.reads.iter().filter(|read| !is_not_served(&read.reply)) {
                let mut tenures = Group::touched_by(&read.command).into_iter().flat_map(|group| &self.0[group.index()]);
                let covers = |it: &Tenure| it.stamps.contains(&read.invoked) && it.stamps.contains(&read.returned);
                if tenures.any(|tenure| tenure.shard != shard && covers(tenure)) {
                    return Err(format!("C1: shard {shard} has served {read:?}, while the other owned its keys"));
                }
            }
        }
        Ok(())
    }
}
