//! A simulated replica: the protocol state machine, its disk, and the runtime between them.

use crate::checkers::agreement::digest_after;
use crate::disk::{Checkpoint, Disk, Record, replica};
use crate::random::Random;
use skink_engine::position::Instance;
use skink_replication::paxos::{
    Configuration, Delivered, DeliveredContent, Effect, Entry, Event, Leadership, Options, Protocol, Start,
};
use skink_replication::types::header::BatchId;
use std::collections::{BTreeMap, VecDeque};

#[derive(Debug)]
pub struct Replica {
    pub index: usize,
    /// The configuration that it has entered, in which a new disk starts too.
    pub configuration: Configuration,
    pub disk: Disk,
    pub running: Option<Running>,
    /// Counts crashes, so that operations in flight before a crash never complete after it.
    pub life: u64,
    /// Identifies the disk; changes when the disk is replaced.
    pub incarnation: u64,
    pub has_lost_disk: bool,
    /// WAL writes stall until this time.
    pub slow_until: u64,
}

/// The volatile state, which a crash destroys.
pub struct Running {
    pub protocol: Protocol,
    pub executed: Instance,
    pub digest: u64,
    pub delivered: VecDeque<Delivered>,
    /// The WAL position of each cycle's frame.
    cycles: BTreeMap<u64, u64>,
    /// The end position of the WAL write in flight, if any.
    pub writing: Option<u64>,
    cycle_numbers: Vec<(u64, skink_replication::paxos::CycleNumber)>,
    pub takes_checkpoint: bool,
}

impl std::fmt::Debug for Running {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "executed {}, {:?}", self.executed, self.protocol.leadership())
    }
}

impl Replica {
    pub fn new(index: usize, configuration: Configuration) -> Replica {
        Replica {
            index,
            configuration,
            disk: Disk::default(),
            running: None,
            life: 0,
            incarnation: 1,
            has_lost_disk: false,
            slow_until: 0,
        }
    }

    /// Starts the replica from the contents of its disk.
    pub fn start(&mut self, options: Options) -> Result<(), String> {
        let (state, cycles) = self.disk.recover(self.configuration.clone(), options.rules)?;
        let checkpoint = self.disk.checkpoint;
        let mut protocol = Protocol::start(replica(self.index), self.start_mode(), state, options);
        protocol.learn_ahead(self.learns_ahead());
        self.running = Some(Running {
            protocol,
            executed: checkpoint.map_or(Instance::ZERO, |it| it.instance),
            digest: checkpoint.map_or(0, |it| it.digest),
            delivered: VecDeque::new(),
            cycles,
            writing: None,
            cycle_numbers: Vec::new(),
            takes_checkpoint: false,
        });
        Ok(())
    }

    fn start_mode(&self) -> Start {
        match self.has_lost_disk {
            true => Start::Lost { incarnation: self.incarnation },
            false => Start::Known { incarnation: self.incarnation },
        }
    }

    /// Returns the protocol of a running replica.
    pub fn protocol(&self) -> &Protocol {
        &self.running.as_ref().unwrap().protocol
    }

    /// Replaces the protocol by one for the configuration just entered, which begins at `checkpoint`.
    pub fn switch_configuration(&mut self, checkpoint: Checkpoint, options: Options) {
        self.has_lost_disk = self.protocol().is_silent();
        let state = self.protocol().successor(self.configuration.clone(), None);
        let mut protocol = Protocol::start(replica(self.index), self.start_mode(), state, options);
        protocol.learn_ahead(self.learns_ahead());
        self.disk.checkpoint = Some(checkpoint);
        let running = self.running.as_mut().unwrap();
        (running.protocol, running.executed, running.digest) = (protocol, checkpoint.instance, checkpoint.digest);
        running.delivered.clear();
    }

    /// Returns whether the replica may execute entries that its own disk lacks. This ignores its role; a real node does
    /// so only while catching up.
    fn learns_ahead(&self) -> bool {
        self.life % 2 == 1
    }

    pub fn leads(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.protocol.leadership() == Leadership::Leads)
    }

    pub fn crash(&mut self, random: &mut Random) -> Result<(), String> {
        self.running = None;
        self.life += 1;
        self.disk.crash(random)
    }

    /// Replaces the disk with an empty one. The next start knows that a disk was lost.
    pub fn lose_disk(&mut self) {
        self.running = None;
        self.disk = Disk::new();
        self.incarnation += 1;
        self.has_lost_disk = true;
    }

    /// Passes an event to the protocol and returns its effects. With `gathers`, they are left for a later call.
    pub fn event(&mut self, event: Event, gathers: bool) -> Vec<Effect> {
        let Some(running) = &mut self.running else { return Vec::new() };
        running.protocol.handle(event);
        if gathers { Vec::new() } else { running.protocol.take_effects() }
    }

    /// Appends a received payload to the WAL.
    pub fn store_payload(&mut self, id: BatchId) -> Vec<Effect> {
        let Some(running) = &mut self.running else { return Vec::new() };
        // Only the protocol knows whether it already has a usable copy.
        if running.protocol.payload(&id).is_some() {
            return Vec::new();
        }
        let position = self.disk.append(Record::Payload(id));
        self.event(Event::PayloadStored { id, position }, false)
    }

    pub fn append(&mut self, cycle: skink_replication::paxos::CycleNumber, bytes: Vec<u8>) {
        let position = self.disk.append(Record::Frame(bytes));
        if let Some(running) = &mut self.running {
            running.cycles.entry(cycle.get()).or_insert(position.get());
            running.cycle_numbers.retain(|(_, number)| *number != cycle);
            running.cycle_numbers.push((position.get(), cycle));
        }
    }

    /// Completes a WAL write: everything before `until` is durable.
    pub fn written(&mut self, until: u64) -> Result<Vec<Effect>, String> {
        self.disk.sync(until)?;
        let Some(running) = &mut self.running else { return Ok(Vec::new()) };
        running.writing = None;
        let durable = running.cycle_numbers.iter().filter(|(position, _)| *position < until).map(|(_, cycle)| *cycle);
        let Some(cycle) = durable.max() else { return Ok(Vec::new()) };
        running.cycle_numbers.retain(|(position, _)| *position >= until);
        Ok(self.event(Event::Durable { cycle }, false))
    }

    /// Returns the next entry to execute, if its payload is available.
    pub fn next_executable(&self) -> Option<(Instance, Entry)> {
        let running = self.running.as_ref()?;
        let delivered = running.delivered.front()?;
        match &delivered.content {
            DeliveredContent::Header { header, payload } => {
                let entry = Entry::Header(header.clone());
                let position = payload.or_else(|| running.protocol.payload(&entry.payload()?));
                let is_here =
                    entry.payload().is_none() || position.is_some_and(|position| self.disk.has_payload(position));
                is_here.then_some((delivered.instance, entry))
            }
            DeliveredContent::Barrier(barrier) => Some((delivered.instance, Entry::Barrier(*barrier))),
            DeliveredContent::StopSign(_) => None,
        }
    }

    pub fn execute(&mut self, instance: Instance, entry: &Entry) -> Result<(), String> {
        // Rule 7.
        if !self.learns_ahead() && !self.disk.log.has_entry(instance, entry) {
            return Err(format!("EARLY: {} executes {instance}, which its disk lacks", self.index));
        }
        let Some(running) = &mut self.running else { return Ok(()) };
        running.delivered.pop_front();
        if instance != running.executed.next() {
            return Err(format!("GAP: {instance} is delivered after {}", running.executed));
        }
        running.executed = instance;
        running.digest = digest_after(running.digest, entry);
        Ok(())
    }

    /// Takes the cut for a checkpoint, which becomes durable in the background.
    pub fn cut(&mut self) -> Option<Checkpoint> {
        let newest = self.disk.checkpoint.map_or(Instance::ZERO, |it| it.instance);
        let running = self.running.as_mut().filter(|running| running.executed > newest && !running.takes_checkpoint)?;
        if running.executed > running.protocol.deliverable() {
            return None;
        }
        running.takes_checkpoint = true;
        let promise = running.protocol.manifest_promise();
        Some(Checkpoint {
            configuration: self.configuration.id(),
            instance: running.executed,
            digest: running.digest,
            promise,
        })
    }

    pub fn checkpoint_durable(&mut self, checkpoint: Checkpoint, drops_log: bool) -> Vec<Effect> {
        let Some(running) = &mut self.running else { return Vec::new() };
        running.takes_checkpoint = false;
        if self.disk.checkpoint.is_some_and(|newest| newest.instance >= checkpoint.instance) {
            return Vec::new();
        }
        self.disk.checkpoint = Some(checkpoint);
        let mut effects = self.event(Event::CheckpointTaken { instance: checkpoint.instance }, false);
        if drops_log {
            effects.extend(self.drop_log());
        }
        effects
    }

    fn drop_log(&mut self) -> Vec<Effect> {
        let Some(running) = &mut self.running else { return Vec::new() };
        let needed = running.protocol.needed();
        let Some(frame) = running.cycles.get(&needed.cycle.get()).copied() else { return Vec::new() };
        let before = needed.payload.map_or(frame, |payload| payload.get().min(frame));
        let before = self.disk.drop_before(before);
        self.event(Event::LogDropped { before }, false)
    }

    /// Replaces the state with a donor's checkpoint, if that is newer.
    pub fn install(&mut self, checkpoint: Checkpoint) -> Vec<Effect> {
        let Some(running) = &mut self.running else { return Vec::new() };
        let is_foreign = checkpoint.configuration != self.configuration.id() || !running.protocol.is_member();
        if is_foreign || checkpoint.instance <= running.executed || running.protocol.is_silent() {
            return Vec::new();
        }
        self.disk.checkpoint = Some(checkpoint);
        running.executed = checkpoint.instance;
        running.digest = checkpoint.digest;
        running.delivered.retain(|delivered| delivered.instance > checkpoint.instance);
        let Checkpoint { instance, promise, .. } = checkpoint;
        let facts = skink_replication::paxos::CheckpointMetadata { instance, promise };
        self.event(Event::CheckpointInstalled { checkpoint: facts }, false)
    }
}
