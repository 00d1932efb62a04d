//! Once the faults are healed, every move ends with nobody's help. Each slot then has exactly one owner, and no shard has
//! keys of the other's slots.

use crate::world::World;
use skink_engine::command::Activity;
use skink_engine::key::Space;
use skink_engine::key::slot::{Slot, SlotSet};

pub fn is_idle(world: &World) -> bool {
    world.reference.shard().state().ownership().activity == Activity::Idle
}

pub fn check(shards: &[World; 2]) -> Result<(), String> {
    let states = shards.each_ref().map(|world| world.reference.shard().state());
    for (shard, state) in states.iter().enumerate() {
        let ownership = state.ownership();
        if ownership.activity != Activity::Idle {
            return Err(format!("STUCK: shard {shard} is {}", ownership.activity));
        }
        let mut keys = state.entries().keys().filter(|key| key.space == Space::DEFAULT);
        if let Some(key) = keys.find(|key| !ownership.owns(Slot::of(&key.name))) {
            return Err(format!("SETTLED: shard {shard} has {key:?}, but not its slot"));
        }
    }
    let [one, other] = states.map(|state| state.ownership().owned());
    if one.overlaps(&other) || one.union(&other) != SlotSet::all() {
        return Err(format!("SETTLED: the shards own {one} and {other}"));
    }
    Ok(())
}
