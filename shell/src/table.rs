//! Renders a bordered table of strings.

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Cell, CellAlignment, ContentArrangement, Table};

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

    fn alignment(self) -> CellAlignment {
        match self {
            Column::Left(_) => CellAlignment::Left,
            Column::Right(_) => CellAlignment::Right,
        }
    }
}

/// Renders the table, with a trailing newline.
pub fn table<const N: usize>(columns: [Column; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.map(Column::name));
    for row in rows {
        let cells = row.into_iter().zip(columns);
        table.add_row(cells.map(|(text, column)| Cell::new(text).set_alignment(column.alignment())));
    }
    format!("{table}\n")
}
