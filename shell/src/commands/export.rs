//! `skink export`: writes all keys of one consistent cut as JSON lines or CSV, holding one page in memory at a time.

mod output;
mod pages;

use crate::client::{AccessError, Client, ClientError, Collection, Reply, Timeouts};
use crate::config::cli::ExportArguments;
use crate::dump::{CHUNK_WEIGHT, Element, Format, Part, Record, Value, Writer, weight};
use crate::terminal::progress::{self, Unit};
use indicatif::ProgressBar;
use output::Output;
use skink_engine::key::Space;
use std::io::{self, BufWriter, ErrorKind, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use thiserror::Error;

/// Why an export failed.
#[derive(Debug, Error)]
pub enum ExportError {
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// There is no connection to the server.
    #[error(transparent)]
    Connect(ClientError),
    /// The connection failed later.
    #[error("the export did not finish; run it again")]
    Interrupted(#[source] ClientError),
    /// The server answered with an error.
    #[error("the export failed: {0}")]
    Refused(String),
    /// The server answered with something else than a page.
    #[error("unexpected reply to EXPORT; check that --connect names a Skink server of this version")]
    Unexpected,
    /// The output cannot be written.
    #[error("cannot write to {name}")]
    Output {
        /// The file's path, or `stdout`.
        name: String,
        /// The OS error.
        source: io::Error,
    },
}

/// Runs the export, and reports the number of keys on stderr.
///
/// # Errors
/// Fails if the server or the output does. An output file is then left as it was.
pub fn run(arguments: &ExportArguments) -> Result<ExitCode, ExportError> {
    match export(arguments) {
        Err(ExportError::Output { source, .. }) if source.kind() == ErrorKind::BrokenPipe => {
            Ok(ExitCode::from(128 + 13))
        }
        result => result.map(|()| ExitCode::SUCCESS),
    }
}

fn export(arguments: &ExportArguments) -> Result<(), ExportError> {
    let path = arguments.file.as_deref().filter(|path| *path != Path::new("-"));
    let is_csv = path.and_then(Path::extension).is_some_and(|extension| extension.eq_ignore_ascii_case("csv"));
    let format = arguments.format.unwrap_or(if is_csv { Format::Csv } else { Format::Jsonl });
    let name = path.map_or_else(|| "stdout".into(), |path| path.display().to_string());
    let unwritable = |source| ExportError::Output { name: name.clone(), source };

    let mut client = arguments.connection.connector()?.connect(Timeouts::default()).map_err(ExportError::Connect)?;
    let output = Output::open(path).map_err(unwritable)?;
    let only = arguments.connection.connect.database();
    let mut databases = begin(&mut client)?;
    databases.retain(|(database, count)| *count > 0 && only.is_none_or(|only| only == *database));
    let total = databases.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
    let bar = match output.file().is_terminal() {
        true => ProgressBar::hidden(),
        false => progress::bar("exporting", Unit::Keys, Some(total)),
    };
    let mut writer = Writer::new(BufWriter::with_capacity(256 << 10, output.file()), format).map_err(unwritable)?;
    let mut count = 0;
    for (database, _) in databases {
        // The rows of a single database do not name it, so that they can be imported into any other.
        let (named, mut after) = (only.is_none().then_some(database), None);
        loop {
            let page = read_page(&mut client, database, after.as_deref())?;
            let Some(last) = page.last() else { break };
            after = Some(last.key.clone());
            count += page.len() as u64;
            for Row { key, value, expires_at_ms } in page {
                read_value(&mut client, database, &key, value, &mut |value| {
                    writer.add(Record { database: named, key: key.clone(), value, expires_at_ms }).map_err(unwritable)
                })?;
            }
            bar.set_position(count);
        }
    }
    // The cut also ends with its connection, so a failure to release it does not matter.
    drop(client.request(&[b"EXPORT", b"END"]));
    writer.finish().and_then(|()| output.commit()).map_err(unwritable)?;
    drop(bar);
    let _ = writeln!(io::stderr(), "exported {}", progress::keys(count));
    Ok(())
}

/// Pins a cut. Returns each database with an upper bound on its number of keys.
fn begin(client: &mut Client) -> Result<Vec<(Space, u64)>, ExportError> {
    let Reply::Array(counts) = request(client, &[b"EXPORT", b"BEGIN"])? else { return Err(ExportError::Unexpected) };
    let entry = |(number, count)| match (Space::database(number), count) {
        (Some(database), Reply::Integer(count @ 0..)) => Ok((database, count.unsigned_abs())),
        _ => Err(ExportError::Unexpected),
    };
    (0..).zip(counts).map(entry).collect()
}

/// Passes on the value of a row: a string as it is, and a collection in parts.
fn read_value(
    client: &mut Client,
    database: Space,
    key: &[u8],
    value: Reply,
    write: &mut dyn FnMut(Value) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    let Collection { value_type, size, elements: first } = match value {
        Reply::Bulk(string) => return write(Value::String(string)),
        other => Collection::of(&other).ok_or(ExportError::Unexpected)?,
    };
    let (mut elements, mut bytes, mut number) = (Vec::new(), 0, 1);
    let mut sink = |element: Element| {
        if bytes > 0 && bytes + weight(&element) > CHUNK_WEIGHT {
            write(Value::Part(Part { value_type, number, is_last: false, elements: std::mem::take(&mut elements) }))?;
            (bytes, number) = (0, number + 1);
        }
        bytes += weight(&element);
        elements.push(element);
        Ok(())
    };
    let database = database.to_string();
    let prefix: &[&[u8]] = &[b"EXPORT", b"READ", database.as_bytes()];
    let mut source = |read: &[&[u8]]| match request(client, &[prefix, read].concat()) {
        Err(ExportError::Refused(text)) => {
            Err(ExportError::Refused(format!("{text} (key \"{}\")", key.escape_ascii())))
        }
        reply => reply,
    };
    match first.filter(|first| first.len() as u64 == size) {
        Some(all) => all.into_iter().try_for_each(sink)?,
        None => pages::read(&mut source, key, value_type, size, &mut sink)?,
    }
    write(Value::Part(Part { value_type, number, is_last: true, elements }))
}

/// A key as `EXPORT NEXT` returns it.
struct Row {
    key: Vec<u8>,
    value: Reply,
    expires_at_ms: Option<u64>,
}

/// Returns the next keys of a database after a key, or none at its end.
fn read_page(client: &mut Client, database: Space, after: Option<&[u8]>) -> Result<Vec<Row>, ExportError> {
    let number = database.to_string();
    let arguments: Vec<&[u8]> = [b"EXPORT", b"NEXT".as_slice(), number.as_bytes()].into_iter().chain(after).collect();
    let Reply::Array(rows) = request(client, &arguments)? else { return Err(ExportError::Unexpected) };
    rows.into_iter().map(|row| decode_row(row).ok_or(ExportError::Unexpected)).collect()
}

fn decode_row(row: Reply) -> Option<Row> {
    let Reply::Array(fields) = row else { return None };
    let Ok([Reply::Bulk(key), value, _revision, expiry]) = <[Reply; 4]>::try_from(fields) else {
        return None;
    };
    let expires_at_ms = match expiry {
        Reply::Null => None,
        Reply::Integer(at_ms @ 1..) => Some(at_ms.unsigned_abs()),
        _ => return None,
    };
    Some(Row { key, value, expires_at_ms })
}

fn request(client: &mut Client, arguments: &[&[u8]]) -> Result<Reply, ExportError> {
    match client.request(arguments).map_err(ExportError::Interrupted)? {
        Reply::Error(text) => Err(ExportError::Refused(text)),
        reply => Ok(reply),
    }
}
