//! Passes peer sessions and their messages to Paxos.
//!
//! While a recovering replica waits for a donor, its sessions are *held*: Paxos learns of them only afterwards.
//! Otherwise the leader would send all the missed headers, only for a fast-forward to discard them.

use super::Ordering;
use crate::core::peers::{Peers, SessionInfo};
use crate::paxos::{Envelope, Event, ReplicaId, SessionNumber};

/// A session that is hidden from Paxos, and the messages received in it.
pub(super) struct HeldSession {
    session: SessionNumber,
    incarnation: u64,
    envelopes: Vec<Envelope>,
}

impl Ordering {
    /// Passes a new session to Paxos, or holds it.
    pub(crate) fn open_session(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64, must_hold: bool) {
        if must_hold || self.has_unread_wal() {
            self.held_sessions.insert(peer, HeldSession { session, incarnation, envelopes: Vec::new() });
        } else {
            self.paxos.handle(Event::Connected { peer, session, incarnation });
        }
    }

    pub(crate) fn close_session(&mut self, peer: ReplicaId, session: SessionNumber) {
        if self.held_sessions.get(&peer).is_some_and(|held| held.session == session) {
            self.held_sessions.remove(&peer);
        }
        self.paxos.handle(Event::Disconnected { peer, session });
    }

    /// Takes all sessions back from Paxos, which must not have exchanged anything in them.
    pub(crate) fn hold_sessions(&mut self, peers: &Peers) {
        for (peer, SessionInfo { number: session, incarnation, .. }) in peers.sessions() {
            self.paxos.handle(Event::Disconnected { peer, session });
            self.open_session(peer, session, incarnation, true);
        }
    }

    /// Passes the held sessions and their messages to Paxos.
    pub(crate) fn release_sessions(&mut self) {
        if self.has_unread_wal() {
            return;
        }
        for (peer, HeldSession { session, incarnation, envelopes }) in std::mem::take(&mut self.held_sessions) {
            self.paxos.handle(Event::Connected { peer, session, incarnation });
            envelopes.into_iter().for_each(|envelope| self.paxos.handle(Event::Received { peer, envelope }));
        }
    }

    #[cfg(test)]
    pub(crate) fn held_sessions(&self) -> usize {
        self.held_sessions.len()
    }

    /// Passes a message to Paxos, or holds it with its session. Returns whether Paxos received it while this replica
    /// was not a voter, so that it may be the message that admits this replica.
    pub(crate) fn receive(&mut self, peer: ReplicaId, envelope: Envelope) -> bool {
        if let Some(held) = self.held_sessions.get_mut(&peer) {
            held.envelopes.push(envelope);
            return false;
        }
        let was_silent = self.paxos.is_silent();
        self.paxos.handle(Event::Received { peer, envelope });
        was_silent
    }
}
