//! Script rounds on top of undecided ones, with replicas that are far apart: how long calls take, what a failing leader
//! leaves of them, and what the guard prevents (L2, L3).

use crate::campaign::number;
use crate::checkers::scripts::Fate;
use crate::lasting_faults;
use crate::operations::{ClientCommand, Request};
use crate::plan::{MS, Plan};
use crate::scripts::Instruction;
use crate::world::World;
use skink_engine::command::{Command, Put, PutMode, StringCommand};
use skink_replication::paxos::{Rule, Rules};
use std::collections::BTreeSet;

const ROUND_TRIP_MS: u64 = 40;
/// The clients that send plain writes.
const WRITERS: usize = 8;
/// Enough for an election, and for the requests after it.
const SETTLE_MS: u64 = 1500;

/// Returns an idle cluster of three, and its leader.
fn cluster(seed: u64, rules: Rules) -> (World, usize) {
    // No round begins on top of a large call.
    let plan = Plan { rules, clients: WRITERS, scripts: false, large_calls: false, ..lasting_faults::plan(seed, 3) };
    let mut world = World::new(plan);
    // Only the tests send requests.
    (world.has_faults, world.clients.have_stopped) = (false, true);
    world.network.fixed_delay = Some(ROUND_TRIP_MS * MS / 2);
    world.run_for(SETTLE_MS).unwrap();
    let leader = world.leader_of(0).unwrap();
    (world, leader)
}

fn increment() -> Command {
    StringCommand::Increment { key: "shared".into(), by: 1 }.into()
}

fn set_other_key() -> Command {
    Put::new(PutMode::Upsert, "other", "value").into()
}

impl World {
    /// Sends a script that increments the shared key, and returns the number of its call.
    fn call(&mut self, client: usize, at: usize) -> usize {
        self.send_calls(client, at, vec![vec![Instruction::Evaluate(increment())]])
    }

    /// Sends a script that only reads the shared key.
    fn call_reader(&mut self, client: usize, at: usize) -> usize {
        let read = StringCommand::Read { key: "shared".into() }.into();
        self.send_calls(client, at, vec![vec![Instruction::Evaluate(read)]])
    }

    fn is_acknowledged(&self, call: usize) -> bool {
        matches!(self.checkers.scripts.calls[call].fate, Fate::Acknowledged(_))
    }

    /// Sends a plain write, and returns the number of its operation.
    fn write(&mut self, client: usize, at: usize, command: Command) -> Result<u64, String> {
        let operation = self.clients.next_operation();
        let request = Request { tracked: None, commands: vec![ClientCommand::ordered(command)] };
        self.client_sends(client, at, operation, request).map(|()| operation)
    }

    /// Sends a script in every second millisecond, from a few clients that do not wait for their answers, and a write
    /// in every fifth. Returns the median milliseconds of each kind that was answered meanwhile.
    fn run_load(&mut self, at: usize, duration_ms: u64, write: fn() -> Command) -> Result<[u64; 2], String> {
        let (mut calls, mut writes, mut waits) = (Vec::new(), Vec::new(), [Vec::new(), Vec::new()]);
        for now in 0..duration_ms {
            if now % 2 == 0 {
                calls.push((now, self.call(now as usize % 3, at)));
            }
            if now % 5 == 0 {
                // A proxy has only a few batches in flight, so the writers use several.
                writes.push((now, self.write(now as usize / 5 * 3 % WRITERS, at, write())?));
            }
            self.run_for(1)?;
            waits[0]
                .extend(calls.extract_if(.., |(_, call)| self.is_acknowledged(*call)).map(|(sent, _)| now + 1 - sent));
            let answered = writes.extract_if(.., |(_, operation)| !self.clients.operations.contains_key(operation));
            waits[1].extend(answered.map(|(sent, _)| now + 1 - sent));
        }
        // What is still unanswered counts as slow.
        waits[0].extend(calls.iter().map(|_| u64::MAX));
        waits[1].extend(writes.iter().map(|_| u64::MAX));
        Ok(waits.map(|mut waits| {
            waits.sort_unstable();
            waits[waits.len() / 2]
        }))
    }

    /// Returns the number of rounds that have run, but are not known to be decided.
    fn undecided_rounds(&self) -> usize {
        let instances = self.checkers.scripts.runs.iter().map(|run| run.revision.instance());
        instances.filter(|instance| *instance > self.reference.last()).collect::<BTreeSet<_>>().len()
    }
}

#[test]
fn scripts_and_writes_beside_them_take_one_round_trip() {
    let (mut world, leader) = cluster(1, Rules::default());
    let medians = world.run_load(leader, 25 * ROUND_TRIP_MS, set_other_key).unwrap();
    println!("median round trips of scripts and writes: {:?}", medians.map(|ms| ms as f64 / ROUND_TRIP_MS as f64));
    assert!(medians.iter().all(|ms| (ROUND_TRIP_MS..=ROUND_TRIP_MS * 5 / 4).contains(ms)), "{medians:?} ms");
    world.finish().unwrap();
}

#[test]
#[ignore = "slow: simulates several seeds"]
fn leader_fails_with_several_rounds_in_flight() {
    let first = number("SKINK_SIM_FIRST").unwrap_or(0);
    for seed in first..first + number("SKINK_SIM_COUNT").unwrap_or(12) {
        let run = || {
            let (mut world, leader) = cluster(seed, Rules::default());
            let follower = (leader + 1) % 3;
            // Writes to the shared key make rounds wait, and discard calls.
            world.run_load(leader, 3 * ROUND_TRIP_MS, increment)?;
            // Behind a call that has not run, none runs until its client has all answers.
            world.run_for(SETTLE_MS)?;
            world.run_load([leader, follower][seed as usize / 3 % 2], 2 * ROUND_TRIP_MS + seed % 17, set_other_key)?;
            assert!(world.undecided_rounds() >= 3, "seed {seed}");
            match seed % 3 {
                0 => world.crash_for_a_while(leader)?,
                1 => world.isolate(leader, 600 * MS),
                // Its last rounds reach only one follower.
                _ => {
                    world.block(leader, follower, 600 * MS);
                    world.run_for(seed % ROUND_TRIP_MS)?;
                    world.isolate(leader, 600 * MS);
                }
            }
            for _ in 0..SETTLE_MS / 50 {
                world.call(3, follower);
                world.write(0, follower, increment())?;
                world.run_for(50)?;
            }
            world.finish()
        };
        run().unwrap_or_else(|what| panic!("{what} (SKINK_SIM_FIRST={seed} SKINK_SIM_COUNT=1)"));
    }
}

/// An isolated leader drafts rounds after some writes of its own. Its successor puts another write in their place. If
/// that and its own entries are as many, the rounds then arrive exactly at their instances.
fn rounds_meet_other_predecessors(rules: Rules, own_writes: usize) -> Result<(), String> {
    let (mut world, leader) = cluster(1, rules);
    world.isolate(leader, 600 * MS);
    for client in 0..own_writes {
        world.write(client, leader, set_other_key())?;
        world.run_for(3)?;
    }
    for _ in 0..3 {
        world.call(0, leader);
        world.run_for(5)?;
    }
    assert_eq!(world.undecided_rounds(), 3);
    world.write(WRITERS - 1, (leader + 1) % 3, increment())?;
    world.run_for(SETTLE_MS)?;
    world.finish()
}

#[test]
fn guard_that_ignores_its_predecessors_is_detected() {
    let failures = |rules| Vec::from_iter((0..4).filter_map(|it| rounds_meet_other_predecessors(rules, it).err()));
    assert_eq!(failures(Rules::default()), [""; 0]);
    let failures = failures(Rules::without(&[Rule::GuardPredecessors]));
    assert!(failures.iter().any(|what| what.starts_with("SCRIPTS")), "{failures:?}");
}

#[test]
fn script_that_only_reads_adds_nothing_to_the_log() {
    let (mut world, leader) = cluster(1, Rules::default());
    world.call(0, leader);
    world.run_for(3 * ROUND_TRIP_MS).unwrap();
    let last = world.reference.last();
    let calls = [leader, (leader + 1) % 3].map(|at| world.call_reader(at, at));
    world.run_for(3 * ROUND_TRIP_MS).unwrap();
    assert!(calls.iter().all(|call| world.is_acknowledged(*call)));
    assert_eq!(world.reference.last(), last);
    world.finish().unwrap();
}

/// A leader is cut off, and gets a script that only reads `delay_ms` later. Its successor writes meanwhile. With
/// `has_own_write`, it has an undecided script beneath that round.
fn isolated_leader_reads(rules: Rules, delay_ms: u64, has_own_write: bool) -> Result<(), String> {
    let (mut world, leader) = cluster(1, rules);
    world.isolate(leader, 3000 * MS);
    if has_own_write {
        world.call(0, leader);
    }
    world.write(WRITERS - 1, (leader + 1) % 3, increment())?;
    world.run_for(delay_ms)?;
    world.call_reader(1, leader);
    world.run_for(3000 + SETTLE_MS)?;
    world.finish()
}

#[test]
fn script_that_only_reads_needs_a_quorum() {
    let failures = |rules| {
        let cases = [5, 400, 700, 1000].into_iter().flat_map(|delay_ms| [(delay_ms, false), (delay_ms, true)]);
        Vec::from_iter(cases.filter_map(|(delay_ms, own)| isolated_leader_reads(rules, delay_ms, own).err()))
    };
    assert_eq!(failures(Rules::default()), [""; 0]);
    let failures = failures(Rules::without(&[Rule::ConfirmReadOnlyRound, Rule::AwaitBaseOfRound]));
    assert!(failures.iter().any(|what| what.starts_with("SCRIPTS")), "{failures:?}");
}
