//! Tests the shared work queue under many thread interleavings. `pool/work_queue.rs` is compiled a second time here
//! against shuttle's lock and condition variable, which can switch threads at every synchronization point. A lost
//! wake-up shows as a deadlock.

use super::{Done, OwnedWork, SharedBatch, learn_cost};
use skink_engine::command::Plan;
use skink_engine::testing::plan;

mod sync {
    pub(super) use shuttle::sync::{Condvar, Mutex, MutexGuard};
    use std::cell::Cell;

    thread_local! {
        /// A fake clock: the time, and its step per reading. Replaying a schedule must be deterministic.
        pub(super) static CLOCK: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    }

    pub(super) fn now_ns() -> u64 {
        let (now_ns, step_ns) = CLOCK.get();
        CLOCK.set((now_ns + step_ns, step_ns));
        now_ns
    }
}

#[allow(clippy::duplicate_mod, reason = "compiled a second time with shuttle's primitives")]
#[path = "work_queue.rs"]
mod work_queue;

use crate::batch::LocalCommand;
use crate::parallelizer::work::Executor;
use crate::parallelizer::{Finder, Footprints, Kind, build};
use shuttle::sync::Mutex;
use skink_engine::command::{Action, Command, DatabaseCommand, Put, PutMode, Reply, StringCommand};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use work_queue::WorkQueue;

/// Schedules explored per case.
const ITERATIONS: usize = 400;

/// A map whose writes return the key's previous revision, which exposes any reordering.
#[derive(Default)]
struct Map {
    values: Mutex<HashMap<Vec<u8>, Revision>>,
    is_full: AtomicBool,
    panics: bool,
}

impl Executor for Map {
    fn execute(&self, plan: &Plan, revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
        shuttle::thread::yield_now();
        let Action::String(StringCommand::Put(put)) = &plan.command().action else { return Ok(Reply::Null) };
        if &put.value[..] == b"large" && self.is_full.load(Ordering::SeqCst) {
            let source = std::io::Error::from(std::io::ErrorKind::StorageFull);
            return Err(Fault::Full { action: "writing", path: "map".into(), source });
        }
        if self.panics && &put.value[..] == b"large" {
            // A panic that is not printed.
            std::panic::resume_unwind(Box::new("out of bounds"));
        }
        let previous = self.values.lock().unwrap().insert(put.key.to_vec(), revision);
        Ok(Reply::Written(previous.unwrap_or(Revision::ZERO)))
    }
}

fn put(key: &'static str, value: &'static str) -> Command {
    Command::from(Put::new(PutMode::Upsert, key, value))
}

struct Case {
    work_queue: Arc<WorkQueue>,
    finder: Option<Finder>,
    threads: Vec<shuttle::thread::JoinHandle<()>>,
    batches: u64,
}

impl Case {
    fn start(kind: Kind, workers: usize, map: &Arc<Map>) -> Case {
        let executor: Arc<dyn Executor + Send + Sync> = Arc::<Map>::clone(map);
        let mut parallelizer = build(kind, workers);
        let finder = parallelizer.take_finder();
        let work_queue = Arc::new(WorkQueue::new(parallelizer, workers, executor));
        let threads = (0..workers - 1).map(|worker| {
            let work_queue = Arc::clone(&work_queue);
            shuttle::thread::spawn(move || work_queue.work(worker))
        });
        let threads = threads.collect();
        Case { work_queue, finder, threads, batches: 0 }
    }

    fn submit(&mut self, commands: &[Command]) {
        self.batches += 1;
        let instance = Instance::new(self.batches).unwrap();
        let local = |command: &Command| LocalCommand::ordered(plan(command));
        let work = OwnedWork { instance, time_ms: 0, commands: commands.iter().map(local).collect(), is_awaited: true };
        let mut footprints = Footprints::of(work.commands.iter().map(|local| &local.plan));
        if let Some(finder) = &mut self.finder {
            finder.find(&mut footprints);
        }
        self.work_queue.submit(SharedBatch::new(work, Vec::new()), &footprints);
    }

    /// Works alongside the threads until all batches are done. Calls `stalled` at each stall.
    fn drain(&self, stalled: impl Fn()) -> Result<Vec<Done>, Fault> {
        let mut done = Vec::new();
        loop {
            self.work_queue.work_along();
            self.work_queue.drain_completed(&mut done)?;
            if done.len() as u64 == self.batches {
                return Ok(done);
            }
            assert!(self.work_queue.stalled().is_some(), "work_along returns only when done or stalled");
            stalled();
        }
    }

    fn stop(self) {
        self.work_queue.close();
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
    }
}

/// Submits four batches that all write one key, with other commands in between.
fn submit_some(case: &mut Case) {
    case.submit(&[put("a", ""), put("b", "")]);
    case.submit(&[put("c", ""), put("a", "large"), put("d", "")]);
    case.submit(&[put("a", "")]);
    case.submit(&[put("b", ""), Command::from(DatabaseCommand::Count), put("a", "")]);
}

/// Returns the replies of executing those batches sequentially.
fn expected() -> Vec<Vec<Reply>> {
    let at = |instance, index| Reply::Written(Instance::new(instance).unwrap().revision(index));
    let none = || Reply::Written(Revision::ZERO);
    vec![vec![none(), none()], vec![none(), at(1, 0), none()], vec![at(2, 1)], vec![at(1, 1), Reply::Null, at(3, 0)]]
}

fn check(done: Vec<Done>) {
    let instances: Vec<u64> = done.iter().map(|done| done.instance.get()).collect();
    assert_eq!(instances, [1, 2, 3, 4]);
    assert_eq!(done.into_iter().map(|done| done.replies).collect::<Vec<_>>(), expected());
}

fn explore(case: impl Fn(Kind, usize) + Send + Sync + Copy + 'static) {
    for kind in [Kind::Table, Kind::Bitmap { bits: 64 }, Kind::Graph, Kind::Sequential] {
        // Use both free commands and commands slow enough that each one wakes another worker.
        for (workers, step_ns) in [(2, 0), (3, 0), (3, 1_000_000)] {
            let run = move || {
                sync::CLOCK.set((0, step_ns));
                case(kind, workers);
            };
            shuttle::check_random(run, ITERATIONS);
            shuttle::check_pct(run, ITERATIONS, 3);
        }
    }
}

#[test]
fn batches_finish_in_order_with_correct_replies() {
    explore(|kind, workers| {
        let map = Arc::new(Map::default());
        let mut case = Case::start(kind, workers, &map);
        submit_some(&mut case);
        check(case.drain(|| ()).unwrap());
        case.stop();
    });
}

#[test]
fn execution_resumes_after_full_disk() {
    explore(|kind, workers| {
        let map = Arc::new(Map { is_full: AtomicBool::new(true), ..Map::default() });
        let mut case = Case::start(kind, workers, &map);
        submit_some(&mut case);
        let done = case.drain(|| {
            map.is_full.store(false, Ordering::SeqCst);
            case.work_queue.retry();
        });
        check(done.unwrap());
        assert!(!map.is_full.load(Ordering::SeqCst), "it did stall");
        case.stop();
    });
}

#[test]
fn panic_stops_all_workers_with_message() {
    explore(|kind, workers| {
        let map = Arc::new(Map { panics: true, ..Map::default() });
        let mut case = Case::start(kind, workers, &map);
        submit_some(&mut case);
        let Err(fault) = case.drain(|| ()) else { panic!("the drain must fail") };
        assert!(fault.to_string().contains("a worker panicked") && fault.to_string().contains("out of bounds"));
        assert!(case.work_queue.drain_completed(&mut Vec::new()).is_err(), "it stays stopped");
        // The workers exit without being closed.
        case.threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

#[test]
fn pool_can_stop_at_any_time() {
    explore(|kind, workers| {
        let map = Arc::new(Map::default());
        let mut case = Case::start(kind, workers, &map);
        submit_some(&mut case);
        case.stop();
    });
}
