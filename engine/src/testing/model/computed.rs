//! The model's commands that compute on values: bits, one at a time; floats; and subsequences, with the textbook table.
//! The model does not limit their work.

use super::Model;
use crate::command::Context;
use crate::command::{
    BitCommand, BitOperator, BitRange, BitUnit, CommandError, Field, FieldAction, Match, Overflow, Reply,
    SubsequenceOutput, SubsequenceQuery,
};
use bytes::Bytes;

impl Model {
    pub(super) fn bits(&mut self, command: &BitCommand, context: Context) -> Result<Reply, CommandError> {
        let bits_of = |key: &Bytes| to_bits(&self.value(key, context.now_ms));
        Ok(match command {
            BitCommand::Fields { key, fields } => self.fields(key, fields, context)?,
            BitCommand::Count { key, range } => {
                let bits = bits_of(key);
                let is_inverted = range.end.is_some_and(|end| range.start < 0 && end < 0 && range.start > end);
                Reply::Integer(selected(&bits, range).iter().filter(|at| bits[**at] && !is_inverted).count() as i64)
            }
            BitCommand::Find { key, bit, range } => {
                let bits = bits_of(key);
                let offsets = selected(&bits, range);
                Reply::Integer(match offsets.iter().find(|at| bits[**at] == *bit) {
                    Some(at) => *at as i64,
                    None if *bit => -1,
                    None if self.get(key, context.now_ms).is_none() => 0,
                    None if range.end.is_none() && !offsets.is_empty() => bits.len() as i64,
                    None => -1,
                })
            }
            BitCommand::Combine { operator, destination, sources } => {
                let operands: Vec<Vec<bool>> = sources.iter().map(bits_of).collect();
                let bit = |at: usize| {
                    let ones = operands.iter().filter(|bits| bits.get(at) == Some(&true)).count();
                    match operator {
                        BitOperator::And => ones == operands.len(),
                        BitOperator::Or => ones > 0,
                        BitOperator::Xor => ones % 2 == 1,
                        BitOperator::Not => ones == 0,
                    }
                };
                let value =
                    to_bytes(&(0..operands.iter().map(Vec::len).max().unwrap_or(0)).map(bit).collect::<Vec<_>>());
                if value.is_empty() {
                    self.remove_visible(destination, context.now_ms);
                } else {
                    self.set(destination, &value, 0, context);
                }
                Reply::Integer(value.len() as i64)
            }
        })
    }

    fn fields(&mut self, key: &Bytes, fields: &[Field], context: Context) -> Result<Reply, CommandError> {
        let mut bits = to_bits(&self.value(key, context.now_ms));
        let offsets = |field: &Field| field.offset as usize..field.offset as usize + field.encoding.width() as usize;
        let writes = fields.iter().filter(|field| field.action != FieldAction::Get);
        let len = writes.map(|field| offsets(field).end.div_ceil(8)).max().unwrap_or(0);
        if len > context.max_value_len {
            return Err(CommandError::ValueTooLong { len: len as u64, max: context.max_value_len });
        }
        let mut is_changed = bits.len() < 8 * len;
        bits.resize(bits.len().max(8 * len), false);
        let mut replies = Vec::new();
        for field in fields {
            let count = 2_i128.pow(field.encoding.width());
            let min = if field.encoding.is_signed() { -count / 2 } else { 0 };
            let wrap = |number: i128| (number - min).rem_euclid(count) + min;
            let old = wrap(offsets(field).fold(0, |sum, at| 2 * sum + i128::from(bits.get(at) == Some(&true))));
            let (wanted, overflow) = match field.action {
                FieldAction::Get => (old, Overflow::Wrap),
                FieldAction::Set(number, overflow) if min == 0 => (i128::from(number).rem_euclid(1 << 64), overflow),
                FieldAction::Set(number, overflow) => (number.into(), overflow),
                FieldAction::Increment(by, overflow) => (old + i128::from(by), overflow),
            };
            let new = match overflow {
                _ if wrap(wanted) == wanted => Some(wanted),
                Overflow::Wrap => Some(wrap(wanted)),
                Overflow::Saturate => Some(if wanted < min { min } else { min + count - 1 }),
                Overflow::Fail => None,
            };
            if let Some(new) = new.filter(|new| *new != old) {
                is_changed = true;
                offsets(field).rev().enumerate().for_each(|(power, at)| bits[at] = (new >> power) & 1 == 1);
            }
            replies.push(new.map(|new| if matches!(field.action, FieldAction::Set(..)) { old } else { new } as i64));
        }
        if is_changed {
            // Only growth is limited: with a tiny limit, an increment can have left a longer value.
            let expires_at_ms = self.get(key, context.now_ms).map_or(0, |version| version.expires_at_ms);
            self.set(key, &to_bytes(&bits), expires_at_ms, context);
        }
        Ok(Reply::Integers(replies))
    }

    pub(super) fn increment_float(&mut self, key: &Bytes, by: f64, context: Context) -> Result<Reply, CommandError> {
        let present = match self.get(key, context.now_ms) {
            None => 0.0,
            Some(version) => float(&version.value).ok_or(CommandError::NotAFloat)?,
        };
        let text = match present + by {
            sum if !sum.is_finite() => return Err(CommandError::FloatOverflow),
            0.0 => "0".to_string(),
            sum => sum.to_string(),
        };
        self.replace(key, text.clone().into_bytes(), context)?;
        Ok(Reply::Bytes(text.into()))
    }

    pub(super) fn subsequence(&self, query: &SubsequenceQuery, now_ms: u64) -> Reply {
        let [a, b] = query.keys.each_ref().map(|key| self.value(key, now_ms));
        let mut lens = vec![vec![0_usize; b.len() + 1]; a.len() + 1];
        for (i, j) in (0..a.len()).flat_map(|i| (0..b.len()).map(move |j| (i, j))) {
            lens[i + 1][j + 1] = if a[i] == b[j] { lens[i][j] + 1 } else { lens[i][j + 1].max(lens[i + 1][j]) };
        }
        // The positions of the common bytes, the last one first.
        let (mut i, mut j, mut pairs) = (a.len(), b.len(), Vec::new());
        while i > 0 && j > 0 {
            if a[i - 1] == b[j - 1] {
                (i, j) = (i - 1, j - 1);
                pairs.push([i, j]);
            } else if lens[i - 1][j] > lens[i][j - 1] {
                i -= 1;
            } else {
                j -= 1;
            }
        }
        match query.output {
            SubsequenceOutput::Bytes => Reply::Bytes(pairs.iter().rev().map(|[i, _]| a[*i]).collect()),
            SubsequenceOutput::Length => Reply::Integer(lens[a.len()][b.len()] as i64),
            SubsequenceOutput::Matches { min_len } => {
                let runs = pairs.chunk_by(|later, [i, j]| *later == [i + 1, j + 1]);
                let matches = runs.map(|run| Match { starts: run[run.len() - 1], len: run.len() });
                Reply::Matches { matches: matches.filter(|it| it.len as u64 >= min_len).collect(), len: pairs.len() }
            }
        }
    }
}

fn to_bits(bytes: &[u8]) -> Vec<bool> {
    bytes.iter().flat_map(|byte| (0..8).rev().map(move |power| (byte >> power) & 1 == 1)).collect()
}

fn to_bytes(bits: &[bool]) -> Vec<u8> {
    bits.chunks(8).map(|byte| byte.iter().fold(0, |sum, bit| 2 * sum + u8::from(*bit))).collect()
}

/// Returns the offsets of the bits in a range. A position before the first counts as the first.
fn selected(bits: &[bool], range: &BitRange) -> Vec<usize> {
    let unit = match range.unit {
        BitUnit::Byte => 8,
        BitUnit::Bit => 1,
    };
    let position = |at: i64| if at < 0 { (bits.len() / unit) as i64 + at } else { at }.max(0);
    let positions = position(range.start)..=range.end.map_or(i64::MAX, position);
    (0..bits.len()).filter(|at| positions.contains(&((at / unit) as i64))).collect()
}

/// Parses a finite decimal number, or infinity by its name.
fn float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok().filter(|text| text.len() < 5120)?.to_ascii_lowercase();
    text.parse().ok().filter(|number: &f64| number.is_finite() || text.contains("inf"))
}
