//! Decides when to check whether a checkpoint would free disk space. One check costs about a tenth of compacting a
//! segment.

use std::time::{Duration, Instant};

/// Interval between checks while compaction is running.
const STEP: Duration = Duration::from_millis(50);
/// Initial and maximum interval between checkpoints requested to relieve a full disk. Each one uses some space itself.
const RELIEF_STEP: Duration = Duration::from_secs(1);
const MAX_RELIEF_STEP: Duration = Duration::from_secs(60);

/// The state after one maintenance step.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maintenance {
    /// Whether the previous step and the current step found work.
    pub(super) had_worked: bool,
    pub(super) has_worked: bool,
    pub(super) is_disk_full: bool,
}

pub(super) struct SpaceWatch {
    due: Instant,
    /// When the next checkpoint may be requested to relieve a full disk.
    relief_due: Instant,
    relief_step: Duration,
}

impl SpaceWatch {
    pub(super) fn new(now: Instant) -> SpaceWatch {
        SpaceWatch { due: now, relief_due: now, relief_step: RELIEF_STEP }
    }

    /// Returns whether to check now: periodically during maintenance, and once after it ends.
    pub(super) fn is_due(&mut self, maintenance: Maintenance, now: Instant) -> bool {
        let Maintenance { had_worked, has_worked, is_disk_full } = maintenance;
        if !is_disk_full {
            self.relief_step = RELIEF_STEP;
        }
        let is_due = match has_worked {
            _ if is_disk_full => now >= self.relief_due,
            true => now >= self.due,
            false => had_worked,
        };
        if is_due {
            self.due = now + STEP;
        }
        is_due
    }

    /// Records a checkpoint request and backs off: if one checkpoint did not help, the next is unlikely to.
    pub(super) fn asked(&mut self, now: Instant) {
        self.relief_due = now + self.relief_step;
        self.relief_step = (2 * self.relief_step).min(MAX_RELIEF_STEP);
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Maintenance, SpaceWatch};

    const IDLE: Maintenance = Maintenance { had_worked: false, has_worked: false, is_disk_full: false };
    const WORK: Maintenance = Maintenance { has_worked: true, ..IDLE };
    const FULL: Maintenance = Maintenance { is_disk_full: true, ..IDLE };

    /// Returns the steps, `ms` milliseconds apart, at which a check is due. Every check requests a checkpoint.
    fn looks(ms: u64, turns: &[Maintenance]) -> Vec<u64> {
        let start = Instant::now();
        let (mut watch, mut had_worked) = (SpaceWatch::new(start), false);
        let is_due = |(turn, maintenance): (u64, &Maintenance)| {
            let now = start + Duration::from_millis(turn * ms);
            let had_worked = std::mem::replace(&mut had_worked, maintenance.has_worked);
            watch.is_due(Maintenance { had_worked, ..*maintenance }, now).then(|| watch.asked(now)).map(|()| turn)
        };
        (0..).zip(turns).filter_map(is_due).collect()
    }

    #[test]
    fn checks_periodically_during_maintenance_and_once_after() {
        assert_eq!(looks(30, &[IDLE, IDLE, WORK, WORK, WORK, IDLE, IDLE, IDLE]), [2, 4, 5]);
    }

    #[test]
    fn full_disk_checks_back_off_to_one_minute() {
        assert_eq!(looks(1000, &[FULL; 200]), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }

    #[test]
    fn free_space_resets_backoff() {
        assert_eq!(looks(1000, &[FULL, FULL, IDLE, FULL, FULL, FULL, FULL]), [0, 1, 3, 4, 6]);
    }
}
