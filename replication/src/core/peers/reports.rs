//! A value that each replica sends to its peers at the start of a session, and again whenever it changes.

use crate::paxos::ReplicaId;
use std::collections::BTreeMap;

/// What each connected peer was last told, and what it last reported.
pub(crate) struct Reports<T> {
    sent: BTreeMap<ReplicaId, T>,
    received: BTreeMap<ReplicaId, T>,
}

impl<T> Default for Reports<T> {
    fn default() -> Reports<T> {
        Reports { sent: BTreeMap::new(), received: BTreeMap::new() }
    }
}

impl<T: Clone + PartialEq> Reports<T> {
    /// Called when a session begins or ends.
    pub(crate) fn forget(&mut self, peer: ReplicaId) {
        self.sent.remove(&peer);
        self.received.remove(&peer);
    }

    pub(crate) fn on_report(&mut self, peer: ReplicaId, value: T) {
        self.received.insert(peer, value);
    }

    /// Returns whether `own` differs from what the peer was last told. If so, the caller must send it.
    pub(crate) fn must_send(&mut self, peer: ReplicaId, own: &T) -> bool {
        self.sent.insert(peer, own.clone()).as_ref() != Some(own)
    }

    /// Returns what a peer has last reported in the current session.
    pub(crate) fn of(&self, peer: ReplicaId) -> Option<&T> {
        self.received.get(&peer)
    }
}
