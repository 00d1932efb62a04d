//! A row of an export or import: its fields, which CSV and JSON lines share, and the running checksum. A row is the
//! text of one *record*: a string, a function library, or a numbered *part* with some elements of a collection.

use super::{Element, Format, Part, Record, Value, elements, is_formula};
use crate::client::parse_database;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use skink_commands::command::{ENTRY_MARGIN, MAX_KEY_LEN, max_entry_len, max_member_len};
use skink_commands::key::{ElementShape, ValueType};
use skink_protocol::library::{MAX_SOURCE_LEN, library_name};
use std::borrow::Cow;

/// The names of the fields, in the order in which they are written.
pub const FIELDS: [&str; 8] = ["key", "value", "expires_at_ms", "base64", "database", "checksum", "type", "part"];
/// Precedes the checksum of the last row, and the number of a collection's last part.
pub const LAST: &str = "last:";
/// The checksum of the only row in an export of no keys. That row is not a record.
pub const EMPTY: &str = "empty";
/// The type of a row that holds a function library.
pub const LIBRARY: &str = "function";

/// A record as text. An absent field is empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Row {
    pub key: String,
    pub value: String,
    pub expires_at_ms: String,
    /// Which fields are in Base64: `key`, `value` or `both`.
    pub base64: String,
    pub database: String,
    pub checksum: String,
    /// The type of a collection, whose value is then JSON, or [`LIBRARY`].
    pub value_type: String,
    pub part: String,
}

impl Row {
    /// Encodes a record, leaving the checksum empty.
    pub fn encode(record: Record, format: Format) -> Row {
        let to_text = if format == Format::Csv { to_cell } else { to_text };
        // In CSV, an empty key must differ from a cell that was cleared.
        let is_key_blank = format == Format::Csv && record.key.trim_ascii().is_empty();
        let (key, is_key_binary) = if is_key_blank { (STANDARD.encode(record.key), true) } else { to_text(record.key) };
        let ((value, is_value_binary), value_type, part) = match record.value {
            Value::String(bytes) => (to_text(bytes), String::new(), String::new()),
            Value::Library(source) => (to_text(source), LIBRARY.into(), String::new()),
            Value::Part(Part { value_type, number, is_last, elements }) => {
                let part = match (number, is_last) {
                    (1, true) => String::new(),
                    (_, true) => format!("{LAST}{number}"),
                    (_, false) => number.to_string(),
                };
                ((elements::encode(elements), false), value_type.name().into(), part)
            }
        };
        let base64 = match (is_key_binary, is_value_binary) {
            (false, false) => "",
            (true, false) => "key",
            (false, true) => "value",
            (true, true) => "both",
        };
        let expires_at_ms = record.expires_at_ms.map(|at_ms| at_ms.to_string()).unwrap_or_default();
        let database = record.database.map(|database| database.to_string()).unwrap_or_default();
        Row { key, value, expires_at_ms, base64: base64.into(), database, checksum: String::new(), value_type, part }
    }

    /// Returns whether the key is blank, and not marked as intended by Base64.
    pub fn lacks_key(&self) -> bool {
        self.key.trim_ascii().is_empty() && !matches!(self.base64.as_str(), "key" | "both")
    }

    /// Decodes the record, whose value may have up to `max_value_len` bytes. The error says what is wrong.
    pub fn decode(self, max_value_len: usize) -> Result<Record, String> {
        let (is_key_binary, is_value_binary) = match self.base64.as_str() {
            "" => (false, false),
            "key" => (true, false),
            "value" => (false, true),
            "both" => (true, true),
            _ => return Err("`base64` must be `key`, `value`, `both` or empty".into()),
        };
        let key = to_bytes("key", self.key, is_key_binary, MAX_KEY_LEN)?;
        let value = match (self.value_type.as_str(), self.part.as_str()) {
            ("" | "string", "") => Value::String(to_bytes("value", self.value, is_value_binary, max_value_len)?),
            (LIBRARY, "") => {
                let source = to_bytes("value", self.value, is_value_binary, MAX_SOURCE_LEN)?;
                if library_name(&source).is_ok_and(|name| name.as_bytes() == key) {
                    Value::Library(source)
                } else {
                    return Err("a function library must start with the line `#!lua name=` and its key".into());
                }
            }
            _ if is_value_binary => return Err("in a collection, `base64` applies only to the key".into()),
            (name, part) => Value::Part(decode_part(name, part, &self.value, max_value_len)?),
        };
        let expires_at_ms = decode_expiry(&self.expires_at_ms)?;
        let database = match self.database.as_str() {
            "" => None,
            number => Some(parse_database(number).ok_or("`database` must be a number from 0 to 15, or empty")?),
        };
        Ok(Record { database, key, value, expires_at_ms })
    }
}

/// Parses an expiry, to which a number format may have added decimals or an exponent.
fn decode_expiry(text: &str) -> Result<Option<u64>, String> {
    if let Some((mantissa, exponent)) = text.split_once(['e', 'E'])
        && let Ok(exponent) = exponent.parse::<usize>()
        && let [_, b'.' | b',', ..] | [_] = mantissa.as_bytes()
    {
        let digits = mantissa.replacen(['.', ','], "", 1);
        return match digits.split_at_checked(exponent.saturating_add(1)) {
            Some((whole, decimals)) => decode_decimal_expiry(&format!("{whole}.{decimals}")),
            None => Err(format!(
                "`expires_at_ms` is {text}, in scientific notation, so a spreadsheet may have dropped digits; go back \
                 to the original file, and open its columns as text"
            )),
        };
    }
    decode_decimal_expiry(text)
}

fn decode_decimal_expiry(text: &str) -> Result<Option<u64>, String> {
    let whole = text.split_once('.').filter(|(_, decimals)| decimals.bytes().all(|digit| digit == b'0'));
    match whole.map_or(text, |(whole, _)| whole).parse::<i64>() {
        _ if text.is_empty() => Ok(None),
        Ok(at_ms @ 1..) => Ok(Some(at_ms.unsigned_abs())),
        _ => Err(format!(
            "`expires_at_ms` must be a positive number of milliseconds since 1970 in plain digits, or empty, but is \
             {text:?}"
        )),
    }
}

fn decode_part(name: &str, part: &str, value: &str, max_value_len: usize) -> Result<Part, String> {
    let value_type = ValueType::collection_named(name).ok_or_else(|| {
        let [others @ .., last] = ValueType::COLLECTIONS.map(ValueType::name);
        format!("a collection's `type` must be `{}` or `{last}`", others.join("`, `"))
    })?;
    let number = if part.is_empty() { Ok(1) } else { part.strip_prefix(LAST).unwrap_or(part).parse() };
    let number = number.map_err(|_| "`part` must be a number, `last:` and a number, or empty")?;
    let elements = elements::decode(value)?;
    check_lengths(value_type, &elements, max_value_len)?;
    Ok(Part { value_type, number, is_last: part.is_empty() || part.starts_with(LAST), elements })
}

/// Checks that a server whose values may have `max_value_len` bytes accepts the elements.
///
/// # Errors
/// Says which element is too long.
pub fn check_lengths(value_type: ValueType, elements: &[Element], max_value_len: usize) -> Result<(), String> {
    let max_member_len = max_member_len(max_value_len);
    let is_too_long = |element: &Element| {
        // The first string is a member, a field or a tag, except in a list. Members and fields have a lower limit.
        let (max_first_len, max_total_len) = match (value_type.info().element, element.first()) {
            (ElementShape::Value, _) => (max_value_len, max_value_len),
            (ElementShape::Entry, Some(kind)) if kind == b"entry" => (max_value_len, max_value_len),
            _ => (max_member_len + ENTRY_MARGIN, max_entry_len(max_value_len)),
        };
        let lens = || element.iter().map(Vec::len);
        lens().next() > Some(max_first_len)
            || lens().max() > Some(max_value_len)
            // The id or score is text here.
            || lens().sum::<usize>() > max_total_len + ENTRY_MARGIN + 64
    };
    match elements.iter().position(is_too_long) {
        Some(index) => Err(format!(
            "element {} is too long: the server allows at most {max_value_len} bytes, and {max_member_len} for a field \
             or member",
            index + 1
        )),
        None => Ok(()),
    }
}

/// Returns the bytes as text, and whether that took Base64. Control characters do, because many CSV readers stop at a
/// NUL and terminals interpret escape sequences.
pub fn to_text(bytes: Vec<u8>) -> (String, bool) {
    match String::from_utf8(bytes) {
        Ok(text) if !text.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\n' | '\r')) => (text, false),
        Ok(text) => (STANDARD.encode(text), true),
        Err(error) => (STANDARD.encode(error.as_bytes()), true),
    }
}

/// Like [`to_text`], but the result never looks like a formula to a spreadsheet.
fn to_cell(bytes: Vec<u8>) -> (String, bool) {
    match if is_formula(&bytes) { (STANDARD.encode(bytes), true) } else { to_text(bytes) } {
        (text, true) if text.starts_with('+') => (format!("'{text}"), true),
        cell => cell,
    }
}

fn to_bytes(field: &str, text: String, is_base64: bool, max_len: usize) -> Result<Vec<u8>, String> {
    let bytes = match is_base64 {
        true => STANDARD
            .decode(text.strip_prefix('\'').unwrap_or(&text))
            .map_err(|error| format!("the {field} is not valid Base64: {error}"))?,
        false => text.into_bytes(),
    };
    match bytes.len() {
        len if len > max_len => Err(format!("the {field} has {len} bytes, but the server allows at most {max_len}")),
        _ => Ok(bytes),
    }
}

/// The CRC-32 of all records so far. It covers the decoded bytes, so other tools may change quoting and line endings.
#[derive(Default)]
pub struct Checksum(crc32fast::Hasher);

impl Checksum {
    /// Adds a record, and returns the checksum as eight hexadecimal digits.
    pub fn add(&mut self, record: &Record) -> String {
        let (value, value_type) = match &record.value {
            Value::String(bytes) => (Cow::from(bytes), ""),
            Value::Library(source) => (Cow::from(source), LIBRARY),
            Value::Part(part) => {
                let mut bytes = Vec::with_capacity(record.value.weight());
                for element in &part.elements {
                    bytes.extend((element.len() as u64).to_le_bytes());
                    for string in element {
                        bytes.extend((string.len() as u64).to_le_bytes());
                        bytes.extend_from_slice(string);
                    }
                }
                (bytes.into(), part.value_type.name())
            }
        };
        let numbers = [record.key.len() as u64, value.len() as u64, record.expires_at_ms.unwrap_or(0)];
        self.0.update(numbers.map(u64::to_le_bytes).as_flattened());
        self.0.update(&record.key);
        self.0.update(&value);
        self.0.update(record.database.map(|database| database.get()).as_slice());
        self.0.update(value_type.as_bytes());
        format!("{:08x}", self.0.clone().finalize())
    }
}
