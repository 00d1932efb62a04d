//! The signs of trouble in the last five minutes, so that the console can show what happened before it was opened.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(300);
/// The window moves in steps of this length.
const STEP: Duration = Duration::from_secs(5);

/// Counters by name. They never decrease, and a missing one is 0.
pub(crate) type Counts = BTreeMap<&'static str, u64>;

/// A sliding window over counters.
#[derive(Default)]
pub(crate) struct Trouble {
    /// The counters at the start of the window.
    base: Counts,
    samples: VecDeque<(Instant, Counts)>,
    latest: Counts,
}

impl Trouble {
    pub(crate) fn record(&mut self, now: Instant, counts: Counts) {
        if self.samples.back().is_none_or(|(taken, _)| now - *taken >= STEP) {
            self.samples.push_back((now, counts.clone()));
        }
        while let Some((_, old)) = self.samples.pop_front_if(|(taken, _)| now - *taken >= WINDOW) {
            self.base = old;
        }
        self.latest = counts;
    }

    /// Returns how much each counter has grown within the window.
    pub(crate) fn recent(&self) -> Counts {
        self.latest.iter().map(|(name, count)| (*name, count - self.base.get(name).unwrap_or(&0))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Trouble};

    #[test]
    fn trouble_shows_at_once_and_for_five_minutes() {
        let (mut trouble, start) = (Trouble::default(), Instant::now());
        for second in 0..400 {
            trouble.record(start + Duration::from_secs(second), [("aborted", u64::from(second >= 12))].into());
            assert_eq!(trouble.recent()["aborted"], u64::from((12..315).contains(&second)), "{second}");
        }
    }
}
