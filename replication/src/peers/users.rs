//! The fingerprints of their users that replicas report to each other. Users are not replicated state, so this is how
//! a replica learns that its ACL file differs from a peer's.

use crate::paxos::ReplicaId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An opaque value that is equal on replicas whose clients have the same users, passwords and permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersFingerprint(pub [u8; 8]);

/// What each connected peer was last told, and what it last reported.
#[derive(Default)]
pub(crate) struct PeerUsers {
    sent: BTreeMap<ReplicaId, UsersFingerprint>,
    received: BTreeMap<ReplicaId, UsersFingerprint>,
}

impl PeerUsers {
    /// Called when a session begins or ends.
    pub(crate) fn forget(&mut self, peer: ReplicaId) {
        self.sent.remove(&peer);
        self.received.remove(&peer);
    }

    pub(crate) fn on_report(&mut self, peer: ReplicaId, users: UsersFingerprint) {
        self.received.insert(peer, users);
    }

    /// Returns whether `own` differs from what the peer was last told. If so, the caller must send it.
    pub(crate) fn must_send(&mut self, peer: ReplicaId, own: UsersFingerprint) -> bool {
        self.sent.insert(peer, own) != Some(own)
    }

    /// Returns those of the members that have reported other users.
    pub(crate) fn differing(&self, members: &[ReplicaId], own: UsersFingerprint) -> Vec<ReplicaId> {
        members.iter().copied().filter(|peer| self.received.get(peer).is_some_and(|users| *users != own)).collect()
    }
}
