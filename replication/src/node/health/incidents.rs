//! Counts the [`Incidents`] that a replica observes.

use crate::cluster::status::Incidents;
use crate::core::Core;
use crate::paxos::ReplicaId;

/// The counts, and the state at the last tick.
#[derive(Default)]
pub(super) struct IncidentCounter {
    counts: Incidents,
    leader: Option<ReplicaId>,
    was_down: bool,
}

impl IncidentCounter {
    pub(super) fn tick(&mut self, core: &Core) {
        let is_down = core.ordering.is_down() || core.statuses().is_cut_off(core.cx.now);
        self.counts.outages += u64::from(is_down && !self.was_down);
        self.counts.leader_changes += u64::from(core.ordering.leader() != self.leader);
        self.counts.peer_failures = core.statuses().failures();
        self.was_down = is_down;
        self.leader = core.ordering.leader();
    }

    pub(super) fn counts(&self) -> Incidents {
        self.counts
    }
}
