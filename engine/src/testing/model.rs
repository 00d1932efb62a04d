//! The reference model: the semantics of every command, written as simply as possible.
//!
//! The state is a map that commands change in place. A transaction works on a copy, which is then kept or dropped. The
//! model has no effect lists and ignores time and memory costs. A real implementation must produce the same replies and
//! the same map. Expired keys stay in the map, hidden, until they are overwritten or swept; only [`Command::Count`]
//! reveals them.

mod computed;
mod matching;
mod write;

pub use matching::matches;

use crate::command::Context;
use crate::command::{
    BitCommand, Command, CommandError, Description, Entry, MAX_EXAMINED_KEYS, MAX_KEY_LEN, MAX_KEYS_PER_COMMAND,
    MAX_RANGE_LIMIT, Order, RangeQuery, Reply, TimeToLive, Transaction, Versioned,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The model's state: a map from key to version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Model {
    entries: BTreeMap<Vec<u8>, Versioned>,
}

impl Model {
    /// Creates an empty state.
    pub fn new() -> Model {
        Model::default()
    }

    /// Returns all keys and their versions, including expired ones.
    pub fn entries(&self) -> &BTreeMap<Vec<u8>, Versioned> {
        &self.entries
    }

    /// Executes a command.
    pub fn execute(&mut self, command: &Command, context: Context) -> Reply {
        if let Some(error) = refusal(command, context) {
            return Reply::Failed(error);
        }
        match self.outcome(command, context) {
            Ok(reply) => reply,
            Err(error) => Reply::Failed(error),
        }
    }

    /// Returns the keys visible at `now_ms`, in order.
    pub fn visible(&self, now_ms: u64) -> impl Iterator<Item = (&[u8], &Versioned)> {
        self.entries
            .iter()
            .filter(move |(_, version)| version.expires_at_ms == 0 || version.expires_at_ms > now_ms)
            .map(|(key, version)| (key.as_slice(), version))
    }

    /// Returns the key's version, if it is visible at `now_ms`.
    pub fn get(&self, key: &[u8], now_ms: u64) -> Option<&Versioned> {
        let version = self.entries.get(key)?;
        (version.expires_at_ms == 0 || version.expires_at_ms > now_ms).then_some(version)
    }

    fn outcome(&mut self, command: &Command, context: Context) -> Result<Reply, CommandError> {
        let now_ms = context.now_ms;
        Ok(match command {
            Command::Put(put) => self.put(put, context)?,
            Command::PutMany { entries, only_if_none_exists } => {
                if *only_if_none_exists && entries.iter().any(|(key, _)| self.get(key, now_ms).is_some()) {
                    return Ok(Reply::Integer(0));
                }
                for (key, value) in entries {
                    self.set(key, value, 0, context);
                }
                Reply::Integer(1)
            }
            Command::Delete { key, condition } => {
                self.require(key, condition.as_ref(), context)?;
                Reply::Integer(self.remove_visible(key, now_ms))
            }
            Command::DeleteMany { keys } => {
                Reply::Integer(keys.iter().map(|key| self.remove_visible(key, now_ms)).sum())
            }
            Command::DeleteRange(query) => {
                Reply::RangeDeleted { count: self.delete_range(query, now_ms)?, revision: context.revision }
            }
            Command::Sweep { keys } => Reply::Integer(keys.iter().map(|key| self.remove_expired(key, now_ms)).sum()),
            Command::Read { key } => match self.get(key, now_ms) {
                Some(version) => Reply::Value(version.clone()),
                None => Reply::Missing,
            },
            Command::ReadMany { keys } => {
                let values: Vec<_> = keys.iter().map(|key| self.get(key, now_ms).cloned()).collect();
                if values.iter().flatten().map(|version| version.value.len()).sum::<usize>() > context.max_reply_len() {
                    return Err(CommandError::ReplyTooLong { max: context.max_reply_len() });
                }
                Reply::Values(values)
            }
            Command::Exists { keys } => {
                Reply::Integer(keys.iter().filter(|key| self.get(key, now_ms).is_some()).count() as i64)
            }
            Command::Length { key } => Reply::Integer(self.value(key, now_ms).len() as i64),
            Command::TimeToLive { key } => Reply::TimeToLive(match self.get(key, now_ms) {
                None => TimeToLive::Missing,
                Some(version) if version.expires_at_ms == 0 => TimeToLive::Never,
                Some(version) => {
                    TimeToLive::Expires { at_ms: version.expires_at_ms, in_ms: version.expires_at_ms - now_ms }
                }
            }),
            Command::ReadPart { key, start, end } => Reply::Bytes(part(&self.value(key, now_ms), *start, *end)),
            Command::WritePart { key, offset, bytes } => self.write_part(key, *offset, bytes, context)?,
            Command::Append { key, bytes } => {
                let mut value = self.value(key, now_ms);
                value.extend_from_slice(bytes);
                self.replace(key, value, context)?
            }
            Command::Increment { key, by } => self.increment(key, *by, context)?,
            Command::IncrementFloat { key, by } => self.increment_float(key, by.get(), context)?,
            Command::Bits(command) => self.bits(command, context)?,
            Command::Subsequence(query) => self.subsequence(query, now_ms),
            Command::SetExpiry { key, expiry, rule } => self.set_expiry(key, *expiry, *rule, context)?,
            Command::ReadRange(query) => self.read_range(query, now_ms),
            Command::CountRange(query) => Reply::Integer(self.selected(query, now_ms).count() as i64),
            // Scan order is implementation-defined, so the model returns every key that may appear. See `agree`.
            Command::Scan { pattern, .. } => Reply::Scanned {
                keys: self
                    .visible(now_ms)
                    .filter(|(key, _)| pattern.as_ref().is_none_or(|pattern| matches(pattern, key)))
                    .map(|(key, _)| Bytes::copy_from_slice(key))
                    .collect(),
                cursor: 0,
            },
            Command::RandomKey { .. } => {
                self.outcome(&Command::Scan { cursor: 0, limit: 1, pattern: None }, context)?
            }
            Command::Rename { source, destination, replace } => {
                self.get(source, now_ms).ok_or(CommandError::NoSuchKey)?;
                let is_copied = self.copy(source, destination, *replace, context);
                Reply::Integer(if is_copied { self.remove_visible(source, now_ms) } else { 0 })
            }
            Command::Copy { source, destination, replace } => {
                Reply::Integer(self.copy(source, destination, *replace, context).into())
            }
            Command::Describe { key } => self.get(key, now_ms).map_or(Reply::Missing, |Versioned { value, .. }| {
                let is_integer = write::integer(value).is_some();
                Reply::Described(Description { key_len: key.len(), value_len: value.len(), is_integer })
            }),
            Command::Count => Reply::Integer(self.entries.len() as i64),
            Command::Flush => {
                self.entries.clear();
                Reply::Written(context.revision)
            }
            Command::Transaction(transaction) => self.transaction(transaction, context),
        })
    }

    fn selected<'a>(&'a self, query: &'a RangeQuery, now_ms: u64) -> impl Iterator<Item = (&'a [u8], &'a Versioned)> {
        let starts = |key: &[u8]| match &query.range.start {
            Bound::Unbounded => true,
            Bound::Included(start) => key >= start.as_ref(),
            Bound::Excluded(start) => key > start.as_ref(),
        };
        let ends = |key: &[u8]| match &query.range.end {
            Bound::Unbounded => true,
            Bound::Included(end) => key <= end.as_ref(),
            Bound::Excluded(end) => key < end.as_ref(),
        };
        let mut selected: Vec<_> = self
            .visible(now_ms)
            .filter(move |(key, _)| {
                starts(key) && ends(key) && query.pattern.as_ref().is_none_or(|pattern| matches(pattern, key))
            })
            .collect();
        if query.order == Order::Descending {
            selected.reverse();
        }
        selected.into_iter()
    }

    fn delete_range(&mut self, query: &RangeQuery, now_ms: u64) -> Result<u32, CommandError> {
        // The search ends at the limit, at the first key too many, or at the end of the range.
        let most = query.limit.min(MAX_RANGE_LIMIT + 1) as usize;
        let keys: Vec<Vec<u8>> = self.selected(query, now_ms).take(most).map(|(key, _)| key.to_vec()).collect();
        let is_reached =
            |key: &[u8]| keys.len() < most || keys.last().is_some_and(|last| query.order.compare(key, last).is_le());
        let range = query.narrowed();
        if self.entries.keys().filter(|key| range.contains(key) && is_reached(key)).count() > MAX_EXAMINED_KEYS {
            return Err(CommandError::TooManyExamined { max: MAX_EXAMINED_KEYS });
        }
        if keys.len() > MAX_RANGE_LIMIT as usize {
            return Err(CommandError::TooManyDeleted { max: MAX_RANGE_LIMIT });
        }
        Ok(keys.iter().map(|key| self.remove_visible(key, now_ms) as u32).sum())
    }

    fn read_range(&self, query: &RangeQuery, now_ms: u64) -> Reply {
        let limit = query.limit.min(MAX_RANGE_LIMIT) as usize;
        let mut entries: Vec<Entry> = self
            .selected(query, now_ms)
            .map(|(key, version)| {
                let mut version = version.clone();
                if !query.with_values {
                    version.value = Bytes::new();
                }
                Entry { key: Bytes::copy_from_slice(key), version }
            })
            .collect();
        let more = entries.len() > limit;
        entries.truncate(limit);
        let next = entries.last().filter(|_| more).map(|entry| entry.key.clone());
        Reply::Entries { entries, next }
    }

    fn transaction(&mut self, transaction: &Transaction, context: Context) -> Reply {
        for precondition in &transaction.preconditions {
            if self.get(&precondition.key, context.now_ms).map(|version| version.revision) != precondition.revision {
                return Reply::Aborted;
            }
        }
        let mut copy = self.clone();
        let (mut replies, mut deleted) = (Vec::new(), 0);
        for (index, command) in transaction.commands.iter().enumerate() {
            let reply = match command {
                Command::Transaction(_) => Reply::Failed(CommandError::NestedTransaction),
                command => copy.execute(command, context),
            };
            if let Reply::RangeDeleted { count, .. } = &reply {
                deleted += count;
                if deleted > MAX_RANGE_LIMIT {
                    return Reply::Failed(CommandError::TooManyDeleted { max: MAX_RANGE_LIMIT });
                }
            }
            match reply {
                Reply::Failed(error) if transaction.all_or_nothing => return Reply::RolledBack { index, error },
                reply => replies.push(reply),
            }
        }
        if replies.iter().map(Reply::values_len).sum::<usize>() > context.max_reply_len() {
            return Reply::Failed(CommandError::ReplyTooLong { max: context.max_reply_len() });
        }
        *self = copy;
        Reply::Transaction(replies)
    }
}

/// Returns whether a reply agrees with the model's.
///
/// Replies must be equal, except that a scan step may return any subset of the keys, in any order, with any cursor.
pub fn agree(model: &Reply, reply: &Reply) -> bool {
    match (model, reply) {
        (Reply::Scanned { keys: all, .. }, Reply::Scanned { keys, .. }) => keys.iter().all(|key| all.contains(key)),
        (Reply::Transaction(model), Reply::Transaction(replies)) => {
            model.len() == replies.len() && model.iter().zip(replies).all(|(model, reply)| agree(model, reply))
        }
        _ => model == reply,
    }
}

/// Checks the limits on keys and values, which apply before a command is evaluated.
fn refusal(command: &Command, context: Context) -> Option<CommandError> {
    let keys = named_keys(command);
    let longest = keys.iter().map(|key| key.len()).max().unwrap_or(0);
    if longest > MAX_KEY_LEN {
        return Some(CommandError::KeyTooLong { len: longest, max: MAX_KEY_LEN });
    }
    if keys.len() > MAX_KEYS_PER_COMMAND {
        return Some(CommandError::TooManyKeys { max: MAX_KEYS_PER_COMMAND });
    }
    let max = context.max_value_len;
    let values: Vec<&Bytes> = match command {
        Command::Put(put) => vec![&put.value],
        Command::PutMany { entries, .. } => entries.iter().map(|(_, value)| value).collect(),
        _ => vec![],
    };
    let long = values.into_iter().find(|value| value.len() > max)?;
    Some(CommandError::ValueTooLong { len: long.len() as u64, max })
}

/// Returns the keys that a command references, including those of a transaction's preconditions and commands.
fn named_keys(command: &Command) -> Vec<&Bytes> {
    match command {
        Command::Put(put) => vec![&put.key],
        Command::PutMany { entries, .. } => entries.iter().map(|(key, _)| key).collect(),
        Command::DeleteMany { keys }
        | Command::Sweep { keys }
        | Command::ReadMany { keys }
        | Command::Exists { keys } => keys.iter().collect(),
        Command::Rename { source, destination, .. } | Command::Copy { source, destination, .. } => {
            vec![source, destination]
        }
        Command::Delete { key, .. }
        | Command::Describe { key }
        | Command::Read { key }
        | Command::Length { key }
        | Command::TimeToLive { key }
        | Command::ReadPart { key, .. }
        | Command::WritePart { key, .. }
        | Command::Append { key, .. }
        | Command::Increment { key, .. }
        | Command::IncrementFloat { key, .. }
        | Command::Bits(
            BitCommand::Fields { key, .. } | BitCommand::Count { key, .. } | BitCommand::Find { key, .. },
        )
        | Command::SetExpiry { key, .. } => vec![key],
        Command::Bits(BitCommand::Combine { destination, sources, .. }) => {
            sources.iter().chain([destination]).collect()
        }
        Command::Subsequence(query) => query.keys.iter().collect(),
        Command::ReadRange(_)
        | Command::CountRange(_)
        | Command::DeleteRange(_)
        | Command::Scan { .. }
        | Command::RandomKey { .. }
        | Command::Count
        | Command::Flush => {
            vec![]
        }
        Command::Transaction(transaction) => {
            let own = transaction.preconditions.iter().map(|precondition| &precondition.key);
            own.chain(transaction.commands.iter().flat_map(named_keys)).collect()
        }
    }
}

/// Returns bytes `start..=end` of a value. Negative positions count from the end, and the range is clamped.
fn part(value: &[u8], start: i64, end: i64) -> Bytes {
    let len = value.len() as i128;
    let position = |at: i64| if at < 0 { len + i128::from(at) } else { i128::from(at) };
    // Redis compares two negative positions before clamping them: for "abc", -10 to -20 is empty, while -20 to -10 is
    // the first byte.
    if start < 0 && end < 0 && start > end {
        return Bytes::new();
    }
    let (start, end) = (position(start).max(0), position(end).max(0));
    value
        .iter()
        .enumerate()
        .filter(|(index, _)| (start..=end).contains(&(*index as i128)))
        .map(|(_, byte)| *byte)
        .collect()
}
