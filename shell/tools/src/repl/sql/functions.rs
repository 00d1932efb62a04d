//! The SQL functions with which a compiled query follows Skink's rule of comparison ("the rule"). Stored values are
//! texts, but those that spell numbers can compare by value. `compile` has the details.
//!
//! SQLite cannot sort or group by that rule, so `sort_key` and `group_key` encode a value as a blob that it can.
//! `ranked` is a sort key that also holds its value, which `unranked` extracts after `min` or `max`. The functions
//! treat a blob argument as a text.

use super::value::Value;
use super::{math, members};
use rusqlite::functions::{Context, FunctionFlags, SqlFnOutput};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result};
use skink_commands::command::Pattern;
use skink_protocol::statement::{Comparand, Decimal, Operator};
use std::borrow::Cow;
use std::convert::Infallible;
use std::ops::Range;

/// Every key that is a number is in this range: it starts with a sign, a point or a digit, and `:` follows `9`.
pub const NUMERIC_KEYS: Range<&str> = "+"..":";
/// SQLite rounds an integer of such a size, for example an id in JSON. No double has more digits.
const ROUNDED_INTEGERS: Range<f64> = 9_223_372_036_854_775_808.0..1e39;

type Function = fn(&Context<'_>) -> Result<Value>;

/// The functions that only the compiler calls, besides [`AS_TYPED`], [`MATCH`] and those of [`members`].
const FUNCTIONS: [(&str, Function); 12] = [
    ("as_number", |call| Ok(as_number(call.get_raw(0)))),
    // A text that is not UTF-8 becomes a blob, for functions that count characters.
    ("as_string", |call| Ok(map_text(call.get_raw(0), |text| Value::of_string(text.into())))),
    // These two remove what the collations `NOCASE` and `RTRIM` ignore.
    ("fold_case", |call| Ok(map_bytes(call.get_raw(0), <[u8]>::to_ascii_lowercase))),
    ("fold_spaces", |call| Ok(map_bytes(call.get_raw(0), without_final_spaces))),
    ("compare", |call| Ok(Test::decode(call.get(0)?).apply(call.get_raw(1), call.get_raw(2))?.into())),
    ("bucket", |call| check_digits(call.get_raw(0)).map(bucket)),
    ("key_bound", key_bound),
    ("sort_key", |call| Ok(key_or_null(call.get_raw(0), |_| {}))),
    ("group_key", |call| Ok(key_or_null(call.get_raw(0), |key| append_spelling(call.get_raw(0), key)))),
    ("ranked", |call| Ok(key_or_null(call.get_raw(0), |key| append_value(call.get_raw(call.len() - 1), key)))),
    ("unranked", |call| Ok(unranked(call.get_raw(0)).unwrap_or_default())),
    ("with_backslashes", with_backslashes),
];
const AS_TYPED: &str = "as_typed";
const MATCH: &str = "match";

/// Returns whether only the compiler may call a function.
pub fn is_internal(name: &str) -> bool {
    FUNCTIONS.iter().any(|(other, _)| *other == name)
        || [AS_TYPED, MATCH].contains(&name)
        || members::FUNCTIONS.contains(&name)
}

/// Adds the functions to a database, and replaces its `LIKE` with that of statements.
///
/// # Errors
/// Fails if SQLite is out of memory.
pub fn register(database: &Connection) -> Result<()> {
    let pure = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    for (name, function) in FUNCTIONS {
        database.create_scalar_function(name, -1, pure, move |call| function(call))?;
    }
    // The operator `MATCH` only tells a table about a comparison that follows it.
    database.create_scalar_function(MATCH, 2, pure, |_| Ok(true))?;
    let keeps_json = pure | FunctionFlags::SQLITE_SUBTYPE | FunctionFlags::SQLITE_RESULT_SUBTYPE;
    database.create_scalar_function(AS_TYPED, 1, keeps_json, |call| Ok(as_typed(call)))?;
    database.create_scalar_function("like", 2, pure, |call| {
        let (Some(pattern), Some(text)) = (text_of(call.get_raw(0)), text_of(call.get_raw(1))) else { return Ok(None) };
        let matcher =
            call.get_or_create_aux(0, |_| Ok::<_, Infallible>(Pattern::Like(pattern.to_vec().into()).matcher()))?;
        Ok(Some(matcher.matches(&text)))
    })?;
    math::register(database, pure)?;
    members::register(database)
}

/// What `compare` does with its two values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Test {
    /// The operator.
    pub operator: Operator,
    /// Whether it is `IS`, for which `NULL` is a value, and whose result is never `NULL`.
    pub is_total: bool,
    /// For each side, whether its text is a quoted literal, and whether it is the digits of a literal number.
    pub literals: [(bool, bool); 2],
}

impl Test {
    /// `=` for two values that are not literals.
    pub const EQUAL: Test = Test { operator: Operator::Equal, is_total: false, literals: [(false, false); 2] };

    /// Returns the first argument of `compare`.
    pub fn code(self) -> u8 {
        let [left, right] = self.literals;
        [self.is_total, left.0, left.1, right.0, right.1]
            .into_iter()
            .fold(self.operator as u8, |code, bit| code << 1 | u8::from(bit))
    }

    fn decode(code: u8) -> Test {
        let bit = |at: u8| code >> at & 1 == 1;
        let operator = Operator::ALL[usize::from(code >> 5)];
        Test { operator, is_total: bit(4), literals: [(bit(3), bit(2)), (bit(1), bit(0))] }
    }

    /// Returns the result, or `None` for `NULL`.
    ///
    /// # Errors
    /// Fails if equality depends on digits that SQLite has lost.
    pub fn apply(self, left: ValueRef<'_>, right: ValueRef<'_>) -> Result<Option<bool>> {
        if self.operator.is_equality() {
            check_digits(left).and(check_digits(right))?;
        }
        let result = match (text_of(left), text_of(right)) {
            (Some(a), Some(b)) => {
                self.operator.apply(comparand(left, &a, self.literals[0]), comparand(right, &b, self.literals[1]))
            }
            (None, None) if self.is_total => Some(true),
            _ => None,
        };
        Ok(result.or(self.is_total.then_some(false)))
    }
}

fn comparand<'a>(value: ValueRef<'_>, text: &'a [u8], (is_quoted, is_digits): (bool, bool)) -> Comparand<'a> {
    match value {
        ValueRef::Integer(_) | ValueRef::Real(_) => Comparand::Number(text),
        _ if is_digits => Comparand::Number(text),
        _ if is_quoted => Comparand::Quoted(text),
        _ => Comparand::Text(text),
    }
}

/// Returns the bytes of a text, or the digits of a number. A whole number has the same ones as an integer and as a real.
pub fn text_of(value: ValueRef<'_>) -> Option<Cow<'_, [u8]>> {
    let digits = match value {
        ValueRef::Null => return None,
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => return Some(bytes.into()),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) if number.is_infinite() => format!("{}e{}", number.signum(), i64::MAX),
        ValueRef::Real(number) if number.fract() == 0.0 && number.abs() < ROUNDED_INTEGERS.start => {
            (number as i64).to_string()
        }
        ValueRef::Real(number) => format!("{number:?}"),
    };
    Some(digits.into_bytes().into())
}

/// Returns the value, unless it is an integer that has lost digits.
///
/// # Errors
/// Fails for such an integer, which would be equal to the wrong ids.
pub fn check_digits(value: ValueRef<'_>) -> Result<ValueRef<'_>> {
    match value {
        ValueRef::Real(number)
            if ROUNDED_INTEGERS.contains(&number.abs()) && format!("{number:.13e}").parse() != Ok(number) =>
        {
            let message = format!(
                "the number {number:e} has been rounded, so it cannot be tested for equality\n\
                 hint: use its text: write a long id in quotes, and read it from JSON with -> instead of ->>"
            );
            Err(Error::UserFunctionError(message.into()))
        }
        _ => Ok(value),
    }
}

fn as_number(value: ValueRef<'_>) -> Value {
    let (ValueRef::Text(text) | ValueRef::Blob(text)) = value else { return value.into() };
    let Some(text) = Decimal::parse(text).and_then(|_| std::str::from_utf8(text).ok()) else { return Value::Null };
    text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Real)).unwrap_or_default()
}

/// Converts a text to the number, text or blob that it suggests. Passes on the subtype, which marks a text as JSON.
fn as_typed(call: &Context<'_>) -> impl SqlFnOutput + use<> {
    (map_text(call.get_raw(0), |text| Value::of_stored(text.into())), Some(call.get_subtype(0)))
}

fn map_text(value: ValueRef<'_>, convert: impl FnOnce(&[u8]) -> Value) -> Value {
    if let ValueRef::Text(text) = value { convert(text) } else { value.into() }
}

fn map_bytes(value: ValueRef<'_>, convert: fn(&[u8]) -> Vec<u8>) -> Value {
    if let ValueRef::Text(text) | ValueRef::Blob(text) = value { Value::Text(convert(text)) } else { value.into() }
}

fn without_final_spaces(text: &[u8]) -> Vec<u8> {
    text[..text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1)].into()
}

/// Returns a value that SQLite finds equal for any two values that the rule does, and for few others: a blob for all
/// spellings of a number, and any other text as it is.
pub fn bucket(value: ValueRef<'_>) -> Value {
    match text_of(value) {
        Some(text) if Decimal::parse(&text).is_none() => Value::Text(text.into()),
        _ => key_or_null(value, |_| {}),
    }
}

/// Returns a bound for the keys that are less or greater than a value. For a number, that is the second argument:
/// an end of `NUMERIC_KEYS`, since keys are not stored in numeric order.
fn key_bound(call: &Context<'_>) -> Result<Value> {
    Ok(match bucket(call.get_raw(0)) {
        Value::Blob(_) => call.get_raw(1).into(),
        other => other,
    })
}

/// Appends bytes that sort as the rule does: `NULL`, then numbers by value, then other texts. No key starts with another.
pub fn append_sort_key(value: ValueRef<'_>, key: &mut Vec<u8>) {
    let Some(text) = text_of(value) else { return key.push(0) };
    if let Some(number) = Decimal::parse(&text) {
        key.push(1);
        return number.append_sort_key(key);
    }
    key.push(2);
    for part in text.split_inclusive(|byte| *byte == 0) {
        key.extend_from_slice(part);
        key.extend(part.ends_with(&[0]).then_some(1));
    }
    key.extend([0, 0]);
}

/// Returns the sort key of a value with whatever `finish` appends. `NULL` stays, because SQLite treats it specially.
fn key_or_null(value: ValueRef<'_>, finish: impl FnOnce(&mut Vec<u8>)) -> Value {
    if value == ValueRef::Null {
        return Value::Null;
    }
    let mut key = Vec::with_capacity(64);
    append_sort_key(value, &mut key);
    finish(&mut key);
    Value::Blob(key)
}

/// Keeps the spellings of a number, such as `1` and `1.0`, in different groups.
fn append_spelling(value: ValueRef<'_>, key: &mut Vec<u8>) {
    key.extend_from_slice(&text_of(value).filter(|text| Decimal::parse(text).is_some()).unwrap_or_default());
}

/// Appends a value so that [`unranked`] finds it: its bytes, their number, and its storage class.
fn append_value(value: ValueRef<'_>, key: &mut Vec<u8>) {
    let (bytes, class): (&[u8], _) = match value {
        ValueRef::Null => return,
        ValueRef::Integer(number) => (&number.to_be_bytes(), b'i'),
        ValueRef::Real(number) => (&number.to_be_bytes(), b'r'),
        ValueRef::Text(bytes) => (bytes, b't'),
        ValueRef::Blob(bytes) => (bytes, b'b'),
    };
    key.extend_from_slice(bytes);
    key.extend((bytes.len() as u64).to_be_bytes());
    key.push(class);
}

fn unranked(ranked: ValueRef<'_>) -> Option<Value> {
    let (class, rest) = ranked.as_blob().ok()?.split_last()?;
    let (rest, len) = rest.split_last_chunk()?;
    let bytes = rest.get(rest.len().checked_sub(u64::from_be_bytes(*len) as usize)?..)?;
    Some(match class {
        b'i' => Value::Integer(i64::from_be_bytes(bytes.try_into().ok()?)),
        b'r' => Value::Real(f64::from_be_bytes(bytes.try_into().ok()?)),
        b't' => Value::Text(bytes.into()),
        _ => Value::Blob(bytes.into()),
    })
}

/// Converts a pattern with an `ESCAPE` of its own to one whose escape is the backslash.
fn with_backslashes(call: &Context<'_>) -> Result<Value> {
    let (Some(pattern), Some(escape)) = (text_of(call.get_raw(0)), text_of(call.get_raw(1))) else {
        return Ok(Value::Null);
    };
    if std::str::from_utf8(&escape).map(|it| it.chars().count()) != Ok(1) {
        return Err(Error::UserFunctionError("ESCAPE must be a single character".into()));
    }
    let (mut converted, mut rest) = (Vec::new(), &pattern[..]);
    loop {
        let (is_escaped, next) = rest.strip_prefix(&escape[..]).map_or((false, rest), |after| (true, after));
        let Some((byte, after)) = next.split_first() else { break };
        converted.extend((is_escaped || *byte == b'\\').then_some(b'\\').into_iter().chain([*byte]));
        rest = after;
    }
    match rest {
        [] => Ok(Value::Text(converted)),
        _ => Err(Error::UserFunctionError("a pattern cannot end with its ESCAPE character".into())),
    }
}
