//! Detects that no replica has the state. That happens if the last complete copy is erased while the other replicas are
//! still fetching it: they all vote, and wait for each other forever.

use crate::cluster::status::Condition;
use crate::constants::timeouts::STATE_LOSS_TICKS;
use crate::core::Core;
use crate::recovery::Recovery;
use skink_engine::position::Instance;

/// Measures for how long no member has been able to execute the decided log.
#[derive(Default)]
pub(crate) struct StateLoss {
    /// The last instance up to which each member's state is complete.
    progress: Vec<Instance>,
    ticks: u64,
}

impl StateLoss {
    pub(crate) fn tick(&mut self, core: &Core, recovery: &Recovery) {
        match progress_if_all_wait(core, recovery) {
            Some(progress) if progress == self.progress => self.ticks += 1,
            progress => *self = StateLoss { progress: progress.unwrap_or_default(), ticks: 0 },
        }
    }

    pub(crate) fn is_detected(&self) -> bool {
        self.ticks >= STATE_LOSS_TICKS
    }
}

/// Returns the members' progress if all of them are reachable and behind, and neither a full disk nor a transfer to
/// this replica explains that.
fn progress_if_all_wait(core: &Core, recovery: &Recovery) -> Option<Vec<Instance>> {
    let (statuses, decided) = (core.statuses(), core.paxos().decided().max(core.statuses().decided()));
    if core.paxos().is_standalone() || recovery.is_receiving_state() {
        return None;
    }
    let progress = core.configuration().members().iter().map(|member| {
        let (condition, executed) = match *member == core.cx.id {
            true => (recovery.condition(core), recovery.settled(core)),
            false => (statuses.recent_condition(*member)?, statuses.executed(*member)),
        };
        (condition != Condition::DiskFull && executed < decided).then_some(executed)
    });
    progress.collect()
}
