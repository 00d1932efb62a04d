//! Records in the history who ran which administrative command, and answers `SHOW HISTORY`.
//!
//! A command is recorded when it starts, whether or not it succeeds. Its arguments are left out unless they are known
//! to hold no password, key or value. A mass deletion is recorded with its outcome instead, which has its revision.

use crate::auth::needs::Needs;
use crate::connection::pipeline::operation::{Operation, OperationResult};
use crate::context::ServerContext;
use crate::context::reconfigure;
use crate::history::{Actor, Event, History, Kind};
use crate::observability::info;
use crate::proxy::Observer;
use crate::redis::{AdminRequest, CommandSpec, ConnectionRequest, PointRequest, SlotRequest};
use crate::resp::Frame;
use crate::statement::{ShowTopic, Statement};
use skink_engine::command::{Action, Command, CommandError, DatabaseCommand, Reply};
use skink_engine::key::Space;
use skink_engine::position::Revision;
use skink_replication::batch::WriteError;
use std::sync::Arc;

/// Records a command if it is administrative.
pub(crate) fn command(
    server: &ServerContext,
    actor: impl FnOnce() -> Actor,
    spec: &CommandSpec,
    request: &ConnectionRequest,
) {
    // `ACL LOG` is a query unless it has this argument.
    if !spec.is_audited() && !matches!(request, ConnectionRequest::Admin(AdminRequest::AclResetLog)) {
        return;
    }
    let arguments = match request {
        ConnectionRequest::Admin(AdminRequest::AclResetLog) => " RESET".into(),
        ConnectionRequest::Admin(AdminRequest::Hold(timeout)) => format!(" {}", timeout.as_secs()),
        ConnectionRequest::Admin(AdminRequest::AddReplica(replica, address)) => format!(" {replica} {address}"),
        ConnectionRequest::Admin(AdminRequest::RemoveReplica(replica)) => format!(" {replica}"),
        ConnectionRequest::Admin(AdminRequest::Slots(SlotRequest::Move(slots, _) | SlotRequest::Assign(slots))) => {
            format!(" {slots}")
        }
        ConnectionRequest::Admin(AdminRequest::ConfigSet(pairs)) => reconfigure::valid_pairs(server, pairs),
        ConnectionRequest::Point(request) if let PointRequest::Create(name) = &**request => format!(" {name}"),
        _ => String::new(),
    };
    let name = spec.name.replace('|', " ").to_ascii_uppercase();
    server.history.record(Event::new(Kind::Command, name + &arguments).by(actor()));
}

/// Records a statement if an equivalent command would be recorded.
pub(crate) fn statement(history: &History, actor: impl FnOnce() -> Actor, statement: &Statement) {
    if !matches!(statement, Statement::Command { .. }) && Needs::of_statement(statement).iter().any(Needs::is_audited) {
        history.record(Event::new(Kind::Command, statement.to_text().unwrap_or_default()).by(actor()));
    }
}

/// If `command` deletes all keys or a range of them, returns the observer that records its outcome.
pub(crate) fn mass_deletion(
    history: &Arc<History>,
    actor: impl FnOnce() -> Actor,
    command: &Command,
) -> Option<Observer> {
    let deletions = command.parts().iter().enumerate().filter_map(|(index, part)| match part.action {
        Action::Database(DatabaseCommand::FlushAll) => Some((Kind::Flush, "FLUSHALL", index, Space::DEFAULT)),
        Action::Database(DatabaseCommand::Flush) => Some((Kind::Flush, "FLUSHDB", index, part.database)),
        Action::Database(DatabaseCommand::DeleteRange(_)) => Some((Kind::Delete, "DELETE WHERE", index, part.database)),
        _ => None,
    });
    // The most destructive one sorts first.
    let (kind, name, index, database) = deletions.min()?;
    let place = place_of(database) + if command.is_transaction() { " in a transaction" } else { "" };
    let (history, actor) = (Arc::clone(history), actor());
    Some(Box::new(move |outcome| {
        let replies = match outcome {
            Ok(Reply::Transaction(replies)) => replies.get(index..).unwrap_or_default(),
            Ok(reply) => std::slice::from_ref(reply),
            Err(_) => &[],
        };
        let count = |reply: &Reply| if let Reply::RangeDeleted { count, .. } = reply { *count } else { 0 };
        let event = match (replies.first(), outcome) {
            (Some(Reply::Written(revision)), _) => {
                Event::new(kind, format_args!("{name}{place}")).at_revision(revision.get())
            }
            (Some(Reply::RangeDeleted { revision, .. }), _) => {
                let keys: u32 = replies.iter().map(count).sum();
                Event::new(kind, format_args!("{name}{place}; keys deleted: {keys}")).at_revision(revision.get())
            }
            (Some(Reply::Failed(CommandError::ReplyLost)), _) | (_, Err(WriteError::Uncertain(_))) => {
                Event::new(kind, format_args!("{name}{place}; the outcome is unknown"))
            }
            _ => Event::new(Kind::Command, format_args!("{name}{place}; not executed")),
        };
        history.record(event.by(actor));
    }))
}

/// Records the start of a `FLUSHDB` in steps, which deletes nothing before `revision`.
pub(crate) fn flush_in_steps(history: &History, actor: Actor, database: Space, revision: Revision) {
    let event = Event::new(Kind::Flush, format_args!("FLUSHDB{} in steps", place_of(database)));
    history.record(event.at_revision(revision.get()).by(actor));
}

fn place_of(database: Space) -> String {
    if database == Space::DEFAULT { String::new() } else { format!(" on database {database}") }
}

/// Answers with the column names and the latest `limit` events, newest first.
pub(crate) fn show_history(server: &Arc<ServerContext>, limit: u32) -> Operation {
    let server = Arc::clone(server);
    Box::pin(async move {
        if !server.history.loaded().await {
            return OperationResult::Frame(Frame::error("ERR the history is still being loaded; the disk may be slow"));
        }
        let rows = info::show(&server, ShowTopic::History { limit }).into_iter();
        let frame = |row: Vec<String>| Frame::Array(row.into_iter().map(Frame::bulk).collect());
        OperationResult::Frame(Frame::Array(rows.map(frame).collect()))
    })
}
