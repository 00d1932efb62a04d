//! Batch headers: the part of a batch that consensus orders.
//!
//! A batch has three measures. Its *work* estimates the nanoseconds to replay it. Its *cost* expresses that in bytes,
//! for flow control, and is at least its payload's length. Its *weight* is the cost in units of a small batch.

mod keys;

pub use keys::{AccessKind, KeyDigests};

use keys::Parts;
use serde::{Deserialize, Serialize, Serializer};
use skink_engine::command::{Footprint, Plan};
use skink_engine::position::Instance;

/// A batch's identity: its proxy, the proxy's incarnation and a sequence number (O3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BatchId {
    /// The proxy.
    pub proxy: u32,
    /// Identifies one run of the proxy's process.
    pub incarnation: u64,
    /// Starts at 1 and has no gaps.
    pub sequence: u64,
}

/// The keys that a batch accesses.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "EncodedDigests<'static>")]
pub enum Digests {
    /// A known set of keys.
    Keys(KeyDigests),
    /// Potentially any key: the batch conflicts with every other batch.
    Everything,
}

/// The encoded form of [`Digests`].
#[derive(Serialize, Deserialize)]
enum EncodedDigests<'k> {
    /// None of the keys is [overwritten](AccessKind::Overwrite).
    Keys(Parts<'k>),
    Everything,
    /// The given number of the written keys are overwritten.
    Overwriting(u32, Parts<'k>),
}

impl Serialize for Digests {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match self {
            Digests::Keys(keys) if keys.overwritten() == 0 => EncodedDigests::Keys(keys.parts()),
            Digests::Keys(keys) => EncodedDigests::Overwriting(keys.overwritten() as u32, keys.parts()),
            Digests::Everything => EncodedDigests::Everything,
        };
        encoded.serialize(serializer)
    }
}

impl TryFrom<EncodedDigests<'_>> for Digests {
    type Error = &'static str;

    fn try_from(encoded: EncodedDigests<'_>) -> Result<Digests, &'static str> {
        match encoded {
            EncodedDigests::Keys(parts) => KeyDigests::from_parts(0, parts).map(Digests::Keys),
            EncodedDigests::Overwriting(count, parts) => KeyDigests::from_parts(count, parts).map(Digests::Keys),
            EncodedDigests::Everything => Ok(Digests::Everything),
        }
    }
}

impl Digests {
    /// Computes the digests of a batch's commands.
    pub fn of<'p>(plans: impl Iterator<Item = &'p Plan>) -> Digests {
        let mut touches = Vec::with_capacity(plans.size_hint().1.unwrap_or(0));
        for plan in plans {
            if plan.footprint() == Footprint::Everything {
                return Digests::Everything;
            }
            let is_blind = plan.is_blind();
            for (hash, access) in plan.hashes() {
                touches.push((hash.digest(), if is_blind { AccessKind::Overwrite } else { access.into() }));
            }
        }
        Digests::Keys(KeyDigests::new(touches))
    }
}

/// The only place in the log for the batch of a script round (L2).
///
/// Within one ballot, a leader only appends to its log, and a later leader adopts an entry only together with all
/// entries before it. So wherever the batch is in a log at this place, it follows exactly the batches that its draft
/// has assumed. A leader that would append it anywhere else appends [`Content::AbortedRound`] instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guard {
    /// The configuration and the ballot of the leader that has drafted it.
    pub leadership: (u32, u64),
    /// Its instance.
    pub instance: Instance,
}

/// The kind of entry that a header describes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Commands, whose payload is sent separately.
    Commands {
        /// Length of the encoded payload, in bytes.
        payload_len: u32,
        /// CRC-32 of those bytes.
        payload_crc: u32,
        /// The most bytes of records that the commands write, as far as their origin knows (S6).
        max_written: u64,
        /// The units of work, of about a nanosecond, that the commands' plans foresee. Work on collections is not
        /// included, because only execution can tell it.
        work: u32,
        /// The keys that the commands access.
        digests: Digests,
        /// Where the batch must be, if it is that of a script round.
        guard: Option<Guard>,
    },
    /// Every replica takes a checkpoint here.
    CheckpointMarker,
    /// Stands for the batch of a script round whose guard has failed. It has no payload and no effect.
    AbortedRound,
    /// Every replica takes a checkpoint here, and keeps it as a restore point. Since version 10.
    PointMarker,
}

impl Content {
    /// Returns whether every replica takes a checkpoint here.
    pub fn is_marker(&self) -> bool {
        matches!(self, Content::CheckpointMarker | Content::PointMarker)
    }

    /// Replaces the default bound on the bytes that the commands write by that of their admission.
    pub fn set_max_written(&mut self, bytes: u64) {
        if let Content::Commands { max_written, .. } = self {
            *max_written = bytes;
        }
    }

    /// Makes the commands those of a script round.
    pub(crate) fn set_guard(&mut self, new: Guard) {
        if let Content::Commands { guard, .. } = self {
            *guard = Some(new);
        }
    }
}

/// A batch's header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The batch's identity.
    pub id: BatchId,
    /// The cluster time when the batch was submitted, in milliseconds since 1970; made monotonic at delivery (E2).
    pub time_ms: u64,
    /// The entry that the header describes.
    pub content: Content,
}

/// The units of work to replay any batch, and each command or key in it.
const BATCH_WORK: u64 = 12_000;
pub(crate) const KEY_WORK: u64 = 1_250;
/// The least [cost](Header::cost) of a batch, in bytes, and the work of a batch with that cost: one with 16 keys.
const BATCH_COST: u64 = 8 << 10;
pub(crate) const WORK_PER_WEIGHT: u64 = BATCH_WORK + 16 * KEY_WORK;

impl Header {
    /// Returns whether the entry has a payload.
    pub fn has_payload(&self) -> bool {
        matches!(self.content, Content::Commands { .. })
    }

    /// Returns the guard, if this is the batch of a script round.
    pub fn guard(&self) -> Option<Guard> {
        if let Content::Commands { guard, .. } = self.content { guard } else { None }
    }

    /// Returns the header that stands for this one if its guard fails.
    pub(crate) fn aborted(&self) -> Header {
        Header { id: self.id, time_ms: self.time_ms, content: Content::AbortedRound }
    }

    /// Returns whether the batch may write a key with this digest.
    pub(crate) fn may_write(&self, digest: u32) -> bool {
        match &self.content {
            Content::Commands { digests: Digests::Keys(keys), .. } => keys.is_written(digest),
            Content::Commands { digests: Digests::Everything, .. } => true,
            Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound => false,
        }
    }

    /// Returns the units of work to replay the batch, apart from its work on collections.
    pub(crate) fn work(&self) -> u64 {
        match self.content {
            Content::Commands { work, .. } => BATCH_WORK + u64::from(work),
            Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound => BATCH_WORK,
        }
    }

    /// Returns the batch's work in the unit of flow control, which also bounds memory: bytes, of which a key counts
    /// 500.
    pub(crate) fn cost(&self) -> u64 {
        ((self.work() - BATCH_WORK) * 2 / 5).max(self.payload_len()).max(BATCH_COST)
    }

    /// Returns the number of small batches that cost as much as this one, which is at least 1.
    pub(crate) fn weight(&self) -> usize {
        (self.cost() / BATCH_COST) as usize
    }

    /// Returns the most bytes of records that the batch writes.
    pub(crate) fn max_written(&self) -> u64 {
        match self.content {
            Content::Commands { max_written, .. } => max_written,
            Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound => 0,
        }
    }

    /// Returns the length of the encoded payload in bytes, or 0 if there is none.
    pub fn payload_len(&self) -> u64 {
        match self.content {
            Content::Commands { payload_len, .. } => u64::from(payload_len),
            Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound => 0,
        }
    }

    /// Returns the number of key digests.
    pub fn key_count(&self) -> usize {
        match &self.content {
            Content::Commands { digests: Digests::Keys(keys), .. } => keys.len(),
            Content::Commands { .. } | Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AccessKind, Digests, KeyDigests};
    use skink_engine::command::{Command, DatabaseCommand, Put, PutMode, StringCommand};
    use skink_engine::key::{Key, KeyHash};
    use skink_engine::testing::{SEED, plan};

    #[test]
    fn million_updates_need_under_5_mb_of_headers() {
        let id = super::BatchId { proxy: 5 << 16, incarnation: 1 << 40, sequence: 1 << 30 };
        let digests = Digests::Keys(KeyDigests::new((0..50).map(|digest| (digest, AccessKind::Overwrite))));
        let content = super::Content::Commands {
            guard: None,
            payload_len: 52_000,
            payload_crc: u32::MAX,
            max_written: 0,
            work: 0,
            digests,
        };
        let header = postcard::to_vec(&super::Header { id, time_ms: 1 << 41, content }).unwrap();
        assert!(20_000 * header.len() < 5_000_000, "{} bytes each", header.len());
    }

    #[test]
    fn digests_cover_keys_or_everything() {
        let hash = |key: Key<'_>| KeyHash::of(key, SEED);
        let commands = [
            Command::from(StringCommand::Read { key: "a".into() }),
            Command::from(Put::new(PutMode::Upsert, "a", "1")),
            Command::from(StringCommand::Read { key: "b".into() }),
            Command::from(Put::new(PutMode::Upsert, "c", "1")),
            Command::from(Put::new(PutMode::Create, "d", "1")),
        ]
        .each_ref()
        .map(plan);
        let expected = [
            (b"a", AccessKind::Write),
            (b"b", AccessKind::Read),
            (b"c", AccessKind::Overwrite),
            (b"d", AccessKind::Write),
        ];
        let expected = expected.map(|(key, touch)| (hash(key.into()).digest(), touch));
        assert_eq!(Digests::of(commands.iter()), Digests::Keys(KeyDigests::new(expected)));
        let with_flush = [plan(&DatabaseCommand::FlushAll.into())];
        assert_eq!(Digests::of(commands.iter().chain(&with_flush)), Digests::Everything);
    }
}
