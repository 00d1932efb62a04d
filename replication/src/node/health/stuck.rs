//! Detects that a replica cannot catch up, because its old state fills its disk.
//!
//! Compaction pauses during a hand-off, a full checkpoint must fit beside the old state, and no checkpoint can free
//! files in the middle of a batch. If the cluster's data would fit on the empty disk, a
//! [rebuild](crate::recovery::rebuild) is then the way out.

use crate::cluster::status::Condition;
use crate::constants::timeouts::{STUCK_EXECUTION_TICKS, STUCK_TRANSFER_TICKS};
use crate::core::Core;
use crate::recovery::Recovery;
use skink_engine::position::Instance;

/// For how long a lack of disk space has stopped the replica at one instance.
#[derive(Default)]
pub(super) struct Stuck {
    settled: Instance,
    ticks: u64,
}

impl Stuck {
    pub(super) fn tick(&mut self, core: &Core, recovery: &Recovery) {
        let settled = recovery.settled(core);
        if settled != self.settled {
            *self = Stuck { settled, ticks: 0 };
        } else if core.is_full() || recovery.download.lacks_disk_space(core) {
            self.ticks += 1;
        } else {
            // A hand-off tries again now and then, and does not count as blocked until that has failed.
            self.ticks = self.ticks.saturating_sub(1);
        }
    }

    /// Returns whether waiting is unlikely to help, and the cluster seems able to do without this replica's files.
    pub(super) fn is_detected(&self, core: &Core, recovery: &Recovery) -> bool {
        let is_transfer = recovery.phase().is_handoff() || recovery.download.lacks_disk_space(core);
        // The rebuild asks the peers itself. A stalled replica has no sessions through which it could know.
        let others_serve = || {
            core.is_stalled() || core.statuses().is_quorum_in(&[Condition::Serving], core.cx.id, core.configuration())
        };
        self.ticks >= if is_transfer { STUCK_TRANSFER_TICKS } else { STUCK_EXECUTION_TICKS }
            && core.configuration().can_spare_a_member()
            && others_serve()
            && core.cx.engine.store().file_bytes() > 0
            && !core.cx.engine.disk_space().is_compacting()
    }
}
