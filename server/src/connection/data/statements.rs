//! `STATEMENT`: the statement language over the Redis protocol.
//!
//! A request with one statement returns its result; one with several returns an array of results. Results
//! have the format of the equivalent Redis commands. With `ROWS`, reads return rows of key, value, revision and expiry.

use super::points;
use super::router::{Router, Turn};
use super::watch::Watches;
use crate::auth::needs::Needs;
use crate::connection::admin;
use crate::connection::admin::audit;
use crate::connection::pipeline::input::ENTRY_OVERHEAD;
use crate::connection::pipeline::operation::Effect;
use crate::connection::session::auth::Auth;
use crate::context::ServerContext;
use crate::observability::info;
use crate::redis::{AdminRequest, Shape};
use crate::resp::ReplyWriter;
use crate::statement::{self, Limits, ShowTopic, Statement, StatementKind};
use bytes::Bytes;
use skink_engine::command::family::keyspace::Property;
use skink_engine::command::{
    Action, Command, KeyspaceCommand, Precondition, RowCommand, RowOperation, StringCommand, Transaction,
};
use skink_engine::key::{Space, TypeInfo, ValueType};
use skink_engine::position::Revision;
use skink_engine::version::ClusterVersion;
use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use thiserror::Error;

/// The first line of `EXPLAIN` for a search.
const SEARCH_PLAN: &str = "search: no index; examines each hash that the conditions on KEY allow, up to any LIMIT";

/// The statements of a request that have not started yet. They start one by one like separate requests, so that unread
/// replies apply backpressure.
#[derive(Default)]
pub(crate) struct PendingStatements {
    commands: VecDeque<(Command, Shape)>,
    /// Approximate bytes of the request; charged until its last statement starts.
    bytes: usize,
}

impl PendingStatements {
    /// Queues the result of [`parse`].
    pub(crate) fn new(
        statements: Vec<Statement>,
        rows: bool,
        auth: &Auth,
        version: ClusterVersion,
    ) -> PendingStatements {
        let bytes = estimate_bytes(&statements);
        let commands = statements.into_iter().filter_map(|statement| {
            let Statement::Command { mut command, .. } = statement else { return None };
            let shape = prepare(&mut command, rows, auth, version);
            Some((command, shape))
        });
        PendingStatements { commands: commands.collect(), bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.commands.is_empty()
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<(Command, Shape)> {
        let next = self.commands.pop_front()?;
        if self.commands.is_empty() {
            *self = PendingStatements::default();
        }
        Some(next)
    }
}

/// Why the statements of a request cannot run. It is displayed as the error reply.
#[derive(Debug, Error)]
pub(crate) enum InvalidStatements {
    /// The parser's error has a caret line for humans, but a RESP error must be a single line.
    #[error("SYNTAX {}", one_line(&.0.to_string()))]
    Syntax(#[from] statement::StatementError),
    #[error("ERR {0}")]
    Combination(&'static str),
}

/// Parses a request's statements and checks that they may run together.
pub(crate) fn parse(
    text: &Bytes,
    database: Space,
    max_value_len: usize,
    watches: &Watches,
) -> Result<Vec<Statement>, InvalidStatements> {
    let mut statements = statement::parse_script(text, Limits { max_value_len, ..Limits::default() })?;
    statements.iter_mut().for_each(|statement| set_database(statement, database));
    let error = if !watches.is_empty() && statements.iter().any(is_writing_transaction) {
        "WATCH applies to EXEC, not to COMMIT; nothing was executed; use IF REVISION, or UNWATCH"
    } else if !watches.is_empty() && statements.iter().any(is_search) {
        "a search by fields is not allowed during a WATCH; send UNWATCH first"
    } else if statements.len() == 1 {
        return Ok(statements);
    } else if !statements.iter().all(|it| matches!(it, Statement::Command { .. } | Statement::Search { .. })) {
        "a multi-statement request may only contain statements on keys"
    } else if statements.iter().any(is_over_ranges) {
        "DELETE WHERE, READ WHERE and COUNT must be sent in a separate request"
    } else if statements.iter().any(|statement| matches!(statement, Statement::Command { is_stale: true, .. })) {
        "READ STALE must be sent in a separate request"
    } else {
        return Ok(statements);
    };
    Err(InvalidStatements::Combination(error))
}

/// Converts the revisions in preconditions from those that clients see to the stored ones. They differ for a key whose
/// slot has moved to this shard.
pub(crate) fn use_stored_revisions(statements: &mut [Statement], server: &ServerContext) {
    for statement in statements {
        let Statement::Command { command: Command { action: Action::Transaction(transaction), .. }, .. } = statement
        else {
            continue;
        };
        for Precondition { key, revision } in &mut transaction.preconditions {
            let Some(shard) = server.replica.engine().store().shard() else { return };
            let offset = shard.visible_revision(&key.name, Revision::from_raw(0)).get();
            *revision = revision.map(|visible| Revision::from_raw(visible.get().saturating_sub(offset)));
        }
    }
}

/// Makes a write of one key a transaction that ends by reading the key's revision, so that no other write comes
/// between.
pub(crate) fn ask_for_revision(statements: &mut [Statement]) -> Result<(), InvalidStatements> {
    let invalid = InvalidStatements::Combination("STATEMENT REVISION takes one statement that writes one key");
    let [Statement::Command { command, .. }] = statements else { return Err(invalid) };
    let mut keys = BTreeSet::new();
    command.footprint(&mut |key, _| keys.extend([(key.space, Bytes::copy_from_slice(key.name))]));
    let is_write = !command.is_read_only() && !command.is_over_ranges();
    let Some((database, key)) = keys.pop_first().filter(|_| is_write && keys.is_empty()) else { return Err(invalid) };
    let inspect = Command::new(database, KeyspaceCommand::Inspect { key, property: Property::Revision });
    let commands = command.parts().iter().cloned().chain([inspect]).collect();
    *command = Transaction { preconditions: command.preconditions().into(), commands, all_or_nothing: true }.into();
    Ok(())
}

/// Returns whether the last command of a transaction was added by [`ask_for_revision`].
fn asks_for_revision(transaction: &Transaction) -> bool {
    matches!(transaction.commands.last().map(|it| &it.action), Some(Action::Keyspace(KeyspaceCommand::Inspect { .. })))
}

/// Returns whether a statement may start behind unanswered commands. A stale read may not: if the router deferred it,
/// it would no longer be stale.
pub(crate) fn can_queue(statement: &Statement) -> bool {
    matches!(statement, Statement::Command { command, is_stale: false, .. } if !command.is_over_ranges())
}

/// Executes the only statement of a request from the client at `address`.
pub(crate) fn execute(mut router: Router<'_>, address: Option<IpAddr>, statement: Statement, rows: bool) {
    let server = &router.context.server;
    audit::statement(&server.history, || router.auth.actor(), &statement);
    let mut administer = |request| admin::execute(request, router.context, router.client, address, router.pipeline);
    match statement {
        Statement::Command { mut command, is_stale, .. } => {
            let shape = prepare(&mut command, rows, router.auth, server.replica.engine().version());
            router.wants_stale |= is_stale;
            router.execute(router.context.plan(command), shape, Turn::Taken(None));
        }
        Statement::Search { search, is_stale } => {
            router.wants_stale |= is_stale;
            router.search(*search, rows);
        }
        Statement::Explain(inner) => {
            let (command, is_stale, mut lines) = match *inner {
                Statement::Command { command, is_stale, .. } => (command, is_stale, Vec::new()),
                Statement::Search { search, is_stale } => (search.range_command(), is_stale, vec![SEARCH_PLAN.into()]),
                _ => return router.pipeline.error("ERR only statements on keys can be explained"),
            };
            router.wants_stale |= is_stale;
            lines.extend(info::explain(server, &command, router.may_read_stale()));
            router.pipeline.reply(|writer| write_strings(writer, &lines));
        }
        Statement::Show(ShowTopic::History { limit }) => {
            router.pipeline.start(audit::show_history(server, limit));
        }
        Statement::Show(ShowTopic::Queues) => router.list_queues(super::queues::table),
        Statement::Show(ShowTopic::RestorePoints) => router.pipeline.start(points::show(server, router.auth)),
        Statement::CreatePoint(name) => points::create(server, router.auth, name, router.pipeline),
        Statement::ErasePoints => points::erase(server, router.pipeline),
        Statement::Show(topic) => {
            let table = info::show(server, topic);
            router.pipeline.reply(|writer| {
                writer.array(table.len());
                table.iter().for_each(|row| write_strings(writer, row));
            });
        }
        Statement::Checkpoint => administer(AdminRequest::Checkpoint),
        Statement::Hold(timeout) => administer(AdminRequest::Hold(timeout)),
        Statement::Release => administer(AdminRequest::Release),
        Statement::Compact => administer(AdminRequest::Compact),
        Statement::Backup { folder } => {
            router.pipeline.start_with_effect(admin::backup(server, address, folder), Effect::Partial);
        }
        Statement::Rollback => router.pipeline.reply(|writer| writer.simple("ROLLBACK")),
        Statement::Begin | Statement::Commit => {
            router.pipeline.error("ERR BEGIN and COMMIT must be sent in the same request");
        }
    }
}

fn write_strings(writer: &mut ReplyWriter<'_>, strings: &[String]) {
    writer.array(strings.len());
    strings.iter().for_each(|string| writer.bulk(string.as_bytes()));
}

/// Estimates the memory of a request. Each key appears in the command and in the reply shape.
pub(crate) fn estimate_bytes(statements: &[Statement]) -> usize {
    let mut bytes = 0;
    for statement in statements {
        let Statement::Command { command, .. } = statement else { continue };
        bytes +=
            command.encoded_len() + (usize::from(command.is_transaction()) + command.parts().len()) * ENTRY_OVERHEAD;
        command.footprint(&mut |_, _| bytes += 2 * size_of::<Bytes>());
    }
    bytes
}

fn is_over_ranges(statement: &Statement) -> bool {
    is_search(statement) || matches!(statement, Statement::Command { command, .. } if command.is_over_ranges())
}

fn is_search(statement: &Statement) -> bool {
    matches!(statement, Statement::Search { .. })
}

fn is_writing_transaction(statement: &Statement) -> bool {
    matches!(statement, Statement::Command { command, kind: StatementKind::Transaction(_), .. } if !command.is_read_only())
}

/// Joins the non-empty lines of `text` into one.
fn one_line(text: &str) -> String {
    text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" | ")
}

/// Rewrites a statement's reads of named keys so that they accept collections too, and returns the shape of its reply.
/// Without `rows`, a plain `READ` of one key stays a read of a string.
///
/// The reply has the elements of a collection only with `rows`, or for a read with `LIMIT` or `DESC`. Even then, it has
/// them only if the user may read that type of collection.
fn prepare(command: &mut Command, rows: bool, auth: &Auth, version: ClusterVersion) -> Shape {
    let keys = match &mut command.action {
        Action::String(StringCommand::Read { key }) if rows => vec![key.clone()],
        Action::String(StringCommand::ReadMany { keys }) => keys.clone(),
        Action::Row(RowCommand { key, operation: RowOperation::Get { .. } | RowOperation::Elements { .. } }) => {
            vec![key.clone()]
        }
        Action::Transaction(it) if !it.preconditions.is_empty() || asks_for_revision(it) => return Shape::Guarded,
        Action::Transaction(transaction) => {
            return Shape::Transaction(
                transaction.commands.iter_mut().map(|part| prepare(part, rows, auth, version)).collect(),
            );
        }
        _ => return if rows { Shape::Rows } else { Shape::Statement },
    };
    // The command may be ordered, and a replica of an older release cannot decode a newer type.
    let may_read = |info: &TypeInfo| {
        version.allow(info.since).is_ok()
            && auth.authorize(|| [Needs::commands(&[info.permission]).and_keys_of(command)]).is_ok()
    };
    let has_elements = rows || matches!(command.action, Action::Row(_));
    let readable = ValueType::COLLECTIONS.into_iter().filter(|kind| has_elements && may_read(kind.info())).collect();
    let shape = if rows { Shape::RowsOf(keys.clone()) } else { Shape::Statement };
    match &mut command.action {
        Action::Row(RowCommand { operation: RowOperation::Elements { types, .. }, .. }) => *types = readable,
        Action::Row(_) => {}
        action => *action = KeyspaceCommand::Read { keys, types: readable }.into(),
    }
    shape
}

fn set_database(statement: &mut Statement, database: Space) {
    match statement {
        Statement::Explain(inner) => set_database(inner, database),
        Statement::Command { command: Command { action: Action::Transaction(transaction), .. }, .. } => {
            transaction.commands.iter_mut().for_each(|command| command.database = database);
            transaction.preconditions.iter_mut().for_each(|it| it.key.space = database);
        }
        Statement::Command { command, .. } => command.database = database,
        Statement::Search { search, .. } => search.database = database,
        _ => {}
    }
}
