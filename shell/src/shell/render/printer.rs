//! Prints one result in an output mode. A table may arrive in several pages.

use super::cell::{Cell, json_string};
use super::view::{Grid, View};
use super::{Mode, list, table};
use std::io::{self, Write};

/// The state of printing one result.
#[derive(Debug)]
pub struct Printer {
    mode: Mode,
    in_terminal: bool,
    now_ms: u64,
    table: table::Table,
    /// The number of rows printed, or `None` before the header.
    rows: Option<usize>,
}

impl Printer {
    /// Starts a result. Tables are fitted to `width`, and expiries are relative to `now_ms`.
    pub fn new(mode: Mode, in_terminal: bool, width: Option<usize>, now_ms: u64) -> Printer {
        Printer { mode, in_terminal, now_ms, table: table::Table::new(width), rows: None }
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
            (View::Grid(grid), _) => self.page(grid, out).and_then(|()| self.finish(grid.counted, out)),
            (View::Message(text), Mode::Json) => writeln!(out, "{{\"result\":{}}}", json_string(text)),
            (View::Message(text), Mode::Csv) => list::write_csv_row(&[Cell::Text(text.clone())], self.in_terminal, out),
            (View::Message(text), _) => writeln!(out, "{text}"),
            (View::Error(text), Mode::Json) => writeln!(out, "{{\"error\":{}}}", json_string(text)),
            // The session prints errors on stderr.
            (View::Error(_), _) => Ok(()),
        }
    }

    /// Prints more rows of a table, after its header if they are the first.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn page(&mut self, grid: &Grid, out: &mut dyn Write) -> io::Result<()> {
        let before = self.rows;
        self.rows = Some(self.rows() + grid.rows.len());
        match self.mode {
            Mode::Table => self.table.write(grid, self.now_ms, out),
            Mode::Vertical => list::write_vertical(grid, before, self.now_ms, out),
            Mode::Csv => list::write_csv(grid, before, self.in_terminal, out),
            Mode::List => list::write_list(grid, before, self.now_ms, out),
            Mode::Json => list::write_json(grid, before, out),
        }
    }

    /// Ends a table after its last page. `is_counted` asks for the number of rows, in the modes that show it.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn finish(self, is_counted: bool, out: &mut dyn Write) -> io::Result<()> {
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
}
