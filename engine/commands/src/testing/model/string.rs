//! The model's commands on strings. Subsequences use the textbook table. [`Float`] does the 80-bit arithmetic, and has
//! its own tests against the digits of Redis.

use super::{Checked, Execution, fail};
use crate::command::family::keyspace::ExpiryRule;
use crate::command::family::string::{BoundedIncrement, Bounds, SubsequenceOutput};
use crate::command::{CommandError, Expiry, Float, Form, Item, Put, PutMode, Reply, Sequence, StringCommand, Unmet};
use bytes::Bytes;

pub(super) fn names(command: &StringCommand) -> Vec<&Bytes> {
    match command {
        StringCommand::PutMany { entries, .. } | StringCommand::PutManyExpiring { entries, .. } => {
            entries.iter().map(|(key, _)| key).collect()
        }
        StringCommand::ReadMany { keys } => keys.iter().collect(),
        StringCommand::Subsequence { keys, .. } => keys.iter().collect(),
        StringCommand::Put(Put { key, .. })
        | StringCommand::Read { key }
        | StringCommand::ReadAndDelete { key }
        | StringCommand::ReadAndExpire { key, .. }
        | StringCommand::Length { key }
        | StringCommand::ReadPart { key, .. }
        | StringCommand::WritePart { key, .. }
        | StringCommand::Append { key, .. }
        | StringCommand::Increment { key, .. }
        | StringCommand::IncrementWithin { key, .. }
        | StringCommand::IncrementFloat { key, .. } => vec![key],
    }
}

impl Execution<'_> {
    pub(super) fn string(&mut self, command: &StringCommand) -> Checked {
        match command {
            StringCommand::Put(put) => self.put(put),
            StringCommand::PutMany { entries, only_if_none_exists } => {
                entries.iter().try_for_each(|(_, value)| self.check_len(value.len()))?;
                if *only_if_none_exists && entries.iter().any(|(key, _)| self.get(key).is_some()) {
                    return Ok(Reply::Integer(0));
                }
                entries.iter().try_for_each(|(key, value)| self.set(key, value, 0))?;
                Ok(if *only_if_none_exists { Reply::Integer(1) } else { Reply::Written(self.context.revision) })
            }
            StringCommand::PutManyExpiring { entries, mode, expiry } => {
                entries.iter().try_for_each(|(_, value)| self.check_len(value.len()))?;
                let existing = entries.iter().filter_map(|(key, _)| self.get(key)).count();
                if *mode == PutMode::Create && existing > 0 || *mode == PutMode::Update && existing < entries.len() {
                    return Ok(Reply::Integer(0));
                }
                self.expires_at(*expiry, None)?;
                for (key, value) in entries {
                    self.put(&Put { expiry: *expiry, ..Put::new(PutMode::Upsert, key.clone(), value.clone()) })?;
                }
                Ok(Reply::Integer(1))
            }
            StringCommand::IncrementWithin { key, increment } => self.increment_within(key, increment),
            StringCommand::Read { key } => self.read(key),
            StringCommand::ReadMany { keys } => {
                Ok(Reply::Array(keys.iter().map(|key| self.read(key).unwrap_or(Reply::Missing)).collect()))
            }
            StringCommand::ReadAndDelete { key } => {
                let reply = self.read(key)?;
                self.remove_visible(key);
                Ok(reply)
            }
            StringCommand::ReadAndExpire { key, expiry } => {
                let reply = self.read(key)?;
                if *expiry != Expiry::Keep {
                    self.set_expiry(key, *expiry, ExpiryRule::Always)?;
                }
                Ok(reply)
            }
            StringCommand::Length { key } => Ok(Reply::Integer(self.value(key)?.len() as i64)),
            StringCommand::ReadPart { key, start, end } => Ok(Reply::Bytes(part(&self.value(key)?, *start, *end))),
            StringCommand::WritePart { key, offset, bytes } => self.write_part(key, *offset, bytes),
            StringCommand::Append { key, bytes } => self.replace(key, &[self.value(key)?, bytes.to_vec()].concat()),
            StringCommand::Increment { key, by } => {
                let present = integer(&self.number(key)?).ok_or(CommandError::NotAnInteger)?;
                let sum = present.checked_add(*by).ok_or(CommandError::IntegerOverflow)?;
                self.replace(key, sum.to_string().as_bytes())?;
                Ok(Reply::Integer(sum))
            }
            StringCommand::IncrementFloat { key, by } => {
                let float = |text: &[u8]| Float::parse(text).ok_or(CommandError::NotAFloat);
                let sum = float(&self.number(key)?)?.checked_add(float(by)?);
                let text = sum.ok_or(CommandError::FloatOverflow)?.to_string();
                self.replace(key, text.as_bytes())?;
                Ok(Reply::Bytes(text.into()))
            }
            StringCommand::Subsequence { keys, output } => match keys.each_ref().map(|key| self.value(key)) {
                [Ok(a), Ok(b)] => Ok(subsequence(&a, &b, *output)),
                _ => fail("The specified keys must contain string values"),
            },
        }
    }

    fn increment_within(&mut self, key: &Bytes, increment: &BoundedIncrement) -> Checked {
        let (new, reply) = match &increment.bounds {
            &Bounds::Integer { by, min, max } => {
                let old = i128::from(integer(&self.number(key)?).ok_or(CommandError::NotAnInteger)?);
                let sum = old + i128::from(by);
                let new = Some(sum.clamp(min.into(), max.into())).filter(|it| increment.saturates || *it == sum);
                let Ok(added) = i64::try_from(new.unwrap_or(old) - old) else {
                    return fail("applied increment would overflow");
                };
                let items = [new.unwrap_or(old) as i64, added].map(Item::Integer);
                (new.map(|new| new.to_string()), Sequence::of(Form::Array, items))
            }
            Bounds::Float { by, min, max } => {
                let valid = |text: &Bytes| Float::parse(text).expect("the model takes only valid options");
                let Some(old) = Float::parse(&self.number(key)?) else { return fail("value is not a valid float") };
                let Some(sum) = old.checked_add(valid(by)) else { return fail("value cannot be Infinity") };
                let below = min.iter().map(valid).find(|min| min.exceeds(sum));
                let bound = below.or(max.iter().map(valid).find(|max| sum.exceeds(*max)));
                let new = bound.map_or(Some(sum), |bound| increment.saturates.then_some(bound));
                let added = new.unwrap_or(old).checked_add(old.negated()).expect("the bounds are small");
                let texts = [new.unwrap_or(old), added].map(|number| number.to_string());
                let items = texts.iter().map(|text| Item::Decimal(text.as_bytes()));
                (new.map(|new| new.to_string()), Sequence::of(Form::Array, items))
            }
        };
        if let Some(new) = new {
            let is_kept = increment.keeps_expiry && self.get(key).is_some_and(|record| record.expires_at_ms != 0);
            let expiry = if is_kept { Expiry::Keep } else { increment.expiry };
            match self.expires_at(expiry, self.get(key).as_ref())? {
                Some(expires_at_ms) => self.set(key, new.as_bytes(), expires_at_ms)?,
                None => _ = self.remove_visible(key),
            }
        }
        Ok(reply.into())
    }

    fn read(&self, key: &Bytes) -> Checked {
        Ok(self.get_string(key)?.map_or(Reply::Missing, |record| Reply::Value(record.version())))
    }

    /// Returns the text that an increment adds to.
    fn number(&self, key: &Bytes) -> Checked<Bytes> {
        Ok(self.get_string(key)?.map_or("0".into(), |record| record.value))
    }

    fn put(&mut self, put: &Put) -> Checked {
        self.check_len(put.value.len())?;
        let before = self.get(&put.key);
        let previous = if put.return_previous { Some(self.read(&put.key)?) } else { None };
        if put.mode == PutMode::Update && put.unmet == Unmet::Fail {
            self.read(&put.key)?;
        }
        let unmet = match put.mode {
            PutMode::Create if before.is_some() => Some(CommandError::KeyExists),
            PutMode::Update if before.is_none() => Some(CommandError::KeyMissing),
            _ => put.condition.as_ref().map_or(Ok(None), |condition| self.unmet(&put.key, condition))?,
        };
        if let Some(error) = unmet {
            return if put.unmet == Unmet::Fail { Err(error) } else { Ok(previous.unwrap_or(Reply::Null)) };
        }
        match self.expires_at(put.expiry, before.as_ref())? {
            Some(expires_at_ms) => self.set(&put.key, &put.value, expires_at_ms)?,
            // The new version expires immediately.
            None => {
                self.remove_visible(&put.key);
            }
        }
        Ok(previous.unwrap_or(Reply::Written(self.context.revision)))
    }

    fn write_part(&mut self, key: &Bytes, offset: u64, bytes: &Bytes) -> Checked {
        let mut value = self.value(key)?;
        if bytes.is_empty() {
            return Ok(Reply::Integer(value.len() as i64));
        }
        let end = offset.saturating_add(bytes.len() as u64).max(value.len() as u64);
        self.check_len(end as usize)?;
        for (index, byte) in (offset as usize..).zip(bytes) {
            while value.len() <= index {
                value.push(0);
            }
            value[index] = *byte;
        }
        self.replace(key, &value)
    }
}

fn subsequence(a: &[u8], b: &[u8], output: SubsequenceOutput) -> Reply {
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
    match output {
        SubsequenceOutput::Bytes => Reply::Bytes(pairs.iter().rev().map(|[i, _]| a[*i]).collect()),
        SubsequenceOutput::Length => Reply::Integer(lens[a.len()][b.len()] as i64),
        SubsequenceOutput::Matches { min_len, with_lens } => {
            let runs = pairs.chunk_by(|later, [i, j]| *later == [i + 1, j + 1]);
            let matches = runs.filter(|run| run.len() as u64 >= min_len).map(|run| {
                let ends = |side: usize| [run.len() - 1, 0].map(|at| Reply::Integer(run[at][side] as i64)).to_vec();
                let mut parts = vec![Reply::Array(ends(0)), Reply::Array(ends(1))];
                parts.extend(with_lens.then_some(Reply::Integer(run.len() as i64)));
                Reply::Array(parts)
            });
            Reply::Map(vec![
                (Reply::Bytes("matches".into()), Reply::Array(matches.collect())),
                (Reply::Bytes("len".into()), Reply::Integer(pairs.len() as i64)),
            ])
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

/// Parses a decimal 64-bit integer: an optional minus and digits without leading zeros. Rejects `-0`.
pub(super) fn integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let well_formed = match digits {
        b"0" => digits.len() == text.len(),
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if !well_formed || digits.len() > 19 {
        return None;
    }
    let magnitude = digits.iter().fold(0_i128, |sum, digit| sum * 10 + i128::from(digit - b'0'));
    i64::try_from(if digits.len() < text.len() { -magnitude } else { magnitude }).ok()
}
