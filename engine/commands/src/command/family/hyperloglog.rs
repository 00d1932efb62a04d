//! Commands on HyperLogLogs: strings that estimate how many distinct elements were added to them.

mod sketch;

pub use sketch::register_of;

use super::chunks::{self, string};
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage};
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::reply::Reply;
use crate::command::sizes::Limit;
use crate::key::ValueType;
use crate::version::Since::Always;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sketch::{Encoded, MAX_LEN, Sketch};
use std::borrow::Cow;

/// The work of adding an element, apart from hashing it.
const WORK_PER_ELEMENT: u64 = 64;
/// The work of merging or counting one byte, which usually holds about one register.
const WORK_PER_BYTE: u64 = 8;

/// A command on HyperLogLogs. A missing key counts as an empty one, and writes keep the expiry.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HyperLogLogCommand {
    /// Adds elements. Replies with 1 if the key was created or changed, and otherwise with 0.
    Add { key: Bytes, elements: Vec<Bytes> },
    /// Replies with the estimated size of the union.
    Count { keys: Vec<Bytes> },
    /// Replaces the first key by the union of all: [`Reply::Written`].
    Merge { keys: Vec<Bytes> },
}

impl HyperLogLogCommand {
    #[inline(always)]
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let work: fn(&[usize]) -> u64 = |lens| lens.iter().map(|len| WORK_PER_BYTE * MAX_LEN.min(*len) as u64).sum();
        let merging = |cost| CostModel { work_on_values: Some(work), ..cost };
        let (since, keys, usage, cost) = match self {
            Self::Add { key, .. } => (Always, Keys::one(key), Usage::Write, CostModel::REWRITES),
            Self::Merge { keys } if !keys.is_empty() => {
                (Always, Keys::transfer(keys, &keys[0]), Usage::Read, merging(CostModel::REWRITES))
            }
            Self::Count { keys } | Self::Merge { keys } => {
                (Always, Keys::Listed(keys), Usage::Read, merging(CostModel::SMALL))
            }
        };
        let (reach, kind) = (Reach::Values, KindRule::ByUsage);
        Description { since, keys, usage, sets_expiry: false, cost, reach, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Self::Add { key, elements } => add(cx, key, elements).map(|is_changed| Reply::Integer(is_changed.into())),
            Self::Count { keys } => {
                // A single key may have a count that Redis has cached in its header.
                let only = if let [key] = &keys[..] { read(cx, key)? } else { None };
                Ok(Reply::Integer(match only.as_deref().map(Encoded::new).transpose()? {
                    Some(encoded) if let Some(count) = encoded.cached_count() => count,
                    // Reading a chunked string again is part of the command's work.
                    Some(encoded) if matches!(only, Some(Cow::Borrowed(_))) => decode_operand(cx, encoded)?.count(),
                    _ => union(cx, keys)?.count(),
                }))
            }
            Self::Merge { keys } => {
                let sketch = union(cx, keys)?;
                keys.first().map_or(Ok(()), |key| write(cx, key, sketch))?;
                Ok(Reply::Written(cx.context.revision))
            }
        }
    }
}

/// Reads a string, or enough of a long one to tell how it is invalid.
fn read<'a>(cx: &mut Evaluation<'a>, key: &[u8]) -> Evaluated<Option<Cow<'a, [u8]>>> {
    string(cx, key)?.map(|stored| chunks::read(cx, key, Some(stored), 0..2 * MAX_LEN)).transpose()
}

fn decode<'a>(cx: &mut Evaluation<'_>, encoded: Encoded<'a>) -> Evaluated<Sketch<'a>> {
    cx.spend(Limit::Work, encoded.work())?;
    Ok(encoded.decode()?)
}

fn write(cx: &mut Evaluation<'_>, key: &Bytes, sketch: Sketch<'_>) -> Evaluated<()> {
    let expires_at_ms = cx.lookup(key)?.map_or(0, |stored| stored.expires_at_ms);
    cx.put(key, ValueType::String, sketch.encode().into(), expires_at_ms)?;
    cx.notify(EventClass::String, "pfadd", key);
    Ok(())
}

fn add(cx: &mut Evaluation<'_>, key: &Bytes, elements: &[Bytes]) -> Evaluated<bool> {
    let value = read(cx, key)?;
    let (mut sketch, mut is_changed) = match value.as_deref().map(Encoded::new).transpose()? {
        Some(_) if elements.is_empty() => return Ok(false),
        Some(encoded) => (decode(cx, encoded)?, false),
        None => (Sketch::EMPTY, true),
    };
    for element in elements {
        cx.spend(Limit::Work, WORK_PER_ELEMENT + element.len() as u64 / 2)?;
        is_changed |= sketch.raise(register_of(element));
    }
    if is_changed { write(cx, key, sketch).map(|()| true) } else { Ok(false) }
}

/// Decodes a sketch, and pays for merging or counting it.
fn decode_operand<'a>(cx: &mut Evaluation<'_>, encoded: Encoded<'a>) -> Evaluated<Sketch<'a>> {
    let sketch = decode(cx, encoded)?;
    let work = match &sketch {
        Sketch::Sparse(registers) => WORK_PER_ELEMENT * registers.len() as u64,
        Sketch::Dense(bytes) => WORK_PER_BYTE * bytes.len() as u64,
    };
    cx.spend(Limit::Work, work).map(|()| sketch)
}

fn union(cx: &mut Evaluation<'_>, keys: &[Bytes]) -> Evaluated<Sketch<'static>> {
    let mut union = Sketch::EMPTY;
    for key in keys {
        let Some(value) = read(cx, key)? else { continue };
        union.merge(decode_operand(cx, Encoded::new(&value)?)?);
    }
    Ok(union)
}
