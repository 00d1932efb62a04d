//! Piggybacks decisions: a Decide that none of a follower's clients wait for is sent with the next message to that
//! follower, or at the next tick. This saves a separate send per decision.
//!
//! No message is dropped or reordered, so to Paxos this looks like a connection that is occasionally slow (rule 12).

use crate::paxos::{Entry, Envelope, Message, ReplicaId};
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// The decisions that a peer waits for in a session, and those held back.
#[derive(Debug, Default)]
struct Piggyback {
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
        let is_of_others = |entry: &Entry| entry.payload().is_some_and(|id| id.replica() != Some(peer));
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

/// The held decisions of all sessions.
#[derive(Default)]
pub(crate) struct Piggybacks(BTreeMap<ReplicaId, Piggyback>);

impl Piggybacks {
    /// Holds a Paxos message from a log that ends at `accepted`, if it can wait and `may_hold` agrees. Otherwise returns
    /// it, to be sent now.
    pub(crate) fn hold(
        &mut self,
        peer: ReplicaId,
        envelope: Envelope,
        accepted: Instance,
        may_hold: impl FnOnce() -> bool,
    ) -> Option<Envelope> {
        let piggyback = self.0.entry(peer).or_default();
        if !piggyback.note(peer, &envelope.message, accepted) || !may_hold() {
            return Some(envelope);
        }
        piggyback.held.push(envelope);
        None
    }

    /// Takes the messages held for a peer.
    pub(crate) fn take(&mut self, peer: ReplicaId) -> Vec<Envelope> {
        self.0.get_mut(&peer).map(|piggyback| std::mem::take(&mut piggyback.held)).unwrap_or_default()
    }

    pub(super) fn forget(&mut self, peer: ReplicaId) {
        self.0.remove(&peer);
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
