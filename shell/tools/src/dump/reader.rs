//! Reads the CSV or JSON lines of `skink import`, and checks their syntax, sizes and checksums.
//!
//! A *row* is the text of one *record*: a string, a function library, or a numbered *part* of a collection. An export
//! gives each row a running checksum and marks the last one, which reveals truncation. Other files need no checksums.

use super::columns::Columns;
use super::lines::{Lines, ReadError};
use super::row::{Checksum, EMPTY, LAST, Row};
use super::{Format, KeyTemplate, Rebuild, Record, Value, json};
use skink_commands::command::{ENTRY_MARGIN, MAX_KEY_LEN, max_entry_len};
use skink_commands::key::{Space, ValueType};
use skink_protocol::resp::MAX_ARGUMENTS;
use std::io::BufRead;

/// JSON needs up to six bytes for one (`\u0000`).
const MAX_EXPANSION: u64 = 6;
/// Bytes allowed in a row besides its key and value.
const ROW_OVERHEAD: u64 = 4096;
/// Bytes allowed around each string of a stream entry.
const STRING_OVERHEAD: u64 = 24;

/// September 2001. Times in seconds, and times to live of up to 31 years, are below this.
const MIN_EXPIRY_MS: u64 = 1_000_000_000_000;
/// The year 33658. Times since 2001 in microseconds or nanoseconds are above this.
const MAX_EXPIRY_MS: u64 = 1000 * MIN_EXPIRY_MS;

const NO_KEY: &str = "the row has data but no key; fill in the key or remove the row, or, for a key that really is \
    blank, write it in Base64 and put `key` in the column `base64`";
const MISSING_PART: &str = "a part of a collection is missing; its rows must follow each other in order, with the same \
    key, type, expiry and database";

/// How to read a file.
#[derive(Debug, Clone)]
pub struct ReadOptions {
    /// The format; `None` detects it from the first line.
    pub format: Option<Format>,
    /// The database for rows that name none. If there is one, rows must not name another.
    pub database: Option<Space>,
    /// The longest value to accept, in bytes.
    pub max_value_len: usize,
    /// Whether to accept rows whatever their checksums say.
    pub ignores_checksums: bool,
    /// The CSV column of the keys, instead of `key`. Naming either column permits unknown ones.
    pub key_column: Option<String>,
    /// The CSV column of the values, instead of `value`.
    pub value_column: Option<String>,
    /// The keys of a CSV table, whose rows become hashes.
    pub key: Option<KeyTemplate>,
    /// The same, for a file that turns out to be a table although there is no `key`.
    pub default_key: Option<KeyTemplate>,
}

enum Syntax {
    Json,
    Csv(Box<Columns>),
}

/// What the rows so far require of the rest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    BeforeFirstRow,
    /// The file has no checksums, and may end after any row.
    Plain,
    /// The file has checksums, and its last row is still to come.
    Checked,
    AfterLastRow,
}

/// Identifies a part by its database, key, expiry, type and number.
type PartId = (Option<Space>, Vec<u8>, Option<u64>, ValueType, u64);

/// Reads a file of either format, in memory proportional to one row.
pub struct Reader<R> {
    lines: Lines<R>,
    options: ReadOptions,
    /// `None` before the first line.
    syntax: Option<Syntax>,
    state: State,
    checksum: Checksum,
    /// Within a collection: the part that must come next, and the state of its elements.
    unfinished: Option<(PartId, Rebuild)>,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader at the start of `input`.
    pub fn new(input: R, options: ReadOptions) -> Reader<R> {
        let data_len = max_entry_len(options.max_value_len).saturating_add(ENTRY_MARGIN + MAX_KEY_LEN) as u64;
        let overhead = ROW_OVERHEAD + STRING_OVERHEAD * data_len.min(MAX_ARGUMENTS as u64);
        let lines = Lines::new(input, data_len.saturating_mul(MAX_EXPANSION).saturating_add(overhead));
        Reader {
            lines,
            options,
            syntax: None,
            state: State::BeforeFirstRow,
            checksum: Checksum::default(),
            unfinished: None,
        }
    }

    /// Returns the next record, or `None` at the end of a complete file.
    ///
    /// # Errors
    /// Fails if the input is unreadable, malformed, corrupt or truncated, or if it has no rows.
    pub fn read(&mut self) -> Result<Option<Record>, ReadError> {
        while let Some(mut row) = self.read_row()? {
            // An export of no keys has a single row with only this checksum.
            let is_record = row != Row { checksum: EMPTY.into(), ..Row::default() };
            let stated = std::mem::take(&mut row.checksum);
            // Only a checksum shows that a blank cell is a key, and has not been cleared.
            let is_checked = !stated.is_empty() && !self.options.ignores_checksums;
            if self.columns().is_some() && is_record && row.lacks_key() && !is_checked {
                return Err(self.lines.invalid(NO_KEY));
            }
            let record = is_record.then(|| row.decode(self.options.max_value_len)).transpose();
            let record = record.map_err(|what| self.lines.invalid(what))?;
            self.state = self.check(record.as_ref(), &stated).map_err(|what| self.lines.invalid(what))?;
            // A verified checksum shows that an export wrote the row, so its unit is right.
            if let (State::Plain, Some(Record { expires_at_ms: Some(at_ms), .. })) = (self.state, &record) {
                check_expiry_unit(*at_ms, !stated.is_empty()).map_err(|what| self.lines.invalid(what))?;
            }
            let Some(record) = record else { continue };
            self.check_part(&record).map_err(|what| self.lines.invalid(what))?;
            return match (record.database, self.options.database) {
                (Some(own), Some(only)) if own != only => Err(self.lines.invalid(format!(
                    "the row is for database {own}, but the URL names database {only}; remove /{only} from the URL, \
                     or export a single database by naming it in the URL"
                ))),
                (own, only) => Ok(Some(Record { database: own.or(only), ..record })),
            };
        }
        match self.state {
            State::Plain | State::AfterLastRow if self.unfinished.is_some() => Err(self.lines.invalid(MISSING_PART)),
            State::Plain | State::AfterLastRow => Ok(None),
            State::BeforeFirstRow => Err(self.lines.invalid("the input has no rows; it is empty or truncated")),
            State::Checked => {
                Err(self.lines.invalid(format!("the input is truncated: its last row is missing; {}", self.advice())))
            }
        }
    }

    /// Returns the line on which the latest record starts, counted from 1.
    pub fn line(&self) -> u64 {
        self.lines.row_number()
    }

    /// Returns the template of the keys, if the input is a table.
    pub fn template(&self) -> Option<&KeyTemplate> {
        self.columns()?.template()
    }

    /// Returns the number of bytes read.
    pub fn offset(&self) -> u64 {
        self.lines.offset()
    }

    /// Returns the next row that is not blank. The first line decides the format, and in CSV it is the header.
    fn read_row(&mut self) -> Result<Option<Row>, ReadError> {
        while self.lines.start_row()? {
            if self.syntax.is_none() {
                let is_json =
                    self.options.format.map_or(json::is_json(self.lines.line()), |format| format == Format::Jsonl);
                let chosen = [self.options.key_column.as_deref(), self.options.value_column.as_deref()];
                let (key, default_key) = (self.options.key.as_ref(), self.options.default_key.as_ref());
                if !is_json {
                    self.syntax = Some(Syntax::Csv(Columns::parse(&mut self.lines, chosen, key, default_key)?.into()));
                    continue;
                }
                if chosen != [None, None] || key.is_some() {
                    return Err(self
                        .lines
                        .invalid("--key, --key-column and --value-column need CSV, but the input is JSON"));
                }
            }
            let row = match self.syntax.get_or_insert(Syntax::Json) {
                Syntax::Json => Some(json::parse(self.lines.line()).map_err(|what| self.lines.invalid(what))?),
                Syntax::Csv(columns) => columns.parse_row(&mut self.lines)?,
            };
            if row.is_some() {
                return Ok(row);
            }
        }
        Ok(None)
    }

    fn columns(&self) -> Option<&Columns> {
        match &self.syntax {
            Some(Syntax::Csv(columns)) => Some(columns),
            _ => None,
        }
    }

    /// Checks that collections are valid and whole, even in a file without checksums.
    fn check_part(&mut self, record: &Record) -> Result<(), String> {
        let id = |value_type, number| (record.database, record.key.clone(), record.expires_at_ms, value_type, number);
        let (part, mut rebuild) = match (&record.value, self.unfinished.take()) {
            (Value::String(_) | Value::Library(_), None) => return Ok(()),
            (Value::Part(part), None) if part.number == 1 => (part, Rebuild::default()),
            (Value::Part(part), Some((next, rebuild))) if next == id(part.value_type, part.number) => (part, rebuild),
            _ => return Err(MISSING_PART.into()),
        };
        rebuild.check(part.value_type, &part.elements)?;
        if part.is_last && !rebuild.is_complete(part.value_type) {
            return Err(r#"a stream's last element must be ["end", last id, entries added, highest deleted id]"#.into());
        }
        self.unfinished = (!part.is_last).then(|| (id(part.value_type, part.number + 1), rebuild));
        Ok(())
    }

    /// Checks the checksum that a row states, and returns the state after that row.
    fn check(&mut self, record: Option<&Record>, stated: &str) -> Result<State, String> {
        // A CSV file that is cut right before its first checksum must not pass for one without checksums.
        let is_plain = stated.is_empty() && !self.columns().is_some_and(Columns::has_checksum);
        let what = match (self.state, record) {
            _ if self.options.ignores_checksums => return Ok(State::Plain),
            (State::BeforeFirstRow | State::Plain, _) if is_plain => return Ok(State::Plain),
            (State::BeforeFirstRow, None) => return Ok(State::AfterLastRow),
            (State::Plain, _) => "this row has a checksum, but the earlier rows have none",
            (State::AfterLastRow, _) => "the input continues after the last row of the export",
            (State::BeforeFirstRow | State::Checked, _) => match record.map(|record| self.checksum.add(record)) {
                Some(actual) if stated == actual => return Ok(State::Checked),
                Some(actual) if stated.strip_prefix(LAST) == Some(&actual) => return Ok(State::AfterLastRow),
                // The next checksum covers this row too, and the last one never looks like a number.
                Some(actual) if self.columns().is_some() && is_reformatted(stated, &actual) => {
                    return Ok(State::Checked);
                }
                _ => "wrong checksum: the input is corrupt or truncated in this row, or rows before it are missing",
            },
        };
        Err(format!("{what}; {}", self.advice()))
    }

    /// Says what to do about a file that does not match its checksums.
    fn advice(&self) -> String {
        match self.columns().map(Columns::first_absent) {
            None => "if you edited it on purpose, pass --ignore-checksums".into(),
            // Without its columns, an export would load collections as JSON text, and binary values as Base64 text.
            Some(Some(name)) => format!(
                "the file lacks the column `{name}` of an export, so import the original, or, if it is not an export, \
                 rename its column `checksum`"
            ),
            Some(None) => "import the original, because spreadsheets change values such as 007; if you edited it on \
                           purpose, with all columns opened as text, pass --ignore-checksums"
                .into(),
        }
    }
}

/// Returns whether a spreadsheet may have taken a checksum such as `01234567` or `123e4567` for a number.
fn is_reformatted(stated: &str, actual: &str) -> bool {
    let is_intact = stated.len() == actual.len() && stated.bytes().all(|byte| byte.is_ascii_hexdigit());
    !is_intact && actual.parse::<f64>().is_ok() && stated.replace(',', ".").parse::<f64>().is_ok()
}

/// Rejects an expiry that is plainly not in milliseconds. A row of an edited export may expire arbitrarily late,
/// because a key can.
fn check_expiry_unit(at_ms: u64, is_exported: bool) -> Result<(), String> {
    let unit = match at_ms {
        ..MIN_EXPIRY_MS => "seconds or a relative TTL",
        MAX_EXPIRY_MS.. if !is_exported => "microseconds or nanoseconds",
        _ => return Ok(()),
    };
    Err(format!(
        "`expires_at_ms` is {at_ms}, which looks like {unit}; convert it to milliseconds since 1970 (13 digits), or \
         leave it empty for no expiry"
    ))
}
