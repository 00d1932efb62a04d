//! The consensus simulator. It runs several instances of the protocol on one thread under a virtual clock, and injects
//! the faults that the rules of `docs/internals/consensus.md` guard against.
//!
//! The long runs are in the second test tier, so pass `-- --ignored` to use these variables:
//!
//! - `SKINK_SIM_FIRST=N SKINK_SIM_COUNT=M` summarizes all failures in that range of seeds.
//! - `SKINK_SIM_SEED=N` runs one seed, and `SKINK_SIM_WITHOUT=Name,Name` disables rules for it.
//! - `SKINK_SIM_SECONDS=N` runs fresh seeds for N seconds.
//! - `SKINK_SIM_RULES=N` prints how many seeds expose each disabled rule, trying at most N, and
//!   `SKINK_SIM_RULE=Name` restricts it to one row.
//! - `SKINK_SIM_TRACE=PATH` writes the trace of the last run to a file.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod campaign;
mod checkers;
mod disk;
mod faults;
mod lasting_faults;
mod load;
mod membership;
mod network;
mod random;
mod replica;
mod round_trips;
mod world;

use campaign::{number, one_run, plan_of_seed};
use random::{Random, RandomStreams};
use skink_replication::paxos::{Rule, Rules};
use std::time::{Duration, Instant};
use world::World;

/// The number of seeds in the full run.
const FIXED_SEEDS: u64 = 500;

/// Runs one seed with every rule enabled. A failure panics with the command that reproduces it.
fn run_or_panic(seed: u64) {
    let command = "cargo test --workspace --test ordering every_rule_on -- --ignored";
    one_run(seed, Rules::default()).unwrap_or_else(|what| panic!("{what}\nreproduce: SKINK_SIM_SEED={seed} {command}"));
}

#[test]
fn few_seeds_uphold_invariants() {
    (1..=10).for_each(run_or_panic);
}

#[test]
#[ignore = "slow: simulates hundreds of seeds"]
fn every_rule_on_upholds_invariants() {
    if let Some(seed) = number("SKINK_SIM_SEED") {
        let without = std::env::var("SKINK_SIM_WITHOUT").unwrap_or_default();
        let is_off = |rule: &&Rule| without.split(',').any(|name| name == format!("{rule:?}"));
        let off: Vec<Rule> = Rule::ALL.iter().filter(is_off).copied().collect();
        return one_run(seed, Rules::without(&off)).unwrap_or_else(|what| panic!("{what}"));
    }
    if let (Some(first), Some(count)) = (number("SKINK_SIM_FIRST"), number("SKINK_SIM_COUNT")) {
        return survey(first, count);
    }
    let seconds = number("SKINK_SIM_SECONDS").map(Duration::from_secs);
    let first = if seconds.is_some() { campaign::fresh_seed() } else { 1 };
    let started = Instant::now();
    let mut runs = 0;
    while seconds.map_or(runs < FIXED_SEEDS, |seconds| started.elapsed() < seconds) {
        run_or_panic(first + runs);
        runs += 1;
    }
    println!("{runs} runs from seed {first} in {:.1} s", started.elapsed().as_secs_f64());
}

#[test]
#[ignore = "slow: simulates a hundred seeds"]
fn reads_survive_membership_changes_and_lost_disks() {
    let plans = (1..).map(|seed| plan_of_seed(seed, Rules::default())).filter(|plan| plan.founders < plan.members);
    let (mut changes, mut disks, mut reads) = (0, 0, 0);
    for plan in plans.take(number("SKINK_SIM_COUNT").unwrap_or(100) as usize) {
        let mut world = World::new(plan).unwrap();
        world.run().unwrap_or_else(|what| panic!("seed {}: {what}", plan.seed));
        let added = world.configurations.windows(2).filter(|it| it[0].members().len() < it[1].members().len());
        // Adding a replica raises its incarnation by two, and losing a disk by one.
        let raised: u64 = world.replicas.iter().map(|replica| replica.incarnation - 1).sum();
        disks += raised.saturating_sub(2 * added.count() as u64);
        changes += world.configurations.len() - 1;
        reads += world.reads.without_round;
    }
    println!("{changes} membership changes, {disks} lost disks, {reads} reads without a round");
    assert!(changes > 50 && disks > 20 && reads > 1000, "the runs cover too little");
}

#[test]
fn same_seed_gives_same_trace() {
    let trace = || {
        let mut world = World::new(plan_of_seed(3, Rules::default())).unwrap();
        world.trace = Some(String::new());
        world.run().unwrap();
        world.trace.unwrap()
    };
    let (first, second) = (trace(), trace());
    assert!(first.len() > 100_000, "a run is long");
    assert!(first == second, "byte for byte");
}

#[test]
fn fault_schedule_is_independent_of_other_streams() {
    let run = |change: fn(&mut RandomStreams)| {
        let mut world = World::new(plan_of_seed(12, Rules::default())).unwrap();
        change(&mut world.random);
        world.trace = Some(String::new());
        world.run().unwrap();
        let trace = world.trace.unwrap();
        let faults: Vec<String> = trace.lines().filter(|line| line.ends_with(" Fault")).map(Into::into).collect();
        (trace, faults)
    };
    let (trace, faults) = run(|_| ());
    assert!(faults.len() > 3, "too few faults: {faults:?}");
    let changes: [fn(&mut RandomStreams); 4] = [
        |random| random.workload = Random::new(0),
        |random| random.damage = Random::new(0),
        |random| random.network = Random::new(0),
        |random| random.timing = Random::new(0),
    ];
    for (other_trace, other_faults) in changes.map(run) {
        assert!(other_trace != trace, "a stream is unused");
        assert_eq!(other_faults, faults);
    }
}

/// Disabling a rule must cause a failure within this many seeds. Any change to the protocol changes which seeds fail,
/// so this is many times what the rarest failure needs. A search ends at its first failure.
const MAX_SEEDS: u64 = 20_000;

/// Rules whose absence another mechanism eventually compensates for.
const COVERED: [Rule; 8] = [
    Rule::NewSessions,
    Rule::TakeBallotAfterInstall,
    Rule::PrepareOvertakes,
    Rule::OutbidRequest,
    Rule::OutbidRefusal,
    Rule::AskAgain,
    Rule::Reconnected,
    Rule::Probe,
];

/// Rules tested elsewhere: the first needs partitions and has its own test, and the others are applied by the node,
/// which only the whole-replica simulator runs.
const ELSEWHERE: [Rule; 19] = [
    Rule::VoidPromise,
    Rule::ContinueInstances,
    Rule::PendingWriteIsLast,
    Rule::MissBlocksKeys,
    Rule::MissLeavesUnsettled,
    Rule::GuardRounds,
    Rule::GuardPredecessors,
    Rule::ConfirmReadOnlyRound,
    Rule::AwaitBaseOfRound,
    Rule::PreferUpToDate,
    Rule::PreferConnected,
    Rule::PendingWriteChecksSlots,
    Rule::FreezeBeforeLastCopy,
    Rule::SettleDeliveries,
    Rule::ReleaseBeforeOwn,
    Rule::PurgeAfterOwn,
    Rule::DiscardAfterEnd,
    Rule::ContinueTime,
    Rule::ContinueRevisions,
];

#[test]
#[ignore = "slow: searches for a failing seed for each rule"]
fn disabling_any_rule_causes_a_failure() {
    let rules = Rule::ALL.iter().copied().filter(|rule| !ELSEWHERE.contains(rule));
    // Each of these covers for the other, so only disabling both causes a failure.
    let pair = vec![Rule::Reconnected, Rule::Probe];
    let Some(most) = number("SKINK_SIM_RULES") else {
        let all = rules.filter(|rule| !COVERED.contains(rule)).map(|rule| vec![rule]).chain([pair]);
        let catch = |rules: Vec<Rule>| {
            let (line, caught) = campaign::catch(&rules, MAX_SEEDS);
            println!("{line}");
            assert!(caught.is_some(), "{line}");
        };
        // These runs take longer than all other tests here, so use two threads.
        let half = |skipped| all.clone().skip(skipped).step_by(2).for_each(catch);
        return std::thread::scope(|scope| {
            scope.spawn(|| half(1));
            half(0);
        });
    };
    let only = std::env::var("SKINK_SIM_RULE").ok();
    for rules in rules.map(|rule| vec![rule]).chain([pair]) {
        if only.as_ref().is_none_or(|only| *only == format!("{:?}", rules[0])) {
            println!("{}", campaign::catch(&rules, most).0);
        }
    }
}

#[test]
#[ignore = "slow: searches for a failing seed"]
fn disk_loss_during_partition_requires_void_promise() {
    let mut seeds = (campaign::FIRST_WITH_SPLITS..).filter(|seed| plan_of_seed(*seed, Rules::default()).has_splits);
    let is_caught = |seed: &u64| one_run(*seed, Rules::without(&[Rule::VoidPromise])).is_err();
    // The first of these is known to fail.
    let mut candidates = [3191].into_iter().chain(seeds.clone().take(MAX_SEEDS as usize));
    let caught = candidates.find(is_caught).expect("without the rule, something goes wrong");
    println!("without VoidPromise: seed {caught}");
    for seed in seeds.by_ref().take(50).chain([caught]) {
        run_or_panic(seed);
    }
}

/// Summarizes all failures in `count` seeds from `first`, for when one failure is not enough for a diagnosis.
fn survey(first: u64, count: u64) {
    for (kind, (times, seed, what)) in campaign::survey(first, count, Rules::default()) {
        println!("{kind}: {times} of {count}, first with seed {seed}: {what}");
    }
}
