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
        ReadTime { now_ms: clock.max(settled_ms).max(self.shared.time_ms.load(Ordering::Acquire)), settled_ms }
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
