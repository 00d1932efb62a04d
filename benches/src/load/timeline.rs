//! Counts the replies in each millisecond, so that stalls can be located within a run.

use std::ops::Range;
use std::time::Duration;

/// Length of a slot.
const SLOT: Duration = Duration::from_millis(1);
/// Later replies count toward the last slot. An hour exceeds every run.
const SLOTS: usize = 3_600_000;

/// The number of replies in each millisecond since the start of the run.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    slots: Vec<u64>,
}

impl Timeline {
    /// Adds replies that arrived `at` after the start.
    pub fn record(&mut self, at: Duration, replies: u64) {
        let index = slot_index(at);
        if index >= self.slots.len() {
            self.slots.resize(index + 1, 0);
        }
        self.slots[index] += replies;
    }

    /// Returns the replies per second within `window`.
    pub fn throughput(&self, window: Range<Duration>) -> f64 {
        let replies: u64 = self.slots.iter().take(slot_index(window.end)).skip(slot_index(window.start)).sum();
        replies as f64 / window.end.saturating_sub(window.start).as_secs_f64()
    }

    /// Returns the longest time without any reply within `window`, to the precision of a slot.
    pub fn longest_gap(&self, window: Range<Duration>) -> Duration {
        let (mut longest, mut current) = (0u32, 0u32);
        for index in slot_index(window.start)..slot_index(window.end) {
            let is_empty = self.slots.get(index).is_none_or(|replies| *replies == 0);
            current = if is_empty { current + 1 } else { 0 };
            longest = longest.max(current);
        }
        SLOT * longest
    }
}

fn slot_index(at: Duration) -> usize {
    ((at.as_nanos() / SLOT.as_nanos()) as usize).min(SLOTS - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throughput_counts_only_its_window() {
        let ms = Duration::from_millis;
        let mut timeline = Timeline::default();
        timeline.record(ms(10), 5);
        timeline.record(ms(20), 6);
        assert!((timeline.throughput(ms(0)..ms(100)) - 110.0).abs() < 1e-9);
        assert!((timeline.throughput(ms(20)..ms(30)) - 600.0).abs() < 1e-9);
    }

    #[test]
    fn longest_gap_is_limited_to_its_window() {
        let ms = Duration::from_millis;
        let mut timeline = Timeline::default();
        for at in [0, 1, 2, 50, 51, 80] {
            timeline.record(ms(at), 1);
        }
        assert_eq!(timeline.longest_gap(ms(0)..ms(81)), ms(47), "from 3 to 49");
        assert_eq!(timeline.longest_gap(ms(10)..ms(51)), ms(40), "a window cuts it");
        assert_eq!(timeline.longest_gap(ms(60)..ms(200)), ms(119), "nothing came after 80");
        assert_eq!(timeline.longest_gap(ms(0)..ms(3)), Duration::ZERO);
    }
}
