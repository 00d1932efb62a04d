//! Result rendering: a table, a list or JSON for statements, and redis-cli's format for Redis commands.
//!
//! ```text
//! statement and its reply -> View (a table or a message) -> text in one of three modes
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
    /// One row per line, with `|` between the columns.
    List,
    /// One line per result, as an array of objects.
    Json,
}

impl Mode {
    /// All modes.
    pub const ALL: [Mode; 3] = [Mode::Table, Mode::List, Mode::Json];

    /// Returns the name that `.mode` accepts.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Table => "table",
            Mode::List => "list",
            Mode::Json => "json",
        }
    }
}

/// Writes one result.
///
/// # Errors
/// Fails if the write fails.
pub fn write_view(view: &View, mode: Mode, width: Option<usize>, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
    match mode {
        Mode::Table => table::write(view, width, now_ms, out),
        Mode::List => list::write_list(view, now_ms, out),
        Mode::Json => list::write_json(view, out),
    }
}
