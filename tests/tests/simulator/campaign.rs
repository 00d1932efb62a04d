//! Many runs, and what became of them.

use crate::mistakes::Mistake;
use crate::plan::Plan;
use crate::world::World;
use skink_replication::node::Node;
use skink_replication::paxos::Rules;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

/// A number in the environment.
pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// A seed that was not used before.
pub fn fresh_seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}

/// What a run did, for those who want to see that it did something.
#[derive(Debug, Clone, Copy, Default)]
pub struct Done {
    pub instances: u64,
    pub batches: u64,
    pub operations: u64,
    pub changes: usize,
    /// Disks that forgot what they had said to be durable.
    pub lies: u64,
    /// Replicas that were asked to stop, and did.
    pub stops: u64,
    /// Reads that went through the order, as a key had expired by the clock alone.
    pub doubts: u64,
    pub recoveries: Recoveries,
    /// See [`crate::trace_hash`].
    pub trace_hash: u64,
}

/// How processes came back.
#[derive(Debug, Clone, Copy, Default)]
pub struct Recoveries {
    /// Those that were handed a state to its end.
    pub handoffs: u64,
    /// Those that installed another replica's checkpoint.
    pub transfers: u64,
    /// Reads that were answered before old commands.
    pub early_reads: u64,
    /// Commands that were executed before older ones.
    pub early_commands: u64,
    /// Batches that were executed from the end of what was missed.
    pub backward_batches: u64,
}

impl Recoveries {
    pub fn add(&mut self, node: &Node) {
        let counts = node.early_counts();
        *self = self.plus(Recoveries {
            handoffs: node.handoff().is_some_and(|it| it.is_done).into(),
            transfers: node.transfer().is_some_and(|it| it.installation.is_some()).into(),
            early_reads: counts.reads,
            early_commands: counts.commands,
            backward_batches: counts.backward_batches,
        });
    }

    pub fn plus(self, other: Recoveries) -> Recoveries {
        Recoveries {
            handoffs: self.handoffs + other.handoffs,
            transfers: self.transfers + other.transfers,
            early_reads: self.early_reads + other.early_reads,
            early_commands: self.early_commands + other.early_commands,
            backward_batches: self.backward_batches + other.backward_batches,
        }
    }
}

/// A seed's run.
pub fn one_run(seed: u64, rules: Rules, mistake: Option<Mistake>) -> Result<Done, String> {
    run_plan(Plan::of_seed(seed, rules, mistake))
}

/// A run; a panic is what it says.
fn run_plan(plan: Plan) -> Result<Done, String> {
    let path = std::env::var_os("SKINK_SIM_TRACE");
    let run = || {
        let mut world = World::new(plan);
        world.trace = path.as_ref().map(|_| String::new());
        let result = catch_unwind(AssertUnwindSafe(|| world.run()));
        if let (Some(path), Some(trace)) = (&path, &world.trace) {
            std::fs::write(path, trace).unwrap();
        }
        result.unwrap_or_else(|panic| resume_unwind(panic))?;
        (0..world.machines.len()).for_each(|at| world.machines[at].end_process());
        let done = Done {
            instances: world.last().get(),
            batches: world.reference.batches_executed() as u64,
            operations: world.clients.answered,
            changes: world.reference.changes(),
            lies: world.lies,
            stops: world.stops,
            doubts: world.clients.doubts,
            trace_hash: world.trace_hash(),
            recoveries: world.machines.iter().fold(Recoveries::default(), |sum, it| sum.plus(it.recoveries)),
        };
        let is_something = done.instances >= done.batches && done.batches > 0;
        if is_something { Ok(done) } else { Err(format!("NOTHING is executed: {done:?}")) }
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("PANIC: {}", text.unwrap_or_default()))
    })
}

/// What goes wrong in these runs, each kind with its first seed.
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

/// The first seed with which the lack of rules, or a mistake, shows, and as what. Seeds before `first` are tried last.
///
/// # Panics
/// That run fails with all rules and without the mistake, too: then it has shown nothing.
pub fn catch(rules: Rules, mistake: Option<Mistake>, first: u64, most: u64) -> Option<(u64, String)> {
    // Most show with the first seed.
    static SOUND: Mutex<Vec<Plan>> = Mutex::new(Vec::new());
    let mut plans = (first..=most).chain(1..first).map(|seed| Plan::of_seed(seed, rules, mistake));
    let (plan, what) = plans.find_map(|plan| Some((plan, run_plan(plan).err()?)))?;
    let control = plan.control();
    if !SOUND.lock().unwrap().contains(&control) {
        run_plan(control).unwrap_or_else(|what| panic!("{what}\nwith all rules and no mistake: {control:?}"));
        SOUND.lock().unwrap().push(control);
    }
    Some((plan.seed, what))
}
