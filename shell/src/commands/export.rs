//! `skink export`: writes all keys of one consistent cut to a file, holding one page in memory at a time.

mod output;

use crate::client::shards::Coverage;
use crate::client::{AccessError, Client, ClientError, Collection, Reply, Timeouts};
use crate::config::cli::ExportArguments;
use crate::dump::pages::{self, PageError};
use crate::dump::{Format, Part, Record, Value, Writer};
use crate::terminal::progress::{self, Unit};
use crate::terminal::report;
use clap::ValueEnum;
use indicatif::ProgressBar;
use output::Output;
use skink_engine::directory::redis_files;
use skink_engine::key::{Space, ValueType};
use skink_server::script::lua::library_name;
use std::cell::RefCell;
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
    /// The output is named like a file of Redis.
    #[error("{}", redis_files::EXPORT_ADVICE)]
    RedisFile,
    /// The output cannot be written.
    #[error("cannot write to {name}")]
    Output {
        /// The file's path, or `stdout`.
        name: String,
        /// The OS error.
        source: io::Error,
    },
}

impl From<PageError> for ExportError {
    fn from(error: PageError) -> ExportError {
        match error {
            PageError::Client(error) => ExportError::Interrupted(error),
            PageError::Refused(text) | PageError::Unsupported(text) => ExportError::Refused(text),
            PageError::Unexpected | PageError::Written => ExportError::Unexpected,
        }
    }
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
    if path.is_some_and(redis_files::has_redis_name) {
        return Err(ExportError::RedisFile);
    }
    let by_extension = || Format::from_str(path?.extension()?.to_str()?, true).ok();
    let format = arguments.format.or_else(by_extension).unwrap_or(Format::Jsonl);
    let name = path.map_or_else(|| "stdout".into(), |path| path.display().to_string());
    let unwritable = |source| ExportError::Output { name: name.clone(), source };

    let mut client = arguments.connection.connector()?.connect(Timeouts::default()).map_err(ExportError::Connect)?;
    let coverage = Coverage::ask(&mut client).map_err(ExportError::Connect)?;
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
    for record in read_libraries(&mut client)? {
        writer.add(record).map_err(unwritable)?;
    }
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
    let deliveries = client.request(&[b"EXPORT", b"DELIVERIES"]).map_err(ExportError::Interrupted)?;
    // The cut also ends with its connection, so a failure to release it does not matter.
    drop(client.request(&[b"EXPORT", b"END"]));
    writer.finish().and_then(|()| output.commit()).map_err(unwritable)?;
    drop(bar);
    let _ = writeln!(io::stderr(), "exported {}", progress::keys(count));
    coverage.warning("the export", client.address()).inspect(|warning| report::warn(warning));
    if let Reply::Integer(open @ 1..) = deliveries {
        let _ = writeln!(
            io::stderr(),
            "warning: the export leaves out open deliveries ({open} in all databases), which are jobs that were popped \
             but not confirmed; stop the workers, wait until INFO shows deliveries_open:0, and export again"
        );
    }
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

/// Returns the function libraries of the pinned cut.
fn read_libraries(client: &mut Client) -> Result<Vec<Record>, ExportError> {
    let sources = match request(client, &[b"EXPORT", b"FUNCTIONS"]) {
        // A server of an older release has none.
        Err(ExportError::Refused(text)) if text.starts_with("ERR unknown subcommand") => return Ok(Vec::new()),
        reply => reply?,
    };
    let record = |source: &Reply| match source {
        Reply::Bulk(source) => {
            let key = library_name(source).ok()?.into();
            Some(Record { database: None, key, value: Value::Library(source.clone()), expires_at_ms: None })
        }
        _ => None,
    };
    sources.items().and_then(|sources| sources.iter().map(record).collect()).ok_or(ExportError::Unexpected)
}

/// Passes on the value of a row: a string as it is, and a collection in parts.
fn read_value(
    client: &mut Client,
    database: Space,
    key: &[u8],
    value: Reply,
    write: &mut dyn FnMut(Value) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    let collection = match value {
        Reply::Bulk(string) => return write(Value::String(string)),
        other => Collection::of(&other).ok_or(ExportError::Unexpected)?,
    };
    let database = database.to_string();
    let prefix: &[&[u8]] = &[b"EXPORT", b"READ", database.as_bytes()];
    // Reading a page and reading the expiries of its fields take turns on the connection.
    let client = RefCell::new(client);
    let source = |read: &[&[u8]]| match client.borrow_mut().request(&[prefix, read].concat())? {
        Reply::Error(text) => Err(PageError::Refused(format!("{text} (key \"{}\")", key.escape_ascii()))),
        reply => Ok(reply),
    };
    pages::read(&mut &source, key, collection, 0, &mut |mut value| {
        if let Value::Part(Part { value_type: ValueType::Hash, elements, .. }) = &mut value {
            match source(&pages::field_expiry_request(key, &elements.len().to_string(), elements)) {
                // A server of an older release has no such expiries.
                Err(PageError::Refused(text)) if text.starts_with("ERR unknown command") => {}
                reply => pages::add_field_expiries(elements, reply?, 0)?,
            }
        }
        write(value)
    })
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
