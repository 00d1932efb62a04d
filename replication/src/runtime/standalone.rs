//! The event loop of a standalone replica, which any thread that submits a batch can run.
//!
//! ```text
//! batch --> queue --> is the loop running? --no---> the caller runs one turn: WAL write, execution, replies
//!                                     '------yes--> the replica thread runs the next turn
//! ```
//!
//! There are no sockets to poll, so the replica thread sleeps without holding the lock. Callers run turns themselves
//! because, for a single client, waking the replica thread and being woken by it costs as much as the WAL write.

use super::Shared;
use super::cluster::Runner;
use parking_lot::Mutex;
use skink_engine::error::Fault;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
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
    /// Runs one turn of the event loop.
    fn take(&mut self) {
        let runner = &mut self.runner;
        let result = catch_unwind(AssertUnwindSafe(|| runner.take_in().and_then(|()| runner.turn())));
        self.fault = result.unwrap_or_else(|_| Err(super::broken_invariant())).err();
    }

    /// Returns whether the event loop has finished.
    fn is_last(&self) -> bool {
        self.fault.is_some() || self.runner.is_done()
    }
}

impl Standalone {
    pub(super) fn new(shared: Arc<Shared>, runner: Runner) -> Arc<Standalone> {
        Arc::new(Standalone { shared, turn: Mutex::new(Some(Turn { runner, fault: None })) })
    }

    /// Runs the replica thread's main loop.
    pub(super) fn run(&self, background_thread: JoinHandle<Result<(), Fault>>) -> Result<(), Fault> {
        self.shared.sleeps_in(std::thread::current());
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
        turn.take();
        (!turn.is_last()).then(|| turn.runner.timeout())
    }

    /// Runs one turn on the calling thread if the loop is free and replay is complete; otherwise wakes the replica
    /// thread.
    pub(super) fn help(&self) {
        if self.shared.is_current.load(Ordering::Acquire)
            && let Some(mut turn) = self.turn.try_lock()
            && let Some(turn) = turn.as_mut().filter(|turn| !turn.is_last())
        {
            turn.take();
            // With nothing in flight, the replica thread's sleep deadline is still valid.
            if !turn.is_last() && turn.runner.is_idle() && !turn.runner.timeout().is_zero() {
                return;
            }
        }
        self.shared.wake_up();
    }
}
