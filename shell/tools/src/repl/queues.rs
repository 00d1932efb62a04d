//! `SHOW QUEUES`, and the table `queues`: asks one server of each shard, and merges their rows.

use super::ShellError;
use super::connection::{Connection, Resend};
use super::render::{Cell, Grid, View};
use super::shards::task;
use crate::client::Reply;
use crate::client::show::{self, QueueRow, ShowError};
use skink_protocol::statement::ShowTopic;

const COLUMNS: [&str; 9] =
    ["db", "library", "queue", "waiting", "delayed", "active", "failed", "oldest_seconds", "protected"];
const REQUEST: [&[u8]; 2] = [b"STATEMENT", b"SHOW QUEUES"];

/// The rows of each shard, with its name if it is one.
#[derive(Debug, Default)]
pub struct Listing(Vec<(Option<String>, Vec<QueueRow>)>);

/// Asks for the queues. The inner result is an error reply unless all shards answer.
///
/// # Errors
/// Fails if the shell's own connection does, or after Ctrl-C.
pub fn list(connection: &mut Connection) -> Result<Result<Listing, String>, ShellError> {
    let replies = match connection.is_sharded()? {
        false => vec![(None, connection.request(&REQUEST, Resend::Harmless)?)],
        true => match task::run(connection, |task| task.ask_all(|link| link.request(&REQUEST)))? {
            Ok(answers) => {
                let own = || connection.shard().map(String::from);
                answers.into_iter().map(|answer| (answer.name.or_else(own), answer.value)).collect()
            }
            Err(error) => return Ok(Err(error.to_reply())),
        },
    };
    let decode = |(shard, reply)| match reply {
        Reply::Error(error) => Err(error),
        reply => show::rows(&reply)
            .map(|rows| (shard, rows))
            .map_err(|reason| format!("ERR {}", ShowError::Garbled(ShowTopic::Queues, reason))),
    };
    Ok(replies.into_iter().map(decode).collect::<Result<_, _>>().map(Listing))
}

/// Runs `SHOW QUEUES`.
///
/// # Errors
/// Fails like [`list`].
pub fn run(connection: &mut Connection) -> Result<Vec<View>, ShellError> {
    Ok(match list(connection)? {
        Ok(listing) => [View::Grid(listing.grid())].into_iter().chain(listing.warnings().map(View::Warning)).collect(),
        Err(error) => vec![View::Error(error)],
    })
}

impl Listing {
    fn rows(&self) -> impl Iterator<Item = (&Option<String>, &QueueRow)> {
        self.0.iter().flat_map(|(shard, rows)| rows.iter().map(move |row| (shard, row)))
    }

    /// Returns the rows that describe queues.
    pub fn queues(&self) -> impl Iterator<Item = &QueueRow> {
        self.rows().map(|(_, row)| row).filter(|row| row.warning.is_none())
    }

    /// Returns the reasons why queues may be missing.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.rows().filter_map(|(shard, row)| {
            Some(shard.as_ref().map(|name| format!("shard {name}: ")).unwrap_or_default() + row.warning.as_ref()?)
        })
    }

    /// Returns the table.
    pub fn grid(&self) -> Grid {
        let number = |figure: Option<u64>| figure.and_then(|it| it.try_into().ok()).map_or(Cell::Null, Cell::Integer);
        let cells = |(shard, row): (&Option<String>, &QueueRow)| {
            let names = [number(Some(row.db)), Cell::Text(row.library.clone()), Cell::Text(row.queue.clone())];
            let figures = [row.waiting, row.delayed, row.active, row.failed, row.oldest_seconds].map(number);
            let protected = row.protected.clone().map_or(Cell::Null, Cell::Text);
            shard.clone().map(Cell::Text).into_iter().chain(names).chain(figures).chain([protected]).collect()
        };
        let shard = self.0.iter().any(|(shard, _)| shard.is_some()).then_some("shard");
        let rows = self.rows().filter(|(_, row)| row.warning.is_none()).map(cells).collect();
        Grid { columns: shard.into_iter().chain(COLUMNS).map(String::from).collect(), rows, counted: true }
    }
}
