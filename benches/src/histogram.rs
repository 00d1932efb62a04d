//! Latencies in a histogram of fixed size, precise to 0.1 %.

use hdrhistogram::Histogram;
use std::time::Duration;

/// Longer latencies are clamped to this.
const MAX_LATENCY: Duration = Duration::from_secs(600);

/// Latencies of many requests.
#[derive(Debug, Clone)]
pub struct Latencies {
    nanoseconds: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        Self::new()
    }
}

impl Latencies {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        let nanoseconds = Histogram::new_with_bounds(1, MAX_LATENCY.as_nanos() as u64, 3);
        Self { nanoseconds: nanoseconds.expect("1 < MAX_LATENCY and 3 digits are valid bounds") }
    }

    /// Adds `count` requests that took `latency`.
    pub fn record(&mut self, latency: Duration, count: u64) {
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.nanoseconds.saturating_record_n(nanoseconds.max(1), count);
    }

    /// Returns the number of recorded requests.
    pub fn count(&self) -> u64 {
        self.nanoseconds.len()
    }

    /// Returns the latency at `quantile`, from 0 to 1.
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.nanoseconds.value_at_quantile(quantile))
    }

    /// Returns the maximum latency, to the histogram's precision.
    pub fn max(&self) -> Duration {
        Duration::from_nanos(self.nanoseconds.max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_precise() {
        let mut latencies = Latencies::new();
        (1..=100).for_each(|ms| latencies.record(Duration::from_millis(ms), 1));
        assert_eq!(latencies.count(), 100);
        assert!((latencies.quantile(0.5).as_secs_f64() / 0.050 - 1.0).abs() < 0.002);
        assert!((latencies.max().as_secs_f64() / 0.100 - 1.0).abs() < 0.002);
    }

    #[test]
    fn extremes_saturate() {
        let mut latencies = Latencies::new();
        latencies.record(Duration::ZERO, 1);
        latencies.record(Duration::from_secs(10_000), 1);
        assert_eq!(latencies.count(), 2);
        assert!(latencies.max() >= MAX_LATENCY);
    }
}
