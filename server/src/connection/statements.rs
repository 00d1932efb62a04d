//! `STATEMENT`: the statement language over the Redis protocol.
//!
//! A request with one statement returns its result; one with several returns an array of results. Results have the
//! format of the equivalent Redis commands. With `ROWS`, reads return rows of key, value, revision and expiry.

use super::Connection;
use super::memory::NO_ROOM;
use super::session::ENTRY_LEN;
use crate::information;
use crate::redis::{ConnectionRequest, Request, Shape};
use crate::statement::{self, Limits, ShowTopic, Statement, StatementKind};
use bytes::Bytes;
use skink_engine::command::Command;

impl Connection {
    pub(super) fn begin_statement(&mut self, text: Bytes, rows: bool) {
        let limits = Limits {
            max_value_len: self.context.server.replica.engine().format().shape.max_value_len as usize,
            ..Limits::default()
        };
        let mut statements = match statement::parse_script(&text, limits) {
            Ok(statements) => statements,
            // The error has a caret line for humans, but a RESP error must be a single line.
            Err(error) => return self.reply(|writer| writer.error(format!("SYNTAX {}", one_line(&error.to_string())))),
        };
        if self.session.watches() && statements.iter().any(is_writing_transaction) {
            return self.reply(|writer| {
                writer.error(
                    "ERR WATCH applies to EXEC, not to COMMIT; nothing was executed; use IF REVISION, or UNWATCH",
                );
            });
        }
        if statements.len() != 1 {
            let all_on_keys = statements.iter().all(|statement| matches!(statement, Statement::Command { .. }));
            if !all_on_keys {
                return self.reply(|writer| {
                    writer.error("ERR a multi-statement request may only contain statements on keys");
                });
            }
            let ranges = |statement: &Statement| matches!(statement, Statement::Command { command, .. } if command.is_over_ranges());
            if statements.iter().any(ranges) {
                return self.reply(|writer| {
                    writer.error("ERR READ WHERE and COUNT must be sent in a separate request");
                });
            }
            let stale = |statement: &Statement| matches!(statement, Statement::Command { is_stale: true, .. });
            if statements.iter().any(stale) {
                return self.reply(|writer| writer.error("ERR READ STALE must be sent in a separate request"));
            }
            let count = statements.len();
            self.script_bytes = statements.iter().map(bytes_of).sum();
            if !self.count_held() {
                self.script_bytes = 0;
                return self.reply(|writer| writer.error(NO_ROOM));
            }
            self.reply(|writer| writer.array(count));
            // Start them one by one like separate requests, so that unread replies apply backpressure.
            self.script = statements
                .into_iter()
                .filter_map(|statement| match statement {
                    Statement::Command { command, kind, .. } => {
                        let shape = shape_of(&kind, &command, rows);
                        Some((command, shape))
                    }
                    _ => None,
                })
                .collect();
            return;
        }
        if let Some(statement) = statements.pop() {
            // Statements other than key commands reply immediately, so they must wait for pending requests.
            self.begin_one_held(statement, text, rows);
        }
    }

    fn begin_one_held(&mut self, statement: Statement, text: Bytes, rows: bool) {
        let request = || Request::Connection(ConnectionRequest::Statement { text, rows });
        let can_begin = match &statement {
            Statement::Command { command, is_stale, .. } => {
                !*is_stale && !command.is_over_ranges() || self.is_drained(request)
            }
            // SHOW must work while the replica is unavailable, which is when it matters most.
            Statement::Show(_) if self.waiting.is_empty() => true,
            _ => self.is_drained(request),
        };
        if !can_begin {
            return;
        }
        self.begin_one(statement, rows);
    }

    fn begin_one(&mut self, statement: Statement, rows: bool) {
        match statement {
            Statement::Command { command, kind, is_stale } => {
                let shape = shape_of(&kind, &command, rows);
                self.session.is_statement_stale = is_stale;
                self.begin_command(command, shape);
                self.session.is_statement_stale = false;
            }
            Statement::Checkpoint => self.begin(Request::Connection(ConnectionRequest::Checkpoint)),
            Statement::Hold(timeout) => self.begin(Request::Connection(ConnectionRequest::Hold(timeout))),
            Statement::Release => self.begin(Request::Connection(ConnectionRequest::Release)),
            Statement::Explain(inner) => self.explain(&inner),
            Statement::Show(topic) => self.show(topic),
            Statement::Backup { folder } => self.begin_backup(folder),
            Statement::Rollback => self.reply(|writer| writer.simple("ROLLBACK")),
            Statement::Begin | Statement::Commit => {
                self.reply(|writer| writer.error("ERR BEGIN and COMMIT must be sent in the same request"));
            }
        }
    }

    fn explain(&mut self, statement: &Statement) {
        let Statement::Command { command, is_stale, .. } = statement else {
            return self.reply(|writer| writer.error("ERR only statements on keys can be explained"));
        };
        let reads_stale = *is_stale && !self.session.watches() || self.session.reads_stale();
        let lines = information::explain(&self.context.server, command, reads_stale);
        self.reply(|writer| {
            writer.array(lines.len());
            lines.iter().for_each(|line| writer.bulk(line.as_bytes()));
        });
    }

    fn show(&mut self, topic: ShowTopic) {
        let table = information::show(&self.context.server, topic);
        self.reply(|writer| {
            writer.array(table.len());
            for row in &table {
                writer.array(row.len());
                row.iter().for_each(|cell| writer.bulk(cell.as_bytes()));
            }
        });
    }

    fn begin_backup(&mut self, folder: std::path::PathBuf) {
        self.operation = Some(super::backup::backup(&self.context.server, self.socket.client, folder));
    }
}

/// Estimates the memory of a pending statement. Each key appears in the command and in the reply shape.
fn bytes_of(statement: &Statement) -> usize {
    let Statement::Command { command, .. } = statement else { return 0 };
    let commands = if let Command::Transaction(transaction) = command { transaction.commands.len() } else { 0 };
    let mut bytes = command.size() + (1 + commands) * ENTRY_LEN;
    command.footprint(&mut |_, _| bytes += 2 * size_of::<Bytes>());
    bytes
}

fn is_writing_transaction(statement: &Statement) -> bool {
    matches!(statement, Statement::Command { command, kind: StatementKind::Transaction(_), .. } if !command.is_read_only())
}

/// Joins the non-empty lines of `text` into one.
fn one_line(text: &str) -> String {
    text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" | ")
}

fn shape_of(kind: &StatementKind, command: &Command, rows: bool) -> Shape {
    match (kind, command) {
        (StatementKind::Read, Command::Read { key }) if rows => Shape::RowsOf(vec![key.clone()]),
        (StatementKind::ReadMany, Command::ReadMany { keys }) if rows => Shape::RowsOf(keys.clone()),
        (StatementKind::Read, _) => Shape::Value,
        (StatementKind::ReadMany, _) => Shape::Values,
        (StatementKind::ReadWhere, command) => {
            let asked = if let Command::ReadRange(query) = command { query.limit } else { u32::MAX };
            if rows { Shape::Rows(asked) } else { Shape::Entries(asked) }
        }
        (StatementKind::Create | StatementKind::Update | StatementKind::Upsert, _) => Shape::Status,
        (StatementKind::Count | StatementKind::Delete | StatementKind::Increment, _) => Shape::Integer,
        (StatementKind::Transaction(kinds), Command::Transaction(transaction)) => Shape::Transaction(
            kinds.iter().zip(&transaction.commands).map(|(kind, command)| shape_of(kind, command, rows)).collect(),
        ),
        (StatementKind::Transaction(_), _) => Shape::Transaction(Vec::new()),
    }
}
