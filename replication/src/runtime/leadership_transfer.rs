//! The first step of a graceful shutdown, as other threads see it: the replica hands over its leadership while it still
//! serves requests.

use crate::constants::timeouts::LEADERSHIP_TRANSFER_TIMEOUT;
use parking_lot::{Condvar, Mutex};

#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    #[default]
    NotRequested,
    Requested,
    Running,
    Finished,
}

/// The progress of the leadership transfer.
#[derive(Default)]
pub(super) struct LeadershipTransfer {
    state: Mutex<State>,
    changed: Condvar,
}

impl LeadershipTransfer {
    pub(super) fn request(&self) {
        let mut state = self.state.lock();
        *state = State::Requested.max(*state);
        self.changed.notify_all();
    }

    pub(super) fn wait_for_request(&self) {
        self.changed.wait_while(&mut self.state.lock(), |state| *state == State::NotRequested);
    }

    /// Records that there is nothing more to wait for, which is also true once the replica has stopped.
    pub(super) fn finish(&self) {
        *self.state.lock() = State::Finished;
        self.changed.notify_all();
    }

    pub(super) fn has_begun(&self) -> bool {
        *self.state.lock() >= State::Running
    }

    /// Blocks until the leadership transfer has finished or timed out. The waiter keeps the time, because the replica
    /// thread may be blocked on its disk.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        *state = State::Running.max(*state);
        self.changed.wait_while_for(&mut state, |state| *state != State::Finished, LEADERSHIP_TRANSFER_TIMEOUT);
    }
}
