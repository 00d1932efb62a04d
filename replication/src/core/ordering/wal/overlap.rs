//! When a WAL write may start while others are in flight.
//!
//! A batch that has just missed a write would otherwise wait for two syncs. So writes overlap, spread evenly over the
//! time that one takes. That helps only if the disk works on them at the same time. One that queues them, for example
//! at its limit on operations per second, makes each slower, and the *depth*, or the number in flight, is then reduced.
//!
//! This module affects only timing, not correctness.

use skink_engine::wal::MAX_WRITES_IN_FLIGHT;
use std::time::Duration;

/// The least time from the start of one write to that of an overlapping one. Cloud volumes allow about 3,000 operations
/// a second, which background work shares.
const MIN_INTERVAL: Duration = Duration::from_micros(500);
/// The same at a leader, each of whose writes also costs messages and writes at its followers.
const MIN_LEADER_INTERVAL: Duration = Duration::from_micros(750);
/// The number of writes after which the depth is reviewed. The first of them starts alone, as a reference.
const PERIOD: u32 = 128;
/// The periods without delayed writes after which a greater depth is tried.
const CALM_PERIODS: u32 = 8;

/// The recent timing of a WAL's writes.
#[derive(Debug)]
pub(super) struct Overlap {
    /// When the last write started, on the monotonic clock.
    last_start: Duration,
    /// The usual time of a write that starts alone.
    usual: Option<Duration>,
    depth: usize,
    period: Period,
    calm_periods: u32,
}

#[derive(Debug, Default)]
struct Period {
    started: u32,
    /// The completed writes that overlapped others, and those of them that took half as long again as is usual.
    overlapping: u32,
    delayed: u32,
}

impl Default for Overlap {
    fn default() -> Overlap {
        let (depth, period) = (MAX_WRITES_IN_FLIGHT, Period::default());
        Overlap { last_start: Duration::ZERO, usual: None, depth, period, calm_periods: 0 }
    }
}

impl Overlap {
    /// Returns when another write may join those `in_flight`, or `None` if it must wait for one of them.
    pub(super) fn next_start(&self, in_flight: usize, has_followers: bool) -> Option<Duration> {
        let min_interval = if has_followers { MIN_LEADER_INTERVAL } else { MIN_INTERVAL };
        let interval = (self.usual? / self.depth as u32).max(min_interval);
        (in_flight < self.depth && self.period.started > 0).then(|| self.last_start + interval)
    }

    /// Records that a write starts.
    pub(super) fn on_start(&mut self, now: Duration) {
        self.last_start = now;
        self.period.started += 1;
        if self.period.started < PERIOD {
            return;
        }
        let Period { overlapping, delayed, .. } = std::mem::take(&mut self.period);
        self.calm_periods += 1;
        if 2 * delayed > overlapping && overlapping > PERIOD / 8 {
            (self.depth, self.calm_periods) = ((self.depth - 1).max(1), 0);
        } else if self.calm_periods == CALM_PERIODS {
            (self.depth, self.calm_periods) = ((self.depth + 1).min(MAX_WRITES_IN_FLIGHT), 0);
        }
    }

    /// Records how long a write has taken, and whether it started while another was in flight.
    pub(super) fn on_completion(&mut self, duration: Duration, overlaps: bool) {
        let usual = self.usual.unwrap_or(duration);
        if overlaps {
            self.period.overlapping += 1;
            self.period.delayed += u32::from(duration > usual + usual / 2);
        } else {
            // One stall says little about the next write.
            self.usual = Some((3 * usual + duration.min(3 * usual + MIN_INTERVAL)) / 4);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Overlap};
    use std::collections::VecDeque;

    /// Simulates ten seconds in which a write is always due. The disk takes `latency_us` for each, and begins one at
    /// most every `gap_us`. Returns the writes per second, and the mean microseconds that a batch waits for its write
    /// to start and complete.
    fn simulate(latency_us: u64, gap_us: u64) -> (u64, u64) {
        let (mut overlap, mut in_flight) = (Overlap::default(), VecDeque::new());
        let (mut writes, mut last_start, mut disk_free, mut total_wait) = (0, 0, 0, 0);
        for now in (0..10_000_000).step_by(10) {
            if let Some((start, end, overlaps)) = in_flight.pop_front_if(|(_, end, _)| *end <= now) {
                overlap.on_completion(Duration::from_micros(end - start), overlaps);
            }
            let time = Duration::from_micros(now);
            if in_flight.is_empty() || overlap.next_start(in_flight.len(), false).is_some_and(|start| start <= time) {
                let (begins, arrivals) = (now.max(disk_free), now - last_start);
                overlap.on_start(time);
                in_flight.push_back((now, begins + latency_us, !in_flight.is_empty()));
                total_wait += arrivals * (arrivals / 2 + begins + latency_us - now);
                (writes, last_start, disk_free) = (writes + 1, now, begins + gap_us);
            }
        }
        (writes / 10, total_wait / last_start)
    }

    #[test]
    fn batch_waits_for_little_more_than_one_write() {
        for latency_us in [1000, 2000, 3000, 10_000] {
            let (rate, wait_us) = simulate(latency_us, 0);
            assert!(rate <= 2000 && wait_us * 100 <= latency_us * 126, "{latency_us}: {rate}, {wait_us}");
        }
    }

    #[test]
    fn disk_that_queues_its_writes_gets_one_at_a_time() {
        // Without overlap, the mean is 1.5 writes. With four in flight, it would be 4.5. The first periods and the
        // occasional trial of a greater depth add about a quarter of a write.
        let (_, wait_us) = simulate(2000, 2000);
        assert!(wait_us < 3600, "{wait_us}");
    }

    #[test]
    fn stall_does_not_hold_back_later_writes() {
        let (mut overlap, ms) = (Overlap::default(), Duration::from_millis);
        overlap.on_completion(ms(2), false);
        overlap.on_completion(ms(5000), false);
        overlap.on_start(ms(6000));
        assert!(overlap.next_start(1, false).is_some_and(|start| start < ms(6001)));
    }
}
