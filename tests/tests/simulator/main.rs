//! Deterministic simulation of whole replicas: nodes and their runtime on simulated disks and a simulated network, in
//! one thread under a virtual clock, with every fault that they must tolerate. See `docs/internals/testing.md`.
//!
//! The long runs are in the second test tier, so pass `-- --ignored` to use these variables:
//!
//! - `SKINK_SIM_SEED=N` runs one seed.
//! - `SKINK_SIM_FIRST=N SKINK_SIM_COUNT=M` summarizes all failures in that range of seeds.
//! - `SKINK_SIM_WITHOUT=Name,Name` disables these protocol rules or injects this bug.
//! - `SKINK_SIM_SECONDS=N` runs fresh seeds for N seconds; `SKINK_SIM_STORMS=1` makes them more aggressive.
//! - `SKINK_SIM_RULES=N` prints how many seeds expose each disabled rule or injected bug, trying at most N;
//!   `SKINK_SIM_RULE=Name` limits this to one row.
//! - `SKINK_SIM_TRACE=PATH` writes the event trace of the last run to a file.
//! - `SKINK_SIM_HASHES=PATH` records the [trace hashes](trace_hash) of the fixed seeds, or compares with them if the
//!   file exists.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod background;
mod batches;
mod campaign;
mod checkers;
mod clients;
mod clock;
mod collections;
mod computing_commands;
mod deliveries;
mod disk_errors;
mod disk_log;
mod eviction;
mod faults;
mod health;
mod history;
mod injected_bugs;
mod lasting_faults;
mod lost_syncs;
mod machine;
mod members;
mod network;
mod operations;
mod oracle;
mod overlapping_writes;
mod pipelined_rounds;
mod plan;
mod process;
mod queues;
#[path = "../../../replication/tests/ordering/random.rs"]
mod random;
mod random_commands;
mod reading;
mod rebuilds;
mod reference;
mod restore_points;
mod rollbacks;
mod runtime;
mod scripts;
mod segment_damage;
mod sessions;
mod shards;
mod shutdown;
mod small_disks;
mod trace_hash;
mod upgrade;
mod wal_writes;
mod watch;
mod world;
mod wrong_clocks;

use campaign::{Done, Recoveries, number, one_run};
use injected_bugs::InjectedBug;
use plan::{FIRST_STORM, Plan};
use random::{Random, RandomStreams};
use skink_replication::paxos::{Rule, Rules};
use skink_replication::recovery::RecoveryMode;
use std::collections::HashSet;
use std::time::{Duration, Instant};
use upgrade::Milestone;
use world::World;

/// Number of consecutive seeds that the full run uses.
const FIXED_SEEDS: u64 = 20;

/// Seeds with rare plans: all replicas use speedy recovery, or classic recovery. The last two have few enough faults
/// for lost synced writes to be injected. A plan depends only on its seed.
const RARE: [u64; 7] = [34, 35, 36, 66, 70, 91, 123];

/// The most seeds that a test searches for an event. Any change to the workload or the product changes which seeds
/// have it, so this is many times what the rarest event needs. A search ends at its first hit.
const MAX_SEEDS: u64 = 1000;

/// Returns the disabled rules and the injected bug selected by the environment.
fn switches() -> (Rules, Option<InjectedBug>) {
    let without = std::env::var("SKINK_SIM_WITHOUT").unwrap_or_default();
    let is_named = |switch: &dyn std::fmt::Debug| without.split(',').any(|name| name == format!("{switch:?}"));
    let off: Vec<Rule> = Rule::ALL.iter().filter(|rule| is_named(rule)).copied().collect();
    (Rules::without(&off), InjectedBug::ALL.into_iter().find(|bug| is_named(bug)))
}

/// Runs one seed. A failure panics with the command that reproduces it.
fn run_or_panic(seed: u64, rules: Rules, bug: Option<InjectedBug>) -> Done {
    let command = "cargo test --workspace --test simulator whole_replicas -- --ignored";
    one_run(seed, rules, bug).unwrap_or_else(|what| panic!("{what}\nreproduce: SKINK_SIM_SEED={seed} {command}"))
}

#[test]
fn one_seed_upholds_invariants() {
    // This seed uses collections and scripts.
    run_or_panic(8, Rules::default(), None);
}

#[test]
#[ignore = "slow: simulates a dozen seeds"]
fn point_in_time_restores_equal_the_model() {
    let first = number("SKINK_SIM_FIRST").unwrap_or(1);
    let plans =
        (first..first + number("SKINK_SIM_COUNT").unwrap_or(12)).map(|it| Plan::of_seed(it, Rules::default(), None));
    let mut restored_commands = 0;
    let mut merged_spans = 0;
    for plan in plans.filter(|plan| !plan.loses_syncs) {
        let done = campaign::run_plan(Plan { retention: Some(plan::RETENTION), ..plan });
        let done = done.unwrap_or_else(|what| panic!("{what}\nreproduce: SKINK_SIM_FIRST={}", plan.seed));
        restored_commands += done.restored_commands;
        merged_spans += done.merged_spans;
    }
    assert!(restored_commands > 0, "no restore replayed anything");
    assert!(merged_spans > 0, "no spans were merged");
}

#[test]
#[ignore = "slow: searches for seeds with each event of an upgrade"]
fn upgrades_reach_every_milestone() {
    let plans = (1..=MAX_SEEDS).map(|seed| Plan::of_seed(seed, Rules::default(), None));
    let mut plans = plans.filter(|plan| plan.upgrades && plan.members > 1 && plan.recovery(0) == RecoveryMode::Handoff);
    let mut missing = Milestone::ALL.to_vec();
    let is_covered = plans.any(|plan| {
        let seen = run_or_panic(plan.seed, Rules::default(), None).upgrade;
        missing.retain(|milestone| !seen.contains(*milestone));
        println!("seed {}: missing {missing:?}", plan.seed);
        missing.is_empty()
    });
    assert!(is_covered, "{missing:?}");
}

#[test]
#[ignore = "slow: simulates dozens of seeds"]
fn whole_replicas_uphold_invariants() {
    let (rules, bug) = switches();
    if let Some(seed) = number("SKINK_SIM_SEED") {
        let done = one_run(seed, rules, bug).unwrap_or_else(|what| panic!("{what}"));
        return println!("{done:?}");
    }
    if let (Some(first), Some(count)) = (number("SKINK_SIM_FIRST"), number("SKINK_SIM_COUNT")) {
        return survey(first, count, rules);
    }
    let seconds = number("SKINK_SIM_SECONDS").map(Duration::from_secs);
    let storms = number("SKINK_SIM_STORMS").map_or(0, |_| FIRST_STORM);
    let first = if seconds.is_some() { storms + campaign::fresh_seed() } else { 1 };
    let started = Instant::now();
    let (mut runs, mut operations, mut changes, mut sync_losses, mut stops, mut doubts) = (0, 0, 0, 0, 0, 0);
    let mut by_mode = RecoveryMode::ALL.map(|_| Recoveries::default());
    let mut dropped_jobs = 0;
    let is_fixed = seconds.is_none();
    let run = |seed: u64| (seed, run_or_panic(seed, rules, bug));
    let all: Vec<(u64, Done)> = match seconds {
        Some(seconds) => (first..).take_while(|_| started.elapsed() < seconds).map(run).collect(),
        // These runs take longer than all other tests here, so use two threads.
        None => std::thread::scope(|scope| {
            let fixed =
                (1..=number("SKINK_SIM_COUNT").unwrap_or(FIXED_SEEDS)).chain(RARE).chain(FIRST_STORM..FIRST_STORM + 6);
            let half = |skipped| fixed.clone().skip(skipped).step_by(2).map(&run);
            let halves = [half(0), half(1)].map(|half| scope.spawn(|| half.collect::<Vec<_>>()));
            halves.into_iter().flat_map(|half| half.join().unwrap()).collect()
        }),
    };
    if let Some(baseline) = std::env::var_os("SKINK_SIM_HASHES") {
        trace_hash::record_or_compare(baseline.as_ref(), all.iter().map(|(seed, done)| (*seed, done.trace_hash)));
    }
    // If the fixed seeds happen to miss a kind of event, further seeds must have it.
    let further = (FIXED_SEEDS + 1..=MAX_SEEDS).take_while(|_| is_fixed).map(run);
    let (planned, mut is_covered) = (all.len(), false);
    for (seed, done) in all.into_iter().chain(further) {
        runs += 1;
        operations += done.operations;
        changes += done.changes;
        sync_losses += done.sync_losses;
        stops += done.stops;
        doubts += done.doubts;
        dropped_jobs += done.jobs.dropped_after_incident;
        let plan = Plan::of_seed(seed, rules, bug);
        let is_of_all =
            |mode: &RecoveryMode| plan.members > 1 && (0..plan.members).all(|at| plan.recovery(at) == *mode);
        if let Some(mode) = RecoveryMode::ALL.iter().position(is_of_all) {
            by_mode[mode] = by_mode[mode].plus(done.recoveries);
        }
        let [classic, speedy, on_demand, handoff] = by_mode;
        is_covered = ![changes as u64, sync_losses, stops, doubts, dropped_jobs].contains(&0)
            && ![classic.transfers, speedy.out_of_order_commands, handoff.handoffs].contains(&0)
            && [speedy, on_demand, handoff].iter().all(|mode| mode.out_of_order_reads > 0);
        if is_covered && runs >= planned {
            break;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{runs} runs from seed {first}, {operations} operations, {changes} membership changes, {sync_losses} losses of synced writes, {stops} stops, {doubts} reads in doubt, in {seconds:.1} s"
    );
    RecoveryMode::ALL.iter().zip(&by_mode).for_each(|(mode, recoveries)| println!("{mode:?}: {recoveries:?}"));
    // Check coverage only for the fixed seeds: one seed in six has spare machines, and not all of those use them.
    if is_fixed {
        assert!(is_covered, "every kind of event must occur");
        let [classic, speedy, ..] = by_mode;
        assert!(classic.out_of_order_commands == 0 && classic.handoffs == 0 && speedy.handoffs == 0);
    }
}

#[test]
#[ignore = "slow: simulates seeds for each recovery mode"]
fn computing_commands_occur_under_every_recovery_mode() {
    for mode in RecoveryMode::ALL {
        let plans = (1..).map(|seed| Plan::of_seed(seed, Rules::default(), None));
        let plans = plans.filter(|plan| plan.members > 1 && (0..plan.members).all(|at| plan.recovery(at) == mode));
        let mut seen = computing_commands::Kinds::default();
        let is_covered = plans.take_while(|plan| plan.seed <= MAX_SEEDS).any(|plan| {
            seen = seen.union(run_or_panic(plan.seed, Rules::default(), None).computing_commands);
            seen.is_complete()
        });
        assert!(is_covered, "{mode:?}: {seen:?}");
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn chunked_strings_occur_with_handoffs() {
    let plans = (1..=MAX_SEEDS).map(|seed| Plan::of_seed(seed, Rules::default(), None));
    // Only runs with collections count their trees, and the next version creates no chunks.
    let plans = plans.filter(|it| it.collections && !it.upgrades);
    let is_covered = plans.filter(|it| it.members > 1 && it.recovery(0) == RecoveryMode::Handoff).any(|plan| {
        let done = run_or_panic(plan.seed, Rules::default(), None);
        done.trees.chunked_writes > 0 && done.recoveries.handoffs > 0
    });
    assert!(is_covered);
}

#[test]
#[ignore = "slow: simulates seeds for each recovery mode"]
fn deep_trees_occur_under_every_recovery_mode_and_parallelizer() {
    for mode in RecoveryMode::ALL {
        let plans = (1..=MAX_SEEDS).map(|seed| Plan::of_seed(seed, Rules::default(), None));
        let mut plans =
            plans.filter(|it| it.collections && it.members > 1 && (0..it.members).all(|at| it.recovery(at) == mode));
        let (mut parallelizers, mut recoveries, mut read_misses) = (HashSet::new(), Recoveries::default(), 0);
        let is_covered = plans.any(|plan| {
            let done = run_or_panic(plan.seed, Rules::default(), None);
            if done.trees.deep_types.count_ones() == 5 && done.trees.reaped > 0 {
                let executors = (0..plan.members).filter_map(|at| plan.parallel_executor(at));
                parallelizers.extend(executors.map(|(kind, _)| std::mem::discriminant(&kind)));
                (recoveries, read_misses) = (recoveries.plus(done.recoveries), read_misses + done.read_misses);
            }
            let has_recovered = match mode {
                RecoveryMode::Classic => recoveries.transfers > 0,
                RecoveryMode::Speedy | RecoveryMode::OnDemand => recoveries.out_of_order_commands > 0,
                RecoveryMode::Handoff => ![recoveries.handoffs, recoveries.misses, read_misses].contains(&0),
            };
            has_recovered && parallelizers.len() == 4
        });
        assert!(is_covered, "{mode:?}: {parallelizers:?}, {recoveries:?}, {read_misses} reads lacked nodes");
    }
}

#[test]
#[ignore = "slow: simulates seeds for each recovery mode"]
fn jobs_return_after_an_upgrade_under_every_recovery_mode() {
    for mode in RecoveryMode::ALL {
        let mut plans = (1..=MAX_SEEDS)
            .map(|seed| Plan::of_seed(seed, Rules::default(), None))
            .filter(|plan| plan.queues && plan.members == 3)
            .filter(|plan| (0..plan.members).all(|at| plan.recovery(at) == mode));
        let is_covered = plans.any(|plan| {
            let plan = Plan { upgrades: true, ..plan };
            let Done { jobs, upgrade, .. } = campaign::run_plan(plan).unwrap_or_else(|what| panic!("{what}\n{plan:?}"));
            println!("{mode:?}, seed {}: {jobs:?}", plan.seed);
            jobs.returned > 0 && upgrade.contains(Milestone::Finalized)
        });
        assert!(is_covered, "{mode:?}");
    }
}

#[test]
#[ignore = "slow: simulates seeds for each recovery mode"]
fn large_calls_and_keyspace_notifications_occur_under_every_recovery_mode() {
    for mode in RecoveryMode::ALL {
        let mut plans = (1..=MAX_SEEDS)
            .map(|seed| Plan::of_seed(seed, Rules::default(), None))
            .filter(|plan| plan.large_calls && plan.collections && plan.members > 1)
            .filter(|plan| (0..plan.members).all(|at| plan.recovery(at) == mode));
        let is_covered = plans.any(|plan| {
            let done = campaign::run_plan(Plan { notifications: true, ..plan });
            let Done { large_calls, events, recoveries, .. } = done.unwrap_or_else(|what| panic!("{what}"));
            println!("{mode:?}, seed {}: {large_calls} large calls, {events} events, {recoveries:?}", plan.seed);
            let recovered = match mode {
                RecoveryMode::Classic => recoveries.transfers,
                RecoveryMode::Speedy | RecoveryMode::OnDemand => recoveries.out_of_order_commands,
                RecoveryMode::Handoff => recoveries.handoffs,
            };
            large_calls >= 10 && events >= 100 && recovered > 0
        });
        assert!(is_covered, "{mode:?}");
    }
}

#[test]
#[ignore = "slow: simulates clusters of each size"]
fn no_job_returns_without_faults() {
    for members in [1, 3, 5] {
        let usual = Plan::of_seed(1, Rules::default(), None);
        let plan = Plan { members, clients: 0, queues: true, upgrades: false, ..usual };
        let mut world = World::new(plan);
        world.has_faults = false;
        world.run_for(plan.faulty_ms + 1500).unwrap();
        let jobs = checkers::jobs::check(&world).unwrap();
        assert!(jobs.taken > 50 && jobs.returned == 0, "{members} members: {jobs:?}");
    }
}

#[test]
#[ignore = "slow: simulates a seed several times"]
fn same_seed_gives_same_trace() {
    let trace = || {
        let mut world = World::new(Plan::of_seed(3, Rules::default(), None));
        world.trace = Some(String::new());
        world.run().unwrap();
        (world.trace_hash(), world.trace.unwrap())
    };
    let ((first_hash, first), (second_hash, second)) = (trace(), trace());
    assert!(first.len() > 100_000, "the trace is suspiciously short");
    let differ = first.lines().zip(second.lines()).find(|(one, other)| one != other);
    assert!(first == second, "the traces differ: {differ:?}");
    assert_eq!(first_hash, second_hash);
}

#[test]
#[ignore = "slow: simulates a seed several times"]
fn fault_schedule_is_independent_of_other_streams() {
    let run = |change: fn(&mut RandomStreams)| {
        let mut world = World::new(Plan::of_seed(12, Rules::default(), None));
        change(&mut world.random);
        world.trace = Some(String::new());
        world.run_for(1000).unwrap();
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

/// The rules whose absence this simulator must detect. The others show rarely here, if at all, and are left to the
/// consensus simulator or to scenarios of their own.
const SHOWN: [Rule; 18] = [
    Rule::MarkGap,
    Rule::OneFrame,
    Rule::GapInSync,
    Rule::GapInPromise,
    Rule::CutOverlap,
    Rule::PayloadsBeforeAccept,
    Rule::PayloadsBeforeSync,
    Rule::PayloadsBeforePromise,
    Rule::KeepPayloads,
    Rule::DurableBeforeSend,
    Rule::DeliverDurable,
    Rule::Barrier,
    Rule::ContinueInstances,
    Rule::PendingWriteIsLast,
    Rule::MissBlocksKeys,
    Rule::MissLeavesUnsettled,
    Rule::ConfirmLeadership,
    Rule::GuardRounds,
];

/// Asserts that the disabled rules or the bug are detected within `MAX_SEEDS` seeds, and prints the table row.
fn notice(name: &dyn std::fmt::Debug, rules: &[Rule], bug: Option<InjectedBug>) {
    if std::env::var("SKINK_SIM_RULE").is_ok_and(|only| only != format!("{name:?}")) {
        return;
    }
    let most = number("SKINK_SIM_RULES");
    let last = most.unwrap_or(MAX_SEEDS);
    match campaign::catch(Rules::without(rules), bug, last) {
        Some((seed, what)) => println!("| `{name:?}` | {seed} | {what:.70} |"),
        None if most.is_some() => println!("| `{name:?}` | none of {last} | |"),
        None => panic!("{name:?} was not detected within {last} seeds"),
    }
}

#[test]
#[ignore = "slow: searches for a failing seed for each bug"]
fn injected_bugs_are_detected() {
    InjectedBug::ALL.into_iter().for_each(|bug| notice(&bug, &[], Some(bug)));
}

#[test]
#[ignore = "slow: searches for a failing seed for each rule"]
fn disabled_rules_are_detected() {
    let rules: &[Rule] = if number("SKINK_SIM_RULES").is_some() { Rule::ALL } else { &SHOWN };
    rules.iter().for_each(|rule| notice(rule, &[*rule], None));
}

/// Summarizes all failures in `count` seeds from `first`, for when one failure is not enough for a diagnosis.
fn survey(first: u64, count: u64, rules: Rules) {
    for (kind, (times, seed, what)) in campaign::survey(first, count, rules) {
        println!("{kind}: {times} of {count}, first with seed {seed}: {what}");
    }
}
