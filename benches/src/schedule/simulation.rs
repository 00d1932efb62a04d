//! Execution on many cores, simulated: a discrete-event simulation around the real schedulers, with the costs that they have in it on
//! this machine.
//!
//! One core orders and admits, as long as the window has room; as many cores as there are workers execute. Scheduler and
//! workers share a lock, as the worker pool's do and as the paper's: who wants it waits for its turn. Who admits does first what he
//! can without it. A worker
//! holds it for what completing its last unit and taking the next one costs. One that finds nothing sleeps, and is
//! woken when there is something for it, which takes the time that waking a thread takes here.
//!
//! The ideal is what no scheduler can be faster than: the work divided by the cores, or the longest chain of commands that
//! conflict, each with the next, whichever is longer.

use super::contender::{Contender, Costs, Feed, Supply, TAKE, window};
use skink_engine::command::Access;
use skink_replication::parallelizer::{self, BatchNumber, Unit};
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};
use std::hint::black_box;
use std::time::Instant;

/// What a worker takes at a time shall be done in this time, in nanoseconds; these are the worker pool's numbers.
const TAKE_NS: f64 = 50_000.0;
/// The same while others sleep, and what it takes at least, where there is so much.
const TAKE_ALONE_NS: f64 = 10_000.0;

/// What is simulated.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Whose scheduler.
    pub contender: Contender,
    /// Cores that execute.
    pub workers: usize,
    /// What a command takes, in nanoseconds.
    pub command_ns: f64,
    /// What scheduling takes, where that shall not be what it takes.
    pub costs: Option<Costs>,
    /// What waking a thread takes.
    pub wake: Wake,
    /// Batches in all.
    pub batches: u64,
    /// If they come as a replica hands them in, and not all the time.
    pub turn: Option<Turn>,
}

/// What waking a thread takes, in nanoseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wake {
    /// The one that wakes it.
    pub call_ns: f64,
    /// Until the thread runs, from the call on.
    pub delay_ns: f64,
}

/// A replica's thread hands in so many batches, executes along as the last of the workers until all is done, and goes on with the next ones.
#[derive(Debug, Clone, Copy)]
pub struct Turn {
    /// Batches that are handed in before it is waited for all of them.
    pub batches: u64,
    /// What else it does.
    pub own: OwnCosts,
}

/// What a replica's thread does for a command beside scheduling and executing it, in nanoseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct OwnCosts {
    /// To hand it in.
    pub before_ns: f64,
    /// When the whole turn is executed.
    pub after_ns: f64,
}

impl Setting {
    /// Workers that sleep when they have nothing: the replica's thread doesn't, as it hands in the next turn then.
    fn threads(&self) -> usize {
        self.workers - usize::from(self.turn.is_some())
    }
}

/// What came out.
#[derive(Debug, Clone, Copy)]
pub struct Outcome {
    /// Commands in a second.
    pub throughput: f64,
    /// What scheduling took, on average.
    pub costs: Costs,
}

/// What calls of a scheduler take.
struct Stopwatch {
    /// What the clock itself takes, in nanoseconds.
    clock_ns: f64,
    /// What a call takes, whatever the clock says.
    fixed_ns: Option<f64>,
    /// What is longer is no call alone.
    most_ns: f64,
    sum_ns: f64,
    calls: f64,
}

/// The table's calls take a few microseconds, or tens while a part of it grows. One that takes so many nanoseconds was interrupted, and
/// counts as the others do on average.
const INTERRUPTED_NS: f64 = 100_000.0;

impl Stopwatch {
    fn new(contender: Contender, fixed_ns: Option<f64>) -> Stopwatch {
        let looks = 200;
        let begin = Instant::now();
        (0..looks).for_each(|_| {
            black_box(Instant::now());
        });
        let clock_ns = begin.elapsed().as_nanos() as f64 / f64::from(looks);
        let most_ns = if matches!(contender, Contender::Table(_)) { INTERRUPTED_NS } else { f64::INFINITY };
        Stopwatch { clock_ns, fixed_ns, most_ns, sum_ns: 0.0, calls: 0.0 }
    }

    /// What a call answers, and what it took in nanoseconds.
    fn time<T>(&mut self, call: impl FnOnce() -> T) -> (T, f64) {
        let begin = Instant::now();
        let result = call();
        let measured = (begin.elapsed().as_nanos() as f64 - self.clock_ns).max(0.0);
        let is_interrupted = measured > self.most_ns;
        let took = self.fixed_ns.unwrap_or(if is_interrupted { self.sum_ns / self.calls.max(1.0) } else { measured });
        self.sum_ns += took;
        self.calls += 1.0;
        (result, took)
    }
}

/// Something that happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Prepare,
    Admit,
    /// A worker that was woken is there.
    Woken(usize),
    /// A worker has executed what it had.
    Worker(usize),
}

struct Simulation<'s> {
    setting: Setting,
    feed: Feed<'s>,
    /// Times in picoseconds, so that they have an order; then a number that keeps those of the same time in order.
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    numbered: u64,
    lock_free_at: f64,
    hands: Vec<Vec<Unit>>,
    sleeping: BTreeSet<usize>,
    /// Commands in workers' hands.
    begun: usize,
    is_full: bool,
    /// Whether the replica's thread has handed in all of its turn.
    is_joined: bool,
    is_waking_left: bool,
    now: f64,
    preparing: Stopwatch,
    admitting: Stopwatch,
    giving: Stopwatch,
}

/// Runs to the end of all batches.
pub fn run(setting: Setting, supply: &Supply) -> Outcome {
    let mut simulation = Simulation {
        feed: Feed::new(setting.contender, setting.workers, supply).split(),
        setting,
        events: BinaryHeap::new(),
        numbered: 0,
        lock_free_at: 0.0,
        hands: (0..setting.workers).map(|_| Vec::new()).collect(),
        sleeping: (0..setting.threads()).collect(),
        begun: 0,
        is_full: false,
        is_joined: false,
        is_waking_left: false,
        now: 0.0,
        preparing: Stopwatch::new(setting.contender, setting.costs.map(|costs| costs.prepare_ns)),
        admitting: Stopwatch::new(setting.contender, setting.costs.map(|costs| costs.admit_ns)),
        giving: Stopwatch::new(setting.contender, setting.costs.map(|_| 0.0)),
    };
    simulation.at(0.0, Event::Prepare);
    while let Some(Reverse((picoseconds, _, event))) = simulation.events.pop() {
        simulation.now = picoseconds as f64 / 1e3;
        match event {
            Event::Prepare => simulation.prepare(),
            Event::Admit => simulation.admit(),
            Event::Woken(worker) => simulation.begin(worker),
            Event::Worker(worker) => simulation.turn(worker),
        }
    }
    assert_eq!(simulation.feed.parallelizer().outstanding(), 0, "all is executed");
    let (batches, commands) = (setting.batches as f64, setting.batches as f64 * super::batches::COMMANDS as f64);
    let costs = Costs {
        prepare_ns: simulation.preparing.sum_ns / batches,
        admit_ns: simulation.admitting.sum_ns / batches,
        give_ns: simulation.giving.sum_ns / commands,
    };
    Outcome { throughput: commands / simulation.now * 1e9, costs }
}

impl Simulation<'_> {
    fn at(&mut self, time: f64, event: Event) {
        self.numbered += 1;
        self.events.push(Reverse(((time * 1e3) as u64, self.numbered, event)));
    }

    /// Takes the lock for so long when it is free; answers with when it is free again.
    fn locked(&mut self, for_ns: f64) -> f64 {
        self.lock_free_at = self.lock_free_at.max(self.now) + for_ns;
        self.lock_free_at
    }

    fn prepare(&mut self) {
        let admitted = self.feed.admitted();
        if let Some(turn) = self.setting.turn
            && !self.is_joined
            && (admitted == self.setting.batches || admitted > 0 && admitted.is_multiple_of(turn.batches))
        {
            self.is_joined = true;
            return self.turn(self.setting.workers - 1);
        }
        self.is_joined = false;
        if admitted == self.setting.batches {
            return;
        }
        if self.setting.turn.is_none() {
            let room = window(self.setting.workers) * super::batches::COMMANDS;
            self.is_full = self.feed.parallelizer().outstanding() + super::batches::COMMANDS > room;
            if self.is_full {
                return;
            }
        }
        self.feed.lay_out();
        let ((), took) = self.preparing.time(|| self.feed.prepare());
        let own_ns = self.setting.turn.map_or(0.0, |turn| turn.own.before_ns) * super::batches::COMMANDS as f64;
        self.at(self.now + took + own_ns, Event::Admit);
    }

    fn admit(&mut self) {
        let ((), took) = self.admitting.time(|| self.feed.admit());
        self.locked(took);
        let free_at = if self.is_another_awake(0) { self.lock_free_at } else { self.offer() };
        self.at(free_at, Event::Prepare);
    }

    /// A worker has executed what it had, and takes what comes next.
    fn turn(&mut self, worker: usize) {
        let done = std::mem::take(&mut self.hands[worker]);
        let commands: usize = done.iter().map(|unit| unit.commands().len()).sum();
        self.begun -= commands;
        let ((), took) = self.giving.time(|| done.into_iter().for_each(|unit| self.feed.parallelizer().complete(unit)));
        self.locked(took + self.setting.costs.map_or(0.0, |costs| costs.give_ns * commands as f64));
        if self.take(worker) {
            self.begin(worker);
        } else {
            self.sleeping.insert(worker);
            if self.feed.parallelizer().binds_workers() {
                self.offer();
            }
        }
        if std::mem::take(&mut self.is_full) {
            self.at(self.lock_free_at, Event::Prepare);
        }
        let owner = self.setting.workers - 1;
        if let Some(Turn { batches, own }) = self.setting.turn
            && self.is_joined
            && self.feed.parallelizer().outstanding() == 0
            && self.sleeping.remove(&owner)
        {
            let delay_ns = if worker == owner { 0.0 } else { self.setting.wake.delay_ns };
            let after_ns = own.after_ns * (batches as usize * super::batches::COMMANDS) as f64;
            self.at(self.lock_free_at + delay_ns + after_ns, Event::Prepare);
        }
    }

    /// How many commands a worker takes.
    fn share(&mut self) -> usize {
        let share = (self.feed.parallelizer().outstanding() - self.begun) / self.setting.workers;
        let by_time = |time_ns: f64| (time_ns / self.setting.command_ns) as usize;
        let most = by_time(if self.sleeping.is_empty() { TAKE_NS } else { TAKE_ALONE_NS });
        share.max(by_time(TAKE_ALONE_NS)).min(TAKE).min(self.setting.contender.take()).min(most).max(1)
    }

    /// A worker takes something if there is something.
    fn take(&mut self, worker: usize) -> bool {
        let most = self.share();
        let parallelizer = self.feed.parallelizer();
        let (units, took) = self.giving.time(|| parallelizer::take(parallelizer, worker, most).collect::<Vec<_>>());
        self.locked(took);
        self.begun += units.iter().map(|unit| unit.commands().len()).sum::<usize>();
        self.hands[worker] = units;
        !self.hands[worker].is_empty()
    }

    /// Whether another thread is awake who can wake those who sleep; `himself` is 1 if who asks is one of those who are awake.
    fn is_another_awake(&mut self, himself: usize) -> bool {
        let workers = if self.is_joined { self.setting.workers } else { self.setting.threads() };
        self.sleeping.len() + himself < workers
            && self.setting.command_ns < TAKE_NS
            && !self.feed.parallelizer().binds_workers()
    }

    /// A worker executes what it has, after it has looked for work for others.
    fn begin(&mut self, worker: usize) {
        let is_awaited = self.hands[worker].iter().any(Unit::is_awaited);
        self.is_waking_left = is_awaited && !self.is_waking_left && self.is_another_awake(1);
        let begin = if self.is_waking_left { self.now.max(self.lock_free_at) } else { self.offer() };
        let commands: usize = self.hands[worker].iter().map(|unit| unit.commands().len()).sum();
        self.at(begin + self.setting.command_ns * commands as f64, Event::Worker(worker));
    }

    /// A thread that releases the lock wakes one of those who sleep if there is work for it, or all where work is bound to workers; when he is
    /// done with that.
    fn offer(&mut self) -> f64 {
        let binds_workers = self.feed.parallelizer().binds_workers();
        let mut woken = Vec::new();
        for worker in self.sleeping.clone() {
            if self.take(worker) {
                self.sleeping.remove(&worker);
                woken.push(worker);
            }
            if !binds_workers {
                break;
            }
        }
        let Wake { call_ns, delay_ns } = self.setting.wake;
        let mut now = self.now.max(self.lock_free_at);
        for worker in woken {
            self.at(now + delay_ns, Event::Woken(worker));
            now += call_ns;
        }
        now
    }
}

/// Commands in a second that nobody can be faster than.
pub fn ideal(workers: usize, command_ns: f64, batches: u64, supply: &Supply) -> f64 {
    let feed = Feed::new(Contender::Sequential, 1, supply);
    // By digest: the length of the longest chain that ends with its last writer, and of those that end with a reader since.
    let mut chains: HashMap<u32, (u64, u64)> = HashMap::new();
    let mut longest = 0;
    for number in 1..=batches {
        for touches in feed.footprints(BatchNumber::new(number)).commands().flatten() {
            let waits = |(writer, reader): (u64, u64), access| match access {
                Access::Read => writer,
                Access::Write => writer.max(reader),
            };
            let before =
                touches.iter().filter_map(|touch| Some(waits(*chains.get(&touch.digest)?, touch.access))).max();
            let length = before.unwrap_or_default() + 1;
            longest = longest.max(length);
            for touch in touches {
                let chain = chains.entry(touch.digest).or_default();
                match touch.access {
                    Access::Read => chain.1 = chain.1.max(length),
                    Access::Write => *chain = (length, 0),
                }
            }
        }
    }
    let commands = batches as f64 * super::batches::COMMANDS as f64;
    commands / ((commands / workers as f64).max(longest as f64) * command_ns) * 1e9
}

#[cfg(test)]
mod tests {
    use super::{Setting, Wake, ideal, run};
    use crate::schedule::batches::Mix;
    use crate::schedule::contender::{ALL, Contender, Costs, Supply};

    const FREE: Costs = Costs { prepare_ns: 0.0, admit_ns: 0.0, give_ns: 0.0 };

    #[test]
    fn without_costs_and_conflicts_cores_add_up_and_no_parallelizer_beats_the_ideal() {
        for contender in ALL {
            for mix in [Mix::Conflicts(0), Mix::Conflicts(50), Mix::Transactions] {
                let supply = Supply::new(contender, mix, 200, 1);
                for workers in [2, 16] {
                    let costs = Some(FREE);
                    let setting = Setting {
                        contender,
                        workers,
                        command_ns: 1e4,
                        costs,
                        wake: Wake::default(),
                        batches: 400,
                        turn: None,
                    };
                    let (reached, ideal) = (run(setting, &supply).throughput, ideal(workers, 1e4, 400, &supply));
                    assert!(reached <= ideal * 1.000_1, "{contender:?}, {mix:?}: {reached} of {ideal}");
                    let is_table = matches!(contender, Contender::Table(_));
                    if is_table && mix == Mix::Conflicts(0) {
                        assert!(reached > ideal * 0.97, "{reached} of {ideal}");
                    }
                    if contender == Contender::Sequential {
                        assert!((0.99e5..1.01e5).contains(&reached), "{reached}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_lock_is_as_fast_as_what_is_done_under_it() {
        let supply = Supply::new(Contender::Table(16), Mix::Conflicts(0), 200, 1);
        let costs = Some(Costs { prepare_ns: 0.0, admit_ns: 5_000.0, give_ns: 900.0 });
        let contender = Contender::Table(16);
        let setting =
            Setting { contender, workers: 64, command_ns: 1e3, costs, wake: Wake::default(), batches: 400, turn: None };
        let reached = run(setting, &supply).throughput;
        assert!((0.97e6..1.01e6).contains(&reached), "a microsecond of lock for each command: {reached}");
    }

    /// With four hot keys for all commands, at most four run side by side, however many cores there are.
    #[test]
    fn chains_bound_the_ideal() {
        let supply = Supply::new(Contender::Graph, Mix::Conflicts(100), 200, 1);
        let reached = ideal(64, 1e3, 200, &supply);
        assert!((3.5e6..4e6).contains(&reached), "{reached}");
    }
}
