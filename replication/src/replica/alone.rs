//! A replica that is alone: whoever has work for it can do that.
//!
//! ```text
//! batch --> queue --> is anybody at work? --no---> whoever handed it in takes a turn: log write, execution, replies
//!                                  '-----yes--> the replica's thread takes the next turn
//! ```
//!
//! There are no sockets to wait for, so the replica's thread waits outside of the lock. To be woken by it, and to wake it, costs
//! a client that is alone as much as the log write that it waits for
//! ([decision 0023](../../../docs/decisions/0023-turns-of-a-single-server.md)).

use super::Shared;
use super::cluster::Runner;
use parking_lot::Mutex;
use skink_engine::error::Fault;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

/// What a replica's thread has, for whoever takes a turn.
pub(super) struct Alone {
    shared: Arc<Shared>,
    /// `None` when the replica has stopped, or is about to.
    turn: Mutex<Option<Turn>>,
}

struct Turn {
    runner: Runner,
    /// What ended the last turn: there is no next one.
    fault: Option<Fault>,
}

impl Turn {
    /// Does what there is to do.
    fn take(&mut self) {
        let runner = &mut self.runner;
        let result = catch_unwind(AssertUnwindSafe(|| runner.take_in().and_then(|()| runner.turn())));
        self.fault = result.unwrap_or_else(|_| Err(super::broken_invariant())).err();
    }

    /// Whether it was the last one.
    fn is_last(&self) -> bool {
        self.fault.is_some() || self.runner.is_done()
    }
}

impl Alone {
    pub(super) fn new(shared: Arc<Shared>, runner: Runner) -> Arc<Alone> {
        Arc::new(Alone { shared, turn: Mutex::new(Some(Turn { runner, fault: None })) })
    }

    /// What the replica's thread does.
    pub(super) fn run(&self, background_thread: JoinHandle<Result<(), Fault>>) -> Result<(), Fault> {
        self.shared.sleeps_in(std::thread::current());
        while let Some(patience) = self.take_turn() {
            if !patience.is_zero() {
                std::thread::park_timeout(patience);
            }
        }
        let Some(Turn { mut runner, fault }) = self.turn.lock().take() else { unreachable!("it is taken out once") };
        let result = fault.map_or_else(|| runner.leave_last_checkpoint(), Err);
        runner.end(result, background_thread)
    }

    /// Takes a turn; answers how long nothing has to be done, or with nothing after the last one.
    fn take_turn(&self) -> Option<Duration> {
        let mut turn = self.turn.lock();
        let turn = turn.as_mut().filter(|turn| !turn.is_last())?;
        turn.take();
        (!turn.is_last()).then(|| turn.runner.patience())
    }

    /// Takes a turn, if nobody else is at work and there are no old commands; else the replica's thread does.
    pub(super) fn help(&self) {
        if self.shared.is_current.load(Ordering::Acquire)
            && let Some(mut turn) = self.turn.try_lock()
            && let Some(turn) = turn.as_mut().filter(|turn| !turn.is_last())
        {
            turn.take();
            // That thread knows how long it may sleep where nothing is under way.
            if !turn.is_last() && turn.runner.is_idle() && !turn.runner.patience().is_zero() {
                return;
            }
        }
        self.shared.wake_up();
    }
}
