//! Sessions: the message stream between two replicas for the lifetime of one connection (rule 12).
//!
//! A session's messages arrive in order or not at all, and its queues are dropped with it. It ends on both sides when
//! its connection does, and OmniPaxos is notified of every new session.

use super::configuration::{Ballot, ReplicaId};
use super::message::Message;
use super::send_gate::Departing;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// A session's number. Later sessions between the same pair of replicas have higher numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct SessionNumber(u64);

impl SessionNumber {
    /// Creates a session number.
    pub fn new(number: u64) -> SessionNumber {
        SessionNumber(number)
    }

    /// Returns the number.
    pub fn get(self) -> u64 {
        self.0
    }
}

/// An open session with a peer.
#[derive(Debug)]
pub(super) struct PaxosSession {
    pub(super) number: SessionNumber,
    /// The peer's incarnation.
    pub(super) incarnation: u64,
    /// The ballot of the last Promise sent in this session (rule 8).
    pub(super) promised: Option<Ballot>,
    /// The ballot of the last Prepare in this session that counted as a heartbeat.
    pub(super) followed: Option<Ballot>,
    /// The peer's last vote, while it reaches beyond this leader's durable log (rule 7).
    pub(super) early_vote: Option<Message>,
    /// Messages waiting for payloads or a checkpoint, and those queued behind them.
    pub(super) inbound: VecDeque<Message>,
    pub(super) inbound_weight: usize,
    /// Messages waiting for the WAL to become durable.
    pub(super) outbound: VecDeque<Departing>,
    pub(super) outbound_weight: usize,
    /// Whether nothing was sent since the last probe interval.
    pub(super) is_idle: bool,
    /// Whether a restart was requested. Nothing more is sent or received.
    pub(super) is_ending: bool,
}

impl PaxosSession {
    fn new(number: SessionNumber, incarnation: u64) -> PaxosSession {
        PaxosSession {
            number,
            incarnation,
            promised: None,
            followed: None,
            early_vote: None,
            inbound: VecDeque::new(),
            inbound_weight: 0,
            outbound: VecDeque::new(),
            outbound_weight: 0,
            is_idle: false,
            is_ending: false,
        }
    }

    pub(super) fn push_inbound(&mut self, message: Message) {
        self.inbound_weight += message.weight();
        self.inbound.push_back(message);
    }

    pub(super) fn pop_inbound(&mut self) -> Option<Message> {
        let message = self.inbound.pop_front()?;
        self.inbound_weight -= message.weight();
        Some(message)
    }

    /// Returns whether the peer's promise for this ballot is queued.
    pub(super) fn has_waiting_promise(&self, of: Ballot) -> bool {
        self.inbound.iter().any(|message| matches!(message, Message::Promise { ballot, .. } if *ballot == of))
    }

    /// Drops the queues and accepts no more messages.
    pub(super) fn end(&mut self) {
        let PaxosSession { number, incarnation, .. } = *self;
        *self = PaxosSession { is_ending: true, ..PaxosSession::new(number, incarnation) };
    }
}

/// The open sessions.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    open: BTreeMap<ReplicaId, PaxosSession>,
}

impl Sessions {
    /// Opens a session that replaces the peer's current one. Returns `false` unless its number is higher.
    pub(super) fn open(&mut self, peer: ReplicaId, number: SessionNumber, incarnation: u64) -> bool {
        if self.open.get(&peer).is_some_and(|session| session.number >= number) {
            return false;
        }
        self.open.insert(peer, PaxosSession::new(number, incarnation));
        true
    }

    /// Removes a session if it is the peer's current one.
    pub(super) fn close(&mut self, peer: ReplicaId, number: SessionNumber) {
        if self.open.get(&peer).is_some_and(|session| session.number == number) {
            self.open.remove(&peer);
        }
    }

    /// Returns the active session with a peer.
    pub(super) fn get_mut(&mut self, peer: ReplicaId) -> Option<&mut PaxosSession> {
        self.open.get_mut(&peer).filter(|session| !session.is_ending)
    }

    /// Returns the active session with a peer.
    pub(super) fn get(&self, peer: ReplicaId) -> Option<&PaxosSession> {
        self.open.get(&peer).filter(|session| !session.is_ending)
    }

    /// Returns the peers with an active session, in ascending order.
    pub(super) fn peers(&self) -> Vec<ReplicaId> {
        self.open.iter().filter(|(_, session)| !session.is_ending).map(|(peer, _)| *peer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{ReplicaId, SessionNumber, Sessions};

    #[test]
    fn only_newer_session_replaces_current_one() {
        let peer = ReplicaId::new(2).unwrap();
        let number = SessionNumber::new;
        let mut sessions = Sessions::default();
        assert!(sessions.open(peer, number(5), 1));
        assert!(!sessions.open(peer, number(5), 1), "the same");
        assert!(!sessions.open(peer, number(4), 1), "an older one");
        sessions.close(peer, number(4));
        assert_eq!(sessions.peers(), [peer]);
        assert!(sessions.open(peer, number(6), 1));
        sessions.get_mut(peer).unwrap().end();
        assert!(sessions.get(peer).is_none() && sessions.peers().is_empty());
        assert!(!sessions.open(peer, number(6), 1), "it stays known until it is closed");
        sessions.close(peer, number(6));
        assert!(sessions.open(peer, number(1), 1), "numbers are compared only with an open session");
    }
}
