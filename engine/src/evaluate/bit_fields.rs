//! Reads and writes integers at bit offsets. A field of 64 bits spans up to 9 bytes, so it is handled in a window of
//! 16.

use super::{Budget, Context, Effect, Effects, Outcome, Stored};
use crate::command::{CommandError, Field, FieldAction, FieldEncoding, Overflow, Reply, work};
use crate::key::{KeyBuf, Space, ValueType};
use bytes::Bytes;
use smallvec::smallvec;
use std::borrow::Cow;

pub(super) fn evaluate(
    key: &Bytes,
    stored: Option<Stored<'_>>,
    fields: &[Field],
    context: Context,
    budget: &Budget,
) -> Result<Outcome, CommandError> {
    budget.spend(work::of_fields(fields.len()))?;
    let (len, max) = (Field::written_len(fields), context.max_value_len);
    if len > max as u64 {
        return Err(CommandError::ValueTooLong { len, max });
    }
    // Only a change copies the value. A transaction counts the copy as rewritten.
    let mut value = Cow::Borrowed(stored.map_or(&[][..], |stored| stored.value));
    if value.len() < len as usize {
        value.to_mut().resize(len as usize, 0);
    }
    let reply = Reply::Integers(fields.iter().map(|field| apply(&mut value, field)).collect());
    let expires_at_ms = stored.map_or(0, |stored| stored.expires_at_ms);
    let effects = match value {
        Cow::Borrowed(_) => Effects::new(),
        Cow::Owned(value) => smallvec![Effect::Put {
            key: KeyBuf::new(Space::DEFAULT, key.clone()),
            value_type: ValueType::String,
            value: value.into(),
            expires_at_ms
        }],
    };
    Ok(Outcome { reply, effects })
}

/// Performs a field's action and returns its reply. For a write, the value must already contain the field.
fn apply(value: &mut Cow<'_, [u8]>, field: &Field) -> Option<i64> {
    let Field { encoding, offset, action } = *field;
    let start = (offset as usize / 8).min(value.len());
    let len = (value.len() - start).min(16);
    let mut window = [0; 16];
    window[..len].copy_from_slice(&value[start..start + len]);
    let (window, shift) = (u128::from_be_bytes(window), 128 - offset % 8 - encoding.width());
    let old = wrapped((window >> shift) as i128, encoding);
    let (new, reply) = match action {
        FieldAction::Get => (old, old),
        FieldAction::Set(number, overflow) => {
            let number = if encoding.is_signed() { i128::from(number) } else { i128::from(number.cast_unsigned()) };
            (fitted(number, encoding, overflow)?, old)
        }
        FieldAction::Increment(by, overflow) => {
            let sum = fitted(i128::from(old) + i128::from(by), encoding, overflow)?;
            (sum, sum)
        }
    };
    if new != old {
        let flipped = (old ^ new).cast_unsigned() & (u64::MAX >> (64 - encoding.width()));
        let window = (window ^ (u128::from(flipped) << shift)).to_be_bytes();
        value.to_mut()[start..start + len].copy_from_slice(&window[..len]);
    }
    Some(reply)
}

/// Returns the number that the low bits of `number` encode.
fn wrapped(number: i128, encoding: FieldEncoding) -> i64 {
    let unused = 64 - encoding.width();
    let high = (number as u64) << unused;
    if encoding.is_signed() { high.cast_signed() >> unused } else { (high >> unused).cast_signed() }
}

/// Returns what a write of `number` stores, or `None` if it fails.
fn fitted(number: i128, encoding: FieldEncoding, overflow: Overflow) -> Option<i64> {
    let max = (1_i128 << (encoding.width() - u32::from(encoding.is_signed()))) - 1;
    let nearest = number.clamp(if encoding.is_signed() { -max - 1 } else { 0 }, max);
    match overflow {
        Overflow::Wrap => Some(wrapped(number, encoding)),
        Overflow::Saturate => Some(nearest as i64),
        Overflow::Fail => (nearest == number).then_some(nearest as i64),
    }
}
