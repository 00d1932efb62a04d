//! Output formats that never truncate values: list, vertical, CSV, raw and JSON.
//!
//! Each function writes one page. `before` is the number of rows in earlier pages, or `None` for the first page.

use super::Mode;
use super::cell::{Cell, json_string};
use super::view::Grid;
use crate::dump::{is_formula, needs_quotes};
use crate::terminal::sanitize::sanitize;
use std::collections::HashSet;
use std::io::{self, Write};

/// How CSV and JSON name the columns.
#[derive(Debug, Clone, Copy)]
pub enum Names {
    /// Without spaces. They give the absolute expiry time instead of the time remaining, and its name says so.
    ForPrograms,
    /// As a table does.
    Exact,
}

impl Names {
    fn of(self, column: &str) -> String {
        match (self, column) {
            (Names::Exact, _) => column.to_string(),
            (Names::ForPrograms, "expires in") => "expires_at_ms".to_string(),
            (Names::ForPrograms, _) => column.replace(' ', "_"),
        }
    }
}

/// Writes the column names, then one row per line, with `|` between the columns.
pub fn write_list(grid: &Grid, before: Option<usize>, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
    if before.is_none() {
        writeln!(out, "{}", grid.columns.join("|"))?;
    }
    for row in &grid.rows {
        let row: Vec<String> = row.iter().map(|cell| cell.to_text(now_ms)).collect();
        writeln!(out, "{}", row.join("|"))?;
    }
    Ok(())
}

/// Writes each row as a heading and one line per column.
pub fn write_vertical(grid: &Grid, before: Option<usize>, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
    let width = grid.columns.iter().map(|column| column.chars().count()).max().unwrap_or(0);
    for (row, number) in grid.rows.iter().zip(before.unwrap_or(0) + 1..) {
        writeln!(out, "-- row {number}")?;
        for (column, cell) in grid.columns.iter().zip(row) {
            writeln!(out, "{column:width$} | {}", cell.to_text(now_ms))?;
        }
    }
    Ok(())
}

/// Writes a header and the rows, in the mode `csv` or `raw`.
pub fn write_csv(
    grid: &Grid,
    names: Names,
    before: Option<usize>,
    mode: Mode,
    in_terminal: bool,
    out: &mut dyn Write,
) -> io::Result<()> {
    if before.is_none() {
        let names: Vec<Cell> = grid.columns.iter().map(|column| Cell::Text(names.of(column))).collect();
        write_csv_row(&names, mode, in_terminal, out)?;
    }
    grid.rows.iter().try_for_each(|row| write_csv_row(row, mode, in_terminal, out))
}

/// Writes a row, quoted as in RFC 4180. A terminal gets no control characters.
pub fn write_csv_row(row: &[Cell], mode: Mode, in_terminal: bool, out: &mut dyn Write) -> io::Result<()> {
    let mut line = row.iter().map(|cell| csv_field(cell, mode)).collect::<Vec<_>>().join(&b',');
    line.push(b'\n');
    if in_terminal { write!(out, "{}", sanitize(&String::from_utf8_lossy(&line))) } else { out.write_all(&line) }
}

/// Formats a field. An empty string is quoted, and an absent value is not.
fn csv_field(cell: &Cell, mode: Mode) -> Vec<u8> {
    match cell {
        Cell::Bytes(bytes) => csv_text(bytes, mode),
        Cell::Text(text) | Cell::Decimal(text) => csv_text(text.as_bytes(), mode),
        Cell::Integer(number) | Cell::Expires(Some(number)) => number.to_string().into_bytes(),
        Cell::Expires(None) | Cell::Null => Vec::new(),
    }
}

/// Formats text as a field. Except in the mode `raw`, a `'` keeps a spreadsheet from running it.
pub fn csv_text(bytes: &[u8], mode: Mode) -> Vec<u8> {
    let escape: &[u8] = if mode != Mode::Raw && is_formula(bytes) { b"'" } else { b"" };
    if !needs_quotes(bytes) {
        return [escape, bytes].concat();
    }
    let doubled = bytes.split(|byte| *byte == b'"').collect::<Vec<_>>().join(&b"\"\""[..]);
    [&b"\""[..], escape, &doubled, b"\""].concat()
}

/// Writes an array of objects on one line, without its closing bracket.
pub fn write_json(grid: &Grid, names: Names, before: Option<usize>, out: &mut dyn Write) -> io::Result<()> {
    // Of two members with the same name, a reader would keep only one.
    let mut taken = HashSet::new();
    let unique = |name: String| {
        let mut candidates = [name.clone()].into_iter().chain((1..).map(|number| format!("{name}_{number}")));
        json_string(&candidates.find(|name| taken.insert(name.clone())).unwrap_or_default())
    };
    let names: Vec<String> = grid.columns.iter().map(|column| names.of(column)).map(unique).collect();
    if before.is_none() {
        out.write_all(b"[")?;
    }
    for (row, number) in grid.rows.iter().zip(before.unwrap_or(0)..) {
        out.write_all(if number == 0 { b"{" } else { b",{" })?;
        for (column, (name, cell)) in names.iter().zip(row).enumerate() {
            let comma = if column == 0 { "" } else { "," };
            write!(out, "{comma}{name}:{}", cell.to_json())?;
        }
        out.write_all(b"}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::repl::render::cell::Cell;
    use crate::repl::render::view::{Grid, View};
    use crate::repl::render::{Mode, Printer};

    fn grid() -> View {
        let columns = ["key", "value", "revision", "expires in"].map(str::to_string).to_vec();
        let row = |key: &str, value: &[u8], expires| {
            vec![Cell::Bytes(key.into()), Cell::Bytes(value.to_vec()), Cell::Integer(7), Cell::Expires(expires)]
        };
        View::Grid(Grid {
            columns,
            rows: vec![row("a", b"say \"hi\"", None), row("b", b"\xff", Some(61_000))],
            counted: true,
        })
    }

    #[test]
    fn list_has_one_row_per_line() {
        let mut out = Vec::new();
        Printer::new(Mode::List, false, None, 0).view(&grid(), &mut out).unwrap();
        let expected = "key|value|revision|expires in\na|say \"hi\"|7|never\nb|X'ff'|7|1m 1s\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn json_is_an_array_of_objects() {
        let mut out = Vec::new();
        Printer::new(Mode::Json, false, None, 0).view(&grid(), &mut out).unwrap();
        Printer::new(Mode::Json, false, None, 0).view(&View::Message("OK".to_string()), &mut out).unwrap();
        let expected = concat!(
            r#"[{"key":"a","value":"say \"hi\"","revision":7,"expires_at_ms":null},"#,
            r#"{"key":"b","value":{"hex":"ff"},"revision":7,"expires_at_ms":61000}]"#,
            "\n{\"result\":\"OK\"}\n",
        );
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
