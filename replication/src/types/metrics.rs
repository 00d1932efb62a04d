//! Counters and latency histograms that one thread at a time writes and any thread reads.
//!
//! With a single writer, an update is a plain load and store. The types of the Prometheus client take a lock or use
//! read-modify-write instructions, which is too costly for every request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Inclusive upper bounds of the histogram buckets, in microseconds.
const BOUNDS_US: [u64; 19] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// A monotonic counter. Concurrent writers would lose updates.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increases the counter.
    #[inline]
    pub fn add(&self, amount: u64) {
        self.0.store(self.get().saturating_add(amount), Ordering::Relaxed);
    }

    /// Returns the current value.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A latency histogram, with buckets from 10 µs to 10 s. Concurrent writers would lose updates.
#[derive(Debug, Default)]
pub struct Histogram {
    /// The last bucket is unbounded.
    buckets: [Counter; BOUNDS_US.len() + 1],
    /// Not in nanoseconds: with thousands of requests in flight, that sum would overflow within days.
    sum_us: Counter,
}

impl Histogram {
    /// Records `count` observations of `duration`.
    #[inline]
    pub fn record(&self, duration: Duration, count: u64) {
        let us = rounded_micros(duration);
        // Most durations are short, so this beats a binary search.
        self.buckets[BOUNDS_US.iter().take_while(|end| **end < us).count()].add(count);
        self.sum_us.add(us.saturating_mul(count));
    }

    /// Returns a new histogram with the observations of all `parts`.
    pub fn merged<'a>(parts: impl IntoIterator<Item = &'a Histogram>) -> Histogram {
        let all = Histogram::default();
        for part in parts {
            all.buckets.iter().zip(&part.buckets).for_each(|(sum, bucket)| sum.add(bucket.get()));
            all.sum_us.add(part.sum_us.get());
        }
        all
    }

    /// Returns each bucket's upper bound in seconds (infinite for the last) and its non-cumulative count.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS_US.into_iter().map(|us| us as f64 / 1e6).chain([f64::INFINITY]);
        bounds.zip(self.buckets.iter().map(Counter::get)).collect()
    }

    /// Returns the sum of all observations.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_us.get())
    }
}

/// Returns the nearest number of microseconds. Truncation would count most local reads as taking no time.
#[inline]
pub fn rounded_micros(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(u64::from((duration.subsec_nanos() + 500) / 1000))
}

/// Adds up the time that other threads spend on one request. Clones share the total.
#[derive(Debug, Clone, Default)]
pub struct Stopwatch {
    total_us: Arc<AtomicU64>,
}

/// A running [`Stopwatch`].
pub struct Lap<'a> {
    stopwatch: &'a Stopwatch,
    began: Instant,
}

impl Drop for Lap<'_> {
    fn drop(&mut self) {
        self.stopwatch.add(self.began.elapsed());
    }
}

impl Stopwatch {
    /// Counts the time until the result is dropped.
    #[must_use]
    pub fn start(&self) -> Lap<'_> {
        Lap { stopwatch: self, began: Instant::now() }
    }

    /// Adds a time that the caller has measured.
    #[inline]
    pub fn add(&self, time: Duration) {
        if let us @ 1.. = rounded_micros(time) {
            self.total_us.fetch_add(us, Ordering::Relaxed);
        }
    }

    /// Returns it with a total of zero, unless a clone of it still exists. That saves an allocation.
    #[inline]
    pub fn recycle(self) -> Option<Stopwatch> {
        (Arc::strong_count(&self.total_us) == 1).then(|| {
            self.total_us.store(0, Ordering::Relaxed);
            self
        })
    }

    /// Returns the total.
    pub fn elapsed(&self) -> Duration {
        Duration::from_micros(self.total_us.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Histogram};

    #[test]
    fn histogram_bounds_are_inclusive_and_parts_add_up() {
        let parts = [Histogram::default(), Histogram::default()];
        parts[0].record(Duration::from_micros(100), 3);
        parts[1].record(Duration::from_micros(100), 1);
        parts[1].record(Duration::from_micros(101), 1);
        parts[1].record(Duration::from_secs(60), 2);
        let all = Histogram::merged(&parts);
        let used: Vec<_> = all.buckets().into_iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(used, [(0.0001, 4), (0.00025, 1), (f64::INFINITY, 2)]);
        assert_eq!(all.sum(), Duration::from_micros(120_000_501));
    }
}
