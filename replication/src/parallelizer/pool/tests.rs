//! Tests the pool with real threads against sequential execution.

use super::{Done, Options, OwnedWork, Pool, breadth, learn_cost};
use crate::batch::LocalCommand;
use crate::parallelizer::Kind;
use crate::parallelizer::work::{self, Executor, execute_in_order};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_engine::command::Plan;
use skink_engine::command::{
    Action, Command, DatabaseCommand, KeyspaceCommand, Put, PutMode, Reply, StringCommand, Transaction,
};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use skink_engine::testing::plan;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// Timeout for events that must happen, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const KINDS: [Kind; 4] = [Kind::Table, Kind::Bitmap { bits: 512 }, Kind::Graph, Kind::Sequential];

/// A map of revisions. A write returns the previous revision, a read the current one, and a global command the sum of
/// all.
#[derive(Default)]
struct Map {
    parts: [Mutex<BTreeMap<Vec<u8>, Revision>>; 8],
    is_full: AtomicBool,
    executed: AtomicUsize,
}

impl Map {
    fn part(&self, key: &[u8]) -> &Mutex<BTreeMap<Vec<u8>, Revision>> {
        &self.parts[key.iter().map(|byte| usize::from(*byte)).sum::<usize>() % self.parts.len()]
    }

    fn single(&self, command: &Command, revision: Revision) -> Reply {
        match &command.action {
            Action::String(StringCommand::Put(put)) => {
                let previous = self.part(&put.key).lock().insert(put.key.to_vec(), revision);
                Reply::Written(previous.unwrap_or(Revision::ZERO))
            }
            Action::String(StringCommand::Read { key }) => {
                Reply::Written(self.part(key).lock().get(&key[..]).copied().unwrap_or(Revision::ZERO))
            }
            Action::Database(DatabaseCommand::FlushAll) => {
                let sum = |part: &Mutex<BTreeMap<Vec<u8>, Revision>>| -> u64 {
                    std::mem::take(&mut *part.lock()).values().map(|revision| revision.get()).sum()
                };
                Reply::Integer(self.parts.iter().map(sum).sum::<u64>() as i64)
            }
            _ => Reply::Null,
        }
    }
}

impl Executor for Map {
    fn execute(&self, plan: &Plan, revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
        if !plan.is_read_only() && self.is_full.load(Ordering::SeqCst) {
            let source = std::io::Error::from(std::io::ErrorKind::StorageFull);
            return Err(Fault::Full { action: "writing", path: "map".into(), source });
        }
        self.executed.fetch_add(1, Ordering::SeqCst);
        let command = plan.command();
        Ok(match &command.action {
            Action::Transaction(transaction) => {
                Reply::Transaction(transaction.commands.iter().map(|command| self.single(command, revision)).collect())
            }
            Action::Keyspace(KeyspaceCommand::Sweep { keys }) if keys.is_empty() => {
                std::panic::resume_unwind(Box::new("a bug".to_owned()))
            }
            _ => self.single(command, revision),
        })
    }
}

fn put(key: u32) -> Command {
    Command::from(Put::new(PutMode::Upsert, format!("key {key}"), ""))
}

fn single_command(random: &mut StdRng) -> Command {
    let key = if random.random_bool(0.3) { random.random_range(0..4) } else { random.random_range(0..10_000) };
    if random.random_bool(0.5) {
        put(key)
    } else {
        Command::from(StringCommand::Read { key: format!("key {key}").into() })
    }
}

fn command(random: &mut StdRng) -> LocalCommand {
    let command = match random.random_range(0..100) {
        0 => Command::from(DatabaseCommand::FlushAll),
        1..10 => {
            let commands = (0..random.random_range(0..10)).map(|_| single_command(random)).collect();
            Command::from(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true })
        }
        _ => single_command(random),
    };
    let is_ordered = !command.is_read_only() || random.random_bool(0.5);
    LocalCommand { plan: plan(&command), is_ordered, stopwatch: None }
}

fn work(instance: u64, commands: Vec<LocalCommand>) -> OwnedWork {
    OwnedWork { instance: Instance::new(instance).unwrap(), time_ms: 0, commands, is_awaited: true }
}

fn ordered(commands: impl IntoIterator<Item = Command>) -> Vec<LocalCommand> {
    commands.into_iter().map(|command| LocalCommand::ordered(plan(&command))).collect()
}

struct Bench {
    pool: Pool,
    map: Arc<Map>,
}

fn start(workers: usize, parallelizer: Kind, inline_below_ns: u64) -> Bench {
    let map = Arc::new(Map::default());
    let options = Options { workers, parallelizer, inline_below_ns };
    Bench { pool: Pool::start(&options, Arc::clone(&map) as Arc<_>).unwrap(), map }
}

impl Bench {
    fn submit(&mut self, instance: u64, commands: Vec<LocalCommand>) {
        self.pool.submit(work(instance, commands));
    }

    /// Returns the finished batches, and the fault that blocks the rest, if any.
    fn join(&mut self) -> (Vec<Done>, Option<String>) {
        let mut done = Vec::new();
        let stalled = self.pool.join(&mut done).unwrap();
        assert_eq!(stalled.is_none(), self.pool.in_flight() == 0);
        (done, stalled)
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn parallel_execution_matches_sequential() {
    for (seed, kind) in (0_u64..).zip(KINDS) {
        for (workers, inline_below_ns) in [(0, 0), (1, 0), (2, 0), (2, 2_000), (4, 0), (4, u64::MAX)] {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut bench, model) = (start(workers, kind, inline_below_ns), Map::default());
            let (mut done, mut expected) = (Vec::new(), Vec::new());
            for batch in 1..=400 {
                let commands: Vec<_> = (0..random.random_range(0..60)).map(|_| command(&mut random)).collect();
                // Not every instance is a batch of commands.
                let work = work(batch * 3, commands);
                let view = work::Work { instance: work.instance, time_ms: work.time_ms, commands: &work.commands };
                let mut replies = Vec::new();
                execute_in_order(&view, &model, true, &mut replies).unwrap();
                expected.push((work.instance, replies));
                bench.pool.submit(work);
                if random.random_bool(0.2) {
                    done.extend(bench.join().0);
                }
            }
            done.extend(bench.join().0);
            let done: Vec<_> = done.into_iter().map(|done| (done.instance, done.replies)).collect();
            assert_eq!(done, expected, "{kind}, {workers} workers");
            for (part, other) in bench.map.parts.iter().zip(&model.parts) {
                assert_eq!(*part.lock(), *other.lock());
            }
        }
    }
}

#[test]
fn full_disk_blocks_writes_until_retry() {
    for (workers, inline_below_ns) in [(0, 0), (1, 0), (2, 0), (2, u64::MAX)] {
        for kind in KINDS {
            let mut bench = start(workers, kind, inline_below_ns);
            bench.map.is_full.store(true, Ordering::SeqCst);
            let read = || Command::from(StringCommand::Read { key: "key 9".into() });
            bench.submit(1, ordered([read(), put(1), put(2)]));
            bench.submit(2, ordered([read(), put(1)]));
            let (done, stalled) = bench.join();
            assert!(done.is_empty() && stalled.unwrap().contains("disk is full"));
            bench.pool.retry();
            assert!(bench.join().1.is_some(), "it stalls again");
            bench.map.is_full.store(false, Ordering::SeqCst);
            bench.pool.retry();
            let (done, stalled) = bench.join();
            assert_eq!(stalled, None);
            let at = |instance, index| Reply::Written(Instance::new(instance).unwrap().revision(index));
            let none = || Reply::Written(Revision::ZERO);
            assert_eq!(done[0].replies, [none(), none(), none()]);
            assert_eq!(done[1].replies, [none(), at(1, 1)], "{kind}, {workers} workers");
            assert_eq!(bench.map.executed.load(Ordering::SeqCst), 5, "each is executed once");
        }
    }
}

#[test]
fn single_worker_continues_after_stall() {
    let mut bench = start(0, Kind::Table, 0);
    bench.map.is_full.store(true, Ordering::SeqCst);
    bench.submit(1, ordered([put(1)]));
    assert!(bench.join().1.is_some());
    bench.map.is_full.store(false, Ordering::SeqCst);
    bench.pool.retry();
    bench.submit(2, ordered([put(2)]));
    assert_eq!(bench.join().0.len(), 2);
}

#[test]
fn panic_stops_pool_and_keeps_earlier_results() {
    let mut bench = start(2, Kind::Table, 0);
    bench.submit(1, ordered([put(1)]));
    let (mut done, _) = bench.join();
    bench.submit(2, ordered([put(1), Command::from(KeyspaceCommand::Sweep { keys: Vec::new() })]));
    let fault = bench.pool.join(&mut done).unwrap_err().to_string();
    assert_eq!(fault, "a worker panicked and execution has stopped: a bug; this is a bug, please report it");
    assert_eq!(done.len(), 1);
    bench.submit(3, ordered([put(1)]));
    let fault = bench.pool.join(&mut done).unwrap_err().to_string();
    assert_eq!((fault.as_str(), done.len()), ("execution has stopped at an earlier fault", 1));
}

/// An executor whose reads are slow and whose writes fail with a full disk.
#[derive(Default)]
struct Slow {
    in_flight: AtomicUsize,
    reads: AtomicUsize,
}

impl Executor for Slow {
    fn execute(&self, plan: &Plan, _revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
        if !plan.is_read_only() {
            let source = std::io::Error::from(std::io::ErrorKind::StorageFull);
            return Err(Fault::Full { action: "writing", path: "map".into(), source });
        }
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_micros(100));
        self.reads.fetch_add(1, Ordering::SeqCst);
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        Ok(Reply::Null)
    }
}

/// The owner inspects the state after a stall is reported, so no worker may still be running.
#[test]
fn stall_is_reported_only_when_workers_are_idle() {
    for parallelizer in KINDS {
        let slow = Arc::new(Slow::default());
        let options = Options { workers: 3, parallelizer, inline_below_ns: 0 };
        let mut pool = Pool::start(&options, Arc::clone(&slow) as Arc<_>).unwrap();
        let read = |number| Command::from(StringCommand::Read { key: format!("other {number}").into() });
        pool.submit(work(1, ordered([put(1)])));
        (2..102).for_each(|instance| pool.submit(work(instance, ordered([read(instance)]))));
        assert!(pool.join(&mut Vec::new()).unwrap().is_some());
        let reads = slow.reads.load(Ordering::SeqCst);
        assert_eq!(slow.in_flight.load(Ordering::SeqCst), 0, "{parallelizer}");
        std::thread::sleep(Duration::from_millis(2));
        assert_eq!(slow.reads.load(Ordering::SeqCst), reads, "{parallelizer}");
        assert!(reads == 100 || parallelizer != Kind::Table, "{parallelizer}: {reads}");
    }
}

/// Records the threads that execute commands.
#[derive(Default)]
struct Threads(Mutex<HashSet<ThreadId>>);

impl Executor for Threads {
    fn execute(&self, _plan: &Plan, _revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
        self.0.lock().insert(std::thread::current().id());
        // Take long enough that work is left for another worker.
        std::thread::sleep(Duration::from_micros(200));
        Ok(Reply::Null)
    }
}

#[test]
fn owner_and_all_threads_get_work() {
    let threads = Arc::new(Threads::default());
    let options = Options { workers: 3, parallelizer: Kind::Table, inline_below_ns: 0 };
    let mut pool = Pool::start(&options, Arc::clone(&threads) as Arc<_>).unwrap();
    let (end, mut done, mut instance) = (Instant::now() + TIMEOUT, Vec::new(), 0);
    while threads.0.lock().len() < options.workers {
        assert!(Instant::now() < end, "every worker gets work");
        instance += 1;
        pool.submit(work(instance, ordered((0..20).map(put))));
        assert_eq!(pool.join(&mut done).unwrap(), None);
    }
    assert!(threads.0.lock().contains(&std::thread::current().id()), "the owner is one of the workers");
}

#[test]
fn drop_waits_only_for_running_commands() {
    for kind in KINDS {
        let mut bench = start(3, kind, 0);
        for instance in 1..=200 {
            bench.submit(instance, ordered((0..20).map(|key| put(key % 7))));
        }
        drop(bench.pool);
        let executed = bench.map.executed.load(Ordering::SeqCst);
        assert!(executed <= 4_000);
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(bench.map.executed.load(Ordering::SeqCst), executed, "no worker is still running");
    }
}

/// Otherwise slow commands would look cheap for several batches and be executed inline.
#[test]
fn first_sample_initializes_cost_estimate() {
    assert_eq!(learn_cost(0, 500_000, 50), 10_000);
    assert_eq!(learn_cost(10_000, 100_000, 50), 9_000, "a new sample has weight 1/8");
    assert_eq!(learn_cost(10_000, 100_000, 0), 10_000);
}

#[test]
fn faster_slices_get_more_commands() {
    assert_eq!(breadth(0), 1, "nothing is known yet");
    assert_eq!([10_000, 600, 500, 300, 200, 120, 1].map(breadth), [1, 1, 2, 2, 4, 8, 8]);
}

#[test]
fn unawaited_long_replies_are_dropped() {
    let commands = (0..100).map(put).collect();
    let long = ordered([Command::from(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true })]);
    // Execute on workers, and then inline.
    for workers in [2, 1] {
        let mut bench = start(workers, Kind::Table, 0);
        bench.submit(1, long.clone());
        bench.pool.submit(OwnedWork { is_awaited: false, ..work(2, long.clone()) });
        let are_lost: Vec<bool> = bench.join().0.iter().map(|done| done.replies[0].is_failure()).collect();
        assert_eq!((are_lost, bench.map.executed.load(Ordering::SeqCst)), (vec![false, true], 2));
    }
}

#[test]
fn batches_run_inline_after_threads_waited_for_a_cpu() {
    let mut bench = start(2, Kind::Bitmap { bits: 512 }, 1);
    bench.pool.cost_ns = 10_000;
    bench.submit(1, ordered([put(1)]));
    bench.pool.queue_ns += TIMEOUT.as_nanos() as u64;
    let before_ns = super::sync::now_ns();
    bench.join();
    assert!(bench.pool.inline_until_ns >= before_ns + super::MAX_INLINE_NS);
    for (instance, until_ns, handed_over) in [(2, u64::MAX, 1), (3, 0, 2)] {
        bench.pool.inline_until_ns = until_ns;
        bench.submit(instance, ordered([put(1)]));
        assert_eq!((bench.join().0.len(), bench.pool.handed_over()), (1, handed_over));
    }
}
