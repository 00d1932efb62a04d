//! Commands on strings.

mod bounded;
mod subsequence;

pub use bounded::{BoundedIncrement, Bounds};
pub use subsequence::SubsequenceOutput;

use super::chunks::{Editor, len_of, read, read_all, read_integer, string};
use super::float::Float;
use super::keyspace::{ExpiryRule, set_expiry};
use super::options::{Condition, Expiry, Unmet};
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage};
use crate::command::encoding::shared;
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::reply::{CommandError, Reply, Versioned};
use crate::command::sizes::Limit;
use crate::key::ValueType;
use crate::version::Since::{Always, V10};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::Range;

/// A command on strings. Unless it says otherwise, it fails on a key of another type.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StringCommand {
    /// Sets a value, whatever the key holds.
    Put(Put),
    /// Sets several values, whatever the keys hold; for a repeated key, the last one wins. Replies with
    /// [`Reply::Written`], or for `only_if_none_exists` with 1 or 0.
    PutMany {
        #[serde(deserialize_with = "shared::entries")]
        entries: Vec<(Bytes, Bytes)>,
        only_if_none_exists: bool,
    },
    /// Replies with [`Reply::Value`] or [`Reply::Missing`].
    Read { key: Bytes },
    /// Replies with an array of such replies. A key of another type counts as missing.
    ReadMany { keys: Vec<Bytes> },
    /// Reads a key and deletes it.
    ReadAndDelete { key: Bytes },
    /// Reads a key and changes its expiry.
    ReadAndExpire { key: Bytes, expiry: Expiry },
    /// Replies with the value's length in bytes, which is 0 if the key does not exist.
    Length { key: Bytes },
    /// Reads bytes `start..=end` of a value (`GETRANGE`). Negative positions count from the end.
    ReadPart { key: Bytes, start: i64, end: i64 },
    /// Overwrites part of a value, padding with zeros up to byte `offset` if necessary. Replies with the new length.
    WritePart {
        key: Bytes,
        offset: u64,
        #[serde(deserialize_with = "shared::bytes")]
        bytes: Bytes,
    },
    /// Appends to a value. Replies with the new length.
    Append {
        key: Bytes,
        #[serde(deserialize_with = "shared::bytes")]
        bytes: Bytes,
    },
    /// Adds to a value that is a decimal 64-bit integer; a missing key counts as 0. Replies with the sum.
    Increment { key: Bytes, by: i64 },
    /// Adds to a value that is a decimal number; a missing key counts as 0. Replies with the new value.
    ///
    /// The amount stays text, because parsing it can take milliseconds and so must count as work.
    IncrementFloat { key: Bytes, by: Bytes },
    /// Finds the longest common subsequence of two values (`LCS`). A missing key is an empty value.
    Subsequence { keys: [Bytes; 2], output: SubsequenceOutput },
    /// Sets several values and their expiry, whatever the keys hold, and replies with 1. Replies with 0 and sets none if
    /// `mode` excludes any of the keys.
    PutManyExpiring {
        #[serde(deserialize_with = "shared::entries")]
        entries: Vec<(Bytes, Bytes)>,
        mode: PutMode,
        expiry: Expiry,
    },
    /// Adds to a number within bounds. Replies with an array of its new value and of what was added.
    IncrementWithin { key: Bytes, increment: Box<BoundedIncrement> },
}

/// Whether a put requires the key to exist or to be absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PutMode {
    /// Only if the key does not exist.
    Create,
    /// Only if the key exists. With [`Unmet::Fail`], it must also hold a string.
    Update,
    /// In either case.
    Upsert,
}

/// Sets a key's value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key, at most [`MAX_KEY_LEN`](crate::command::MAX_KEY_LEN) bytes.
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
    #[inline]
    fn is_blind(&self) -> bool {
        // A put that expires immediately deletes the key only if it exists, so it is not blind.
        let is_kept = match self.expiry {
            Expiry::Never => true,
            Expiry::InMs(ms) => ms > 0,
            Expiry::Keep | Expiry::AtMs(_) => false,
        };
        is_kept && self.mode == PutMode::Upsert && self.condition.is_none() && !self.return_previous
    }
}

impl StringCommand {
    #[inline(always)]
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let (since, keys, usage, cost, sets_expiry) = match self {
            Self::Put(put) => {
                let usage = match put.return_previous || put.condition.is_some() {
                    true => Usage::Update,
                    false if put.is_blind() => Usage::Overwrite,
                    false => Usage::Write,
                };
                (
                    Always,
                    Keys::one(&put.key),
                    usage,
                    CostModel { returns_values: put.return_previous, ..CostModel::SMALL },
                    put.expiry.is_time(),
                )
            }
            Self::PutMany { entries, only_if_none_exists } => {
                let usage = if *only_if_none_exists { Usage::Write } else { Usage::Overwrite };
                (Always, Keys::Entries(entries), usage, CostModel::SMALL, false)
            }
            Self::PutManyExpiring { entries, expiry, .. } => {
                (V10, Keys::Entries(entries), Usage::Write, CostModel::SMALL, expiry.is_time())
            }
            Self::IncrementWithin { key, increment } => {
                (V10, Keys::one(key), Usage::Update, increment.cost(), increment.expiry.is_time())
            }
            Self::Read { key } | Self::ReadPart { key, .. } => {
                (Always, Keys::one(key), Usage::Read, CostModel::RETURNS, false)
            }
            Self::ReadMany { keys } => (Always, Keys::Listed(keys), Usage::Read, CostModel::RETURNS, false),
            Self::ReadAndDelete { key } => (Always, Keys::one(key), Usage::Take, CostModel::RETURNS, false),
            Self::ReadAndExpire { key, expiry } => (
                Always,
                Keys::one(key),
                Usage::Update,
                CostModel { returns_values: true, ..CostModel::edits(0, 0) },
                expiry.is_time(),
            ),
            Self::Length { key } => (Always, Keys::one(key), Usage::Inspect, CostModel::SMALL, false),
            Self::WritePart { key, offset, .. } => {
                (Always, Keys::one(key), Usage::Write, CostModel::edits(1, *offset), false)
            }
            #[cfg(any(test, feature = "testing"))]
            Self::Append { key, .. } if key.starts_with(crate::version::NEXT_VERSION_KEY_PREFIX.as_bytes()) => {
                (crate::version::Since::Next, Keys::one(key), Usage::Write, CostModel::edits(1, 0), false)
            }
            Self::Append { key, .. } => (Always, Keys::one(key), Usage::Write, CostModel::edits(1, 0), false),
            Self::Increment { key, .. } => (Always, Keys::one(key), Usage::Update, CostModel::SMALL, false),
            Self::IncrementFloat { key, by } => {
                let work_on_values: fn(&[usize]) -> u64 = |lens| Float::work_of_digits(lens[0]);
                let cost = CostModel {
                    work: Float::work_to_parse(by),
                    work_on_values: Some(work_on_values),
                    ..CostModel::RETURNS
                };
                (Always, Keys::one(key), Usage::Update, cost, false)
            }
            Self::Subsequence { keys, .. } => (
                Always,
                Keys::Listed(keys),
                Usage::Read,
                CostModel { work_on_values: Some(subsequence::work), ..CostModel::SMALL },
                false,
            ),
        };
        let reach = if usage == Usage::Overwrite { Reach::Heads } else { Reach::Values };
        let kind = if matches!(self, Self::ReadAndExpire { .. }) { KindRule::EXPIRES } else { KindRule::ByUsage };
        Description { since, keys, usage, sets_expiry, cost, reach, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Self::Put(command) => put(cx, command),
            Self::PutMany { entries, only_if_none_exists } => put_many(cx, entries, *only_if_none_exists),
            Self::PutManyExpiring { entries, mode, expiry } => put_many_expiring(cx, entries, *mode, *expiry),
            Self::IncrementWithin { key, increment } => increment.evaluate(cx, key),
            Self::Read { key } => reply_with(cx, key, string(cx, key)?),
            Self::ReadMany { keys } => {
                let read = |key: &Bytes| reply_with(cx, key, cx.lookup(key)?.and_then(|it| it.of_string().ok()));
                keys.iter().map(read).collect::<Evaluated<_>>().map(Reply::Array)
            }
            Self::ReadAndDelete { key } => {
                let Some(stored) = string(cx, key)? else { return Ok(Reply::Missing) };
                cx.delete(key)?;
                cx.notify(EventClass::Generic, "del", key);
                reply_with(cx, key, Some(stored))
            }
            Self::ReadAndExpire { key, expiry } => {
                let Some(stored) = string(cx, key)? else { return Ok(Reply::Missing) };
                if *expiry != Expiry::Keep {
                    set_expiry(cx, key, stored, *expiry, ExpiryRule::Always)?;
                }
                reply_with(cx, key, Some(stored))
            }
            Self::Length { key } => Ok(Reply::Integer(len_of(string(cx, key)?) as i64)),
            Self::ReadPart { key, start, end } => {
                let stored = string(cx, key)?;
                Ok(Reply::Bytes(read(cx, key, stored, part_of(len_of(stored), *start, *end))?.into_owned().into()))
            }
            Self::WritePart { key, offset, bytes } => write_part(cx, key, Some(*offset), bytes),
            Self::Append { key, bytes } => write_part(cx, key, None, bytes),
            Self::Increment { key, by } => increment(cx, key, *by),
            Self::IncrementFloat { key, by } => increment_float(cx, key, by),
            Self::Subsequence { keys, output } => subsequence::evaluate(cx, keys, *output),
        }
    }
}

/// Writes a value that is derived from `stored`, and keeps the key's expiry.
fn replace(cx: &mut Evaluation<'_>, key: &Bytes, stored: Option<Stored<'_>>, value: Bytes) -> Evaluated<()> {
    cx.put(key, ValueType::String, value, stored.map_or(0, |stored| stored.expires_at_ms))
}

fn reply_with(cx: &mut Evaluation<'_>, key: &[u8], stored: Option<Stored<'_>>) -> Evaluated {
    let Some(version) = stored else { return Ok(Reply::Missing) };
    let (revision, expires_at_ms) = (cx.visible_revision(key, version), version.expires_at_ms);
    cx.spend(Limit::ReplyBytes, len_of(stored) as u64)?;
    Ok(Reply::Value(Versioned { value: read_all(cx, key, stored)?.into_owned().into(), revision, expires_at_ms }))
}

fn put(cx: &mut Evaluation<'_>, put: &Put) -> Evaluated {
    cx.check_value_len(put.value.len() as u64)?;
    // The key must hold a string if its value is returned, or for `UPDATE`. Otherwise any type is replaced.
    let stored = match put.return_previous || (put.mode, put.unmet) == (PutMode::Update, Unmet::Fail) {
        true => string(cx, &put.key)?,
        // The current version is irrelevant, and verifying it would cost as much as the write.
        false if put.is_blind() => None,
        false => cx.lookup(&put.key)?,
    };
    let unmet = match (put.mode, stored, &put.condition) {
        (PutMode::Create, Some(_), _) => Some(CommandError::KeyExists),
        (PutMode::Update, None, _) => Some(CommandError::KeyMissing),
        (_, _, Some(condition)) => condition.check(cx, &put.key, stored)?,
        (_, _, None) => None,
    };
    match unmet {
        Some(error) if put.unmet == Unmet::Fail => return Err(error.into()),
        Some(_) if !put.return_previous => return Ok(Reply::Null),
        Some(_) => {}
        None => match put.expiry.resolve(cx.context.now_ms, stored)? {
            Some(expires_at_ms) => {
                cx.put(&put.key, ValueType::String, put.value.clone(), expires_at_ms)?;
                cx.notify(EventClass::String, "set", &put.key);
                if put.expiry.is_time() {
                    cx.notify(EventClass::Generic, "expire", &put.key);
                }
            }
            None if stored.is_some() => {
                cx.delete(&put.key)?;
                cx.notify(EventClass::Generic, "del", &put.key);
            }
            None => {}
        },
    }
    if put.return_previous { reply_with(cx, &put.key, stored) } else { Ok(Reply::Written(cx.context.revision)) }
}

fn put_many(cx: &mut Evaluation<'_>, entries: &[(Bytes, Bytes)], only_if_none_exists: bool) -> Evaluated {
    entries.iter().try_for_each(|(_, value)| cx.check_value_len(value.len() as u64))?;
    for (key, _) in entries.iter().take_while(|_| only_if_none_exists) {
        if cx.lookup(key)?.is_some() {
            return Ok(Reply::Integer(0));
        }
    }
    let mut latest: HashMap<&Bytes, &Bytes> = entries.iter().map(|(key, value)| (key, value)).collect();
    for (key, _) in entries {
        if let Some(value) = latest.remove(key) {
            cx.put(key, ValueType::String, value.clone(), 0)?;
        }
        cx.notify(EventClass::String, "set", key);
    }
    Ok(if only_if_none_exists { Reply::Integer(1) } else { Reply::Written(cx.context.revision) })
}

fn put_many_expiring(cx: &mut Evaluation<'_>, entries: &[(Bytes, Bytes)], mode: PutMode, expiry: Expiry) -> Evaluated {
    entries.iter().try_for_each(|(_, value)| cx.check_value_len(value.len() as u64))?;
    for (key, _) in entries.iter().take_while(|_| mode != PutMode::Upsert) {
        if cx.lookup(key)?.is_some() == (mode == PutMode::Create) {
            return Ok(Reply::Integer(0));
        }
    }
    let now_ms = cx.context.now_ms;
    let needs_old = expiry == Expiry::Keep || expiry.resolve(now_ms, None)?.is_none();
    let mut latest: HashMap<&Bytes, &Bytes> = entries.iter().map(|(key, value)| (key, value)).collect();
    for (key, _) in entries {
        let (value, old) = (latest.remove(key), if needs_old { cx.lookup(key)? } else { None });
        let Some(expires_at_ms) = expiry.resolve(now_ms, old)? else {
            if value.is_some() && old.is_some() {
                cx.delete(key)?;
                cx.notify(EventClass::Generic, "del", key);
            }
            continue;
        };
        value.map(|value| cx.put(key, ValueType::String, value.clone(), expires_at_ms)).transpose()?;
        // Unlike `SET`, Redis reports the expiry first.
        if expiry.is_time() {
            cx.notify(EventClass::Generic, "expire", key);
        }
        cx.notify(EventClass::String, "set", key);
    }
    Ok(Reply::Integer(1))
}

/// Writes at `offset`, or appends. Unlike an empty append, an empty write changes nothing.
fn write_part(cx: &mut Evaluation<'_>, key: &Bytes, offset: Option<u64>, bytes: &[u8]) -> Evaluated {
    let stored = string(cx, key)?;
    let present = len_of(stored) as u64;
    if bytes.is_empty() && offset.is_some() {
        return Ok(Reply::Integer(present as i64));
    }
    let start = offset.unwrap_or(present);
    let len = start.saturating_add(bytes.len() as u64).max(present);
    let mut editor = Editor::open(cx, key, stored, len)?;
    editor.set(cx, start as usize, bytes)?;
    editor.save(cx)?;
    cx.notify(EventClass::String, if offset.is_some() { "setrange" } else { "append" }, key);
    Ok(Reply::Integer(len as i64))
}

fn increment(cx: &mut Evaluation<'_>, key: &Bytes, by: i64) -> Evaluated {
    let stored = string(cx, key)?;
    let present =
        stored.map_or(Ok(Some(0)), |stored| read_integer(cx, key, stored))?.ok_or(CommandError::NotAnInteger)?;
    let sum = present.checked_add(by).ok_or(CommandError::IntegerOverflow)?;
    replace(cx, key, stored, sum.to_string().into())?;
    cx.notify(EventClass::String, "incrby", key);
    Ok(Reply::Integer(sum))
}

fn increment_float(cx: &mut Evaluation<'_>, key: &Bytes, by: &[u8]) -> Evaluated {
    let stored = string(cx, key)?;
    let start = read(cx, key, stored, 0..Float::MAX_TEXT_LEN + 1)?;
    let text = if stored.is_some() { &start[..] } else { b"0" };
    cx.spend(Limit::Work, Float::work_to_parse(text) + Float::work_to_parse(by))?;
    let (present, by) = Float::parse(text).zip(Float::parse(by)).ok_or(CommandError::NotAFloat)?;
    let sum = present.checked_add(by).ok_or(CommandError::FloatOverflow)?;
    cx.spend(Limit::Work, sum.work_to_show())?;
    let sum = Bytes::from(sum.to_string());
    replace(cx, key, stored, sum.clone())?;
    cx.notify(EventClass::String, "incrbyfloat", key);
    Ok(Reply::Bytes(sum))
}

/// Returns the offsets of bytes `start..=end` in `len` bytes, with the index semantics of Redis' `GETRANGE`.
fn part_of(len: usize, start: i64, end: i64) -> Range<usize> {
    let len = len as i64;
    let from_start = |position: i64| if position < 0 { position.saturating_add(len) } else { position };
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let start = from_start(start).max(0);
    let end = from_start(end).max(0).min(len - 1);
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}
