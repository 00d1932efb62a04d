//! Secondary donors (helpers): further replicas serve segments, each from its own cut, which is no older than the
//! donor's.
//!
//! ```text
//! donor:   cut at F -- PullKeys, PullRange --> versions at F
//! helper:  cut at G, F <= G -- PullRange ----> versions written up to F, which are also the versions at F,
//!                                              and the hashes of keys written after F, to be fetched from the donor
//! ```
//!
//! A key deleted between F and G whose tombstone is gone would appear not to have existed at F. A helper knows its
//! tombstone GC horizon (`PinnedCut::untraced`), and does not serve a segment whose horizon is after F.

use super::message::Handoff;
use super::{Channel, Node};
use crate::paxos::ReplicaId;
use skink_engine::position::Instance;

/// Maximum number of helpers. More would not help, because the receiver applies chunks one at a time.
const MAX_HELPERS: usize = 2;
/// Maximum number of instances by which a helper's cut may be newer than the donor's. Every key written in between must
/// be fetched from the donor.
const MAX_BEHIND: u64 = 1000;

impl Node {
    /// Asks all connected peers to act as secondary donors.
    pub(super) fn ask_for_help(&mut self) {
        let others: Vec<ReplicaId> = self.sessions.keys().copied().collect();
        for peer in others {
            self.ask_help_of(peer);
        }
    }

    /// Asks a peer to act as a secondary donor, unless it is the donor.
    pub(in crate::node) fn ask_help_of(&mut self, peer: ReplicaId) {
        if let Some(open) = self.handoffs.open()
            && open.donor.is_some_and(|donor| donor != peer)
        {
            let floor = open.floor;
            self.hand(peer, Channel::Control, Handoff::AskHelp { floor });
        }
    }

    /// Handles a helper's offer to serve the versions written up to `floor` from its cut at `instance`.
    pub(super) fn is_helped(&mut self, from: ReplicaId, floor: Instance, instance: Instance) {
        let may_be_donor = self.handoffs.may_be_donor(from);
        let open = self.handoffs.open();
        let wanted = open.filter(|open| {
            let is_donor = open.donor.is_none_or(|donor| donor == from);
            let is_near = (floor.get()..floor.get() + MAX_BEHIND).contains(&instance.get());
            open.floor == floor && is_near && !is_donor && open.helpers.len() < MAX_HELPERS
        });
        match wanted {
            Some(open) => {
                // Chunks requested from its previous cut will not arrive.
                open.lose_helper(from);
                open.helpers.insert(from, instance);
                tracing::info!(helper = %from, %instance, "secondary donor joined the hand-off");
                self.is_stirred = true;
            }
            // Do not release the cut: the peer may pin one as the donor at the same instance.
            None if may_be_donor => {}
            None => self.hand(from, Channel::Control, Handoff::Done { instance }),
        }
    }

    /// Tells the donor and the helpers to release their cuts.
    pub(super) fn release_givers(&mut self, givers: Vec<(ReplicaId, Instance)>) {
        for (giver, instance) in givers {
            self.hand(giver, Channel::Control, Handoff::Done { instance });
        }
    }
}
