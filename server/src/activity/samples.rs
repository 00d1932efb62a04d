//! Statistics that come from periodic samples: current rates, and the peak of memory.

use super::counters::Counters;
use std::time::Instant;

/// How fast a counter grew between its last two samples.
#[derive(Default, Clone, Copy)]
pub(crate) struct Rate {
    total: u64,
    pub(crate) per_second: f64,
}

impl Rate {
    fn update(&mut self, total: u64, seconds: f64) {
        *self = Rate { total, per_second: (total - self.total) as f64 / seconds };
    }
}

/// What the samples so far have shown.
#[derive(Default, Clone, Copy)]
pub(crate) struct Samples {
    taken: Option<Instant>,
    pub(crate) requests: Rate,
    pub(crate) input_bytes: Rate,
    pub(crate) output_bytes: Rate,
    peak_memory: u64,
}

impl Samples {
    /// Updates the rates, at most once a second.
    pub(crate) fn record_traffic(&mut self, counters: &Counters) {
        let seconds = self.taken.get_or_insert_with(Instant::now).elapsed().as_secs_f64();
        if seconds < 1.0 {
            return;
        }
        self.taken = Some(Instant::now());
        self.requests.update(counters.sum(|thread| &thread.requests), seconds);
        self.input_bytes.update(counters.sum(|thread| &thread.input_bytes), seconds);
        self.output_bytes.update(counters.sum(|thread| &thread.output_bytes), seconds);
    }

    /// Records the bytes in use now, and returns the most so far.
    pub(crate) fn record_memory(&mut self, bytes: u64) -> u64 {
        self.peak_memory = self.peak_memory.max(bytes);
        self.peak_memory
    }
}
