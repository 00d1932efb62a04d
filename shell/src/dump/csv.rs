//! Rows as CSV (RFC 4180), after a header that names the columns.
//!
//! The `csv` crate does not fit: by design it accepts any input, including a file that ends inside a quoted field, and
//! it does not limit the length of a row.

use super::lines::{Lines, ReadError};
use super::row::{FIELDS, Row};
use std::io::{self, BufRead, Write};

/// The columns of a file, as indexes into [`FIELDS`].
pub struct Columns(Vec<usize>);

impl Columns {
    /// Parses the header, which starts on the current line.
    pub fn parse<R: BufRead>(lines: &mut Lines<R>) -> Result<Columns, ReadError> {
        let names = match split(lines) {
            Err(ReadError::Invalid { .. }) => Vec::new(),
            names => names?,
        };
        let columns: Vec<usize> = names.iter().filter_map(|name| FIELDS.iter().position(|it| it == name)).collect();
        let is_unique = columns.iter().enumerate().all(|(at, column)| !columns[..at].contains(column));
        if columns.len() == names.len() && is_unique && columns.contains(&0) && columns.contains(&1) {
            return Ok(Columns(columns));
        }
        Err(lines.invalid(
            "expected a CSV header with the columns `key` and `value`, and optionally `expires_at_ms`, `base64` and \
             `checksum`; or one JSON object per line",
        ))
    }

    /// Returns whether there is a `checksum` column.
    pub fn has_checksum(&self) -> bool {
        self.0.iter().any(|column| FIELDS[*column] == "checksum")
    }

    /// Parses the row that starts on the current line.
    pub fn parse_row<R: BufRead>(&self, lines: &mut Lines<R>) -> Result<Row, ReadError> {
        let found = split(lines)?;
        if found.len() != self.0.len() {
            let hint = if lines.line().ends_with(b"\n") { "" } else { "; the input may be truncated" };
            return Err(lines.invalid(format!("expected {} fields, but found {}{hint}", self.0.len(), found.len())));
        }
        let mut fields = <[String; FIELDS.len()]>::default();
        self.0.iter().zip(found).for_each(|(column, field)| fields[*column] = field);
        let [key, value, expires_at_ms, base64, checksum] = fields;
        Ok(Row { key, value, expires_at_ms, base64, checksum })
    }
}

/// Splits the row that starts on the current line into its fields.
fn split<R: BufRead>(lines: &mut Lines<R>) -> Result<Vec<String>, ReadError> {
    let (mut fields, mut at) = (Vec::new(), 0);
    while fields.len() < FIELDS.len() {
        let (number, rest) = (fields.len() + 1, &lines.line()[at..]);
        let mut field = Vec::new();
        if rest.starts_with(b"\"") {
            at = read_quoted(lines, at + 1, &mut field)?;
        } else {
            let len = rest.iter().position(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n')).unwrap_or(rest.len());
            field.extend_from_slice(&rest[..len]);
            at += len;
        }
        let not_text = |_| lines.invalid(format!("field {number} is not UTF-8; binary data must be in Base64"));
        fields.push(String::from_utf8(field).map_err(not_text)?);
        match &lines.line()[at..] {
            [b',', ..] => at += 1,
            b"" | b"\n" | b"\r\n" => return Ok(fields),
            _ => {
                let advice = "enclose the whole field in quotes, and double the quotes inside it";
                return Err(lines.invalid(format!("field {number} has a stray quote or carriage return; {advice}")));
            }
        }
    }
    Err(lines.invalid("the row has too many fields; enclose a field that contains a comma in quotes"))
}

/// Reads a quoted field from offset `at` of the current line. Returns the offset after its closing quote, in the line
/// that is current by then.
fn read_quoted<R: BufRead>(lines: &mut Lines<R>, mut at: usize, field: &mut Vec<u8>) -> Result<usize, ReadError> {
    loop {
        let rest = &lines.line()[at..];
        let Some(len) = rest.iter().position(|byte| *byte == b'"') else {
            field.extend_from_slice(rest);
            if !lines.continue_row()? {
                return Err(lines.invalid("a quoted field does not end; the input is truncated, or a quote is missing"));
            }
            at = 0;
            continue;
        };
        field.extend_from_slice(&rest[..len]);
        if rest.get(len + 1) != Some(&b'"') {
            return Ok(at + len + 1);
        }
        field.push(b'"');
        at += len + 2;
    }
}

/// Writes the header line.
pub fn write_header(output: &mut impl Write) -> io::Result<()> {
    writeln!(output, "{}", FIELDS.join(","))
}

/// Writes a row and its line ending.
pub fn write(output: &mut impl Write, row: &Row) -> io::Result<()> {
    for field in [&row.key, &row.value] {
        // Many readers take an unquoted empty field for NULL, and some trim unquoted spaces.
        if field.is_empty() || field.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n' | b'\t' | b' ')) {
            write!(output, "\"{}\",", field.replace('"', "\"\""))?;
        } else {
            write!(output, "{field},")?;
        }
    }
    writeln!(output, "{},{},{}", row.expires_at_ms, row.base64, row.checksum)
}
