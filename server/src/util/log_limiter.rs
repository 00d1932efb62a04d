//! A rate limiter for log lines that unauthenticated clients can trigger.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Minimum interval between two lines.
const PAUSE: Duration = Duration::from_secs(10);

/// A log rate limiter. Holds the time of the last line.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter(Mutex<Option<Instant>>);

impl LogLimiter {
    /// Returns whether a line may be logged now, and if so starts a new interval.
    pub(crate) fn may_log(&self) -> bool {
        let mut last_logged = self.0.lock();
        let is_due = last_logged.is_none_or(|last_logged| last_logged.elapsed() >= PAUSE);
        if is_due {
            *last_logged = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::LogLimiter;

    #[test]
    fn second_line_is_suppressed() {
        let limiter = LogLimiter::default();
        assert_eq!([(); 3].map(|()| limiter.may_log()), [true, false, false]);
    }
}
