//! The fields of a row, which both formats share, and the running checksum.

use super::Record;
use crate::client::parse_database;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use skink_engine::command::MAX_KEY_LEN;

/// The names of the fields, in the order in which they are written.
pub const FIELDS: [&str; 6] = ["key", "value", "expires_at_ms", "base64", "database", "checksum"];
/// Precedes the checksum of the last row.
pub const LAST: &str = "last:";
/// The checksum of the only row in an export of no keys. That row is not a record.
pub const EMPTY: &str = "empty";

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
}

impl Row {
    /// Encodes a record, leaving the checksum empty.
    pub fn encode(record: Record) -> Row {
        let ((key, is_key_binary), (value, is_value_binary)) = (to_text(record.key), to_text(record.value));
        let base64 = match (is_key_binary, is_value_binary) {
            (false, false) => "",
            (true, false) => "key",
            (false, true) => "value",
            (true, true) => "both",
        };
        let expires_at_ms = record.expires_at_ms.map(|at_ms| at_ms.to_string()).unwrap_or_default();
        let database = record.database.map(|database| database.to_string()).unwrap_or_default();
        Row { key, value, expires_at_ms, base64: base64.into(), database, checksum: String::new() }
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
        let value = to_bytes("value", self.value, is_value_binary, max_value_len)?;
        let expires_at_ms = match self.expires_at_ms.parse::<i64>() {
            _ if self.expires_at_ms.is_empty() => None,
            Ok(at_ms @ 1..) => Some(at_ms.unsigned_abs()),
            _ => return Err("`expires_at_ms` must be a positive number of milliseconds since 1970, or empty".into()),
        };
        let database = match self.database.as_str() {
            "" => None,
            number => Some(parse_database(number).ok_or("`database` must be a number from 0 to 15, or empty")?),
        };
        Ok(Record { database, key, value, expires_at_ms })
    }
}

/// Returns the bytes as text, and whether that took Base64. Control characters do, because many CSV readers stop at a
/// NUL and terminals interpret escape sequences.
fn to_text(bytes: Vec<u8>) -> (String, bool) {
    match String::from_utf8(bytes) {
        Ok(text) if !text.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\n' | '\r')) => (text, false),
        Ok(text) => (STANDARD.encode(text), true),
        Err(error) => (STANDARD.encode(error.as_bytes()), true),
    }
}

fn to_bytes(field: &str, text: String, is_base64: bool, max_len: usize) -> Result<Vec<u8>, String> {
    let bytes = match is_base64 {
        true => STANDARD.decode(text).map_err(|error| format!("the {field} is not valid Base64: {error}"))?,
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
        for number in [record.key.len() as u64, record.value.len() as u64, record.expires_at_ms.unwrap_or(0)] {
            self.0.update(&number.to_le_bytes());
        }
        self.0.update(&record.key);
        self.0.update(&record.value);
        self.0.update(record.database.map(|database| database.get()).as_slice());
        format!("{:08x}", self.0.clone().finalize())
    }
}
