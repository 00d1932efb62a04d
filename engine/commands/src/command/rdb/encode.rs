//! Writes the payloads of `DUMP` and `FUNCTION DUMP`. The caller follows the order of each encoding:
//!
//! | type | after [`Encoder::begin`] |
//! | --- | --- |
//! | string | the string |
//! | list, set | the number of elements, the elements |
//! | sorted set | the number of members; for each, the member and its score |
//! | hash | the number of fields; for each, [`Encoder::field`] |
//! | stream | the number of nodes, the nodes, [`Encoder::counters`], the groups |
//!
//! A server refuses a payload with a later version of RDB than its own, so a payload gets the lowest one that its
//! contents need. A stream has three encodings, each with more fields than the one before. The encoder writes all of
//! those fields, and in the end drops the newer ones if an older encoding implies their values.

use super::input::CHECKSUM;
use super::listpack::{Builder, is_ambiguous};
use super::stream::Extent;
use super::value::{HASH, HASH_WITH_EXPIRY, LIST, SET, SORTED_SET, STREAM_1, STREAM_2, STREAM_3, STRING};
use super::{EntryId, LIBRARY};
use crate::version::ClusterVersion;
use std::ops::Range;
use thiserror::Error;

/// The versions of RDB that Skink writes, by the release that introduced each.
#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    /// The first with `DUMP`.
    #[default]
    Redis2_6 = 6,
    Redis4 = 8,
    Redis5 = 9,
    Redis7_0 = 10,
    Redis7_2 = 11,
    Redis7_4 = 12,
}

/// The kinds of value that a payload can hold. RDB fixes them, whatever types Skink has.
#[allow(missing_docs, reason = "each variant is named after its type")]
#[derive(Debug, Clone, Copy)]
pub enum Encoding {
    String,
    List,
    Set,
    SortedSet,
    /// `earliest_ms` is the earliest expiry of its fields, or 0 if none expires.
    Hash {
        earliest_ms: u64,
    },
    Stream,
}

/// A stream has a string of this length, for which no encoding is safe on all servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "the stream has a field or value of exactly {0} bytes, which releases of Redis and Valkey encode in incompatible \
     ways, so a payload could crash the server that restores it; move the key with `skink export --format resp`, or \
     use COPY"
)]
pub struct Ambiguous(pub usize);

impl Ambiguous {
    /// Checks the fields and values of a stream entry.
    ///
    /// # Errors
    /// One of them has such a length.
    pub fn check(fields: &[&[u8]]) -> Result<(), Ambiguous> {
        fields.iter().map(|text| text.len()).find(|len| is_ambiguous(*len)).map_or(Ok(()), |len| Err(Ambiguous(len)))
    }
}

/// What follows the nodes of a stream.
#[allow(missing_docs, reason = "XINFO STREAM reports the same fields")]
pub struct StreamCounters {
    pub len: u64,
    pub last_id: EntryId,
    pub first_id: EntryId,
    pub max_deleted_id: EntryId,
    pub entries_added: u64,
}

/// The entries in each node of a stream but the last, as in Redis by default.
pub const STREAM_NODE_LEN: u64 = 100;

/// A payload in progress. Times are in milliseconds since the Unix epoch.
#[derive(Default)]
pub struct Encoder {
    bytes: Vec<u8>,
    /// The earliest expiry of a hash's fields, to which the others are relative, or 0 if none expires.
    earliest_ms: u64,
    /// The lowest version that the contents so far need.
    version: Version,
    /// The ranges of `bytes` that only payloads from a certain version on have.
    optional: Vec<(Version, Range<usize>)>,
    stream: Option<Extent>,
}

impl Encoder {
    /// Begins a value.
    pub fn begin(encoding: Encoding) -> Encoder {
        let (kind, version, earliest_ms) = match encoding {
            Encoding::String => (STRING, Version::Redis2_6, 0),
            Encoding::List => (LIST, Version::Redis2_6, 0),
            Encoding::Set => (SET, Version::Redis2_6, 0),
            Encoding::SortedSet => (SORTED_SET, Version::Redis4, 0),
            Encoding::Hash { earliest_ms: 0 } => (HASH, Version::Redis2_6, 0),
            Encoding::Hash { earliest_ms } => (HASH_WITH_EXPIRY, Version::Redis7_4, earliest_ms),
            Encoding::Stream => (STREAM_1, Version::Redis5, 0),
        };
        let mut encoder = Encoder { bytes: vec![kind], earliest_ms, version, ..Encoder::default() };
        if kind == HASH_WITH_EXPIRY {
            encoder.time(Some(earliest_ms));
        }
        encoder
    }

    /// Appends a number, such as a length.
    pub fn number(&mut self, number: u64) {
        match number {
            ..0x40 => self.bytes.push(number as u8),
            0x40..0x4000 => self.bytes.extend((0x4000 | number as u16).to_be_bytes()),
            0x4000..0x1_0000_0000 => self.bytes.extend([0x80].into_iter().chain((number as u32).to_be_bytes())),
            _ => self.bytes.extend([0x81].into_iter().chain(number.to_be_bytes())),
        }
    }

    /// Appends a string.
    pub fn string(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    /// Appends a score.
    pub fn score(&mut self, score: f64) {
        self.bytes.extend(score.to_le_bytes());
    }

    /// Appends a time, or the mark for none.
    pub fn time(&mut self, time_ms: Option<u64>) {
        self.bytes.extend(time_ms.unwrap_or(u64::MAX).to_le_bytes());
    }

    /// Appends a field, whose time is 0 if it does not expire.
    pub fn field(&mut self, name: &[u8], value: &[u8], expires_at_ms: u64) {
        if self.earliest_ms != 0 {
            self.number(if expires_at_ms == 0 { 0 } else { expires_at_ms.saturating_sub(self.earliest_ms) + 1 });
        }
        self.string(name);
        self.string(value);
    }

    fn id(&mut self, (ms, sequence): EntryId) {
        self.number(ms);
        self.number(sequence);
    }

    /// Appends fields that exist since `version`. The payload needs that, unless older encodings imply their values.
    fn since(&mut self, version: Version, are_implied: bool, append: impl FnOnce(&mut Encoder)) {
        let start = self.bytes.len();
        append(self);
        self.optional.push((version, start..self.bytes.len()));
        if !are_implied {
            self.version = self.version.max(version);
        }
    }

    /// Appends the counters of a stream.
    pub fn counters(
        &mut self,
        StreamCounters { len, last_id, first_id, max_deleted_id, entries_added }: StreamCounters,
    ) {
        self.stream = Some(Extent { len, first_id, last_id });
        self.number(len);
        self.id(last_id);
        self.since(Version::Redis7_0, max_deleted_id == (0, 0) && entries_added == len, |encoder| {
            encoder.id(first_id);
            encoder.id(max_deleted_id);
            encoder.number(entries_added);
        });
    }

    /// Begins a consumer group. Its pending entries and its consumers follow, each after their number.
    pub fn group(&mut self, name: &[u8], last_id: EntryId, entries_read: Option<u64>) {
        self.string(name);
        self.id(last_id);
        let is_implied = self.stream.is_some_and(|extent| extent.implied_entries_read(last_id) == entries_read);
        self.since(Version::Redis7_0, is_implied, |encoder| encoder.number(entries_read.unwrap_or(u64::MAX)));
    }

    /// Begins a consumer. The number of its pending entries and their ids follow.
    pub fn consumer(&mut self, name: &[u8], seen_at_ms: u64, active_at_ms: Option<u64>) {
        self.string(name);
        self.time(Some(seen_at_ms));
        self.since(Version::Redis7_2, active_at_ms == Some(seen_at_ms), |encoder| encoder.time(active_at_ms));
    }

    /// Appends the id of a pending entry.
    pub fn pending_id(&mut self, (ms, sequence): EntryId) {
        self.bytes.extend([ms, sequence].into_iter().flat_map(u64::to_be_bytes));
    }

    /// Appends a node of a stream, unless it is empty.
    pub fn node(&mut self, StreamNode { base, count, entries }: StreamNode) {
        if count == 0 {
            return;
        }
        self.number(16);
        self.pending_id(base);
        let mut header = Builder::default();
        // No entry is deleted, and they share no fields.
        [count as i64, 0, 0, 0].into_iter().for_each(|number| header.integer(number));
        self.string(&header.finish_with(entries));
    }

    /// Appends the source of a function library, to an encoder without a value.
    pub fn library(&mut self, source: &[u8]) {
        self.version = Version::Redis7_0;
        self.bytes.push(LIBRARY);
        self.string(source);
    }

    /// Takes the bytes so far, for a file. A stream keeps the fields of its newest encoding.
    pub(super) fn drain(&mut self) -> std::vec::Drain<'_, u8> {
        self.optional.clear();
        self.bytes.drain(..)
    }

    /// Returns the payload, with its version and checksum.
    pub fn finish(self) -> Vec<u8> {
        self.finish_at(ClusterVersion::NEWEST)
    }

    /// Returns the payload as a cluster at this version writes it.
    pub fn finish_at(mut self, cluster_version: ClusterVersion) -> Vec<u8> {
        let lowest = if cluster_version < ClusterVersion::V10 { Version::Redis7_2 } else { Version::Redis2_6 };
        let version = self.version.max(lowest);
        if self.stream.is_some() {
            self.bytes[0] = match version {
                Version::Redis5 => STREAM_1,
                Version::Redis7_0 => STREAM_2,
                _ => STREAM_3,
            };
        }
        let mut dropped = self.optional.into_iter().filter(|(since, _)| *since > version).map(|(_, range)| range);
        if let Some(first) = dropped.next() {
            let (len, mut kept_len, mut next) = (self.bytes.len(), first.start, first.end);
            for range in dropped.chain(std::iter::once(len..len)) {
                self.bytes.copy_within(next..range.start, kept_len);
                (kept_len, next) = (kept_len + range.start - next, range.end);
            }
            self.bytes.truncate(kept_len);
        }
        self.bytes.extend((version as u16).to_le_bytes());
        self.bytes.extend(CHECKSUM.checksum(&self.bytes).to_le_bytes());
        self.bytes
    }
}

/// Consecutive entries of a stream.
#[derive(Default)]
pub struct StreamNode {
    base: EntryId,
    count: u64,
    entries: Builder,
}

impl StreamNode {
    /// Appends an entry, whose fields and values alternate. Returns whether the node is full.
    pub fn add(&mut self, id: EntryId, fields: &[&[u8]]) -> bool {
        if self.count == 0 {
            self.base = id;
        }
        let (ms, sequence) = (id.0.wrapping_sub(self.base.0) as i64, id.1.wrapping_sub(self.base.1) as i64);
        [0, ms, sequence, fields.len() as i64 / 2].into_iter().for_each(|number| self.entries.integer(number));
        fields.iter().for_each(|text| self.entries.string(text));
        self.entries.integer(fields.len() as i64 + 4);
        self.count += 1;
        self.count == STREAM_NODE_LEN
    }
}
