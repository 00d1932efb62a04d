//! What replicas say to each other, and its encoding.
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 1 | version of the session |
//! | 1 | 1 | kind |
//! | 2 | | by kind: postcard of the fields; of a payload and of a part of a file, then the bytes as they are |
//!
//! A field that changes, or a kind that is new, is a new version of all of it ([`WireVersion`]): where a session has an older one,
//! the message is encoded as that has it, or not sent.
//!
//! Peers are authenticated, and still may send anything: what can't be decoded is an error, and nothing is allocated
//! on the word of a length.

use super::divergence::LogSummary;
use super::handoff::message::Handoff;
use crate::alarm::AlarmSet;
use crate::encoding::extend;
use crate::header::{BatchId, Header};
use crate::paxos::{Envelope, MembershipChange, Request};
use crate::status::ReplicaStatus;
use crate::wire::WireVersion;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skink_engine::command;
use skink_engine::position::Instance;
use std::sync::Arc;
use thiserror::Error;

/// Bytes of a message of the order from which on its headers keep their digests in it: all that a replica has missed may come in one, and new
/// memory for it would take longer than to fetch it.
const SHARED_LEN: usize = 64 << 10;

/// A message between replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMessage {
    /// Of the order.
    Order(Envelope),
    /// Batches of the sender's clients, for the leader to give places to. Their payloads come by themselves.
    Propose(Vec<Arc<Header>>),
    /// A payload.
    Payload {
        /// Whose.
        id: BatchId,
        /// Its bytes.
        bytes: Bytes,
    },
    /// Asks for something that is missing.
    Ask(Request),
    /// Asks for the payload of an old batch, which no client waits for.
    AskOld {
        /// Whose.
        id: BatchId,
        /// Its place in the order.
        instance: Instance,
    },
    /// How the sender stands, and what its clock says, in milliseconds since 1970.
    Status(ReplicaStatus, u64),
    /// The sender's active alarms, whenever they change.
    Alarms(AlarmSet),
    /// What the sender's state adds up to at an instance (S3).
    Digest(StateDigest),
    /// A part of a checkpoint, for a replica that is too far behind.
    Transfer(Transfer),
    /// A step of a hand-off.
    Handoff(Handoff),
    /// A client of the sender changes the members.
    Change(MembershipChange),
    /// The leader does not make the change.
    ChangeRefused {
        /// The configuration that it would have changed.
        configuration: u32,
        /// Why.
        why: String,
    },
    /// What the sender has decided; the first message of a session.
    Summary(LogSummary),
    /// The receiver's summary contradicts the sender's log at this instance; the last message of a session.
    Diverged(Instance),
}

/// The sum of the segments' digests at an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    /// Where the cut is.
    pub instance: Instance,
    /// The sum.
    pub digest: u64,
}

/// A step of the transfer of a checkpoint. The donor's come in order, on one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transfer {
    /// It begins: the donor's manifest, as its file.
    Begin {
        /// The manifest's bytes.
        manifest: Bytes,
    },
    /// Bytes of a segment's file.
    Part {
        /// The last instance of the checkpoint that it is of.
        instance: Instance,
        /// The segment.
        segment: u16,
        /// Where in the file.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// No more is sent: everything was, unless it is damaged or declined.
    End {
        /// The last instance of the checkpoint.
        instance: Instance,
    },
    /// From the receiver: the rest is of no use to it.
    Declined {
        /// The last instance of the checkpoint.
        instance: Instance,
    },
}

/// Why a message can't be decoded.
#[derive(Debug, Clone, Error, PartialEq, Eq)]
#[error("a message can't be decoded: {0}")]
pub struct PeerMessageError(String);

mod kind {
    pub const ORDER: u8 = 1;
    pub const PROPOSE: u8 = 2;
    pub const PAYLOAD: u8 = 3;
    pub const ASK: u8 = 4;
    pub const STATUS: u8 = 5;
    pub const DIGEST: u8 = 6;
    pub const TRANSFER_BEGIN: u8 = 7;
    pub const TRANSFER_PART: u8 = 8;
    pub const TRANSFER_END: u8 = 9;
    pub const CHANGE: u8 = 10;
    pub const CHANGE_REFUSED: u8 = 11;
    pub const HANDOFF: u8 = 12;
    pub const ASK_OLD: u8 = 13;
    pub const TRANSFER_DECLINED: u8 = 14;
    pub const SUMMARY: u8 = 16;
    pub const DIVERGED: u8 = 17;
    pub const ALARMS: u8 = 18;
}

#[derive(Serialize, Deserialize)]
struct PartHead {
    instance: Instance,
    segment: u16,
    offset: u64,
}

impl PeerMessage {
    /// Its bytes in a session of this version, in two parts: long ones are not copied.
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
            PeerMessage::Digest(digest) => (extend(head(kind::DIGEST), digest), none),
            PeerMessage::Transfer(Transfer::Begin { manifest }) => (head(kind::TRANSFER_BEGIN), manifest.clone()),
            PeerMessage::Transfer(Transfer::Part { instance, segment, offset, bytes }) => {
                let part = PartHead { instance: *instance, segment: *segment, offset: *offset };
                (extend(head(kind::TRANSFER_PART), &part), bytes.clone())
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
            PeerMessage::Change(change) => (extend(head(kind::CHANGE), change), none),
            PeerMessage::ChangeRefused { configuration, why } => {
                (extend(head(kind::CHANGE_REFUSED), &(configuration, why)), none)
            }
        }
    }

    /// Reads one that came in a session of this version.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn decode(body: &Bytes, version: WireVersion) -> Result<PeerMessage, PeerMessageError> {
        let [found, kind, ..] = body[..] else { return Err(PeerMessageError("it is cut off".into())) };
        if found != version.get() {
            return Err(PeerMessageError(format!("it is of version {found}, and version {version} is spoken")));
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
                    return Err(PeerMessageError(format!("no order goes on behind instance {}", status.decided)));
                }
                PeerMessage::Status(status, time_ms)
            }
            kind::ALARMS => PeerMessage::Alarms(whole(&rest)?),
            kind::DIGEST => PeerMessage::Digest(whole(&rest)?),
            kind::TRANSFER_BEGIN => PeerMessage::Transfer(Transfer::Begin { manifest: rest }),
            kind::TRANSFER_PART => {
                let (PartHead { instance, segment, offset }, bytes) = split(&rest)?;
                PeerMessage::Transfer(Transfer::Part { instance, segment, offset, bytes })
            }
            kind::TRANSFER_END => PeerMessage::Transfer(Transfer::End { instance: whole(&rest)? }),
            kind::TRANSFER_DECLINED => PeerMessage::Transfer(Transfer::Declined { instance: whole(&rest)? }),
            kind::HANDOFF => PeerMessage::Handoff(handoff(&rest)?),
            kind::SUMMARY => PeerMessage::Summary(whole(&rest)?),
            kind::DIVERGED => PeerMessage::Diverged(whole(&rest)?),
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
    let (value, rest) = postcard::take_from_bytes::<T>(bytes).map_err(|error| PeerMessageError(error.to_string()))?;
    Ok((value, bytes.slice(bytes.len() - rest.len()..)))
}

fn whole<'b, T: Deserialize<'b>>(bytes: &'b Bytes) -> Result<T, PeerMessageError> {
    match split(bytes)? {
        (value, rest) if rest.is_empty() => Ok(value),
        (_, rest) => Err(PeerMessageError(format!("{} bytes too many", rest.len()))),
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
    if rest.is_empty() { Ok(headers) } else { Err(PeerMessageError(format!("{} bytes too many", rest.len()))) }
}

#[cfg(test)]
mod tests;
