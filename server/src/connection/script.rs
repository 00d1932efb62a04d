//! `STATEMENT`: the statement language over the Redis protocol.
//!
//! A request with one statement returns its result; one with several, a *script*, returns an array of results. Results
//! have the format of the equivalent Redis commands. With `ROWS`, reads return rows of key, value, revision and expiry.

use super::input::ENTRY_OVERHEAD;
use super::watch::Watches;
use crate::redis::Shape;
use crate::statement::{self, Limits, Statement, StatementKind};
use bytes::Bytes;
use skink_engine::command::Command;
use std::collections::VecDeque;

/// The statements of a script that have not started yet. They start one by one like separate requests, so that unread
/// replies apply backpressure.
#[derive(Default)]
pub(super) struct Script {
    commands: VecDeque<(Command, Shape)>,
    /// Approximate bytes of the script; charged until its last statement starts.
    bytes: usize,
}

impl Script {
    /// Creates a script from the result of [`parse`].
    pub(super) fn new(statements: Vec<Statement>, rows: bool) -> Script {
        let bytes = estimate_bytes(&statements);
        let commands = statements.into_iter().filter_map(|statement| {
            let Statement::Command { command, kind, .. } = statement else { return None };
            let shape = shape_of(&kind, &command, rows);
            Some((command, shape))
        });
        Script { commands: commands.collect(), bytes }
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
            *self = Script::default();
        }
        Some(next)
    }
}

/// Parses a request's statements and checks that they may run together. The error is the reply.
pub(super) fn parse(text: &Bytes, max_value_len: usize, watches: &Watches) -> Result<Vec<Statement>, String> {
    let statements = statement::parse_script(text, Limits { max_value_len, ..Limits::default() })
        // The error has a caret line for humans, but a RESP error must be a single line.
        .map_err(|error| format!("SYNTAX {}", one_line(&error.to_string())))?;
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

/// Estimates the memory of a script. Each key appears in the command and in the reply shape.
pub(super) fn estimate_bytes(statements: &[Statement]) -> usize {
    let mut bytes = 0;
    for statement in statements {
        let Statement::Command { command, .. } = statement else { continue };
        let commands = if let Command::Transaction(transaction) = command { transaction.commands.len() } else { 0 };
        bytes += command.size() + (1 + commands) * ENTRY_OVERHEAD;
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
pub(super) fn shape_of(kind: &StatementKind, command: &Command, rows: bool) -> Shape {
    match (kind, command) {
        (StatementKind::Read, Command::Read { key }) if rows => Shape::RowsOf(vec![key.clone()]),
        (StatementKind::ReadMany, Command::ReadMany { keys }) if rows => Shape::RowsOf(keys.clone()),
        (StatementKind::Read, _) => Shape::Value,
        (StatementKind::ReadMany, _) => Shape::Values,
        (StatementKind::ReadWhere, command) => {
            let limit = if let Command::ReadRange(query) = command { query.limit } else { u32::MAX };
            if rows { Shape::Rows(limit) } else { Shape::Entries(limit) }
        }
        (StatementKind::Create | StatementKind::Update | StatementKind::Upsert, _) => Shape::Status,
        (StatementKind::Count | StatementKind::Delete | StatementKind::Increment, _) => Shape::Integer,
        (StatementKind::Transaction(kinds), Command::Transaction(transaction)) => Shape::Transaction(
            kinds.iter().zip(&transaction.commands).map(|(kind, command)| shape_of(kind, command, rows)).collect(),
        ),
        (StatementKind::Transaction(_), _) => Shape::Transaction(Vec::new()),
    }
}
