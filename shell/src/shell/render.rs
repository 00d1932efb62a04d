//! Result rendering: several formats for statements, and redis-cli's format for Redis commands.
//!
//! ```text
//! statement and its reply -> View (a table or a message) -> text in the current mode
//! reply to a Redis command -------------------------------> text
//! ```

mod cell;
mod list;
mod redis;
mod table;
mod view;

pub use redis::{reply_json, reply_of_command};
pub use view::{View, views};

use std::io::{self, Write};

/// The output format for the results of statements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// A table with borders.
    #[default]
    Table,
    /// One line per column, and a heading for each row.
    Vertical,
    /// Comma-separated values, with a header.
    Csv,
    /// One row per line, with `|` between the columns.
    List,
    /// One line per result, as an array of objects.
    Json,
}

impl Mode {
    /// All modes.
    pub const ALL: [Mode; 5] = [Mode::Table, Mode::Vertical, Mode::List, Mode::Csv, Mode::Json];

    /// Returns the name that `.mode` accepts.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Table => "table",
            Mode::Vertical => "vertical",
            Mode::Csv => "csv",
            Mode::List => "list",
            Mode::Json => "json",
        }
    }
}

/// Writes one result.
///
/// # Errors
/// Fails if the write fails.
pub fn write_view(
    view: &View,
    mode: Mode,
    in_terminal: bool,
    width: Option<usize>,
    now_ms: u64,
    out: &mut dyn Write,
) -> io::Result<()> {
    match mode {
        Mode::Table => table::write(view, width, now_ms, out),
        Mode::Vertical => list::write_vertical(view, now_ms, out),
        Mode::Csv => list::write_csv(view, in_terminal, out),
        Mode::List => list::write_list(view, now_ms, out),
        Mode::Json => list::write_json(view, out),
    }
}
