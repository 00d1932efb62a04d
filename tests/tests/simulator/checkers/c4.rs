//! C4 of moves: a move loses no write or delivery, revives no expired key, and repeats no revision of a key.
//!
//! Each group of slots has one history: the commands that its successive owners have served. One model, which knows
//! nothing of shards and gets no pages, executes that history. It must explain every reply and every local read at
//! either shard, and each new owner must start with its contents.

use super::c1::Owners;
use super::reads::{self, Heard, Read};
use super::{linearizability, revisions};
use crate::history::History;
use crate::oracle::Oracle;
use crate::reference::{Step, UNEXPIRED};
use crate::shards::groups::Group;
use crate::shards::log::{Applied, Transition};
use crate::shards::workload::is_not_served;
use crate::world::World;
use skink_engine::command::family::delivery::{DeliveryRecord, RETURNED};
use skink_engine::command::family::hash::HashOperation;
use skink_engine::command::{
    self, Action, Command, CommandError, Context, DeliveryCommand, HashCommand, KeyspaceCommand, Reply,
};
use skink_engine::key::Space;
use skink_engine::position::Revision;
use skink_engine::testing::model::{Model, agree};
use skink_engine::testing::state::{MapState, Records};

/// The model, without the revisions in its replies, because a move changes them.
#[derive(Debug, Clone, Default)]
struct Unversioned(Model);

fn clear_revisions(reply: &mut Reply) {
    match reply {
        Reply::Written(revision) => *revision = Revision::ZERO,
        Reply::Value(version) => version.revision = Revision::ZERO,
        Reply::Collection { entry, .. } => entry.version.revision = Revision::ZERO,
        Reply::Entries { entries, .. } => entries.iter_mut().for_each(|it| it.version.revision = Revision::ZERO),
        Reply::Failed(error) | Reply::RolledBack { error, .. } => {
            if let CommandError::ConditionFailed { revision: Some(revision) } = error {
                *revision = Revision::ZERO;
            }
        }
        Reply::Array(parts) | Reply::Transaction(parts) => parts.iter_mut().for_each(clear_revisions),
        _ => {}
    }
}

impl Oracle for Unversioned {
    fn execute(&mut self, command: &Command, context: Context) -> Reply {
        self.0.execute(command, context)
    }

    fn entries(&self) -> &Records {
        self.0.entries()
    }

    fn agrees(expected: &Reply, reply: &Reply) -> bool {
        let mut both = [expected.clone(), reply.clone()];
        both.iter_mut().for_each(clear_revisions);
        agree(&both[0], &both[1])
    }
}

/// The history of one group.
#[derive(Debug, Default)]
struct GroupHistory {
    model: Unversioned,
    /// The steps of its owners, with only its own writes.
    steps: Vec<Step>,
}

/// The histories of all groups.
#[derive(Debug, Default)]
pub struct Groups {
    histories: [GroupHistory; Group::COUNT],
    /// The batch of the step that is being checked.
    batch: Option<u64>,
}

/// Returns a number for a batch that the other shard does not use.
fn unique(shard: usize, batch: u64) -> u64 {
    2 * batch + shard as u64
}

impl GroupHistory {
    /// Returns the time that the group has reached.
    fn time_ms(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.time_ms)
    }

    /// Checks that a state shows the group's keys at its own time, except those that had expired for the last owner.
    fn check_contents(&self, group: Group, state: &MapState, now_ms: u64) -> Result<(), String> {
        for (command, expected) in self.model.0.read_back(Space::DEFAULT, now_ms.max(self.time_ms())) {
            let mut found = state.evaluate(&command, Context { now_ms, ..UNEXPIRED }).reply;
            if let Reply::Entries { entries, .. } = &mut found {
                entries.retain(|entry| Group::of_key(&entry.key) == group);
            }
            if !Unversioned::agrees(&expected, &found) {
                let last_ms = self.time_ms();
                return Err(format!(
                    "C4: {group:?} has changed between {last_ms} and {now_ms}: {command:?} gives {found:?} instead of \
                     {expected:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the local reads at both shards are linearizable in this history.
    fn check_reads(&self, group: Group, shards: &[World; 2]) -> Result<(), String> {
        let mut heard = Heard::default();
        let is_own = |read: &&Read| !is_not_served(&read.reply) && Group::touched_by(&read.command).contains(&group);
        heard.reads.extend(shards.iter().flat_map(|world| &world.checkers.heard.reads).filter(is_own).cloned());
        for batch in self.steps.iter().filter_map(|step| step.batch) {
            let Heard { handed_in, answered, .. } = &shards[batch as usize % 2].checkers.heard;
            heard.handed_in.extend(handed_in.get(&(batch / 2)).map(|stamp| (batch, *stamp)));
            heard.answered.extend(answered.get(&(batch / 2)).map(|stamp| (batch, *stamp)));
        }
        reads::check(&heard, &self.steps, Unversioned::default(), crate::watch::FIRST)?;
        revisions::check(&heard.reads)
    }
}

impl Groups {
    /// Returns the state of the job queues.
    pub fn queues(&self) -> &Model {
        &self.histories[Group::QUEUES.index()].model.0
    }

    pub fn begin_step(&mut self, shard: usize, step: &Step, owners: &Owners) {
        self.batch = step.batch.map(|batch| unique(shard, batch));
        for group in Group::all().filter(|group| owners.owner(*group) == Some(shard)) {
            self.push_step(group, step.time_ms);
        }
    }

    fn push_step(&mut self, group: Group, time_ms: u64) {
        self.histories[group.index()].steps.push(Step { batch: self.batch, time_ms, writes: Vec::new() });
    }

    /// Adds a command to the histories of its keys, unless it was refused.
    pub fn check_command(&mut self, shard: usize, applied: &Applied) -> Result<(), String> {
        let Applied { command, context, reply, .. } = applied;
        let command = &following_evictions(command, reply);
        let is_sweep = match &command.action {
            _ if is_not_served(reply) => return Ok(()),
            Action::Migrate(_) | Action::Keyspace(KeyspaceCommand::Reap { .. }) => return Ok(()),
            Action::Keyspace(KeyspaceCommand::Evict { .. }) => return Ok(()),
            // The model gets no confirmations, which name no list.
            Action::Delivery(DeliveryCommand::Return { .. }) if *reply != RETURNED => return Ok(()),
            Action::Keyspace(KeyspaceCommand::Sweep { .. }) => true,
            Action::Hash(HashCommand { operation: HashOperation::Sweep { .. }, .. }) => true,
            _ => false,
        };
        for group in Group::touched_by(command) {
            let history = &mut self.histories[group.index()];
            let expected = history.model.execute(command, *context);
            if !is_sweep && !Unversioned::agrees(&expected, reply) {
                return Err(format!("C4: shard {shard} answers {reply:?} instead of {expected:?} to {command:?}"));
            }
            let writes = &mut history.steps.last_mut().unwrap().writes;
            writes.extend((!command.is_read_only()).then(|| (command.clone(), context.revision)));
        }
        Ok(())
    }

    /// Checks a step that `owners` has seen already.
    pub fn check_transition(
        &mut self,
        shard: usize,
        transition: &Transition,
        now_ms: u64,
        owners: &Owners,
    ) -> Result<(), String> {
        for group in Group::among(&transition.slots()) {
            match transition.step {
                command::Step::Release { .. } if has_delivery(&transition.state, group) => {
                    return Err(format!("C4: shard {shard} releases {group:?} with a delivery that cannot return"));
                }
                command::Step::Own(_) => {
                    self.histories[group.index()].check_contents(group, &transition.state, now_ms)?;
                    self.push_step(group, now_ms);
                }
                command::Step::Finish if owners.owner(group).is_none() => {
                    return Err(format!("C4: shard {shard} gives up the keys of {group:?}, which has no owner"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks the end of a run. `history` has the calls of both shards' clients.
    pub fn check_end(&self, shards: &[World; 2], owners: &Owners, history: &History) -> Result<(), String> {
        for (group, own) in Group::all().zip(&self.histories) {
            let state = shards[owners.owner(group).unwrap()].reference.shard().state();
            own.check_contents(group, state, own.time_ms())?;
            own.check_reads(group, shards).map_err(|what| format!("C4: {what}"))?;
        }
        linearizability::check_all(history, shards[0].plan.is_usual()).map_err(|what| format!("C4: {what}"))
    }
}

/// An eviction names a revision of its shard, which a move changes, so the model follows its result. One that has
/// succeeded becomes a deletion, and any other names a revision that no key has.
fn following_evictions(command: &Command, reply: &Reply) -> Command {
    let mut command = command.clone();
    match (&mut command.action, reply) {
        (Action::Keyspace(KeyspaceCommand::Evict { key, .. }), Reply::Integer(1)) => {
            let keys = vec![key.clone()];
            command.action = Action::Keyspace(KeyspaceCommand::Delete { keys });
        }
        (Action::Keyspace(KeyspaceCommand::Evict { revision, .. }), _) => *revision = Revision::ZERO,
        (Action::Transaction(transaction), Reply::Transaction(replies)) => {
            transaction.commands.iter_mut().zip(replies).for_each(|(it, reply)| *it = following_evictions(it, reply));
        }
        _ => {}
    }
    command
}

fn has_delivery(state: &MapState, group: Group) -> bool {
    let mut records = state.entries().iter().filter(|(key, _)| key.space == Space::DELIVERIES);
    records.any(|(_, record)| Group::of_key(&DeliveryRecord::decode(&record.value).unwrap().key) == group)
}
