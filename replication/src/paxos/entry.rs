//! Entries of the replicated log.

use super::configuration::ReplicaId;
use crate::types::header::{BatchId, Content, Header};
use omnipaxos::storage::{Entry as ObjectEntry, NoSnapshot};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A batch header, shared between clones.
    Header(#[serde(with = "shared")] Arc<Header>),
    /// Marks that everything before it was decided without the replica that rejoins with this incarnation (rule 14).
    Barrier(Barrier),
}

/// Marks the end of the entries that a replica's lost disk may have voted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Barrier {
    /// The replica that lost its disk.
    pub replica: ReplicaId,
    /// Its new incarnation.
    pub incarnation: u64,
}

impl Entry {
    /// Maximum encoded size of an entry in bytes, excluding its key digests.
    pub(super) const MAX_FIXED_LEN: u64 = 74;

    /// Returns an upper bound on the encoded size, in bytes.
    pub(crate) fn max_encoded_len(&self) -> u64 {
        Entry::MAX_FIXED_LEN + 4 * self.key_count() as u64
    }

    /// Returns the exact encoded size, in bytes.
    pub(super) fn encoded_len(&self) -> usize {
        match postcard::serialized_size(self) {
            Ok(len) => len,
            Err(error) => unreachable!("entries can be encoded: {error}"),
        }
    }

    /// Returns a checksum that distinguishes this entry from others at the same instance. Checkpoints store it, so it
    /// is part of the on-disk format.
    pub(super) fn fingerprint(&self) -> u32 {
        let words = match self {
            Entry::Header(header) => {
                let BatchId { proxy, incarnation, sequence } = header.id;
                let payload_crc = match header.content {
                    Content::Commands { payload_crc, .. } => payload_crc,
                    Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound => 0,
                };
                [u64::from(proxy) << 32 | u64::from(payload_crc), incarnation, sequence, header.time_ms]
            }
            Entry::Barrier(Barrier { replica, incarnation }) => [u64::from(replica.get()), *incarnation, 0, 0],
        };
        crc32fast::hash(words.map(u64::to_le_bytes).as_flattened())
    }

    /// Returns the id of the payload that this entry needs, if any.
    pub fn payload(&self) -> Option<BatchId> {
        match self {
            Entry::Header(header) => header.has_payload().then_some(header.id),
            Entry::Barrier(_) => None,
        }
    }

    /// Returns the number of key digests, which dominate an entry's size.
    pub fn key_count(&self) -> usize {
        match self {
            Entry::Header(header) => header.key_count(),
            Entry::Barrier(_) => 0,
        }
    }

    /// Returns the payload's length in bytes.
    pub fn payload_len(&self) -> u64 {
        match self {
            Entry::Header(header) => header.payload_len(),
            Entry::Barrier(_) => 0,
        }
    }
}

/// A log position as OmniPaxos sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LogItem {
    /// An entry.
    Entry(Entry),
    /// Stands for all positions below this length, which are not available as entries.
    Gap(usize),
}

impl ObjectEntry for LogItem {
    type Snapshot = NoSnapshot;
}

/// Serializes an `Arc<Header>` as a plain header.
mod shared {
    use crate::types::header::Header;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::sync::Arc;

    pub(super) fn serialize<S: Serializer>(header: &Arc<Header>, serializer: S) -> Result<S::Ok, S::Error> {
        header.as_ref().serialize(serializer)
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Arc<Header>, D::Error> {
        Header::deserialize(deserializer).map(Arc::new)
    }
}
