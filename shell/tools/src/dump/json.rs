//! Rows as JSON objects, one per line.

use super::elements::check_value_count;
use super::row::{LIBRARY, Row};
use serde::Deserialize;
use serde::de::{Deserializer, Visitor};
use serde_json::value::RawValue;
use skink_protocol::files::text::BYTE_ORDER_MARK;
use std::fmt;
use std::io::{self, Write};

/// JSON readers that use doubles round integers above this one, so those are written as strings.
const MAX_EXACT_INTEGER: u64 = (1 << 53) - 1;

const SHAPE: &str =
    r#"each line must be one object with strings, such as {"key":"k","value":"v"}; `jq -c` can convert other JSON"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Object<'a> {
    key: String,
    #[serde(borrow)]
    value: &'a RawValue,
    #[serde(rename = "type")]
    value_type: Option<String>,
    part: Option<String>,
    #[serde(default, deserialize_with = "expiry")]
    expires_at_ms: String,
    base64: Option<String>,
    database: Option<u64>,
    checksum: Option<String>,
}

fn expiry<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    struct Expiry;

    impl Visitor<'_> for Expiry {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a positive number of milliseconds since 1970, or null")
        }

        fn visit_u64<E>(self, at_ms: u64) -> Result<String, E> {
            Ok(at_ms.to_string())
        }

        // Tools such as pandas write the integers of a column with gaps as doubles.
        fn visit_f64<E>(self, at_ms: f64) -> Result<String, E> {
            Ok(at_ms.to_string())
        }

        fn visit_str<E>(self, at_ms: &str) -> Result<String, E> {
            Ok(at_ms.into())
        }

        fn visit_unit<E>(self) -> Result<String, E> {
            Ok(String::new())
        }
    }

    deserializer.deserialize_any(Expiry)
}

/// Returns whether the line starts like a JSON object or array.
pub fn is_json(line: &[u8]) -> bool {
    matches!(line.trim_ascii_start(), [b'{' | b'[', ..])
}

/// Parses a line. The error says what is wrong, and in which column.
pub fn parse(line: &[u8]) -> Result<Row, String> {
    let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
    // Serde would also accept an array of the fields.
    if line.trim_ascii_start().starts_with(b"[") {
        return Err("expected a JSON object, but found an array; `jq -c '.[]'` puts each item on its own line".into());
    }
    if !line.trim_ascii_start().starts_with(b"{") {
        return Err(format!("expected a JSON object; {SHAPE}"));
    }
    check_value_count(line)?;
    let line = std::str::from_utf8(line).map_err(|_| "the line is not UTF-8; save the file as UTF-8")?;
    let Object { key, value, value_type, part, expires_at_ms, base64, database, checksum } =
        serde_json::from_str(line.trim_ascii_end()).map_err(|error| describe(&error, 0))?;
    let [base64, database, checksum, value_type, part] =
        [base64, database.map(|number| number.to_string()), checksum, value_type, part].map(Option::unwrap_or_default);
    let value = match (value.get(), value_type.as_str()) {
        (json, _) if json.starts_with('"') => {
            serde_json::from_str(json).map_err(|error| describe(&error, json.as_ptr().addr() - line.as_ptr().addr()))?
        }
        (_, "" | "string") => return Err(format!("`value` is not a string, and `type` names no collection; {SHAPE}")),
        (elements, _) => elements.into(),
    };
    Ok(Row { key, value, expires_at_ms, base64, database, checksum, value_type, part })
}

/// Describes an error in the JSON that begins `start` bytes into its line.
fn describe(error: &serde_json::Error, start: usize) -> String {
    if error.is_eof() {
        return format!("the line ends inside a JSON object, which is truncated or spans several lines; {SHAPE}");
    }
    // The parser sees one line at a time, so its line number is meaningless.
    let text = error.to_string();
    let column = error.column();
    let what = text.strip_suffix(&format!(" at line {} column {column}", error.line())).unwrap_or(&text);
    format!("column {}: {what}; {SHAPE}", start + column)
}

/// Writes a row and its line ending.
pub fn write(output: &mut impl Write, row: &Row) -> io::Result<()> {
    output.write_all(br#"{"key":"#)?;
    serde_json::to_writer(&mut *output, &row.key)?;
    if !row.value_type.is_empty() {
        write_parts(output, [r#","type":""#, &row.value_type, "\""])?;
    }
    output.write_all(br#","value":"#)?;
    match row.value_type.as_str() {
        "" | LIBRARY => serde_json::to_writer(&mut *output, &row.value)?,
        _ => output.write_all(row.value.as_bytes())?,
    }
    if !row.part.is_empty() {
        write!(output, r#","part":"{}""#, row.part)?;
    }
    match row.expires_at_ms.parse::<u64>() {
        Ok(at_ms @ ..=MAX_EXACT_INTEGER) => write!(output, r#","expires_at_ms":{at_ms}"#)?,
        Ok(at_ms) => write!(output, r#","expires_at_ms":"{at_ms}""#)?,
        Err(_) => {}
    }
    if !row.base64.is_empty() {
        write!(output, r#","base64":"{}""#, row.base64)?;
    }
    if !row.database.is_empty() {
        write_parts(output, [r#","database":"#, &row.database])?;
    }
    write_parts(output, [r#","checksum":""#, &row.checksum, "\"}\n"])
}

fn write_parts<const N: usize>(output: &mut impl Write, parts: [&str; N]) -> io::Result<()> {
    parts.into_iter().try_for_each(|part| output.write_all(part.as_bytes()))
}
