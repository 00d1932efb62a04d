//! The event loop of a standalone replica, which any thread that submits a batch can run.
//!
//! ```text
//! batch --> queue --> is the loop running? --no---> the caller runs one turn: WAL write, execution, replies
//!                                     '------yes--> the replica thread runs the next turn
//! ```
//!
//! There are no sockets to poll, so the replica thread sleeps without holding the lock. Callers run turns themselves
//! because, for a single client, waking the replica thread and being woken by it costs as much as the WAL write.
//! So do the script thread when its round ends, and a writer thread when its write has completed.

use super::Shared;
use super::cluster::Runner;
use parking_lot::Mutex;
use skink_engine::error::Fault;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

/// The event loop state, shared by all threads that can run a turn.
pub(super) struct Standalone {
    shared: Arc<Shared>,
    /// `None` when the replica has stopped, or is about to.
    turn: Mutex<Option<Turn>>,
}

struct Turn {
    runner: Runner,
    /// The fault that ended the last turn; no further turn runs.
    fault: Option<Fault>,
}

impl Turn {
    /// Runs one turn of the event loop. Unless this thread `may_write`, it leaves a WAL write to another.
    fn take(&mut self, may_write: bool) {
        let runner = &mut self.runner;
        runner.may_write = may_write;
        let result = catch_unwind(AssertUnwindSafe(|| runner.take_in().and_then(|()| runner.turn())));
        self.fault = result.unwrap_or_else(|_| Err(super::startup::broken_invariant())).err();
    }

    /// Returns whether the event loop has finished.
    fn is_last(&self) -> bool {
        self.fault.is_some() || self.runner.is_done()
    }
}

impl Standalone {
    pub(super) fn new(shared: Arc<Shared>, mut runner: Runner) -> Arc<Standalone> {
        Arc::new_cyclic(|standalone: &Weak<Standalone>| {
            let standalone = standalone.clone();
            runner.wal_writers.wake = Arc::new(move || standalone.upgrade().iter().for_each(|it| it.help(true)));
            Standalone { shared, turn: Mutex::new(Some(Turn { runner, fault: None })) }
        })
    }

    /// Runs the replica thread's main loop.
    pub(super) fn run(&self, background_thread: JoinHandle<Result<(), Fault>>) -> Result<(), Fault> {
        self.shared.jobs.sleeps_in(std::thread::current());
        while let Some(timeout) = self.take_turn() {
            if !timeout.is_zero() {
                std::thread::park_timeout(timeout);
            }
        }
        let Some(Turn { mut runner, fault }) = self.turn.lock().take() else { unreachable!("it is taken out once") };
        let result = fault.map_or_else(|| runner.leave_last_checkpoint(), Err);
        runner.end(result, background_thread)
    }

    /// Runs one turn. Returns how long the thread may sleep, or `None` after the last turn.
    fn take_turn(&self) -> Option<Duration> {
        let mut turn = self.turn.lock();
        let turn = turn.as_mut().filter(|turn| !turn.is_last())?;
        turn.take(true);
        (!turn.is_last()).then(|| turn.runner.timeout())
    }

    /// Runs one turn on the calling thread if the loop is free and replay is complete; otherwise wakes the replica
    /// thread. `may_write` says whether the caller has time for a WAL write.
    pub(super) fn help(&self, may_write: bool) {
        if self.shared.is_current.load(Ordering::Acquire)
            && let Some(mut turn) = self.turn.try_lock()
            && let Some(turn) = turn.as_mut().filter(|turn| !turn.is_last())
        {
            turn.take(may_write);
            // The replica thread can sleep on if nothing is in flight, or if another thread will run the next turn.
            let runner = &turn.runner;
            let is_continued = runner.wal_writers.is_busy() || runner.node.is_running_round();
            let needs_no_timer = (runner.is_idle() || is_continued) && runner.node.pause().is_none();
            if !turn.is_last() && needs_no_timer && !runner.timeout().is_zero() {
                return;
            }
        }
        self.shared.jobs.wake_up();
    }
}

#[cfg(test)]
mod tests {
    use super::super::startup::Opened;
    use super::super::{Replica, ReplicaOptions};
    use super::Standalone;
    use crate::batch::{BatchEncoder, BatchOutcome, LocalBatch, LocalCommand};
    use skink_engine::command::{Command, Put, PutMode};
    use skink_engine::engine::EngineOptions;
    use skink_engine::env::sim::environment;
    use std::path::Path;
    use std::sync::{Arc, mpsc};
    use std::thread;
    use std::time::{Duration, Instant};

    #[test]
    fn caller_executes_batch_when_replica_is_idle() {
        let engine =
            EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 10_000, ..EngineOptions::default() };
        let options = ReplicaOptions { engine, ..ReplicaOptions::default() };
        let Opened { shared, runner, background_thread } =
            Replica::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap();
        let standalone = Standalone::new(Arc::clone(&shared), runner);
        // The replica thread takes no turn until the test ends, so the loop is always free.
        let (hold, released) = mpsc::channel::<()>();
        let held = Arc::clone(&standalone);
        let run = move || {
            let _ = released.recv();
            held.run(background_thread)
        };
        let replica = Replica::spawn(shared, Some(Arc::clone(&standalone)), run).unwrap();
        // Dropped before the replica, which waits for its thread.
        let _hold = hold;
        let began = Instant::now();
        while standalone.take_turn().unwrap().is_zero() || !replica.is_current() {
            assert!(began.elapsed() < Duration::from_secs(60), "it is not up to date");
            thread::sleep(Duration::from_millis(1));
        }

        let commands = vec![LocalCommand::ordered(replica.engine().store().plan(Command::from(Put::new(
            PutMode::Upsert,
            "key",
            "value",
        ))))];
        let (content, payload) = BatchEncoder::default().encode(&commands);
        let (sender, answer) = mpsc::channel();
        let reply = move |outcome: BatchOutcome| sender.send((outcome.is_ok(), thread::current().id())).unwrap();
        replica.submit_and_help(LocalBatch { proxy: 1, commands, content, payload }, Box::new(reply));
        assert_eq!(answer.try_recv(), Ok((true, thread::current().id())));
    }
}
