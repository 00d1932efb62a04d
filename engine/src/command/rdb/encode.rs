//! Writes the payloads of `DUMP` and `FUNCTION DUMP`. The caller follows the order of each encoding:
//!
//! | type | after [`Encoder::begin`] |
//! | --- | --- |
//! | string | the string |
//! | list, set | the number of elements, the elements |
//! | sorted set | the number of members; for each, the member and its score |
//! | hash | the number of fields; for each, [`Encoder::field`] |
//! | stream | the number of nodes, the nodes; length, last id, first id, highest deleted id, entries added; the groups |

use super::input::CHECKSUM;
use super::listpack::Builder;
use super::value::{HASH, HASH_WITH_EXPIRY, LIST, SET, SORTED_SET, STREAM_3, STRING};
use super::{EntryId, FIELD_EXPIRY_VERSION, LIBRARY, PLAIN_VERSION};
use crate::key::ValueType;

/// The entries in each node of a stream but the last, as in Redis by default.
pub const STREAM_NODE_LEN: u64 = 100;

/// A payload in progress. Times are in milliseconds since the Unix epoch.
#[derive(Default)]
pub struct Encoder {
    bytes: Vec<u8>,
    /// The earliest expiry of a hash's fields, to which the others are relative, or 0 if none expires.
    earliest_ms: u64,
}

impl Encoder {
    /// Begins a value. `earliest_ms` is the earliest expiry of a hash's fields, and otherwise 0.
    pub fn begin(value_type: ValueType, earliest_ms: u64) -> Encoder {
        let kind = match value_type {
            ValueType::String | ValueType::ChunkedString => STRING,
            ValueType::List => LIST,
            ValueType::Set => SET,
            ValueType::SortedSet => SORTED_SET,
            ValueType::Hash if earliest_ms == 0 => HASH,
            ValueType::Hash => HASH_WITH_EXPIRY,
            ValueType::Stream => STREAM_3,
        };
        let mut encoder = Encoder { bytes: vec![kind], earliest_ms };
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

    /// Appends one of the ids among the counters of a stream or a group.
    pub fn id(&mut self, (ms, sequence): EntryId) {
        self.number(ms);
        self.number(sequence);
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
        self.bytes.push(LIBRARY);
        self.string(source);
    }

    /// Returns the payload, with its version and checksum.
    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.extend(if self.earliest_ms == 0 { PLAIN_VERSION } else { FIELD_EXPIRY_VERSION }.to_le_bytes());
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
