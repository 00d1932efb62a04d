//! The round-trip time of a link, and how much data to request ahead on it.
//!
//! The window is twice what arrived in the last round trip. It therefore doubles in every round trip until the link,
//! the donor's throttle or this replica is the bottleneck, and then queues about one round trip of data.

use std::collections::VecDeque;
use std::time::Duration;

/// A shorter round trip is mostly processing time, and the smallest windows cover it.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(2);
/// Elections fail on a slower link, so a longer sample comes from a stall.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);
/// Limits of the window, in bytes. The upper one is a quarter of a connection's send queue.
const MIN_WINDOW: usize = 512 << 10;
const MAX_WINDOW: usize = 16 << 20;

/// Measurements of one session. Times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// The shortest sample, which includes the least queueing.
    shortest: Option<Duration>,
    /// The time and size of the responses in the round trip before the last one arrived, and their total size.
    responses: VecDeque<(Duration, usize)>,
    bytes: usize,
}

impl Link {
    pub(crate) fn on_round_trip(&mut self, sample: Duration) {
        self.shortest = Some(self.shortest.unwrap_or(MAX_ROUND_TRIP).min(sample));
    }

    /// Returns the round-trip time, or zero if it is unknown or negligible.
    pub(crate) fn round_trip(&self) -> Duration {
        self.shortest.filter(|shortest| *shortest >= MIN_ROUND_TRIP).unwrap_or_default()
    }

    /// Records that `bytes` requested bytes have arrived.
    pub(crate) fn on_response(&mut self, bytes: usize, now: Duration) {
        self.responses.push_back((now, bytes));
        self.bytes += bytes;
        let round_trip = self.round_trip();
        while let Some((_, bytes)) = self.responses.pop_front_if(|(at, _)| *at + round_trip <= now) {
            self.bytes -= bytes;
        }
    }

    /// Returns how many bytes to keep in flight because of the link's delay.
    pub(crate) fn window(&self) -> usize {
        if self.round_trip().is_zero() { 0 } else { (2 * self.bytes).clamp(MIN_WINDOW, MAX_WINDOW) }
    }

    /// Returns how many responses like the recent ones fit in the window; none before the first has arrived.
    pub(crate) fn responses_in_window(&self) -> usize {
        (self.window() * self.responses.len()).checked_div(self.bytes).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Link, MAX_WINDOW, MIN_WINDOW};

    /// Returns the window in bytes and in responses, after one response of `len` bytes has arrived every millisecond.
    fn window(round_trip_ms: u64, len: usize) -> (usize, usize) {
        let mut link = Link::default();
        [900, round_trip_ms, 70].into_iter().for_each(|ms| link.on_round_trip(Duration::from_millis(ms)));
        (0..1000).for_each(|ms| link.on_response(len, Duration::from_millis(ms)));
        (link.window(), link.responses_in_window())
    }

    #[test]
    fn window_is_twice_the_bandwidth_delay_product_within_limits() {
        assert_eq!(window(50, 100_000), (10_000_000, 100));
        assert_eq!(window(1, 100_000), (0, 0));
        assert_eq!(window(50, 1 << 10), (MIN_WINDOW, 512));
        assert_eq!(window(50, 2 * MAX_WINDOW), (MAX_WINDOW, 0));
    }
}
