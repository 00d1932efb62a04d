//! Runs in which clients fill small disks, beside the usual crashes and partitions (S6).
//!
//! Writes pass the server's [`Admission`], and the replicas report their free space to each other. No start may fail
//! for lack of space. Afterwards, deleting the keys one by one must restore service, and so must `FLUSHALL`.

use crate::campaign::number;
use crate::operations::ClientCommand;
use crate::operations::{Request, random_request};
use crate::plan::{MAX_VALUE_LEN, Plan};
use crate::random::Random;
use crate::rebuilds::Votes;
use crate::world::World;
use bytes::Bytes;
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::{
    Command, DatabaseCommand, KeyspaceCommand, ListCommand, Put, PutMode, StringCommand, WriteKind,
};
use skink_engine::engine::Engine;
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_engine::testing::model::Model;
use skink_replication::batch::Refusal;
use skink_replication::batch::admission::{Admission, Basis, Denial, Reservation, SmallWrite, SmallWrites};
use skink_replication::paxos::Rules;
use skink_replication::recovery::rebuild;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Ticks between two measurements of the disk, as in the server.
const REPORT_TICKS: u64 = 5;
/// The longest time for which a write may wait in the end, in milliseconds. A replica that is stuck rebuilds itself
/// after 30 s.
const PATIENCE_MS: u64 = 60_000;
/// A replica with more unexecuted batches is behind. It may report that it serves with many more, which can fill a
/// small disk.
const MAX_LAG: u64 = 64;
/// The number of the longest values that the cluster must accept in the end.
const PROBES: u64 = 12;

/// A process's admission control, and the reservations of the operations that are not in a batch yet.
pub struct AdmissionState {
    pub control: Arc<Admission>,
    disk_size: u64,
    ticks: u64,
    small_writes: SmallWrites,
    reservations: BTreeMap<u64, Vec<Option<Funding>>>,
}

enum Funding {
    Credit(SmallWrite),
    Reserved(Reservation),
}

impl AdmissionState {
    pub fn new(engine: &Arc<Engine>, disk_size: u64) -> AdmissionState {
        let control = Admission::new(Arc::clone(engine));
        let small_writes = SmallWrites::new(Arc::clone(&control), 1);
        AdmissionState { control, disk_size, ticks: 0, small_writes, reservations: BTreeMap::new() }
    }

    /// Limits the commands of a new batch to their reservations, and returns the sum of those.
    pub fn take_for_batch(
        &mut self,
        engine: &Engine,
        operations: &mut [(u64, Vec<ClientCommand>)],
    ) -> Option<Reservation> {
        let (len, mut total) = (operations.iter().map(|(_, commands)| commands.len()).sum(), None);
        for (operation, commands) in operations {
            for (reservation, local) in self.reservations.remove(operation).into_iter().flatten().zip(commands) {
                let mut plan = engine.store().plan(local.command.clone());
                match reservation {
                    Some(Funding::Credit(write)) => self.small_writes.add_to_batch(write, &mut plan, len),
                    Some(Funding::Reserved(reservation)) => reservation.add_to_batch(&mut plan, len, &mut total),
                    None => {}
                }
                local.command = plan.into_command();
            }
        }
        self.small_writes.close_batch(&mut total);
        total
    }

    /// Admits a write as the server does if it cannot draft it.
    fn fund(&mut self, engine: &Engine, command: &Command) -> Result<Funding, Denial> {
        let plan = engine.store().plan(command.clone());
        self.small_writes.end_turn();
        if let Some(write) = self.small_writes.admit(&plan) {
            return Ok(Funding::Credit(write));
        }
        let (estimate, growth) = self.control.estimate(&plan, self.small_writes.unbatched_len());
        let result = match self.control.reserve(estimate.demand, Basis::Estimated, growth.clone()) {
            Err(Denial::Evaluate) => {
                let demand = self.control.measure_write(&plan, estimate.demand, engine.environment().clock.now_ms());
                self.control.reserve(demand, Basis::Measured, growth)
            }
            result => result,
        };
        result.map(Funding::Reserved)
    }
}

/// Counts of what has happened in some runs.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpaceEvents {
    /// Writes that add data and were refused.
    refused: u64,
    /// Writes that free space and had to wait.
    delayed: u64,
    /// Commands that failed at every replica, because they needed more than their reservation.
    over_reservation: u64,
    handoffs: u64,
    /// Requests of replicas to discard a state that left no space to catch up.
    rebuilds: u64,
    /// Restore points that were compared with the model.
    pub points_read: u64,
}

/// Generates a request for a workload that fills the disks, and keeps them full of data that is partly dead.
pub fn request(random: &mut Random, known: &Model, number: u64) -> Request {
    let name = |prefix: &str, number: u64| Bytes::from(format!("{prefix}/{number}"));
    let (short, long) = (name("short", random.below(3000)), name("long", random.below(400)));
    let [source, destination] = [0; 2].map(|_| name("moving", random.below(2)));
    let (list, long_len) = (name("list", random.below(3)), random.between(1000, MAX_VALUE_LEN.into()));
    let choice = random.below(100);
    let mut value =
        |len: u64| (0..len.div_ceil(4)).flat_map(|_| (random.below(1 << 32) as u32).to_le_bytes()).collect();
    let command: Command = match choice {
        0..15 => Put::new(PutMode::Upsert, short, number.to_string()).into(),
        15..45 => Put::new(PutMode::Upsert, long, value(long_len)).into(),
        45..55 => KeyspaceCommand::Delete { keys: vec![short] }.into(),
        55..58 => KeyspaceCommand::Delete { keys: vec![long] }.into(),
        // These write little when they are admitted, unless another replica's write has enlarged their key by then.
        58..64 => StringCommand::WritePart { key: source, offset: long_len - 1, bytes: "x".into() }.into(),
        64..70 => KeyspaceCommand::Rename { source, destination, replace: true }.into(),
        70..74 => KeyspaceCommand::Copy { source, destination: long, database: None, replace: true }.into(),
        74..78 => KeyspaceCommand::Delete { keys: vec![source] }.into(),
        78..84 => {
            let operation =
                ListOperation::Push { side: Side::Left, elements: vec![value(500)].into(), only_if_exists: false };
            ListCommand::One { key: list, operation }.into()
        }
        84..88 => {
            ListCommand::One { key: list, operation: ListOperation::Pop { side: Side::Right, count: None } }.into()
        }
        // Nothing is recorded, because per-object histories cannot explain the deletions in the end.
        _ => return Request { tracked: None, ..random_request(random, known, number) },
    };
    Request { tracked: None, commands: vec![ClientCommand::ordered(command)] }
}

/// How an operator frees the disks.
#[derive(Debug, Clone, Copy)]
enum Remedy {
    DeleteEachKey,
    FlushAll,
}

impl World {
    /// Reserves space for the writes of a request, if the disks are small.
    pub fn admit(&mut self, at: usize, operation: u64, request: &Request) -> Result<(), Denial> {
        let Some(process) = self.machines[at].process.as_mut().filter(|_| request.read().is_none()) else {
            return Ok(());
        };
        let Some(admission) = &mut process.admission else { return Ok(()) };
        let mut fundings = Vec::new();
        let result = request.commands.iter().try_for_each(|ClientCommand { command, .. }| {
            fundings.push((!command.is_read_only()).then(|| admission.fund(&process.engine, command)).transpose()?);
            Ok(())
        });
        match (&result, request.write_kind()) {
            (Err(Denial::Refused(_)), WriteKind::Add) => self.space_events.refused += 1,
            (Err(Denial::Wait), WriteKind::Remove) => self.space_events.delayed += 1,
            _ => {}
        }
        if result.is_ok() {
            admission.reservations.insert(operation, fundings);
        } else {
            for funding in fundings {
                if let Some(Funding::Credit(write)) = funding {
                    admission.small_writes.withdraw(write);
                }
            }
        }
        result
    }

    /// Connects the node with admission control before a cycle, as the replica's thread does.
    pub fn report_resources(&mut self, at: usize) -> Result<(), Fault> {
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return Ok(()) };
        let Some(admission) = &mut process.admission else { return Ok(()) };
        if process.is_tick_due {
            admission.ticks += 1;
            let status = process.node.status();
            admission.control.set_members(status.presence(), !status.is_recovering());
            if admission.ticks.is_multiple_of(REPORT_TICKS) {
                admission.control.prepare_report(|| admission.disk_size);
            }
            if process.node.is_stuck_for_space() && admission.control.could_hold_state() {
                self.space_events.rebuilds += 1;
                machine.votes = Votes::Damaged;
                rebuild::request_for_space(&process.engine)?;
            }
        }
        if let Some(resources) = admission.control.take_report() {
            process.node.report_resources(resources);
        }
        Ok(())
    }

    /// Sends a write to random replicas until `is_done`. One that leads to free space must not be refused for lack of
    /// it by a replica that is up to date. The disk of any other may be full of the log that it has yet to execute.
    fn insist(&mut self, command: &Command, is_done: impl Fn(&Model) -> bool) -> Result<(), String> {
        let request = Request { tracked: None, commands: vec![ClientCommand::ordered(command.clone())] };
        let (deadline, mut last_denial) = (self.now + PATIENCE_MS * crate::plan::MS, None);
        while !is_done(self.reference.model()) || !self.clients.are_idle() {
            if self.now > deadline {
                let statuses =
                    self.machines.iter().map(|it| it.process.as_ref().map(|it| it.node.status().own().copied()));
                let command = format!("{command:?}");
                return Err(format!("STUCK: {command:.200}: {last_denial:?}; {:?}", statuses.collect::<Vec<_>>()));
            }
            let at = self.random.timing.below(self.machines.len() as u64) as usize;
            let is_serving = self.machines[at].process.as_ref().is_some_and(|it| it.node.is_serving());
            if !self.clients.are_idle() || !is_serving {
                self.run_for(1)?;
                continue;
            }
            let is_behind = self.machines[at].process.as_ref().is_some_and(|it| {
                let status = it.node.status();
                status.is_recovering()
                    || status.own().is_some_and(|own| own.decided.get() > own.executed.get() + MAX_LAG)
            });
            let operation = self.clients.next_operation();
            match self.admit(at, operation, &request) {
                Ok(()) => self.client_sends(0, at, operation, request.clone())?,
                Err(Denial::Refused(Refusal::DiskFull(why)))
                    if request.write_kind() != WriteKind::Add && !is_behind =>
                {
                    return Err(format!("S6: {at} refuses {command:.200?}: {why}"));
                }
                Err(denial) => {
                    last_denial = Some(denial);
                    self.run_for(10)?;
                }
            }
        }
        Ok(())
    }

    fn run_on_small_disks(&mut self, remedy: Remedy) -> Result<(), String> {
        self.run_for(self.plan.faulty_ms)?;
        self.heal()?;
        self.run_for(500)?;
        self.clients.have_stopped = true;
        // Requests that their clients have abandoned may still add keys.
        self.run_for(3000)?;
        let first_key = |model: &Model| model.entries().keys().find(|key| key.space.is_database()).cloned();
        match remedy {
            Remedy::FlushAll => self.insist(&DatabaseCommand::FlushAll.into(), |model| first_key(model).is_none())?,
            Remedy::DeleteEachKey => {
                while let Some(key) = first_key(self.reference.model()) {
                    // Unlike a plain delete, this removes a key that has expired.
                    let purge = Command::new(key.space, KeyspaceCommand::Purge { keys: vec![key.name.clone()] });
                    self.insist(&purge, |model| !model.entries().contains_key(&key))?;
                }
            }
        }
        for probe in (0..PROBES).map(|number| format!("probe/{number}")) {
            let put = Put::new(PutMode::Upsert, probe.clone(), vec![1; MAX_VALUE_LEN as usize]);
            let key = skink_engine::key::KeyBuf::new(Space::DEFAULT, probe);
            self.insist(&put.into(), |model| model.entries().contains_key(&key))?;
        }
        for _ in 0..PATIENCE_MS / 100 {
            if self.have_saved_all() {
                break;
            }
            self.run_for(100)?;
        }
        self.finish()
    }
}

/// Runs seeds until every kind of event has occurred, or else exactly `SKINK_SIM_COUNT` seeds from `SKINK_SIM_FIRST`
/// on.
#[test]
#[ignore = "slow: simulates several seeds"]
fn removing_data_restores_service_on_full_disks() {
    // In these seeds, a majority is behind on full disks, and the checkpoints or hand-offs do not fit.
    let (first, count) = (number("SKINK_SIM_FIRST"), number("SKINK_SIM_COUNT"));
    let seeds = [31, 73, 88, 261, 488].into_iter().filter(|_| first.is_none()).chain(first.unwrap_or(89)..);
    let (mut seen, mut failures) = (SpaceEvents::default(), Vec::new());
    for (runs, seed) in (1..=count.unwrap_or(100)).zip(seeds) {
        let mut world = World::new(Plan {
            disk_size: Some((3 << 20) + seed % 5 * (300 << 10)),
            spares: 0,
            loses_syncs: false,
            collections: true,
            scripts: false,
            queues: false,
            upgrades: false,
            ..Plan::of_seed(seed, Rules::default(), None)
        });
        let path = std::env::var_os("SKINK_SIM_TRACE");
        world.trace = path.as_ref().map(|_| String::new());
        world.space_events = seen;
        let result = world.run_on_small_disks(if seed % 3 == 0 { Remedy::FlushAll } else { Remedy::DeleteEachKey });
        path.into_iter().for_each(|path| std::fs::write(path, world.trace.take().unwrap()).unwrap());
        failures
            .extend(result.err().map(|what| format!("{what}\nreproduce: SKINK_SIM_FIRST={seed} SKINK_SIM_COUNT=1")));
        world.machines.iter_mut().for_each(|machine| machine.end_process());
        seen = world.space_events;
        seen.over_reservation += world.reference.over_reservation();
        seen.handoffs += world.machines.iter().map(|machine| machine.recoveries.handoffs).sum::<u64>();
        println!("seed {seed}: {seen:?}");
        let is_covered =
            ![seen.refused, seen.delayed, seen.over_reservation, seen.handoffs, seen.points_read].contains(&0);
        if count.is_none() && (runs >= 5 && is_covered || !failures.is_empty()) {
            break;
        }
        assert!(count.is_some() || runs < 100, "every kind of event must occur: {seen:?}");
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
