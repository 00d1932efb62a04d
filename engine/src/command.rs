//! Commands: the operations on the state, represented as data.
//!
//! A command describes a request, and [`evaluate`](crate::evaluate::evaluate) defines its semantics. Both are pure, so
//! replicas that execute the same commands in the same order reach the same state (invariant E2).
//!
//! Payloads hold the postcard encoding of these types, so variants and fields are part of the format
//! (`docs/reference/formats.md`). Add new variants only at the end.

mod bits;
mod float;
mod nesting;
mod pattern;
mod range;
mod reply;
mod shared;
mod subsequence;
mod weight;
pub(crate) mod work;

pub use bits::{BitCommand, BitOperator, BitRange, BitUnit, Field, FieldAction, FieldEncoding, Overflow};
pub use float::Float;
pub use pattern::{Matcher, Pattern};
pub use range::{Order, Range, RangeQuery};
pub use reply::{CommandError, Damage, Description, Entry, Reply, TimeToLive, Versioned};
pub use shared::{bytes as shared_bytes, share};
pub use subsequence::{Match, SubsequenceOutput, SubsequenceQuery};
pub use work::MAX_WORK;

use crate::key::{Key, Space};
use crate::position::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The version of the commands: their encoding, effects and replies, and how headers describe them. Replicas with
/// different versions cannot be in one cluster, and logged commands of another version are never executed.
pub const COMMANDS_VERSION: u16 = 6;
/// The maximum key length, in bytes.
pub const MAX_KEY_LEN: usize = 4096;
/// The default maximum value length, in bytes.
pub const DEFAULT_MAX_VALUE_LEN: usize = 16 << 20;
/// The most keys that one command or transaction may reference.
pub const MAX_KEYS_PER_COMMAND: usize = 65_536;
/// The most value bytes in one reply, or the maximum value length if that is larger. Exceeding it fails the command
/// with [`CommandError::ReplyTooLong`].
pub const MAX_REPLY_LEN: usize = 64 << 20;
/// The most value bytes that a transaction may write without carrying them, or the maximum value length if that is
/// larger ([`CommandError::TooMuchRewritten`]). Every replica holds these bytes in memory, including during replay.
pub const MAX_REWRITTEN_LEN: usize = 256 << 20;
/// The most entries that one range read returns. Longer reads are paginated. Also the most keys that
/// [`Command::DeleteRange`] deletes, on its own or in one transaction.
pub const MAX_RANGE_LIMIT: u32 = 65_536;
/// The most keys that [`Command::DeleteRange`] examines, including those that have expired or do not match its pattern.
/// Also about the most expired keys that [`Command::RandomKey`] passes over.
pub const MAX_EXAMINED_KEYS: usize = 1 << 20;

/// A condition for a write, checked against the key's current version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The key exists and has this value.
    ValueIs(#[serde(deserialize_with = "shared::bytes")] Bytes),
    /// The key exists and was last written by this revision.
    RevisionIs(Revision),
    /// The key does not exist, or has another value.
    ValueIsNot(#[serde(deserialize_with = "shared::bytes")] Bytes),
}

/// Whether a put requires the key to exist or to be absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PutMode {
    /// Only if the key does not exist.
    Create,
    /// Only if the key exists.
    Update,
    /// In either case.
    Upsert,
}

/// The expiry that a write sets. Times are in milliseconds and are compared with the batch header's time (E2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// The key does not expire.
    Never,
    /// The key keeps its current expiry.
    Keep,
    /// Milliseconds after the command's time. Zero or less expires the key immediately.
    InMs(i64),
    /// Milliseconds since the Unix epoch. A time in the past expires the key immediately.
    AtMs(i64),
}

/// When [`Command::SetExpiry`] applies. Mirrors the options of Redis' `EXPIRE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExpiryRule {
    /// Always.
    Always,
    /// Only if the key has no expiry (`NX`).
    IfNone,
    /// Only if the key has one (`XX`).
    IfSome,
    /// Only if the new expiry is later (`GT`). No expiry counts as infinitely late.
    IfLater,
    /// Only if the new expiry is earlier (`LT`).
    IfEarlier,
    /// Only if the key has an expiry and the new one is earlier (`XX LT`).
    IfSomeAndEarlier,
}

/// The reply to a write whose mode or condition is not met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unmet {
    /// Reply with [`Reply::Missing`] (Redis' `SET … NX`).
    Missing,
    /// Reply with an error (`CREATE`, `UPDATE`), which also rolls back an all-or-nothing transaction.
    Fail,
}

/// Sets a key's value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key, at most [`MAX_KEY_LEN`] bytes.
    #[serde(deserialize_with = "shared::bytes")]
    pub key: Bytes,
    /// The value.
    #[serde(deserialize_with = "shared::bytes")]
    pub value: Bytes,
    /// Whether the key must exist.
    pub mode: PutMode,
    /// An additional condition on the key's current version.
    pub condition: Option<Condition>,
    /// The expiry to set.
    pub expiry: Expiry,
    /// Whether to reply with the previous value ([`Reply::Value`] or [`Reply::Missing`]) instead of [`Reply::Written`].
    pub return_previous: bool,
    /// The reply if the mode or condition is not met.
    pub unmet: Unmet,
}

impl Put {
    /// Creates a put with no condition and no expiry, which fails with an error if `mode` is not met.
    pub fn new(mode: PutMode, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
        Put {
            key: key.into(),
            value: value.into(),
            mode,
            condition: None,
            expiry: Expiry::Never,
            return_previous: false,
            unmet: Unmet::Fail,
        }
    }

    /// Returns whether this is a blind write: neither its effect nor its reply depends on the current state.
    pub fn is_blind(&self) -> bool {
        // A put that expires immediately deletes the key only if it exists, so it is not blind.
        let is_kept = match self.expiry {
            Expiry::Never => true,
            Expiry::InMs(ms) => ms > 0,
            Expiry::Keep | Expiry::AtMs(_) => false,
        };
        is_kept && self.mode == PutMode::Upsert && self.condition.is_none() && !self.return_previous
    }
}

/// A requirement on a key that is checked before a transaction starts (`WATCH`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precondition {
    /// The key.
    pub key: Bytes,
    /// The revision that must have last written the key, or `None` if the key must not exist.
    pub revision: Option<Revision>,
}

/// Several commands that execute atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// If any of these fails, the transaction has no effect and the reply is [`Reply::Aborted`].
    pub preconditions: Vec<Precondition>,
    /// The commands, in order. A nested transaction fails with [`CommandError::NestedTransaction`].
    #[serde(deserialize_with = "nesting::flat")]
    pub commands: Vec<Command>,
    /// Whether a failing command rolls back the transaction ([`Reply::RolledBack`]). Otherwise the other commands still
    /// take effect, as in Redis.
    pub all_or_nothing: bool,
}

/// One operation on the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Sets a value.
    Put(Put),
    /// Sets several values. Replies with [`Reply::Integer`] 1, or 0 if `only_if_none_exists` prevented the write.
    PutMany {
        /// Keys and values. For a repeated key, the last value wins.
        #[serde(deserialize_with = "shared::entries")]
        entries: Vec<(Bytes, Bytes)>,
        /// Whether to do nothing if any of the keys exists.
        only_if_none_exists: bool,
    },
    /// Deletes a key. Replies with [`Reply::Integer`] 1 or 0, or with an error if the condition is not met.
    Delete {
        /// The key.
        key: Bytes,
        /// A condition on the key's current version.
        condition: Option<Condition>,
    },
    /// Deletes keys and replies with the number deleted.
    DeleteMany {
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// Reads a key: [`Reply::Value`] or [`Reply::Missing`].
    Read {
        /// The key.
        key: Bytes,
    },
    /// Reads several keys atomically: [`Reply::Values`].
    ReadMany {
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// Counts how many of the keys exist. A repeated key counts each time.
    Exists {
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// Reads a value's length in bytes, which is 0 if the key does not exist.
    Length {
        /// The key.
        key: Bytes,
    },
    /// Reads a key's remaining lifetime: [`Reply::TimeToLive`].
    TimeToLive {
        /// The key.
        key: Bytes,
    },
    /// Reads part of a value (`GETRANGE`). Both positions are inclusive, and negative ones count from the end.
    ReadPart {
        /// The key.
        key: Bytes,
        /// First byte.
        start: i64,
        /// Last byte.
        end: i64,
    },
    /// Overwrites part of a value, padding with zeros up to `offset` if necessary. Replies with the new length.
    WritePart {
        /// The key.
        key: Bytes,
        /// The byte offset in the value.
        offset: u64,
        /// The bytes to write.
        #[serde(deserialize_with = "shared::bytes")]
        bytes: Bytes,
    },
    /// Appends to a value. Replies with the new length.
    Append {
        /// The key.
        key: Bytes,
        /// The bytes to append.
        #[serde(deserialize_with = "shared::bytes")]
        bytes: Bytes,
    },
    /// Adds to a value that is a decimal 64-bit integer; a missing key counts as 0. Replies with the sum.
    Increment {
        /// The key.
        key: Bytes,
        /// The amount to add.
        by: i64,
    },
    /// Changes a key's expiry. Replies with [`Reply::Integer`] 1 if the expiry was set, otherwise 0.
    SetExpiry {
        /// The key.
        key: Bytes,
        /// The new expiry. [`Expiry::Never`] removes the expiry, and replies with 1 only if there was one.
        expiry: Expiry,
        /// The condition for applying the new expiry.
        rule: ExpiryRule,
    },
    /// Reads a range in the query's order: [`Reply::Entries`].
    ReadRange(RangeQuery),
    /// Counts the keys in a range that match the query's pattern. The query's limit is ignored.
    CountRange(RangeQuery),
    /// Iterates over all keys in an unspecified order: [`Reply::Scanned`].
    Scan {
        /// The cursor returned by the previous step, or 0 to start.
        cursor: u64,
        /// The approximate number of keys to examine.
        limit: u32,
        /// If set, only matching keys are returned.
        pattern: Option<Pattern>,
    },
    /// Counts all keys.
    Count,
    /// Deletes everything.
    Flush,
    /// Executes several commands atomically.
    Transaction(Transaction),
    /// Deletes those of the keys that have expired at the command's time. Replies with the number deleted.
    Sweep {
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// Deletes the keys that a [`Command::ReadRange`] without a cap would return: [`Reply::RangeDeleted`]. Fails
    /// without effect beyond [`MAX_RANGE_LIMIT`] or [`MAX_EXAMINED_KEYS`].
    DeleteRange(RangeQuery),
    /// Moves a value and its expiry to another key. Replies with [`Reply::Integer`] 1, or 0 if the destination is the
    /// source or may not be replaced. Fails with [`CommandError::NoSuchKey`] if the source does not exist.
    Rename {
        /// The key to delete.
        source: Bytes,
        /// The key to write.
        destination: Bytes,
        /// Whether to overwrite an existing destination.
        replace: bool,
    },
    /// Like [`Command::Rename`], but keeps the source, and replies with 0 if it does not exist.
    Copy {
        /// The key to read.
        source: Bytes,
        /// The key to write.
        destination: Bytes,
        /// Whether to overwrite an existing destination.
        replace: bool,
    },
    /// Describes a key without returning its value: [`Reply::Described`] or [`Reply::Missing`].
    Describe {
        /// The key.
        key: Bytes,
    },
    /// Picks a key, as a scan that ends with its first result: [`Reply::Scanned`] with one key, or with none and the
    /// cursor 0 if no key exists. No key and another cursor mean that it gave up after [`MAX_EXAMINED_KEYS`] expired
    /// keys. Like any scan it may differ between replicas, so it never fails.
    RandomKey {
        /// A random number that decides the choice.
        seed: u64,
    },
    /// Adds to a value that is a decimal number; a missing key counts as 0. Replies with the new value:
    /// [`Reply::Bytes`].
    IncrementFloat {
        /// The key.
        key: Bytes,
        /// The amount to add.
        by: Float,
    },
    /// Reads or writes the bits of values.
    Bits(BitCommand),
    /// Finds the longest common subsequence of two values.
    Subsequence(SubsequenceQuery),
}

/// How a command touches a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// The command only reads the key.
    Read,
    /// The command may write the key.
    Write,
}

/// Which keys a command may touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Footprint {
    /// Only the keys passed to the visitor of [`Command::footprint`].
    Keys,
    /// Any key. The command conflicts with every write, or with every command if it is itself a write.
    Everything,
}

impl Command {
    /// Returns whether the command cannot change the state.
    pub fn is_read_only(&self) -> bool {
        match self {
            Command::Read { .. }
            | Command::ReadMany { .. }
            | Command::Exists { .. }
            | Command::Length { .. }
            | Command::TimeToLive { .. }
            | Command::ReadPart { .. }
            | Command::ReadRange(_)
            | Command::CountRange(_)
            | Command::Scan { .. }
            | Command::Describe { .. }
            | Command::RandomKey { .. }
            | Command::Subsequence(_)
            | Command::Count => true,
            Command::Bits(command) => command.written_key().is_none(),
            Command::Put(_)
            | Command::PutMany { .. }
            | Command::Delete { .. }
            | Command::DeleteMany { .. }
            | Command::DeleteRange(_)
            | Command::WritePart { .. }
            | Command::Append { .. }
            | Command::Increment { .. }
            | Command::IncrementFloat { .. }
            | Command::SetExpiry { .. }
            | Command::Flush
            | Command::Rename { .. }
            | Command::Copy { .. }
            | Command::Sweep { .. } => false,
            Command::Transaction(transaction) => transaction.commands.iter().all(Command::is_read_only),
        }
    }

    /// Returns whether the command can only shrink the state. Such commands are accepted on a nearly full disk.
    pub fn only_deletes(&self) -> bool {
        match self {
            Command::Delete { .. }
            | Command::DeleteMany { .. }
            | Command::DeleteRange(_)
            | Command::Flush
            | Command::Sweep { .. } => true,
            Command::Transaction(transaction) => {
                transaction.commands.iter().all(|command| command.is_read_only() || command.only_deletes())
            }
            _ => false,
        }
    }

    /// Returns whether the command gives a key a new expiry. Keeping or removing one does not count.
    pub fn sets_expiry(&self) -> bool {
        match self {
            Command::Put(Put { expiry, .. }) | Command::SetExpiry { expiry, .. } => {
                matches!(expiry, Expiry::InMs(_) | Expiry::AtMs(_))
            }
            Command::Transaction(transaction) => transaction.commands.iter().any(Command::sets_expiry),
            _ => false,
        }
    }

    /// Returns whether this is a blind write: neither its effect nor its reply depends on the state. It can execute
    /// without knowing the current versions of its keys, and overwrites either all of them or none.
    pub fn is_blind(&self) -> bool {
        match self {
            Command::Put(put) => put.is_blind(),
            Command::PutMany { only_if_none_exists, .. } => !only_if_none_exists,
            Command::Transaction(transaction) => {
                transaction.preconditions.is_empty() && transaction.commands.iter().all(Command::is_blind)
            }
            _ => false,
        }
    }

    /// Returns whether the command is free of nested transactions. Only such commands can be decoded again.
    pub fn is_flat(&self) -> bool {
        match self {
            Command::Transaction(transaction) => {
                !transaction.commands.iter().any(|command| matches!(command, Command::Transaction(_)))
            }
            _ => true,
        }
    }

    /// Calls `visit` with every key that the command references and the kind of access.
    pub fn footprint<'a>(&'a self, visit: &mut dyn FnMut(Key<'a>, Access)) -> Footprint {
        self.names(&mut |name, access| visit(Key::new(Space::DEFAULT, name), access))
    }

    fn names<'a>(&'a self, visit: &mut dyn FnMut(&'a Bytes, Access)) -> Footprint {
        match self {
            Command::Put(put) => visit(&put.key, Access::Write),
            Command::PutMany { entries, .. } => entries.iter().for_each(|(key, _)| visit(key, Access::Write)),
            Command::Delete { key, .. }
            | Command::WritePart { key, .. }
            | Command::Append { key, .. }
            | Command::Increment { key, .. }
            | Command::IncrementFloat { key, .. }
            | Command::SetExpiry { key, .. } => visit(key, Access::Write),
            Command::Rename { source, destination, .. } => {
                visit(source, Access::Write);
                visit(destination, Access::Write);
            }
            Command::Copy { source, destination, .. } => {
                visit(source, Access::Read);
                visit(destination, Access::Write);
            }
            Command::DeleteMany { keys } | Command::Sweep { keys } => {
                keys.iter().for_each(|key| visit(key, Access::Write));
            }
            Command::Read { key }
            | Command::Describe { key }
            | Command::Length { key }
            | Command::TimeToLive { key }
            | Command::ReadPart { key, .. } => visit(key, Access::Read),
            Command::ReadMany { keys } | Command::Exists { keys } => {
                keys.iter().for_each(|key| visit(key, Access::Read));
            }
            Command::Bits(command) => command.footprint(visit),
            Command::Subsequence(query) => query.keys.iter().for_each(|key| visit(key, Access::Read)),
            Command::ReadRange(_)
            | Command::CountRange(_)
            | Command::DeleteRange(_)
            | Command::Scan { .. }
            | Command::RandomKey { .. }
            | Command::Count
            | Command::Flush => {
                return Footprint::Everything;
            }
            Command::Transaction(transaction) => {
                for precondition in &transaction.preconditions {
                    visit(&precondition.key, Access::Read);
                }
                let mut whole = Footprint::Keys;
                for command in &transaction.commands {
                    if command.names(visit) == Footprint::Everything {
                        whole = Footprint::Everything;
                    }
                }
                return whole;
            }
        }
        Footprint::Keys
    }
}
