//! Finds a disk that is much slower than those of a quorum. Decisions wait for the leader's own WAL (rule 7), so its
//! replica should not lead.
//!
//! All replicas write the same batches, and report how long that takes. One disk's best recent second is compared with
//! another's worst, so neither a short stall nor a slowdown that they share counts. Only seconds with writes are
//! measured: a stall before an idle period does not become a long one.

use crate::core::Core;
use crate::core::peers::message::WalLatency;
use crate::paxos::ReplicaId;
use std::collections::VecDeque;
use std::time::Duration;

/// Write times are averaged over this period. A throttled disk mixes fast writes with long waits.
const PERIOD: Duration = Duration::from_secs(1);
/// The number of periods in a report.
const PERIODS: usize = 5;
/// Time without a write after which the measurements are discarded.
const MAX_IDLE: Duration = Duration::from_secs(30);
/// A longer write counts as several. A replica that catches up writes more at once than its peers.
const WRITE_UNIT: usize = 1 << 20;
/// A disk is much slower than another if it takes this many times as long, and the difference is worth an election.
const SLOWER_FACTOR: u32 = 4;
const MIN_DIFFERENCE: Duration = Duration::from_millis(20);

/// The times of this replica's recent WAL writes.
#[derive(Default)]
pub(crate) struct DiskSpeed {
    /// The writes of the current period, and their total time.
    writes: u32,
    total: Duration,
    /// When the last period ended, on the monotonic clock.
    period_end: Duration,
    /// The mean write times of the last periods, oldest first.
    means: VecDeque<Duration>,
}

impl DiskSpeed {
    pub(crate) fn on_write(&mut self, len: usize, duration: Duration) {
        self.writes += 1 + (len / WRITE_UNIT) as u32;
        self.total += duration;
    }

    /// Ends the current period if it is over at the monotonic time `now`.
    pub(super) fn tick(&mut self, now: Duration) {
        if now >= self.period_end + MAX_IDLE {
            self.means.clear();
        }
        if now >= self.period_end + PERIOD && self.writes > 0 {
            if self.means.len() == PERIODS {
                self.means.pop_front();
            }
            self.means.push_back(self.total / self.writes);
            (self.writes, self.total, self.period_end) = (0, Duration::ZERO, now);
        }
    }

    /// Returns this replica's latency, once enough periods are measured.
    pub(super) fn latency(&self) -> Option<WalLatency> {
        let (best, worst) = (*self.means.iter().min()?, *self.means.iter().max()?);
        (self.means.len() == PERIODS).then_some(WalLatency { best, worst })
    }

    /// Returns the latency of this replica, or of a peer that is in contact.
    fn latency_of(&self, core: &Core, member: ReplicaId) -> Option<WalLatency> {
        if member == core.cx.id {
            return self.latency();
        }
        core.statuses().recent_condition(member).and(*core.cx.peers.wal_latencies.of(member)?)
    }

    /// Returns the members whose disks are much faster than that of `member`, if they form a quorum. Otherwise, writes
    /// wait for a slow disk under any leader.
    pub(super) fn faster_quorum(&self, core: &Core, member: ReplicaId) -> Option<Vec<ReplicaId>> {
        let slow = self.latency_of(core, member)?;
        let is_faster = |other: &ReplicaId| self.latency_of(core, *other).is_some_and(|it| is_much_slower(slow, it));
        let faster: Vec<ReplicaId> = core.configuration().members().iter().copied().filter(is_faster).collect();
        (faster.len() >= core.configuration().majority()).then_some(faster)
    }

    /// Returns the other members whose disks are much slower than those of a quorum.
    pub(crate) fn slow_members(&self, core: &Core) -> Vec<ReplicaId> {
        let is_slow = |member: &ReplicaId| *member != core.cx.id && self.faster_quorum(core, *member).is_some();
        core.configuration().members().iter().copied().filter(is_slow).collect()
    }

    /// Describes this replica's disk, if it is slow.
    pub(crate) fn problem(&self, core: &Core) -> Option<String> {
        let faster = self.faster_quorum(core, core.cx.id)?;
        let theirs = faster.iter().filter_map(|peer| self.latency_of(core, *peer)).map(|it| it.worst).max()?;
        let [own_ms, their_ms] = [self.latency()?.best, theirs].map(|time| time.as_secs_f64() * 1000.0);
        Some(format!(
            "the disk is slow: a WAL write takes {own_ms:.1} ms here and {their_ms:.1} ms on a quorum of other \
             replicas, so one of them should lead"
        ))
    }
}

fn is_much_slower(one: WalLatency, other: WalLatency) -> bool {
    one.best / SLOWER_FACTOR >= other.worst && one.best.saturating_sub(other.worst) >= MIN_DIFFERENCE
}

#[cfg(test)]
mod tests {
    use super::{DiskSpeed, Duration, PERIOD, WalLatency, is_much_slower};

    /// Measures one write of `len` bytes in each period, with these times. Zero stands for no write.
    fn measure(len: usize, times_ms: &[u64]) -> Option<WalLatency> {
        let mut speed = DiskSpeed::default();
        for (period, ms) in (1..).zip(times_ms) {
            if *ms > 0 {
                speed.on_write(len, Duration::from_millis(*ms));
            }
            speed.tick(period * PERIOD);
        }
        speed.latency()
    }

    #[test]
    fn only_a_large_and_lasting_difference_counts() {
        let is_slow = |one: &[u64], other: &[u64]| is_much_slower(measure(1, one).unwrap(), measure(1, other).unwrap());
        assert!(is_slow(&[1, 100, 100, 100, 100, 100], &[3; 6]));
        assert!(is_slow(&[100, 0, 0].repeat(5), &[3, 0, 0].repeat(5)), "occasional writes");
        assert!(!is_slow(&[1, 300, 300, 300, 300, 0, 0, 0, 0], &[3; 5]), "a stall before an idle period");
        assert!(!is_slow(&[100; 5], &[30; 5]), "similar disks");
        assert!(!is_slow(&[100; 5], &[100, 3, 3, 3, 3]), "a shared slowdown that ends sooner at the peer");
        assert!(!is_slow(&[15; 5], &[1; 5]), "both are fast");
    }

    #[test]
    fn large_writes_count_by_their_size() {
        assert_eq!(measure(49 << 20, &[250; 5]).unwrap(), measure(1, &[5; 5]).unwrap());
    }

    #[test]
    fn few_or_old_writes_give_no_latency() {
        assert_eq!(measure(1, &[100; 4]), None);
        assert_eq!(measure(1, &[&[100; 5][..], &[0; 30]].concat()), None);
    }
}
