//! The header of a CSV file: which separator it has, and which column holds which field of a row.
//! `Columns` then parses the rows by that header.
//!
//! `FIELDS` are `key`, `value`, `expires_at_ms`, `base64`, `database`, `checksum`, `type` and `part`. The first two
//! are required. A file that has the other six is taken for an *export*. Any other is *foreign* if the user has chosen
//! a value column with another name than `value`.
//!
//! A file is a `Table` instead if the user has given a template for its keys, or if its name suggests one and it has
//! `id`, but neither `key` nor `value`.

use super::csv::Dialect;
use super::lines::{Lines, ReadError};
use super::row::{FIELDS, LIBRARY, Row};
use super::table::Table;
use super::template::{ID, KeyTemplate};
use skink_commands::key::ValueType;
use skink_protocol::files::text::BYTE_ORDER_MARK;
use skink_protocol::statement::is_printable;
use std::io::BufRead;

/// The separators that a header may have. Of those that fit equally well, the last is taken.
const SEPARATORS: [u8; 3] = *b"\t;,";

/// The columns of a file.
pub struct Columns {
    dialect: Dialect,
    /// The header's last line, and the line on which it starts.
    header: (Vec<u8>, u64),
    count: usize,
    /// The column of each of [`FIELDS`], counted from 0.
    positions: [Option<usize>; FIELDS.len()],
    /// The columns that must stay empty, because they have no name.
    unnamed: Vec<usize>,
    /// Whether the column `type` may be the file's own, with other contents than the type of a key.
    has_own_types: bool,
    /// What the columns mean, if they are not [`FIELDS`].
    table: Option<Table>,
}

impl Columns {
    /// Parses the header, which is the first row with text from the current line on. `chosen` has the names of the key
    /// and value columns, and `key` the template of a table, if the user gave them. `default_key` is the file's own.
    pub fn parse<R: BufRead>(
        lines: &mut Lines<R>,
        chosen: [Option<&str>; 2],
        key: Option<&KeyTemplate>,
        default_key: Option<&KeyTemplate>,
    ) -> Result<Columns, ReadError> {
        let wanted = [chosen[0].unwrap_or("key"), chosen[1].unwrap_or("value")];
        let expected = key.map_or_else(|| [&wanted[..], &[ID]].concat(), |key| key.columns().collect());
        let (dialect, names) = read_header(lines, &expected)?;
        let header = (bare(lines.line()).to_vec(), lines.row_number());
        let invalid = |what: String| Err(lines.invalid(format!("the CSV header {what}; its columns are {names:?}")));
        let is_chosen = chosen != [None, None];
        let is_export = FIELDS[2..].iter().all(|field| !find(&names, field).is_empty());
        let has = |name: &str| !find(&names, name).is_empty();
        if let Some(key) = key.or(default_key.filter(|_| !is_chosen && has(ID) && !wanted.into_iter().any(has))) {
            let table = match key_columns(key, &names).and_then(|at| Table::new(key.clone(), at, &names)) {
                Ok(_) if is_export => return invalid("is that of an export, which needs no --key".into()),
                Ok(table) => Some(table),
                Err(what) => return invalid(what),
            };
            let (count, positions) = (names.len(), [None; FIELDS.len()]);
            let unnamed = (0..count).filter(|at| simplified(&names[*at]).is_empty()).collect();
            return Ok(Columns { dialect, header, count, positions, unnamed, has_own_types: false, table });
        }
        // Files that were not made for Skink often have columns such as `type` or `Database`, with their own meaning.
        let is_foreign = !is_export && simplified(wanted[1]) != "value";
        let mut positions = [None; FIELDS.len()];
        for (index, field) in FIELDS.into_iter().enumerate() {
            let name = wanted.get(index).unwrap_or(&field);
            let mut found = find(&names, name);
            // Other fields share no column. In a foreign file, `type` and `part` are never taken, and `base64`,
            // `database` and `checksum` only in their exact spelling.
            found.retain(|at| match field {
                "key" | "value" => true,
                _ if positions.contains(&Some(*at)) => false,
                "type" | "part" => !is_foreign,
                "expires_at_ms" => true,
                _ => !is_foreign || names[*at] == field,
            });
            match found[..] {
                [at] => positions[index] = Some(at),
                [] if index < wanted.len() => return invalid(missing_column(name, &choices(field, &names), &names)),
                [] => {}
                _ => return invalid(format!("repeats the column `{name}`; rename one")),
            }
        }
        // An unknown column may be a misspelled one, unless the user has chosen columns or the file has them all.
        let unknown = (0..names.len()).filter(|at| !is_chosen && !is_export && !positions.contains(&Some(*at)));
        let (unnamed, named): (Vec<_>, Vec<_>) = unknown.partition(|at| names[*at].trim().is_empty());
        if let Some(at) = named.first() {
            return invalid(format!(
                "has the unknown column `{}`; rename it if it is one of {}, or pass --key-column key to leave it out",
                names[*at],
                FIELDS[2..].join(", ")
            ));
        }
        let has_own_types = is_chosen && !is_export;
        Ok(Columns { dialect, header, count: names.len(), positions, unnamed, has_own_types, table: None })
    }

    /// Returns the template of the keys, if the file is a table.
    pub fn template(&self) -> Option<&KeyTemplate> {
        self.table.as_ref().map(|table| &table.template)
    }

    /// Returns whether there is a `checksum` column.
    pub fn has_checksum(&self) -> bool {
        let [.., checksum, _, _] = self.positions;
        checksum.is_some()
    }

    /// Returns the first column of an export that this file lacks.
    pub fn first_absent(&self) -> Option<&'static str> {
        self.positions.iter().position(Option::is_none).map(|index| FIELDS[index])
    }

    /// Parses the row that starts on the current line. Returns `None` if all its cells are blank.
    pub fn parse_row<R: BufRead>(&self, lines: &mut Lines<R>) -> Result<Option<Row>, ReadError> {
        if bare(lines.line()) == self.header.0 && lines.row_number() > self.header.1 + 1 {
            return Err(lines.invalid("the row repeats the header; remove it, or, if it is data, quote it differently"));
        }
        let found = self.dialect.split(lines)?;
        if found.iter().all(|field| is_blank(field)) {
            return Ok(None);
        }
        self.check_width(&found, lines.line().ends_with(b"\n") || lines.line().ends_with(b"\r"))
            .map_err(|what| lines.invalid(what))?;
        let text = |at: usize| {
            let binary = if self.table.is_some() { "" } else { ", and put binary data in Base64" };
            let not_text = |_| lines.invalid(format!("field {} is not UTF-8; save the file as UTF-8{binary}", at + 1));
            std::str::from_utf8(&found[at]).map_err(not_text)
        };
        if let Some(table) = &self.table {
            let cells = (0..found.len()).map(text).collect::<Result<Vec<_>, _>>()?;
            return table.row(&cells).map(Some).map_err(|what| lines.invalid(what));
        }
        let mut fields = <[&str; FIELDS.len()]>::default();
        for (field, position) in fields.iter_mut().zip(self.positions) {
            let Some(at) = position.filter(|at| *at < found.len()) else { continue };
            *field = text(at)?;
        }
        let [key, value, others @ ..] = fields;
        let [expires_at_ms, base64, database, checksum, value_type, part] =
            others.map(|field| field.trim().to_ascii_lowercase());
        let (key, value) = (key.into(), value.into());
        let row = Row { key, value, expires_at_ms, base64, database, checksum, value_type, part };
        Ok(Some(match self.has_own_types && !is_typed(&row) {
            true => Row { value_type: String::new(), part: String::new(), ..row },
            false => row,
        }))
    }

    /// Checks that each field of a row is in its column.
    fn check_width(&self, found: &[Vec<u8>], has_line_end: bool) -> Result<(), String> {
        // Excel can omit the empty cells at the end of a row. The checksum shows that nothing else is missing.
        let [.., checksum, _, _] = self.positions;
        let is_checked = checksum.and_then(|at| found.get(at)).is_some_and(|field| !field.is_empty());
        let hint = match found.len() {
            len if len > self.count => format!("; {}", self.dialect.advice()),
            len if len < self.count && !has_line_end => "; the input may be truncated".into(),
            len if len < self.count && !is_checked => String::new(),
            _ => {
                let stray = self.unnamed.iter().find(|at| found.get(**at).is_some_and(|field| !is_blank(field)));
                return stray.map_or(Ok(()), |at| {
                    let advice = self.dialect.advice();
                    Err(format!("field {} has data, but its column has no name; remove it, or {advice}", at + 1))
                });
            }
        };
        Err(format!("expected {} fields, but found {}{hint}", self.count, found.len()))
    }
}

/// Reads the names of the columns, after any cleared rows and Excel's `sep=` line.
fn read_header<R: BufRead>(lines: &mut Lines<R>, wanted: &[&str]) -> Result<(Dialect, Vec<String>), ReadError> {
    let mut stated = None;
    loop {
        match bare(lines.line()) {
            [b's', b'e', b'p', b'=', separator] | [b'"', b's', b'e', b'p', b'=', separator, b'"'] => {
                stated = Some(*separator);
            }
            line if line.iter().all(|byte| SEPARATORS.contains(byte) || b"\" ".contains(byte)) => {}
            _ => break,
        }
        if !lines.start_row()? {
            return Err(lines.invalid("the input has no header; it is empty or truncated"));
        }
    }
    let not_text = "the header is not UTF-8; save the file as UTF-8";
    let line = std::str::from_utf8(lines.line()).map_err(|_| lines.invalid(not_text))?;
    let cells = |separator: u8| {
        let mut is_quoted = false;
        let cells = line.split(|character| {
            is_quoted ^= character == '"';
            !is_quoted && character == char::from(separator)
        });
        Vec::from_iter(cells.map(|cell| cell.replace('"', "")))
    };
    // A name may contain another separator, as in `key;value;Price, net`.
    let fit = |separator: &u8| {
        let cells = cells(*separator);
        (wanted.iter().filter(|name| !find(&cells, name).is_empty()).count(), cells.len())
    };
    let separator = stated.or_else(|| SEPARATORS.into_iter().max_by_key(fit)).unwrap_or(b',');
    // If every later name begins with a space, as in `key, value`, the spaces around fields are layout and not data.
    let later = Vec::from_iter(cells(separator).into_iter().skip(1).filter(|cell| !cell.trim().is_empty()));
    let is_padded = !later.is_empty() && later.iter().all(|cell| cell.starts_with(' '));
    let names = Dialect { separator, is_padded: true }.split(lines)?.into_iter().map(String::from_utf8);
    Ok((Dialect { separator, is_padded }, names.collect::<Result<_, _>>().map_err(|_| lines.invalid(not_text))?))
}

/// Returns the columns that have exactly this name, or else those whose name differs only in case and spacing.
fn find(names: &[String], name: &str) -> Vec<usize> {
    let exact = Vec::from_iter((0..names.len()).filter(|at| names[*at] == name));
    let name = simplified(name);
    if exact.is_empty() { (0..names.len()).filter(|at| simplified(&names[*at]) == name).collect() } else { exact }
}

fn simplified(name: &str) -> String {
    let is_kept = |character: &char| is_printable(*character) && !character.is_whitespace() && *character != '_';
    name.chars().filter(is_kept).flat_map(char::to_lowercase).collect()
}

/// Returns the position of each column of a template.
fn key_columns(key: &KeyTemplate, names: &[String]) -> Result<Vec<usize>, String> {
    let position = |name| match find(names, name)[..] {
        [at] => Ok(at),
        [] => Err(missing_column(name, "name a column in --key", names)),
        _ => Err(format!("repeats the column `{name}`; rename one")),
    };
    key.columns().map(position).collect()
}

/// Says how to get the column for the `field` `key` or `value`, or to do without it.
fn choices(field: &str, names: &[String]) -> String {
    let example = if find(names, "key").is_empty() { "user:{COLUMN}" } else { "{key}" };
    format!("choose one with --{field}-column, store each row as a hash with --key '{example}'")
}

fn missing_column(name: &str, advice: &str, names: &[String]) -> String {
    match names.iter().filter(|name| !name.is_empty()).count() {
        1 => "has only one column; remove any title or comment above a header or a JSON object, and separate fields \
              with commas, semicolons or tabs"
            .into(),
        _ => format!("has no column `{name}`; {advice}, or make the names of the columns the first line"),
    }
}

/// Returns whether a row has both the type and the form of a collection or a library.
fn is_typed(row: &Row) -> bool {
    match row.value_type.as_str() {
        LIBRARY => row.value.starts_with("#!") || !row.base64.is_empty(),
        name => ValueType::collection_named(name).is_some() && row.value.trim_start().starts_with('['),
    }
}

fn is_blank(field: &[u8]) -> bool {
    field.trim_ascii().is_empty()
}

/// Returns a line without a byte order mark and its line ending.
fn bare(line: &[u8]) -> &[u8] {
    let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}
