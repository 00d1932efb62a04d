//! Lets local reads detect concurrent parallel execution, like a seqlock. While several workers run, a command can
//! complete before an earlier one, so the state matches no position in the log.
//!
//! ```text
//! look --> read --> consistent?  yes, if no parallel execution overlapped the read,
//!                                or if everything read was written before that execution began
//! ```
//!
//! Readers and workers never wait for each other. A reader that fails the check retries through the replica thread,
//! which has nothing in flight when it answers.

use skink_engine::position::Instance;
use std::sync::atomic::{AtomicU64, Ordering};

/// Tracks the start and end of each parallel time slice.
#[derive(Debug, Default)]
pub struct TimeSlices {
    /// Odd while workers are executing.
    count: AtomicU64,
    /// All instances up to this one had been executed when the latest slice began.
    settled: AtomicU64,
}

/// A snapshot of [`TimeSlices`] taken before a read.
#[derive(Debug, Clone, Copy)]
pub struct Glance {
    count: u64,
    settled: u64,
}

impl TimeSlices {
    /// Starts a slice at instance `first`; all earlier instances are executed.
    pub(super) fn begin(&self, first: Instance) {
        self.settled.store(first.get().saturating_sub(1), Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Ends the slice; all of its batches are executed.
    pub(super) fn end(&self) {
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Takes the snapshot that must precede a read.
    pub fn look(&self) -> Glance {
        let count = self.count.load(Ordering::Acquire);
        Glance { count, settled: self.settled.load(Ordering::Relaxed) }
    }

    /// Returns whether the data read since `since` belongs to a state that existed in log order. `newest` is the last
    /// instance that wrote any of that data, if known.
    pub fn is_whole(&self, since: Glance, newest: Option<Instance>) -> bool {
        // A reader that saw a worker's write also sees the start of the slice, through the lock that guards the data.
        let is_quiet = since.count.is_multiple_of(2) && self.count.load(Ordering::Acquire) == since.count;
        is_quiet || newest.is_some_and(|newest| newest.get() <= since.settled)
    }
}

#[cfg(test)]
mod tests {
    use super::{Instance, TimeSlices};

    #[test]
    fn reads_overlapping_parallel_writes_are_inconsistent() {
        let at = Instance::new;
        let slices = TimeSlices::default();
        let before = slices.look();
        assert!(slices.is_whole(before, None) && slices.is_whole(before, at(9)));
        slices.begin(at(8).unwrap());
        assert!(!slices.is_whole(before, None), "a slice began during the read");
        let meanwhile = slices.look();
        assert!(slices.is_whole(meanwhile, at(7)));
        assert!(!slices.is_whole(meanwhile, at(8)) && !slices.is_whole(meanwhile, None));
        slices.end();
        assert!(!slices.is_whole(meanwhile, at(8)), "earlier commands may not have been executed yet");
        assert!(slices.is_whole(slices.look(), at(8)));
    }
}
