//! Latency and error counts of the commands that the proxies submit.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the histogram buckets, in microseconds.
const BUCKETS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// A latency histogram.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// Non-cumulative count per bucket. The last bucket is unbounded.
    buckets: [AtomicU64; BUCKETS.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Records `count` observations of `duration`.
    pub(crate) fn record(&self, duration: Duration, count: u64) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        if let Some(bucket) = self.buckets.get(BUCKETS.partition_point(|end| *end < us)) {
            bucket.fetch_add(count, Ordering::Relaxed);
        }
        self.sum_us.fetch_add(us.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound in microseconds (`None` for the last) and its non-cumulative count.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bounds = BUCKETS.into_iter().map(Some).chain([None]);
        bounds.zip(self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)))
    }

    pub(crate) fn sum_us(&self) -> u64 {
        self.sum_us.load(Ordering::Relaxed)
    }
}

/// Metrics for commands that go through the replicated log.
#[derive(Debug, Default)]
pub(crate) struct CommandMetrics {
    /// Client latency of executed commands.
    pub(crate) latency: Histogram,
    pub(crate) refused: AtomicU64,
}

impl CommandMetrics {
    /// Counts commands that were answered with a server error. Some of them may still execute.
    pub(crate) fn refuse(&self, count: usize) {
        self.refused.fetch_add(count as u64, Ordering::Relaxed);
    }
}
