//! Lets more batches overlap when the other replicas are far away, or the disks are slow.
//!
//! A proxy has few slots for batches in flight, so that requests under load form large batches. If a *round trip* to
//! the replica is long, a request would wait for a slot for much of it while the replicas are idle. Additional batches
//! are therefore spread evenly over the round trip. It is estimated by the lowest recent latency, so that a queue or a
//! stall does not add batches.

use std::time::{Duration, Instant};

/// Maximum additional batches in flight. A request waits for about this fraction of a round trip at most.
const MAX_BATCHES: u32 = 32;
/// Minimum time between an additional batch and the previous batch. A shorter round trip allows none.
const MIN_INTERVAL: Duration = Duration::from_micros(400);
/// Age at which the lowest latency is replaced, because the leader or the network may have changed.
const MAX_AGE: Duration = Duration::from_secs(10);

/// The timing of one proxy's read batches or write batches.
#[derive(Debug, Default)]
pub(super) struct Overlap {
    /// The lowest recent latency, and when it was measured.
    round_trip: Option<(Duration, Instant)>,
    last_sent: Option<Instant>,
}

impl Overlap {
    /// Records that a batch was sent.
    pub(super) fn sent(&mut self, now: Instant) {
        self.last_sent = Some(now);
    }

    /// Records that a batch succeeded. A refusal says nothing about the network.
    pub(super) fn answered(&mut self, sent: Instant, now: Instant) {
        if self.round_trip.is_none_or(|(lowest, measured)| now - sent <= lowest || now - measured > MAX_AGE) {
            self.round_trip = Some((now - sent, now));
        }
    }

    /// Returns when a batch may be sent although `in_flight` batches occupy all `slots`, or `None` if it must wait for
    /// an answer.
    pub(super) fn due(&self, in_flight: usize, slots: usize) -> Option<Instant> {
        let (round_trip, _) = self.round_trip?;
        let interval = (round_trip / MAX_BATCHES).max(MIN_INTERVAL);
        let additional = (round_trip.as_nanos() / interval.as_nanos()) as usize;
        (in_flight < slots + additional).then_some(self.last_sent? + interval)
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, MAX_AGE, MAX_BATCHES, Overlap};
    use std::collections::VecDeque;

    const SLOTS: usize = 4;

    /// Simulates a second in which requests arrive all the time and a batch takes `latency_ms`, after one batch took
    /// `lowest_ms`. Returns the longest wait for a batch, in percent of that latency, and the most batches in flight.
    fn simulate(lowest_ms: u64, latency_ms: u64) -> (u128, usize) {
        let (start, latency) = (Instant::now(), Duration::from_millis(latency_ms));
        let (mut overlap, mut in_flight) = (Overlap::default(), VecDeque::new());
        overlap.answered(start, start + Duration::from_millis(lowest_ms));
        let (mut wait, mut most) = (Duration::ZERO, 0);
        for now in (0..10_000).map(|step| start + Duration::from_micros(100 * step)) {
            if let Some(sent) = in_flight.pop_front_if(|sent| *sent + latency <= now) {
                overlap.answered(sent, now);
            }
            if in_flight.len() < SLOTS || overlap.due(in_flight.len(), SLOTS).is_some_and(|due| due <= now) {
                wait = wait.max(now - overlap.last_sent.unwrap_or(now));
                overlap.sent(now);
                in_flight.push_back(now);
                most = most.max(in_flight.len());
            }
        }
        (100 * wait.as_micros() / latency.as_micros(), most)
    }

    #[test]
    fn request_waits_for_a_fraction_of_a_round_trip() {
        assert_eq!([10, 40, 160].map(|round_trip| simulate(round_trip, round_trip).0), [4, 3, 3]);
    }

    #[test]
    fn queueing_adds_no_batches() {
        assert_eq!(simulate(0, 40), (99, SLOTS));
        assert_eq!(simulate(160, 900).1, SLOTS + MAX_BATCHES as usize);
    }

    #[test]
    fn estimate_follows_a_slower_network() {
        let (start, mut overlap) = (Instant::now(), Overlap::default());
        overlap.sent(start);
        overlap.answered(start, start);
        assert_eq!(overlap.due(SLOTS, SLOTS), None);
        overlap.answered(start + MAX_AGE, start + MAX_AGE + Duration::from_millis(40));
        assert!(overlap.due(SLOTS, SLOTS).is_some());
    }
}
