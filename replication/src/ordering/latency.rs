//! Estimates client latency, the input of the recovery throttle (R4).
//!
//! Clients of other replicas also wait for this replica's disk and thread. Their latency is estimated as the time from
//! accepting an entry here until it is decided.

use skink_engine::env::Clock;
use skink_engine::position::Instance;
use std::time::Duration;

/// A moving average over the last few ticks.
#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// The sum and count of the samples since the last tick.
    ended: (Duration, u32),
    average: Option<Duration>,
}

impl Latency {
    /// Records one sample.
    pub(crate) fn note(&mut self, wait: Duration) {
        self.ended = (self.ended.0 + wait, self.ended.1 + 1);
    }

    /// Ends a tick and returns the average, or `None` if no request was waiting during the tick.
    pub(crate) fn tick(&mut self, is_any_waiting: bool) -> Option<Duration> {
        let (sum, count) = std::mem::take(&mut self.ended);
        if count > 0 {
            let latest = sum / count;
            self.average = Some(self.average.map_or(latest, |average| (average * 3 + latest) / 4));
        } else if !is_any_waiting {
            self.average = None;
        }
        self.average
    }
}

/// The commit latency of Paxos log entries from any replica, sampled one entry at a time.
#[derive(Debug, Default)]
pub(crate) struct OrderLatency {
    /// The sampled entry and when it was accepted, according to [`Clock::elapsed`].
    watched: Option<(Instance, Duration)>,
    /// The last accepted instance at the previous call.
    accepted: Instance,
    latency: Latency,
}

impl OrderLatency {
    /// Records the last accepted instance, before a cycle's WAL write.
    pub(crate) fn accepted(&mut self, accepted: Instance, clock: &dyn Clock) {
        // A new leader may have truncated the sampled entry.
        self.watched.take_if(|(watched, _)| *watched > accepted);
        if std::mem::replace(&mut self.accepted, accepted) < accepted && self.watched.is_none() {
            self.watched = Some((accepted, clock.elapsed()));
        }
    }

    /// Records the last decided instance, after the write.
    pub(crate) fn decided(&mut self, decided: Instance, clock: &dyn Clock) {
        if let Some((_, since)) = self.watched.take_if(|(watched, _)| *watched <= decided) {
            self.latency.note(clock.elapsed().saturating_sub(since));
        }
    }

    /// See [`Latency::tick`].
    pub(crate) fn tick(&mut self) -> Option<Duration> {
        self.latency.tick(self.watched.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instance, OrderLatency};
    use skink_engine::env::sim::environment;

    #[test]
    fn samples_entry_until_decided_or_truncated() {
        let (mut order, clock) = (OrderLatency::default(), environment(1, 1 << 20).2);
        let mut cycle = |accepted, decided| {
            order.accepted(Instance::new(accepted).unwrap(), &clock);
            clock.advance(4);
            order.decided(Instance::new(decided).unwrap(), &clock);
            order.tick().as_ref().map(Duration::as_millis)
        };
        assert_eq!([cycle(1, 0), cycle(2, 1), cycle(3, 3), cycle(3, 3)], [None, Some(8), Some(7), None]);
        assert_eq!([cycle(4, 4), cycle(9, 4), cycle(4, 4)], [Some(4), Some(4), None]);
    }
}
