//! `skink import`: loads keys from JSON lines or CSV. With `--from`, [`migration`] copies them from Redis instead,
//! or [`follow`] does while Redis is in use.
//!
//! The input is read twice, one batch at a time. The first pass checks everything and writes nothing, so that bad input
//! leaves the database unchanged. The second pass writes.

mod follow;
mod input;
mod keyspace;
mod migration;
mod routed;
mod source;
mod target;
mod writers;
mod writes;

use crate::client::{AccessError, ClientError, Timeouts};
use crate::config::cli::{Existing, ImportArguments};
use crate::dump::{ReadError, ReadOptions, Reader, is_redis_data};
use crate::terminal::progress::{self, Unit};
use input::Input;
use routed::Routed;
use skink_engine::key::Space;
use std::collections::BTreeMap;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use target::{Batch, Target, TargetError};
use thiserror::Error;
use writes::{Totals, Writes};

/// Maximum number of records in a batch. Their writes share WAL syncs.
const BATCH_RECORDS: usize = 2000;
/// A batch ends with the record that brings its keys and values to this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// Why an import failed.
#[derive(Debug, Error)]
pub enum ImportError {
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// There is no connection to the server.
    #[error(transparent)]
    Connect(#[from] ClientError),
    /// The copy from Redis failed.
    #[error(transparent)]
    Migration(#[from] migration::MigrationError),
    /// The copy from a Redis that is in use failed.
    #[error(transparent)]
    Follow(#[from] follow::FollowError),
    /// Neither a file nor a pipe was given.
    #[error("no input: name a file, pipe one into skink import, or pass --from redis://HOST:PORT")]
    NoInput,
    /// The import failed before its first write.
    #[error("nothing was imported from {name}")]
    Rejected {
        /// The file's path, or `stdin`.
        name: String,
        /// The reason.
        source: Cause,
    },
    /// The import failed while it was writing.
    #[error("the import stopped partway, at or after line {line}; to finish it, run it again with --existing {mode}")]
    Incomplete {
        /// All keys that end before this line are done.
        line: u64,
        /// The `--existing` mode that continues this import.
        mode: &'static str,
        /// The reason.
        source: Cause,
    },
    /// Keys that passed the check for existing keys existed by the time of their write.
    #[error(
        "skipped {}, first on line {line}, that the input repeats or another client created during the import; all \
         other rows were imported",
        progress::keys(*count)
    )]
    Conflicts {
        /// The number of rows skipped.
        count: u64,
        /// The line of the first one.
        line: u64,
    },
}

/// Why a pass over the input failed.
#[derive(Debug, Error)]
pub enum Cause {
    /// The input is unreadable or invalid.
    #[error(transparent)]
    Input(#[from] ReadError),
    /// The server failed, or has one of the keys.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The input has a key in a database that shards lack.
    #[error(
        "line {line}: the key is in database {database}, but shards have only database 0; export one database at a \
         time, by ending the URL with its number, and import that"
    )]
    Database {
        /// The line of the key.
        line: u64,
        /// Its database.
        database: Space,
    },
}

/// Runs the import, and reports the numbers of keys on stderr.
///
/// # Errors
/// Fails if the input is invalid or the server fails. The error says whether anything was written.
pub fn run(arguments: &ImportArguments) -> Result<ExitCode, ImportError> {
    if let Some(url) = &arguments.migration.from {
        if arguments.migration.follow {
            follow::run(url, &arguments.migration, &arguments.connection)?;
        } else {
            migration::run(url, &arguments.migration, &arguments.connection)?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let path = arguments.file.as_deref().filter(|path| *path != Path::new("-"));
    // Other errors would quote a URL with its password.
    let is_url = path.is_some_and(|path| path.to_string_lossy().contains("://"));
    if is_url || arguments.file.is_none() && io::stdin().is_terminal() {
        return Err(ImportError::NoInput);
    }
    let name = path.map_or_else(|| "stdin".into(), |path| path.display().to_string());
    let rejected = |source| ImportError::Rejected { name: name.clone(), source };
    let unreadable = |error: io::Error| rejected(Cause::Input(error.into()));

    if path.is_some_and(is_redis_data) {
        return Err(rejected(ReadError::RedisFile.into()));
    }
    let input = Input::open(path).map_err(unreadable)?;
    let connector = arguments.connection.connector()?;
    let client = connector.connect(Timeouts::default())?;
    let mut targets = Target::open(connector, client).map_err(|error| rejected(error.into()))?;
    let options = ReadOptions {
        format: arguments.format,
        database: arguments.connection.connect.database(),
        max_value_len: target::max_value_len(&mut targets),
        ignores_checksums: arguments.ignore_checksums,
        key_column: arguments.key_column.clone(),
        value_column: arguments.value_column.clone(),
    };
    let mut reader = Reader::new(input.first_pass(), options.clone());
    check(&mut reader, input.size(), &mut targets, arguments.existing).map_err(rejected)?;
    let size = reader.offset();
    let mut reader = Reader::new(input.second_pass(size).map_err(unreadable)?, options);
    let totals = write(&mut reader, size, &mut targets, arguments.existing)?;

    if let (Existing::Fail, Some(line)) = (arguments.existing, totals.first_kept_line) {
        return Err(ImportError::Conflicts { count: totals.kept, line });
    }
    let mut summary = format!("imported {}", progress::keys(totals.written));
    for (count, reason) in [(totals.kept, "already existed"), (totals.expired, "had expired")] {
        if count > 0 {
            summary += &format!("; skipped {} that {reason}", progress::keys(count));
        }
    }
    let _ = writeln!(io::stderr(), "{summary}");
    Ok(ExitCode::SUCCESS)
}

/// Checks the whole input, of `size` bytes if that is known.
fn check(
    reader: &mut Reader<impl BufRead>,
    size: Option<u64>,
    targets: &mut Routed<Target>,
    existing: Existing,
) -> Result<(), Cause> {
    let bar = progress::bar("checking", Unit::Bytes, size);
    while let Some(batches) = read_batches(reader, targets)? {
        for (database, shard, batch) in batches {
            let target = targets.choose(shard);
            if target.is_shard() && database != Space::DEFAULT {
                return Err(Cause::Database { line: batch.first().map_or(0, |(line, _)| *line), database });
            }
            target.select(database)?;
            if existing == Existing::Fail {
                target.check_absent(batch)?;
            }
        }
        bar.set_position(reader.offset());
    }
    Ok(())
}

/// Writes the records of an input of `size` bytes.
fn write(
    reader: &mut Reader<impl BufRead>,
    size: u64,
    targets: &mut Routed<Target>,
    existing: Existing,
) -> Result<Totals, ImportError> {
    let bar = progress::bar("importing", Unit::Bytes, Some(size));
    let mode = if existing == Existing::Replace { "replace" } else { "keep" };
    let mut writes = Writes::new(existing);
    loop {
        let line = reader.line();
        let incomplete = |source| ImportError::Incomplete { line, mode, source };
        let Some(batches) = read_batches(reader, targets).map_err(|error| incomplete(error.into()))? else {
            return Ok(writes.totals);
        };
        for (database, shard, batch) in batches {
            let target = targets.choose(shard);
            target.select(database).map_err(|error| incomplete(error.into()))?;
            target.write(&batch, &mut writes).map_err(|error| incomplete(error.into()))?;
        }
        bar.set_position(reader.offset());
    }
}

/// Records of one database and one shard, which is given by its index.
type Portion = (Space, usize, Batch);

/// Returns the next records, or `None` at the end.
fn read_batches(
    reader: &mut Reader<impl BufRead>,
    targets: &Routed<Target>,
) -> Result<Option<Vec<Portion>>, ReadError> {
    let mut batches = BTreeMap::<Space, Batch>::new();
    let mut count = 0;
    let mut bytes = 0;
    while count < BATCH_RECORDS
        && bytes < BATCH_BYTES
        && let Some(record) = reader.read()?
    {
        bytes += record.key.len() + record.value.weight();
        count += 1;
        batches.entry(record.database.unwrap_or_default()).or_default().push((reader.line(), record));
    }
    let portions = batches.into_iter().flat_map(|(database, batch)| {
        let by_shard = targets.partition(batch, |(_, record)| &record.key);
        by_shard.into_iter().map(move |(shard, batch)| (database, shard, batch))
    });
    Ok((count > 0).then(|| portions.collect()))
}
