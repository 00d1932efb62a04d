//! Refuses writes that set an expiry while the ordered time is far ahead of the clocks.
//!
//! The ordered time never goes back (E2). While it is ahead it stands still, so a relative expiry would not arrive and
//! an absolute one would delete its key at once. The check runs before a command is ordered; execution never looks at a
//! clock.
//!
//! ```text
//! start, lost quorum, stall --> unconfirmed --a linearizable read barrier passes--> confirmed
//! ```
//!
//! A replica that was away may not know the latest ordered time, so such a write first waits for the barrier while the
//! time is unconfirmed.

use super::Replica;
use crate::core::peers::clocks::OrderedTime;
use crate::types::alarm::{Alarm, Alarms};
use parking_lot::Mutex;
use skink_engine::env::Clock;
use std::sync::atomic::{AtomicBool, Ordering};
use thiserror::Error;

/// The ordered time is far ahead of the clocks of a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the ordered time is {seconds} s ahead of the clock, so writes that set an expiry are refused")]
pub struct ClockAhead {
    seconds: u64,
}

/// What the node last published about the ordered time.
pub(super) struct ExpiryGuard {
    time: Mutex<OrderedTime>,
    is_confirmed: AtomicBool,
}

impl ExpiryGuard {
    pub(super) fn new(time: OrderedTime) -> ExpiryGuard {
        ExpiryGuard { time: Mutex::new(time), is_confirmed: AtomicBool::new(false) }
    }

    pub(super) fn publish(&self, time: OrderedTime) {
        *self.time.lock() = time;
    }

    /// The replica may have missed batches.
    pub(super) fn require_confirmation(&self) {
        self.is_confirmed.store(false, Ordering::Release);
    }

    /// Compares the ordered time with the clocks, and updates the alarm.
    pub(super) fn check(&self, system_ms: u64, alarms: &Alarms) -> Result<(), ClockAhead> {
        let ahead = self.time.lock().excess_ms(system_ms).map(|ms| ClockAhead { seconds: ms / 1000 });
        alarms.update(Alarm::ClockAhead, ahead.map(|ahead| ahead.to_string()));
        ahead.map_or(Ok(()), Err)
    }
}

impl Replica {
    /// Whether [`Replica::admit_expiry`] can be trusted. If not, wait for [`Replica::when_current`] and call
    /// [`Replica::confirm_ordered_time`].
    pub fn is_ordered_time_confirmed(&self) -> bool {
        self.is_current() || self.shared.expiry_guard.is_confirmed.load(Ordering::Acquire)
    }

    /// A linearizable read has passed, so this replica has seen the time of every acknowledged batch.
    pub fn confirm_ordered_time(&self) {
        self.shared.expiry_guard.is_confirmed.store(true, Ordering::Release);
    }

    /// Whether a write that sets an expiry may be ordered now.
    ///
    /// # Errors
    /// The ordered time is far ahead of the clocks.
    pub fn admit_expiry(&self) -> Result<(), ClockAhead> {
        self.shared.expiry_guard.check(self.shared.clock.system_ms(), &self.shared.alarms)
    }
}
