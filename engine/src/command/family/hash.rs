//! Commands on hashes.
//!
//! An entry's key is the field's `member_key`. Its value is a varint, and then the field's value. The varint is twice
//! the field's position in the order of insertion. The tree's metadata is the last such varint.
//!
//! Two things are reserved for the expiry of single fields: the lowest bit of that varint, and the keys that start with
//! four bytes 0xFF.

use super::collection::{Items, MemberScan, Sample, concat, member_key, member_of, reply_with, walk_as_redis};
use super::float::Float;
use crate::command::description::{CostModel, Description, Keys, Usage};
use crate::command::encoding::{shared, varint};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::tree::{OpenTree, Tree};
use crate::command::evaluation::view::parse_integer;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::Limit;
use crate::key::ValueType;
use crate::version::Since::Always;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The difference between the positions of consecutive fields, which leaves the lowest bit free.
const POSITION_STEP: u64 = 2;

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
    /// Sets fields. Replies with the number of new ones if `counts`, and otherwise with [`Reply::Written`].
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
            Op::Scan(scan) => (Always, Usage::Read, CostModel::returns(scan.limit.into())),
        };
        Description { since, keys: Keys::one(&self.key), usage, sets_expiry: false, cost }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        use HashOperation as Op;
        // As in Redis, an invalid amount is reported before a wrong type.
        if let Op::IncrementFloat { by, .. } = &self.operation {
            amount(cx, by)?;
        }
        let mut hash = Hash::open(cx, &self.key)?;
        let reply = match &self.operation {
            Op::Set { entries, counts } => {
                let before = hash.0.len();
                entries.iter().try_each(|(field, value)| hash.set(cx, field, value))?;
                if *counts { Reply::count(hash.0.len() - before) } else { Reply::Written(cx.context.revision) }
            }
            Op::Create { field, .. } if hash.get(cx, field)?.is_some() => Reply::Integer(0),
            Op::Create { field, value } => hash.set(cx, field, value).map(|()| Reply::Integer(1))?,
            Op::Delete { fields } => {
                let before = hash.0.len();
                fields.iter().try_each(|field| hash.0.remove(cx, &member_key(&[], field)).map(drop))?;
                Reply::count(before - hash.0.len())
            }
            Op::Increment { field, by } => {
                let present = hash.get(cx, field)?.map_or(Some(0), parse_integer);
                let present = present.ok_or(CommandError::Other("hash value is not an integer".into()))?;
                let sum = present.checked_add(*by).ok_or(CommandError::IntegerOverflow)?;
                hash.set(cx, field, sum.to_string().as_bytes())?;
                Reply::Integer(sum)
            }
            Op::IncrementFloat { field, by } => increment_float(cx, &mut hash, field, by)?,
            Op::Get { field } => hash.get(cx, field)?.map_or(Ok(Reply::Null), |value| reply_with(cx, value))?,
            Op::GetMany { fields } => {
                let mut values = Sequence::new(Form::Array);
                fields.iter().try_each(|field| {
                    let value = hash.get(cx, field)?;
                    values.push(cx, value.map_or(Item::Null, Item::Bytes))
                })?;
                values.into()
            }
            Op::GetAll(Parts::Both) => hash.all(cx, Form::Map, Parts::Both)?,
            Op::GetAll(parts) => hash.all(cx, Form::Array, *parts)?,
            Op::Exists { field } => Reply::Integer(hash.get(cx, field)?.is_some().into()),
            Op::ValueLength { field } => Reply::count(hash.get(cx, field)?.map_or(0, |value| value.len() as u64)),
            Op::Length => Reply::count(hash.0.len()),
            Op::Random { sample, with_values: true } => hash.random(cx, *sample, Form::Pairs, Parts::Both)?,
            Op::Random { sample, with_values: false } => hash.random(cx, *sample, Form::Array, Parts::Fields)?,
            Op::Scan(scan) => {
                let fields = (&[][..], hash.0.len());
                let value_len = |value: &[u8]| split(value).1.len();
                scan.evaluate(cx, &mut hash.0, fields, position, value_len, |cx, to, value| {
                    to.push(cx, Item::Bytes(split(value).1))
                })?
            }
        };
        hash.0.save(cx)?;
        if let Some(event) = self.operation.event() {
            cx.notify_change(EventClass::Hash, event, &self.key);
        }
        Ok(reply)
    }
}

impl HashOperation {
    /// Returns the keyspace notification for a change.
    fn event(&self) -> Option<&'static str> {
        match self {
            Self::Set { .. } | Self::Create { .. } => Some("hset"),
            Self::Delete { .. } => Some("hdel"),
            Self::Increment { .. } => Some("hincrby"),
            Self::IncrementFloat { .. } => Some("hincrbyfloat"),
            _ => None,
        }
    }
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
    hash.set(cx, field, &sum).map(|()| Reply::Bytes(sum))
}

/// Splits an entry's value into the field's position and its value.
fn split(mut value: &[u8]) -> (u64, &[u8]) {
    (varint::take(&mut value).unwrap_or_default(), value)
}

pub(super) fn position(_key: &[u8], value: &[u8]) -> u64 {
    split(value).0
}

impl Parts {
    pub(super) fn push(self, cx: &mut Evaluation<'_>, to: &mut Sequence, key: &[u8], value: &[u8]) -> Evaluated<()> {
        if self != Parts::Values {
            to.push(cx, Item::Bytes(member_of(key)))?;
        }
        if self != Parts::Fields { to.push(cx, Item::Bytes(split(value).1)) } else { Ok(()) }
    }
}

pub(super) struct Hash<'a>(pub(super) OpenTree<'a>);

impl<'a> Hash<'a> {
    pub(super) fn open(cx: &mut Evaluation<'a>, key: &[u8]) -> Evaluated<Hash<'a>> {
        Tree::open(cx, key, ValueType::Hash).map(Hash)
    }

    pub(super) fn get(&mut self, cx: &mut Evaluation<'_>, field: &[u8]) -> Evaluated<Option<&[u8]>> {
        Ok(self.0.get(cx, &member_key(&[], field))?.map(|value| split(value).1))
    }

    pub(super) fn set(&mut self, cx: &mut Evaluation<'_>, field: &[u8], value: &[u8]) -> Evaluated<()> {
        let (key, next) = (member_key(&[], field), split(self.0.metadata()).0.wrapping_add(POSITION_STEP));
        let cursor = self.0.seek(cx, &key)?;
        let (old, mut buffer) = (cursor.value().map(|old| split(old).0), [0; varint::MAX_LEN]);
        let position = varint::encode(old.unwrap_or(next), &mut buffer);
        cursor.set(cx, &concat([position, value]))?;
        if old.is_none() {
            self.0.set_metadata(position);
        }
        Ok(())
    }

    fn all(&mut self, cx: &mut Evaluation<'_>, form: Form, parts: Parts) -> Evaluated {
        let mut all = Sequence::new(form);
        walk_as_redis(cx, &mut self.0, position, |cx, key, value| parts.push(cx, &mut all, key, value))?;
        Ok(all.into())
    }

    fn random(&mut self, cx: &mut Evaluation<'_>, sample: Sample, form: Form, parts: Parts) -> Evaluated {
        if sample.is_all_of(self.0.len()) {
            return self.all(cx, form, parts);
        }
        let mut chosen = Sequence::new(form);
        sample.draw(cx, self.0.len())?.into_iter().try_each(|rank| {
            let (key, value) = self.0.at(cx, rank)?;
            parts.push(cx, &mut chosen, key, value)
        })?;
        Ok(sample.reply(chosen))
    }
}
