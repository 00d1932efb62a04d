//! Plans simulation runs from seeds and collects their results.

use crate::world::{Plan, World};
use skink_replication::paxos::{Gate, Rule, Rules};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{SystemTime, UNIX_EPOCH};

/// Reads a number from an environment variable.
pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns a new seed, based on the clock.
pub fn fresh_seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}

/// From this seed on, five-member clusters also lose disks during partitions.
pub const FIRST_WITH_SPLITS: u64 = 1001;

/// Derives a plan from a seed, which determines the cluster size, the gate and the fault rate.
pub fn plan_of_seed(seed: u64, rules: Rules) -> Plan {
    let founders = if seed % 3 == 2 { 5 } else { 3 };
    let members = if seed % 13 == 7 { 5 } else { founders };
    let gate = if seed % 5 < 2 { Gate::Strict } else { Gate::Eager };
    let has_splits = founders == 5 && seed >= FIRST_WITH_SPLITS;
    let (is_crowded, keeps_sessions) = (seed % 7 < 2, seed % 11 < 6);
    Plan { members, founders, gate, rules, seed, faulty_ms: 12_000, has_splits, is_crowded, keeps_sessions }
}

/// Runs one seed. A panic is returned as an error.
pub fn one_run(seed: u64, rules: Rules) -> Result<(), String> {
    let trace = std::env::var_os("SKINK_SIM_TRACE");
    let run = || {
        let mut world = World::new(plan_of_seed(seed, rules))?;
        world.trace = trace.as_ref().map(|_| String::new());
        let result = catch_unwind(AssertUnwindSafe(|| world.run()));
        if let (Some(path), Some(trace)) = (&trace, &world.trace) {
            std::fs::write(path, trace).unwrap();
        }
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("PANIC: {}", text.unwrap_or_default()))
    })
}

/// Runs `count` seeds and groups the failures by kind, each with its count, first seed and message.
pub fn survey(first: u64, count: u64, rules: Rules) -> BTreeMap<String, (u64, u64, String)> {
    let mut kinds: BTreeMap<String, (u64, u64, String)> = BTreeMap::new();
    for seed in first..first + count {
        if let Err(what) = one_run(seed, rules) {
            let kind = what.split([':', ' ']).next().unwrap_or_default().to_owned();
            kinds.entry(kind).or_insert((0, seed, what)).0 += 1;
        }
    }
    kinds
}

/// For the rules that few seeds expose, a seed that has done so. A search tries it first. If it no longer fails, the
/// search only takes longer, and prints the seed to put here.
const KNOWN_SEEDS: [(Rule, u64); 8] = [
    (Rule::RaisePromise, 146),
    (Rule::PassStale, 115),
    (Rule::CheckpointForGone, 19),
    (Rule::ReleaseGap, 508),
    (Rule::CurrentBallot, 34),
    (Rule::PinWhilePreparing, 1394),
    (Rule::DropStale, 62),
    (Rule::Barrier, 36),
];

/// Finds a seed up to `most` that fails with `rules` disabled. Returns a table row and the seed.
pub fn catch(rules: &[Rule], most: u64) -> (String, Option<u64>) {
    let known = KNOWN_SEEDS.iter().filter(|(rule, _)| rules == [*rule]).map(|(_, seed)| *seed);
    let caught = known.chain(1..=most).find_map(|seed| Some((seed, one_run(seed, Rules::without(rules)).err()?)));
    let names: Vec<String> = rules.iter().map(|rule| format!("{rule:?}")).collect();
    let names = names.join(", ");
    match caught {
        Some((seed, what)) => {
            let what: String = what.chars().take(60).collect();
            (format!("| {names} | {seed} | {what} |"), Some(seed))
        }
        None => (format!("| {names} | none of {most} | |"), None),
    }
}
