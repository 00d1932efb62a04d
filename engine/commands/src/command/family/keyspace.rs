//! Commands on named keys of any type: deleting, expiring, renaming, copying and inspecting them.

use super::chunks::{put_expiry, read_integer};
use super::options::{Condition, Expiry, Unmet};
use super::preview;
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage};
use crate::command::evaluation::tree::{Head, OrphanPart, Tree, reap};
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::range::Order;
use crate::command::reply::{CommandError, Reply};
use crate::key::{Key, Space, ValueType};
use crate::position::Revision;
use crate::version::Since::{Always, V10};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// A command on keys of any type.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyspaceCommand {
    /// Deletes keys, and replies with the number deleted.
    Delete { keys: Vec<Bytes> },
    /// Deletes a key if a condition holds. Replies with 1 or 0.
    DeleteIf { key: Bytes, condition: Condition, unmet: Unmet },
    /// Deletes those of the keys that have expired at the command's time. Replies with the number deleted.
    Sweep { keys: Vec<Bytes> },
    /// Counts how many of the keys exist. A repeated key counts each time.
    Exists { keys: Vec<Bytes> },
    /// Replies with a key's expiry, -1 if it has none, or -2 if the key does not exist.
    TimeToLive { key: Bytes, form: TimeForm },
    /// Changes a key's expiry, and replies with 1 or 0. [`Expiry::Never`] gets 1 only if there was an expiry to remove.
    SetExpiry { key: Bytes, expiry: Expiry, rule: ExpiryRule },
    /// Moves a value and its expiry to another key, and fails if the source does not exist. Replies with
    /// [`Reply::Written`] if it may `replace` the destination, and otherwise with 1 or 0.
    Rename { source: Bytes, destination: Bytes, replace: bool },
    /// Copies a value and its expiry to another key, in `database` if that is given. Replies with 1 or 0.
    Copy { source: Bytes, destination: Bytes, database: Option<Space>, replace: bool },
    /// Moves a key to another database, unless it exists there. Replies with 1 or 0.
    Move { key: Bytes, database: Space },
    /// Replies with a property of a key, or with null if the key does not exist.
    Inspect { key: Bytes, property: Property },
    /// Frees nodes of deleted collections, which clients cannot observe. Replies with null. Only the leader's search
    /// for such nodes creates it.
    Reap { parts: Vec<OrphanPart> },
    /// Replies with an array of [`Reply::Value`], [`Reply::Missing`] or [`Reply::Collection`]. Collections of these
    /// `types` come with their first elements: about 1000, or fewer if they are long.
    Read { keys: Vec<Bytes>, types: Vec<ValueType> },
    /// Deletes keys as a flush does: also those that have expired, and without `del` events. Replies with their number.
    Purge { keys: Vec<Bytes> },
    /// Deletes a key of the [cache](crate::command::cache) if its record still has this revision, so that a key which
    /// was written meanwhile stays. Replies with 1 or 0.
    Evict { key: Bytes, revision: Revision },
}

/// How a number gives a time. Replies are rounded to the nearest second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeForm {
    /// Seconds from now.
    InSeconds,
    /// Milliseconds from now.
    InMs,
    /// Seconds since the Unix epoch.
    AtSeconds,
    /// Milliseconds since the Unix epoch.
    AtMs,
}

/// When [`KeyspaceCommand::SetExpiry`] applies. Mirrors the options of Redis' `EXPIRE`.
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

impl ExpiryRule {
    /// Returns whether an expiry time may replace `old`. Either is 0 for none, and `new` is `None` if it has passed.
    pub(super) fn allows(self, old: u64, new: Option<u64>) -> bool {
        // No expiry ranks after every time, and a past time ranks before the expiry of anything that is visible.
        let rank = |expires_at_ms: u64| if expires_at_ms == 0 { u64::MAX } else { expires_at_ms };
        let new_rank = new.map_or(0, rank);
        match self {
            ExpiryRule::Always => true,
            ExpiryRule::IfNone => old == 0,
            ExpiryRule::IfSome => old != 0,
            ExpiryRule::IfLater => new_rank > rank(old),
            ExpiryRule::IfSomeAndEarlier => new_rank < old,
            ExpiryRule::IfEarlier => new_rank < rank(old),
        }
    }
}

/// What `TYPE`, `OBJECT` or `MEMORY` reports about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Property {
    /// The name of its type as a status, which is `none` for a missing key.
    Type,
    /// The name of the encoding that Redis would use.
    Encoding,
    /// Always 1.
    References,
    /// Always 0.
    IdleTime,
    /// Always an error.
    Frequency,
    /// The bytes of its record, and of the entries in its nodes. A chunked string counts as a plain one.
    Size,
    /// The revision of its last write.
    Revision,
}

impl KeyspaceCommand {
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let transfer = |source, destination, database| Keys::Transfer {
            sources: std::slice::from_ref(source),
            destination,
            database,
        };
        let (since, keys, usage, cost, sets_expiry) = match self {
            Self::Delete { keys } | Self::Sweep { keys } => {
                (Always, Keys::Listed(keys), Usage::Delete, CostModel::SMALL, false)
            }
            Self::Purge { keys } => (Always, Keys::Listed(keys), Usage::Delete, CostModel::SMALL, false),
            Self::Evict { key, .. } => (V10, Keys::one(key), Usage::Delete, CostModel::SMALL, false),
            Self::DeleteIf { key, .. } => (Always, Keys::one(key), Usage::Take, CostModel::SMALL, false),
            Self::Read { keys, .. } => {
                (Always, Keys::Listed(keys), Usage::Read, CostModel::returns(preview::MAX_ELEMENTS), false)
            }
            Self::Exists { keys } => (Always, Keys::Listed(keys), Usage::Inspect, CostModel::SMALL, false),
            Self::TimeToLive { key, .. } => (Always, Keys::one(key), Usage::Read, CostModel::SMALL, false),
            Self::SetExpiry { key, expiry, .. } => {
                (Always, Keys::one(key), Usage::Write, CostModel::edits(0, 0), expiry.is_time())
            }
            Self::Rename { source, destination, .. } => {
                (Always, transfer(source, destination, None), Usage::Take, CostModel::edits(0, 0), false)
            }
            Self::Copy { source, destination, database, .. } => {
                (Always, transfer(source, destination, *database), Usage::Read, CostModel::copies(u64::MAX), false)
            }
            Self::Move { key, database } => {
                (Always, transfer(key, key, Some(*database)), Usage::Take, CostModel::edits(0, 0), false)
            }
            Self::Inspect { key, property: Property::Revision } => {
                (V10, Keys::one(key), Usage::Inspect, CostModel::SMALL, false)
            }
            Self::Inspect { key, .. } => (Always, Keys::one(key), Usage::Inspect, CostModel::SMALL, false),
            Self::Reap { parts } => (Always, Keys::Orphans(parts), Usage::Delete, CostModel::SMALL, false),
        };
        let reach = match self {
            Self::Delete { .. } | Self::Sweep { .. } | Self::Purge { .. } | Self::Reap { .. } | Self::Evict { .. } => {
                Reach::Heads
            }
            Self::Read { types, .. } if types.is_empty() => Reach::Values,
            Self::DeleteIf { .. } | Self::Exists { .. } | Self::Inspect { .. } => Reach::Values,
            Self::TimeToLive { .. } | Self::SetExpiry { .. } => Reach::Values,
            Self::Read { .. } | Self::Rename { .. } | Self::Copy { .. } | Self::Move { .. } => Reach::Trees,
        };
        let kind = if matches!(self, Self::SetExpiry { .. }) { KindRule::EXPIRES } else { KindRule::ByUsage };
        Description { since, keys, usage, sets_expiry, cost, reach, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        let (now_ms, flag) = (cx.context.now_ms, |holds| Reply::Integer(i64::from(holds)));
        Ok(match self {
            Self::Delete { keys } => delete(cx, keys, Target::Visible)?,
            Self::Sweep { keys } => delete(cx, keys, Target::Expired)?,
            Self::Purge { keys } => delete(cx, keys, Target::Stored)?,
            Self::Evict { key, revision } => {
                let is_unchanged = cx.lookup(key)?.is_some_and(|stored| stored.revision == *revision);
                if is_unchanged {
                    cx.delete(key)?;
                    cx.notify(EventClass::Evicted, "evicted", key);
                }
                flag(is_unchanged)
            }
            Self::DeleteIf { key, condition, unmet } => match (condition.check(cx, key, cx.lookup(key)?)?, unmet) {
                (None, _) => delete(cx, std::slice::from_ref(key), Target::Visible)?,
                (Some(_), Unmet::Skip) => flag(false),
                (Some(error), Unmet::Fail) => return Err(error.into()),
            },
            Self::Read { keys, types } => {
                let read = |key| preview::read(cx, key, types, Order::Ascending, None);
                Reply::Array(keys.iter().map(read).collect::<Evaluated<_>>()?)
            }
            Self::Exists { keys } => {
                Reply::Integer(keys.iter().map(|key| Ok(i64::from(cx.lookup(key)?.is_some()))).sum::<Evaluated<_>>()?)
            }
            Self::TimeToLive { key, form } => Reply::Integer(time_to_live(cx.lookup(key)?, *form, now_ms)),
            Self::SetExpiry { key, expiry, rule } => {
                flag(cx.lookup(key)?.map_or(Ok(false), |stored| set_expiry(cx, key, stored, *expiry, *rule))?)
            }
            Self::Rename { source, destination, replace } => {
                cx.lookup(source)?.ok_or(CommandError::Other("no such key".into()))?;
                let is_moved = source != destination
                    && transfer(cx, source, (cx.database, destination), *replace, Source::Deleted)?;
                if *replace { Reply::Written(cx.context.revision) } else { flag(is_moved) }
            }
            Self::Copy { source, destination, database, replace } => {
                flag(transfer(cx, source, (database.unwrap_or(cx.database), destination), *replace, Source::Kept)?)
            }
            Self::Move { key, database } => flag(transfer(cx, key, (*database, key), false, Source::Deleted)?),
            Self::Inspect { key, property } => inspect(cx, key, *property)?,
            Self::Reap { parts } => reap(cx, parts).map(|()| Reply::Null)?,
        })
    }
}

/// The keys that a deletion applies to: those that have not expired, those that have, or both.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Visible,
    Expired,
    Stored,
}

fn delete(cx: &mut Evaluation<'_>, keys: &[Bytes], target: Target) -> Evaluated {
    let (mut seen, mut count) = (HashSet::new(), 0);
    for key in keys {
        let is_target = match target {
            Target::Visible => cx.lookup(key)?.is_some(),
            Target::Expired => cx
                .view
                .stored(Key::new(cx.database, key))?
                .is_some_and(|stored| !stored.is_visible_at(cx.context.now_ms)),
            Target::Stored => cx.view.contains(Key::new(cx.database, key))?,
        };
        if is_target && (keys.len() == 1 || seen.insert(key)) {
            cx.delete(key)?;
            if target == Target::Visible {
                cx.notify(EventClass::Generic, "del", key);
            }
            count += 1;
        }
    }
    Ok(Reply::Integer(count))
}

fn time_to_live(stored: Option<Stored<'_>>, form: TimeForm, now_ms: u64) -> i64 {
    let to_seconds = |ms: u64| ms.saturating_add(500) / 1000;
    let number = match (stored.map(|stored| stored.expires_at_ms), form) {
        (None, _) => return -2,
        (Some(0), _) => return -1,
        (Some(at_ms), TimeForm::InSeconds) => to_seconds(at_ms - now_ms),
        (Some(at_ms), TimeForm::InMs) => at_ms - now_ms,
        (Some(at_ms), TimeForm::AtSeconds) => to_seconds(at_ms),
        (Some(at_ms), TimeForm::AtMs) => at_ms,
    };
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Returns whether the key was changed.
pub(super) fn set_expiry(
    cx: &mut Evaluation<'_>,
    key: &Bytes,
    stored: Stored<'_>,
    expiry: Expiry,
    rule: ExpiryRule,
) -> Evaluated<bool> {
    let (old, new) = (stored.expires_at_ms, expiry.resolve(cx.context.now_ms, Some(stored))?);
    match new {
        _ if !rule.allows(old, new) || (old, new) == (0, Some(0)) => return Ok(false),
        Some(new) => put_expiry(cx, key, stored, new)?,
        None => cx.delete(key)?,
    }
    cx.notify_result(EventClass::Generic, if new == Some(0) { "persist" } else { "expire" }, key);
    Ok(true)
}

/// What becomes of the key that a value comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Kept,
    Deleted,
}

/// Copies or moves a value. Returns whether the destination was written.
fn transfer(
    cx: &mut Evaluation<'_>,
    from: &Bytes,
    to: (Space, &Bytes),
    replace: bool,
    source: Source,
) -> Evaluated<bool> {
    if (cx.database, from) == to {
        return Err(CommandError::Other("source and destination objects are the same".into()).into());
    }
    let (Some(stored), (database, destination)) = (cx.lookup(from)?, to) else { return Ok(false) };
    if !replace && cx.in_database(database, |cx| cx.lookup(destination))?.is_some() {
        return Ok(false);
    }
    Tree::require_current_records(cx, from)?;
    cx.in_database(database, |cx| {
        cx.notify_recreated(destination)?;
        // A copy needs its own nodes. A move keeps them, and only updates the anchor, which names their key.
        match (Head::of(stored).and_then(|head| head.tree), source) {
            (Some(_), Source::Kept) if stored.value_type == ValueType::ChunkedString => {
                return cx.on_chunks(|cx| Tree::copy(cx, stored, destination));
            }
            (Some(_), Source::Kept) => return Tree::copy(cx, stored, destination),
            (Some(tree), Source::Deleted) => {
                tree.require_anchor(cx)?;
                tree.set_owner(cx, Key::new(database, destination))?;
            }
            (None, _) => {}
        }
        cx.put(destination, stored.value_type, Bytes::copy_from_slice(stored.value), stored.expires_at_ms)
    })?;
    let is_rename = database == cx.database;
    let event = match source {
        Source::Kept => "copy_to",
        Source::Deleted => {
            cx.delete(from)?;
            cx.notify(EventClass::Generic, if is_rename { "rename_from" } else { "move_from" }, from);
            if is_rename { "rename_to" } else { "move_to" }
        }
    };
    cx.in_database(database, |cx| cx.notify(EventClass::Generic, event, destination));
    Ok(true)
}

/// Returns the name of the encoding that Redis would probably use.
fn encoding(cx: &mut Evaluation<'_>, key: &Bytes, stored: Stored<'_>) -> Evaluated<&'static str> {
    /// The longest value that Redis embeds in its object header.
    const MAX_EMBEDDED_LEN: usize = 44;
    let is_compact = |max: u64| Head::of(stored).is_some_and(|head| head.tree.is_none() && head.elements <= max);
    let (small, large) = stored.value_type.info().encodings;
    Ok(match stored.value_type {
        ValueType::String | ValueType::ChunkedString => match read_integer(cx, key, stored)? {
            Some(_) => "int",
            None if stored.value_len() <= MAX_EMBEDDED_LEN => small,
            None => large,
        },
        ValueType::Set if is_compact(512) && super::set::has_only_integers(cx, key)? => "intset",
        ValueType::Hash if is_compact(128) && stored.field_expiry().is_set() => "listpackex",
        _ if is_compact(128) => small,
        _ => large,
    })
}

fn inspect(cx: &mut Evaluation<'_>, key: &Bytes, property: Property) -> Evaluated {
    /// Tools recognize the start of Redis's error.
    const NO_FREQUENCY: &str =
        "An LFU maxmemory policy is not selected, access frequency not tracked. Skink never evicts keys.";
    let stored = cx.lookup(key)?;
    Ok(match (property, stored) {
        (Property::Type, _) => Reply::Status(stored.map_or("none", |stored| stored.value_type.name())),
        (_, None) => Reply::Null,
        (Property::Encoding, Some(stored)) => Reply::Bytes(encoding(cx, key, stored)?.into()),
        (Property::Revision, Some(stored)) => Reply::count(cx.visible_revision(key, stored).get()),
        (Property::References, _) => Reply::Integer(1),
        (Property::IdleTime, _) => Reply::Integer(0),
        (Property::Frequency, _) => return Err(CommandError::Other(NO_FREQUENCY.into()).into()),
        (Property::Size, Some(stored)) => Reply::count(stored.size(key)),
    })
}
