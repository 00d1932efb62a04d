//! Transport events, channels and send results.

use crate::paxos::{ReplicaId, SessionNumber};
use crate::types::wire::WireVersion;
use bytes::Bytes;

/// One of a session's connections. Messages on a channel arrive in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Channel {
    /// Election messages, a few bytes each, with the highest priority.
    Heartbeat,
    /// Consensus messages and other urgent traffic.
    Control,
    /// Payloads and other bulk data.
    Payload,
}

impl Channel {
    /// All channels, in order of priority.
    pub const ALL: [Channel; 3] = [Channel::Heartbeat, Channel::Control, Channel::Payload];
}

/// An event returned by a poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransportEvent {
    /// A session with a peer is open: all its connections are authenticated.
    Connected {
        /// The peer.
        peer: ReplicaId,
        /// The session number, higher than that of any earlier session between the two replicas.
        session: SessionNumber,
        /// Identifies the peer's data directory.
        incarnation: u64,
        /// The negotiated wire version.
        version: WireVersion,
    },
    /// An open session has ended. Messages that have not arrived yet never will.
    Disconnected {
        /// The peer.
        peer: ReplicaId,
        /// The session.
        session: SessionNumber,
    },
    /// A message arrived. A session's messages come between its `Connected` and `Disconnected` events.
    Received {
        /// The sender.
        peer: ReplicaId,
        /// The session that carried the message.
        session: SessionNumber,
        /// The channel that carried the message.
        channel: Channel,
        /// The message body.
        body: Bytes,
    },
    /// An authenticated peer sent its announcement, in a discovery started by either end.
    Discovered {
        /// The peer.
        peer: ReplicaId,
        /// The encoded announcement.
        blob: Bytes,
        /// What the peer has passed to [`set_reliable`](super::Transport::set_reliable).
        is_reliable: bool,
        /// Whether this replica dialed the peer, which shows that its address for that peer is right.
        is_outgoing: bool,
        /// The newest wire version that both ends support.
        version: WireVersion,
    },
    /// A warning for the operator. Each peer and text is reported once, until a session has been stable or ten minutes
    /// have passed.
    Warning {
        /// The peer concerned, if known.
        peer: Option<ReplicaId>,
        /// What is wrong, and what to do.
        text: String,
    },
}

/// The result of sending a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Sent {
    /// The message is queued, and arrives unless the session ends.
    Buffered,
    /// The session has ended, or none is open.
    NoSession,
    /// The send queue is full. No part of the message was sent.
    Full,
    /// The message exceeds the channel's length limit.
    TooLong,
}
