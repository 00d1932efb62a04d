//! The elements of a collection, and their form in a row: a JSON array.

use super::row::to_text;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skink_protocol::resp::MAX_ARGUMENTS;

/// The [`weight`] that a row or a write may exceed only if it has a single element.
pub const CHUNK_WEIGHT: usize = 64 << 10;
/// The most JSON values in a row. The longest stream entry has two for each argument of its `XADD`.
const MAX_VALUES: usize = 3 * MAX_ARGUMENTS;

const SHAPE: &str = r#"a collection's value must be a JSON array of strings, such as ["a","b"], or of such arrays"#;

/// The strings of one element, such as a field and its value. `docs/reference/import-export.md` lists them by type.
pub type Element = Vec<Vec<u8>>;

/// Returns about how many bytes of memory an element takes.
pub fn weight(element: &Element) -> usize {
    element.iter().map(|string| string.len() + 32).sum()
}

pub(super) fn encode(elements: Vec<Element>) -> String {
    /// Writes the items as an array.
    fn array<T>(out: &mut Vec<u8>, items: Vec<T>, write: fn(&mut Vec<u8>, T)) {
        out.push(b'[');
        for (at, item) in items.into_iter().enumerate() {
            out.extend((at > 0).then_some(b','));
            write(out, item);
        }
        out.push(b']');
    }
    fn string(out: &mut Vec<u8>, bytes: Vec<u8>) {
        // Most strings need neither an escape nor Base64.
        if bytes.iter().all(|byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\')) {
            return [b"\"", &bytes[..], b"\""].into_iter().for_each(|part| out.extend_from_slice(part));
        }
        let written = match to_text(bytes) {
            (text, false) => serde_json::to_writer(out, &text),
            (text, true) => serde_json::to_writer(out, &json!({ "base64": text })),
        };
        written.expect("writing to memory does not fail");
    }
    let mut out = Vec::with_capacity(elements.iter().map(weight).sum());
    array(&mut out, elements, |out, element| match <[_; 1]>::try_from(element) {
        Ok([only]) => string(out, only),
        Err(strings) => array(out, strings, string),
    });
    String::from_utf8(out).expect("JSON is UTF-8")
}

pub(super) fn decode(text: &str) -> Result<Vec<Element>, String> {
    check_value_count(text.as_bytes())?;
    let string = |value| match value {
        Value::String(text) => Some(text.into_bytes()),
        Value::Object(fields) if fields.len() == 1 => STANDARD.decode(fields.get("base64")?.as_str()?).ok(),
        _ => None,
    };
    let element = |value| match value {
        Value::Array(strings) => strings.into_iter().map(string).collect(),
        only => Some(vec![string(only)?]),
    };
    let values = serde_json::from_str::<Vec<Value>>(text).ok().filter(|values| !values.is_empty());
    values.and_then(|values| values.into_iter().map(element).collect()).ok_or_else(|| SHAPE.into())
}

/// Rejects JSON with so many small values that parsing would take many times its length in memory.
pub(super) fn check_value_count(json: &[u8]) -> Result<(), String> {
    let mut bytes = json.iter();
    let mut is_quoted = false;
    let mut count = 0;
    while json.len() > MAX_VALUES
        && let Some(byte) = bytes.next()
    {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_quoted = !is_quoted,
            b',' | b'[' | b'{' if !is_quoted => count += 1,
            _ => {}
        }
    }
    if count > MAX_VALUES { Err("the row has too many elements; split it into parts".into()) } else { Ok(()) }
}
