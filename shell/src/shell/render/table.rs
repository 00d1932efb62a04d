//! Renders results as bordered tables, fitted to the terminal's width if there is one.

use super::cell::Cell;
use super::view::Grid;
use std::io::{self, Write};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Width overhead per column: one border and two spaces. One more border ends the row.
const COLUMN_FRAME: usize = 3;
/// Columns are never shrunk below this width; a narrower terminal wraps the lines.
const MIN_WIDTH: usize = 6;

/// A table whose rows are written a page at a time.
#[derive(Debug)]
pub struct Table {
    /// If given, long cells are truncated with `…` to fit this width.
    max_width: Option<usize>,
    /// The widths of the columns, once the header is written.
    widths: Option<Vec<usize>>,
}

impl Table {
    /// Starts a table.
    pub fn new(max_width: Option<usize>) -> Table {
        Table { max_width, widths: None }
    }

    /// Writes a page. If it needs wider columns than the pages before it, it gets a header of its own.
    pub fn write(&mut self, grid: &Grid, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
        // One character more than can be shown is enough to detect truncation.
        let most = self.max_width.map(|width| width + 1);
        let rows: Vec<Vec<String>> =
            grid.rows.iter().map(|row| row.iter().map(|cell| cell.to_text(most, now_ms)).collect()).collect();
        let mut widths = natural_widths(grid, &rows);
        for (width, earlier) in widths.iter_mut().zip(self.widths.iter().flatten()) {
            *width = (*width).max(*earlier);
        }
        if let Some(total) = self.max_width {
            widths = fit(&widths, total);
        }
        if self.widths.as_ref() != Some(&widths) {
            self.finish(out)?;
            write_rule(&widths, ["┌", "─", "┬", "┐"], out)?;
            write_row(&widths, grid.columns.iter().map(|name| (name.clone(), false)), out)?;
            write_rule(&widths, ["╞", "═", "╪", "╡"], out)?;
        }
        for (texts, cells) in rows.into_iter().zip(&grid.rows) {
            write_row(&widths, texts.into_iter().zip(cells.iter().map(Cell::is_number)), out)?;
        }
        self.widths = Some(widths);
        Ok(())
    }

    /// Writes the bottom border, if anything was written.
    pub fn finish(&self, out: &mut dyn Write) -> io::Result<()> {
        self.widths.as_ref().map_or(Ok(()), |widths| write_rule(widths, ["└", "─", "┴", "┘"], out))
    }
}

fn write_rule(widths: &[usize], [left, line, crossing, right]: [&str; 4], out: &mut dyn Write) -> io::Result<()> {
    let lines: Vec<String> = widths.iter().map(|width| line.repeat(width + 2)).collect();
    writeln!(out, "{left}{}{right}", lines.join(crossing))
}

/// Writes cells, each given as its text and whether it is aligned to the right.
fn write_row(widths: &[usize], cells: impl Iterator<Item = (String, bool)>, out: &mut dyn Write) -> io::Result<()> {
    let padded = |((mut text, is_right_aligned), &width): ((String, bool), &usize)| {
        cut(&mut text, width);
        let padding = " ".repeat(width.saturating_sub(text.width()));
        if is_right_aligned { [padding, text].concat() } else { [text, padding].concat() }
    };
    writeln!(out, "│ {} │", cells.zip(widths).map(padded).collect::<Vec<_>>().join(" ┆ "))
}

/// Returns the width of each column without truncation.
fn natural_widths(grid: &Grid, rows: &[Vec<String>]) -> Vec<usize> {
    let mut widths: Vec<usize> = grid.columns.iter().map(|column| column.width()).collect();
    for row in rows {
        for (width, text) in widths.iter_mut().zip(row) {
            *width = (*width).max(text.width());
        }
    }
    widths
}

/// Fits the column widths into `total`: narrow columns keep their width, and wide ones share the rest.
fn fit(natural: &[usize], total: usize) -> Vec<usize> {
    let mut room = total.saturating_sub(COLUMN_FRAME * natural.len() + 1);
    let mut columns: Vec<usize> = (0..natural.len()).collect();
    columns.sort_by_key(|column| natural.get(*column));
    let mut widths = natural.to_vec();
    for (done, column) in columns.iter().enumerate() {
        let share = (room / (columns.len() - done)).max(MIN_WIDTH);
        if let Some(width) = widths.get_mut(*column) {
            *width = (*width).min(share);
            room = room.saturating_sub(*width);
        }
    }
    widths
}

/// Truncates `text` to `width` terminal columns, ending it with `…`.
fn cut(text: &mut String, width: usize) {
    if text.as_str().width() <= width {
        return;
    }
    let mut used = 1;
    let end = text.char_indices().find(|(_, character)| {
        used += character.width().unwrap_or(0);
        used > width
    });
    if let Some((at, _)) = end {
        text.truncate(at);
    }
    text.push('…');
}

#[cfg(test)]
mod tests {
    use super::{cut, fit};
    use crate::shell::render::cell::Cell;
    use crate::shell::render::view::{Grid, View};
    use crate::shell::render::{Mode, Printer};
    use unicode_width::UnicodeWidthStr;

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
    fn long_values_are_truncated_only_in_terminal() {
        let value = vec![b'x'; 10_000];
        for line in shown(&value, Some(60)).lines() {
            assert!(line.width() <= 60, "{line}");
        }
        assert!(shown(&value, Some(60)).contains('…'));
        assert!(shown(&value, None).contains(&"x".repeat(10_000)));
    }

    #[test]
    fn empty_result_is_table() {
        let mut out = Vec::new();
        let grid = Grid { columns: vec!["key".to_string()], rows: vec![], counted: true };
        Printer::new(Mode::Table, false, Some(80), 0).view(&View::Grid(grid), &mut out).unwrap();
        assert!(String::from_utf8(out).unwrap().ends_with("(0 rows)\n"));
    }

    #[test]
    fn wide_columns_share_remaining_width() {
        assert_eq!(fit(&[5, 100, 5], 60), [5, 40, 5]);
        assert_eq!(fit(&[100, 100], 47), [20, 20]);
        assert_eq!(fit(&[100, 100], 3), [6, 6]);
        assert_eq!(fit(&[], 3), [0; 0]);
    }

    #[test]
    fn wide_characters_count_twice() {
        for (text, width, expected) in
            [("日本語", 6, "日本語"), ("日本語", 5, "日本…"), ("日本語", 4, "日…"), ("abc", 1, "…")]
        {
            let mut text = text.to_string();
            cut(&mut text, width);
            assert_eq!(text, expected);
        }
    }
}
