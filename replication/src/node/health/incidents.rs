//! Counts the [`Incidents`] that a replica observes.

use crate::cluster::status::Incidents;
use crate::core::Core;
use crate::paxos::ReplicaId;
use skink_engine::command::{Settings, ShardState, SplitId};

/// The counts, and the state at the last tick.
#[derive(Default)]
pub(super) struct IncidentCounter {
    counts: Incidents,
    leader: Option<ReplicaId>,
    was_down: bool,
    was_inactive: bool,
    last_ended_split: Option<SplitId>,
}

impl IncidentCounter {
    pub(super) fn tick(&mut self, core: &Core) {
        let is_down = core.ordering.is_down() || core.statuses().is_cut_off(core.cx.now);
        self.counts.outages += u64::from(is_down && !self.was_down);
        // A retirement that was cancelled between two ticks, or within a hand-off, shows only as an ended split.
        let Settings { shard_state, ended_splits, .. } = core.cx.engine.store().settings();
        let is_inactive = shard_state != ShardState::Active;
        let has_retired = !self.was_inactive && (is_inactive || ended_splits.last() != self.last_ended_split);
        self.counts.outages += u64::from(has_retired);
        (self.was_inactive, self.last_ended_split) = (is_inactive, ended_splits.last());
        self.counts.leader_changes += u64::from(core.ordering.leader() != self.leader);
        self.counts.peer_failures = core.statuses().failures();
        self.was_down = is_down;
        self.leader = core.ordering.leader();
    }

    pub(super) fn counts(&self) -> Incidents {
        self.counts
    }
}
