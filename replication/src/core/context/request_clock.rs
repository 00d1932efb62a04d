//! The clock of request timeouts. It pauses while a working cluster is busy with a long script or command, so that
//! other clients wait for that instead of failing.
//!
//! A busy member must keep saying so. One that dies or is cut off therefore stops no clock.

use crate::constants::timeouts::BUSY_LEASE_TICKS;

/// Counts the ticks that no busy member explains.
#[derive(Default)]
pub(crate) struct RequestTicks {
    now: u64,
    /// The ticks for which the last report of a busy member still holds.
    lease: u64,
    /// The node's last tick that was not counted.
    last_pause: Option<u64>,
}

impl RequestTicks {
    /// Returns the counted ticks.
    pub(crate) fn now(&self) -> u64 {
        self.now
    }

    /// Records that a member, which may be this one, is busy.
    pub(crate) fn on_busy(&mut self) {
        self.lease = BUSY_LEASE_TICKS;
    }

    pub(crate) fn is_any_busy(&self) -> bool {
        self.lease > 0
    }

    /// Handles the node's tick number `tick`.
    pub(crate) fn tick(&mut self, tick: u64, is_paused: bool) {
        self.lease = self.lease.saturating_sub(1);
        if is_paused {
            self.last_pause = Some(tick);
        } else {
            self.now += 1;
        }
    }

    pub(crate) fn is_paused_at(&self, tick: u64) -> bool {
        self.last_pause == Some(tick)
    }

    /// Returns the node's tick from which to time a request that arrived at `since`, if each pause restarts its
    /// timeout. A write has its turn after one round, but a call may be queued behind any number of them.
    pub(crate) fn restarted(&self, since: u64) -> u64 {
        since.max(self.last_pause.unwrap_or(0))
    }
}
