//! Evaluates the bit commands: counting, finding and combining bits.

use super::{Budget, Effect, Evaluation, Outcome, View, bit_fields};
use crate::command::{BitCommand, BitOperator, BitRange, BitUnit, CommandError, Reply};
use crate::error::Fault;
use crate::key::{KeyBuf, Space, ValueType};
use bytes::Bytes;

pub(super) fn evaluate<V: View>(evaluation: &Evaluation<'_, V>, command: &BitCommand) -> Result<Outcome, Fault> {
    let budget = evaluation.budget;
    let integer = |number| Outcome::read(Reply::Integer(number));
    let result = match command {
        BitCommand::Fields { key, fields } => {
            bit_fields::evaluate(key, evaluation.visible(key)?, fields, evaluation.context, budget)
        }
        BitCommand::Count { key, range } => count(evaluation.value(key)?, *range, budget).map(integer),
        BitCommand::Find { key, bit, range } => match evaluation.visible(key)? {
            Some(stored) => find(stored.value, *bit, *range, budget).map(integer),
            None => Ok(integer(if *bit { -1 } else { 0 })),
        },
        BitCommand::Combine { operator, destination, sources } => {
            return combine(evaluation, *operator, destination, sources);
        }
    };
    Ok(result.unwrap_or_else(Outcome::fail))
}

/// The bits of a value that a range selects; at least one.
struct Selection<'a> {
    /// The bytes that contain them.
    bytes: &'a [u8],
    /// The offset of `bytes` in the value.
    offset: usize,
    /// The selected bits of the first byte and of the last.
    masks: [u8; 2],
}

impl<'a> Selection<'a> {
    /// Clamps a range to the value as Redis does. Returns `None` if it is empty.
    fn new(value: &'a [u8], range: BitRange) -> Option<Selection<'a>> {
        let unit_bits = if range.unit == BitUnit::Byte { 8 } else { 1 };
        let len = value.len() as i64 * 8 / unit_bits;
        let from_start = |position: i64| if position < 0 { (position + len).max(0) } else { position };
        let (start, end) = (from_start(range.start), from_start(range.end.unwrap_or(-1)).min(len - 1));
        if start > end {
            return None;
        }
        let (first, last) = ((start * unit_bits) as usize, ((end + 1) * unit_bits - 1) as usize);
        let masks = [0xff >> (first % 8), 0xff << (7 - last % 8)];
        Some(Selection { bytes: &value[first / 8..=last / 8], offset: first / 8, masks })
    }

    /// Returns the selected bits of the byte at `index` in `bytes`.
    fn mask(&self, index: usize) -> u8 {
        let [first, last] = self.masks;
        (if index == 0 { first } else { 0xff }) & (if index == self.bytes.len() - 1 { last } else { 0xff })
    }
}

fn count(value: &[u8], range: BitRange, budget: &Budget) -> Result<i64, CommandError> {
    let Some(Selection { bytes, masks, .. }) = Selection::new(value, range).filter(|_| !range.is_inverted_from_end())
    else {
        return Ok(0);
    };
    budget.spend(bytes.len() as u64)?;
    let (words, rest) = bytes.as_chunks::<8>();
    let ones = |bytes: &[u8]| bytes.iter().map(|byte| i64::from(byte.count_ones())).sum::<i64>();
    let in_words: i64 = words.iter().map(|word| i64::from(u64::from_ne_bytes(*word).count_ones())).sum();
    Ok(in_words + ones(rest) - ones(&[bytes[0] & !masks[0], bytes[bytes.len() - 1] & !masks[1]]))
}

fn find(value: &[u8], bit: bool, range: BitRange, budget: &Budget) -> Result<i64, CommandError> {
    let Some(selection) = Selection::new(value, range) else { return Ok(-1) };
    let bytes = selection.bytes;
    budget.spend(bytes.len() as u64)?;
    let without: u8 = if bit { 0 } else { 0xff };
    // The first byte may have the bit only outside the range, so whole words are skipped from the second.
    let skipped = bytes[1..].as_chunks::<8>().0.iter().take_while(|word| **word == [without; 8]).count();
    let found = std::iter::once(0).chain(1 + 8 * skipped..bytes.len()).find_map(|index| {
        let hits = (bytes[index] ^ without) & selection.mask(index);
        (hits != 0).then(|| (selection.offset + index) as i64 * 8 + i64::from(hits.leading_zeros()))
    });
    Ok(found.unwrap_or(if !bit && range.end.is_none() { value.len() as i64 * 8 } else { -1 }))
}

fn combine<V: View>(
    evaluation: &Evaluation<'_, V>,
    operator: BitOperator,
    destination: &Bytes,
    sources: &[Bytes],
) -> Result<Outcome, Fault> {
    let mut operands = Vec::with_capacity(sources.len());
    for key in sources {
        // Looking a value up verifies its checksum, so stop at the first one too many.
        let value = evaluation.value(key)?;
        if let Err(error) = evaluation.budget.spend(value.len() as u64) {
            return Ok(Outcome::fail(error));
        }
        operands.push(value);
    }
    let (key, value) = (destination.clone(), combined(operator, &operands));
    let reply = Reply::Integer(value.len() as i64);
    let effect = match value.is_empty() {
        true => evaluation.visible(destination)?.map(|_| Effect::Delete { key: KeyBuf::new(Space::DEFAULT, key) }),
        false => Some(Effect::Put {
            key: KeyBuf::new(Space::DEFAULT, key),
            value_type: ValueType::String,
            value: value.into(),
            expires_at_ms: 0,
        }),
    };
    Ok(Outcome { reply, effects: effect.into_iter().collect() })
}

/// Takes time in proportion to the sum of the operands' lengths, however much they differ.
fn combined(operator: BitOperator, operands: &[&[u8]]) -> Vec<u8> {
    let lens = || operands.iter().map(|operand| operand.len());
    let mut result = vec![0_u8; lens().max().unwrap_or(0)];
    if operator == BitOperator::And {
        result[..lens().min().unwrap_or(0)].fill(0xff);
    }
    for operand in operands {
        let pairs = result.iter_mut().zip(*operand);
        match operator {
            BitOperator::And => pairs.for_each(|(byte, other)| *byte &= other),
            BitOperator::Or | BitOperator::Not => pairs.for_each(|(byte, other)| *byte |= other),
            BitOperator::Xor => pairs.for_each(|(byte, other)| *byte ^= other),
        }
    }
    if operator == BitOperator::Not {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    result
}
