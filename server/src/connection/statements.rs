//! `STATEMENT`: the statement language over the Redis protocol.
//!
//! A request with one statement returns its result; one with several returns an array of results. Results
//! have the format of the equivalent Redis commands. With `ROWS`, reads return rows of key, value, revision and expiry.

use super::input::ENTRY_OVERHEAD;
use super::watch::Watches;
use crate::redis::Shape;
use crate::statement::{self, Limits, Statement, StatementKind};
use bytes::Bytes;
use skink_engine::command::{Action, Command, StringCommand};
use skink_engine::key::Space;
use std::collections::VecDeque;

/// The statements of a request that have not started yet. They start one by one like separate requests, so that unread
/// replies apply backpressure.
#[derive(Default)]
pub(super) struct PendingStatements {
    commands: VecDeque<(Command, Shape)>,
    /// Approximate bytes of the request; charged until its last statement starts.
    bytes: usize,
}

impl PendingStatements {
    /// Queues the result of [`parse`].
    pub(super) fn new(statements: Vec<Statement>, rows: bool) -> PendingStatements {
        let bytes = estimate_bytes(&statements);
        let commands = statements.into_iter().filter_map(|statement| {
            let Statement::Command { command, .. } = statement else { return None };
            let shape = shape_of(&command, rows);
            Some((command, shape))
        });
        PendingStatements { commands: commands.collect(), bytes }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_finished(&self) -> bool {
        self.commands.is_empty()
    }

    pub(super) fn pop(&mut self) -> Option<(Command, Shape)> {
        let next = self.commands.pop_front()?;
        if self.commands.is_empty() {
            *self = PendingStatements::default();
        }
        Some(next)
    }
}

/// Parses a request's statements and checks that they may run together. The error is the reply.
pub(super) fn parse(
    text: &Bytes,
    database: Space,
    max_value_len: usize,
    watches: &Watches,
) -> Result<Vec<Statement>, String> {
    let mut statements = statement::parse_script(text, Limits { max_value_len, ..Limits::default() })
        // The error has a caret line for humans, but a RESP error must be a single line.
        .map_err(|error| format!("SYNTAX {}", one_line(&error.to_string())))?;
    statements.iter_mut().for_each(|statement| set_database(statement, database));
    let error = if !watches.is_empty() && statements.iter().any(is_writing_transaction) {
        "ERR WATCH applies to EXEC, not to COMMIT; nothing was executed; use IF REVISION, or UNWATCH"
    } else if statements.len() == 1 {
        return Ok(statements);
    } else if !statements.iter().all(|it| matches!(it, Statement::Command { .. })) {
        "ERR a multi-statement request may only contain statements on keys"
    } else if statements.iter().any(|it| matches!(it, Statement::Command { command, .. } if command.is_over_ranges())) {
        "ERR DELETE WHERE, READ WHERE and COUNT must be sent in a separate request"
    } else if statements.iter().any(|it| matches!(it, Statement::Command { is_stale: true, .. })) {
        "ERR READ STALE must be sent in a separate request"
    } else {
        return Ok(statements);
    };
    Err(error.into())
}

/// Estimates the memory of a request. Each key appears in the command and in the reply shape.
pub(super) fn estimate_bytes(statements: &[Statement]) -> usize {
    let mut bytes = 0;
    for statement in statements {
        let Statement::Command { command, .. } = statement else { continue };
        bytes += command.size() + (usize::from(command.is_transaction()) + command.parts().len()) * ENTRY_OVERHEAD;
        command.footprint(&mut |_, _| bytes += 2 * size_of::<Bytes>());
    }
    bytes
}

fn is_writing_transaction(statement: &Statement) -> bool {
    matches!(statement, Statement::Command { command, kind: StatementKind::Transaction(_), .. } if !command.is_read_only())
}

/// Joins the non-empty lines of `text` into one.
fn one_line(text: &str) -> String {
    text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" | ")
}

/// Returns the reply shape of a statement.
pub(super) fn shape_of(command: &Command, rows: bool) -> Shape {
    match &command.action {
        _ if !rows => Shape::Plain,
        Action::String(StringCommand::Read { key }) => Shape::RowsOf(vec![key.clone()]),
        Action::String(StringCommand::ReadMany { keys }) => Shape::RowsOf(keys.clone()),
        Action::Transaction(_) => Shape::Transaction(command.parts().iter().map(|it| shape_of(it, rows)).collect()),
        _ => Shape::Rows,
    }
}

fn set_database(statement: &mut Statement, database: Space) {
    match statement {
        Statement::Explain(inner) => set_database(inner, database),
        Statement::Command { command: Command { action: Action::Transaction(transaction), .. }, .. } => {
            transaction.commands.iter_mut().for_each(|command| command.database = database);
        }
        Statement::Command { command, .. } => command.database = database,
        _ => {}
    }
}
