//! The write throttle: the leader admits writes at a rate that falls smoothly as storage debt grows.
//!
//! The rate halves with every [`HALVING`] percent of debt. It therefore finds the rate that any disk can sustain, fast
//! or slow, without estimating it. See `docs/internals/pacing.md`.

use std::time::Duration;

/// The debt up to which writes are not throttled, in percent.
const FREE_DEBT: u16 = 100;
/// The rate just above that debt, in bytes written to segments per second.
const FULL_RATE: f64 = (1 << 30) as f64;
const HALVING: u16 = 33;
/// The most debt that counts for a member that a quorum can do without. It corresponds to 16 MiB/s, so one failing disk
/// cannot stop the cluster.
const MINORITY_DEBT: u16 = FREE_DEBT + 6 * HALVING;
/// Unused time that may be made up for. Writes are held for whole ticks, which would otherwise lower the rate.
const CREDIT: Duration = Duration::from_millis(20);

/// Returns the debt that the leader throttles by, given that of every member.
pub(super) fn cluster_debt(mut debts: Vec<u16>, majority: usize) -> u16 {
    debts.sort_unstable();
    let of_quorum = debts.get(majority.saturating_sub(1)).copied().unwrap_or(0);
    of_quorum.max(debts.last().map_or(0, |highest| MINORITY_DEBT.min(*highest)))
}

/// A token bucket, kept as the time at which the bytes written so far are paid for. Bytes are charged after they were
/// written, because only execution shows how much a command writes.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    /// The time and the engine's count of written bytes at the last tick.
    last: Option<(Duration, u64)>,
    paid_at: Duration,
    held_since: Option<Duration>,
}

impl WriteThrottle {
    /// Charges what was written since the last tick. Writes are never held for longer than `max_hold` in a row.
    pub(super) fn tick(&mut self, now: Duration, written: u64, debt: u16, max_hold: Duration) {
        let (before, written_before) = self.last.replace((now, written)).unwrap_or((now, written));
        if debt <= FREE_DEBT || self.held_since.is_some_and(|since| now >= since + max_hold) {
            (self.paid_at, self.held_since) = (now, None);
            return;
        }
        let slowdown = (f64::from(debt - FREE_DEBT) / f64::from(HALVING)).min(64.0).exp2();
        let seconds = (written - written_before) as f64 / FULL_RATE * slowdown;
        let cost = Duration::from_secs_f64(seconds.min(2.0 * max_hold.as_secs_f64()));
        self.paid_at = self.paid_at.max(before.saturating_sub(CREDIT)) + cost;
        self.held_since = (self.paid_at > now).then(|| self.held_since.unwrap_or(now));
    }

    /// Returns whether writes must wait for a later tick.
    pub(super) fn is_holding(&self) -> bool {
        self.held_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, FREE_DEBT, HALVING, MINORITY_DEBT, WriteThrottle, cluster_debt};

    /// Offers `per_tick` bytes in each tick of 10 ms for 100 s. Returns the MiB/s admitted and the longest hold in
    /// ticks. `exempt` bytes per tick are written even during a hold.
    fn admitted(debt: u16, per_tick: u64, exempt: u64) -> (u64, u64) {
        let (mut throttle, mut written, mut held, mut longest) = (WriteThrottle::default(), 0, 0, 0);
        for tick in 0..10_000 {
            throttle.tick(Duration::from_millis(10 * tick), written, debt, Duration::from_secs(1));
            written += if throttle.is_holding() { exempt } else { per_tick };
            held = if throttle.is_holding() { held + 1 } else { 0 };
            longest = held.max(longest);
        }
        ((written / 100 + (1 << 19)) >> 20, longest)
    }

    #[test]
    fn rate_halves_as_debt_grows() {
        let rates = [0, 3, 4, 5, 8].map(|halvings| admitted(FREE_DEBT + halvings * HALVING, 2 << 20, 0).0);
        assert_eq!(rates, [200, 128, 64, 32, 4]);
    }

    #[test]
    fn hold_ends_in_time_whatever_the_debt() {
        assert_eq!([0, 1 << 20].map(|exempt| admitted(u16::MAX, 1 << 30, exempt).1), [100, 100]);
    }

    #[test]
    fn minority_slows_cluster_only_so_far() {
        assert_eq!(cluster_debt(vec![0, 150, 20], 2), 150);
        assert_eq!(cluster_debt(vec![0, 9000, 20], 2), MINORITY_DEBT);
        assert_eq!(cluster_debt(vec![800, 9000, 20], 2), 800);
        assert_eq!(cluster_debt(vec![9000], 1), 9000);
    }
}
