//! Renders bordered tables.

use std::io::{self, Write};
use unicode_width::UnicodeWidthStr;

/// Width overhead per column: one border and two spaces. One more border ends the row.
const COLUMN_FRAME: usize = 3;

/// A column's name and alignment.
#[derive(Debug, Clone, Copy)]
pub enum Column {
    /// Left-aligned, for text.
    Left(&'static str),
    /// Right-aligned, for numbers.
    Right(&'static str),
}

impl Column {
    /// Returns the column's name.
    pub fn name(self) -> &'static str {
        match self {
            Column::Left(name) | Column::Right(name) => name,
        }
    }
}

/// Renders a whole table at its natural width, with a trailing newline.
pub fn table<const N: usize>(columns: [Column; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let alignments = columns.map(|column| matches!(column, Column::Right(_)));
    let rows = rows.into_iter().map(|row| row.into_iter().zip(alignments).collect()).collect();
    let (mut table, mut out) = (Table::new(None), Vec::new());
    let written = table.write(&columns.map(|column| column.name().into()), rows, &mut out);
    written.and_then(|_| table.finish(&mut out)).expect("writing to memory cannot fail");
    String::from_utf8_lossy(&out).into_owned()
}

/// The text of each cell, and whether it is aligned to the right.
type Row = Vec<(String, bool)>;

/// A table whose rows are written a page at a time.
#[derive(Debug)]
pub struct Table {
    /// If given, a page that needs a wider table is refused.
    max_width: Option<usize>,
    /// The widths of the columns, once the header is written.
    widths: Option<Vec<usize>>,
}

impl Table {
    /// Starts a table.
    pub fn new(max_width: Option<usize>) -> Table {
        Table { max_width, widths: None }
    }

    /// Writes a page, and returns `true`, unless it is too wide. If it needs wider columns than the pages before it, it
    /// gets a header of its own.
    pub fn write(&mut self, columns: &[String], rows: Vec<Row>, out: &mut dyn Write) -> io::Result<bool> {
        let mut widths = natural_widths(columns, &rows);
        for (width, earlier) in widths.iter_mut().zip(self.widths.iter().flatten()) {
            *width = (*width).max(*earlier);
        }
        if self.max_width.is_some_and(|max| widths.iter().map(|width| width + COLUMN_FRAME).sum::<usize>() >= max) {
            return Ok(false);
        }
        if self.widths.as_ref() != Some(&widths) {
            self.finish(out)?;
            write_rule(&widths, ["┌", "─", "┬", "┐"], out)?;
            write_row(&widths, columns.iter().map(|name| (name.clone(), false)), out)?;
            write_rule(&widths, ["╞", "═", "╪", "╡"], out)?;
        }
        for row in rows {
            write_row(&widths, row.into_iter(), out)?;
        }
        self.widths = Some(widths);
        Ok(true)
    }

    /// Writes the bottom border, if one is missing.
    pub fn finish(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.widths.take().map_or(Ok(()), |widths| write_rule(&widths, ["└", "─", "┴", "┘"], out))
    }
}

fn write_rule(widths: &[usize], [left, line, crossing, right]: [&str; 4], out: &mut dyn Write) -> io::Result<()> {
    let lines: Vec<String> = widths.iter().map(|width| line.repeat(width + 2)).collect();
    writeln!(out, "{left}{}{right}", lines.join(crossing))
}

/// Writes cells, each given as its text and whether it is aligned to the right.
fn write_row(widths: &[usize], cells: impl Iterator<Item = (String, bool)>, out: &mut dyn Write) -> io::Result<()> {
    let padded = |((text, is_right_aligned), &width): ((String, bool), &usize)| {
        let padding = " ".repeat(width.saturating_sub(text.width()));
        if is_right_aligned { [padding, text].concat() } else { [text, padding].concat() }
    };
    writeln!(out, "│ {} │", cells.zip(widths).map(padded).collect::<Vec<_>>().join(" ┆ "))
}

/// Returns the width of each column.
fn natural_widths(columns: &[String], rows: &[Row]) -> Vec<usize> {
    let mut widths: Vec<usize> = columns.iter().map(|column| column.width()).collect();
    for row in rows {
        for (width, (text, _)) in widths.iter_mut().zip(row) {
            *width = (*width).max(text.width());
        }
    }
    widths
}
