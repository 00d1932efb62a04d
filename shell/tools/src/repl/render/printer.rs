//! Prints one result in an output mode. A table may arrive in several pages.

use super::cell::{Cell, json_string};
use super::view::{Grid, View};
use super::{Mode, json, list};
use crate::terminal::sanitize::sanitize;
use crate::terminal::table::Table;
use std::io::{self, Write};

/// The state of printing one result.
#[derive(Debug)]
pub struct Printer {
    mode: Mode,
    in_terminal: bool,
    now_ms: u64,
    table: Table,
    /// Whether a page was too wide for the table, so that the rows from there on are vertical.
    is_wide: bool,
    /// The number of rows printed, or `None` before the header.
    rows: Option<usize>,
    names: list::Names,
}

impl Printer {
    /// Starts a result. Rows that are wider than `width` are shown vertically, and expiries are relative to `now_ms`.
    pub fn new(mode: Mode, in_terminal: bool, width: Option<usize>, now_ms: u64) -> Printer {
        Printer {
            mode,
            in_terminal,
            now_ms,
            table: Table::new(width),
            is_wide: false,
            rows: None,
            names: list::Names::ForPrograms,
        }
    }

    /// Makes CSV and JSON keep the names of the columns, which the user has chosen.
    pub fn with_exact_names(self) -> Printer {
        Printer { names: list::Names::Exact, ..self }
    }

    /// Returns the number of rows printed so far.
    pub fn rows(&self) -> usize {
        self.rows.unwrap_or(0)
    }

    /// Prints a whole result.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn view(mut self, view: &View, out: &mut dyn Write) -> io::Result<()> {
        match (view, self.mode) {
            (View::Grid(grid), Mode::Table) if self.in_terminal && grid.rows.len() == 1 => self.one_row(grid, out),
            (View::Grid(grid), _) => self.page(grid, out).and_then(|()| self.finish(grid.counted, out)),
            (View::Message(text), Mode::Json) => writeln!(out, "{{\"result\":{}}}", json_string(text)),
            (View::Message(text), Mode::Csv | Mode::Raw) => {
                list::write_csv_row(&[Cell::Text(text.clone())], self.mode, self.in_terminal, out)
            }
            (View::Message(text), _) => writeln!(out, "{text}"),
            (View::Error(text), Mode::Json) => writeln!(out, "{{\"error\":{}}}", json_string(text)),
            (View::Caption(..), Mode::Csv | Mode::Raw | Mode::Json | Mode::List) => Ok(()),
            (View::Caption(text, Cell::Expires(None)), _) => writeln!(out, "{text}"),
            (View::Caption(text, expiry), _) => {
                writeln!(out, "{text}, expires in {}", expiry.to_text(self.now_ms))
            }
            (View::Warning(text), _) if self.in_terminal => writeln!(out, "warning: {}", sanitize(text)),
            // The session prints these on stderr.
            (View::Error(_) | View::Warning(_), _) => Ok(()),
        }
    }

    /// Prints a table of one row, and then each of its JSON values whole and indented.
    fn one_row(mut self, grid: &Grid, out: &mut dyn Write) -> io::Result<()> {
        let (mut grid, mut values) = (grid.clone(), Vec::new());
        for (name, cell) in grid.columns.iter().zip(grid.rows.iter_mut().flatten()) {
            if let Cell::Bytes(bytes) = cell
                && bytes.len() > "{}".len()
                && json::is_json(bytes)
            {
                values.push((name.clone(), sanitize(&json::indented(&String::from_utf8_lossy(bytes)))));
                *cell = Cell::Text("(JSON, below)".into());
            }
        }
        if let ([(_, value)], 1) = (&values[..], grid.columns.len()) {
            return writeln!(out, "{value}");
        }
        self.page(&grid, out).and_then(|()| self.finish(grid.counted, out))?;
        values.iter().try_for_each(|(name, value)| writeln!(out, "{name}:\n{value}"))
    }

    /// Prints more rows of a table, after its header if they are the first.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn page(&mut self, grid: &Grid, out: &mut dyn Write) -> io::Result<()> {
        let before = self.rows;
        self.rows = Some(self.rows() + grid.rows.len());
        match self.mode {
            Mode::Table if !self.is_wide => {
                let cells = |row: &Vec<Cell>| row.iter().map(|it| (it.to_text(self.now_ms), it.is_number())).collect();
                self.is_wide = !self.table.write(&grid.columns, grid.rows.iter().map(cells).collect(), out)?;
                match self.is_wide {
                    true => self.table.finish(out).and_then(|()| list::write_vertical(grid, before, self.now_ms, out)),
                    false => Ok(()),
                }
            }
            Mode::Table | Mode::Vertical => list::write_vertical(grid, before, self.now_ms, out),
            Mode::Csv | Mode::Raw => list::write_csv(grid, self.names, before, self.mode, self.in_terminal, out),
            Mode::List => list::write_list(grid, before, self.now_ms, out),
            Mode::Json => list::write_json(grid, self.names, before, out),
        }
    }

    /// Ends a table after its last page. `is_counted` asks for the number of rows, in the modes that show it.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn finish(mut self, is_counted: bool, out: &mut dyn Write) -> io::Result<()> {
        self.table.finish(out)?;
        match (self.mode, self.rows()) {
            (Mode::Table, 1) if is_counted => writeln!(out, "(1 row)"),
            (Mode::Table, rows) if is_counted => writeln!(out, "({rows} rows)"),
            (Mode::Vertical, 0) => writeln!(out, "(0 rows)"),
            (Mode::Json, _) => writeln!(out, "]"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Cell, Grid, Mode, Printer, View};

    #[test]
    fn pages_look_like_one_result() {
        let grid = |keys: &[&str]| Grid {
            columns: vec!["key".into()],
            rows: keys.iter().map(|key| vec![Cell::Text(key.to_string())]).collect(),
            counted: true,
        };
        for mode in Mode::ALL {
            let (mut whole, mut paged) = (Vec::new(), Vec::new());
            Printer::new(mode, false, None, 0).view(&View::Grid(grid(&["first", "b", "c"])), &mut whole).unwrap();
            let mut printer = Printer::new(mode, false, None, 0);
            for keys in [&["first", "b"][..], &["c"], &[]] {
                printer.page(&grid(keys), &mut paged).unwrap();
            }
            printer.finish(true, &mut paged).unwrap();
            assert_eq!(String::from_utf8(paged), String::from_utf8(whole));
        }
    }

    fn shown(value: &[u8], width: Option<usize>) -> String {
        let columns = ["key", "value", "revision", "expires in"].map(str::to_string).to_vec();
        let row = vec![
            Cell::Bytes(b"user:1".to_vec()),
            Cell::Bytes(value.to_vec()),
            Cell::Integer(65_536),
            Cell::Expires(Some(60_000)),
        ];
        let mut out = Vec::new();
        Printer::new(Mode::Table, false, width, 0)
            .view(&View::Grid(Grid { columns, rows: vec![row], counted: true }), &mut out)
            .unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn table_shows_rows_and_count() {
        let expected = "\
┌────────┬───────┬──────────┬────────────┐
│ key    ┆ value ┆ revision ┆ expires in │
╞════════╪═══════╪══════════╪════════════╡
│ user:1 ┆ Ann   ┆    65536 ┆ 1m 0s      │
└────────┴───────┴──────────┴────────────┘
(1 row)
";
        assert_eq!(shown(b"Ann", None), expected);
        assert_eq!(shown(b"Ann", Some(80)), expected);
    }

    #[test]
    fn rows_that_do_not_fit_are_vertical_and_whole() {
        assert_eq!(shown(b"Ann", Some(42)), shown(b"Ann", None));
        let vertical = "-- row 1\nkey        | user:1\nvalue      | Ann\nrevision   | 65536\nexpires in | 1m 0s\n";
        assert_eq!(shown(b"Ann", Some(41)), format!("{vertical}(1 row)\n"));
        assert!(shown("日".repeat(20).as_bytes(), Some(70)).starts_with("-- row 1"));

        let (mut printer, mut out) = (Printer::new(Mode::Table, true, Some(8), 0), Vec::new());
        for text in ["a", "too wide", "b"] {
            let grid = Grid { columns: vec!["k".into()], rows: vec![vec![Cell::Text(text.into())]], counted: true };
            printer.page(&grid, &mut out).unwrap();
        }
        printer.finish(true, &mut out).unwrap();
        let end = "│ a │\n└───┘\n-- row 2\nk | too wide\n-- row 3\nk | b\n(3 rows)\n";
        assert!(String::from_utf8(out).unwrap().ends_with(end));
    }

    #[test]
    fn empty_result_is_table() {
        let mut out = Vec::new();
        let grid = Grid { columns: vec!["key".to_string()], rows: vec![], counted: true };
        Printer::new(Mode::Table, false, Some(80), 0).view(&View::Grid(grid), &mut out).unwrap();
        assert!(String::from_utf8(out).unwrap().ends_with("(0 rows)\n"));
    }
}
