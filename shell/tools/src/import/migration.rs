//! `skink import --from`: copies the keys of a Redis server, and compares both sides.
//!
//! 1. The [assessment](super::assessment) scans the source, and reports what will not work on Skink.
//! 2. The copy scans the source, and replaces each key in the destination. It skips what it cannot read.
//! 3. The comparison scans the source again, and reports each key that cannot be copied or that differs.
//! 4. The sweep scans the destination. It removes staging keys, and reports the other keys that the source lacks.
//!
//! No pass remembers keys, and each step can be repeated: a scan may return a key twice, and a replica may fail. Every
//! pass stops when a [writer](super::writers) is detected at the source. The import neither starts nor succeeds while
//! the source shows a [hazard](super::hazards), which is a sign that it is still in use, or a [gap](super::gaps), which
//! is something that the copy would lack. A staging key holds an unfinished collection.
//!
//! Either side may have shards. A pass scans each shard of one side in turn, and groups the keys by the other's shards.
//!
//! `follow` builds its live import from the same `Migration`, which is why most of its steps are public.

use super::BATCH_BYTES;
use super::assessment::Assessment;
use super::digest::Digest;
use super::filter::KeyFilter;
use super::gaps::{self, Gap, Gaps};
use super::hazards::{Exemptions, Hazard, Subject};
use super::keyspace::{GROUP_BYTES, KeyInfo, Keyspace, Scan, concerns_key, groups, unsigned};
use super::libraries::{self, Libraries};
use super::notifications::{self, Step};
use super::routed::Routed;
use super::source::Source;
use super::target::{self, Batch, Target, TargetError};
use super::warnings;
use super::writes::{Writes, is_staging_key};
use crate::arguments::{Existing, ImportArguments, Risk};
use crate::client::info::Info;
use crate::client::{AccessError, ErrorCode, RedisUrl, Timeouts};
use crate::dump::pages::{self, PageError};
use crate::dump::{Part, Place, Record, Value, describe_key};
use crate::terminal::numbers::milliseconds;
use crate::terminal::progress::{self, Unit};
use crate::terminal::sanitize::sanitize;
use indicatif::ProgressBar;
use skink_commands::command::family::collection::member_hash;
use skink_commands::key::{Space, ValueType};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::io::{self, Write};
use std::iter::repeat;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;

/// This many bytes of a large set or hash are sorted into the order of its tree. Otherwise nearly every element would
/// rewrite a leaf of its own.
const SORTED_BYTES: usize = 8 << 20;
/// A key may expire this much earlier on one side, because clocks differ.
pub const CLOCK_TOLERANCE_MS: u64 = 1000;
/// How often a step is repeated if the destination is unavailable, and the pause before each time.
const RETRIES: usize = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The most keys that are listed only because `--replace` has kept them.
const SHOWN_KEPT: u64 = 20;
/// The import stops at this many differences that only a writer explains.
const MAX_MISMATCHES: u64 = 100;
/// The most hazards that are listed.
const SHOWN_HAZARDS: usize = 10;
const RESTART_ADVICE: &str = "Then empty the destination's databases with FLUSHDB, and run the import again. Or run it \
    again with --replace, which keeps the keys that the source has deleted since, such as finished jobs";

/// Why a copy from Redis failed.
#[derive(Debug, Error)]
pub enum MigrationError {
    /// It failed before its first write.
    #[error("nothing was imported")]
    Rejected(#[source] Failure),
    /// It failed later.
    #[error("the import stopped partway; to finish it, run it again with --replace")]
    Incomplete(#[source] Failure),
    /// A client wrote to the source.
    #[error(
        "a client wrote to the source, so the import stopped, and the copy is incomplete; stop its writers, including \
         queue workers and schedulers (CLIENT LIST at the source shows them). {RESTART_ADVICE}"
    )]
    Written,
    /// The source showed a hazard at the end.
    #[error(
        "the keys are copied, but the source is still in use or may have failed over, as listed above; stop those \
         clients, or pass --ignore-client for each that is harmless. {RESTART_ADVICE}"
    )]
    InUse,
    /// Many keys have changed on one side since the copy.
    #[error(
        "{MAX_MISMATCHES} keys have changed since the copy, so the import stopped: a client writes to the source or \
         the destination; stop its writers. {RESTART_ADVICE}"
    )]
    Mismatches,
    /// The two sides differ in this number of keys.
    #[error(
        "the two sides differ in {}, listed above; all other keys were imported. Fix the causes, check that no writers \
         are running, and run the import again with --replace. If the source has changed meanwhile, empty the \
         destination's databases with FLUSHDB first, so that deleted keys do not return",
        progress::keys(*.0)
    )]
    Differences(u64),
}

impl From<Failure> for MigrationError {
    fn from(failure: Failure) -> MigrationError {
        match failure {
            Failure::Source(PageError::Written) => MigrationError::Written,
            Failure::Mismatches => MigrationError::Mismatches,
            failure => MigrationError::Incomplete(failure),
        }
    }
}

/// What ends a step.
#[derive(Debug, Error)]
pub enum Failure {
    /// The destination's password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The source failed.
    #[error("cannot copy from the source: {0}")]
    Source(#[from] PageError),
    /// The destination failed.
    #[error("cannot copy to the destination: {0}")]
    Destination(#[source] PageError),
    /// Another client has changed a key that this import was building.
    #[error("cannot copy to the destination: TRYAGAIN another client changed a staging key; run one import at a time")]
    Disturbed,
    /// A replica of the destination is in contact with the others, but not with this import.
    #[error("cannot reach replica {0} of the destination to check for other writers; name all replicas in --connect")]
    Unreachable(u32),
    /// The result would be stale or incomplete.
    #[error(transparent)]
    Gaps(#[from] Gaps),
    /// The options do not fit the servers.
    #[error("{0}")]
    Usage(String),
    /// A primary of a Redis Cluster no longer has the slots that it had.
    #[error(
        "the source is resharding or has failed over; wait until `redis-cli --cluster check` reports no open slots"
    )]
    Resharding,
    /// Many keys have changed on one side since the copy.
    #[error("too many keys differ")]
    Mismatches,
}

impl From<TargetError> for Failure {
    fn from(error: TargetError) -> Failure {
        match error {
            TargetError::Client(error) => Failure::Destination(error.into()),
            TargetError::Refused { reply, .. } => Failure::Destination(PageError::Refused(reply.to_string())),
            TargetError::Shards(_) | TargetError::Shard { .. } | TargetError::LibraryExists(_) => {
                Failure::Usage(error.to_string())
            }
            TargetError::Disturbed { .. } | TargetError::Exists { .. } => Failure::Disturbed,
        }
    }
}

/// How a key differs between the two sides.
#[derive(Debug, Error)]
pub enum Difference {
    /// The source's key cannot be copied, for this reason.
    #[error("not copied: {0}")]
    NotCopied(String),
    /// The destination's key is not what the copy left, which a writer may explain.
    #[error("{0}")]
    Mismatch(String),
}

/// Copies and compares, and reports on stderr. Returns the summary.
pub fn run(url: &RedisUrl, arguments: &ImportArguments) -> Result<String, MigrationError> {
    let replaces = arguments.migration.replace;
    let mut migration = Migration::open(url, arguments).map_err(MigrationError::Rejected)?;
    migration.prepare(replaces).map_err(MigrationError::Rejected)?;
    if replaces {
        target::begin_change(&mut migration.targets).map_err(|error| MigrationError::Rejected(error.into()))?;
    }
    let shared = match (migration.run(replaces), check_slots(&mut migration.sources)) {
        // Keys that move look like a writer, or are redirected.
        (_, Err(failure @ Failure::Resharding)) | (Err(failure), _) | (_, Err(failure)) => return Err(failure.into()),
        (Ok(shared), Ok(())) => shared,
    };
    if migration.differences > 0 {
        return Err(MigrationError::Differences(migration.differences));
    }
    // The commands may be another application's, and a refusal now would cost the whole copy.
    let is_partial = migration.is_partial()?;
    if migration.report_hazards(is_partial)? {
        return Err(MigrationError::InUse);
    }
    Ok(format!("imported {}; compared with the source, all are equal", progress::keys(shared)))
}

fn check_slots(sources: &mut Routed<Source>) -> Result<(), Failure> {
    sources.all().iter_mut().try_for_each(|it| if it.has_changed_slots()? { Err(Failure::Resharding) } else { Ok(()) })
}

/// Returns the number of keys in each database to copy, over all shards, except for empty databases.
fn total_sizes(sources: &mut Routed<Source>) -> Result<BTreeMap<u32, u64>, PageError> {
    let mut totals = BTreeMap::<u32, u64>::new();
    for source in sources.all() {
        for (database, size) in source.sizes()? {
            let total = totals.entry(database).or_default();
            *total = total.saturating_add(size);
        }
    }
    Ok(totals)
}

/// What a scan of the source does with its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    Copy,
    Compare,
}

/// Both sides of a copy from Redis.
pub struct Migration {
    sources: Routed<Source>,
    targets: Routed<Target>,
    /// The destination's database for each of the source's that can be copied.
    databases: BTreeMap<u32, Space>,
    filter: Arc<KeyFilter>,
    exemptions: Exemptions,
    accepted: Vec<Risk>,
    bar: ProgressBar,
    hasher: RandomState,
    /// The keys and libraries that have been found to differ.
    differences: u64,
    /// How many are known to be impossible to copy. These do not count toward `MAX_MISMATCHES`.
    uncopied: u64,
}

impl Migration {
    /// Connects to both sides, and checks that they fit the options.
    pub fn open(url: &RedisUrl, arguments: &ImportArguments) -> Result<Self, Failure> {
        let connection = &arguments.connection;
        let connector = connection.connector()?;
        let client = connector.connect(Timeouts::default()).map_err(TargetError::from)?;
        let mut targets = Target::open(connector, client)?;
        if !targets.current().keyspace().is_skink().map_err(Failure::Destination)? {
            return Err(Failure::Usage("--connect must name a Skink server, and --from the Redis server".into()));
        }
        let mut sources = Source::open(url, arguments, target::max_value_len(&mut targets))?;
        check_slots(&mut sources)?;
        let sizes = total_sizes(&mut sources)?;
        let mut databases: BTreeMap<u32, Space> = match (url.database, connection.connect.database()) {
            (None, None) => (0..).zip(Space::databases()).collect(),
            (Some(from), to) => to.or(Space::database(from.into())).map(|to| (from, to)).into_iter().collect(),
            (None, Some(to)) if sizes.keys().all(|from| *from == u32::from(to.get())) => {
                BTreeMap::from([(to.get().into(), to)])
            }
            (None, Some(to)) => {
                return Err(Failure::Usage(format!(
                    "--connect names database {to}, but the source has keys in another; name a database in both URLs, \
                     or in neither"
                )));
            }
        };
        if targets.current().is_shard() {
            databases.retain(|_, to| *to == Space::DEFAULT);
            if let Some(from) = sizes.keys().find(|from| !databases.contains_key(from)) {
                return Err(Failure::Usage(format!(
                    "the source has keys in database {from}, but shards have only database 0; to copy one database, \
                     end the source's URL with its number, and the destination's with /0"
                )));
            }
        }
        let mut exemptions = Exemptions::default();
        arguments.migration.ignore_client.iter().for_each(|pattern| exemptions.add(pattern));
        Ok(Migration {
            sources,
            targets,
            databases,
            filter: Arc::new(KeyFilter::new(&arguments.matches, &arguments.exclude)),
            exemptions,
            accepted: arguments.accept.clone(),
            bar: ProgressBar::hidden(),
            hasher: RandomState::new(),
            differences: 0,
            uncopied: 0,
        })
    }

    /// Fails with `advice` if a database to be filled has keys.
    pub fn check_empty(&mut self, advice: &str) -> Result<(), Failure> {
        for target in self.targets.all() {
            for database in self.databases.values() {
                target.select(*database)?;
                let size = target.keyspace().size().map_err(Failure::Destination)?;
                if size > 0 {
                    return Err(Failure::Usage(format!(
                        "the destination is not empty: database {database} has {}; {advice}",
                        progress::keys(size)
                    )));
                }
            }
        }
        Ok(())
    }

    /// Makes all checks that precede the first write, including the assessment.
    fn prepare(&mut self, replaces: bool) -> Result<(), Failure> {
        if !replaces {
            self.check_empty("pass --replace to overwrite the keys that the source also has")?;
        }
        gaps::check(self.clock_gap()?, &self.accepted)?;
        self.expect_no_writes()?;
        if self.report_hazards(true)? {
            return Err(Failure::Usage(
                "the source is still in use or may have failed over, as listed above; stop its applications, or pass \
                 --follow. Exempt what is harmless with --ignore-client and its name or address"
                    .into(),
            ));
        }
        self.assess().map_err(|failure| match failure {
            Failure::Source(PageError::Written) => {
                Failure::Usage("a client wrote to the source; stop its writers, or pass --follow".into())
            }
            failure => failure,
        })
    }

    /// Returns the lowest and the highest number of milliseconds by which the destination's clock may be ahead.
    pub fn clock_offset(&mut self) -> Result<(i64, i64), Failure> {
        let before = self.source().now_ms()?;
        let time = self.ask(|mut target| target.request(&[b"TIME"])?.time_ms().ok_or(PageError::Unexpected))?;
        let after = self.source().now_ms()?;
        Ok((time as i64 - after as i64, time as i64 - before as i64))
    }

    /// Compares the clock of each shard of the source that has expiry times with that of each shard of the destination.
    fn clock_gap(&mut self) -> Result<Option<Gap>, Failure> {
        for source in 0..self.sources.all().len() {
            if !self.sources.choose(source).has_expiries()? {
                continue;
            }
            for target in 0..self.targets.all().len() {
                self.targets.choose(target);
                let (low, high) = self.clock_offset()?;
                let skew_ms = u64::try_from(low.max(-high)).unwrap_or(0);
                if skew_ms >= CLOCK_TOLERANCE_MS {
                    let skew = milliseconds(skew_ms);
                    let problem =
                        format!("the two clocks differ by {skew}, and so would the times at which keys expire");
                    return Ok(Some(Gap::new(Risk::ClockSkew, problem, "synchronize the clocks, or pass --follow")));
                }
            }
        }
        Ok(None)
    }

    /// Fails if the source shows a gap that is not accepted. Then checks or copies its `notify-keyspace-events`.
    pub fn check_gaps(&mut self, step: Step) -> Result<(), Failure> {
        let mut found = Vec::new();
        for source in self.sources.all() {
            found.extend(source.gaps()?);
        }
        gaps::check(found, &self.accepted)?;
        Ok(gaps::check(notifications::transfer(self, step)?, &self.accepted)?)
    }

    /// Reports whether the source will work on Skink, and fails if a copy would have gaps. It looks at every key, but
    /// reads only sets whose members may expire.
    pub fn assess(&mut self) -> Result<(), Failure> {
        self.check_gaps(Step::Check)?;
        let infos: Vec<_> = self.sources.all().iter_mut().map(Source::statistics).collect::<Result<_, _>>()?;
        let destination = self.targets.current().keyspace().info().map_err(Failure::Destination)?;
        let has_cache = destination.number("cache_limit") > 0;
        let mut assessment =
            Assessment::of_servers(&infos, has_cache, |database| self.databases.contains_key(&database));
        let mut sizes = self.begin("checking")?;
        sizes.retain(|database, _| self.databases.contains_key(database));
        for (database, size) in sizes {
            for source in self.sources.all() {
                source.select(database)?;
                let (mut scan, mut total, before) = (Scan::new(size), 0, source.keyspace().info()?);
                let mut reads_sets =
                    source.keyspace().checks_member_expiry && before.has_expiring_elements(Some(database));
                while let Some(mut keys) = source.keyspace().scan(&mut scan)? {
                    let scanned = keys.len();
                    keys.retain(|key| self.filter.selects(key));
                    let infos = source.keyspace().describe_as(&keys, reads_sets)?;
                    assessment.add_keys(database, &infos, scanned - keys.len());
                    if reads_sets && let Some(key) = source.keyspace().find_expiring_set(infos)? {
                        assessment.add_expiring_set(database, &key);
                        reads_sets = false;
                    }
                    self.bar.inc(scanned as u64);
                    total += scanned as u64;
                }
                assessment.add_scan(database, total, &before, &source.keyspace().info()?);
            }
        }
        self.bar.finish_and_clear();
        assessment.print();
        Ok(gaps::check(assessment.into_gaps(), &self.accepted)?)
    }

    /// Notes that the writers of the source are meant to be stopped from now on.
    pub fn expect_no_writes(&mut self) -> Result<(), Failure> {
        Ok(self.sources.all().iter_mut().try_for_each(Source::expect_no_writes)?)
    }

    /// Accepts the hazards that have a name which matches `pattern`.
    pub fn exempt(&mut self, pattern: &str) {
        self.exemptions.add(pattern);
    }

    /// Lists the source's hazards that are not exempt, and returns whether there are any. If it `allows_commands`, a
    /// write command is only a warning.
    pub fn report_hazards(&mut self, allows_commands: bool) -> Result<bool, Failure> {
        let mut hazards = Vec::new();
        for source in self.sources.all() {
            hazards.extend(source.hazards()?);
        }
        let is_allowed = |hazard: &mut Hazard| allows_commands && matches!(hazard.subject, Subject::Command(_));
        hazards.extract_if(.., is_allowed).for_each(|hazard| warnings::warn(&hazard.description));
        let exempt = BTreeSet::from_iter(hazards.iter().filter_map(|it| self.exemptions.find(&it.subject)).cloned());
        if !exempt.is_empty() {
            warnings::warn(&format!("ignored at the source, as you asked: {}", warnings::list(exempt.into_iter())));
        }
        hazards.retain(|hazard| self.exemptions.find(&hazard.subject).is_none());
        hazards.iter().take(SHOWN_HAZARDS).for_each(|hazard| self.print_line(&hazard.description));
        if let Some(more @ 1..) = hazards.len().checked_sub(SHOWN_HAZARDS) {
            self.print_line(&format!("and {more} more; CLIENT LIST at the source shows all clients"));
        }
        Ok(!hazards.is_empty())
    }

    /// Returns whether the source has keys that are not copied.
    fn is_partial(&mut self) -> Result<bool, Failure> {
        let infos: Vec<_> = self.sources.all().iter_mut().map(Source::statistics).collect::<Result<_, _>>()?;
        let skips_database = infos.iter().flat_map(Info::databases).any(|it| !self.databases.contains_key(&it));
        Ok(skips_database || !self.filter.selects_all())
    }

    /// Returns the keys to copy.
    pub fn filter(&self) -> &Arc<KeyFilter> {
        &self.filter
    }

    pub fn sources(&mut self) -> &mut Routed<Source> {
        &mut self.sources
    }

    pub fn targets(&mut self) -> &mut Routed<Target> {
        &mut self.targets
    }

    /// Returns the current shard of the source.
    pub fn source(&mut self) -> &mut Source {
        self.sources.current()
    }

    /// Returns the current shard of the destination.
    pub fn target(&mut self) -> &mut Target {
        self.targets.current()
    }

    /// Returns the destination's database for each of the source's that can be copied.
    pub fn databases(&self) -> &BTreeMap<u32, Space> {
        &self.databases
    }

    pub fn bar(&self) -> &ProgressBar {
        &self.bar
    }

    /// Runs the three passes. Returns the number of keys that both sides have.
    fn run(&mut self, replaces: bool) -> Result<u64, Failure> {
        self.differences += self.copy_libraries(if replaces { Existing::Replace } else { Existing::Fail })?;
        self.uncopied = self.differences;
        self.pass(Pass::Copy)?;
        self.pass(Pass::Compare)?;
        let (shared, kept) = self.sweep(replaces)?;
        self.bar.finish_and_clear();
        if kept > 0 {
            warnings::warn(&format!("kept {} that only the destination has", progress::keys(kept)));
        }
        self.check_gaps(Step::Copy)?;
        self.check_writers().map(|()| shared)
    }

    /// Copies the function libraries of all shards of the source to all of the destination. Names those that it cannot
    /// copy, and returns their number.
    pub fn copy_libraries(&mut self, existing: Existing) -> Result<u64, Failure> {
        let (mut all, mut refusals) = (Libraries::new(), BTreeSet::new());
        for source in self.sources.all() {
            for (name, code) in source.keyspace().libraries()?.unwrap_or_default() {
                if all.insert(name.clone(), code.clone()).is_some_and(|other| other != code) {
                    refusals.insert(format!("library {name}: the shards of the source have different versions"));
                }
            }
        }
        for shard in 0..self.targets.all().len() {
            refusals.extend(self.retry(|this| Ok(libraries::load(this.targets.choose(shard), &all, existing)?))?);
        }
        refusals.iter().for_each(|refusal| self.print_line(refusal));
        Ok(refusals.len() as u64)
    }

    fn check_writers(&mut self) -> Result<(), Failure> {
        Ok(self.sources.all().iter_mut().try_for_each(|source| source.keyspace().check_writers())?)
    }

    /// Selects a database at all shards of the destination.
    pub fn select(&mut self, database: Space) -> Result<(), Failure> {
        (0..self.targets.all().len())
            .try_for_each(|shard| self.retry(|this| Ok(this.targets.choose(shard).select(database)?)))
    }

    /// Runs a step, and repeats it on the next server while the destination is unavailable.
    pub fn retry<T>(&mut self, mut step: impl FnMut(&mut Self) -> Result<T, Failure>) -> Result<T, Failure> {
        for _ in 0..RETRIES {
            match step(self) {
                Err(failure) if is_transient(&failure) => {}
                result => return result,
            }
            std::thread::sleep(RETRY_PAUSE);
            // If no server answers, the next attempt fails too.
            drop(self.targets.current().fail_over());
        }
        step(self)
    }

    /// Sends requests that can be repeated to the destination.
    pub fn ask<T>(&mut self, mut step: impl FnMut(Keyspace<'_>) -> Result<T, PageError>) -> Result<T, Failure> {
        self.retry(|this| step(this.targets.current().keyspace()).map_err(Failure::Destination))
    }

    /// Starts a progress bar, and returns the sizes of the source's databases.
    pub fn begin(&mut self, label: &'static str) -> Result<BTreeMap<u32, u64>, Failure> {
        let sizes = total_sizes(&mut self.sources)?;
        self.bar.finish_and_clear();
        self.bar = progress::bar(label, Unit::Keys, Some(sizes.values().copied().fold(0, u64::saturating_add)));
        Ok(sizes)
    }

    /// Prints a line about a key.
    pub fn print(&self, database: u32, key: &[u8], what: &str) {
        self.print_line(&describe_key(database.into(), key, what));
    }

    fn print_line(&self, line: &str) {
        let line = sanitize(&format!("{line}\n"));
        let _ = self.bar.suspend(|| io::stderr().write_all(line.as_bytes()));
    }

    /// Lists a difference, unless a writer turns out to be its cause.
    fn report(&mut self, database: u32, key: &[u8], difference: Difference) -> Result<(), Failure> {
        match difference {
            Difference::NotCopied(_) => self.uncopied += 1,
            Difference::Mismatch(_) => self.sources.current().keyspace().check_writers()?,
        }
        self.differences += 1;
        self.print(database, key, &difference.to_string());
        if self.differences >= self.uncopied + MAX_MISMATCHES { Err(Failure::Mismatches) } else { Ok(()) }
    }

    fn pass(&mut self, pass: Pass) -> Result<(), Failure> {
        for (from, size) in self.begin(if pass == Pass::Copy { "copying" } else { "comparing" })? {
            let to = self.databases.get(&from).copied();
            match to {
                Some(to) => self.select(to)?,
                None if pass == Pass::Copy => continue,
                None => {}
            }
            for shard in 0..self.sources.all().len() {
                self.sources.choose(shard).select(from)?;
                let mut scan = Scan::new(size);
                while let Some(mut keys) = self.sources.current().keyspace().scan(&mut scan)? {
                    self.bar.inc(keys.extract_if(.., |key| !self.filter.selects(key)).count() as u64);
                    self.visit(pass, from, &keys)?;
                }
            }
        }
        Ok(())
    }

    /// Copies or compares keys of the source's current shard and database.
    fn visit(&mut self, pass: Pass, from: u32, keys: &[Vec<u8>]) -> Result<(), Failure> {
        let infos = self.sources.current().describe_with_payloads(keys)?;
        for (shard, infos) in self.targets.partition(infos, |info| &info.key) {
            self.targets.choose(shard);
            for infos in groups(&infos, GROUP_BYTES, KeyInfo::small_bytes) {
                match pass {
                    Pass::Copy => {
                        // The comparison reports the keys that cannot be read.
                        for (info, failure) in self.copy(infos)?.iter().filter(|(_, failure)| is_rejection(failure)) {
                            self.uncopied += 1;
                            self.print(from, &info.key, &failure.to_string());
                        }
                    }
                    Pass::Compare if self.databases.contains_key(&from) => {
                        for (info, difference) in self.compare(infos, |_| false)? {
                            self.report(from, &info.key, difference)?;
                        }
                    }
                    Pass::Compare => {
                        let reason = "Skink has databases 0 to 15; name a database in both URLs";
                        for info in infos {
                            self.report(from, &info.key, Difference::NotCopied(reason.into()))?;
                        }
                    }
                }
                self.bar.inc(infos.len() as u64);
            }
        }
        Ok(())
    }

    /// Copies keys, of which the small ones have about [`GROUP_BYTES`]. Returns those that cannot be read or written.
    pub fn copy<'a>(&mut self, infos: &'a [KeyInfo]) -> Result<Vec<(&'a KeyInfo, Failure)>, Failure> {
        let mut batch = Batch::new();
        let mut others = Vec::new();
        for (info, value) in infos.iter().zip(self.sources.current().keyspace().read_small(infos)?) {
            match value {
                Some(value) => batch.push(row(info, value)),
                None => others.push(info),
            }
        }
        match self.retry(|this| Ok(this.targets.current().write(&batch, &mut Writes::new(Existing::Replace))?)) {
            // Find out which key the destination rejects.
            Err(failure) if is_rejection(&failure) => others = infos.iter().collect(),
            written => written?,
        }
        let mut failed = Vec::new();
        for info in others {
            let mut is_repeated = false;
            match self.retry(|this| this.copy_key(info, std::mem::replace(&mut is_repeated, true))) {
                Err(Failure::Source(error)) if concerns_key(&error) => failed.push((info, error.into())),
                Err(failure) if is_rejection(&failure) => failed.push((info, failure)),
                copied => copied?,
            }
        }
        Ok(failed)
    }

    /// Copies one key in pages. It joins their elements into larger parts, which it sorts if the key has no order.
    fn copy_key(&mut self, info: &KeyInfo, is_repeated: bool) -> Result<(), Failure> {
        let is_unordered = info.is_unordered();
        let limit = if is_unordered { SORTED_BYTES } else { BATCH_BYTES };
        let mut writes = Writes::new(Existing::Replace);
        // The key may have become small since an attempt that has left a staging key.
        writes.stages_all = is_repeated;
        let mut held = Vec::new();
        let mut bytes = 0;
        let mut number = 0;
        self.sources.current().keyspace().read(info, &mut |mut value| {
            bytes += value.weight();
            if let Value::Part(part) = &mut value {
                held.append(&mut part.elements);
                if !part.is_last && bytes < limit {
                    return Ok(());
                }
                if is_unordered {
                    held.sort_by_cached_key(|element| element.first().map(|member| member_hash(member)));
                }
                bytes = 0;
                number += 1;
                part.elements = std::mem::take(&mut held);
                part.number = number;
            }
            Ok(self.targets.current().write(&vec![row(info, value)], &mut writes)?)
        })
    }

    /// Compares keys, of which the small ones have about [`GROUP_BYTES`]. Returns those that differ, unless they are
    /// known to have changed.
    pub fn compare<'a>(
        &mut self,
        infos: &'a [KeyInfo],
        has_changed: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<(&'a KeyInfo, Difference)>, Failure> {
        let mut differences = Vec::new();
        let (hasher, empty) = (self.hasher.clone(), self.empty_digest());
        let digests = |values: Vec<Option<Value>>| {
            Vec::from_iter(values.into_iter().map(|value| Some(empty.with(&hasher, value?))))
        };
        let originals = digests(self.sources.current().keyspace().read_small(infos)?);
        let copies = digests(self.ask(|mut target| target.read_small(infos))?);
        let expiries =
            self.ask(|mut target| target.pipeline(infos.iter().map(|info| vec![&b"PEXPIRETIME"[..], &info.key])))?;
        for (((info, original), copy), expiry) in infos.iter().zip(originals).zip(copies).zip(expiries) {
            let is_equal = original.is_some() && original == copy && info.expires_at_ms == unsigned(&expiry);
            // A difference must show twice, because a scan repeats elements while Redis shrinks their table.
            if !is_equal
                && !has_changed(&info.key)
                && self.difference(info)?.is_some()
                && !self.has_expired(info)?
                && !has_changed(&info.key)
                && let Some(difference) = self.difference(info)?
            {
                differences.push((info, difference));
            }
        }
        Ok(differences)
    }

    /// Returns whether a stream has the same groups and counters on both sides, and about the same delivery times. Its
    /// entries are not read.
    pub fn has_equal_groups(&mut self, key: &[u8]) -> Result<bool, Failure> {
        let hasher = self.hasher.clone();
        let digest = |mut side: Keyspace<'_>| {
            let (mut digest, mut times_ms) = (Digest::default(), Vec::new());
            let read = pages::read_groups(&mut |request| side.request(request), key, &mut |element| {
                if let [kind, _, _, _, time, _] = element.as_slice()
                    && kind == b"pending"
                {
                    times_ms.push(String::from_utf8_lossy(time).parse::<u64>().unwrap_or(0));
                }
                let part = Part { value_type: ValueType::Stream, number: 1, is_last: false, elements: vec![element] };
                digest = digest.with(&hasher, Value::Part(part));
                Ok(())
            });
            match read {
                Err(error) if !concerns_key(&error) => Err(error),
                read => Ok(read.ok().map(|()| (digest, times_ms))),
            }
        };
        let Some((original, times_ms)) = digest(self.source().keyspace())? else { return Ok(false) };
        let Some((copy, copied_ms)) = self.ask(digest)? else { return Ok(false) };
        let is_close = |(time_ms, copied_ms): (u64, u64)| time_ms.abs_diff(copied_ms) <= CLOCK_TOLERANCE_MS;
        Ok(original == copy && times_ms.into_iter().zip(copied_ms).all(is_close))
    }

    fn has_expired(&mut self, info: &KeyInfo) -> Result<bool, PageError> {
        let Some(at_ms) = info.expires_at_ms else { return Ok(false) };
        Ok(at_ms.saturating_sub(CLOCK_TOLERANCE_MS) <= self.sources.current().now_ms()?)
    }

    /// Returns the digest that a comparison starts from.
    fn empty_digest(&mut self) -> Digest {
        Digest::at(self.target().now_ms())
    }

    /// Returns whether a key of the destination is a hash whose fields have all expired, or are about to.
    fn has_only_expiring_fields(&mut self, info: &KeyInfo) -> Result<bool, Failure> {
        let (hasher, empty) = (self.hasher.clone(), self.empty_digest());
        Ok(is_hash(info)
            && match self.ask(|target| empty.of_key(&hasher, target, info))? {
                Ok(digest) => digest.count == 0,
                Err(error) => matches!(error, PageError::Unexpected),
            })
    }

    /// Reads a key on both sides, and says how they differ.
    fn difference(&mut self, info: &KeyInfo) -> Result<Option<Difference>, Failure> {
        let (hasher, empty) = (self.hasher.clone(), self.empty_digest());
        let digest = |side: Keyspace<'_>, info: &KeyInfo| empty.of_key(&hasher, side, info);
        let original = match digest(self.sources.current().keyspace(), info)? {
            // The hash may be gone by the time that the copy is read.
            Ok(original) if is_hash(info) && original.count == 0 => return Ok(None),
            Ok(original) => original,
            Err(_)
                if is_hash(info) && self.source().keyspace().describe(std::slice::from_ref(&info.key))?.is_empty() =>
            {
                return Ok(None);
            }
            Err(error) => return Ok(Some(Difference::NotCopied(error.to_string()))),
        };
        let value_type = |info: &KeyInfo| info.shape.as_ref().ok().map(|shape| shape.value_type);
        let Some(copied) = self.ask(|mut target| target.describe(std::slice::from_ref(&info.key)))?.pop() else {
            return Ok(Some(Difference::Mismatch("missing in the destination".into())));
        };
        let copy = match self.ask(|target| digest(target, &copied))? {
            Ok(copy) => copy,
            Err(error) => return Ok(Some(Difference::Mismatch(format!("unreadable in the destination: {error}")))),
        };
        let what = if value_type(&copied) != value_type(info) {
            "the type differs"
        } else if copy.value != original.value {
            "the value differs"
        } else if copy != original {
            "the consumer groups differ"
        } else if copied.expires_at_ms != info.expires_at_ms {
            "the expiry differs"
        } else {
            return Ok(None);
        };
        Ok(Some(Difference::Mismatch(what.into())))
    }

    /// Scans the destination. Returns the number of keys that both sides have, and the number that only the destination
    /// has and keeps. Without `keeps_extra_keys`, those count as differences instead.
    fn sweep(&mut self, keeps_extra_keys: bool) -> Result<(u64, u64), Failure> {
        let source_sizes = self.begin("finishing")?;
        let mut shared = 0;
        let mut kept = 0;
        let shards = 0..self.targets.all().len();
        for (shard, (from, to)) in Vec::from_iter(shards.flat_map(|shard| repeat(shard).zip(self.databases.clone()))) {
            self.retry(|this| Ok(this.targets.choose(shard).select(to)?))?;
            let size = self.ask(|mut target| target.size())?;
            if size == 0 {
                continue;
            }
            let mut scan = Scan::new(size);
            while let Some(mut keys) = self.ask(|mut target| target.scan(&mut scan))? {
                self.bar.inc(keys.len() as u64);
                keys.retain(|key| self.filter.selects(key) || is_staging_key(key));
                let scanned = keys.len() as u64;
                let extra = if source_sizes.contains_key(&from) { self.missing_keys(from, keys)? } else { keys };
                shared += scanned - extra.len() as u64;
                for info in self.ask(|mut target| target.describe(&extra))? {
                    if is_staging_key(&info.key) {
                        self.ask(|mut target| target.request(&[b"DEL", &info.key]))?;
                    } else if self.has_expired(&info)? || self.has_only_expiring_fields(&info)? {
                        continue;
                    } else if keeps_extra_keys {
                        kept += 1;
                        if kept <= SHOWN_KEPT {
                            self.print(to.get().into(), &info.key, "only in the destination");
                        }
                    } else {
                        let difference = Difference::Mismatch("only in the destination".into());
                        self.report(to.get().into(), &info.key, difference)?;
                    }
                }
            }
        }
        Ok((shared, kept))
    }

    /// Returns those of the keys that a database of the source does not have.
    fn missing_keys(&mut self, database: u32, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, PageError> {
        let mut missing = Vec::new();
        for (shard, keys) in self.sources.partition(keys, Vec::as_slice) {
            missing.extend(self.sources.choose(shard).missing_keys(database, keys)?);
        }
        Ok(missing)
    }
}

fn is_hash(info: &KeyInfo) -> bool {
    info.shape.as_ref().is_ok_and(|shape| shape.value_type == ValueType::Hash)
}

fn row(info: &KeyInfo, value: Value) -> (Place, Record) {
    (Place::NONE, Record { database: None, key: info.key.clone(), value, expires_at_ms: info.expires_at_ms })
}

/// Returns whether the destination is unavailable, so that the step may succeed later or on another server.
fn is_transient(failure: &Failure) -> bool {
    match failure {
        Failure::Destination(PageError::Client(_)) | Failure::Disturbed | Failure::Unreachable(_) => true,
        Failure::Destination(PageError::Refused(text)) => {
            // A replica that is cut off redirects to another one of its shard.
            let code = ErrorCode::of(text);
            matches!(code, ErrorCode::Uncertain | ErrorCode::ClusterDown | ErrorCode::TryAgain | ErrorCode::Moved)
        }
        _ => false,
    }
}

/// Returns whether the destination has rejected the contents of a write.
pub fn is_rejection(failure: &Failure) -> bool {
    matches!(failure, Failure::Destination(PageError::Refused(text)) if ErrorCode::of(text) == ErrorCode::Generic)
}
