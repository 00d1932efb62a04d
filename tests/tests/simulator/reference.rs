//! The order, as the first that executed it had it on its disk, and what executing it one by one on the model gives.

use crate::batches::{Batches, batch_of};
use crate::checkers::agreement::check_same;
use crate::checkers::o3::Once;
use crate::disk_log::Slot;
use crate::plan::MAX_VALUE_LEN;
use bytes::Bytes;
use skink_engine::command::{Access, Command, Footprint, Reply, Versioned};
use skink_engine::evaluate::Context;
use skink_engine::position::{Instance, Revision};
use skink_engine::testing::model::Model;
use skink_replication::batch::{self, LocalCommand};
use skink_replication::header::Content;
use skink_replication::paxos::{Barrier, Configuration, Entry, ReplicaId};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// What came of a batch.
#[derive(Debug)]
pub struct Executed {
    pub instance: Instance,
    /// Of its commands, local reads among them, in their order.
    pub replies: Vec<Reply>,
}

/// What an instance does to the state.
#[derive(Debug)]
pub struct Step {
    /// The number of the batch that is executed there, if it is a client's.
    pub batch: Option<u64>,
    /// The order's time.
    pub time_ms: u64,
    pub writes: Vec<(Command, Revision)>,
}

/// The order and its outcome.
#[derive(Debug)]
pub struct Reference {
    chosen: Vec<Slot>,
    /// The members, from the beginning on.
    configurations: Vec<Configuration>,
    model: Model,
    time_ms: u64,
    once: Once,
    /// What the state adds up to after each instance; the first is before all.
    digests: Vec<u64>,
    /// By the batch's number.
    executed: BTreeMap<u64, Executed>,
    barriers: Vec<Barrier>,
    steps: Vec<Step>,
}

/// What a key and its version add to the state's digest.
pub fn version_digest(key: &[u8], version: &Versioned) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key, &version.value[..], version.revision.get(), version.expires_at_ms).hash(&mut hasher);
    hasher.finish()
}

impl Reference {
    /// Before all instances, with these members.
    pub fn new(configuration: Configuration) -> Reference {
        Reference {
            chosen: Vec::new(),
            configurations: vec![configuration],
            model: Model::default(),
            time_ms: 0,
            once: Once::default(),
            digests: Vec::new(),
            executed: BTreeMap::new(),
            barriers: Vec::new(),
            steps: Vec::new(),
        }
    }

    /// The newest members.
    pub fn configuration(&self) -> &Configuration {
        self.configurations.last().unwrap()
    }

    /// Those who decide an instance.
    pub fn configuration_at(&self, instance: Instance) -> &Configuration {
        let begun = self.configurations.iter().rev().find(|configuration| configuration.start() < instance);
        begun.unwrap_or(&self.configurations[0])
    }

    /// Whether a replica was no member at any time since a configuration.
    pub fn has_been_out(&self, replica: ReplicaId, since: u32) -> bool {
        self.configurations.iter().any(|configuration| configuration.id() > since && !configuration.has_member(replica))
    }

    /// How often the members have changed.
    pub fn changes(&self) -> usize {
        self.configurations.len() - 1
    }

    /// The last instance.
    pub fn last(&self) -> Instance {
        Instance::new(self.chosen.len() as u64).unwrap_or_default()
    }

    pub fn slot(&self, instance: Instance) -> Option<&Slot> {
        self.chosen.get((instance.get() as usize).checked_sub(1)?)
    }

    /// What the state adds up to after an instance.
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

    /// Disks that took the place of lost ones, and count.
    pub fn barriers(&self) -> &[Barrier] {
        &self.barriers
    }

    /// All keys with their versions, in the end.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// One for each header.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Somebody says what an instance is: all must say the same.
    pub fn check(&self, instance: Instance, slot: &Slot) -> Result<(), String> {
        self.slot(instance).map_or(Ok(()), |chosen| check_same(instance, chosen, slot))
    }

    /// The next instance.
    pub fn extend(&mut self, slot: Slot, payload: Option<&[u8]>, batches: &Batches) -> Result<(), String> {
        self.chosen.push(slot.clone());
        let instance = self.last();
        let mut digest = self.digests.last().copied().unwrap_or_default();
        match &slot {
            Slot::StopSign(stop_sign) => {
                let next = Configuration::after(stop_sign, instance);
                self.configurations.push(next.ok_or(format!("MEMBERS {stop_sign:?} at {instance} can't be"))?);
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
        commands: Vec<Command>,
        mut digest: u64,
        batches: &Batches,
    ) -> Result<u64, String> {
        let number = batch_of(&commands);
        let local = match number.and_then(|number| batches.commands(number)) {
            Some(local) => local.to_vec(),
            // Sweeps come from nodes themselves.
            None => commands.into_iter().map(|command| LocalCommand { command, is_ordered: true }).collect(),
        };
        let mut replies = Vec::with_capacity(local.len());
        let mut index = 0;
        for (at, LocalCommand { command, is_ordered }) in local.iter().enumerate() {
            let revision = instance.revision(index);
            let context = Context { revision, now_ms: self.time_ms, max_value_len: MAX_VALUE_LEN as usize };
            let mut written = Vec::new();
            let footprint = command.footprint(&mut |key, access| {
                if access == Access::Write {
                    written.push(key.clone());
                }
            });
            written.sort_unstable();
            written.dedup();
            let sum = |model: &Model| {
                let mut sum = 0_u64;
                let mut add = |key: &[u8]| {
                    let version = model.entries().get(key);
                    sum = sum.wrapping_add(version.map_or(0, |version| version_digest(key, version)));
                };
                if footprint == Footprint::Everything {
                    model.entries().keys().for_each(|key| add(key));
                } else {
                    written.iter().for_each(|key| add(key));
                }
                sum
            };
            let before = sum(&self.model);
            let step = self.steps.last_mut().unwrap();
            step.batch = number;
            step.writes.extend((!command.is_read_only()).then(|| (command.clone(), revision)));
            replies.push(self.model.execute(command, context));
            digest = digest.wrapping_sub(before).wrapping_add(sum(&self.model));
            if *is_ordered && at + 1 < local.len() {
                index += 1;
            }
        }
        if let Some(number) = number {
            self.once.executed(number, instance)?;
            self.executed.insert(number, Executed { instance, replies });
        }
        Ok(digest)
    }
}
