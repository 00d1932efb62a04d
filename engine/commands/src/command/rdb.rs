//! RDB, the format in which Redis and Valkey serialize values: in the payloads of `DUMP`, and in `dump.rdb`.
//!
//! ```text
//! payload   type (1 byte), value, version (2 bytes), CRC-64
//! file      "REDIS0012" or "VALKEY080", opcodes and (type, key, value), 0xFF, CRC-64
//! ```
//!
//! The decoder reads the encodings of Redis up to 8.8 and of Valkey up to 9.1. Later releases give each new encoding a
//! new number, so their data is read too, as far as it has known ones. The decoder passes a value to its caller in
//! [pieces](Piece), so a collection may have any size. Its input is hostile: every length, trailer and count is
//! verified, and memory is allocated only for bytes that have arrived.
//!
//! The encoder writes the oldest plain encoding that holds the whole value.
//!
//! The source for the format is `rdb.h` of Redis, and the output of those servers.

mod encode;
mod file;
mod file_writer;
mod foreign;
mod input;
mod listpack;
mod packed;
mod stream;
#[cfg(test)]
mod tests;
mod value;
pub mod version_9;
mod ziplist;

pub use encode::{Ambiguous, Encoder, Encoding, STREAM_NODE_LEN, StreamCounters, StreamNode};
pub use file::{Event, is_rdb_start, read_file};
pub use file_writer::FileWriter;
pub use foreign::ModuleType;

use super::sizes::{MAX_WORK, MAX_WRITTEN_LEN};
use crate::key::ValueType;
use crate::version::ClusterVersion;
use input::{CHECKSUM, Input};
use std::borrow::Cow;
use thiserror::Error;

/// A packed node in a payload may have this many bytes more than the longest value.
const NODE_MARGIN: usize = 1 << 20;
/// The opcode that precedes the source of a function library.
const LIBRARY: u8 = 245;

/// The milliseconds and the sequence number of a stream entry.
pub type EntryId = (u64, u64);

/// A part of a value. Times are in milliseconds since the Unix epoch.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Piece<'a> {
    /// The first piece of every value.
    Begin(ValueType),
    /// A whole string, or an element of a list or a set.
    Element(&'a [u8]),
    /// A member of a sorted set, and its score, which is a number.
    Member(&'a [u8], f64),
    /// A field of a hash. Its time is 0 if it does not expire.
    Field { name: &'a [u8], value: &'a [u8], expires_at_ms: u64 },
    /// A stream entry, with at least one field. Its fields and values alternate, and ids ascend.
    Entry(EntryId, &'a [&'a [u8]]),
    /// What follows a stream's entries. The counters are consistent with those.
    Counters { last_id: EntryId, max_deleted_id: EntryId, entries_added: u64 },
    /// A consumer group.
    Group { name: &'a [u8], last_id: EntryId, entries_read: Option<u64> },
    /// A consumer of the latest group.
    Consumer { name: &'a [u8], seen_at_ms: u64, active_at_ms: Option<u64> },
    /// An entry that is pending for the latest consumer, and for no other of its group.
    Pending { id: EntryId, delivered_at_ms: u64, deliveries: u64 },
    /// No part of the value, but units of work that decoding takes besides the payload's length. That for a compressed
    /// string, or for the items of a packed one, comes before it is done. That for reading, which has a limit of its
    /// own, comes last, also after an error or an obstacle. A file has no such pieces.
    Work(u64),
}

/// Why a well-formed value has not been passed on completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Obstacle {
    /// It exceeds the [`Limits`].
    #[error("a value or element is too long; raise --max-value-mb")]
    TooLong,
    /// It is of a module's type, such as JSON, a Bloom filter or a vector set.
    #[error("its type, {0}, belongs to a Redis module, which Skink lacks")]
    Module(ModuleType),
    /// A module has attached data to its key.
    #[error("it has data of a Redis module, which Skink lacks")]
    Metadata,
    /// Its key is in a slot that was moving to the server that saved the file.
    #[error("its slot was still moving to this node, so it may be incomplete; import the file of the slot's owner")]
    Moving,
    /// It is one of the arrays of Redis 8.8.
    #[error("Skink lacks the type array")]
    Array,
}

/// Why the input cannot be decoded.
#[derive(Debug, Error)]
pub enum RdbError {
    /// It cannot be read.
    #[error(transparent)]
    Io(std::io::Error),
    /// It ends early.
    #[error("the data is truncated")]
    Truncated,
    /// It contradicts the format, in this way.
    #[error("the data is corrupt: {0}")]
    Corrupt(&'static str),
    /// It may be valid, but has something that the decoder cannot pass over.
    #[error("{0}")]
    Unsupported(Cow<'static, str>),
    /// It is a payload whose decoding alone exceeds the work of a command.
    #[error("the payload takes too much work to decode")]
    TooMuchWork,
    /// It has a value whose end the decoder cannot find.
    #[error("Skink cannot decode its type, {}number {number}", name.map_or(String::new(), |it| format!("{it}, ")))]
    UnknownType {
        /// The number of its encoding.
        number: u8,
        /// What it is, if that is known.
        name: Option<&'static str>,
    },
}

/// Bounds on what the decoder holds and computes, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The longest string, or packed node of a collection.
    pub max_string_len: usize,
    /// The most that all compressed strings may expand to.
    pub max_expanded_len: u64,
}

impl Limits {
    /// Returns those of `RESTORE`.
    pub fn of_restore(max_value_len: usize) -> Limits {
        Limits {
            max_string_len: max_value_len + NODE_MARGIN,
            max_expanded_len: (MAX_WRITTEN_LEN + max_value_len) as u64,
        }
    }
}

/// What the decoder accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rules {
    /// Those of `RESTORE` at [cluster version 9](version_9): the encodings of Redis 7.0 to 8.8, with the long trailers
    /// of listpacks. Trailers and redundant counts are not checked.
    Version9,
    /// The same encodings, with all checks. What passes has the same pieces under both other rules.
    Version9Verified,
    Current,
}

impl Rules {
    /// Fails if the data is not consistent, and these rules check that.
    fn verify(self, is_consistent: bool, what: &'static str) -> Result<(), RdbError> {
        if is_consistent || self == Rules::Version9 { Ok(()) } else { Err(RdbError::Corrupt(what)) }
    }
}

/// Who has written the data. The two projects use some type numbers differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

/// The contents of a payload whose version and checksum have been verified.
#[derive(Clone, Copy)]
pub struct Payload<'a> {
    body: &'a [u8],
    dialect: Dialect,
    rules: Rules,
}

impl<'a> Payload<'a> {
    /// The error of Redis for a payload that [`Payload::verify`] rejects.
    pub const INVALID: &'static str = "DUMP payload version or checksum are wrong";

    /// Returns `None` if the checksum is wrong, or the version is unknown.
    pub fn verify(payload: &'a [u8]) -> Option<Payload<'a>> {
        Payload::verify_at(payload, ClusterVersion::NEWEST)
    }

    /// Like [`Payload::verify`], for decoding as a cluster at this version does.
    pub fn verify_at(payload: &'a [u8], cluster_version: ClusterVersion) -> Option<Payload<'a>> {
        let rules = if cluster_version < ClusterVersion::V10 { Rules::Version9 } else { Rules::Current };
        let (covered, checksum) = payload.split_last_chunk()?;
        let (body, version) = covered.split_last_chunk()?;
        // Redis 8.8 writes version 14, and 8.12 writes 17. Valkey numbers its own from 80 on.
        let dialect = match (u16::from_le_bytes(*version), rules) {
            (..=14, _) | (..=17, Rules::Current) => Dialect::Redis,
            (80, _) | (80..=82, Rules::Current) => Dialect::Valkey,
            _ => return None,
        };
        // As for Redis 8.8, zeros stand for no checksum.
        let stated = u64::from_le_bytes(*checksum);
        let is_intact = stated == 0 && rules == Rules::Current || stated == CHECKSUM.checksum(covered);
        is_intact.then_some(Payload { body, dialect, rules })
    }

    /// Decodes the payload of `DUMP`, and passes its pieces to `visit`.
    ///
    /// # Errors
    /// The payload is invalid or takes too much work, or `visit` has failed.
    pub fn read_value<E: From<RdbError>>(
        self,
        limits: Limits,
        visit: &mut dyn FnMut(Piece<'_>) -> Result<(), E>,
    ) -> Result<Option<Obstacle>, E> {
        let mut input = Input::new(self.body, limits, self.rules);
        // A command in a script may do more work, but only on data that exists.
        let mut work = 0;
        let mut visit = |piece: Piece<'_>| {
            work += if let Piece::Work(units) = piece { units } else { 0 };
            let is_over = work > MAX_WORK && self.rules != Rules::Version9;
            visit(piece).and_then(|()| if is_over { Err(RdbError::TooMuchWork.into()) } else { Ok(()) })
        };
        let result = self.read_pieces(&mut input, &mut visit);
        visit(Piece::Work(input.work())).and(result)
    }

    fn read_pieces<E: From<RdbError>>(
        self,
        input: &mut Input<&[u8]>,
        visit: &mut dyn FnMut(Piece<'_>) -> Result<(), E>,
    ) -> Result<Option<Obstacle>, E> {
        let (obstacle, kind) = match (input.byte()?, self.dialect, self.rules) {
            (foreign::KEY_METADATA, Dialect::Redis, Rules::Current) => {
                (foreign::skip_key_metadata(input)?, input.byte()?)
            }
            (kind, ..) => (None, kind),
        };
        let obstacle = value::read(input, kind, self.dialect, obstacle, &mut |piece, _| visit(piece))?;
        if input.is_at_end()? { Ok(obstacle) } else { Err(RdbError::Corrupt("bytes follow the value").into()) }
    }

    /// Decodes the payload of `FUNCTION DUMP`, and returns the sources of its libraries.
    ///
    /// # Errors
    /// The payload is invalid, or exceeds the limits.
    pub fn read_libraries(self, limits: Limits) -> Result<Vec<Vec<u8>>, RdbError> {
        let (mut input, mut sources) = (Input::new(self.body, limits, self.rules), Vec::new());
        while input.offset() < self.body.len() as u64 {
            if input.byte()? != LIBRARY {
                return Err(RdbError::Unsupported("given type is not a function".into()));
            }
            // A valid library is longer, so this also bounds their number.
            let source = input.string()?.filter(|source| source.starts_with(b"#!lua") || source.starts_with(b"#!LUA"));
            sources.push(source.ok_or(RdbError::Unsupported("a library is too long, or is not in Lua".into()))?);
        }
        Ok(sources)
    }
}
