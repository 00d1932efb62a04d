//! Runs with two shards, between which slots keep moving under the usual faults. Shard `a` starts as an unsharded
//! cluster, and `b` as an empty shard. Each is a [`World`](crate::world::World) with its own checkers, and further
//! checkers compare both with the invariants C1 to C4 of [`Ownership`](skink_engine::command::Ownership).
//!
//! `SKINK_SIM_FIRST` and `SKINK_SIM_COUNT` choose other seeds. `SKINK_SIM_WITHOUT` and `SKINK_SIM_TRACE` work as usual.

mod coverage;
mod deployment;
pub mod groups;
pub mod host;
mod links;
pub mod log;
pub mod mover;
mod operator;
pub mod workload;

use crate::campaign::{catch_panic, number};
use coverage::Coverage;
use deployment::Deployment;
use skink_replication::paxos::{Rule, Rules};
use std::collections::BTreeMap;

const NAMES: [&str; 2] = ["a", "b"];

/// The number of consecutive seeds that always run.
const FIXED_SEEDS: u64 = 6;
/// The most seeds that a test searches for an event.
const MAX_SEEDS: u64 = 200;

/// The rules of moves, each with the checker that must detect its absence, and the seed at which the search begins.
const RULES: [(Rule, &str, u64); 8] = [
    (Rule::PendingWriteChecksSlots, "C1", 5),
    (Rule::FreezeBeforeLastCopy, "C4", 1),
    (Rule::SettleDeliveries, "C4", 1),
    (Rule::ReleaseBeforeOwn, "C1", 1),
    (Rule::PurgeAfterOwn, "C4", 1),
    (Rule::DiscardAfterEnd, "C3", 3),
    (Rule::ContinueTime, "C4", 11),
    (Rule::ContinueRevisions, "C4", 2),
];

/// Returns the traces of both shards, merged by time.
fn trace_of(deployment: &Deployment) -> String {
    let traces = deployment.shards.iter().zip(NAMES);
    let mut lines: Vec<(u64, &str, &str)> = traces
        .flat_map(|(world, name)| world.trace.iter().flat_map(|trace| trace.lines()).map(move |line| (name, line)))
        .filter_map(|(name, line)| line.split_once(' ').and_then(|(time, text)| Some((time.parse().ok()?, name, text))))
        .collect();
    lines.sort_by_key(|(time, ..)| *time);
    lines.iter().map(|(time, name, text)| format!("{time} {name}: {text}\n")).collect()
}

/// Runs a seed, and returns the deployment at its end.
fn run(seed: u64, rules: Rules, has_trace: bool) -> Result<Deployment, String> {
    let (mut deployment, path) = (Deployment::new(seed, rules), std::env::var_os("SKINK_SIM_TRACE"));
    deployment.shards.iter_mut().for_each(|world| world.trace = (has_trace || path.is_some()).then(String::new));
    let result = catch_panic(|| deployment.run());
    path.inspect(|path| std::fs::write(path, trace_of(&deployment)).unwrap());
    result.map(|()| deployment)
}

#[test]
#[ignore = "slow: simulates two clusters for several seeds"]
fn moves_uphold_invariants() {
    let (first, count) = (number("SKINK_SIM_FIRST"), number("SKINK_SIM_COUNT"));
    let (mut totals, mut failures) = (BTreeMap::from(Coverage::default().counts()), Vec::new());
    for (seed, runs) in (first.unwrap_or(1)..).zip(1..) {
        match run(seed, crate::switches().0, false) {
            Ok(it) => {
                it.coverage.counts().into_iter().for_each(|(name, count)| *totals.get_mut(name).unwrap() += count)
            }
            Err(what) => failures.push(format!("{what:.3000}\nreproduce: SKINK_SIM_FIRST={seed} SKINK_SIM_COUNT=1")),
        }
        // If the fixed seeds happen to miss a kind of event, further seeds must have it.
        let is_covered = count.is_some() || totals.values().all(|total| *total > 0);
        if runs >= count.unwrap_or(FIXED_SEEDS) && (is_covered || !failures.is_empty()) {
            println!("{runs} runs: {totals:?}");
            break;
        }
        assert!(is_covered || runs < MAX_SEEDS, "every kind of event must occur: {totals:?}");
    }
    let command = "cargo test --workspace --test simulator moves_uphold -- --ignored";
    assert!(failures.is_empty(), "{}\nwith: {command}", failures.join("\n"));
}

#[test]
#[ignore = "slow: simulates a seed twice"]
fn same_seed_gives_same_moves() {
    let [first, second] = [(); 2].map(|()| {
        let mut deployment = run(1, Rules::default(), true).unwrap();
        (trace_of(&deployment), deployment.shards.each_mut().map(|world| world.trace_hash()))
    });
    assert!(first.0.contains("the shard takes Finish"), "no move has finished");
    let differ = first.0.lines().zip(second.0.lines()).find(|(one, other)| one != other);
    assert!(first == second, "the traces differ: {differ:?}");
}

#[test]
#[ignore = "slow: searches for a failing seed for each rule"]
fn disabled_rules_of_moves_are_detected() {
    let mut sound: Vec<u64> = (1..=FIXED_SEEDS).collect();
    for (rule, checker, first) in RULES {
        if std::env::var("SKINK_SIM_RULE").is_ok_and(|only| only != format!("{rule:?}")) {
            continue;
        }
        let failure = |seed| run(seed, Rules::without(&[rule]), false).err().filter(|what| what.starts_with(checker));
        let last = first + number("SKINK_SIM_RULES").unwrap_or(MAX_SEEDS);
        let found = (first..last).find_map(|seed| Some((seed, failure(seed)?)));
        let Some((seed, what)) = found else { panic!("{rule:?} was not detected by seeds {first} to {last}") };
        println!("| `{rule:?}` | {seed} | {what:.200} |");
        // The failure proves nothing if the seed also fails with the rule.
        if !sound.contains(&seed) {
            run(seed, Rules::default(), false).unwrap_or_else(|what| panic!("{what}\nwith all rules and seed {seed}"));
            sound.push(seed);
        }
    }
}
