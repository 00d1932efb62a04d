//! Peers' durable high-water marks, used to detect a disk that has lost acknowledged writes.
//!
//! A peer's promise only increases, and so does its log, ordered by accepted round and then by length. A peer that
//! reports less than before was restored from an older copy or has lost synced writes. A quorum that counted on it may
//! be invalid until the leader has resynchronized it.

use super::configuration::{Ballot, ReplicaId};
use super::message::Message;
use super::sessions::{PaxosSession, SessionNumber};
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// The highest state that a peer has reported.
#[derive(Debug, Clone, Copy, Default)]
struct Word {
    promise: Ballot,
    /// The accepted round and the last accepted instance.
    log: (Ballot, Instance),
}

#[derive(Debug, Default)]
struct Memory {
    incarnation: u64,
    session: SessionNumber,
    /// The mark for the current session, within which a delayed message is not a regression.
    now: Word,
    /// The mark for earlier sessions.
    before: Word,
}

/// The high-water mark of each peer, as observed by this replica.
#[derive(Debug, Default)]
pub(super) struct HighWaterMarks {
    peers: BTreeMap<ReplicaId, Memory>,
}

impl HighWaterMarks {
    /// Records a peer's message. Returns `false`, once per regression, if it reports less than in earlier sessions.
    pub(super) fn holds(&mut self, peer: ReplicaId, session: &PaxosSession, message: &Message) -> bool {
        let (promise, log) = match message {
            Message::PrepareRequest { ballot } | Message::NotAccepted { ballot } => (*ballot, None),
            Message::Promise { ballot, accepted_round, accepted, .. } => (*ballot, Some((*accepted_round, *accepted))),
            Message::Accepted { ballot, accepted } => (*ballot, Some((*ballot, *accepted))),
            _ => return true,
        };
        let memory = self.peers.entry(peer).or_default();
        if memory.incarnation != session.incarnation {
            *memory = Memory { incarnation: session.incarnation, ..Memory::default() };
        }
        if memory.session != session.number {
            let (now, before) = (std::mem::take(&mut memory.now), memory.before);
            memory.before = Word { promise: now.promise.max(before.promise), log: now.log.max(before.log) };
            memory.session = session.number;
        }
        let (now, before) = (&mut memory.now, memory.before);
        *now = Word { promise: now.promise.max(promise), log: now.log.max(log.unwrap_or_default()) };
        let holds = promise >= before.promise && log.is_none_or(|log| log >= before.log);
        if !holds {
            memory.before = Word::default();
        }
        holds
    }
}

#[cfg(test)]
mod tests {
    use super::super::sessions::Sessions;
    use super::{Ballot, HighWaterMarks, Instance, Message, ReplicaId, SessionNumber};

    #[test]
    fn regression_across_sessions_is_detected() {
        let ballot = |number| Ballot::new(number, ReplicaId::new(1).unwrap());
        let at = |number| Instance::new(number).unwrap();
        let accepted = |round, last| Message::Accepted { ballot: ballot(round), accepted: at(last) };
        let promise = |number, round, last| {
            let (ballot, accepted_round) = (ballot(number), ballot(round));
            Message::Promise { ballot, accepted_round, decided: at(0), accepted: at(last), sync: None }
        };
        let request = |number| Message::PrepareRequest { ballot: ballot(number) };
        let mut high_water = HighWaterMarks::default();
        let mut holds = |peer, session, incarnation, message| {
            let peer = ReplicaId::new(peer).unwrap();
            let mut sessions = Sessions::default();
            sessions.open(peer, SessionNumber::new(session), incarnation);
            high_water.holds(peer, sessions.get(peer).unwrap(), &message)
        };
        assert!(holds(3, 1, 1, accepted(2, 10)));
        assert!(holds(3, 1, 1, accepted(2, 9)), "a late one");
        assert!(holds(3, 2, 1, request(2)) && holds(3, 2, 1, promise(2, 2, 10)));
        assert!(!holds(3, 3, 1, accepted(2, 9)), "a shorter log");
        assert!(holds(3, 3, 1, accepted(2, 9)), "reported only once");
        assert!(holds(3, 4, 1, promise(3, 2, 10)));
        assert!(!holds(3, 5, 1, promise(4, 1, 20)), "a longer log of an older round");
        assert!(!holds(3, 6, 1, request(2)), "an older promise");
        assert!(holds(3, 7, 1, promise(5, 3, 4)), "a later leader's log may be shorter");
        assert!(holds(3, 8, 2, promise(3, 0, 0)), "another disk");
        assert!(holds(2, 1, 1, promise(1, 0, 0)), "another peer");
    }
}
