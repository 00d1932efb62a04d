//! What reads beside the order need of a replica: a time, and for many keys a state that stays.

use super::{Job, Replica};
use skink_engine::engine::PinnedCut;
use skink_engine::evaluate::ReadTime;
use skink_engine::position::Instance;
use std::sync::atomic::Ordering;

impl Replica {
    /// The time for reads: not before that of any executed command. Take it before the state is looked at.
    pub fn read_time(&self) -> ReadTime {
        let settled_ms = self.shared.settled_ms.load(Ordering::Acquire);
        let clock = self.shared.engine.environment().clock.now_ms();
        ReadTime { now_ms: clock.max(settled_ms).max(self.order_time_ms()), settled_ms }
    }

    /// The time of the last batch that was answered here, or a later one of the order, in milliseconds since 1970.
    pub fn order_time_ms(&self) -> u64 {
        self.shared.time_ms.load(Ordering::Acquire)
    }

    /// Whether a read that went through the order would wait for room on the disk.
    pub fn lacks_room(&self) -> bool {
        self.shared.lacks_room.load(Ordering::Relaxed) || self.admit(true).is_err()
    }

    /// Pins the state between two batches, as of the order's time; `reply` is not called if the replica stops before.
    pub fn pin(&self, reply: impl FnOnce(PinnedCut) + Send + 'static) {
        let _ = self.shared.push(Job::Pin(Box::new(reply)));
    }

    /// Pins the present state, from within what is told of a question: nothing is executed meanwhile.
    pub fn pin_here(&self) -> PinnedCut {
        let instance = Instance::new(self.shared.statistics.instance.load(Ordering::Relaxed)).unwrap_or(Instance::ZERO);
        self.shared.engine.pin(instance, self.read_time().settled_ms)
    }
}
