//! Disks with slow syncs: how many of those a request waits for, and what a crash leaves of the writes in flight.

use crate::campaign::{catch_panic, number};
use crate::faults::End;
use crate::lasting_faults;
use crate::operations::{ClientCommand, Request};
use crate::plan::{MS, Plan};
use crate::world::World;
use skink_engine::command::{Command, Put, PutMode, StringCommand};
use skink_engine::error::Fault;
use skink_engine::version::ClusterVersion;
use skink_engine::wal::{Flaw, damaged};
use skink_replication::paxos::Gate;

const SYNC: u64 = 2 * MS;
const CLIENTS: usize = 8;
/// Enough for an election, and for the requests after it.
const SETTLE_MS: u64 = 1500;
/// How often the clients look for their answers.
const POLL: u64 = MS / 50;

/// Returns an idle cluster whose replicas leave all writes to other threads, and its leader.
fn cluster(plan: Plan) -> Result<(World, usize), String> {
    let plan = Plan {
        clients: CLIENTS,
        scripts: false,
        gate: Gate::Eager,
        own_writes_percent: 0,
        late_reads_percent: 0,
        ..plan
    };
    let mut world = World::new(plan);
    // Only the tests send requests.
    (world.has_faults, world.clients.have_stopped) = (false, true);
    world.network.fixed_delay = Some(0);
    world.run_for(SETTLE_MS)?;
    world.leader_of(0).map(|leader| (world, leader))
}

fn steady_cluster(members: usize, version: ClusterVersion) -> (World, usize) {
    cluster(Plan { write_time: (SYNC, SYNC), version, ..lasting_faults::plan(1, members) }).unwrap()
}

fn write(client: usize) -> Command {
    Put::new(PutMode::Upsert, format!("written/{client}"), "value").into()
}

fn read(client: usize) -> Command {
    StringCommand::Read { key: format!("read/{client}").into() }.into()
}

impl World {
    /// Sends a request, and returns its operation.
    fn send_one(&mut self, client: usize, at: usize, command: Command) -> Result<u64, String> {
        let operation = self.clients.next_operation();
        let request = Request { tracked: None, commands: vec![ClientCommand::ordered(command)] };
        self.client_sends(client, at, operation, request).map(|()| operation)
    }

    /// Lets each client write at `writes_at` and read at `reads_at` in turn. Returns the waits for the writes and for
    /// the reads, sorted, including those that have not ended.
    fn run_clients(&mut self, [writes_at, reads_at]: [usize; 2], duration: u64) -> Result<[Vec<u64>; 2], String> {
        let (end, mut waits) = (self.now + duration, [Vec::new(), Vec::new()]);
        // The operation, the kind and the time of each client's last request. Operations are numbered from 1.
        let mut last = [(0, 1, None); CLIENTS];
        while self.now < end {
            for (client, (operation, kind, sent)) in last.iter_mut().enumerate() {
                if !self.clients.operations.contains_key(operation) {
                    waits[*kind].extend(sent.replace(self.now).map(|sent| self.now - sent));
                    *kind = 1 - *kind;
                    *operation = self.send_one(client, [writes_at, reads_at][*kind], [write, read][*kind](client))?;
                }
            }
            self.run_until(self.now + POLL)?;
        }
        last.into_iter().for_each(|(_, kind, sent)| waits[kind].extend(sent.map(|sent| self.now - sent)));
        waits.iter_mut().for_each(|waits| waits.sort_unstable());
        Ok(waits)
    }

    /// Returns the medians of `run_clients`, in syncs.
    fn median_syncs(&mut self, replicas: [usize; 2]) -> [f64; 2] {
        self.run_clients(replicas, 100 * SYNC).unwrap().map(|waits| waits[waits.len() / 2] as f64 / SYNC as f64)
    }

    /// Returns whether a replica answers a read of a key that nobody writes within this time.
    fn reads_within(&mut self, at: usize, ms: u64) -> bool {
        let (operation, reads) = (self.send_one(0, at, read(0)).unwrap(), self.checkers.heard.reads.len());
        self.run_for(ms).unwrap();
        !self.clients.operations.contains_key(&operation) && self.checkers.heard.reads.len() > reads
    }
}

#[test]
fn median_read_takes_no_sync_and_median_write_little_more_than_one() {
    for (members, offset) in [(1, 0), (3, 0), (3, 1)] {
        let (mut world, leader) = steady_cluster(members, ClusterVersion::V10);
        let [writes, reads] = world.median_syncs([leader, (leader + offset) % members]);
        println!("{members} members, reads at the leader + {offset}: writes take {writes} syncs, and reads {reads}");
        assert!((1.0..=1.4).contains(&writes) && reads < 0.25, "{writes} and {reads} syncs");
        world.finish().unwrap();
    }
}

#[test]
fn version_9_has_one_write_in_flight_and_reads_still_take_no_sync() {
    let (mut world, leader) = steady_cluster(3, ClusterVersion::V9);
    let [writes, reads] = world.median_syncs([leader; 2]);
    assert!(reads < 0.25, "{writes} and {reads} syncs");
    for _ in 0..50 {
        world.run_clients([leader; 2], SYNC / 3).unwrap();
        assert!(world.machines.iter().all(|machine| machine.process.as_ref().unwrap().writes.len() <= 1));
    }
}

#[test]
fn stalled_disks_delay_no_read() {
    // The leader's disk, a follower's, and all three.
    for stalled in [&[0][..], &[1], &[0, 1, 2]] {
        let (mut world, leader) = steady_cluster(3, ClusterVersion::V10);
        world.run_clients([leader; 2], 10 * SYNC).unwrap();
        stalled.iter().for_each(|offset| world.machines[(leader + offset) % 3].slow_until = world.now + 300 * MS);
        for at in (0..3).cycle().take(30) {
            world.send_one(1 + at, leader, write(at)).unwrap();
            assert!(world.reads_within(at, 5), "{stalled:?} have stalled, {leader} leads, and a read at {at} waits");
        }
        world.finish().unwrap();
    }
}

#[test]
#[ignore = "slow: simulates seconds of load"]
fn slow_follower_delays_no_client_of_the_others() {
    for delay_ms in [100, 350, 3000] {
        let (mut world, leader) = steady_cluster(3, ClusterVersion::V10);
        world.machines[(leader + 1) % 3].write_delay = delay_ms * MS;
        let [writes, reads] = world.run_clients([leader, (leader + 2) % 3], 1500 * MS).unwrap();
        let longest = writes.last().max(reads.last()).copied().unwrap();
        assert!(longest < 5 * SYNC, "a request has waited for {longest} µs beside a disk that takes {delay_ms} ms");
        world.machines[(leader + 1) % 3].write_delay = 0;
        world.finish().unwrap();
    }
}

/// Crashes replicas under load again and again, and finally damages a write that a later one proves durable.
fn crash_repeatedly(seed: u64, flaw: Option<Flaw>) -> Result<u64, String> {
    Flaw::inject(flaw);
    let (mut world, mut leader) = cluster(Plan { write_time: (MS, 6 * MS), ..lasting_faults::plan(seed, 3) })?;
    for round in 0..8 {
        let duration = world.random.faults.between(10 * MS, 20 * MS);
        world.run_clients([leader; 2], duration)?;
        let follower = (leader + 1 + round % 2) % 3;
        let machine = &world.machines[follower];
        let engine = machine.process.as_ref().map(|process| process.engine.clone());
        let target = engine.zip(machine.log.followed_payloads().into_iter().max()).filter(|_| round == 7);
        let target = target.map(|(engine, position)| damaged(engine.log_files(), position, ""));
        world.crash(follower, [End::Killed, End::PowerCut][round / 2 % 2])?;
        if let Some(Fault::Corrupt { path, offset, .. }) = target {
            world.machines[follower].disk.flip_bit(&path, offset, 0).unwrap();
            world.machines[follower].is_corrupt = true;
        }
        world.start(follower)?;
        world.run_for(150)?;
        // Both followers can crash within one round of heartbeats, which causes an election.
        if world.leader_of(leader).is_err() {
            world.run_for(SETTLE_MS)?;
        }
        leader = world.leader_of(leader)?;
    }
    world.run_for(SETTLE_MS)?;
    world.finish()?;
    Ok(world.machines.iter().map(|machine| machine.holes).sum())
}

#[test]
#[ignore = "slow: simulates several seeds"]
fn crashes_leave_holes_and_lose_nothing() {
    let first = number("SKINK_SIM_FIRST").unwrap_or(0);
    let run = |seed| crash_repeatedly(seed, None).unwrap_or_else(|what| panic!("{what} (SKINK_SIM_FIRST={seed})"));
    let holes: u64 = (first..first + number("SKINK_SIM_COUNT").unwrap_or(6)).map(run).sum();
    assert!(holes > 0, "no start has found a write after a hole");
}

#[test]
#[ignore = "slow: searches for a failing seed for each flaw"]
fn flaws_of_overlapping_writes_are_detected() {
    for (flaw, checker) in [
        (Flaw::EarlierWriteIsNotAwaited, "O2"),
        (Flaw::ProofIsIgnored, "O2: the WAL was durable"),
        (Flaw::DroppedWritesAreKept, "DROPPED"),
    ] {
        let failure = |seed| Some((seed, catch_panic(|| crash_repeatedly(seed, Some(flaw))).err()?));
        let found = (0..100).filter_map(failure).find(|(_, what)| what.starts_with(checker));
        let (seed, what) = found.unwrap_or_else(|| panic!("{flaw:?} was not detected"));
        println!("{flaw:?}, seed {seed}: {what}");
        crash_repeatedly(seed, None).unwrap();
    }
}
