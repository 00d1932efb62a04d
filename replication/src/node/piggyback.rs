//! Piggybacks decisions: a Decide that none of a follower's clients wait for is sent with the next message to that
//! follower, or at the next tick. This saves a separate send per decision.
//!
//! No message is dropped or reordered, so to Paxos this looks like a connection that is occasionally slow (rule 12).

use super::message::PeerMessage;
use super::{Channel, Node, replica_of};
use crate::paxos::{Entry, Envelope, Message, ReplicaId};
use skink_engine::position::Instance;

/// The decisions that a peer waits for in a session, and those held back.
#[derive(Debug, Default)]
pub(super) struct Piggyback {
    /// A client of the peer may be waiting for this instance to be decided.
    awaited: Instance,
    /// The decided index that the peer has been sent, including held messages.
    told: Instance,
    /// Held Decide messages; at most as many as there were undecided entries when the last message was sent.
    held: Vec<Envelope>,
}

impl Piggyback {
    /// Records a message to the peer, from a log that ends at `accepted`. Returns whether it can be held.
    fn note(&mut self, peer: ReplicaId, message: &Message, accepted: Instance) -> bool {
        let is_of_others = |entry: &Entry| entry.payload().is_some_and(|id| replica_of(id.proxy) != Some(peer));
        match message {
            Message::Decide { decided, .. } => return std::mem::replace(&mut self.told, *decided) >= self.awaited,
            Message::AcceptDecide { decided, entries, .. } => {
                self.told = *decided;
                if !entries.iter().all(is_of_others) {
                    self.awaited = accepted;
                }
            }
            Message::ReadAnswer { index, .. } => self.awaited = self.awaited.max(*index),
            Message::AcceptSync { decided, .. } => (self.told, self.awaited) = (*decided, accepted),
            _ => {}
        }
        false
    }
}

impl Node {
    /// Holds a Paxos message if it can wait. Otherwise returns it, to be sent now.
    pub(super) fn hold_decision(&mut self, peer: ReplicaId, envelope: Envelope) -> Option<Envelope> {
        let can_wait = self.piggybacks.entry(peer).or_default().note(peer, &envelope.message, self.protocol.accepted());
        // A recovering replica, or its donor, waits for more than the messages show, and every replica waits for a stop
        // sign.
        if !can_wait || !self.all_peers_serve() || self.protocol.stop_sign().is_some() {
            return Some(envelope);
        }
        self.piggybacks.entry(peer).or_default().held.push(envelope);
        None
    }

    /// Sends the messages held for a peer. Must precede any other message to that peer.
    pub(super) fn send_decisions(&mut self, peer: ReplicaId) {
        let Some(piggyback) = self.piggybacks.get_mut(&peer) else { return };
        for envelope in std::mem::take(&mut piggyback.held) {
            self.send(peer, Channel::Control, &PeerMessage::Order(envelope));
        }
    }

    /// Sends the messages held for all peers.
    pub(super) fn send_all_decisions(&mut self) {
        let peers: Vec<ReplicaId> = self.piggybacks.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.send_decisions(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::{Instance, Message, Piggyback, ReplicaId};
    use crate::paxos::{Ballot, ReadId, Sequence, Sync};

    #[test]
    fn decides_covering_sync_or_read_index_are_not_held() {
        let at = |number| Instance::new(number).unwrap();
        let (ballot, sequence) = (Ballot::NONE, Sequence { sync: 1, number: 1 });
        let sync = Sync { after: at(1), gap_end: None, entries: Vec::new(), stop_sign: None };
        let sync = Message::AcceptSync { ballot, sequence, decided: at(1), sync };
        for first in [sync, Message::ReadAnswer { read: ReadId::new(1), index: at(3) }] {
            let mut piggyback = Piggyback::default();
            let mut can_wait = |message, accepted| piggyback.note(ReplicaId::new(2).unwrap(), &message, at(accepted));
            assert!(!can_wait(first, 3));
            let decides = [2, 3, 4].map(|decided| Message::Decide { ballot, sequence, decided: at(decided) });
            assert_eq!(decides.map(|decide| can_wait(decide, 4)), [false, false, true]);
        }
    }
}
