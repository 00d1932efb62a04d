//! Admission control for writes, based on free disk space.

use super::Replica;
use crate::batch::Refusal;

/// The cached result of the last free-space check.
#[derive(Default)]
pub(super) struct DiskSpaceCheck {
    checked_ms: u64,
    refuses_writes: Option<String>,
    refuses_deletes: Option<String>,
}

/// How long a free-space check stays valid, in milliseconds.
const DISK_SPACE_CHECK_MS: u64 = 20;

impl Replica {
    /// Checks whether a write would be accepted now.
    ///
    /// # Errors
    /// [`Refusal::DiskFull`] if disk space is too low, or an earlier write is blocked on it.
    pub fn admit(&self, only_deletes: bool) -> Result<(), Refusal> {
        let now_ms = self.shared.engine.environment().clock.now_ms();
        let mut room = self.shared.room.lock();
        if now_ms.abs_diff(room.checked_ms) >= DISK_SPACE_CHECK_MS {
            let check = |only_deletes| match self.shared.engine.check_disk_space(only_deletes) {
                Err(fault) if fault.is_transient() => Some(fault.to_string()),
                // Admit the write if the check itself fails; the write will still detect a full disk.
                _ => None,
            };
            *room = DiskSpaceCheck { checked_ms: now_ms, refuses_writes: check(false), refuses_deletes: check(true) };
        }
        let refusal = if only_deletes { &room.refuses_deletes } else { &room.refuses_writes };
        match refusal {
            Some(what) => Err(Refusal::DiskFull(what.clone())),
            None if self.is_stalled() => {
                Err(Refusal::DiskFull("the disk is full: an earlier write is waiting; free some space".into()))
            }
            None => Ok(()),
        }
    }
}
