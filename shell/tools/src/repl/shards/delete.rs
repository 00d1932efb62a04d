//! `DELETE WHERE` on all shards. No transaction spans them, so whatever could refuse it is checked everywhere first.
//!
//! ```text
//! find the keys within the LIMIT -> check every shard -> delete on each in turn
//!               ^------------ slots have moved meanwhile ------------'
//! ```
//!
//! Keys that move from a shard that comes later to one that came earlier escape both. Another round deletes them.

use super::task::{self, Task};
use crate::client::all_shards::{Answer, Link, RETRY_PAUSE, RETRY_TIMEOUT, ShardError};
use crate::client::{ErrorCode, Reply};
use crate::repl::ShellError;
use crate::repl::connection::Connection;
use crate::repl::sql::QueryError;
use crate::repl::sql::key_scan::{KeyScan, Selection};
use crate::repl::sql::snapshot::Snapshot;
use crate::terminal::numbers::thousands;
use crate::terminal::progress;
use skink_commands::command::family::database::MAX_EXAMINED_KEYS;
use skink_commands::command::{DatabaseCommand, MAX_RANGE_LIMIT, Order, Range, RangeQuery};
use skink_commands::key::slot::Slot;
use skink_protocol::statement::{Statement, StatementKind};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

/// The limit of a statement without `LIMIT`.
const ALL: u32 = u32::MAX;

/// Returns the number of deleted keys, or an error reply that says what has been deleted.
///
/// # Errors
/// Fails after Ctrl-C, unless a shard may have deleted keys.
pub fn run(connection: &Connection, query: &RangeQuery) -> Result<Reply, ShellError> {
    let (mut deletion, mut deadline) = (Deletion::default(), None);
    let error = loop {
        let limit = if query.limit == ALL { ALL } else { query.limit.saturating_sub(deletion.total() as u32) };
        let rest = RangeQuery { limit, ..query.clone() };
        let result = match task::run(connection, move |task| check_all(task, rest)) {
            Ok(Ok(shards)) => shards.into_iter().try_for_each(|shard| deletion.delete_on(connection, shard)),
            Ok(Err(error)) => break error,
            Err(error) if deletion.total() == 0 => return Err(error),
            Err(_) => Err(ShardError::Cancelled),
        };
        let Err(error) = result else { return Ok(Reply::Integer(deletion.total() as i64)) };
        if !error.may_pass() || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT) {
            break error;
        }
        std::thread::sleep(RETRY_PAUSE);
    };
    Ok(Reply::Error(deletion.describe(&error)))
}

/// What the shards have done so far.
#[derive(Default)]
struct Deletion {
    /// The number of keys that each shard has deleted.
    deleted: BTreeMap<String, u64>,
    /// The shard whose outcome is unknown.
    uncertain: Option<String>,
}

impl Deletion {
    fn total(&self) -> u64 {
        self.deleted.values().sum()
    }

    /// Sends a shard its part, and checks that it still has the slots that it had at the check.
    fn delete_on(&mut self, connection: &Connection, shard: Answer<RangeQuery>) -> Result<(), ShardError> {
        let Answer { name, mut link, value: query, .. } = shard;
        let place = name.clone().unwrap_or_else(|| link.client.address().into());
        let work = move |task: &Task| {
            task.watch(&link)?;
            let count = match query.limit {
                0 => 0,
                _ => number(&mut link, &text(DatabaseCommand::DeleteRange(query), StatementKind::Delete)?)?,
            };
            Ok((count, link.check_unmoved()))
        };
        let result = match task::run(connection, work).unwrap_or(Err(ShardError::Cancelled)) {
            Ok((count, unmoved)) => {
                *self.deleted.entry(place).or_default() += count;
                unmoved
            }
            Err(error) => {
                let is_uncertain = error.reply().is_none_or(|text| ErrorCode::of(text) == ErrorCode::Uncertain);
                self.uncertain = is_uncertain.then_some(place);
                Err(error)
            }
        };
        result.map_err(|error| error.at(name.as_deref()))
    }

    fn describe(&self, error: &ShardError) -> String {
        if self.total() == 0 && self.uncertain.is_none() {
            return format!("{}\nnothing was deleted on any shard", error.to_reply());
        }
        let done = self.deleted.iter().map(|(name, count)| format!("shard {name} deleted {}", progress::keys(*count)));
        let unknown = self.uncertain.iter().map(|name| format!("shard {name} may or may not have deleted its keys"));
        format!(
            "ERR the deletion is incomplete: {}; any other shard deleted nothing\nbecause: {error}\nhint: once all \
             shards serve, run the statement again for the remaining keys",
            Vec::from_iter(done.chain(unknown)).join("; ")
        )
    }
}

/// Checks that every shard would accept the statement, and returns the part of each. With a `LIMIT`, the range ends at
/// the last key within that limit, and each shard gets its number of those keys as its own limit.
fn check_all(task: &Task, mut query: RangeQuery) -> Result<Vec<Answer<RangeQuery>>, ShardError> {
    let keys = (query.limit != ALL).then(|| first_keys(task, &query)).transpose().map_err(|error| match error {
        QueryError::Cancelled => ShardError::Cancelled,
        QueryError::Client(error) => ShardError::Client(error),
        QueryError::Refused(text) => ShardError::Refused(text),
        error => ShardError::Refused(error.to_string()),
    })?;
    if let Some(last) = keys.as_ref().and_then(|keys| keys.last()) {
        let bound = Bound::Included(last.clone().into());
        query.range = query.range.intersect(match query.order {
            Order::Ascending => Range { start: Bound::Unbounded, end: bound },
            Order::Descending => Range { start: bound, end: Bound::Unbounded },
        });
    }
    let mut shards = task.ask_all(|link| check(link, &query).map(|()| query.clone()))?;
    if let Some(keys) = keys {
        for shard in &mut shards {
            shard.value.limit = keys.iter().filter(|key| shard.slots.contains(Slot::of(key))).count() as u32;
        }
    }
    Ok(shards)
}

/// Returns the keys of all shards that are within the query's limit.
fn first_keys(task: &Task, query: &RangeQuery) -> Result<Vec<Vec<u8>>, QueryError> {
    let mut snapshot = Snapshot::pin(&task.connector, &task.address, Arc::clone(&task.progress))?;
    let (mut scan, mut keys) = (KeyScan::new(&snapshot, &Selection::Range(query.clone())), Vec::new());
    while keys.len() < query.limit as usize
        && let Some(row) = scan.next(&mut snapshot)?
    {
        keys.push(row.key);
    }
    Ok(keys)
}

/// Checks that a shard has a quorum, permits the statement, and can run it within its limits.
fn check(link: &mut Link, query: &RangeQuery) -> Result<(), ShardError> {
    // `EXPLAIN` needs the permissions of its statement.
    let statement = text(DatabaseCommand::DeleteRange(query.clone()), StatementKind::Delete)?;
    link.request(&[b"STATEMENT", format!("EXPLAIN {statement}").as_bytes()])?;
    if query.limit == 0 {
        return Ok(());
    }
    let mut count = |query| number(link, &text(DatabaseCommand::CountRange(query), StatementKind::Count)?);
    if count(query.clone())? > MAX_RANGE_LIMIT.into() && query.limit == ALL {
        return Err(ShardError::Refused(format!(
            "ERR more than {} keys of one shard match; add LIMIT {MAX_RANGE_LIMIT}, and repeat the statement until it \
             returns 0",
            thousands(MAX_RANGE_LIMIT.into())
        )));
    }
    // A pattern also examines the keys that do not match it, so count all keys in its range.
    let from_start = Range { start: Bound::Included("".into()), end: Bound::Unbounded };
    match query.pattern.as_ref().map(|_| count(RangeQuery::new(query.narrowed().intersect(from_start), ALL))) {
        Some(Ok(examined)) if examined > MAX_EXAMINED_KEYS as u64 => Err(ShardError::Refused(format!(
            "ERR more than {} keys of one shard would be examined; narrow the range with AND KEY BETWEEN",
            thousands(MAX_EXAMINED_KEYS as u64)
        ))),
        // A user may have access to the keys that match, but not to those between them.
        Some(Err(error)) if error.reply().map(ErrorCode::of) != Some(ErrorCode::NoPerm) => Err(error),
        _ => Ok(()),
    }
}

fn text(command: DatabaseCommand, kind: StatementKind) -> Result<String, ShardError> {
    Statement::Command { command: command.into(), kind, is_stale: false }.to_text().ok_or(ShardError::Unexpected)
}

fn number(link: &mut Link, statement: &str) -> Result<u64, ShardError> {
    match link.request(&[b"STATEMENT", statement.as_bytes()])? {
        Reply::Integer(number @ 0..) => Ok(number.unsigned_abs()),
        _ => Err(ShardError::Unexpected),
    }
}
