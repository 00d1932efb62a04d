//! Control over checkpoints: cuts become durable immediately, late or never.

use super::Cluster;
use crate::paxos::ReplicaId;
use skink_engine::engine::{CheckpointInfo, Cut};
use std::collections::BTreeSet;

impl Cluster {
    /// Makes a cut durable. Returns `None` after a power cut.
    pub(super) fn save(&mut self, own: ReplicaId, cut: &Cut) -> Option<CheckpointInfo> {
        let result = self.node(own.get()).core.cx.engine.checkpoint(cut, false);
        let info = (!self.has_lost_power(own)).then(|| result.unwrap())?;
        self.node(own.get()).checkpoint_done(Some(&info));
        Some(info)
    }

    /// Makes checkpoints hang from now on.
    pub(in crate::node::tests) fn slow_down(&mut self) {
        self.slow = Some(Vec::new());
    }

    /// Completes the pending checkpoints and stops delaying new ones.
    pub(in crate::node::tests) fn speed_up(&mut self) {
        for (own, cut) in self.slow.take().into_iter().flatten() {
            self.save(own, &cut);
        }
    }

    /// Completes each replica's oldest pending checkpoint.
    pub(in crate::node::tests) fn finish_first_checkpoints(&mut self) {
        let (slow, mut seen) = (self.slow.take().unwrap(), BTreeSet::new());
        let (first, rest): (Vec<_>, Vec<_>) = slow.into_iter().partition(|(own, _)| seen.insert(*own));
        self.slow = Some(rest);
        for (own, cut) in first {
            self.save(own, &cut);
        }
    }

    /// Fails one replica's pending checkpoints, completes the others, and stops delaying new ones.
    pub(in crate::node::tests) fn fail_checkpoints_of(&mut self, number: u8) {
        let failed: Vec<_> = self.slow.as_mut().unwrap().extract_if(.., |(own, _)| own.get() == number).collect();
        for (_, cut) in failed {
            self.node(number).core.cx.engine.checkpoints().abandon(&cut);
            self.node(number).checkpoint_done(None);
        }
        self.speed_up();
    }
}
