//! One shard's reference log, executed on a map. The model cannot do that, because pages have the entries of trees.
//! The checker of [C4](crate::checkers::c4) compares the results with the model instead.

use crate::plan::Plan;
use crate::reference::UNEXPIRED;
use skink_engine::command::{Action, Command, Context, Effect, Message, Ownership, RangeView, Reply, Step};
use skink_engine::engine::Engine;
use skink_engine::error::Fault;
use skink_engine::key::slot::SlotSet;
use skink_engine::key::{Key, KeyBuf, Space, ValueType};
use skink_engine::position::Instance;
use skink_engine::testing::state::MapState;
use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The spaces that these runs write.
const SPACES: [Space; 4] = [Space::DEFAULT, Space::DELIVERIES, Space::NODES, Space::ANCHORS];

/// A command that a shard has executed.
#[derive(Debug)]
pub struct Applied {
    /// The index of its [step](crate::reference::Reference::steps).
    pub step: usize,
    pub command: Command,
    pub context: Context,
    pub reply: Reply,
    pub transition: Option<Transition>,
}

/// A change of a shard's ownership that has succeeded.
#[derive(Debug)]
pub struct Transition {
    pub step: Step,
    pub before: Ownership,
    /// The shard's state right after it.
    pub state: MapState,
}

impl Transition {
    /// Returns the slots of the move that it starts, continues or ends.
    pub fn slots(&self) -> SlotSet {
        let moving = self.before.current_move().or(self.state.ownership().current_move());
        moving.map(|moving| moving.slots.clone()).unwrap_or_default()
    }
}

#[derive(Debug)]
pub struct ShardLog {
    state: MapState,
    digest: u64,
    /// The commands that the checkers have not seen yet.
    unchecked: VecDeque<Applied>,
}

/// Returns the state before the first instance.
pub fn initial_state(plan: &Plan) -> MapState {
    let is_shard = plan.engine_options().is_shard;
    let ownership = if is_shard { Ownership::of_shard(SlotSet::default()) } else { Ownership::default() };
    MapState::at(plan.version).with_ownership(ownership)
}

fn record_digest(key: Key<'_>, value_type: ValueType, value: &[u8], revision: u64, expires_at_ms: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key.space, key.name, value_type as u8, value, revision, expires_at_ms).hash(&mut hasher);
    hasher.finish()
}

/// Returns the digest of all of a replica's records, including those of slots that it does not serve.
pub fn digest(engine: &Engine) -> Result<u64, Fault> {
    let (cut, mut sum) = (engine.store().pin(Instance::ZERO, UNEXPIRED.now_ms), 0_u64);
    for space in SPACES {
        let mut next = Some(0);
        while let Some(cursor) = next {
            let cursor = cut.scan(space, cursor, 1024, &mut |name, it| {
                let key = Key::new(space, name);
                sum =
                    sum.wrapping_add(record_digest(key, it.value_type, it.value, it.revision.get(), it.expires_at_ms));
            })?;
            next = Some(cursor).filter(|cursor| *cursor != 0);
        }
    }
    Ok(sum)
}

impl ShardLog {
    pub fn new(plan: &Plan) -> ShardLog {
        ShardLog { state: initial_state(plan), digest: 0, unchecked: VecDeque::new() }
    }

    pub fn state(&self) -> &MapState {
        &self.state
    }

    /// Returns what [`digest`] must give for the latest state.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn execute(&mut self, step: usize, command: &Command, context: Context) -> (Reply, Vec<Message>) {
        let outcome = self.state.evaluate(command, context);
        let key_of = |effect: &Effect| match effect {
            Effect::Put { key, .. } | Effect::Delete { key } => key.clone(),
            Effect::Flush => unreachable!("no client of a shard flushes"),
        };
        let written: BTreeSet<KeyBuf> = outcome.effects.iter().map(key_of).collect();
        let change = match &command.action {
            Action::ChangeOwnership(change) if !outcome.reply.is_failure() => {
                Some((change.step.clone(), self.state.ownership().clone()))
            }
            _ => None,
        };
        let before = self.digest_of(&written);
        self.state.commit(command, outcome.effects, context);
        self.digest = self.digest.wrapping_sub(before).wrapping_add(self.digest_of(&written));
        let transition = change.map(|(step, before)| Transition { step, before, state: self.state.clone() });
        let (command, reply) = (command.clone(), outcome.reply.clone());
        self.unchecked.push_back(Applied { step, command, context, reply, transition });
        (outcome.reply, outcome.messages)
    }

    fn digest_of(&self, keys: &BTreeSet<KeyBuf>) -> u64 {
        let records = keys.iter().filter_map(|key| Some((key.as_key(), self.state.entries().get(key)?)));
        let digests =
            records.map(|(key, it)| record_digest(key, it.value_type, &it.value, it.revision.get(), it.expires_at_ms));
        digests.fold(0, u64::wrapping_add)
    }

    /// Removes the commands of the oldest step that the checkers have not seen.
    pub fn take_step(&mut self, step: usize) -> Vec<Applied> {
        let count = self.unchecked.iter().take_while(|applied| applied.step == step).count();
        self.unchecked.drain(..count).collect()
    }
}
