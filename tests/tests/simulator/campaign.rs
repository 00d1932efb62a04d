//! Runs simulations and collects their results.

use crate::checkers::jobs::{self, Jobs};
use crate::checkers::t4::{self, Trees};
use crate::computing_commands::Kinds;
use crate::injected_bugs::InjectedBug;
use crate::plan::Plan;
use crate::rebuilds::Rebuilds;
use crate::upgrade::Milestones;
use crate::world::World;
use skink_replication::node::Node;
use skink_replication::paxos::{Rule, Rules};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

/// Reads a number from an environment variable.
pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns a new seed, based on the current time.
pub fn fresh_seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}

/// Statistics of a run, used to check that it exercised the system.
#[derive(Debug, Clone, Copy, Default)]
pub struct Done {
    pub instances: u64,
    pub batches: u64,
    pub operations: u64,
    pub changes: usize,
    /// Number of times a disk lost synced writes.
    pub sync_losses: u64,
    /// Number of graceful shutdowns.
    pub stops: u64,
    /// Reads that went through the replicated log because a key had expired only by the local clock.
    pub doubts: u64,
    /// Reads that went through the replicated log because they lacked nodes.
    pub read_misses: u64,
    /// Commands that point-in-time restores replayed.
    pub restored_commands: u64,
    /// Files that merges have saved in the archives.
    pub merged_spans: usize,
    /// Script calls that have logged their records.
    pub large_calls: u64,
    /// Keyspace notifications that replicas have released.
    pub events: usize,
    pub trees: Trees,
    pub jobs: Jobs,
    pub upgrade: Milestones,
    pub recoveries: Recoveries,
    pub rebuilds: Rebuilds,
    /// The kinds of commands that were executed as a write or as part of one.
    pub computing_commands: Kinds,
    /// See [`crate::trace_hash`].
    pub trace_hash: u64,
}

/// Counts of how processes recovered.
#[derive(Debug, Clone, Copy, Default)]
pub struct Recoveries {
    /// Processes that completed a hand-off.
    pub handoffs: u64,
    /// Processes that installed another replica's checkpoint.
    pub transfers: u64,
    /// Reads that were answered before old commands.
    pub out_of_order_reads: u64,
    /// Commands that were executed before older ones.
    pub out_of_order_commands: u64,
    /// Attempts to execute one that lacked nodes.
    pub misses: u64,
}

impl Recoveries {
    pub fn add(&mut self, node: &Node) {
        let counts = node.out_of_order_counts();
        *self = self.plus(Recoveries {
            handoffs: node.handoff().is_some_and(|it| it.is_done).into(),
            transfers: node.transfer().is_some_and(|it| it.installation.is_some()).into(),
            out_of_order_reads: counts.reads,
            out_of_order_commands: counts.commands,
            misses: counts.misses,
        });
    }

    pub fn plus(self, other: Recoveries) -> Recoveries {
        Recoveries {
            handoffs: self.handoffs + other.handoffs,
            transfers: self.transfers + other.transfers,
            out_of_order_reads: self.out_of_order_reads + other.out_of_order_reads,
            out_of_order_commands: self.out_of_order_commands + other.out_of_order_commands,
            misses: self.misses + other.misses,
        }
    }
}

/// Runs the simulation for one seed.
pub fn one_run(seed: u64, rules: Rules, bug: Option<InjectedBug>) -> Result<Done, String> {
    run_plan(Plan::of_seed(seed, rules, bug))
}

/// Runs a plan. A panic is returned as an error with its message.
pub fn run_plan(plan: Plan) -> Result<Done, String> {
    let path = std::env::var_os("SKINK_SIM_TRACE");
    let run = || {
        let mut world = World::new(plan);
        world.trace = path.as_ref().map(|_| String::new());
        let result = catch_unwind(AssertUnwindSafe(|| world.run()));
        if let (Some(path), Some(trace)) = (&path, &world.trace) {
            std::fs::write(path, trace).unwrap();
        }
        result.unwrap_or_else(|panic| resume_unwind(panic))?;
        let trees = if plan.collections { t4::check(&world)? } else { Trees::default() };
        (0..world.machines.len()).for_each(|at| world.machines[at].end_process());
        let restored_commands = plan.retention.map_or(Ok(0), |_| crate::checkers::point_in_time::check(&mut world))?;
        let done = Done {
            restored_commands,
            merged_spans: world.merged_spans,
            large_calls: world.reference.large_calls(),
            events: world.events,
            trees,
            jobs: jobs::check(&world)?,
            upgrade: world.upgrade.seen,
            instances: world.last().get(),
            batches: world.reference.batches_executed() as u64,
            operations: world.clients.answered,
            changes: world.reference.changes(),
            sync_losses: world.sync_losses,
            stops: world.stops,
            doubts: world.clients.doubts,
            read_misses: world.clients.read_misses,
            computing_commands: Kinds::of(world.reference.steps().iter().flat_map(|step| &step.writes).map(|it| &it.0)),
            rebuilds: world.machines.iter().fold(Rebuilds::default(), |sum, it| sum.plus(it.rebuilds)),
            trace_hash: world.trace_hash(),
            recoveries: world.machines.iter().fold(Recoveries::default(), |sum, it| sum.plus(it.recoveries)),
        };
        let is_something = done.instances >= done.batches && done.batches > 0;
        if is_something { Ok(done) } else { Err(format!("NOTHING was executed: {done:?}")) }
    };
    catch_panic(run)
}

/// Returns a panic as an error with its message.
pub fn catch_panic<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("PANIC: {}", text.unwrap_or_default()))
    })
}

/// Runs a range of seeds and returns, for each kind of failure, its count, first seed and message.
pub fn survey(first: u64, count: u64, rules: Rules) -> BTreeMap<String, (u64, u64, String)> {
    let mut kinds: BTreeMap<String, (u64, u64, String)> = BTreeMap::new();
    for seed in first..first + count {
        if let Err(what) = one_run(seed, rules, None) {
            let kind = what.split([':', ' ']).next().unwrap_or_default().to_owned();
            kinds.entry(kind).or_insert((0, seed, what)).0 += 1;
        }
    }
    kinds
}

/// For the rules that few seeds expose, a seed that has done so. A search tries it first. If it no longer fails, the
/// search only takes longer, and prints the seed to put here.
const KNOWN_SEEDS: [(Rule, u64); 4] =
    [(Rule::GapInPromise, 8), (Rule::KeepPayloads, 24), (Rule::ContinueInstances, 18), (Rule::PendingWriteIsLast, 12)];

/// Returns a seed up to `most` that detects the disabled rules or the injected bug, and the failure. If the bug targets
/// a checker, only a failure of that checker counts.
///
/// # Panics
/// The run also fails with all rules enabled and no bug injected, so it proves nothing.
pub fn catch(rules: Rules, bug: Option<InjectedBug>, most: u64) -> Option<(u64, String)> {
    // Cache the passing control runs: most bugs are detected by the first seed.
    static SOUND: Mutex<Vec<Plan>> = Mutex::new(Vec::new());
    let known = KNOWN_SEEDS.iter().filter(|(rule, _)| rules == Rules::without(&[*rule])).map(|(_, seed)| *seed);
    let mut plans = known.chain(1..=most).map(|seed| Plan::of_seed(seed, rules, bug));
    let checker = bug.and_then(InjectedBug::checker).unwrap_or_default();
    let (plan, what) =
        plans.find_map(|plan| Some((plan, run_plan(plan).err().filter(|it| it.starts_with(checker))?)))?;
    let control = plan.control();
    if !SOUND.lock().unwrap().contains(&control) {
        run_plan(control).unwrap_or_else(|what| panic!("{what}\nwith all rules and no bug: {control:?}"));
        SOUND.lock().unwrap().push(control);
    }
    Some((plan.seed, what))
}
