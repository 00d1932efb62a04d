//! Rows as CSV (RFC 4180), after a header that names the columns.
//!
//! The `csv` crate does not fit: by design it accepts any input, including a file that ends inside a quoted field, and
//! it does not limit the length of a row.

use super::lines::{Lines, ReadError};
use super::row::{FIELDS, Row};
use std::io::{self, BufRead, Write};

/// The most fields in a row, which is as many as a spreadsheet has columns.
const MAX_COLUMNS: usize = 16_384;

/// The columns of a file.
pub struct Columns {
    count: usize,
    /// The column of each of [`FIELDS`], counted from 0.
    positions: [Option<usize>; FIELDS.len()],
}

impl Columns {
    /// Parses the header, which starts on the current line. `chosen` has the names of the key and value columns, if
    /// the user gave them. Without either, an unknown column is an error, because it may be a misspelled expiry.
    pub fn parse<R: BufRead>(lines: &mut Lines<R>, chosen: [Option<&str>; 2]) -> Result<Columns, ReadError> {
        if std::str::from_utf8(lines.line()).is_err() || lines.line().contains(&0) {
            return Err(lines.invalid("the input is not UTF-8 text; decompress it, or convert it with iconv"));
        }
        let names: Vec<String> = split(lines)?.iter().map(|name| String::from_utf8_lossy(name).into()).collect();
        let invalid = |what: String| Err(lines.invalid(format!("the CSV header {what}; its columns are {names:?}")));
        let mut positions = [None; FIELDS.len()];
        for (index, field) in FIELDS.into_iter().enumerate() {
            let name = match chosen.get(index) {
                Some(name) => name.unwrap_or(field),
                None if chosen.contains(&Some(field)) => continue,
                // Other files often have columns with these names.
                None if chosen != [None, None] && matches!(field, "type" | "part") => continue,
                None => field,
            };
            let mut found = (0..names.len()).filter(|at| names[*at] == name);
            positions[index] = found.next();
            if found.next().is_some() {
                return invalid(format!("repeats the column `{name}`; rename one"));
            }
            if positions[index].is_none() && index < chosen.len() {
                return invalid(match names.len() {
                    1 => "has only one column; separate the fields with commas".into(),
                    _ => format!("has no column `{name}`; choose one with --{field}-column, or add a header line"),
                });
            }
        }
        match names.iter().find(|name| chosen == [None, None] && !FIELDS.contains(&name.as_str())) {
            Some(name) => invalid(format!("has the unknown column `{name}`; to ignore it, pass --key-column key")),
            None => Ok(Columns { count: names.len(), positions }),
        }
    }

    /// Returns whether there is a `checksum` column.
    pub fn has_checksum(&self) -> bool {
        let [.., checksum, _, _] = self.positions;
        checksum.is_some()
    }

    /// Parses the row that starts on the current line.
    pub fn parse_row<R: BufRead>(&self, lines: &mut Lines<R>) -> Result<Row, ReadError> {
        let found = split(lines)?;
        if found.len() != self.count {
            let hint = match lines.line().ends_with(b"\n") {
                _ if found.len() > self.count => "; enclose a field that contains a comma in quotes",
                true => "",
                false => "; the input may be truncated",
            };
            return Err(lines.invalid(format!("expected {} fields, but found {}{hint}", self.count, found.len())));
        }
        let mut fields = <[String; FIELDS.len()]>::default();
        for (field, position) in fields.iter_mut().zip(self.positions) {
            let Some(at) = position else { continue };
            let advice = "convert other encodings with iconv, and put binary data in Base64";
            let not_text = |_| lines.invalid(format!("field {} is not UTF-8; {advice}", at + 1));
            field.push_str(std::str::from_utf8(&found[at]).map_err(not_text)?);
        }
        let [key, value, expires_at_ms, base64, database, checksum, value_type, part] = fields;
        Ok(Row { key, value, expires_at_ms, base64, database, checksum, value_type, part })
    }
}

/// Splits the row that starts on the current line into its fields.
fn split<R: BufRead>(lines: &mut Lines<R>) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut fields = Vec::new();
    let mut at = 0;
    while fields.len() < MAX_COLUMNS {
        let number = fields.len() + 1;
        let rest = &lines.line()[at..];
        let mut field = Vec::new();
        if rest.starts_with(b"\"") {
            at = read_quoted(lines, at + 1, &mut field)?;
        } else {
            let len = rest.iter().position(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n')).unwrap_or(rest.len());
            field.extend_from_slice(&rest[..len]);
            at += len;
        }
        fields.push(field);
        match &lines.line()[at..] {
            [b',', ..] => at += 1,
            b"" | b"\n" | b"\r\n" => return Ok(fields),
            _ => {
                let advice = "separate fields with commas, quote the whole field, and double the quotes inside it";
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
    writeln!(
        output,
        "{},{},{},{},{},{}",
        row.expires_at_ms, row.base64, row.database, row.checksum, row.value_type, row.part
    )
}
