//! Stall detection. An unresponsive disk holds up the WAL's writes, and may block the replica thread too, which then
//! cannot fail its own requests. The threads that serve clients check for a stall here.
//!
//! They also read the request clock here: the monotonic time without the waits for long scripts and commands.

use super::Replica;
use parking_lot::Mutex;
use skink_engine::env::Clock;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The last sign of life of the replica thread; `None` before its first turn.
#[derive(Default)]
pub(super) struct Pulse(Mutex<Option<Beat>>);

/// A sign of life at the monotonic time `at`, when the request clock showed `request_time`. That clock then stands
/// still for `pause`. A WAL write had been overdue for `write_stall` by then.
#[derive(Clone, Copy)]
struct Beat {
    at: Duration,
    request_time: Duration,
    pause: Duration,
    write_stall: Duration,
}

impl Beat {
    fn request_time_at(self, now: Duration) -> Duration {
        self.request_time + now.saturating_sub(self.at).saturating_sub(self.pause)
    }
}

impl Pulse {
    /// Records that the thread is working. The request clock stands still until the next beat, for at most `pause`.
    pub(super) fn beat(&self, clock: &impl Clock, pause: Duration, write_stall: Duration) {
        let at = clock.elapsed();
        let mut last = self.0.lock();
        let request_time = last.map_or(Duration::ZERO, |beat| beat.request_time_at(at));
        *last = Some(Beat { at, request_time, pause, write_stall });
    }

    /// Returns the time since the thread and the WAL were last seen to make progress, or zero before the first beat.
    pub(super) fn age(&self, clock: &impl Clock) -> Duration {
        let now = clock.elapsed();
        self.0.lock().map_or(Duration::ZERO, |beat| now.saturating_sub(beat.at) + beat.write_stall)
    }

    pub(super) fn request_time(&self, clock: &impl Clock) -> Duration {
        let now = clock.elapsed();
        self.0.lock().map_or(Duration::ZERO, |beat| beat.request_time_at(now))
    }
}

impl Replica {
    /// Returns the time since a cluster member's event loop or WAL last made progress. This is short unless the disk
    /// is unresponsive or the process was paused.
    pub fn stalled_for(&self) -> Duration {
        if self.is_clustered() { self.shared.pulse.age(&*self.shared.clock) } else { Duration::ZERO }
    }

    /// Returns whether the leader runs a long script. A write that is submitted now waits for it, and cannot be
    /// withdrawn.
    #[inline]
    pub fn awaits_long_script(&self) -> bool {
        self.shared.awaits_long_script.load(Ordering::Relaxed) && self.keeps_clients_waiting().is_none()
    }

    /// Returns the duration of the current stall if it exceeds the request timeout.
    pub fn keeps_clients_waiting(&self) -> Option<Duration> {
        let timeout = self.request_timeout()?;
        Some(self.stalled_for()).filter(|duration| *duration > timeout)
    }

    /// Returns the request timeout; `None` on a standalone server, whose clients wait indefinitely.
    pub fn request_timeout(&self) -> Option<Duration> {
        Some(self.shared.options.cluster.as_ref()?.request_timeout)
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
            pulse.beat(&clock, Duration::from_millis(pause_ms), Duration::ZERO);
            clock.advance(gap_ms);
            assert_eq!(pulse.request_time(&clock).as_millis(), expected_ms);
        }
    }
}
