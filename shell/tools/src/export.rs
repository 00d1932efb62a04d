//! `skink export`: writes all keys to a file or to Redis, from one consistent cut of each shard. It holds two pages of
//! each shard in memory, and the open deliveries.

mod deliveries;
mod output;
pub(crate) mod source;
mod to_server;

use crate::arguments::ExportArguments;
use crate::client::all_shards::ShardError;
use crate::client::merge::Merge;
use crate::client::points::{Past, PointError};
use crate::client::{AccessError, ClientError, Connector};
use crate::dump::pages::PageError;
use crate::dump::{Format, RdbWriter, Record, Value, Writer, describe_key, payload};
use crate::import::outbound::OutboundError;
use crate::terminal::numbers::thousands;
use crate::terminal::progress::{self, Unit};
use crate::terminal::report;
use clap::ValueEnum;
use deliveries::{Deliveries, Jobs, Sink};
use indicatif::ProgressBar;
use output::Output;
use skink_commands::key::{Space, ValueType};
use skink_commands::redis_files;
use source::{Row, Source, Stored};
use std::io::{self, BufWriter, ErrorKind, IsTerminal};
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;
use thiserror::Error;

/// Why an export failed.
#[derive(Debug, Error)]
pub enum ExportError {
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// `--at` names no restore point.
    #[error(transparent)]
    Point(#[from] PointError),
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
    /// The states of all shards cannot be pinned.
    #[error("nothing was exported")]
    Shards(#[source] ShardError),
    /// `--shard` was given for a cluster that has none.
    #[error("the server was not started as a shard; leave out --shard")]
    NoShards,
    /// `--shard` names none of these shards.
    #[error("the shard map has no shard {0}, only {1}")]
    NoSuchShard(String, String),
    /// Two shards have different function libraries of this name.
    #[error(
        "the shards have different function libraries named {0}; load the same version on all of them, or export each \
         shard with --shard NAME"
    )]
    Libraries(String),
    /// A server has open deliveries, but its release can only count them.
    #[error(
        "nothing was exported, because {address} has jobs that were popped but not confirmed ({count} open \
         deliveries), and its release cannot export those; upgrade it, or stop the workers, wait until INFO shows \
         deliveries_open:0, and export again"
    )]
    Deliveries {
        /// The server's address.
        address: String,
        /// The number of its open deliveries.
        count: i64,
    },
    /// The output is a terminal, and would get stored bytes that control it.
    #[error(
        "this format would pass stored control characters to the terminal; name a file, redirect the output, or use \
         --format jsonl"
    )]
    Terminal,
    /// A copy to Redis failed before its first write.
    #[error("nothing was exported")]
    Rejected(#[source] OutboundError),
    /// It failed later.
    #[error("the copy is not usable; empty the destination with FLUSHALL before you run it again")]
    Incomplete(#[from] OutboundError),
    /// The output is named like another file of Redis than a plain RDB file.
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

impl From<ShardError> for ExportError {
    fn from(error: ShardError) -> ExportError {
        match error {
            ShardError::Client(error) => ExportError::Connect(error),
            ShardError::Refused(text) | ShardError::Busy(text) => ExportError::Refused(text),
            ShardError::Unexpected => ExportError::Unexpected,
            error => ExportError::Shards(error),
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
    let mut connector = arguments.connection.connector()?;
    if let Some(wanted) = &arguments.at {
        let past = Past::find(&connector, None, wanted)?;
        report::note(&format!("exporting {}", past.describe()));
        past.warning().iter().for_each(|warning| report::warn(warning));
        connector = connector.at(Some(past));
    }
    let tally = match &arguments.destination.to {
        Some(url) => to_server::copy(url, &connector, arguments)?,
        None => write_file(&connector, arguments)?,
    };
    tally.report(arguments);
    Ok(())
}

fn write_file(connector: &Connector, arguments: &ExportArguments) -> Result<Tally, ExportError> {
    let path = arguments.file.as_deref().filter(|path| *path != Path::new("-"));
    let by_extension = || Format::from_str(path?.extension()?.to_str()?, true).ok();
    let format = arguments.format.or_else(by_extension).unwrap_or(Format::Jsonl);
    if path.is_some_and(redis_files::has_redis_name) && [Some(format), by_extension()] != [Some(Format::Rdb); 2] {
        return Err(ExportError::RedisFile);
    }
    let name = path.map_or_else(|| "stdout".into(), |path| path.display().to_string());
    let unwritable = |source| ExportError::Output { name: name.clone(), source };
    let output = Output::open(path).map_err(unwritable)?;
    let is_terminal = output.file().is_terminal();
    if is_terminal && matches!(format, Format::Resp | Format::Rdb) {
        return Err(ExportError::Terminal);
    }
    let mut source = Source::pin(connector, arguments.shard.as_deref())?;
    let only = arguments.connection.connect.database();
    let (buffered, label) = (BufWriter::with_capacity(256 << 10, output.file()), (!is_terminal).then_some("exporting"));
    let libraries = source.libraries()?;
    let tally = if format == Format::Rdb {
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let (mut writer, mut expiring) = (RdbWriter::new(buffered, now_ms).map_err(unwritable)?, None);
        let mut write = |record: Record| {
            if let (None, Value::Part(part)) = (&expiring, &record.value) {
                let place = record.database.unwrap_or_default().get().into();
                let name = || describe_key(place, &record.key, "its fields expire");
                expiring = payload::earliest_expiry(part.value_type, &part.elements).map(|_| name());
            }
            writer.add(record).map_err(unwritable)
        };
        libraries.into_iter().try_for_each(&mut write)?;
        let tally = walk(&mut source, only, label, &mut write)?;
        writer.finish().map_err(unwritable)?;
        if let Some(first) = expiring {
            report::warn(&format!("{first}, so only Redis 7.4 or newer loads this file; for Valkey, use --to"));
        }
        tally
    } else {
        let mut writer = Writer::new(buffered, format).map_err(unwritable)?;
        let mut write = |record: Record| match is_terminal && format == Format::Csv && overwrites_its_line(&record) {
            true => Err(ExportError::Terminal),
            false => writer.add(record).map_err(unwritable),
        };
        libraries.into_iter().try_for_each(&mut write)?;
        let tally = walk(&mut source, only, label, &mut write)?;
        writer.finish().map(|()| tally).map_err(unwritable)?
    };
    source.end();
    output.commit().map(|()| tally).map_err(unwritable)
}

/// Passes the keys of all databases or of `only` one to `write`. With a `label`, it shows its progress.
fn walk(
    source: &mut Source,
    only: Option<Space>,
    label: Option<&'static str>,
    write: &mut dyn FnMut(Record) -> Result<(), ExportError>,
) -> Result<Tally, ExportError> {
    let mut deliveries = deliveries::read(source)?;
    let databases = Vec::from_iter(Space::databases().filter(|database| {
        only.is_none_or(|only| only == *database)
            && (source.key_count(*database) > 0 || deliveries.contains_key(database))
    }));
    let total = databases.iter().map(|database| source.key_count(*database)).fold(0, u64::saturating_add);
    let bar = label.map_or_else(ProgressBar::hidden, |label| progress::bar(label, Unit::Keys, Some(total)));
    let mut keys = Keys { write, named: None, bar, tally: Tally::default() };
    for database in databases {
        // The rows of a single database do not name it, so that they can be imported into any other.
        keys.named = only.is_none().then_some(database);
        keys.add_database(source, database, deliveries.remove(&database).unwrap_or_default())?;
    }
    Ok(keys.tally)
}

/// Returns whether a record has a carriage return that ends no line. CSV encodes all other control characters but tabs
/// and line feeds.
fn overwrites_its_line(record: &Record) -> bool {
    let is_in = |bytes: &[u8]| bytes.split(|byte| *byte == b'\r').skip(1).any(|rest| !rest.starts_with(b"\n"));
    is_in(&record.key) || matches!(&record.value, Value::String(bytes) | Value::Library(bytes) if is_in(bytes))
}

/// Writes keys, and counts them.
struct Keys<'a> {
    write: &'a mut dyn FnMut(Record) -> Result<(), ExportError>,
    /// The database that the rows name.
    named: Option<Space>,
    bar: ProgressBar,
    tally: Tally,
}

impl Keys<'_> {
    /// Adds a database's keys from all shards in byte order, with the lists of its open deliveries.
    fn add_database(&mut self, source: &mut Source, database: Space, mut open: Deliveries) -> Result<(), ExportError> {
        let (mut merge, mut positions) =
            (Merge::new(source.shard_count()), vec![None::<Vec<u8>>; source.shard_count()]);
        loop {
            let fetch = |shard: usize| {
                let page = source.page(shard, database, positions[shard].as_deref())?;
                positions[shard] = page.last().map(|row| row.key.clone());
                Ok::<_, ExportError>((!page.is_empty()).then_some(page))
            };
            let next = merge.next(fetch, |a: &Row, b: &Row| a.key.cmp(&b.key))?;
            // A list ends with its last element, so these exist only as deliveries.
            while let Some(list) = open.first_entry()
                && next.as_ref().is_none_or(|(_, row)| *list.key() < row.key)
            {
                let (key, jobs) = list.remove_entry();
                self.add(&key, None, Some(jobs), |_| Ok(()))?;
            }
            let Some((shard, Row { key, value, expires_at_ms, .. })) = next else { return Ok(()) };
            let mut jobs = open.remove(&key);
            let is_list = || matches!(&value, Stored::Collection(it, _) if it.value_type == ValueType::List);
            self.tally.dropped += jobs.take_if(|_| !is_list()).map_or(0, |jobs| jobs.count());
            self.add(&key, expires_at_ms, jobs, |write| source.read_value((shard, database), &key, value, write))?;
        }
    }

    /// Adds a key, whose stored value `read` provides.
    fn add(
        &mut self,
        key: &[u8],
        expires_at_ms: Option<u64>,
        jobs: Option<Jobs>,
        read: impl FnOnce(Sink<'_>) -> Result<(), ExportError>,
    ) -> Result<(), ExportError> {
        self.tally.keys += 1;
        self.tally.jobs += jobs.as_ref().map_or(0, Jobs::count);
        self.bar.set_position(self.tally.keys);
        let mut write = |value| (self.write)(Record { database: self.named, key: key.into(), value, expires_at_ms });
        match jobs {
            Some(jobs) => jobs.surround(read, &mut write),
            None => read(&mut write),
        }
    }
}

/// What an export has written.
#[derive(Default)]
struct Tally {
    keys: u64,
    /// The open deliveries that are in their lists.
    jobs: u64,
    /// Those whose key has another type, so that redelivery drops them too.
    dropped: u64,
}

impl Tally {
    fn report(&self, arguments: &ExportArguments) {
        let place = arguments.shard.as_ref().map(|name| format!(" of shard {name}")).unwrap_or_default();
        let compared = arguments.destination.to.as_ref().map_or("", |_| "; compared with the copies, all are equal");
        report::note(&format!("exported {}{place}{compared}", progress::keys(self.keys)));
        if self.jobs > 0 {
            report::note(&format!("open deliveries exported as jobs in their lists: {}", thousands(self.jobs)));
        }
        if self.dropped > 0 {
            let count = thousands(self.dropped);
            report::warn(&format!("open deliveries dropped because their key is no longer a list: {count}"));
        }
    }
}
