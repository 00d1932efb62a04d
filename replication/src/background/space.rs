//! When it is looked whether a checkpoint would free space. To find out takes a tenth of the time that compacting a segment does.

use std::time::{Duration, Instant};

/// Time between two looks while there is more to compact.
const STEP: Duration = Duration::from_millis(50);
/// Time between two checkpoints that are to make room on a full disk, at first and at most: each takes some room itself.
const RELIEF_STEP: Duration = Duration::from_secs(1);
const MAX_RELIEF_STEP: Duration = Duration::from_secs(60);

/// How things stand after a look for maintenance.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maintenance {
    /// The turn before had something to do, and this one.
    pub(super) had_worked: bool,
    pub(super) has_worked: bool,
    pub(super) is_disk_full: bool,
    /// Something that the last checkpoint has replaced is still being removed.
    pub(super) has_leftovers: bool,
}

pub(super) struct SpaceWatch {
    due: Instant,
    /// A look waits until leftovers are gone.
    awaits_removal: bool,
    /// When another checkpoint may be asked for, for the sake of room on a full disk.
    relief_due: Instant,
    relief_step: Duration,
}

impl SpaceWatch {
    pub(super) fn new(now: Instant) -> SpaceWatch {
        SpaceWatch { due: now, awaits_removal: false, relief_due: now, relief_step: RELIEF_STEP }
    }

    /// Whether to look now: in between while maintenance goes on, and once behind its end.
    pub(super) fn is_due(&mut self, maintenance: Maintenance, now: Instant) -> bool {
        let Maintenance { had_worked, has_worked, is_disk_full, has_leftovers } = maintenance;
        if !is_disk_full {
            self.relief_step = RELIEF_STEP;
        }
        let is_due = match has_worked {
            _ if is_disk_full => now >= self.relief_due,
            true => now >= self.due,
            false => had_worked || self.awaits_removal,
        };
        // Another checkpoint would remove at once what the last one has left to be removed in turns.
        self.awaits_removal = !is_disk_full && (is_due || self.awaits_removal) && has_leftovers;
        let is_due = is_due && !self.awaits_removal;
        if is_due {
            self.due = now + STEP;
        }
        is_due
    }

    /// A checkpoint was asked for. Where one has not helped, the next one will hardly.
    pub(super) fn asked(&mut self, now: Instant) {
        self.relief_due = now + self.relief_step;
        self.relief_step = (2 * self.relief_step).min(MAX_RELIEF_STEP);
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Maintenance, SpaceWatch};

    const IDLE: Maintenance =
        Maintenance { had_worked: false, has_worked: false, is_disk_full: false, has_leftovers: false };
    const WORK: Maintenance = Maintenance { has_worked: true, ..IDLE };
    const REMOVAL: Maintenance = Maintenance { has_leftovers: true, ..IDLE };
    const FULL: Maintenance = Maintenance { is_disk_full: true, ..REMOVAL };

    /// The turns in which it looks, so many milliseconds apart, where each look asks for a checkpoint.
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
    fn it_looks_now_and_then_during_maintenance_and_once_behind_it() {
        assert_eq!(looks(30, &[IDLE, IDLE, WORK, WORK, WORK, IDLE, IDLE, IDLE]), [2, 4, 5]);
    }

    #[test]
    fn a_look_waits_for_leftovers_to_be_gone_and_is_not_forgotten() {
        assert_eq!(looks(100, &[WORK, REMOVAL, REMOVAL, IDLE, IDLE, REMOVAL, IDLE]), [0, 3]);
    }

    #[test]
    fn a_full_disk_waits_for_no_leftovers_but_longer_each_time_up_to_a_minute() {
        assert_eq!(looks(1000, &[FULL; 200]), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }

    #[test]
    fn room_in_between_makes_those_waits_short_again() {
        assert_eq!(looks(1000, &[FULL, FULL, IDLE, FULL, FULL, FULL, FULL]), [0, 1, 3, 4, 6]);
    }
}
