//! Reads records, and checks their syntax, sizes and checksums.

use super::csv::Columns;
use super::lines::{Lines, ReadError};
use super::row::{Checksum, EMPTY, LAST, Row};
use super::{Format, Record, json};
use skink_engine::command::MAX_KEY_LEN;
use std::io::BufRead;

/// JSON needs up to six bytes for one (`\u0000`).
const MAX_EXPANSION: u64 = 6;
/// Bytes allowed in a row besides its key and value.
const ROW_OVERHEAD: u64 = 4096;

const IF_EDITED: &str = "if you edited it on purpose, pass --ignore-checksums";

/// How to read a file.
#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    /// The format; `None` detects it from the first line.
    pub format: Option<Format>,
    /// The longest value to accept, in bytes.
    pub max_value_len: usize,
    /// Whether to accept rows whatever their checksums say.
    pub ignores_checksums: bool,
}

enum Syntax {
    Json,
    Csv(Columns),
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

/// Reads a file of either format, in memory proportional to one row.
pub struct Reader<R> {
    lines: Lines<R>,
    options: ReadOptions,
    /// `None` before the first line.
    syntax: Option<Syntax>,
    state: State,
    checksum: Checksum,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader at the start of `input`.
    pub fn new(input: R, options: ReadOptions) -> Reader<R> {
        let data_len = options.max_value_len.saturating_add(MAX_KEY_LEN) as u64;
        let lines = Lines::new(input, data_len.saturating_mul(MAX_EXPANSION).saturating_add(ROW_OVERHEAD));
        Reader { lines, options, syntax: None, state: State::BeforeFirstRow, checksum: Checksum::default() }
    }

    /// Returns the next record, or `None` at the end of a complete file.
    ///
    /// # Errors
    /// Fails if the input is unreadable, malformed, corrupt or truncated, or if it has no rows.
    pub fn read(&mut self) -> Result<Option<Record>, ReadError> {
        while let Some(mut row) = self.read_row()? {
            let is_record = row != Row { checksum: EMPTY.into(), ..Row::default() };
            let stated = std::mem::take(&mut row.checksum);
            let record = is_record.then(|| row.decode(self.options.max_value_len)).transpose();
            let record = record.map_err(|what| self.lines.invalid(what))?;
            self.state = self.check(record.as_ref(), &stated).map_err(|what| self.lines.invalid(what))?;
            if record.is_some() {
                return Ok(record);
            }
        }
        match self.state {
            State::Plain | State::AfterLastRow => Ok(None),
            State::BeforeFirstRow => Err(self.lines.invalid("the input has no rows; it is empty or truncated")),
            State::Checked => {
                Err(self.lines.invalid(format!("the input is truncated: its last row is missing; {IF_EDITED}")))
            }
        }
    }

    /// Returns the line on which the latest record starts, counted from 1.
    pub fn line(&self) -> u64 {
        self.lines.row_number()
    }

    /// Returns the number of bytes read.
    pub fn offset(&self) -> u64 {
        self.lines.offset()
    }

    fn read_row(&mut self) -> Result<Option<Row>, ReadError> {
        while self.lines.start_row()? {
            if self.syntax.is_none() {
                let is_json = self.options.format.map_or(json::is_object(self.lines.line()), |it| it == Format::Jsonl);
                if !is_json {
                    self.syntax = Some(Syntax::Csv(Columns::parse(&mut self.lines)?));
                    continue;
                }
            }
            return match self.syntax.get_or_insert(Syntax::Json) {
                Syntax::Json => json::parse(self.lines.line()).map(Some).map_err(|what| self.lines.invalid(what)),
                Syntax::Csv(columns) => columns.parse_row(&mut self.lines).map(Some),
            };
        }
        Ok(None)
    }

    /// Checks the checksum that a row states, and returns the state after that row.
    fn check(&mut self, record: Option<&Record>, stated: &str) -> Result<State, String> {
        // A CSV file that is cut right before its first checksum must not pass for one without checksums.
        let is_plain = stated.is_empty() && !matches!(&self.syntax, Some(Syntax::Csv(it)) if it.has_checksum());
        let what = match (self.state, record) {
            _ if self.options.ignores_checksums => return Ok(State::Plain),
            (State::BeforeFirstRow | State::Plain, _) if is_plain => return Ok(State::Plain),
            (State::BeforeFirstRow, None) => return Ok(State::AfterLastRow),
            (State::Plain, _) => "this row has a checksum, but the earlier rows have none",
            (State::AfterLastRow, _) => "the input continues after the last row of the export",
            (State::BeforeFirstRow | State::Checked, _) => match record.map(|record| self.checksum.add(record)) {
                Some(actual) if stated == actual => return Ok(State::Checked),
                Some(actual) if stated.strip_prefix(LAST) == Some(&actual) => return Ok(State::AfterLastRow),
                _ => "wrong checksum: the input is corrupt or truncated in this row, or rows before it are missing",
            },
        };
        Err(format!("{what}; {IF_EDITED}"))
    }
}
