//! Admission control for writes, based on free disk space.

use crate::batch::Refusal;
use skink_engine::engine::Engine;

/// How long a free-space check stays valid, in milliseconds.
const DISK_SPACE_CHECK_MS: u64 = 20;

/// The cached result of the last free-space check.
#[derive(Default)]
pub(super) struct DiskSpaceCheck {
    checked_ms: u64,
    refuses_writes: Option<String>,
    refuses_deletes: Option<String>,
}

impl DiskSpaceCheck {
    /// Refuses a write if disk space is too low at `now_ms`.
    pub(super) fn admit(&mut self, engine: &Engine, now_ms: u64, only_deletes: bool) -> Result<(), Refusal> {
        if now_ms.abs_diff(self.checked_ms) >= DISK_SPACE_CHECK_MS {
            let check = |only_deletes| match engine.check_disk_space(only_deletes) {
                Err(fault) if fault.is_transient() => Some(fault.to_string()),
                // Admit the write if the check itself fails; the write will still detect a full disk.
                _ => None,
            };
            *self = DiskSpaceCheck { checked_ms: now_ms, refuses_writes: check(false), refuses_deletes: check(true) };
        }
        let refusal = if only_deletes { &self.refuses_deletes } else { &self.refuses_writes };
        match refusal {
            Some(what) => Err(Refusal::DiskFull(what.clone())),
            None => Ok(()),
        }
    }
}
