//! Runs the statements that concern all keys on every shard. A server answers them only for its own.
//!
//! These statements have connections of their own, so they neither see nor end a `WATCH`.

mod delete;
mod read;
pub mod reports;
pub mod task;

use super::ShellError;
use super::connection::Connection;
use super::render::{Printer, View, views};
use crate::client::Reply;
use crate::client::all_shards::{self, ShardError};
use skink_commands::command::{Action, Command, DatabaseCommand, RangeQuery};
use skink_commands::key::slot::SlotSet;
use skink_protocol::statement::{SearchOutput, ShowTopic, Statement};
use std::io::Write;

const RANGE_IN_TRANSACTION: &str = "CROSSSLOT a transaction runs on one shard, so it cannot have a statement on a \
    range; nothing was run\nhint: run COUNT, READ WHERE and DELETE WHERE outside BEGIN, where they cover all shards";
const BACKUP_OF_ONE_SHARD: &str = "ERR BACKUP TO would leave out the other shards, so it was not run\nhint: `skink \
    backup` takes all shards; for this shard alone, send STATEMENT \"BACKUP TO 'name'\"";

/// How a statement covers all shards.
enum Plan<'a> {
    /// Adds up the numbers that this text returns.
    Count(&'a [u8]),
    /// Merges rows in the order of their keys.
    Read(&'a RangeQuery),
    /// Merges rows in the order of their sizes.
    Rank(&'a RangeQuery),
    Delete(&'a RangeQuery),
    /// Joins the tables of the shards.
    Show(ShowTopic),
    /// Runs on each shard.
    Each,
    /// It cannot, so it fails with this error unless the shell's shard has all slots.
    Impossible(&'static str),
}

impl<'a> Plan<'a> {
    fn of(statement: &'a Statement, text: &'a [u8]) -> Option<Plan<'a>> {
        let is_on_range = |part: &Command| matches!(part.action, Action::Database(_));
        Some(match statement {
            Statement::Search { search, .. } if search.output == SearchOutput::Count => Plan::Count(text),
            Statement::Search { search, .. } => Plan::Read(&search.keys),
            Statement::Command { command, .. } => match &command.action {
                // A server's own total includes its copy of the keys that are moving in, or have moved away.
                Action::Database(DatabaseCommand::Count) => Plan::Count(b"COUNT WHERE KEY >= ''"),
                Action::Database(DatabaseCommand::CountRange(_)) => Plan::Count(text),
                Action::Database(DatabaseCommand::ReadRange(query)) => Plan::Read(query),
                Action::Database(DatabaseCommand::RankBySize(query)) => Plan::Rank(query),
                Action::Database(DatabaseCommand::DeleteRange(query)) => Plan::Delete(query),
                _ if command.parts().iter().any(is_on_range) => Plan::Impossible(RANGE_IN_TRANSACTION),
                _ => return None,
            },
            Statement::Show(topic @ (ShowTopic::Replicas | ShowTopic::Alarms | ShowTopic::RestorePoints)) => {
                Plan::Show(*topic)
            }
            Statement::CreatePoint(_) | Statement::ErasePoints => Plan::Each,
            Statement::Backup { .. } => Plan::Impossible(BACKUP_OF_ONE_SHARD),
            _ => return None,
        })
    }
}

/// Runs `statement`, which was parsed from `text`, on all shards. A long result is printed as it arrives; the returned
/// views are the rest. Returns `None` if the shell's own connection can answer.
///
/// # Errors
/// Fails if the shell's own connection or the output does, if a long result ends early, or after Ctrl-C.
pub fn run(
    connection: &mut Connection,
    statement: &Statement,
    text: &[u8],
    printer: Printer,
    out: &mut dyn Write,
) -> Result<Option<Vec<View>>, ShellError> {
    let Some(plan) = Plan::of(statement, text) else { return Ok(None) };
    if connection.database_refusal().is_some() || !connection.is_sharded()? {
        return Ok(None);
    }
    let result = match plan {
        Plan::Count(text) => read::count(connection, text)?,
        Plan::Rank(query) => read::rank(connection, text, query)?,
        Plan::Read(query) => match read::in_one_reply(connection, text, query)? {
            Err(error) if read::needs_cursors(&error) => match read::open_cursors(connection, text)? {
                Ok(cursors) => {
                    read::stream(connection, cursors, (statement, query), printer, out)?;
                    return Ok(Some(Vec::new()));
                }
                Err(error) => Err(error),
            },
            result => result,
        },
        Plan::Delete(query) => Ok(delete::run(connection, query)?),
        Plan::Show(topic) => return reports::show(connection, topic),
        Plan::Each => return reports::run_on_each(connection, text),
        Plan::Impossible(error) => match own_slots(connection)? {
            Ok(slots) if slots == SlotSet::all() => return Ok(None),
            Ok(_) => Ok(Reply::Error(error.into())),
            Err(error) => Err(error),
        },
    };
    Ok(Some(match result.unwrap_or_else(|error| Reply::Error(error.to_reply())) {
        Reply::Error(error) => vec![View::Error(error)],
        reply => views(std::slice::from_ref(statement), &reply),
    }))
}

fn own_slots(connection: &Connection) -> Result<Result<SlotSet, ShardError>, ShellError> {
    task::run(connection, |task| {
        let answer = all_shards::ask_one(&task.connector, Some(&task.address), &mut |link| Ok((link.slots()?, ())))?;
        Ok(answer.slots)
    })
}
