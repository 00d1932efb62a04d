//! The reference log, taken from the disk of the first replica to execute each instance, and the result of executing it
//! sequentially on the model.

use crate::batches::{Batches, batch_of};
use crate::checkers::agreement::check_same;
use crate::checkers::messages;
use crate::checkers::o3::Once;
use crate::checkers::scripts::{Observation, TAG};
use crate::disk_log::Slot;
use crate::operations::ClientCommand;
use crate::plan::{FIRST_VERSION, MAX_VALUE_LEN, Plan};
use crate::shards::log::{ShardLog, initial_state};
use bytes::Bytes;
use skink_engine::command::{self, Access, Action, Command, CommandError, Footprint, Reply};
use skink_engine::command::{Apply, Context, Effect, Message, Settings, Transaction};
use skink_engine::key::{KeyBuf, Space, ValueType};
use skink_engine::position::{Instance, Revision};
use skink_engine::testing::model::{self, Model};
use skink_engine::testing::state::{MapState, Record, Records};
use skink_engine::version::ClusterVersion;
use skink_replication::batch::{self};
use skink_replication::paxos::{Barrier, Configuration, Entry, ReplicaId};
use skink_replication::types::header::Content;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The context for reading a whole state: at time 0 nothing has expired.
pub const UNEXPIRED: Context = Context { revision: Revision::ZERO, now_ms: 0, max_value_len: 1 << 20 };

/// The model's result for a batch.
#[derive(Debug)]
pub struct Executed {
    pub instance: Instance,
    /// The replies to its commands, including local reads, in order.
    pub replies: Vec<Reply>,
}

/// An instance's effect on the state.
#[derive(Debug)]
pub struct Step {
    /// The number of the client batch executed at this instance, if any.
    pub batch: Option<u64>,
    /// The ordered time.
    pub time_ms: u64,
    pub writes: Vec<(Command, Revision)>,
}

/// The reference log and its results.
#[derive(Debug)]
pub struct Reference {
    chosen: Vec<Slot>,
    /// All configurations, starting with the initial one.
    configurations: Vec<Configuration>,
    /// All settings, each with the first instance after which the state has them.
    settings: Vec<(Instance, Settings)>,
    model: Model,
    /// The state on which sequential execution gives what the model cannot: keyspace notifications, and whether a
    /// command's records exceed its reservation. Only runs that have either keep it.
    mirror: Option<MapState>,
    /// If the cluster is one of two shards, this replaces the model, which stays empty.
    shard: Option<ShardLog>,
    time_ms: u64,
    once: Once,
    /// The state digest after each instance, starting with instance 1.
    digests: Vec<u64>,
    /// Results by batch number.
    executed: BTreeMap<u64, Executed>,
    barriers: Vec<Barrier>,
    steps: Vec<Step>,
    messages: Vec<(Instance, Message)>,
    /// The writes of each run of a script.
    runs: BTreeMap<usize, Vec<Command>>,
    /// The number of calls that have logged their records.
    large_calls: u64,
    /// The number of commands that have failed because they needed more than their reservation.
    over_reservation: u64,
}

/// Returns a key's contribution to the state digest. `read` executes the command that shows a collection's contents.
pub fn entry_digest<E>(
    database: Space,
    entry: &command::Entry,
    read: impl FnOnce(&Command) -> Result<Reply, E>,
) -> Result<u64, E> {
    let (mut hasher, version) = (DefaultHasher::new(), &entry.version);
    (database, &entry.key, &version.value, version.revision.get(), version.expires_at_ms, entry.size).hash(&mut hasher);
    if entry.value_type != ValueType::String {
        let contents = read(&Command::new(database, model::read_all(entry.key.clone(), entry.value_type)))?;
        format!("{contents:?}").hash(&mut hasher);
    }
    Ok(hasher.finish())
}

/// Returns the [`entry_digest`] of one of the model's records, or 0 for a stored script.
pub fn record_digest(key: &KeyBuf, record: &Record) -> u64 {
    if key.space == Space::SCRIPTS {
        return 0;
    }
    let alone = || Model::from(Records::from([(key.clone(), record.clone())]));
    let read = |command: &Command| Ok::<_, Infallible>(alone().execute(command, UNEXPIRED));
    let Ok(digest) = entry_digest(key.space, &model::entry(&key.name, record, true, 0), read);
    digest
}

/// Returns the settings of a state in which only the ownership has changed.
fn settings_of(state: &MapState) -> Settings {
    Settings { ownership: state.ownership().clone().into(), ..Settings::at(FIRST_VERSION) }
}

impl Reference {
    /// Creates an empty log with the initial configuration of a plan.
    pub fn new(plan: &Plan) -> Reference {
        Reference {
            chosen: Vec::new(),
            configurations: vec![plan.configuration()],
            settings: vec![(Instance::ZERO, Settings { version: plan.version, ..settings_of(&initial_state(plan)) })],
            model: Model::at(plan.version),
            mirror: (plan.notifications || plan.disk_size.is_some()).then(|| MapState::at(plan.version)),
            shard: plan.shard.map(|_| ShardLog::new(plan)),
            time_ms: 0,
            once: Once::default(),
            digests: Vec::new(),
            executed: BTreeMap::new(),
            barriers: Vec::new(),
            steps: Vec::new(),
            messages: Vec::new(),
            runs: BTreeMap::new(),
            large_calls: 0,
            over_reservation: 0,
        }
    }

    /// Returns the latest configuration.
    pub fn configuration(&self) -> &Configuration {
        self.configurations.last().unwrap()
    }

    /// Returns the configuration that decides an instance.
    pub fn configuration_at(&self, instance: Instance) -> &Configuration {
        let begun = self.configurations.iter().rev().find(|configuration| configuration.start() < instance);
        begun.unwrap_or(&self.configurations[0])
    }

    /// Returns whether a replica was absent from any configuration after `since`.
    pub fn has_been_out(&self, replica: ReplicaId, since: u32) -> bool {
        self.configurations.iter().any(|configuration| configuration.id() > since && !configuration.has_member(replica))
    }

    /// Returns the cluster version after an instance.
    pub fn version_at(&self, instance: Instance) -> ClusterVersion {
        self.settings_at(instance).version
    }

    /// Returns the model before the first instance.
    pub fn initial_model(&self) -> Model {
        Model::at(self.version_at(Instance::ZERO))
    }

    pub fn settings_at(&self, instance: Instance) -> Settings {
        self.settings.iter().rfind(|(since, _)| *since <= instance).unwrap().1.clone()
    }

    /// Returns the number of membership changes.
    pub fn changes(&self) -> usize {
        self.configurations.len() - 1
    }

    /// Returns the last instance.
    pub fn last(&self) -> Instance {
        Instance::new(self.chosen.len() as u64).unwrap_or_default()
    }

    pub fn slot(&self, instance: Instance) -> Option<&Slot> {
        self.chosen.get((instance.get() as usize).checked_sub(1)?)
    }

    /// Returns the state digest after an instance.
    pub fn digest(&self, instance: Instance) -> Option<u64> {
        match instance.get() {
            0 => Some(0),
            number => self.digests.get(number as usize - 1).copied(),
        }
    }

    pub fn executed(&self, batch: u64) -> Option<&Executed> {
        self.executed.get(&batch)
    }

    pub fn batches_executed(&self) -> usize {
        self.executed.len()
    }

    /// Returns the decided barriers, each of which admits a replacement disk.
    pub fn barriers(&self) -> &[Barrier] {
        &self.barriers
    }

    /// Returns the model's latest state.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Returns the records of the latest state.
    pub fn records(&self) -> &Records {
        self.shard.as_ref().map_or(self.model.entries(), |shard| shard.state().entries())
    }

    pub fn is_of_shard(&self) -> bool {
        self.shard.is_some()
    }

    pub fn shard(&self) -> &ShardLog {
        self.shard.as_ref().expect("the cluster is one of two shards")
    }

    pub fn shard_mut(&mut self) -> &mut ShardLog {
        self.shard.as_mut().expect("the cluster is one of two shards")
    }

    /// Returns the published messages, in order.
    pub fn messages(&self) -> &[(Instance, Message)] {
        &self.messages
    }

    pub fn large_calls(&self) -> u64 {
        self.large_calls
    }

    pub fn over_reservation(&self) -> u64 {
        self.over_reservation
    }

    /// Remembers the writes of a script's run, in case the log has only its records.
    pub fn note_run(&mut self, number: usize, seen: &[Observation]) {
        let writes = seen.iter().filter_map(|observation| match observation {
            Observation::Reply(command, reply) if !command.is_read_only() && !reply.is_failure() => {
                Some(command.clone())
            }
            _ => None,
        });
        self.runs.insert(number, writes.collect());
    }

    /// Returns the transaction that a large call stands for. The model executes that, so every checker compares what
    /// the replicas get from the records with what the commands give.
    fn commands_of(&self, apply: &Apply) -> Option<Command> {
        let number: usize = apply.effects.iter().find_map(|effect| match effect {
            Effect::Put { key, value, .. } if key.name == TAG => str::from_utf8(value).ok()?.parse().ok(),
            _ => None,
        })?;
        Some(Transaction::of(self.runs.get(&number)?.clone()).into())
    }

    /// Returns one step per header.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Checks that a replica's entry for an instance agrees with the reference.
    pub fn check(&self, instance: Instance, slot: &Slot) -> Result<(), String> {
        self.slot(instance).map_or(Ok(()), |chosen| check_same(instance, chosen, slot))
    }

    /// Appends the next instance and executes it on the model.
    pub fn extend(&mut self, slot: Slot, payload: Option<&[u8]>, batches: &Batches) -> Result<(), String> {
        self.chosen.push(slot.clone());
        let instance = self.last();
        let mut digest = self.digests.last().copied().unwrap_or_default();
        match &slot {
            Slot::StopSign(stop_sign) => {
                let next = Configuration::after(stop_sign, instance);
                self.configurations.push(next.ok_or(format!("MEMBERS {stop_sign:?} at {instance} is invalid"))?);
            }
            Slot::Entry(Entry::Barrier(barrier)) => self.barriers.push(*barrier),
            Slot::Entry(Entry::Header(header)) => {
                let is_new = self.once.is_next(&header.id);
                self.time_ms = self.time_ms.max(header.time_ms);
                self.steps.push(Step { batch: None, time_ms: self.time_ms, writes: Vec::new() });
                if is_new && matches!(header.content, Content::Commands { .. }) {
                    let Some(payload) = payload else { return Err(format!("PAYLOAD of {instance} is missing")) };
                    let commands =
                        batch::decode(&Bytes::copy_from_slice(payload)).map_err(|error| format!("PAYLOAD {error}"))?;
                    digest = self.execute(instance, commands, digest, batches)?;
                }
            }
        }
        self.digests.push(digest);
        Ok(())
    }

    fn execute(
        &mut self,
        instance: Instance,
        mut commands: Vec<Command>,
        mut digest: u64,
        batches: &Batches,
    ) -> Result<u64, String> {
        if let Some(last) = commands.last_mut()
            && let Action::Apply(apply) = &last.action
        {
            self.version_at(instance)
                .allow(skink_engine::testing::plan(last).since())
                .map_err(|error| format!("U1: {error}"))?;
            self.large_calls += 1;
            *last = self.commands_of(apply).ok_or_else(|| format!("SCRIPTS: no run has produced {apply:?}"))?;
        }
        let number = batch_of(&commands);
        let local = match number.and_then(|number| batches.commands(number)) {
            Some(local) => local.to_vec(),
            // Sweeps are proposed by the nodes and have no tag.
            None => commands.into_iter().map(ClientCommand::ordered).collect(),
        };
        let mut replies = Vec::with_capacity(local.len());
        let mut index = 0;
        for (at, ClientCommand { command, is_ordered, .. }) in local.iter().enumerate() {
            let revision = instance.revision(index);
            let context = Context { revision, now_ms: self.time_ms, max_value_len: MAX_VALUE_LEN as usize };
            if *is_ordered && at + 1 < local.len() {
                index += 1;
            }
            if self.is_of_shard() {
                replies.push(self.execute_on_shard(number, command, context));
                digest = self.shard().digest();
                continue;
            }
            if command.action.is_on_settings()
                && let Ok(settings) = self.model.settings().after(&command.action, context, |_| false)
            {
                self.settings.push((instance, settings));
            }
            self.version_at(instance)
                .allow(skink_engine::testing::plan(command).since())
                .map_err(|error| format!("U1: {error}"))?;
            let mut written = Vec::new();
            let footprint = command.footprint(&mut |key, access| {
                if access == Access::Write {
                    written.push(key.to_buf());
                }
            });
            written.sort_unstable();
            written.dedup();
            let sum = |model: &Model| {
                let mut sum = 0_u64;
                let add = |key: &KeyBuf| {
                    let record = model.entries().get(key);
                    sum = sum.wrapping_add(record.map_or(0, |record| record_digest(key, record)));
                };
                if footprint == Footprint::Everything {
                    model.entries().keys().for_each(add);
                } else {
                    written.iter().for_each(add);
                }
                sum
            };
            let before = sum(&self.model);
            let mirrored = self.mirror.as_mut().map(|mirror| {
                let outcome = mirror.evaluate(command, context);
                mirror.commit(command, outcome.effects, context);
                (outcome.reply, outcome.messages)
            });
            let step = self.steps.last_mut().unwrap();
            step.batch = number;
            if let Some((reply @ Reply::Failed(CommandError::OverReservation { .. }), _)) = &mirrored {
                self.over_reservation += 1;
                replies.push(reply.clone());
            } else {
                step.writes.extend((!command.is_read_only()).then(|| (command.clone(), revision)));
                replies.push(self.model.execute(command, context));
            }
            digest = digest.wrapping_sub(before).wrapping_add(sum(&self.model));
            let messages = match mirrored {
                Some((_, messages)) => messages,
                None => messages::published(command, &replies[at]).map(Message::Publish).collect(),
            };
            self.messages.extend(messages.into_iter().map(|message| (instance, message)));
        }
        if let Some(number) = number {
            self.once.executed(number, instance)?;
            self.executed.insert(number, Executed { instance, replies });
        }
        Ok(digest)
    }

    fn execute_on_shard(&mut self, batch: Option<u64>, command: &Command, context: Context) -> Reply {
        let (instance, index) = (self.last(), self.steps.len() - 1);
        let (reply, messages) = self.shard_mut().execute(index, command, context);
        if command.action.is_on_settings() {
            self.settings.push((instance, settings_of(self.shard().state())));
        }
        self.steps[index].batch = batch;
        self.steps[index].writes.extend((!command.is_read_only()).then(|| (command.clone(), context.revision)));
        self.messages.extend(messages.into_iter().map(|message| (instance, message)));
        reply
    }
}
