//! Replies to commands, and command errors.

use super::Match;
use crate::position::Revision;
use bytes::Bytes;
use thiserror::Error;

/// A value with its revision and expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The value.
    pub value: Bytes,
    /// The revision of the command that wrote it.
    pub revision: Revision,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub expires_at_ms: u64,
}

/// A key with its value, as a range read returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The key's version. The value is empty if the query asked for keys only.
    pub version: Versioned,
}

/// The reply to [`Command::TimeToLive`](super::Command::TimeToLive).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeToLive {
    /// There is no such key.
    Missing,
    /// The key does not expire.
    Never,
    /// The key has an expiry.
    Expires {
        /// The expiry time, in milliseconds since the Unix epoch.
        at_ms: u64,
        /// Milliseconds remaining at the command's time.
        in_ms: u64,
    },
}

/// What [`Command::Describe`](super::Command::Describe) reports about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Description {
    /// The key's length, in bytes.
    pub key_len: usize,
    /// The value's length, in bytes.
    pub value_len: usize,
    /// Whether the value is a decimal 64-bit integer.
    pub is_integer: bool,
}

/// The reply to a command. Every replica computes the same reply to the same command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The command succeeded and has no result.
    Done,
    /// The write succeeded with this revision.
    Written(Revision),
    /// A range was deleted.
    RangeDeleted {
        /// The number of keys deleted.
        count: u32,
        /// The revision of the command.
        revision: Revision,
    },
    /// The key does not exist, or the write's mode or condition was not met.
    Missing,
    /// A value.
    Value(Versioned),
    /// Values of several keys.
    Values(Vec<Option<Versioned>>),
    /// Raw bytes, taken or computed from values.
    Bytes(Bytes),
    /// A count, a sum, a length, or a boolean as 1 or 0.
    Integer(i64),
    /// The results of bit fields, with `None` for a write that overflowed and failed.
    Integers(Vec<Option<i64>>),
    /// The positions of a common subsequence.
    Matches {
        /// Its parts, the last one first.
        matches: Vec<Match>,
        /// Its length in bytes, including the parts that are too short to be listed.
        len: usize,
    },
    /// A key's remaining lifetime.
    TimeToLive(TimeToLive),
    /// The properties of a key.
    Described(Description),
    /// One page of a range read, in key order.
    Entries {
        /// The entries.
        entries: Vec<Entry>,
        /// If there may be more entries, the exclusive start key of the next page.
        next: Option<Bytes>,
    },
    /// One step of a scan.
    Scanned {
        /// The keys.
        keys: Vec<Bytes>,
        /// The cursor for the next step, or 0 at the end.
        cursor: u64,
    },
    /// The replies to a transaction's commands, in order.
    Transaction(Vec<Reply>),
    /// A precondition failed, so the transaction had no effect.
    Aborted,
    /// A command in an all-or-nothing transaction failed, so the transaction had no effect.
    RolledBack {
        /// Index of the command in the transaction.
        index: usize,
        /// Why it failed.
        error: CommandError,
    },
    /// The command failed and had no effect.
    Failed(CommandError),
}

impl Reply {
    /// Returns the number of value bytes in the reply, plus the key bytes of a range read.
    ///
    /// Scans are excluded: their results differ between replicas, and a limit on this number decides whether a
    /// transaction commits (E2).
    pub fn values_len(&self) -> usize {
        match self {
            Reply::Value(version) => version.value.len(),
            Reply::Values(values) => values.iter().flatten().map(|version| version.value.len()).sum(),
            Reply::Bytes(bytes) => bytes.len(),
            Reply::Entries { entries, .. } => {
                entries.iter().map(|entry| entry.key.len() + entry.version.value.len()).sum()
            }
            Reply::Transaction(replies) => replies.iter().map(Reply::values_len).sum(),
            _ => 0,
        }
    }

    /// Returns whether the reply is an error.
    pub fn is_failure(&self) -> bool {
        matches!(self, Reply::Failed(_) | Reply::RolledBack { .. })
    }
}

/// The location and description of corruption in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub path: std::path::PathBuf,
    /// The byte offset in the file.
    pub offset: u64,
    /// A description of the corruption.
    pub what: String,
}

/// Why a command failed. This is a reply, not a fault: every replica computes the same error.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandError {
    /// CREATE of a key that exists.
    #[error("the key already exists; use UPDATE to change it")]
    KeyExists,
    /// UPDATE of a key that does not exist.
    #[error("the key does not exist; use CREATE to add it")]
    KeyMissing,
    /// The source of a rename does not exist.
    #[error("no such key")]
    NoSuchKey,
    /// The condition on value or revision did not hold.
    #[error("the condition does not hold{}", match .revision { Some(revision) => format!("; the key's revision is {}", revision.get()), None => "; the key does not exist".to_string() })]
    ConditionFailed {
        /// The key's current revision, if it exists.
        revision: Option<Revision>,
    },
    /// The value is not a decimal 64-bit integer.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    /// The sum overflows a 64-bit integer.
    #[error("increment or decrement would overflow")]
    IntegerOverflow,
    /// The value is not a decimal number in the range of a double.
    #[error("value is not a valid float")]
    NotAFloat,
    /// The sum of two floats is not finite.
    #[error("increment would produce NaN or Infinity")]
    FloatOverflow,
    /// A command, or those of one transaction together, would compute for too long.
    #[error(
        "the command or transaction needs more than {max} units of work, so it had no effect; use shorter values or \
         ranges, or fewer keys, fields or commands at a time"
    )]
    TooMuchWork {
        /// The limit.
        max: u64,
    },
    /// A key is too long.
    #[error("the key has {len} bytes; at most {max} are allowed")]
    KeyTooLong {
        /// The key's length, in bytes.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A value is, or would become, too long.
    #[error(
        "the value would have {len} bytes; at most {max} are allowed (--max-value-mb, fixed at data directory creation)"
    )]
    ValueTooLong {
        /// The value's length, in bytes.
        len: u64,
        /// The limit.
        max: usize,
    },
    /// The command references too many keys.
    #[error("the command names more than {max} keys")]
    TooManyKeys {
        /// The limit.
        max: usize,
    },
    /// The reply would contain too many value bytes.
    #[error("the reply would have more than {max} bytes; ask for fewer keys at a time")]
    ReplyTooLong {
        /// The limit.
        max: usize,
    },
    /// A transaction would rewrite too many bytes of existing or zero-padded values.
    #[error(
        "the transaction would write more than {max} bytes, as commands such as APPEND, EXPIRE and COPY each rewrite \
         the whole value; it had no effect: split it into smaller transactions"
    )]
    TooMuchRewritten {
        /// The limit.
        max: usize,
    },
    /// Replaces a reply that exceeded the memory limit for its batch's replies, or for replies that clients have not
    /// read.
    #[error("the reply was dropped: too much memory is held by large replies that clients have not read yet")]
    ReplyLost,
    /// Replaces the reply to a read that followed a write and hit corruption; mirrors
    /// [`Fault::Corrupt`](crate::error::Fault::Corrupt). Other replicas do not execute such a read.
    #[error("{} is damaged at offset {}: {}", .0.path.display(), .0.offset, .0.what)]
    Damaged(Box<Damage>),
    /// A range read in an all-or-nothing transaction would return only part of the requested rows.
    #[error("there are more rows than one reply holds: add LIMIT {count}, and continue after the last key")]
    TooManyRows {
        /// The number of rows that fit.
        count: usize,
    },
    /// A range deletion, or those of one transaction together, would delete too many keys.
    #[error("more than {max} keys match, so nothing was changed; add LIMIT {max}, and repeat until 0 keys are deleted")]
    TooManyDeleted {
        /// The limit.
        max: u32,
    },
    /// A range deletion would pass over too many keys.
    #[error("more than {max} keys would be examined, so nothing was changed; narrow the range with AND KEY BETWEEN")]
    TooManyExamined {
        /// The limit.
        max: usize,
    },
    /// The expiry time is out of range.
    #[error("invalid expire time")]
    InvalidExpiry,
    /// A transaction inside a transaction.
    #[error("transactions cannot be nested")]
    NestedTransaction,
}
