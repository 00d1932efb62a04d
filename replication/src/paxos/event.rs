//! The inputs (events) and outputs (effects) of the protocol state machine.
//!
//! To *deliver* an entry is to pass it on for execution once it is decided. A *frame* is the WAL record of one cycle's
//! changes. A *session* is one set of connections with a peer. The numbered rules are in `docs/internals/consensus.md`.
//!
//! A replica that has lost its disk is *silent*, and takes no part in consensus, until it is *seeded*: until it learns
//! that its barrier is decided.

use super::configuration::ReplicaId;
use super::durability::CycleNumber;
use super::entry::{Barrier, Entry};
use super::frame::{OrderingFrame, StopSign};
use super::message::{Envelope, Heartbeat, Request};
use super::read_index::ReadId;
use super::recovery::CheckpointMetadata;
use super::sessions::SessionNumber;
use crate::types::header::{BatchId, Header};
use skink_engine::position::{Instance, LogPosition};
use std::fmt;
use std::sync::Arc;

/// An input to the state machine.
#[derive(Debug, Clone)]
pub enum Event {
    /// One tick has elapsed.
    Tick,
    /// A session with a peer is open at both ends.
    Connected {
        /// The peer.
        peer: ReplicaId,
        /// The session number, higher than any earlier one between the two replicas.
        session: SessionNumber,
        /// The peer's incarnation, which identifies its data directory.
        incarnation: u64,
    },
    /// A session has ended. Its undelivered messages are lost.
    Disconnected {
        /// The peer.
        peer: ReplicaId,
        /// The session.
        session: SessionNumber,
    },
    /// A message arrived.
    Received {
        /// The sender.
        peer: ReplicaId,
        /// The message.
        envelope: Envelope,
    },
    /// A heartbeat arrived.
    HeartbeatReceived {
        /// The sender.
        peer: ReplicaId,
        /// The heartbeat.
        heartbeat: Heartbeat,
    },
    /// A peer requests a payload or a checkpoint.
    Asked {
        /// The peer.
        peer: ReplicaId,
        /// The request.
        request: Request,
    },
    /// A batch is proposed. Its payload must already be stored.
    Proposed {
        /// Its header.
        header: Arc<Header>,
    },
    /// A payload was appended to the WAL.
    PayloadStored {
        /// The batch.
        id: BatchId,
        /// The payload's position in the WAL.
        position: LogPosition,
    },
    /// The WAL's copy of a payload is corrupt.
    PayloadLost {
        /// The batch.
        id: BatchId,
        /// The batch's instance, if this replica has yet to execute it.
        needed: Option<Instance>,
    },
    /// The WAL is durable up to a cycle's frame.
    Durable {
        /// The cycle.
        cycle: CycleNumber,
    },
    /// A batch of reads needs a read index.
    ReadArrived {
        /// The batch.
        read: ReadId,
    },
    /// A cut was taken, for a local checkpoint or a donor's.
    Cut {
        /// Where a restart will start reading the WAL once the checkpoint is durable, according to
        /// [`Protocol::needed_by`].
        ///
        /// [`Protocol::needed_by`]: super::Protocol::needed_by
        log_position: LogPosition,
    },
    /// A local checkpoint is durable.
    CheckpointTaken {
        /// The last instance in it.
        instance: Instance,
    },
    /// A donor's checkpoint is durable here and replaces the executed state. Never sent to a silent replica (rule 14).
    CheckpointInstalled {
        /// Its manifest.
        checkpoint: CheckpointMetadata,
    },
    /// Old WAL files were removed.
    LogDropped {
        /// Start of the remaining WAL.
        before: LogPosition,
    },
    /// A membership change is proposed (rule 15).
    Reconfigured {
        /// The next configuration.
        next: StopSign,
    },
}

/// The reason a proposal or a batch of reads was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PaxosRefusal {
    /// This replica is not the leader. Holds the leader, if known.
    NotLeader(Option<ReplicaId>),
    /// The payload is not in the WAL.
    PayloadMissing,
    /// Too much is in flight; retry later.
    Busy,
    /// The configuration is ending.
    Ending,
}

/// A decided entry and its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivered {
    /// Position in the replicated log.
    pub instance: Instance,
    /// The cycle whose frame holds the entry. A replay from that frame also finds all later entries.
    pub cycle: CycleNumber,
    /// The entry.
    pub content: DeliveredContent,
}

impl Delivered {
    /// Returns the batch id, if the entry is a batch.
    pub fn batch(&self) -> Option<BatchId> {
        match &self.content {
            DeliveredContent::Header { header, .. } => Some(header.id),
            DeliveredContent::Barrier(_) | DeliveredContent::StopSign(_) => None,
        }
    }

    /// Returns the encoded payload's length in bytes, or 0 if there is no payload.
    pub(crate) fn payload_len(&self) -> u64 {
        if let DeliveredContent::Header { header, .. } = &self.content { header.payload_len() } else { 0 }
    }

    /// Returns whether the entry is a checkpoint marker.
    pub fn is_marker(&self) -> bool {
        matches!(&self.content, DeliveredContent::Header { header, .. } if header.content.is_marker())
    }

    /// Returns the id of the entry's payload if it is missing locally.
    pub(crate) fn lacks_payload(&self) -> Option<BatchId> {
        match &self.content {
            DeliveredContent::Header { header, payload: None } => Entry::Header(Arc::clone(header)).payload(),
            _ => None,
        }
    }
}

/// The content of a decided entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveredContent {
    /// A header.
    Header {
        /// The header.
        header: Arc<Header>,
        /// The payload's WAL position, if the header has a payload and it is stored locally. A missing one is fetched.
        payload: Option<LogPosition>,
    },
    /// A replica that lost its disk rejoins with a new incarnation.
    Barrier(Barrier),
    /// The configuration has ended.
    StopSign(Box<StopSign>),
}

/// Leadership as seen by this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// No leader is known.
    Unknown,
    /// This replica follows the given leader.
    Follows(ReplicaId),
    /// This replica is a candidate in the prepare phase.
    Prepares,
    /// This replica is the leader and accepts proposals.
    Leads,
}

impl fmt::Display for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Leadership::Unknown => f.write_str("unknown"),
            Leadership::Follows(leader) => write!(f, "replica {leader}"),
            Leadership::Prepares => f.write_str("this replica (preparing)"),
            Leadership::Leads => f.write_str("this replica"),
        }
    }
}

/// An action for the runtime. Effects must be performed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Append a frame to the WAL, after all previously stored payloads.
    Append {
        /// The cycle to report in [`Event::Durable`].
        cycle: CycleNumber,
        /// The frame.
        frame: OrderingFrame,
    },
    /// Send a message, if its session is still open.
    Send {
        /// The recipient.
        peer: ReplicaId,
        /// The message and its session.
        envelope: Envelope,
    },
    /// Send a heartbeat, on its own connection.
    SendHeartbeat {
        /// The recipient.
        peer: ReplicaId,
        /// The heartbeat.
        heartbeat: Heartbeat,
    },
    /// Request a payload or a checkpoint from a peer.
    Ask {
        /// The recipient.
        peer: ReplicaId,
        /// The request.
        request: Request,
    },
    /// Send a payload that a peer asked for.
    SendPayload {
        /// The recipient.
        peer: ReplicaId,
        /// The batch.
        id: BatchId,
        /// The payload's position in the WAL.
        position: LogPosition,
    },
    /// Send the newest checkpoint to a peer.
    SendCheckpoint {
        /// The recipient.
        peer: ReplicaId,
    },
    /// End a session, and open a new one.
    RestartSession {
        /// The peer.
        peer: ReplicaId,
        /// The session.
        session: SessionNumber,
        /// The reason, for logging.
        reason: &'static str,
    },
    /// Reject a peer with a stale incarnation (rule 14). It gets no session until it is seeded.
    RefusePeer {
        /// The peer.
        peer: ReplicaId,
        /// The peer's latest known incarnation.
        known: u64,
    },
    /// A peer has lost state that it acknowledged as durable. It will be resynchronized.
    Forgot {
        /// The peer.
        peer: ReplicaId,
    },
    /// Deliver decided entries. They are locally durable (rule 7), except that with `Protocol::learn_ahead` a follower
    /// delivers batches of commands earlier. Those are durable on a quorum.
    Deliver(Vec<Delivered>),
    /// A proposal was rejected.
    Refuse {
        /// The batch.
        id: BatchId,
        /// The reason.
        refusal: PaxosRefusal,
    },
    /// The reads may be answered once all writes to their keys up to this instance have been executed.
    ReadIndex {
        /// The batch.
        read: ReadId,
        /// The read index.
        index: Instance,
    },
    /// A batch of reads was rejected because too many are waiting.
    RefuseRead {
        /// The batch.
        read: ReadId,
    },
    /// Leadership has changed.
    LeadershipChanged(Leadership),
}
