//! The messages between replicas, and their encoding.
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 1 | wire version of the session |
//! | 1 | 1 | kind |
//! | 2 | | postcard encoding of the kind's fields; for a payload or a file chunk, followed by the raw bytes |
//!
//! Changing a field or adding a kind requires a new [`WireVersion`]. In a session with an older version, a message is
//! encoded in that version's format or not sent.
//!
//! Peers are authenticated, but their input is not trusted: undecodable input is an error, and no allocation is sized
//! by a length field.

pub mod handoff;

use super::users::UsersFingerprint;
use crate::batch::admission::Resources;
use crate::batch::round::{CallOutcome, Owner};
use crate::cluster::metadata::LogSummary;
use crate::cluster::starts::StartReport;
use crate::cluster::status::ReplicaStatus;
use crate::paxos::{Ballot, Envelope, MembershipChange, Message, ReplicaId, Request};
use crate::types::address::Advertised;
use crate::types::alarm::AlarmSet;
use crate::types::encoding::extend;
use crate::types::header::{BatchId, Header};
use crate::types::wire::WireVersion;
use bytes::Bytes;
use handoff::Handoff;
use serde::{Deserialize, Serialize};
use skink_engine::command;
use skink_engine::error::decoding_problem;
use skink_engine::key::{FileId, Generation};
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;

/// Size in bytes from which the headers of a Paxos message borrow their digests from it instead of copying them. One
/// message can hold everything that a replica missed, and allocating for that would take longer than receiving it.
const SHARED_LEN: usize = 64 << 10;

/// A message between replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMessage {
    /// A Paxos message.
    Order(Envelope),
    /// Headers of the sender's batches, for the leader to order. Their payloads are sent separately.
    Propose(Vec<Arc<Header>>),
    /// A payload.
    Payload {
        /// The batch that it belongs to.
        id: BatchId,
        /// Its bytes.
        bytes: Bytes,
    },
    /// Requests a missing payload or a checkpoint.
    Ask(Request),
    /// Requests the payload of an old batch, which no client waits for.
    AskOld {
        /// The batch.
        id: BatchId,
        /// Its position in the replicated log.
        instance: Instance,
    },
    /// The sender's status, and its clock in milliseconds since the Unix epoch.
    Status(ReplicaStatus, u64),
    /// The sender's active alarms, whenever they change.
    Alarms(AlarmSet),
    /// The sender's disk space and memory, whenever they change.
    Resources(Resources),
    /// The fingerprint of the sender's users, whenever it changes.
    Users(UsersFingerprint),
    /// The addresses at which clients reach the sender, once in each session.
    Addresses(Advertised),
    /// The members that the sender has not heard from recently, whenever they change.
    Overdue(Vec<ReplicaId>),
    /// The digest of the sender's state at an instance (S3).
    Digest(StateDigest),
    /// A message of a checkpoint transfer to a replica that is too far behind.
    Transfer(Transfer),
    /// A hand-off message.
    Handoff(Handoff),
    /// A membership change requested by a client of the sender.
    Change(MembershipChange),
    /// The leader rejects a membership change.
    ChangeRefused {
        /// The configuration that it would have changed.
        configuration: u32,
        /// The reason.
        why: String,
    },
    /// What the sender has decided; the first message of a session.
    Summary(LogSummary),
    /// The receiver's summary contradicts the sender's log at this instance; the last message of a session.
    Diverged(Instance),
    /// Measures the round-trip time. Carries the sender's monotonic time.
    Ping(Duration),
    /// The response to `Ping`, with the same time.
    Pong(Duration),
    /// Follows each `Pong`. Times are in milliseconds since the Unix epoch.
    Clock {
        /// The sender's system clock.
        system_ms: u64,
        /// Its cluster time, if a majority has agreed on that.
        agreed_ms: Option<u64>,
    },
    /// The sender's WAL latency whenever it changes; `None` if it has written too little.
    WalLatency(Option<WalLatency>),
    /// Bytes for the server on top of the receiver. They are not ordered, and may be lost.
    Note(Bytes),
    /// A message about script calls.
    Script(ScriptMessage),
    /// The sender works on a long script or command, and its last status still holds.
    Busy,
    /// A message about a damaged segment of a checkpoint.
    SegmentCopy(SegmentCopy),
    /// The starts of both replicas. It follows the summary, and is repeated when the sender has counted its start.
    Starts(StartReport),
}

/// A message between a replica that repairs its checkpoint and a peer that may have one of the same instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentCopy {
    /// Requests a part of a segment's file.
    Ask {
        /// The last instance of the checkpoint.
        instance: Instance,
        /// The segment.
        segment: u16,
        /// The byte offset in the file.
        offset: u64,
    },
    /// The response to `Ask`.
    Answer {
        /// The last instance of the checkpoint.
        instance: Instance,
        /// The segment.
        segment: u16,
        /// `None` if the sender has no such file, or cannot read it.
        part: Option<SegmentPart>,
    },
}

/// A part of a segment's file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentPart {
    /// The file's generation at the sender.
    pub generation: Generation,
    /// Its id, which the copy keeps.
    pub file: FileId,
    /// Its length in the sender's checkpoint, in bytes.
    pub length: u64,
    /// The sum that the pointers to its newest records must have.
    pub pointer_sum: u64,
    /// The byte offset of the part.
    pub offset: u64,
    /// The bytes.
    pub bytes: Bytes,
}

/// A message between the leader and a replica whose clients call scripts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptMessage {
    /// Asks the leader to run a submission of calls, in order.
    Run {
        /// Identifies the submission within the session.
        id: u64,
        /// The only ballot in which they may run.
        ballot: Ballot,
        /// The calls.
        calls: Vec<Bytes>,
        /// Their user.
        owner: Owner,
        /// The submission whose calls must all have run before these, if it was unanswered when they were sent.
        after: Option<u64>,
    },
    /// The response to `Run`.
    Ran {
        /// The submission.
        id: u64,
        /// The outcomes of its first calls. The others had no effect. Empty if the sender no longer leads, or if the
        /// submission that it follows has not run completely.
        outcomes: Vec<CallOutcome>,
    },
    /// The sender is about to stop, and wants no more calls in this session. Its own queued calls are declined.
    Closing,
    /// The response to `Closing`: all calls that the sender has sent are answered.
    Closed,
    /// The sender's round is long and still runs. It repeats this until the round ends.
    Running,
    /// Asks the leader to decline a submission that has not begun, because its client has left.
    Withdraw {
        /// The submission.
        id: u64,
    },
}

impl From<Handoff> for PeerMessage {
    fn from(message: Handoff) -> PeerMessage {
        PeerMessage::Handoff(message)
    }
}

impl From<Request> for PeerMessage {
    fn from(request: Request) -> PeerMessage {
        PeerMessage::Ask(request)
    }
}

/// The mean time of a replica's WAL writes, in the last few seconds that had any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalLatency {
    /// The mean of the fastest second.
    pub best: Duration,
    /// The mean of the slowest second.
    pub worst: Duration,
}

/// The sum of the segments' digests at an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    /// The instance of the cut.
    pub instance: Instance,
    /// The sum.
    pub digest: u64,
}

/// A message of a checkpoint transfer. The donor's messages arrive in order, on one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transfer {
    /// Starts the transfer with the donor's manifest, in its file format.
    Begin {
        /// The manifest's bytes.
        manifest: Bytes,
    },
    /// Bytes of a segment's file.
    Chunk {
        /// The last instance of the checkpoint.
        instance: Instance,
        /// The segment.
        segment: u16,
        /// The byte offset in the file.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// Ends the transfer. Everything has been sent, unless the checkpoint is corrupt or was declined.
    End {
        /// The last instance of the checkpoint.
        instance: Instance,
    },
    /// The receiver declines the rest of the checkpoint.
    Declined {
        /// The last instance of the checkpoint.
        instance: Instance,
    },
}

/// Why a message cannot be decoded.
#[derive(Debug, Clone, Error, PartialEq, Eq)]
#[error("cannot decode message: {0}")]
pub struct PeerMessageError(String);

mod kind {
    pub const ORDER: u8 = 1;
    pub const PROPOSE: u8 = 2;
    pub const PAYLOAD: u8 = 3;
    pub const ASK: u8 = 4;
    pub const STATUS: u8 = 5;
    pub const DIGEST: u8 = 6;
    pub const TRANSFER_BEGIN: u8 = 7;
    pub const TRANSFER_CHUNK: u8 = 8;
    pub const TRANSFER_END: u8 = 9;
    pub const CHANGE: u8 = 10;
    pub const CHANGE_REFUSED: u8 = 11;
    pub const HANDOFF: u8 = 12;
    pub const ASK_OLD: u8 = 13;
    pub const TRANSFER_DECLINED: u8 = 14;
    pub const SUMMARY: u8 = 16;
    pub const DIVERGED: u8 = 17;
    pub const ALARMS: u8 = 18;
    pub const USERS: u8 = 19;
    pub const ADDRESSES: u8 = 20;
    pub const OVERDUE: u8 = 21;
    pub const PING: u8 = 22;
    pub const PONG: u8 = 23;
    pub const NOTE: u8 = 24;
    pub const SCRIPT: u8 = 25;
    pub const BUSY: u8 = 26;
    pub const RESOURCES: u8 = 27;
    pub const CLOCK: u8 = 28;
    pub const WAL_LATENCY: u8 = 29;
    pub const SEGMENT_COPY: u8 = 30;
    pub const STARTS: u8 = 31;
}

#[derive(Serialize, Deserialize)]
struct ChunkHead {
    instance: Instance,
    segment: u16,
    offset: u64,
}

impl PeerMessage {
    /// Returns whether the message only brings batches or decisions to a follower.
    pub(crate) fn only_extends_log(&self) -> bool {
        match self {
            PeerMessage::Order(envelope) => {
                matches!(envelope.message, Message::AcceptDecide { .. } | Message::Decide { .. })
            }
            message => matches!(message, PeerMessage::Payload { .. }),
        }
    }

    /// Encodes the message for a session of this version, as a head and a body so that a large body is not copied.
    pub fn encode(&self, version: WireVersion) -> (Vec<u8>, Bytes) {
        let head = |kind| vec![version.get(), kind];
        let none = Bytes::new();
        match self {
            PeerMessage::Order(envelope) => (head(kind::ORDER), envelope.encode(version).into()),
            PeerMessage::Propose(headers) => {
                let mut bytes = extend(head(kind::PROPOSE), &(headers.len() as u64));
                for header in headers {
                    bytes = extend(bytes, header.as_ref());
                }
                (bytes, none)
            }
            PeerMessage::Payload { id, bytes } => (extend(head(kind::PAYLOAD), id), bytes.clone()),
            PeerMessage::Ask(request) => (extend(head(kind::ASK), request), none),
            PeerMessage::AskOld { id, instance } => (extend(head(kind::ASK_OLD), &(id, instance)), none),
            PeerMessage::Status(status, time_ms) => (extend(head(kind::STATUS), &(status, time_ms)), none),
            PeerMessage::Alarms(alarms) => (extend(head(kind::ALARMS), alarms), none),
            PeerMessage::Resources(resources) => (extend(head(kind::RESOURCES), resources), none),
            PeerMessage::Users(users) => (extend(head(kind::USERS), users), none),
            PeerMessage::Addresses(addresses) => (extend(head(kind::ADDRESSES), addresses), none),
            PeerMessage::Overdue(members) => (extend(head(kind::OVERDUE), members), none),
            PeerMessage::Digest(digest) => (extend(head(kind::DIGEST), digest), none),
            PeerMessage::Transfer(Transfer::Begin { manifest }) => (head(kind::TRANSFER_BEGIN), manifest.clone()),
            PeerMessage::Transfer(Transfer::Chunk { instance, segment, offset, bytes }) => {
                let part = ChunkHead { instance: *instance, segment: *segment, offset: *offset };
                (extend(head(kind::TRANSFER_CHUNK), &part), bytes.clone())
            }
            PeerMessage::Transfer(Transfer::End { instance }) => (extend(head(kind::TRANSFER_END), instance), none),
            PeerMessage::Transfer(Transfer::Declined { instance }) => {
                (extend(head(kind::TRANSFER_DECLINED), instance), none)
            }
            PeerMessage::Handoff(handoff) => {
                let fields = extend(head(kind::HANDOFF), handoff);
                match handoff.versions() {
                    Some(versions) => (extend(fields, &versions.len()), versions.clone()),
                    None => (fields, none),
                }
            }
            PeerMessage::Summary(summary) => (extend(head(kind::SUMMARY), summary), none),
            PeerMessage::Diverged(instance) => (extend(head(kind::DIVERGED), instance), none),
            PeerMessage::Ping(sent) => (extend(head(kind::PING), sent), none),
            PeerMessage::Pong(sent) => (extend(head(kind::PONG), sent), none),
            PeerMessage::Clock { system_ms, agreed_ms } => (extend(head(kind::CLOCK), &(system_ms, agreed_ms)), none),
            PeerMessage::WalLatency(latency) => (extend(head(kind::WAL_LATENCY), latency), none),
            PeerMessage::Note(bytes) => (head(kind::NOTE), bytes.clone()),
            PeerMessage::Script(message) => (extend(head(kind::SCRIPT), message), none),
            PeerMessage::Busy => (head(kind::BUSY), none),
            PeerMessage::SegmentCopy(message) => (extend(head(kind::SEGMENT_COPY), message), none),
            PeerMessage::Starts(report) => (extend(head(kind::STARTS), report), none),
            PeerMessage::Change(change) => (extend(head(kind::CHANGE), change), none),
            PeerMessage::ChangeRefused { configuration, why } => {
                (extend(head(kind::CHANGE_REFUSED), &(configuration, why)), none)
            }
        }
    }

    /// Decodes a message received in a session of this version.
    ///
    /// # Errors
    /// Fails if the message is malformed or has another version.
    pub fn decode(body: &Bytes, version: WireVersion) -> Result<PeerMessage, PeerMessageError> {
        let [found, kind, ..] = body[..] else { return Err(PeerMessageError("truncated".into())) };
        if found != version.get() {
            return Err(PeerMessageError(format!("got version {found}, but the session uses version {version}")));
        }
        let rest = body.slice(2..);
        Ok(match kind {
            kind::ORDER => {
                let decode = || Envelope::decode(&rest, version);
                let envelope = if rest.len() >= SHARED_LEN { command::share(&rest, decode) } else { decode() };
                PeerMessage::Order(envelope.map_err(|error| PeerMessageError(error.to_string()))?)
            }
            kind::PROPOSE => PeerMessage::Propose(headers(&rest)?),
            kind::PAYLOAD => {
                let (id, bytes) = split(&rest)?;
                PeerMessage::Payload { id, bytes }
            }
            kind::ASK => PeerMessage::Ask(whole(&rest)?),
            kind::ASK_OLD => {
                let (id, instance) = whole(&rest)?;
                PeerMessage::AskOld { id, instance }
            }
            kind::STATUS => {
                let (status, time_ms): (ReplicaStatus, u64) = whole(&rest)?;
                if status.decided >= Instance::MAX {
                    return Err(PeerMessageError(format!("decided instance {} is out of range", status.decided)));
                }
                PeerMessage::Status(status, time_ms)
            }
            kind::ALARMS => PeerMessage::Alarms(whole(&rest)?),
            kind::RESOURCES => PeerMessage::Resources(whole(&rest)?),
            kind::USERS => PeerMessage::Users(whole(&rest)?),
            kind::ADDRESSES => {
                let addresses: Advertised = whole(&rest)?;
                if !addresses.is_valid() {
                    return Err(PeerMessageError("an advertised host is invalid".into()));
                }
                PeerMessage::Addresses(addresses)
            }
            // Replica ids are single bytes.
            kind::OVERDUE if rest.len() > 256 => return Err(PeerMessageError("too many overdue members".into())),
            kind::OVERDUE => PeerMessage::Overdue(whole(&rest)?),
            kind::DIGEST => PeerMessage::Digest(whole(&rest)?),
            kind::TRANSFER_BEGIN => PeerMessage::Transfer(Transfer::Begin { manifest: rest }),
            kind::TRANSFER_CHUNK => {
                let (ChunkHead { instance, segment, offset }, bytes) = split(&rest)?;
                PeerMessage::Transfer(Transfer::Chunk { instance, segment, offset, bytes })
            }
            kind::TRANSFER_END => PeerMessage::Transfer(Transfer::End { instance: whole(&rest)? }),
            kind::TRANSFER_DECLINED => PeerMessage::Transfer(Transfer::Declined { instance: whole(&rest)? }),
            kind::HANDOFF => PeerMessage::Handoff(handoff(&rest)?),
            kind::SUMMARY => PeerMessage::Summary(whole(&rest)?),
            kind::DIVERGED => PeerMessage::Diverged(whole(&rest)?),
            kind::PING => PeerMessage::Ping(whole(&rest)?),
            kind::PONG => PeerMessage::Pong(whole(&rest)?),
            kind::CLOCK => {
                let (system_ms, agreed_ms) = whole(&rest)?;
                PeerMessage::Clock { system_ms, agreed_ms }
            }
            kind::WAL_LATENCY => PeerMessage::WalLatency(whole(&rest)?),
            kind::NOTE => PeerMessage::Note(rest),
            kind::SCRIPT => PeerMessage::Script(whole(&rest)?),
            kind::BUSY => whole(&rest).map(|()| PeerMessage::Busy)?,
            kind::SEGMENT_COPY => PeerMessage::SegmentCopy(whole(&rest)?),
            kind::STARTS if version.supports(ClusterVersion::V10) => PeerMessage::Starts(whole(&rest)?),
            kind::CHANGE => PeerMessage::Change(whole(&rest)?),
            kind::CHANGE_REFUSED => {
                let (configuration, why) = whole(&rest)?;
                PeerMessage::ChangeRefused { configuration, why }
            }
            other => return Err(PeerMessageError(format!("unknown kind {other}"))),
        })
    }
}

fn split<'b, T: Deserialize<'b>>(bytes: &'b Bytes) -> Result<(T, Bytes), PeerMessageError> {
    let (value, rest) =
        postcard::take_from_bytes::<T>(bytes).map_err(|error| PeerMessageError(decoding_problem(error).into()))?;
    Ok((value, bytes.slice(bytes.len() - rest.len()..)))
}

fn whole<'b, T: Deserialize<'b>>(bytes: &'b Bytes) -> Result<T, PeerMessageError> {
    match split(bytes)? {
        (value, rest) if rest.is_empty() => Ok(value),
        (_, rest) => Err(PeerMessageError(format!("{} trailing bytes", rest.len()))),
    }
}

fn handoff(bytes: &Bytes) -> Result<Handoff, PeerMessageError> {
    let (mut handoff, rest) = split::<Handoff>(bytes)?;
    match handoff.versions_mut() {
        Some(versions) => *versions = rest.slice_ref(whole(&rest)?),
        None => whole::<()>(&rest)?,
    }
    Ok(handoff)
}

fn headers(bytes: &Bytes) -> Result<Vec<Arc<Header>>, PeerMessageError> {
    let (count, mut rest) = split::<u64>(bytes)?;
    let mut headers = Vec::new();
    for _ in 0..count {
        let (header, after) = split::<Header>(&rest)?;
        headers.push(Arc::new(header));
        rest = after;
    }
    if rest.is_empty() { Ok(headers) } else { Err(PeerMessageError(format!("{} trailing bytes", rest.len()))) }
}

#[cfg(test)]
mod tests;
