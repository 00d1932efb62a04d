//! The outputs that the runtime has not taken yet.
//!
//! While a leader's next WAL write waits for its turn, nothing in it can be decided. The leader then *holds* the
//! messages that only extend a follower's log, and sends them when that write starts. A follower thus wakes once for
//! each write, and starts its own in step. Any other message to it takes the held ones along, so their order is kept.

use super::output::{Channel, Output};
use crate::paxos::ReplicaId;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Ticks after a follower's last request during which nothing is held for it, because its clients wait for decisions.
const CLIENT_TICKS: u64 = 10;

/// A node's outputs, in order.
#[derive(Default)]
pub(crate) struct Outbox {
    outputs: Vec<Output>,
    /// The peers with a message on the control channel that cannot be held.
    urgent: SmallVec<ReplicaId, 4>,
    /// The tick of each peer's last request on behalf of its clients.
    last_requests: BTreeMap<ReplicaId, u64>,
}

impl Outbox {
    /// Queues an output. `only_extends_log` says that it is a message that may be held.
    pub(super) fn push(&mut self, output: Output, only_extends_log: bool) {
        if let Output::Send { peer, channel: Channel::Control, .. } = output
            && !only_extends_log
            && !self.urgent.contains(&peer)
        {
            self.urgent.push(peer);
        }
        self.outputs.push(output);
    }

    /// Records that a peer has passed on a write or a script of its clients, at the tick `now`.
    pub(crate) fn on_request(&mut self, peer: ReplicaId, now: u64) {
        self.last_requests.insert(peer, now);
    }

    /// Returns the outputs, including those that are held.
    pub(crate) fn outputs(&self) -> &[Output] {
        &self.outputs
    }

    /// Takes the outputs at the tick `now`. With `holds`, it keeps the messages that can wait.
    pub(crate) fn take(&mut self, holds: bool, now: u64) -> Vec<Output> {
        let urgent = std::mem::take(&mut self.urgent);
        if !holds {
            return std::mem::take(&mut self.outputs);
        }
        let has_clients = |peer: &ReplicaId| self.last_requests.get(peer).is_some_and(|last| now < last + CLIENT_TICKS);
        let is_due = |output: &mut Output| match output {
            Output::Send { peer, channel: Channel::Control, .. } => urgent.contains(peer) || has_clients(peer),
            _ => true,
        };
        self.outputs.extract_if(.., is_due).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{CLIENT_TICKS, Channel, Outbox, Output, ReplicaId};
    use crate::paxos::SessionNumber;

    fn push(outbox: &mut Outbox, peer: u8, number: u8, only_extends_log: bool) {
        let (peer, session, channel) = (ReplicaId::new(peer).unwrap(), SessionNumber::new(1), Channel::Control);
        outbox.push(
            Output::Send { peer, session, channel, head: vec![number], body: [].as_slice().into() },
            only_extends_log,
        );
    }

    fn take(outbox: &mut Outbox, holds: bool, now: u64) -> Vec<u8> {
        let number = |output| if let Output::Send { head, .. } = output { head[0] } else { unreachable!() };
        outbox.take(holds, now).into_iter().map(number).collect()
    }

    #[test]
    fn held_messages_leave_with_the_write_or_an_urgent_message() {
        let mut outbox = Outbox::default();
        push(&mut outbox, 2, 1, true);
        push(&mut outbox, 3, 2, true);
        assert!(take(&mut outbox, true, 0).is_empty());
        push(&mut outbox, 3, 3, false);
        assert_eq!(take(&mut outbox, true, 0), [2, 3]);
        push(&mut outbox, 3, 4, true);
        assert!(take(&mut outbox, true, 0).is_empty());
        assert_eq!(take(&mut outbox, false, 0), [1, 4]);
    }

    #[test]
    fn nothing_is_held_for_a_follower_with_clients() {
        let mut outbox = Outbox::default();
        outbox.on_request(ReplicaId::new(2).unwrap(), 5);
        for (now, taken) in [(4 + CLIENT_TICKS, 1), (5 + CLIENT_TICKS, 0)] {
            push(&mut outbox, 2, 1, true);
            assert_eq!(take(&mut outbox, true, now).len(), taken);
        }
    }
}
