//! The *lull*: the time in which a standalone server has nothing to do, and its threads wake less often.
//!
//! The event loop begins a lull, and ends it with the next write or job. A member of a cluster has none, because its
//! peers expect heartbeats and reports.

use parking_lot::{Condvar, Mutex};
use std::time::Duration;

/// A lull begins after this time without a write, a job or an alarm.
pub(super) const DELAY: Duration = Duration::from_millis(200);
/// The longest that a thread sleeps in a lull. Other users of the disk, and the clock, change things unnoticed.
pub(super) const STEP: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Lull {
    is_on: Mutex<bool>,
    ended: Condvar,
}

impl Lull {
    pub(super) fn is_on(&self) -> bool {
        *self.is_on.lock()
    }

    pub(super) fn set(&self, is_on: bool) {
        *self.is_on.lock() = is_on;
        if !is_on {
            self.ended.notify_all();
        }
    }

    /// Sleeps for `time` or until the lull ends, but at most for [`STEP`]. Returns whether the lull goes on.
    pub(super) fn sleep(&self, time: Duration) -> bool {
        let mut is_on = self.is_on.lock();
        self.ended.wait_while_for(&mut is_on, |is_on| *is_on, time.min(STEP));
        *is_on
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Lull};

    #[test]
    fn sleep_tells_whether_the_lull_goes_on() {
        let lull = Lull::default();
        assert!(!lull.sleep(Duration::MAX));
        lull.set(true);
        assert!(lull.sleep(Duration::from_millis(1)));
        std::thread::scope(|scope| {
            scope.spawn(|| while lull.sleep(Duration::MAX) {});
            lull.set(false);
        });
        assert!(!lull.is_on());
    }
}
