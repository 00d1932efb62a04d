//! RDB, the format in which Redis and Valkey serialize values: in the payloads of `DUMP`, and in `dump.rdb`.
//!
//! ```text
//! payload   type (1 byte), value, version (2 bytes), CRC-64
//! file      "REDIS0012" or "VALKEY080", opcodes and (type, key, value), 0xFF, CRC-64
//! ```
//!
//! The decoder reads what Redis 7.0 to 8.8 and Valkey 9.1 write. It passes a value to its caller in [pieces](Piece), so
//! a collection may have any size. Its input is hostile: no length in it is trusted, and memory is allocated only for
//! bytes that have arrived. The encoder writes only the plain encodings, which all of those servers load.
//!
//! The source for the format is `rdb.h` of Redis, and the output of those servers.

mod encode;
mod file;
mod input;
mod listpack;
mod stream;
#[cfg(test)]
mod tests;
mod value;

pub use encode::{Encoder, STREAM_NODE_LEN, StreamNode};
pub use file::{Event, is_rdb_start, read_file};

use crate::key::ValueType;
use input::{CHECKSUM, Input};
use std::borrow::Cow;
use thiserror::Error;

/// The version that Skink writes, and the first one with the expiry of fields.
const PLAIN_VERSION: u16 = 11;
const FIELD_EXPIRY_VERSION: u16 = 12;
/// The newest versions that Skink reads. Valkey numbers its own from 80 on.
const MAX_REDIS_VERSION: u16 = 14;
const VALKEY_VERSION: u16 = 80;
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
}

/// Why a well-formed value has not been passed on completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Obstacle {
    /// It exceeds the [`Limits`].
    #[error("a value or element is too long; raise --max-value-mb")]
    TooLong,
    /// It is of a module's type, such as JSON, a Bloom filter or a vector set.
    #[error("its type belongs to a Redis module, which Skink lacks")]
    Module,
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
}

/// Bounds on what the decoder holds and computes, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The longest string, or packed node of a collection.
    pub max_string_len: usize,
    /// The most that all compressed strings may expand to.
    pub max_expanded_len: u64,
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
}

impl<'a> Payload<'a> {
    /// The error of Redis for a payload that [`Payload::verify`] rejects.
    pub const INVALID: &'static str = "DUMP payload version or checksum are wrong";

    /// Returns `None` if the checksum is wrong, or the version is unknown.
    pub fn verify(payload: &'a [u8]) -> Option<Payload<'a>> {
        let (covered, checksum) = payload.split_last_chunk()?;
        let (body, version) = covered.split_last_chunk()?;
        let dialect = match u16::from_le_bytes(*version) {
            ..=MAX_REDIS_VERSION => Dialect::Redis,
            VALKEY_VERSION => Dialect::Valkey,
            _ => return None,
        };
        (CHECKSUM.checksum(covered) == u64::from_le_bytes(*checksum)).then_some(Payload { body, dialect })
    }

    /// Decodes the payload of `DUMP`, and passes its pieces to `visit`.
    ///
    /// # Errors
    /// The payload is invalid, or `visit` has failed.
    pub fn read_value<E: From<RdbError>>(
        self,
        limits: Limits,
        visit: &mut dyn FnMut(Piece<'_>) -> Result<(), E>,
    ) -> Result<Option<Obstacle>, E> {
        let mut input = Input::new(self.body, limits);
        let kind = input.byte()?;
        let obstacle = value::read(&mut input, kind, self.dialect, &mut |piece, _| visit(piece))?;
        if input.is_at_end()? { Ok(obstacle) } else { Err(RdbError::Corrupt("bytes follow the value").into()) }
    }

    /// Decodes the payload of `FUNCTION DUMP`, and returns the sources of its libraries.
    ///
    /// # Errors
    /// The payload is invalid, or exceeds the limits.
    pub fn read_libraries(self, limits: Limits) -> Result<Vec<Vec<u8>>, RdbError> {
        let (mut input, mut sources) = (Input::new(self.body, limits), Vec::new());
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
