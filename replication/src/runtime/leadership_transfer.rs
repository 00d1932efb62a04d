//! The first step of a graceful shutdown, as other threads see it: the replica hands over its leadership while it still
//! serves requests.

use crate::constants::timeouts::LEADERSHIP_TRANSFER_TIMEOUT;
use parking_lot::{Condvar, Mutex};
use std::time::Instant;

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    NotRequested,
    Until(Instant),
    Finished,
}

/// The progress of the leadership transfer.
#[derive(Default)]
pub(super) struct LeadershipTransfer {
    state: Mutex<State>,
    changed: Condvar,
}

impl LeadershipTransfer {
    pub(super) fn begin(&self) {
        let mut state = self.state.lock();
        if *state == State::NotRequested {
            *state = State::Until(Instant::now() + LEADERSHIP_TRANSFER_TIMEOUT);
            self.changed.notify_all();
        }
    }

    /// Records that there is nothing more to wait for, which is also true once the replica has stopped.
    pub(super) fn finish(&self) {
        *self.state.lock() = State::Finished;
        self.changed.notify_all();
    }

    pub(super) fn has_begun(&self) -> bool {
        *self.state.lock() != State::NotRequested
    }

    /// Blocks until the leadership transfer has finished or timed out. The waiter keeps the time, because the replica
    /// thread may be blocked on its disk.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| *state == State::NotRequested);
        if let State::Until(deadline) = *state {
            self.changed.wait_while_until(&mut state, |state| *state != State::Finished, deadline);
        }
    }
}
