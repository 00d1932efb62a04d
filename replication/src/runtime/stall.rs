//! Stall detection for the replica thread. The thread writes the WAL itself, so an unresponsive disk blocks it and it
//! cannot fail its own requests. The threads that serve clients check for a stall here.
//!
//! They also read the request clock here: the monotonic time without the waits for long scripts and commands.

use parking_lot::Mutex;
use skink_engine::env::Clock;
use std::time::Duration;

/// The last sign of life of the replica thread; `None` before its first turn.
#[derive(Default)]
pub(super) struct Pulse(Mutex<Option<Beat>>);

#[derive(Clone, Copy)]
struct Beat {
    at: Duration,
    request_time: Duration,
    pause: Duration,
}

impl Beat {
    fn request_time_at(self, now: Duration) -> Duration {
        self.request_time + now.saturating_sub(self.at).saturating_sub(self.pause)
    }
}

impl Pulse {
    /// Records that the thread is working. The request clock stands still until the next beat, for at most `pause`.
    pub(super) fn beat(&self, clock: &impl Clock, pause: Duration) {
        let at = clock.elapsed();
        let mut last = self.0.lock();
        let request_time = last.map_or(Duration::ZERO, |beat| beat.request_time_at(at));
        *last = Some(Beat { at, request_time, pause });
    }

    /// Returns the time since the last beat, or zero before the first.
    pub(super) fn age(&self, clock: &impl Clock) -> Duration {
        let now = clock.elapsed();
        self.0.lock().map_or(Duration::ZERO, |beat| now.saturating_sub(beat.at))
    }

    pub(super) fn request_time(&self, clock: &impl Clock) -> Duration {
        let now = clock.elapsed();
        self.0.lock().map_or(Duration::ZERO, |beat| beat.request_time_at(now))
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Pulse};
    use skink_engine::env::sim::SimClock;

    #[test]
    fn request_time_omits_pauses_but_not_a_stall_during_one() {
        let (pulse, clock) = (Pulse::default(), SimClock::default());
        for (pause_ms, gap_ms, expected_ms) in [(0, 10, 10), (500, 400, 10), (0, 10, 20), (500, 2500, 2020)] {
            pulse.beat(&clock, Duration::from_millis(pause_ms));
            clock.advance(gap_ms);
            assert_eq!(pulse.request_time(&clock).as_millis(), expected_ms);
        }
    }
}
