//! Asks every shard in the map about its replicas. These reports matter most during an outage, so the shards that
//! answer are shown beside an error for each that does not.

use crate::client::info::Info;
use crate::client::{Connector, Reply, Timeouts, deployment};
use crate::repl::ShellError;
use crate::repl::connection::{Connection, Resend};
use crate::repl::interrupt::cancellable;
use crate::repl::render::{Cell, Grid, View, views};
use crate::terminal::sanitize::sanitize;
use skink_protocol::statement::{ShowTopic, Statement};

/// The name of a shard, and the address and reply of the server that has answered for it, or else an error reply.
pub type Report = (String, Result<(String, Reply), String>);

/// Sends `SHOW` to all shards in parallel, starting with the shell's own. Returns `None` if it is not connected to a
/// shard, or if the user may not send `INFO`, whose permission these topics need too.
///
/// # Errors
/// Fails if the shell's own connection does, or after Ctrl-C.
pub fn ask_each(connection: &mut Connection, topic: ShowTopic) -> Result<Option<Vec<Report>>, ShellError> {
    send_to_each(connection, format!("SHOW {}", topic.keyword()).into())
}

/// Like [`ask_each`], for any statement that is harmless to repeat.
fn send_to_each(connection: &mut Connection, text: Vec<u8>) -> Result<Option<Vec<Report>>, ShellError> {
    if !connection.is_sharded()? {
        return Ok(None);
    }
    let info = Info::of(&connection.request(&[b"INFO", b"cluster"], Resend::Harmless)?);
    let (connector, address) = connection.server();
    let shards = info.map(|info| deployment::list(&connector, &address, &info)).unwrap_or_default();
    let ask_all = move || {
        let threads = Vec::from_iter(shards.into_iter().map(|shard| {
            let text = text.clone();
            std::thread::spawn(move || {
                let report = ask(&shard.name, &shard.connector, &text);
                (shard.name, report)
            })
        }));
        Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("asking a shard does not panic")))
    };
    Ok(Some(cancellable(connection.interrupt(), ask_all)?).filter(|reports| !reports.is_empty()))
}

fn ask(name: &str, connector: &Connector, text: &[u8]) -> Result<(String, Reply), String> {
    let unavailable = |error| format!("ERR shard {name} failed: {error}");
    let mut client = connector.connect(Timeouts::default()).map_err(unavailable)?;
    match connector.read(&mut client, &[b"STATEMENT", text]).map_err(unavailable)? {
        Reply::Error(text) => Err(format!("{text} (shard {name})")),
        reply => Ok((client.address().into(), reply)),
    }
}

/// Runs a statement on each shard, and returns a table of their replies.
///
/// # Errors
/// Fails like [`ask_each`].
pub fn run_on_each(connection: &mut Connection, text: &[u8]) -> Result<Option<Vec<View>>, ShellError> {
    let Some(reports) = send_to_each(connection, text.into())? else { return Ok(None) };
    let (mut rows, mut errors) = (Vec::new(), Vec::new());
    for (name, report) in reports {
        match report {
            Ok((_, reply)) => rows.push([name, reply.to_string()].map(|text| Cell::Text(sanitize(&text))).into()),
            Err(error) => errors.push(View::Error(error)),
        }
    }
    let grid = Grid { columns: ["shard", "result"].map(String::from).into(), rows, counted: false };
    Ok(Some([View::Grid(grid)].into_iter().chain(errors).collect()))
}

/// Returns one table with the rows of all shards, and the column `shard`.
///
/// # Errors
/// Fails like [`ask_each`].
pub fn show(connection: &mut Connection, topic: ShowTopic) -> Result<Option<Vec<View>>, ShellError> {
    let Some(reports) = ask_each(connection, topic)? else { return Ok(None) };
    let (mut table, mut errors) = (Vec::new(), Vec::new());
    for (name, report) in reports {
        let row = |first: &str, row: &Reply| {
            Reply::Array([&[Reply::Bulk(first.into())], row.items().unwrap_or(std::slice::from_ref(row))].concat())
        };
        match report.as_ref().map(|(_, reply)| reply.items()) {
            Ok(Some([header, rows @ ..])) => {
                if table.is_empty() {
                    table.push(row("shard", header));
                }
                table.extend(rows.iter().map(|cells| row(&name, cells)));
            }
            Ok(_) => errors.push(View::Error(format!("ERR the reply of shard {name} is not a table"))),
            Err(error) => errors.push(View::Error(error.clone())),
        }
    }
    let shown = if table.is_empty() { Vec::new() } else { views(&[Statement::Show(topic)], &Reply::Array(table)) };
    Ok(Some(shown.into_iter().chain(errors).collect()))
}
