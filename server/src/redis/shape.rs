//! Reply shapes: how the reply to a command is encoded.

use super::RequestError;
use crate::resp::Frame;
use bytes::Bytes;

/// How the engine's reply to a command becomes RESP. Failures are errors whatever the shape.
#[derive(Debug, Clone, PartialEq)]
pub enum Shape {
    /// `OK`, or nil if the write's condition was not met.
    Status,
    /// 1, or 0 if the write's condition was not met.
    Flag,
    /// A value, or nil.
    Value,
    /// An array of values, with nil for missing keys.
    Values,
    /// Bytes taken or computed from values.
    Bytes,
    /// A number.
    Integer,
    /// An array of numbers, with nil for a bit field that overflowed.
    Integers,
    /// A map of a common subsequence's `matches` and its `len`. A match is an array of its first and last offset in
    /// each value.
    Matches {
        /// Whether each match ends with its length.
        with_lens: bool,
    },
    /// For a time-to-live reply: an error if the key exists, and otherwise a number.
    ErrorUnlessMissing {
        /// The error.
        error: Box<RequestError>,
        /// The number.
        if_missing: i64,
    },
    /// The number of keys deleted; 0 if a condition was not met.
    Deleted,
    /// Time to live in seconds, rounded as in Redis; -1 if there is no expiry, -2 if the key is missing.
    TtlSeconds,
    /// Time to live in milliseconds; -1 if there is no expiry, -2 if the key is missing.
    TtlMs,
    /// The expiry as Unix time in seconds; -1 if there is none, -2 if the key is missing.
    ExpireTimeSeconds,
    /// The expiry as Unix time in milliseconds; -1 if there is none, -2 if the key is missing.
    ExpireTimeMs,
    /// For a time-to-live reply: the status `string`, or `none` if the key is missing.
    Type,
    /// A property of a key, or nil if the key is missing.
    Property(Property),
    /// The key of a scan, or nil if there is none. An error if the scan gave up.
    RandomKey,
    /// The next cursor as a string, and an array of keys.
    Scan,
    /// As [`Shape::Scan`], but without the keys (`SCAN … TYPE` of a type that no key has).
    ScanOfNone,
    /// An array of a range's keys. An error if they do not all fit, since a truncated list would look complete.
    Keys,
    /// A range as an array of [key, value], with the requested limit. An error if the result exceeds one reply.
    Entries(u32),
    /// A range as an array of [key, value, revision, expiry in milliseconds since 1970 or nil]; otherwise as
    /// [`Shape::Entries`].
    Rows(u32),
    /// Like [`Shape::Rows`], for a read of these keys. Missing keys have no row.
    RowsOf(Vec<Bytes>),
    /// One reply out of the engine commands that implement a Redis command (`GETDEL` is a read and a delete), or the
    /// first failure among them.
    Pick {
        /// The index of the command whose reply is used.
        index: usize,
        /// The number of commands.
        of: usize,
        /// The shape of that reply.
        shape: Box<Shape>,
    },
    /// A fixed reply, for a transaction entry that is not an engine command.
    Answer(Frame),
    /// An array of the replies of a transaction's commands, each with its shape; nil if it was aborted.
    Transaction(Vec<Shape>),
}

/// What `OBJECT` or `MEMORY` reports about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Property {
    /// The string `int`, `embstr` or `raw`.
    Encoding,
    /// Always 1.
    References,
    /// Always 0.
    IdleTime,
    /// Always an error.
    Frequency,
    /// The bytes of its record.
    Size,
}

impl Shape {
    /// Returns the number of engine commands that this shape covers in a transaction.
    pub(crate) fn width(&self) -> usize {
        match self {
            Shape::Pick { of, .. } => *of,
            Shape::Answer(_) => 0,
            _ => 1,
        }
    }

    /// Maps the index of an engine command in a transaction to the client's command number, starting at 1.
    pub(super) fn command_number(&self, index: usize) -> usize {
        let Shape::Transaction(shapes) = self else { return index + 1 };
        let mut end = 0;
        let before = shapes.iter().take_while(|shape| {
            end += shape.width();
            end <= index
        });
        before.count() + 1
    }
}
