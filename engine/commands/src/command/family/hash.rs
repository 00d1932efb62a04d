//! Commands on hashes.
//!
//! A field may have an expiry. From that time on, commands treat it as absent. A sweep or a write to it removes it later.

mod expiry;
mod stored;

pub(super) use stored::{Hash, NewExpiry};

use super::collection::{Items, MemberScan, Sample, reply_with};
use super::float::Float;
use super::keyspace::{ExpiryRule, TimeForm};
use super::options::Expiry;
use super::string::PutMode;
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage, WorstCase};
use crate::command::encoding::shared;
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::view::{Stored, parse_integer};
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::command::reply::{CommandError, Entry, Reply};
use crate::command::sizes::Limit;
use crate::version::Since::{Always, V10};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The latest expiry of a field that clients may set, as in Redis: in milliseconds since the Unix epoch.
pub const MAX_FIELD_EXPIRY_MS: u64 = (1 << 46) - 1;

/// A command on a hash. A missing key is an empty hash, and a key of another type is an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashCommand {
    /// The hash.
    pub key: Bytes,
    /// What to do with it.
    pub operation: HashOperation,
}

/// What a [`HashCommand`] does.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashOperation {
    /// Sets fields, and removes their expiries. Replies with the number of new ones if `counts`, and otherwise with
    /// [`Reply::Written`].
    Set {
        #[serde(deserialize_with = "shared::entries")]
        entries: Items<(Bytes, Bytes)>,
        counts: bool,
    },
    /// Sets a field unless it exists. Replies with 1 or 0.
    Create { field: Bytes, value: Bytes },
    /// Deletes fields, and replies with the number deleted.
    Delete { fields: Vec<Bytes> },
    /// Adds to a field that is a decimal 64-bit integer or missing. Replies with the sum.
    Increment { field: Bytes, by: i64 },
    /// Adds to a field that is a decimal number or missing. Replies with the new value.
    IncrementFloat { field: Bytes, by: Bytes },
    /// Replies with a field's value, or null.
    Get { field: Bytes },
    /// Replies with an array of such replies.
    GetMany { fields: Vec<Bytes> },
    /// Replies with all fields or all values as an array, or with both as a map.
    GetAll(Parts),
    /// Replies with 1 if the field exists, or 0.
    Exists { field: Bytes },
    /// Replies with the bytes of a field's value, or 0.
    ValueLength { field: Bytes },
    /// Replies with the number of fields.
    Length,
    /// Replies with random fields, or with pairs of fields and values.
    Random { sample: Sample, with_values: bool },
    /// Replies with a cursor, and an array in which fields and values alternate.
    Scan(MemberScan),
    /// Replies with a cursor, and an array of fields.
    ScanFields(MemberScan),
    /// Deletes fields, and replies with an array of their values or nulls.
    Take { fields: Vec<Bytes> },
    /// Sets fields and their expiry, and replies with 1. Replies with 0 and sets none if `mode` excludes any of them.
    SetExpiring {
        #[serde(deserialize_with = "shared::entries")]
        entries: Vec<(Bytes, Bytes)>,
        expiry: Expiry,
        mode: PutMode,
    },
    /// Changes the expiry of fields. Replies with a number for each: 1 if it has changed, 2 if the field was deleted
    /// because the time has passed, 0 if the rule excludes it, -1 if there was no expiry to remove, or -2 if it is absent.
    SetExpiry { fields: Vec<Bytes>, expiry: Expiry, rule: ExpiryRule },
    /// Changes the expiry of fields, and replies with an array of their values or nulls.
    GetAndExpire { fields: Vec<Bytes>, expiry: Expiry },
    /// Replies with each field's expiry, -1 if it has none, or -2 if it is absent. Seconds are rounded up.
    TimeToLive { fields: Vec<Bytes>, form: TimeForm },
    /// Removes up to `limit` expired fields, or fewer if they are long. Replies with their number, which is 0 if the
    /// key holds another type.
    Sweep { limit: u32 },
    /// Like [`HashOperation::SetExpiring`], but also replies with 0 unless the key's existence is `key_exists`.
    SetExpiringIf {
        #[serde(deserialize_with = "shared::entries")]
        entries: Vec<(Bytes, Bytes)>,
        expiry: Expiry,
        mode: PutMode,
        key_exists: bool,
    },
}

/// The parts of a hash's entries that a reply has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Parts {
    /// Only the fields.
    Fields,
    /// Only the values.
    Values,
    /// Each field, followed by its value.
    Both,
}

impl HashCommand {
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        use HashOperation as Op;
        let (since, usage, cost) = match &self.operation {
            Op::Set { entries, .. } => (Always, Usage::Write, CostModel::changes(entries.len() as u64)),
            Op::Create { .. } => (Always, Usage::Write, CostModel::SMALL),
            Op::Delete { fields } => (Always, Usage::Delete, CostModel::changes(fields.len() as u64)),
            Op::Increment { .. } => (Always, Usage::Update, CostModel::SMALL),
            Op::IncrementFloat { by, .. } => {
                (Always, Usage::Update, CostModel { work: Float::work_to_parse(by), ..CostModel::SMALL })
            }
            Op::Get { .. } => (Always, Usage::Read, CostModel::returns(1)),
            Op::GetMany { fields } => (Always, Usage::Read, CostModel::returns(fields.len() as u64)),
            Op::GetAll(_) => (Always, Usage::Read, CostModel::returns(u64::MAX)),
            Op::Exists { .. } | Op::ValueLength { .. } | Op::Length => (Always, Usage::Inspect, CostModel::SMALL),
            Op::Random { sample, .. } => (Always, Usage::Read, sample.cost()),
            Op::Scan(scan) | Op::ScanFields(scan) => (Always, Usage::Read, CostModel::returns(scan.limit.into())),
            Op::Take { fields } => {
                (Always, Usage::Take, CostModel { returns_values: true, ..CostModel::changes(fields.len() as u64) })
            }
            // An expiry is a second entry.
            Op::SetExpiring { entries, .. } => (Always, Usage::Write, CostModel::changes(2 * entries.len() as u64)),
            Op::SetExpiringIf { entries, .. } => (V10, Usage::Write, CostModel::changes(2 * entries.len() as u64)),
            Op::SetExpiry { fields, .. } => (Always, Usage::Write, cost_of_expiring(fields)),
            Op::GetAndExpire { fields, .. } => {
                (Always, Usage::Update, CostModel { returns_values: true, ..cost_of_expiring(fields) })
            }
            Op::TimeToLive { fields, .. } => (Always, Usage::Read, CostModel::examines(fields.len() as u64)),
            Op::Sweep { limit } => (Always, Usage::Delete, CostModel::changes((*limit).into())),
        };
        let sets_expiry = match &self.operation {
            Op::SetExpiring { expiry, .. }
            | Op::SetExpiringIf { expiry, .. }
            | Op::SetExpiry { expiry, .. }
            | Op::GetAndExpire { expiry, .. } => expiry.is_time(),
            _ => false,
        };
        let kind = match &self.operation {
            Op::SetExpiry { .. } | Op::GetAndExpire { .. } => KindRule::EXPIRES,
            _ => KindRule::of_elements(usage),
        };
        Description { since, keys: Keys::one(&self.key), usage, sets_expiry, cost, reach: Reach::Elements, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        use HashOperation as Op;
        // As in Redis, an invalid amount is reported before a wrong type.
        if let Op::IncrementFloat { by, .. } = &self.operation {
            amount(cx, by)?;
        }
        if let Op::Sweep { limit } = self.operation {
            return expiry::sweep(cx, &self.key, limit);
        }
        let mut hash = Hash::open(cx, &self.key)?;
        let (reply, event) = match &self.operation {
            Op::Set { entries, counts } => {
                let before = hash.len();
                entries.iter().try_each(|(field, value)| hash.set(cx, field, value, NewExpiry::NEVER))?;
                (if *counts { Reply::count(hash.len() - before) } else { Reply::Written(cx.context.revision) }, "hset")
            }
            Op::Create { field, .. } if hash.get(cx, field)?.is_some() => (Reply::Integer(0), "hset"),
            Op::Create { field, value } => {
                hash.set(cx, field, value, NewExpiry::NEVER)?;
                (Reply::Integer(1), "hset")
            }
            Op::Delete { fields } => {
                let before = hash.len();
                fields.iter().try_each(|field| hash.remove(cx, field))?;
                (Reply::count(before - hash.len()), "hdel")
            }
            Op::Take { fields } => {
                let mut values = Sequence::new(Form::Array);
                fields.iter().try_each(|field| {
                    push_value(cx, &mut hash, field, &mut values).and_then(|()| hash.remove(cx, field))
                })?;
                (values.into(), "hdel")
            }
            Op::Increment { field, by } => {
                let present = hash.get(cx, field)?.map_or(Some(0), parse_integer);
                let present = present.ok_or(CommandError::Other("hash value is not an integer".into()))?;
                let sum = present.checked_add(*by).ok_or(CommandError::IntegerOverflow)?;
                hash.set(cx, field, sum.to_string().as_bytes(), NewExpiry::Keep)?;
                (Reply::Integer(sum), "hincrby")
            }
            Op::IncrementFloat { field, by } => (increment_float(cx, &mut hash, field, by)?, "hincrbyfloat"),
            Op::SetExpiringIf { key_exists, .. } if *key_exists != (hash.len() > 0) => (Reply::Integer(0), "hset"),
            Op::SetExpiring { entries, expiry, mode } | Op::SetExpiringIf { entries, expiry, mode, .. } => {
                expiry::set_fields(cx, &mut hash, entries, *expiry, *mode)?
            }
            Op::SetExpiry { fields, expiry, rule } => expiry::set(cx, &mut hash, fields, *expiry, *rule)?,
            Op::GetAndExpire { fields, expiry } => expiry::get_and_set(cx, &mut hash, fields, *expiry)?,
            read => {
                let reply = read.read(cx, &mut hash)?;
                return hash.save(cx).map(|()| reply);
            }
        };
        hash.save(cx)?;
        cx.notify_change(EventClass::Hash, event, &self.key);
        Ok(reply)
    }
}

impl HashOperation {
    #[inline]
    fn read(&self, cx: &mut Evaluation<'_>, hash: &mut Hash<'_>) -> Evaluated {
        Ok(match self {
            Self::Get { field } => hash.get(cx, field)?.map_or(Ok(Reply::Null), |value| reply_with(cx, value))?,
            Self::GetMany { fields } => {
                let mut values = Sequence::new(Form::Array);
                fields.iter().try_each(|field| push_value(cx, hash, field, &mut values))?;
                values.into()
            }
            Self::GetAll(Parts::Both) => hash.all(cx, Form::Map, Parts::Both)?,
            Self::GetAll(parts) => hash.all(cx, Form::Array, *parts)?,
            Self::Exists { field } => Reply::Integer(hash.get(cx, field)?.is_some().into()),
            Self::ValueLength { field } => Reply::count(hash.get(cx, field)?.map_or(0, |value| value.len() as u64)),
            Self::Length => Reply::count(hash.len()),
            Self::Random { sample, with_values: true } => hash.random(cx, *sample, Form::Pairs, Parts::Both)?,
            Self::Random { sample, with_values: false } => hash.random(cx, *sample, Form::Array, Parts::Fields)?,
            Self::Scan(scan) => hash.scan(cx, scan, Parts::Both)?,
            Self::ScanFields(scan) => hash.scan(cx, scan, Parts::Fields)?,
            Self::TimeToLive { fields, form } => expiry::times_to_live(cx, hash, fields, *form)?,
            _ => unreachable!("a write is not evaluated as a read"),
        })
    }
}

/// Returns the cost of changing the expiry of fields. That rewrites their values, which may be long.
fn cost_of_expiring(fields: &[Bytes]) -> CostModel {
    CostModel::changes(2 * fields.len() as u64).at_worst(WorstCase::RewritesNodes(fields.len() as u64))
}

/// Like [`Stored::to_entry`], but the size of a hash excludes its expired fields.
pub(super) fn live_entry(
    cx: &mut Evaluation<'_>,
    key: &[u8],
    stored: Stored<'_>,
    with_value: bool,
) -> Evaluated<Entry> {
    let entry = Stored { revision: cx.visible_revision(key, stored), ..stored }.to_entry(key, with_value);
    Ok(Entry { size: live_len(cx, key, stored)?.unwrap_or(entry.size), ..entry })
}

/// Returns the number of live fields if a key holds a hash that also has expired ones.
pub(super) fn live_len(cx: &mut Evaluation<'_>, key: &[u8], stored: Stored<'_>) -> Evaluated<Option<u64>> {
    stored.field_expiry().has_begun(cx.context.now_ms).then(|| Ok(Hash::open(cx, key)?.len())).transpose()
}

/// Appends a field's value, or a null.
#[inline]
fn push_value(cx: &mut Evaluation<'_>, hash: &mut Hash<'_>, field: &[u8], to: &mut Sequence) -> Evaluated<()> {
    let value = hash.get(cx, field)?;
    to.push(cx, value.map_or(Item::Null, Item::Bytes))
}

fn amount(cx: &mut Evaluation<'_>, text: &[u8]) -> Evaluated<Float> {
    cx.spend(Limit::Work, Float::work_to_parse(text))?;
    let amount = Float::parse(text).ok_or(CommandError::NotAFloat)?;
    if amount.is_finite() { Ok(amount) } else { Err(CommandError::Other("value is NaN or Infinity".into()).into()) }
}

fn increment_float(cx: &mut Evaluation<'_>, hash: &mut Hash<'_>, field: &[u8], by: &[u8]) -> Evaluated {
    let text = hash.get(cx, field)?.unwrap_or(b"0");
    cx.spend(Limit::Work, Float::work_to_parse(text))?;
    let present = Float::parse(text).ok_or(CommandError::Other("hash value is not a float".into()))?;
    let sum = present.checked_add(amount(cx, by)?).ok_or(CommandError::FloatOverflow)?;
    cx.spend(Limit::Work, sum.work_to_show())?;
    let sum = Bytes::from(sum.to_string());
    hash.set(cx, field, &sum, NewExpiry::Keep).map(|()| Reply::Bytes(sum))
}
