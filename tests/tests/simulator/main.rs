//! The simulator of whole replicas: nodes on simulated disks, with the runtime around them, in one thread under a virtual
//! clock, with everything going wrong that they must live with. See `docs/simulator.md`.
//!
//! `SKINK_SIM_SEED=N` runs one seed, `SKINK_SIM_WITHOUT=Name,Name` without these rules of the order or with this mistake,
//! `SKINK_SIM_SECONDS=N` fresh seeds for so long, with `SKINK_SIM_STORMS=1` wilder ones; `SKINK_SIM_RULES=N` makes the tables of `docs/simulator.md`, with at most N
//! seeds a line, and with `SKINK_SIM_RULE=Name` one line. `SKINK_SIM_TRACE=PATH` writes what happened in the last run to a file.
//! `SKINK_SIM_HASHES=PATH` records the [trace hashes](trace_hash) of the fixed seeds, or compares with them if the file exists.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod assorted;
mod background;
mod batches;
mod campaign;
mod checkers;
mod clients;
mod clock;
mod disk_log;
mod faults;
mod health;
mod history;
mod lies;
mod machine;
mod members;
mod mistakes;
mod network;
mod operations;
mod plan;
mod process;
#[path = "../../../replication/tests/ordering/random.rs"]
mod random;
mod reading;
mod reference;
mod runtime;
mod sessions;
mod stops;
mod trace_hash;
mod watch;
mod world;

use campaign::{Done, Recoveries, number, one_run};
use mistakes::Mistake;
use plan::{FIRST_STORM, Plan};
use skink_replication::paxos::{Rule, Rules};
use skink_replication::recovery::RecoveryMode;
use std::time::{Duration, Instant};
use world::World;

/// Seeds that every test run takes.
const FIXED_SEEDS: u64 = 20;

/// With these, all replicas come back in the speedy way, or in the classic one; the last two are calm enough for the lie of a disk to come out.
const SELDOM: [u64; 7] = [34, 35, 36, 66, 70, 91, 123];

/// Others that have found a fault: one stopped a replica as soon as it said that it was removed, and the rest had no majority; in
/// one nobody handed over the rest of a state across a change of members; in one a checkpoint said that the log goes on where a file
/// ended, and the start looked for a frame in the next one's header; in one a write that waited for room was taken for refused; in one a learner answered before the checkers knew the entry;
/// in one a removal was answered by the only replica that knew of it, which then lost its disk; in one a start took the wrong place for a stop sign that was
/// right behind its checkpoint; in one a removed replica's error did not say that the command may have been executed;
/// in one a replica that was removed installed a checkpoint that was on its way, and took its log for damaged at the next start; in one a replay
/// had less time than its plan made it take; in one a new disk had a lower number than a start on the old one, as no real one has;
/// in one a disk that lied kept the outline of writes that it lost, which the checkers did not read.
const FOUND: [u64; 12] = [
    210,
    816,
    3240,
    1_797_532_089_920,
    1_798_181_996_337,
    1_798_311_392_244,
    9_000_840,
    9_003_468,
    FIRST_STORM + 5200,
    1_798_582_704_453,
    1_001_798_599_020_465,
    1_798_600_000_195,
];

/// Rules that are switched off, and the mistake that is made.
fn switches() -> (Rules, Option<Mistake>) {
    let without = std::env::var("SKINK_SIM_WITHOUT").unwrap_or_default();
    let is_named = |switch: &dyn std::fmt::Debug| without.split(',').any(|name| name == format!("{switch:?}"));
    let off: Vec<Rule> = Rule::ALL.iter().filter(|rule| is_named(rule)).copied().collect();
    (Rules::without(&off), Mistake::ALL.into_iter().find(|mistake| is_named(mistake)))
}

#[test]
fn whole_replicas_keep_their_promises() {
    let (rules, mistake) = switches();
    if let Some(seed) = number("SKINK_SIM_SEED") {
        let done = one_run(seed, rules, mistake).unwrap_or_else(|what| panic!("{what}"));
        return println!("{done:?}");
    }
    let seconds = number("SKINK_SIM_SECONDS").map(Duration::from_secs);
    let storms = number("SKINK_SIM_STORMS").map_or(0, |_| FIRST_STORM);
    let first = if seconds.is_some() { storms + campaign::fresh_seed() } else { 1 };
    let started = Instant::now();
    let (mut runs, mut operations, mut changes, mut lies, mut stops, mut doubts) = (0, 0, 0, 0, 0, 0);
    let mut by_mode = RecoveryMode::ALL.map(|_| Recoveries::default());
    let is_fixed = seconds.is_none();
    let run = |seed: u64| {
        let again =
            format!("reproduce: SKINK_SIM_SEED={seed} cargo test -p skink-tests --test simulator whole_replicas");
        (seed, one_run(seed, rules, mistake).unwrap_or_else(|what| panic!("{what}\n{again}")))
    };
    let all: Vec<(u64, Done)> = match seconds {
        Some(seconds) => (first..).take_while(|_| started.elapsed() < seconds).map(run).collect(),
        // They take longer than all other tests here: two at a time.
        None => std::thread::scope(|scope| {
            let fixed = (1..=number("SKINK_SIM_COUNT").unwrap_or(FIXED_SEEDS))
                .chain(SELDOM)
                .chain(FOUND)
                .chain(FIRST_STORM..FIRST_STORM + 6);
            let half = |skipped| fixed.clone().skip(skipped).step_by(2).map(&run);
            let halves = [half(0), half(1)].map(|half| scope.spawn(|| half.collect::<Vec<_>>()));
            halves.into_iter().flat_map(|half| half.join().unwrap()).collect()
        }),
    };
    if let Some(baseline) = std::env::var_os("SKINK_SIM_HASHES") {
        trace_hash::record_or_compare(baseline.as_ref(), all.iter().map(|(seed, done)| (*seed, done.trace_hash)));
    }
    for (seed, done) in all {
        runs += 1;
        operations += done.operations;
        changes += done.changes;
        lies += done.lies;
        stops += done.stops;
        doubts += done.doubts;
        let plan = Plan::of_seed(seed, rules, mistake);
        let is_of_all =
            |mode: &RecoveryMode| plan.members > 1 && (0..plan.members).all(|at| plan.recovery(at) == *mode);
        if let Some(mode) = RecoveryMode::ALL.iter().position(is_of_all) {
            by_mode[mode] = by_mode[mode].plus(done.recoveries);
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{runs} runs from seed {first}, {operations} operations, {changes} changes of members, {lies} lies of disks, {stops} stops, {doubts} reads in doubt, in {seconds:.1} s"
    );
    RecoveryMode::ALL.iter().zip(&by_mode).for_each(|(mode, recoveries)| println!("{mode:?}: {recoveries:?}"));
    // One seed in six has spare machines, and not each of these uses them: of a few fresh seeds it may be none.
    if is_fixed {
        assert!(changes > 0 && lies > 0 && stops > 0 && doubts > 0, "all kinds of things happen");
        let [classic, speedy, on_demand, handoff] = by_mode;
        assert!(classic.transfers > 0 && classic.early_commands == 0 && classic.handoffs == 0);
        assert!(speedy.early_reads > 0 && speedy.early_commands > 0 && speedy.handoffs == 0);
        assert!(on_demand.early_reads > 0 && on_demand.backward_batches > 0);
        assert!(handoff.early_reads > 0 && handoff.handoffs > 0);
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let trace = || {
        let mut world = World::new(Plan::of_seed(3, Rules::default(), None));
        world.trace = Some(String::new());
        world.run().unwrap();
        (world.trace_hash(), world.trace.unwrap())
    };
    let ((first_hash, first), (second_hash, second)) = (trace(), trace());
    assert!(first.len() > 100_000, "a run is long");
    let differ = first.lines().zip(second.lines()).find(|(one, other)| one != other);
    assert!(first == second, "byte for byte: {differ:?}");
    assert_eq!(first_hash, second_hash);
}

/// Mistakes and rules whose lack shows within so many seeds. `docs/simulator.md` has all of them, and after how many each.
const SOON: u64 = 60;
const SHOWN: [Rule; 16] = [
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
    Rule::DurableFalls,
    Rule::Barrier,
    Rule::ContinueInstances,
    Rule::ConfirmLeadership,
    Rule::IndexFromStart,
];

/// Those that showed late when they were counted, and with which seed: a test begins there.
const LATE: [(Rule, u64); 4] =
    [(Rule::KeepPayloads, 45), (Rule::DurableFalls, 15), (Rule::ConfirmLeadership, 22), (Rule::IndexFromStart, 26)];

/// Asserts that it shows soon; or, for the table, prints when it does.
fn notice(name: &dyn std::fmt::Debug, rules: &[Rule], mistake: Option<Mistake>) {
    let most = number("SKINK_SIM_RULES");
    let late = LATE.iter().find(|(rule, _)| most.is_none() && rules.contains(rule));
    let (first, last) = (late.map_or(1, |(_, seed)| *seed), most.unwrap_or(SOON));
    match campaign::catch(Rules::without(rules), mistake, first, last) {
        Some((seed, what)) => {
            println!("| `{name:?}` | {seed} | {what:.70} |");
            assert!(mistake.and_then(Mistake::checker).is_none_or(|it| what.starts_with(it)), "{name:?}: {what}");
        }
        None if most.is_some() => println!("| `{name:?}` | none of {last} | |"),
        None => panic!("{name:?} is not noticed with {last} seeds"),
    }
}

#[test]
fn mistakes_are_noticed() {
    Mistake::ALL.into_iter().for_each(|mistake| notice(&mistake, &[], Some(mistake)));
}

#[test]
fn rules_that_are_switched_off_are_noticed() {
    let rules: &[Rule] = if number("SKINK_SIM_RULES").is_some() { Rule::ALL } else { &SHOWN };
    let only = std::env::var("SKINK_SIM_RULE").ok();
    let is_meant = |rule: &&Rule| only.as_ref().is_none_or(|only| *only == format!("{rule:?}"));
    rules.iter().filter(is_meant).for_each(|rule| notice(rule, &[*rule], None));
}

/// `SKINK_SIM_FIRST=N SKINK_SIM_COUNT=M`: all that goes wrong in these runs, where one is not enough to see what it is.
#[test]
fn survey() {
    let (Some(first), Some(count)) = (number("SKINK_SIM_FIRST"), number("SKINK_SIM_COUNT")) else { return };
    let (rules, _) = switches();
    for (kind, (times, seed, what)) in campaign::survey(first, count, rules) {
        println!("{kind}: {times} of {count}, first with seed {seed}: {what}");
    }
}
