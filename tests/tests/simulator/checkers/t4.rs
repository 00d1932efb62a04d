//! T4: every node has an anchor, however reaping is lost or repeated. Each replica must also have as many nodes and
//! anchors as executing the log on a map gives, because the model has none.

use crate::plan::MAX_VALUE_LEN;
use crate::shards::log::initial_state;
use crate::world::World;
use skink_engine::command::{Action, Context, Effect};
use skink_engine::key::{KeyBuf, Space, ValueType};

/// The bytes of a tree id, with which a node's name begins.
const TREE_ID_LEN: usize = 12;

/// What a run did with trees.
#[derive(Debug, Clone, Copy, Default)]
pub struct Trees {
    /// One bit for each type of collection that had a tree of at least three levels.
    pub deep_types: u8,
    /// The writes to chunked strings.
    pub chunked_writes: usize,
    /// The nodes and anchors that were reaped.
    pub reaped: usize,
}

/// Checks the end of a run.
pub fn check(world: &World) -> Result<Trees, String> {
    let (mut state, mut trees) = (initial_state(&world.plan), Trees::default());
    for step in world.reference.steps() {
        for (command, revision) in &step.writes {
            let context = Context { revision: *revision, now_ms: step.time_ms, max_value_len: MAX_VALUE_LEN as usize };
            let is_cleanup = step.batch.is_none() && !matches!(command.action, Action::Transaction(_));
            let (mut types, mut has_branch) = (0, false);
            let effects = state.evaluate(command, context).effects;
            for effect in &effects {
                match effect {
                    Effect::Put { key, value, .. } if key.space == Space::NODES => has_branch |= value[0] > 0,
                    Effect::Put { value_type: ValueType::ChunkedString, .. } => trees.chunked_writes += 1,
                    Effect::Put { value_type, .. } if *value_type != ValueType::String => {
                        types = 1 << *value_type as u8
                    }
                    Effect::Delete { key } if is_cleanup && !key.space.is_database() => trees.reaped += 1,
                    _ => {}
                }
            }
            state.commit(command, effects, context);
            trees.deep_types |= if has_branch { types } else { 0 };
        }
    }
    let keys = |space| state.entries().keys().filter(move |key| key.space == space);
    let anchor = |node: &KeyBuf| KeyBuf::new(Space::ANCHORS, node.name.slice(..TREE_ID_LEN));
    if let Some(node) = keys(Space::NODES).find(|node| !state.entries().contains_key(&anchor(node))) {
        return Err(format!("T4: {node:?} has no anchor"));
    }
    let processes = world.members().into_iter().filter_map(|at| world.machines[at].process.as_ref());
    for process in processes.filter(|it| it.node.executed() == world.last() && it.node.is_in_order()) {
        for space in [Space::NODES, Space::ANCHORS] {
            let (found, expected) = (process.engine.store().key_count_in(space), keys(space).count() as u64);
            if found != expected {
                return Err(format!("T4: space {space} has {found} records, expected {expected}"));
            }
        }
    }
    Ok(trees)
}
