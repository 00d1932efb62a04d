//! `INCREX`: adds to a number unless that takes it out of its bounds, and sets its expiry in the same step.

use crate::command::description::CostModel;
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::chunks::{read, read_integer, string};
use crate::command::family::float::Float;
use crate::command::family::options::Expiry;
use crate::command::notification::EventClass;
use crate::command::reply::CommandError;
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::command::sizes::Limit;
use crate::key::ValueType;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The options of an increment within bounds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundedIncrement {
    /// The amount and the bounds.
    pub bounds: Bounds,
    /// Whether a sum beyond a bound becomes that bound. Otherwise it changes nothing, not even the expiry.
    pub saturates: bool,
    /// The key's new expiry.
    pub expiry: Expiry,
    /// Whether a key that has an expiry keeps it.
    pub keeps_expiry: bool,
}

/// What to add, and the lowest and highest result.
#[allow(missing_docs, reason = "the type describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bounds {
    Integer {
        by: i64,
        min: i64,
        max: i64,
    },
    /// The numbers stay text, because parsing them can take milliseconds and so must count as work.
    Float {
        by: Bytes,
        min: Option<Bytes>,
        max: Option<Bytes>,
    },
}

/// The reply, and the new value unless the sum is refused.
type Sum = (Sequence, Option<String>);

fn error(text: &'static str) -> CommandError {
    CommandError::Other(text.into())
}

impl BoundedIncrement {
    pub(super) fn cost(&self) -> CostModel {
        let Bounds::Float { by, min, max } = &self.bounds else { return CostModel::SMALL };
        let work_on_values: fn(&[usize]) -> u64 = |lens| Float::work_of_digits(lens[0]);
        let work = min.iter().chain(max).chain([by]).map(|text| Float::work_to_parse(text)).sum();
        CostModel { work, work_on_values: Some(work_on_values), ..CostModel::RETURNS }
    }

    pub(super) fn evaluate(&self, cx: &mut Evaluation<'_>, key: &Bytes) -> Evaluated {
        let (stored, (reply, value), event) = match &self.bounds {
            &Bounds::Integer { by, min, max } => {
                let stored = string(cx, key)?;
                (stored, self.add_integer(cx, key, stored, [by, min, max])?, "incrby")
            }
            Bounds::Float { by, min, max } => {
                // As in Redis, invalid numbers are reported before a wrong type.
                let (numbers, stored) = (parse_floats(cx, by, min.as_deref(), max.as_deref())?, string(cx, key)?);
                (stored, self.add_float(cx, key, stored, numbers)?, "incrbyfloat")
            }
        };
        let Some(value) = value else { return Ok(reply.into()) };
        let had_expiry = stored.is_some_and(|stored| stored.expires_at_ms != 0);
        let expiry = if self.keeps_expiry && had_expiry { Expiry::Keep } else { self.expiry };
        match expiry.resolve(cx.context.now_ms, stored)? {
            Some(expires_at_ms) => {
                cx.put(key, ValueType::String, value.into(), expires_at_ms)?;
                cx.notify(EventClass::String, event, key);
                if expiry.is_time() || had_expiry && expiry == Expiry::Never {
                    cx.notify(EventClass::Generic, if expiry.is_time() { "expire" } else { "persist" }, key);
                }
            }
            None if stored.is_some() => {
                cx.delete(key)?;
                cx.notify(EventClass::Generic, "del", key);
            }
            None => {}
        }
        Ok(reply.into())
    }

    fn add_integer(
        &self,
        cx: &mut Evaluation<'_>,
        key: &Bytes,
        stored: Option<Stored<'_>>,
        [by, min, max]: [i64; 3],
    ) -> Evaluated<Sum> {
        let old = stored.map_or(Ok(Some(0)), |it| read_integer(cx, key, it))?.ok_or(CommandError::NotAnInteger)?;
        let within = old.saturating_add(by).max(min).min(max);
        let new = (self.saturates || old.checked_add(by) == Some(within)).then_some(within);
        let added = new.unwrap_or(old).checked_sub(old).ok_or(error("applied increment would overflow"))?;
        Ok((Sequence::of(Form::Array, [old + added, added].map(Item::Integer)), new.map(|new| new.to_string())))
    }

    fn add_float(
        &self,
        cx: &mut Evaluation<'_>,
        key: &Bytes,
        stored: Option<Stored<'_>>,
        [by, min, max]: [Float; 3],
    ) -> Evaluated<Sum> {
        let start = read(cx, key, stored, 0..Float::MAX_TEXT_LEN + 1)?;
        let old = parse(cx, if stored.is_some() { &start[..] } else { b"0" }, "value is not a valid float")?;
        if !old.is_finite() {
            return Err(error("value cannot be Infinity").into());
        }
        let (sum, bound) = match old.checked_add(by) {
            Some(sum) if sum.exceeds(max) => (None, max),
            Some(sum) if min.exceeds(sum) => (None, min),
            sum => (sum, if by.exceeds(Float::from(0.0)) { max } else { min }),
        };
        let new = sum.or(self.saturates.then_some(bound));
        let result = new.unwrap_or(old);
        let added = result.checked_add(old.negated()).ok_or(error("applied increment would be Infinity"))?;
        cx.spend(Limit::Work, result.work_to_show() + added.work_to_show())?;
        let [result, added] = [result, added].map(|number| number.to_string());
        let reply = Sequence::of(Form::Array, [&result, &added].map(|text| Item::Decimal(text.as_bytes())));
        Ok((reply, new.map(|_| result)))
    }
}

fn parse(cx: &mut Evaluation<'_>, text: &[u8], if_invalid: &'static str) -> Evaluated<Float> {
    cx.spend(Limit::Work, Float::work_to_parse(text))?;
    Ok(Float::parse(text).ok_or(error(if_invalid))?)
}

fn parse_floats(cx: &mut Evaluation<'_>, by: &[u8], min: Option<&[u8]>, max: Option<&[u8]>) -> Evaluated<[Float; 3]> {
    let by = parse(cx, by, "Increment is not a valid float")?;
    if !by.is_finite() {
        return Err(error("BYFLOAT increment cannot be Infinity").into());
    }
    let min = min.map_or(Ok(Float::largest().negated()), |text| parse(cx, text, "LBOUND is not a valid float"))?;
    let max = max.map_or(Ok(Float::largest()), |text| parse(cx, text, "UBOUND is not a valid float"))?;
    if min.exceeds(max) { Err(error("LBOUND can't be greater than UBOUND").into()) } else { Ok([by, min, max]) }
}
