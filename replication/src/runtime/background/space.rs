//! Decides when to check whether a checkpoint would free disk space.

use std::time::{Duration, Instant};

/// Interval between checks. One check costs about a tenth of compacting a small segment.
const STEP: Duration = Duration::from_millis(250);
/// Maximum interval between checkpoints that do not free enough. Each one uses some space itself.
const MAX_STEP: Duration = Duration::from_secs(60);

pub(super) struct SpaceWatch {
    due: Instant,
    step: Duration,
    /// Whether a file has been compacted for lack of space since the last check.
    has_compacted: bool,
}

impl SpaceWatch {
    pub(super) fn new(now: Instant) -> SpaceWatch {
        SpaceWatch { due: now, step: STEP, has_compacted: false }
    }

    /// Ends the backoff, because the next checkpoint may free what the last one could not.
    pub(super) fn end_backoff(&mut self, now: Instant) {
        (self.step, self.due) = (STEP, self.due.min(now + STEP));
    }

    /// Notes that a compaction has replaced a file, which the next checkpoint will free.
    pub(super) fn note_compaction(&mut self, now: Instant) {
        self.end_backoff(now);
        self.has_compacted = true;
    }

    /// Notes that maintenance has no work. After a compaction, it may be waiting for the space of the old file.
    pub(super) fn note_idle(&mut self, now: Instant) {
        if self.has_compacted {
            self.due = now;
        }
    }

    /// Returns whether to request a checkpoint. Calls `wants_space` only if a check is due, and backs off while the
    /// answer stays yes: if one checkpoint did not help, the next is unlikely to.
    pub(super) fn check(&mut self, now: Instant, wants_space: impl FnOnce() -> bool) -> bool {
        if now < self.due {
            return false;
        }
        let is_wanted = wants_space();
        self.has_compacted = false;
        self.step = if is_wanted { (2 * self.step).min(MAX_STEP) } else { STEP };
        self.due = now + self.step;
        is_wanted
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, SpaceWatch};

    /// Returns the seconds at which a checkpoint is requested.
    fn requests(seconds: u64, wants_space: impl Fn(u64) -> bool) -> Vec<u64> {
        let start = Instant::now();
        let mut watch = SpaceWatch::new(start);
        (0..seconds).filter(|at| watch.check(start + Duration::from_secs(*at), || wants_space(*at))).collect()
    }

    #[test]
    fn requests_back_off_to_one_minute() {
        assert_eq!(requests(200, |_| true), [0, 1, 2, 4, 8, 16, 32, 64, 124, 184]);
    }

    #[test]
    fn compaction_resets_backoff() {
        let start = Instant::now();
        let (mut watch, at) = (SpaceWatch::new(start), |seconds| start + Duration::from_secs(seconds));
        (0..70).for_each(|seconds| _ = watch.check(at(seconds), || true));
        watch.note_compaction(at(70));
        assert!(watch.check(at(71), || true));
    }

    #[test]
    fn freed_space_resets_backoff() {
        assert_eq!(requests(14, |at| at != 8), [0, 1, 2, 4, 9, 10, 11, 13]);
    }
}
