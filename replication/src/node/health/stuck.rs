//! Detects that a replica cannot catch up, because its old state fills its disk.
//!
//! Compaction pauses during a hand-off, a full checkpoint must fit beside the old state, and no checkpoint can free
//! files in the middle of a batch. If the cluster's data would fit on the empty disk, a
//! [rebuild](crate::recovery::rebuild) is then the way out.
//!
//! A rebuild needs a quorum of the others. Without one, a replica can still drop what an unfinished hand-off has
//! written, because that is not durable anyway. It restarts from its checkpoint, and then replays with compaction or
//! receives a later cut, which lacks the keys that have been deleted since.

use crate::cluster::status::Condition;
use crate::constants::timeouts::{STUCK_EXECUTION_TICKS, STUCK_TRANSFER_TICKS};
use crate::core::Core;
use crate::recovery::Recovery;
use skink_engine::error::Fault;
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
        self.ticks >= if is_transfer { STUCK_TRANSFER_TICKS } else { STUCK_EXECUTION_TICKS }
            && can_be_spared(core)
            && core.cx.engine.store().file_bytes() > 0
            && !core.cx.engine.disk_space().is_compacting()
    }

    /// Returns [`Fault::StartAgain`] if a hand-off has filled the disk, and no rebuild is possible.
    pub(super) fn check_handoff(&self, core: &Core, recovery: &Recovery) -> Result<(), Fault> {
        let has_received = || recovery.handoff_report().is_some_and(|report| report.bytes > 0);
        if self.ticks >= STUCK_TRANSFER_TICKS && recovery.phase().is_handoff() && has_received() && !can_be_spared(core)
        {
            let why = "the hand-off does not fit on the disk; restarting from the checkpoint to free its space";
            return Err(Fault::StartAgain(why.into()));
        }
        Ok(())
    }
}

/// Returns whether a quorum of the others seems to serve. The rebuild asks the peers itself, and a stalled replica has
/// no sessions through which it could know.
fn can_be_spared(core: &Core) -> bool {
    core.configuration().can_spare_a_member()
        && (core.is_stalled() || core.statuses().is_quorum_in(&[Condition::Serving], core.cx.id, core.configuration()))
}
