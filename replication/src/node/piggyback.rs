//! A Decide that no client of a follower waits for travels with the next message to it, or in the next tick
//! (`docs/decisions/0050-votes-first-decisions-later.md`).
//!
//! Nothing is left out and nothing overtakes: to the order this is a connection that is slow at times (rule 12).

use super::message::PeerMessage;
use super::{Channel, Node, replica_of};
use crate::paxos::{Entry, Envelope, Message, ReplicaId};
use skink_engine::position::Instance;

/// What a peer waits to hear in a session, and what it has not been told yet.
#[derive(Debug, Default)]
pub(super) struct Piggyback {
    /// Somebody there may wait until it knows this to be decided.
    awaited: Instance,
    /// It was told that this is, or will be by what is held.
    told: Instance,
    /// Decides: no more than entries were undecided when the last message left.
    held: Vec<Envelope>,
}

impl Piggyback {
    /// Takes note of a message to the peer, from a log that ends at `accepted`; whether it can wait.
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
    /// Keeps a message of the order if it can wait; else gives it back, to be sent now.
    pub(super) fn hold_decision(&mut self, peer: ReplicaId, envelope: Envelope) -> Option<Envelope> {
        let can_wait = self.piggybacks.entry(peer).or_default().note(peer, &envelope.message, self.protocol.accepted());
        // Who comes back waits for more than its messages show, also at its donor; and everybody waits for a stop sign.
        if !can_wait || !self.all_peers_serve() || self.protocol.stop_sign().is_some() {
            return Some(envelope);
        }
        self.piggybacks.entry(peer).or_default().held.push(envelope);
        None
    }

    /// Sends what is held for a peer: before anything else to it.
    pub(super) fn send_decisions(&mut self, peer: ReplicaId) {
        let Some(piggyback) = self.piggybacks.get_mut(&peer) else { return };
        for envelope in std::mem::take(&mut piggyback.held) {
            self.send(peer, Channel::Control, &PeerMessage::Order(envelope));
        }
    }

    /// The same for all peers.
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
    fn a_peer_waits_for_all_of_a_sync_and_for_the_index_of_a_read() {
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
