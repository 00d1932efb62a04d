//! `SHOW QUEUES`: asks one server of each shard, and merges their rows into one table.

use super::ShellError;
use super::connection::{Connection, Resend};
use super::render::{Cell, Grid, View};
use super::scope::Scope;
use crate::client::deployment::{self, ShardLink};
use crate::client::info::Info;
use crate::client::show::{self, QueueRow, ShowError};
use crate::client::{Client, Connector, Reply, Timeouts};
use crate::terminal::sanitize::sanitize;
use skink_server::statement::ShowTopic;
use std::time::Duration;

const COLUMNS: [&str; 8] = ["db", "library", "queue", "waiting", "delayed", "active", "failed", "oldest_seconds"];
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(5), silence: Duration::from_secs(30) };
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Lists the queues. A warning names each other shard that does not answer.
///
/// # Errors
/// Fails if the shell's own connection does, or after Ctrl-C.
pub fn run(connection: &mut Connection) -> Result<Vec<View>, ShellError> {
    let own = match connection.request(&[b"STATEMENT", b"SHOW QUEUES"], Resend::Harmless)? {
        Reply::Error(error) => return Ok(vec![View::Error(error)]),
        reply => show::rows(&reply).map_err(|reason| ShowError::Garbled(ShowTopic::Queues, reason)),
    };
    let own = match own {
        Ok(rows) => rows,
        Err(error) => return Ok(vec![View::Error(format!("ERR {error}"))]),
    };
    let mut shards = shards(connection)?.into_iter();
    let own_name = shards.next().map(|shard| shard.name);
    let mut grid = Grid { columns: COLUMNS.map(String::from).into(), rows: Vec::new(), counted: true };
    let mut warnings = Vec::new();
    match own_name {
        Some(_) => grid.columns.insert(0, "shard".into()),
        None => warnings.extend(connection.shard_warning(|| Scope::Shard)),
    }
    let others = Vec::from_iter(shards.map(|it| (it.name, std::thread::spawn(move || ask(&it.connector)))));
    add(own_name.as_deref(), own, &mut grid, &mut warnings);
    for (name, thread) in others {
        while !thread.is_finished() {
            connection.pause(POLL_INTERVAL)?;
        }
        match thread.join().expect("asking a shard does not panic") {
            Ok(rows) => add(Some(&name), rows, &mut grid, &mut warnings),
            Err(reason) => warnings.push(sanitize(&format!("the queues of shard {name} are missing: {reason}"))),
        }
    }
    Ok(std::iter::once(View::Grid(grid)).chain(warnings.into_iter().map(View::Warning)).collect())
}

/// Returns all shards, starting with the shell's own, or none unless it is known to be connected to one.
fn shards(connection: &mut Connection) -> Result<Vec<ShardLink>, ShellError> {
    if connection.shard().is_none() {
        return Ok(Vec::new());
    }
    let info = Info::of(&connection.request(&[b"INFO", b"cluster"], Resend::Harmless)?);
    let (connector, address) = connection.server();
    Ok(info.map(|info| deployment::list(&connector, &address, &info)).unwrap_or_default())
}

/// Asks the servers of a shard in turn. The error is that of the last.
fn ask(connector: &Connector) -> Result<Vec<QueueRow>, String> {
    let mut reason = String::new();
    for (address, access) in connector.servers() {
        let client = Client::connect_as(access, address, TIMEOUTS).map_err(ShowError::from);
        match client.and_then(|mut client| show::ask(&mut client, ShowTopic::Queues)) {
            Ok(rows) => return Ok(rows),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(reason)
}

fn add(shard: Option<&str>, rows: Vec<QueueRow>, grid: &mut Grid, warnings: &mut Vec<String>) {
    let number = |figure: Option<u64>| figure.and_then(|it| it.try_into().ok()).map_or(Cell::Null, Cell::Integer);
    for QueueRow { db, library, queue, waiting, delayed, active, failed, oldest_seconds, warning } in rows {
        if let Some(warning) = warning {
            warnings.push(shard.map(|name| format!("shard {name}: ")).unwrap_or_default() + &warning);
            continue;
        }
        let names = [number(Some(db)), Cell::Text(library), Cell::Text(queue)];
        let figures = [waiting, delayed, active, failed, oldest_seconds].map(number);
        grid.rows.push(shard.map(|name| Cell::Text(name.into())).into_iter().chain(names).chain(figures).collect());
    }
}
