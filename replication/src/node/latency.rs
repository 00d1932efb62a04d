//! How long clients wait, as far as a replica can tell: what it gives to others goes by that (R4).
//!
//! Clients of other replicas wait for its disk and its thread, too. Of those it sees how long an entry takes from being accepted here to being decided.

use skink_engine::env::Clock;
use skink_engine::position::Instance;
use std::time::Duration;

/// An average over the last ticks.
#[derive(Debug, Default)]
pub(super) struct Latency {
    /// The waits that ended since the last tick together, and how many they are.
    ended: (Duration, u32),
    average: Option<Duration>,
}

impl Latency {
    /// Somebody has waited so long.
    pub(super) fn note(&mut self, wait: Duration) {
        self.ended = (self.ended.0 + wait, self.ended.1 + 1);
    }

    /// A tick is over; `None` where nobody waited in it.
    pub(super) fn tick(&mut self, is_any_waiting: bool) -> Option<Duration> {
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

/// That of the order's entries, whosever they are. One at a time is watched.
#[derive(Debug, Default)]
pub(super) struct OrderLatency {
    /// With the time when it was accepted, by [`Clock::elapsed`].
    watched: Option<(Instance, Duration)>,
    /// The last one that was accepted when that was looked at.
    accepted: Instance,
    latency: Latency,
}

impl OrderLatency {
    /// Before a cycle's log write: the order has entries up to here.
    pub(super) fn accepted(&mut self, accepted: Instance, clock: &dyn Clock) {
        // Another leader may have cut it off.
        self.watched.take_if(|(watched, _)| *watched > accepted);
        if std::mem::replace(&mut self.accepted, accepted) < accepted && self.watched.is_none() {
            self.watched = Some((accepted, clock.elapsed()));
        }
    }

    /// After it: they are decided up to here.
    pub(super) fn decided(&mut self, decided: Instance, clock: &dyn Clock) {
        if let Some((_, since)) = self.watched.take_if(|(watched, _)| *watched <= decided) {
            self.latency.note(clock.elapsed().saturating_sub(since));
        }
    }

    /// See [`Latency::tick`].
    pub(super) fn tick(&mut self) -> Option<Duration> {
        self.latency.tick(self.watched.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instance, OrderLatency};
    use skink_engine::env::sim::environment;

    #[test]
    fn an_entry_is_waited_for_until_it_is_decided_or_cut_off() {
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
