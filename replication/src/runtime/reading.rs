//! Support for local reads, which bypass the replicated log: the read time, and snapshots for multi-key reads.

use super::{Job, Replica};
use skink_engine::engine::PinnedCut;
use skink_engine::evaluate::ReadTime;
use skink_engine::position::Instance;
use std::sync::atomic::Ordering;

impl Replica {
    /// Returns the time for a read, which is never before that of an executed command. Call this before reading the
    /// state.
    pub fn read_time(&self) -> ReadTime {
        let settled_ms = self.shared.settled_ms.load(Ordering::Acquire);
        let clock = self.shared.engine.environment().clock.now_ms();
        ReadTime { now_ms: clock.max(settled_ms).max(self.order_time_ms()), settled_ms }
    }

    /// Returns the ordered time in milliseconds since 1970. It is at least the time of the last batch answered here.
    pub fn order_time_ms(&self) -> u64 {
        self.shared.time_ms.load(Ordering::Acquire)
    }

    /// Returns whether a read sent through the replicated log would block on disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.shared.lacks_disk_space.load(Ordering::Relaxed) || self.admit(true).is_err()
    }

    /// Pins a snapshot between two batches, at the ordered time. `reply` is not called if the replica stops first.
    pub fn pin(&self, reply: impl FnOnce(PinnedCut) + Send + 'static) {
        let _ = self.shared.push(Job::Pin(Box::new(reply)));
    }

    /// Pins a snapshot of the current state. Call this only from a read barrier's callback, during which nothing
    /// executes.
    pub fn pin_here(&self) -> PinnedCut {
        let instance = Instance::new(self.shared.statistics.instance.load(Ordering::Relaxed)).unwrap_or(Instance::ZERO);
        self.shared.engine.pin(instance, self.read_time().settled_ms)
    }
}
