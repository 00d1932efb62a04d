//! `skink import`: loads keys from JSON lines, CSV or an RDB file. With `--from`, `migration` copies them from Redis
//! instead, or `follow` does while Redis is in use.
//!
//! The input is read twice, one batch at a time. The first pass checks everything and writes nothing, so that bad input
//! leaves the database unchanged. The second pass writes.
//!
//! An import from any source refuses the `gaps` that it can see: signs that its result would be stale or incomplete.

mod abilities;
mod assessment;
mod audit;
mod cache_advice;
mod digest;
mod dumped;
pub(crate) mod filter;
mod follow;
mod gaps;
mod hazards;
mod input;
mod keyspace;
mod libraries;
mod migration;
mod notifications;
pub(crate) mod outbound;
mod redirect;
mod redis_folder;
mod replica;
pub(crate) mod rewriter;
mod routed;
mod sentinel;
mod source;
mod target;
mod warnings;
mod writers;
mod writes;

use crate::arguments::{Existing, ImportArguments};
use crate::client::{AccessError, ClientError, Timeouts};
use crate::dump::{
    Format, Found, KeyTemplate, Place, RdbReader, ReadError, ReadOptions, Reader, Record, Value, is_redis_data,
};
use crate::terminal::progress::{self, Unit};
use crate::terminal::sanitize::sanitize;
use filter::{KeyFilter, Tally};
use gaps::Gaps;
use input::Input;
use libraries::Libraries;
use routed::Routed;
use skink_commands::command::family::library::MAX_LIBRARIES_LEN;
use skink_commands::command::rdb::is_rdb_start;
use skink_commands::key::Space;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use target::{Batch, Target};
use thiserror::Error;
use writes::{Totals, Writes};

pub use target::TargetError;
pub(crate) use writes::is_staging_key;

/// Maximum number of records in a batch. Their writes share WAL syncs.
const BATCH_RECORDS: usize = 2000;
/// A batch ends with the record that brings its keys and values to this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The same for the first pass, whose batches do not keep their values.
const CHECKED_BYTES: usize = 16 << 20;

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
    #[error("the import stopped partway, at or after {place}; to finish it, run it again with --existing {mode}")]
    Incomplete {
        /// All keys that end before this place are done.
        place: Place,
        /// The `--existing` mode that continues this import.
        mode: &'static str,
        /// The reason.
        source: Cause,
    },
    /// Keys that passed the check for existing keys existed by the time of their write.
    #[error(
        "skipped {}, first at {place}, that the input repeats or another client created during the import; all \
         other rows were imported",
        progress::keys(*count)
    )]
    Conflicts {
        /// The number of rows skipped.
        count: u64,
        /// The place of the first one.
        place: Place,
    },
    /// Skink cannot take this many keys or libraries, which have been named.
    #[error("Skink cannot take the keys or libraries that are named above ({0}); everything else was imported")]
    Refusals(u64),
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
    /// The result would be stale or incomplete.
    #[error(transparent)]
    Gaps(#[from] Gaps),
    /// The input has more function libraries than Skink stores.
    #[error("the function libraries have more than {MAX_LIBRARIES_LEN} bytes in all")]
    TooManyLibraries,
    /// The input has a key in a database that shards lack.
    #[error(
        "{place}: the key is in database {database}, but shards have only database 0; MOVE the source's keys there \
         and save or export it again, or import from a running server's URL that ends with one database's number"
    )]
    Database {
        /// The place of the key.
        place: Place,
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
        let summary = match arguments.migration.follow {
            true => follow::run(url, arguments).map_err(ImportError::from),
            false => migration::run(url, arguments).map_err(ImportError::from),
        };
        warnings::repeat();
        let _ = writeln!(io::stderr(), "{}", summary?);
        return Ok(ExitCode::SUCCESS);
    }
    let path = arguments.file.as_deref().filter(|path| *path != Path::new("-"));
    if arguments.file.is_none() && io::stdin().is_terminal() {
        return Err(ImportError::NoInput);
    }
    let name = path.map_or_else(|| "stdin".into(), |path| path.display().to_string());
    let rejected = |source| ImportError::Rejected { name: name.clone(), source };
    let unreadable = |error: io::Error| rejected(Cause::Input(error.into()));

    if path.is_some_and(|path| path.is_dir() && is_redis_data(path)) {
        return Err(rejected(ReadError::RedisFile.into()));
    }
    let input = Input::open(path).map_err(unreadable)?;
    let connector = arguments.connection.connector()?;
    let client = connector.connect(Timeouts::default())?;
    let mut targets = Target::open(connector, client).map_err(|error| rejected(error.into()))?;
    let mut first_pass = input.first_pass();
    let is_rdb = match arguments.format {
        Some(format) => format == Format::Rdb,
        None if path.is_some_and(|path| path.extension().is_some_and(|extension| extension == "rdb")) => true,
        None => is_rdb_start(first_pass.fill_buf().map_err(unreadable)?),
    };
    if !is_rdb && path.is_some_and(is_redis_data) {
        return Err(rejected(ReadError::RedisFile.into()));
    }
    if is_rdb && arguments.key.is_some() {
        return Err(unreadable(io::Error::other("--key needs CSV, but the input is an RDB file")));
    }
    let options = ReadOptions {
        format: arguments.format,
        database: arguments.connection.connect.database(),
        max_value_len: target::max_value_len(&mut targets),
        ignores_checksums: arguments.ignore_checksums,
        key_column: arguments.key_column.clone(),
        value_column: arguments.value_column.clone(),
        key: arguments.key.clone(),
        default_key: path.and_then(KeyTemplate::of_file),
    };
    let refuse = |found| gaps::check(found, &arguments.accept).map_err(|gaps| rejected(gaps.into()));
    if is_rdb {
        // The shell may have redirected a file to stdin.
        refuse(redis_folder::gaps(path.unwrap_or(Path::new("/dev/stdin"))))?;
    }
    let mut decoder = Decoder {
        syntax: if is_rdb { Syntax::Rdb(RdbReader::new(options)) } else { Syntax::Text(options) },
        filter: KeyFilter::new(&arguments.matches, &arguments.exclude),
        tally: Tally::default(),
        template: None,
    };
    let existing = arguments.existing;
    let (size, libraries) = check(&mut decoder, first_pass, input.size(), &mut targets, existing).map_err(rejected)?;
    refuse(Vec::from_iter(decoder.tally.gap()))?;
    let second_pass = input.second_pass(size).map_err(unreadable)?;
    if existing == Existing::Replace {
        target::begin_change(&mut targets).map_err(|error| rejected(error.into()))?;
    }
    let totals = write(&mut decoder, second_pass, size, &libraries, &mut targets, existing)?;

    if let Syntax::Rdb(reader) = &decoder.syntax
        && let Some(note) = reader.describe_module_data()
    {
        let _ = writeln!(io::stderr(), "{note}");
    }
    if let (Existing::Fail, Some(place)) = (existing, totals.first_kept_place) {
        return Err(ImportError::Conflicts { count: totals.kept, place });
    }
    let mut summary = format!("imported {}", progress::keys(totals.written));
    summary.extend(decoder.template.map(|template| format!(" as hashes named {template}")));
    let excluded = (decoder.tally.excluded, "the patterns leave out");
    let skipped = [(totals.kept, "already existed"), (totals.expired, "had expired"), excluded];
    for (count, reason) in skipped {
        if count > 0 {
            summary += &format!("; skipped {} that {reason}", progress::keys(count));
        }
    }
    let _ = writeln!(io::stderr(), "{summary}");
    if totals.refused > 0 { Err(ImportError::Refusals(totals.refused)) } else { Ok(ExitCode::SUCCESS) }
}

/// Checks the whole input, of `size` bytes if that is known. Returns its bytes and its function libraries.
fn check(
    decoder: &mut Decoder,
    input: impl BufRead,
    size: Option<u64>,
    targets: &mut Routed<Target>,
    existing: Existing,
) -> Result<(u64, Libraries), Cause> {
    let bar = progress::bar("checking", Unit::Bytes, size);
    let (mut libraries, mut libraries_len) = (Libraries::new(), 0);
    let size = decoder.read(input, Values::Dropped, &mut |chunk| {
        libraries_len += chunk.libraries.values().map(Vec::len).sum::<usize>();
        if libraries_len > MAX_LIBRARIES_LEN {
            return Err(Cause::TooManyLibraries);
        }
        libraries.extend(chunk.libraries);
        for (database, shard, batch) in portions(chunk.batches, targets) {
            let target = targets.choose(shard);
            if target.is_shard() && database != Space::DEFAULT {
                return Err(Cause::Database {
                    place: batch.first().map_or(Place::NONE, |(place, _)| *place),
                    database,
                });
            }
            target.select(database)?;
            if existing == Existing::Fail {
                target.check_absent(batch)?;
            }
        }
        bar.set_position(chunk.offset);
        Ok(())
    })?;
    if existing == Existing::Fail {
        libraries::check_absent(targets, &libraries)?;
    }
    Ok((size, libraries))
}

/// Writes the libraries, and the records of an input of `size` bytes. Names what Skink cannot take.
fn write(
    decoder: &mut Decoder,
    input: impl BufRead,
    size: u64,
    libraries: &Libraries,
    targets: &mut Routed<Target>,
    existing: Existing,
) -> Result<Totals, ImportError> {
    let bar = progress::bar("importing", Unit::Bytes, Some(size));
    let (mut writes, mut refused, mut done) = (Writes::new(existing), 0, decoder.start());
    let mut refuse = |what: String| {
        refused += 1;
        let _ = bar.suspend(|| io::stderr().write_all(sanitize(&format!("{what}\n")).as_bytes()));
    };
    let write_all = || -> Result<(), Cause> {
        let mut refusals = BTreeSet::new();
        for target in targets.all() {
            refusals.extend(libraries::load(target, libraries, existing)?);
        }
        refusals.into_iter().for_each(&mut refuse);
        let read = decoder.read(input, Values::Kept, &mut |chunk| {
            chunk.refusals.into_iter().for_each(&mut refuse);
            for (database, shard, batch) in portions(chunk.batches, targets) {
                let target = targets.choose(shard);
                target.select(database)?;
                target.write(&batch, &mut writes)?;
            }
            done = chunk.last_place.unwrap_or(done);
            bar.set_position(chunk.offset);
            Ok(())
        });
        read.map(drop)
    };
    let mode = if existing == Existing::Replace { "replace" } else { "keep" };
    write_all().map_err(|source| ImportError::Incomplete { place: done, mode, source })?;
    Ok(Totals { refused, ..writes.totals })
}

/// Reads the selected keys of an input, and its libraries.
struct Decoder {
    syntax: Syntax,
    filter: KeyFilter,
    /// The keys of the latest pass.
    tally: Tally,
    /// The template of the keys, once the input has turned out to be a table.
    template: Option<KeyTemplate>,
}

enum Syntax {
    Text(ReadOptions),
    Rdb(RdbReader),
}

/// Whether the records of a pass have their strings and elements.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Values {
    Kept,
    Dropped,
}

/// What is read between two round trips to the server.
#[derive(Default)]
struct Chunk {
    batches: BTreeMap<Space, Batch>,
    libraries: Libraries,
    refusals: Vec<String>,
    /// The number of all of those, and their bytes.
    count: usize,
    bytes: usize,
    /// The place of the last one, and the number of bytes of the input that have been read so far.
    last_place: Option<Place>,
    offset: u64,
}

impl Chunk {
    /// Adds a record, a library or a refusal. Returns whether the chunk is now full.
    fn add(&mut self, found: Found, values: Values, place: Place, offset: u64) -> bool {
        (self.count, self.last_place, self.offset) = (self.count + 1, Some(place), offset);
        if let Found::Record(record) = &found {
            self.bytes += record.key.len() + record.value.weight();
        }
        match found {
            Found::Refusal(what) | Found::RefusedKey(_, what) => self.refusals.push(what),
            Found::Record(Record { key, value: Value::Library(source), .. }) => {
                self.libraries.insert(String::from_utf8_lossy(&key).into(), source);
            }
            Found::Record(mut record) => {
                match &mut record.value {
                    _ if values == Values::Kept => {}
                    Value::String(bytes) | Value::Library(bytes) => *bytes = Vec::new(),
                    Value::Part(part) => part.elements = Vec::new(),
                }
                self.batches.entry(record.database.unwrap_or_default()).or_default().push((place, record));
            }
        }
        self.count >= BATCH_RECORDS || self.bytes >= if values == Values::Kept { BATCH_BYTES } else { CHECKED_BYTES }
    }
}

impl Decoder {
    /// Returns the place before the first record.
    fn start(&self) -> Place {
        if matches!(self.syntax, Syntax::Rdb(_)) { Place::Byte(0) } else { Place::Line(1) }
    }

    /// Passes the whole input to `visit`, and returns its bytes.
    fn read(
        &mut self,
        input: impl BufRead,
        values: Values,
        visit: &mut dyn FnMut(Chunk) -> Result<(), Cause>,
    ) -> Result<u64, Cause> {
        let mut chunk = Chunk::default();
        self.tally = Tally::default();
        let mut add = |found: Found, place, offset| {
            // A key counts at its end, because it can be refused after its first parts.
            let key = match &found {
                Found::Refusal(_) | Found::Record(Record { value: Value::Library(_), .. }) => None,
                Found::Record(record) => Some((&record.key, record.value.is_last())),
                Found::RefusedKey(key, _) => Some((key, true)),
            };
            if let Some((key, is_last)) = key {
                let is_selected = self.filter.selects(key);
                *if is_selected { &mut self.tally.selected } else { &mut self.tally.excluded } += u64::from(is_last);
                if !is_selected {
                    return Ok(());
                }
            }
            if chunk.add(found, values, place, offset) { visit(std::mem::take(&mut chunk)) } else { Ok(()) }
        };
        let size = match &mut self.syntax {
            Syntax::Rdb(reader) => reader.read(input, &mut add)?,
            Syntax::Text(options) => {
                let mut reader = Reader::new(input, options.clone());
                while let Some(record) = reader.read()? {
                    add(Found::Record(record), Place::Line(reader.line()), reader.offset())?;
                }
                self.template = reader.template().cloned();
                reader.offset()
            }
        };
        visit(Chunk { offset: size, ..chunk }).map(|()| size)
    }
}

/// Divides records by their shards. Returns each database and shard index with its records.
fn portions(batches: BTreeMap<Space, Batch>, targets: &Routed<Target>) -> Vec<(Space, usize, Batch)> {
    let portions = batches.into_iter().flat_map(|(database, batch)| {
        let by_shard = targets.partition(batch, |(_, record)| &record.key);
        by_shard.into_iter().map(move |(shard, batch)| (database, shard, batch))
    });
    portions.collect()
}
