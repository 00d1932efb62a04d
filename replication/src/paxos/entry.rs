//! What the log holds.

use super::configuration::ReplicaId;
use crate::header::{BatchId, Content, Header};
use omnipaxos::storage::{Entry as ObjectEntry, NoSnapshot};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A header. Copies share it.
    Header(#[serde(with = "shared")] Arc<Header>),
    /// Everything before it was decided without the replica that comes back with this incarnation (rule 14).
    Barrier(Barrier),
}

/// The end of what a replica's lost disk may have voted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Barrier {
    /// The replica.
    pub replica: ReplicaId,
    /// Its new incarnation.
    pub incarnation: u64,
}

impl Entry {
    /// Bytes that one takes beside the digests of its keys, at most.
    pub(super) const MAX_FIXED_LEN: u64 = 64;

    /// Bytes that it takes in a message or a frame, at most.
    pub(crate) fn max_encoded_len(&self) -> u64 {
        Entry::MAX_FIXED_LEN + 4 * self.key_count() as u64
    }

    /// Bytes that it takes in a message or a frame.
    pub(super) fn encoded_len(&self) -> usize {
        match postcard::serialize_with_flavor(self, postcard::ser_flavors::Size::default()) {
            Ok(len) => len,
            Err(error) => unreachable!("entries can be encoded: {error}"),
        }
    }

    /// A checksum that tells this entry from another one at the same instance. Checkpoints store it: it is a format.
    pub(super) fn fingerprint(&self) -> u32 {
        let words = match self {
            Entry::Header(header) => {
                let BatchId { proxy, incarnation, sequence } = header.id;
                let payload_crc = match header.content {
                    Content::Commands { payload_crc, .. } => payload_crc,
                    Content::CheckpointMarker => 0,
                };
                [u64::from(proxy) << 32 | u64::from(payload_crc), incarnation, sequence, header.time_ms]
            }
            Entry::Barrier(Barrier { replica, incarnation }) => [u64::from(replica.get()), *incarnation, 0, 0],
        };
        crc32fast::hash(words.map(u64::to_le_bytes).as_flattened())
    }

    /// The id of the payload that the entry needs.
    pub fn payload(&self) -> Option<BatchId> {
        match self {
            Entry::Header(header) => match header.content {
                Content::Commands { .. } => Some(header.id),
                Content::CheckpointMarker => None,
            },
            Entry::Barrier(_) => None,
        }
    }

    /// How many digests of keys it has, which are nearly all of it.
    pub fn key_count(&self) -> usize {
        match self {
            Entry::Header(header) => header.key_count(),
            Entry::Barrier(_) => 0,
        }
    }

    /// Length of that payload, in bytes.
    pub fn payload_len(&self) -> u64 {
        match self {
            Entry::Header(header) => header.payload_len(),
            Entry::Barrier(_) => 0,
        }
    }
}

/// What the object sees at a position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Slot {
    /// An entry.
    Entry(Entry),
    /// The log is kept from this length on only. One stands for all positions below.
    Gap(usize),
}

impl ObjectEntry for Slot {
    type Snapshot = NoSnapshot;
}

/// A shared header is encoded as the header.
mod shared {
    use crate::header::Header;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::sync::Arc;

    pub(super) fn serialize<S: Serializer>(header: &Arc<Header>, serializer: S) -> Result<S::Ok, S::Error> {
        header.as_ref().serialize(serializer)
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Arc<Header>, D::Error> {
        Header::deserialize(deserializer).map(Arc::new)
    }
}
