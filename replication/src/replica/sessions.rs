//! The sessions with others, as the thread of a replica looks after them.

use super::cluster::Runner;
use crate::node::Channel as NodeChannel;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::transport::{Channel, Sent};
use bytes::Bytes;

impl Runner {
    pub(super) fn send_one(
        &mut self,
        peer: ReplicaId,
        session: SessionNumber,
        channel: NodeChannel,
        head: &[u8],
        body: &Bytes,
    ) {
        let wire = match channel {
            NodeChannel::Control => Channel::Control,
            NodeChannel::Payload => Channel::Payload,
        };
        // On a slow line a payload is asked for while it comes. Each copy would make the next one later, and be asked for longer.
        if wire == Channel::Payload && self.transport.is_sending(peer, wire, body) {
            return;
        }
        match (self.transport.send(peer, session, wire, head, body), channel) {
            (Sent::Buffered | Sent::NoSession, _) => {}
            // A payload that is missing is asked for.
            (Sent::Full, NodeChannel::Payload) => {}
            (Sent::Full, NodeChannel::Control) => {
                self.transport.give_up_session(peer, session, "it takes too long to take what is sent to it");
            }
            (Sent::TooLong, _) => {
                tracing::error!(%peer, len = head.len() + body.len(), "a message is too long to be sent")
            }
        }
    }

    /// A replica that can write nothing takes part in nothing: the others must see that.
    pub(super) fn leave_others_alone_if_stalled(&mut self) {
        if self.node.is_stalled() {
            let own = self.shared.options.cluster.as_ref().map_or(ReplicaId::FIRST, |cluster| cluster.own);
            self.end_sessions(&format!("the disk of replica {own} is full: it takes part again when there is room"));
        }
    }

    pub(super) fn end_sessions(&mut self, why: &str) {
        for (peer, (session, _)) in &self.sessions {
            self.transport.refuse_peer(*peer, *session, why.to_owned());
        }
    }

    /// Nothing is asked for again, and no donor given up, while it is coming: on a slow line a large value takes a while.
    pub(super) fn look_at_lines(&mut self) {
        for peer in self.sessions.keys() {
            if self.transport.take_is_busy(*peer, Channel::Payload) {
                self.node.line_is_busy();
            }
            if self.transport.is_within_long_message(*peer, Channel::Payload) {
                self.node.hears(*peer);
            }
        }
    }
}
