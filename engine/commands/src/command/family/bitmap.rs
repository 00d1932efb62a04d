//! Commands that treat a value as an array of bits. Bit 0 is the most significant bit of the first byte, and a missing
//! key is an empty array.

mod fields;

pub use fields::{Field, FieldAction, FieldEncoding, Overflow};

use super::chunks::{for_each_part, len_of, read, string};
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage};
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::{Limit, chunk_len};
use crate::key::ValueType;
use crate::version::Since::Always;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A command on the bits of strings. It fails if it reads a key of another type.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitmapCommand {
    /// Reads and writes integers at bit offsets, in order (`BITFIELD`). Replies with an array of their results.
    ///
    /// The value is first padded with zeros to hold every field that may be written. The key keeps its expiry, and its
    /// revision too unless the value grew or a field changed.
    Fields { key: Bytes, fields: Vec<Field> },
    /// The same for one field, whose result is the reply (`GETBIT`, `SETBIT`).
    Field { key: Bytes, field: Field },
    /// Counts the ones in a range (`BITCOUNT`).
    Count { key: Bytes, range: BitRange },
    /// Replies with the offset of the first such bit in a range, or -1 (`BITPOS`). Zeros follow a range without an end,
    /// and fill a missing key whatever the range.
    Find { key: Bytes, bit: bool, range: BitRange },
    /// Replies with `if_missing` if the key does not exist, and otherwise fails with the text `error`. Redis looks at
    /// the range of `BITCOUNT` and `BITPOS` only after it has found the key.
    InvalidRange { key: Bytes, if_missing: i64, error: String },
    /// Combines values, padded with zeros to the longest (`BITOP`), and replies with the result's length in bytes. The
    /// destination loses its expiry, and an empty result deletes it.
    Combine { operator: BitOperator, destination: Bytes, sources: Vec<Bytes> },
}

/// A range of a value. Both positions are inclusive, and negative ones count from the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BitRange {
    /// The first position.
    pub start: i64,
    /// The last position, or `None` for the end of the value.
    pub end: Option<i64>,
    /// What the positions count.
    pub unit: BitUnit,
}

impl BitRange {
    /// The whole value.
    pub const ALL: BitRange = BitRange { start: 0, end: None, unit: BitUnit::Byte };

    /// Returns whether both positions count from the end and are in the wrong order. [`BitmapCommand::Count`] then
    /// counts nothing, even if both would be clamped to the first position.
    pub fn is_inverted_from_end(&self) -> bool {
        self.end.is_some_and(|end| end < self.start && self.start < 0)
    }
}

/// The unit of the positions in a [`BitRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitUnit {
    /// Bytes.
    Byte,
    /// Bits.
    Bit,
}

/// The operator of [`BitmapCommand::Combine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitOperator {
    /// Sets the bits that all operands have.
    And,
    /// Sets the bits that any operand has.
    Or,
    /// Sets the bits that an odd number of operands have.
    Xor,
    /// Sets the bits that no operand has.
    Not,
}

impl BitmapCommand {
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let each_byte = |lens: &[usize]| lens.iter().copied().fold(0, usize::saturating_add) as u64;
        let (since, keys, (usage, cost)) = match self {
            Self::Fields { key, fields } => (Always, Keys::one(key), fields::describe(fields)),
            Self::Field { key, field } => (Always, Keys::one(key), fields::describe(&[*field])),
            Self::Count { key, .. } | Self::Find { key, .. } | Self::InvalidRange { key, .. } => (
                Always,
                Keys::one(key),
                (Usage::Read, CostModel { work_on_values: Some(each_byte), ..CostModel::SMALL }),
            ),
            Self::Combine { destination, sources, .. } => {
                let keys = Keys::transfer(sources, destination);
                (Always, keys, (Usage::Read, CostModel { work_on_values: Some(each_byte), ..CostModel::REWRITES }))
            }
        };
        let (reach, kind) = (Reach::Values, KindRule::ByUsage);
        // A string keeps its expiry when its bits change.
        Description { since, keys, usage, sets_expiry: false, cost, reach, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        Ok(match self {
            Self::Fields { key, fields } => Reply::Array(fields::evaluate(cx, key, fields)?),
            Self::Field { key, field } => fields::evaluate(cx, key, &[*field])?.swap_remove(0),
            Self::Count { key, range } => Reply::Integer(count(cx, key, *range)?),
            Self::Find { key, bit, range } => Reply::Integer(match string(cx, key)? {
                Some(stored) => find(cx, key, stored, *bit, *range)?,
                None => -i64::from(*bit),
            }),
            Self::InvalidRange { key, if_missing, error } => match string(cx, key)? {
                Some(_) => return Err(CommandError::Other(error.clone().into()).into()),
                None => Reply::Integer(*if_missing),
            },
            Self::Combine { operator, destination, sources } => combine(cx, *operator, destination, sources)?,
        })
    }
}

/// The bits of a value that a range selects; at least one.
struct Selection {
    /// The offsets of the bytes that contain them.
    offsets: Range<usize>,
    /// The selected bits of the first byte and of the last.
    masks: [u8; 2],
}

impl Selection {
    /// Clamps a range to a value of `len` bytes as Redis does. Returns `None` if it is empty.
    fn new(len: usize, range: BitRange) -> Option<Selection> {
        let unit_bits = if range.unit == BitUnit::Byte { 8 } else { 1 };
        let len = len as i64 * 8 / unit_bits;
        let from_start = |position: i64| if position < 0 { (position + len).max(0) } else { position };
        let (start, end) = (from_start(range.start), from_start(range.end.unwrap_or(-1)).min(len - 1));
        if start > end {
            return None;
        }
        let (first, last) = ((start * unit_bits) as usize, ((end + 1) * unit_bits - 1) as usize);
        let masks = [0xff >> (first % 8), 0xff << (7 - last % 8)];
        Some(Selection { offsets: first / 8..last / 8 + 1, masks })
    }

    /// Returns the selected bits of the byte at `index` in the selection.
    fn mask(&self, index: usize) -> u8 {
        let [first, last] = self.masks;
        (if index == 0 { first } else { 0xff }) & (if index == self.offsets.len() - 1 { last } else { 0xff })
    }
}

fn count(cx: &mut Evaluation<'_>, key: &[u8], range: BitRange) -> Evaluated<i64> {
    let stored = string(cx, key)?;
    let selection = Selection::new(len_of(stored), range).filter(|_| !range.is_inverted_from_end());
    let Some(Selection { offsets, masks }) = selection else { return Ok(0) };
    cx.spend(Limit::Work, offsets.len() as u64)?;
    let (mut count, mut first, mut last) = (0, None, 0);
    for_each_part(cx, key, stored, offsets, &mut |part| {
        (count, first, last) = (count + ones(part), first.or(part.first().copied()), *part.last().unwrap_or(&last));
    })?;
    Ok(count - ones(&[first.unwrap_or(0) & !masks[0], last & !masks[1]]))
}

/// Counts the bits that are set.
fn ones(bytes: &[u8]) -> i64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let in_words: i64 = words.iter().map(|word| i64::from(u64::from_ne_bytes(*word).count_ones())).sum();
    in_words + rest.iter().map(|byte| i64::from(byte.count_ones())).sum::<i64>()
}

fn find(cx: &mut Evaluation<'_>, key: &[u8], stored: Stored<'_>, bit: bool, range: BitRange) -> Evaluated<i64> {
    let Some(selection) = Selection::new(stored.value_len(), range) else { return Ok(-1) };
    cx.spend(Limit::Work, selection.offsets.len() as u64)?;
    let without: u8 = if bit { 0 } else { 0xff };
    let Range { mut start, end } = selection.offsets;
    // Chunks must be loaded and copied, so they are read in growing parts.
    let is_chunked = stored.value_type == ValueType::ChunkedString;
    let mut part_len = if is_chunked { chunk_len(cx.context.max_value_len) } else { end };
    while start < end {
        let bytes = read(cx, key, Some(stored), start..end.min(start + part_len))?;
        // The first byte may have the bit only outside the range, so whole words are skipped from the second.
        let skipped = bytes[1..].as_chunks::<8>().0.iter().take_while(|word| **word == [without; 8]).count();
        for index in std::iter::once(0).chain(1 + 8 * skipped..bytes.len()) {
            let hits = (bytes[index] ^ without) & selection.mask(start + index - selection.offsets.start);
            if hits != 0 {
                return Ok((start + index) as i64 * 8 + i64::from(hits.leading_zeros()));
            }
        }
        (start, part_len) = (start + part_len, 2 * part_len);
    }
    Ok(if !bit && range.end.is_none() { stored.value_len() as i64 * 8 } else { -1 })
}

fn combine(cx: &mut Evaluation<'_>, operator: BitOperator, destination: &Bytes, sources: &[Bytes]) -> Evaluated {
    let mut operands = Vec::with_capacity(sources.len());
    for key in sources {
        // Looking a value up verifies its checksum, so stop at the first one too many.
        let stored = string(cx, key)?;
        cx.spend(Limit::Work, len_of(stored) as u64)?;
        operands.push((key, stored));
    }
    let value = combined(cx, operator, &operands)?;
    let len = value.len();
    if len > 0 {
        cx.put(destination, ValueType::String, value.into(), 0)?;
    } else if cx.lookup(destination)?.is_some() {
        cx.delete(destination)?;
    }
    cx.notify_result(EventClass::String, "set", destination);
    Ok(Reply::Integer(len as i64))
}

/// Takes time in proportion to the sum of the operands' lengths, however much they differ.
fn combined(
    cx: &mut Evaluation<'_>,
    operator: BitOperator,
    operands: &[(&Bytes, Option<Stored<'_>>)],
) -> Evaluated<Vec<u8>> {
    let lens = || operands.iter().map(|(_, stored)| len_of(*stored));
    let mut result = vec![0_u8; lens().max().unwrap_or(0)];
    if operator == BitOperator::And {
        result[..lens().min().unwrap_or(0)].fill(0xff);
    }
    for (key, stored) in operands {
        let mut offset = 0;
        for_each_part(cx, key, *stored, 0..usize::MAX, &mut |part| {
            let pairs = result[offset..].iter_mut().zip(part);
            match operator {
                BitOperator::And => pairs.for_each(|(byte, other)| *byte &= other),
                BitOperator::Or | BitOperator::Not => pairs.for_each(|(byte, other)| *byte |= other),
                BitOperator::Xor => pairs.for_each(|(byte, other)| *byte ^= other),
            }
            offset += part.len();
        })?;
    }
    if operator == BitOperator::Not {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    Ok(result)
}
