//! Command semantics: a pure function from a command and a view of the state to a reply and effects.
//!
//! ```text
//! command, view, time  ->  evaluate  ->  reply + effects  ->  the caller applies the effects
//! ```
//!
//! Nothing here reads a clock, uses randomness or depends on hash map order (invariant E2). The caller must keep the
//! view unchanged between evaluating a command and applying its effects. Because all effects are known up front, the
//! caller can handle storage faults before applying any, which makes each command atomic.

mod bit_fields;
mod bits;
mod blind;
mod budget;
mod delete_range;
mod keys;
mod local_read;
mod read;
mod subsequence;
mod transaction;
mod write;

#[cfg(test)]
mod tests;

pub use blind::overwritten_keys;
pub use local_read::ReadTime;
pub(crate) use local_read::read_local;

use crate::command::{
    Command, CommandError, MAX_KEY_LEN, MAX_KEYS_PER_COMMAND, MAX_REPLY_LEN, Order, Pattern, Range, Reply, TimeToLive,
    Versioned,
};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space, ValueType};
use crate::position::Revision;
use budget::Budget;
use bytes::Bytes;
use read::part_of;
use smallvec::{SmallVec, smallvec};

/// A key's current version, borrowed from the state.
#[derive(Debug, Clone, Copy)]
pub struct Stored<'a> {
    /// The value's type.
    pub value_type: ValueType,
    /// The value.
    pub value: &'a [u8],
    /// The revision of the command that wrote it.
    pub revision: Revision,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub expires_at_ms: u64,
}

impl Stored<'_> {
    /// Returns whether the version is unexpired at `now_ms`.
    pub fn is_visible_at(&self, now_ms: u64) -> bool {
        self.expires_at_ms == 0 || self.expires_at_ms > now_ms
    }

    /// Returns an owned copy.
    pub fn to_versioned(self) -> Versioned {
        Versioned {
            value: Bytes::copy_from_slice(self.value),
            revision: self.revision,
            expires_at_ms: self.expires_at_ms,
        }
    }
}

/// Tells a range iteration whether to continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Walk {
    /// Continue with the next entry.
    On,
    /// End the iteration.
    Stop,
}

/// Read access to the state. A view includes expired keys; evaluation hides them. Its errors are storage faults.
pub trait View {
    /// Returns a key's version, even if it has expired.
    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault>;

    /// Visits the keys of a range of one space in `order`.
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault>;

    /// Visits about `limit` keys of one space from `cursor`, in a stable, implementation-defined order, or fewer if it
    /// passes many records of other spaces. Returns the next cursor, or 0 at the end.
    ///
    /// A full scan, from cursor 0 back to 0, visits every key that exists throughout the scan.
    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault>;

    /// Maps a random number to a random cursor for [`View::scan`]. If this can be nonzero, the cursors of a scan must
    /// ascend.
    fn random_cursor(&self, _seed: u64) -> u64 {
        0
    }

    /// Returns the number of keys in a space, including expired keys that have not been swept.
    fn count(&self, space: Space) -> Result<u64, Fault>;
}

/// A change to the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Sets a key's value.
    Put {
        /// The key.
        key: KeyBuf,
        /// The new value's type.
        value_type: ValueType,
        /// The new value.
        value: Bytes,
        /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
        expires_at_ms: u64,
    },
    /// Deletes an existing key.
    Delete {
        /// The key.
        key: KeyBuf,
    },
    /// Deletes all keys. If present, this is always the first effect.
    Flush,
}

/// A command's effects. Most commands have at most one.
pub type Effects = SmallVec<[Effect; 1]>;

/// The result of evaluating a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The reply to the client.
    pub reply: Reply,
    /// The changes, at most one per key.
    pub effects: Effects,
}

impl Outcome {
    fn read(reply: Reply) -> Outcome {
        Outcome { reply, effects: Effects::new() }
    }

    fn fail(error: CommandError) -> Outcome {
        Outcome::read(Reply::Failed(error))
    }
}

/// The inputs to evaluation other than the command and the state. They are identical on all replicas.
#[derive(Debug, Clone, Copy)]
pub struct Context {
    /// The command's position in the total order.
    pub revision: Revision,
    /// The batch header's time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The longest value allowed, in bytes.
    pub max_value_len: usize,
}

impl Context {
    /// Returns the most value bytes that one reply may contain. A single value always fits.
    pub fn max_reply_len(&self) -> usize {
        MAX_REPLY_LEN.max(self.max_value_len)
    }
}

/// Evaluates a command against a view.
///
/// # Errors
/// Fails only on a fault of the view. A command error is returned as [`Reply::Failed`].
pub fn evaluate<V: View>(command: &Command, view: &V, context: Context) -> Result<Outcome, Fault> {
    if let Some(error) = oversized(command, context) {
        return Ok(Outcome::fail(error));
    }
    match command {
        Command::Transaction(transaction) => transaction::evaluate(transaction, view, context),
        single => evaluate_single(single, view, context, &Budget::new(context)),
    }
}

/// Evaluates a command that is not a transaction, on its own or inside one.
///
/// This is separate from [`evaluate`] so that the transaction's overlay view type is not instantiated recursively.
fn evaluate_single<V: View>(command: &Command, view: &V, context: Context, budget: &Budget) -> Result<Outcome, Fault> {
    Evaluation { view, context, budget }.command(command)
}

/// Checks the limits on keys and values. They apply to every command before it is evaluated.
fn oversized(command: &Command, context: Context) -> Option<CommandError> {
    let (mut longest_key, mut keys) = (0, 0);
    command.footprint(&mut |key, _| {
        longest_key = longest_key.max(key.name.len());
        keys += 1;
    });
    if longest_key > MAX_KEY_LEN {
        return Some(CommandError::KeyTooLong { len: longest_key, max: MAX_KEY_LEN });
    }
    if keys > MAX_KEYS_PER_COMMAND {
        return Some(CommandError::TooManyKeys { max: MAX_KEYS_PER_COMMAND });
    }
    oversized_value(command, context.max_value_len)
}

/// Returns an error if the command carries a value longer than `max` bytes. Does not descend into a transaction, whose
/// commands are checked individually.
pub fn oversized_value(command: &Command, max: usize) -> Option<CommandError> {
    let too_long =
        |value: &Bytes| (value.len() > max).then_some(CommandError::ValueTooLong { len: value.len() as u64, max });
    match command {
        Command::Put(put) => too_long(&put.value),
        Command::PutMany { entries, .. } => entries.iter().find_map(|(_, value)| too_long(value)),
        _ => None,
    }
}

struct Evaluation<'v, V> {
    view: &'v V,
    context: Context,
    budget: &'v Budget,
}

impl<'v, V: View> Evaluation<'v, V> {
    /// Returns the key's version, if it exists and has not expired.
    fn visible(&self, key: &[u8]) -> Result<Option<Stored<'v>>, Fault> {
        Ok(self.view.stored(Key::new(Space::DEFAULT, key))?.filter(|stored| stored.is_visible_at(self.context.now_ms)))
    }

    /// Returns the key's value, which is empty if the key is missing or has expired.
    fn value(&self, key: &[u8]) -> Result<&'v [u8], Fault> {
        Ok(self.visible(key)?.map_or(&[][..], |stored| stored.value))
    }

    fn command(&self, command: &Command) -> Result<Outcome, Fault> {
        Ok(match command {
            Command::Put(put) => self.put(put)?,
            Command::PutMany { entries, only_if_none_exists } => self.put_many(entries, *only_if_none_exists)?,
            Command::Delete { key, condition } => self.delete(key, condition.as_ref())?,
            Command::DeleteMany { keys } => {
                self.delete_many(keys, |stored| stored.is_visible_at(self.context.now_ms))?
            }
            Command::DeleteRange(query) => self.delete_range(query)?,
            Command::Sweep { keys } => self.delete_many(keys, |stored| !stored.is_visible_at(self.context.now_ms))?,
            Command::Read { key } => Outcome::read(match self.visible(key)? {
                Some(stored) => Reply::Value(stored.to_versioned()),
                None => Reply::Missing,
            }),
            Command::ReadMany { keys } => {
                let mut values = Vec::with_capacity(keys.len());
                let mut len = 0;
                for key in keys {
                    let stored = self.visible(key)?;
                    len += stored.map_or(0, |stored| stored.value.len());
                    let max = self.context.max_reply_len();
                    if len > max {
                        return Ok(Outcome::fail(CommandError::ReplyTooLong { max }));
                    }
                    values.push(stored.map(Stored::to_versioned));
                }
                Outcome::read(Reply::Values(values))
            }
            Command::Exists { keys } => {
                let mut count = 0;
                for key in keys {
                    count += i64::from(self.visible(key)?.is_some());
                }
                Outcome::read(Reply::Integer(count))
            }
            Command::Length { key } => {
                Outcome::read(Reply::Integer(self.visible(key)?.map_or(0, |stored| stored.value.len() as i64)))
            }
            Command::TimeToLive { key } => Outcome::read(Reply::TimeToLive(match self.visible(key)? {
                None => TimeToLive::Missing,
                Some(Stored { expires_at_ms: 0, .. }) => TimeToLive::Never,
                Some(Stored { expires_at_ms: at_ms, .. }) => {
                    TimeToLive::Expires { at_ms, in_ms: at_ms - self.context.now_ms }
                }
            })),
            Command::ReadPart { key, start, end } => {
                Outcome::read(Reply::Bytes(Bytes::copy_from_slice(part_of(self.value(key)?, *start, *end))))
            }
            Command::WritePart { key, offset, bytes } => self.write_part(key, *offset, bytes)?,
            Command::Append { key, bytes } => self.append(key, bytes)?,
            Command::Increment { key, by } => self.increment(key, *by)?,
            Command::IncrementFloat { key, by } => self.increment_float(key, *by)?,
            Command::Bits(command) => bits::evaluate(self, command)?,
            Command::Subsequence(query) => subsequence::evaluate(self, query)?,
            Command::SetExpiry { key, expiry, rule } => self.set_expiry(key, *expiry, *rule)?,
            Command::ReadRange(query) => {
                let (entries, next) = self.read_range(query)?;
                Outcome::read(Reply::Entries { entries, next })
            }
            Command::CountRange(query) => {
                let (mut count, matcher) = (0, query.pattern.as_ref().map(Pattern::matcher));
                let takes = |key: &[u8]| matcher.as_ref().is_none_or(|matcher| matcher.matches(key));
                self.view.walk(Space::DEFAULT, &query.narrowed(), Order::Ascending, &mut |key, stored| {
                    count += i64::from(stored.is_visible_at(self.context.now_ms) && takes(key));
                    Walk::On
                })?;
                Outcome::read(Reply::Integer(count))
            }
            Command::Scan { cursor, limit, pattern } => self.scan(*cursor, *limit, pattern.as_ref())?,
            Command::Rename { source, destination, replace } => keys::rename(self, source, destination, *replace)?,
            Command::Copy { source, destination, replace } => keys::copy(self, source, destination, *replace)?,
            Command::Describe { key } => keys::describe(self, key)?,
            Command::RandomKey { seed } => keys::random_key(self, *seed)?,
            Command::Count => {
                Outcome::read(Reply::Integer(i64::try_from(self.view.count(Space::DEFAULT)?).unwrap_or(i64::MAX)))
            }
            Command::Flush => {
                Outcome { reply: Reply::Written(self.context.revision), effects: smallvec![Effect::Flush] }
            }
            Command::Transaction(_) => Outcome::fail(CommandError::NestedTransaction),
        })
    }
}
