//! Secondary donors: further replicas serve segments, each from its own cut, which is no older than the
//! donor's.
//!
//! ```text
//! donor:   cut at F -- PullKeys, PullRange --> versions at F
//! secondary donor:  cut at G, F <= G -- PullRange ----> versions written up to F, which are also the versions at F,
//!                                              and the hashes of keys written after F, to be fetched from the donor
//! ```
//!
//! A key deleted between F and G whose tombstone is gone would appear not to have existed at F. A secondary donor knows
//! its tombstone GC horizon (`PinnedCut::tombstone_horizon`), and does not serve a segment whose horizon is after F.

use super::message::Handoff;
use super::{Channel, Node};
use crate::paxos::ReplicaId;
use skink_engine::position::Instance;

/// Maximum number of secondary donors. More would not help, because the receiver applies chunks one at a time.
const MAX_SECONDARY_DONORS: usize = 2;
/// Maximum number of instances by which a secondary donor's cut may be newer than the donor's. Every key written in
/// between must be fetched from the donor.
const MAX_BEHIND: u64 = 1000;

impl Node {
    /// Asks all connected peers to act as secondary donors.
    pub(super) fn request_secondary_donors(&mut self) {
        let others: Vec<ReplicaId> = self.sessions.keys().copied().collect();
        for peer in others {
            self.request_secondary_donor(peer);
        }
    }

    /// Asks a peer to act as a secondary donor, unless it is the donor.
    pub(in crate::node) fn request_secondary_donor(&mut self, peer: ReplicaId) {
        if let Some(open) = self.handoffs.open()
            && open.donor.is_some_and(|donor| donor != peer)
        {
            let snapshot_index = open.snapshot_index;
            self.hand(peer, Channel::Control, Handoff::AskHelp { snapshot_index });
        }
    }

    /// Handles a secondary donor's offer to serve the versions written up to `snapshot_index` from its cut at
    /// `instance`.
    pub(super) fn has_secondary_donors(&mut self, from: ReplicaId, snapshot_index: Instance, instance: Instance) {
        let may_be_donor = self.handoffs.may_be_donor(from);
        let open = self.handoffs.open();
        let wanted = open.filter(|open| {
            let is_donor = open.donor.is_none_or(|donor| donor == from);
            let is_near = (snapshot_index.get()..snapshot_index.get() + MAX_BEHIND).contains(&instance.get());
            open.snapshot_index == snapshot_index
                && is_near
                && !is_donor
                && open.secondaries.len() < MAX_SECONDARY_DONORS
        });
        match wanted {
            Some(open) => {
                // Chunks requested from its previous cut will not arrive.
                open.lose_secondary(from);
                open.secondaries.insert(from, instance);
                tracing::info!(helper = %from, %instance, "secondary donor joined the hand-off");
                self.needs_poll = true;
            }
            // Do not release the cut: the peer may pin one as the donor at the same instance.
            None if may_be_donor => {}
            None => self.hand(from, Channel::Control, Handoff::Done { instance }),
        }
    }

    /// Tells the donor and the secondary donors to release their cuts.
    pub(super) fn release_donors(&mut self, all_donors: Vec<(ReplicaId, Instance)>) {
        for (source_donor, instance) in all_donors {
            self.hand(source_donor, Channel::Control, Handoff::Done { instance });
        }
    }
}
