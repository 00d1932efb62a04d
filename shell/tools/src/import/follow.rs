//! `skink import --from --follow`: copies a Redis server that is in use. See `docs/decisions/0036-live-import.md`.
//!
//! After one pass over the source, **every key is either dirty or equal on both sides**. Here, a dirty key is one that
//! must be copied again. The [`tracker`] makes a key dirty when it changes, and each round copies and compares the
//! dirty keys. Rounds repeat until the operator stops the source's writers and confirms that. `finish` then reads only
//! the dirty keys, which keeps the stop, the application's downtime, short.
//!
//! Whatever else could break that invariant is observed every second. It ends the import, or leaves a [`Doubt`] that a
//! comparison resolves: commands that tracking misses, [other writers](super::audit) at the destination, and clocks.

mod error;
mod operator;
mod sorted_set;
mod tracker;

pub use error::FollowError;

use super::audit::{Audit, Writers};
use super::gaps::Gaps;
use super::keyspace::{GROUP_BYTES, KeyInfo, Scan, groups};
use super::migration::{CLOCK_TOLERANCE_MS, Difference, Failure, Migration, Pass};
use super::notifications::Step;
use super::warnings;
use super::writers::ask_info;
use super::writes::{is_staging_key, staging_key};
use crate::arguments::{Existing, ImportArguments};
use crate::client::info::{CHANGES, Info};
use crate::client::{ErrorCode, RedisUrl, Reply, Timeouts};
use crate::dump::pages::PageError;
use crate::terminal::numbers::{milliseconds, thousands};
use crate::terminal::progress;
use error::Cause;
use operator::{Operator, QUIET_TIME, Round, say};
use skink_commands::command::MAX_KEY_LEN;
use skink_commands::key::ValueType;
use sorted_set::Update;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracker::{Names, Tracker, require};

/// The number of keys that are copied together.
const BATCH_LEN: usize = 1000;
/// The pause between two rounds, which a confirmation ends.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// A connection counts as lost after this long without a reply. At the destination, the import then fails over.
const SOURCE_SILENCE: Duration = Duration::from_secs(15);
const DESTINATION_SILENCE: Duration = Duration::from_secs(60);
/// How often one confirmation starts a last round, if each leaves a doubt about all keys.
const FINISH_ATTEMPTS: u32 = 3;
/// The most keys that are listed at a time.
const SHOWN_KEYS: usize = 10;
/// The stream commands that only read, or that tracking reports. Any other may change groups or counters unreported.
const TRACKED_STREAM_COMMANDS: [&str; 9] =
    ["xadd", "xdel", "xinfo", "xlen", "xpending", "xrange", "xread", "xrevrange", "xtrim"];

/// Copies until the operator has stopped the writers and both sides are equal, and reports on stderr. Returns the
/// summary.
pub fn run(url: &RedisUrl, arguments: &ImportArguments) -> Result<String, FollowError> {
    let mut follower = Follower::open(url, arguments).map_err(FollowError::Rejected)?;
    follower.run().map_err(FollowError::Incomplete)
}

/// What may differ although it is not dirty.
#[derive(Default)]
struct Doubt {
    /// The groups and counters of streams.
    groups: bool,
    /// The lengths of strings: a `BITFIELD` that overflows can create or extend one unreported.
    lengths: bool,
    /// Any key, because one side's statistics were reset or cannot be compared with the previous ones.
    everything: bool,
}

/// The first keys of each kind that are dirty after the last round, each with its database and a description.
#[derive(Default)]
struct Findings {
    /// Those that are not equal on both sides.
    differing: Vec<(u32, Vec<u8>, String)>,
    /// Those that the source has, so that expiry does not explain their change.
    changed: Vec<(u32, Vec<u8>, String)>,
}

struct Follower {
    migration: Migration,
    tracker: Tracker,
    audit: Audit,
    operator: Operator,
    /// The database that the source's URL names.
    only: Option<u32>,
    /// The source's latest `INFO`, and when it was read.
    info: Info,
    observed: Instant,
    doubt: Doubt,
    /// The databases that have had keys. Tracking names no database, so a dirty key is looked up in each of them.
    databases: BTreeSet<u32>,
    /// The keys that were streams when they were last read.
    streams: Names,
    /// Whether any of them has had a consumer group.
    has_groups: bool,
    /// The keys that were reported because they cannot be copied, and how many such keys this round has found.
    reported: BTreeSet<Vec<u8>>,
    uncopied: u64,
    /// The duration of the latest pass over all keys.
    pass_time: Duration,
}

impl Follower {
    fn open(url: &RedisUrl, arguments: &ImportArguments) -> Result<Follower, Cause> {
        if arguments.migration.replace {
            return Err(Cause::Replace);
        }
        let operator = Operator::attach()?;
        let mut migration = Migration::open(url, arguments)?;
        if migration.source().keyspace().client.is_cluster() {
            return Err(Cause::Sharded("source"));
        } else if migration.target().is_shard() {
            return Err(Cause::Sharded("destination"));
        }
        let timeouts = Timeouts { silence: DESTINATION_SILENCE, ..Timeouts::default() };
        migration.target().set_timeouts(timeouts).map_err(|error| Failure::Destination(error.into()))?;
        let (tracker, info) = start_tracking(&mut migration)?;
        // Connecting to the replicas runs a statement, so the second reading is the first that counts. The check for
        // keys comes after it, so that no write falls between the two.
        let mut audit = Audit::default();
        for _ in 0..2 {
            migration.retry(|migration| audit.check(migration.target()))?;
        }
        migration.check_empty(
            "--follow needs an empty one. If an earlier import has left these keys, remove them with FLUSHALL (FLUSHDB \
             if you copy one database)",
        )?;
        let mut follower = Follower {
            migration,
            tracker,
            audit,
            operator,
            only: url.database,
            info,
            observed: Instant::now(),
            doubt: Doubt::default(),
            databases: BTreeSet::new(),
            streams: Names::default(),
            has_groups: false,
            reported: BTreeSet::new(),
            uncopied: 0,
            pass_time: Duration::ZERO,
        };
        follower.align_clocks()?;
        follower.observe()?;
        follower.check_databases()?;
        follower.migration.assess()?;
        Ok(follower)
    }

    fn run(&mut self) -> Result<String, Cause> {
        say("copying all keys; keep the application running until the import is ready");
        self.migration.copy_libraries(Existing::Replace)?;
        self.pass(Pass::Copy)?;
        loop {
            let round = self.round()?;
            self.operator.report(&round, if self.doubt.lengths { self.pass_time } else { Duration::ZERO });
            if self.operator.confirms_within(ROUND_PAUSE)?
                && let Some(summary) = self.finish()?
            {
                return Ok(summary);
            }
        }
    }

    /// Shifts all copied times if the clocks differ. Otherwise sessions would end early, or return after their end.
    fn align_clocks(&mut self) -> Result<(), Cause> {
        let mut read = || self.migration.clock_offset();
        let readings = [read()?, read()?, read()?];
        let (low, high) = readings.into_iter().fold((i64::MIN, i64::MAX), |a, b| (a.0.max(b.0), a.1.min(b.1)));
        let limit = CLOCK_TOLERANCE_MS as i64 / 2;
        if low > limit || high < -limit {
            let offset_ms = low.midpoint(high);
            self.migration.source().shift_times(offset_ms);
            warnings::warn(&format!(
                "the destination's clock is {} {} the source's; expiry times are shifted by as much, so that keys keep \
                 their time to live",
                milliseconds(offset_ms.unsigned_abs()),
                if offset_ms > 0 { "ahead of" } else { "behind" }
            ));
        }
        Ok(())
    }

    /// Looks for all that can make a key differ without being reported by the tracker.
    fn observe(&mut self) -> Result<(), Cause> {
        self.observed = Instant::now();
        self.tracker.check()?;
        self.operator.check()?;
        let info = self.migration.source().statistics()?;
        if !info.counts_changes() {
            return Err(Cause::Refused { command: "INFO all".into(), reply: "an error".into() });
        }
        let had_only_copied_databases = self.check_databases().is_ok();
        let (before, now) = (std::mem::replace(&mut self.info, info), &self.info);
        let has_run = |is_counted: fn(&str) -> bool| before.calls(is_counted) != now.calls(is_counted);
        // The import itself sends `INFO`, so a count of those calls that has not grown shows a reset of the statistics.
        if !now.is("role", "master") {
            return Err(Cause::Replica);
        } else if before.text("cmdstat_config|resetstat") != now.text("cmdstat_config|resetstat")
            || before.calls(|name| name == "info") >= now.calls(|name| name == "info")
        {
            self.doubt.everything = true;
        } else if has_run(|name| name == "swapdb") {
            return Err(Cause::Swapped);
        }
        // A blocking `XREADGROUP` creates its consumer at once, but Redis counts it only if it gets a reply.
        self.doubt.groups |= self.has_groups || has_run(is_untracked_stream_command);
        if has_run(|name| name == "bitfield") && !std::mem::replace(&mut self.doubt.lengths, true) {
            self.warn("the source runs BITFIELD, which can change a key unreported, so the stop compares all keys");
        }
        self.databases.extend(self.info.databases().filter(|it| self.migration.databases().contains_key(it)));
        if had_only_copied_databases && let Err(cause) = self.check_databases() {
            self.warn(&cause.to_string());
        }
        let (low, high) = self.migration.clock_offset()?;
        if low > CLOCK_TOLERANCE_MS as i64 || high < -(CLOCK_TOLERANCE_MS as i64) {
            return Err(Cause::ClockJump);
        }
        match self.migration.retry(|migration| self.audit.check(migration.target()))? {
            Writers::OnlyImport => {}
            Writers::Others => return Err(Cause::OtherWriter),
            Writers::Unknown => self.doubt.everything = true,
        }
        Ok(())
    }

    fn observe_if_due(&mut self) -> Result<(), Cause> {
        if self.observed.elapsed() >= OBSERVE_INTERVAL { self.observe() } else { Ok(()) }
    }

    fn warn(&self, warning: &str) {
        self.migration.bar().suspend(|| warnings::warn(warning));
    }

    /// Fails if the source has keys to copy in a database that has no counterpart.
    fn check_databases(&self) -> Result<(), Cause> {
        let is_left_out = |it: &u32| self.only.is_none_or(|only| only == *it) && !self.is_copied(*it);
        self.info.databases().find(is_left_out).map_or(Ok(()), |database| Err(Cause::Database(database)))
    }

    fn is_copied(&self, database: u32) -> bool {
        self.migration.databases().contains_key(&database)
    }

    /// Selects a copied database of the source, and its counterpart.
    fn select(&mut self, database: u32) -> Result<(), Cause> {
        self.migration.source().select(database)?;
        Ok(self.migration.select(self.migration.databases()[&database])?)
    }

    /// Runs `step` on batches of `names`, in each database.
    fn in_batches(
        &mut self,
        names: &[Vec<u8>],
        mut step: impl FnMut(&mut Follower, u32, &[Vec<u8>]) -> Result<(), Cause>,
    ) -> Result<(), Cause> {
        for database in self.databases.clone() {
            for names in names.chunks(BATCH_LEN) {
                self.select(database)?;
                step(self, database, names)?;
                self.observe_if_due()?;
            }
        }
        Ok(())
    }

    /// Scans the source, and copies or only compares each key. Those that are not equal then become dirty.
    fn pass(&mut self, pass: Pass) -> Result<(), Cause> {
        let (started, label) = (Instant::now(), if pass == Pass::Copy { "copying" } else { "comparing" });
        let mut sizes = self.migration.begin(label)?;
        sizes.retain(|database, _| self.is_copied(*database));
        for (database, size) in sizes {
            self.databases.insert(database);
            self.select(database)?;
            let mut scan = Scan::of_whole_keys(size);
            while let Some(mut names) = self.migration.source().keyspace().scan(&mut scan)? {
                let scanned = names.len() as u64;
                names.retain(|name| self.migration.filter().selects(name));
                let infos = self.migration.source().describe_with_payloads(&names)?;
                let infos = self.examine(infos)?;
                if pass == Pass::Copy {
                    self.copy(database, &infos)?;
                }
                // In the first pass, the destination has no earlier copy of a key that the source has lost.
                self.mark_differences(if pass == Pass::Copy { &[] } else { &names }, infos)?;
                let bar = self.migration.bar();
                bar.inc(scanned);
                if bar.is_hidden() && self.operator.is_report_due() {
                    let total = progress::keys(bar.length().unwrap_or(0).max(bar.position()));
                    say(&format!("{label}: {} of about {total}", thousands(bar.position())));
                }
                self.observe_if_due()?;
            }
        }
        self.migration.bar().finish_and_clear();
        self.pass_time = started.elapsed();
        Ok(())
    }

    /// Compares all keys of both sides, which resolves every doubt so far.
    fn compare_all(&mut self) -> Result<(), Cause> {
        self.doubt = Doubt::default();
        self.pass(Pass::Compare)?;
        for (from, to) in self.migration.databases().clone() {
            self.migration.select(to)?;
            let mut scan = Scan::new(self.migration.ask(|mut target| target.size())?);
            while let Some(names) = self.migration.ask(|mut target| target.scan(&mut scan))? {
                if !names.is_empty() {
                    self.databases.insert(from);
                    let extra = self.migration.source().missing_keys(from, names)?;
                    extra.iter().try_for_each(|name| self.tracker.mark(name))?;
                }
                self.observe_if_due()?;
            }
        }
        Ok(())
    }

    /// Makes the streams dirty whose groups or counters differ, if that is in doubt.
    fn compare_groups(&mut self) -> Result<(), Cause> {
        if !std::mem::take(&mut self.doubt.groups) {
            return Ok(());
        }
        self.in_batches(&self.streams.to_vec(), |this, _, names| {
            for info in this.describe(names)?.iter().filter(|info| is_stream(info)) {
                if !this.tracker.is_dirty(&info.key) && !this.migration.has_equal_groups(&info.key)? {
                    this.tracker.mark(&info.key)?;
                }
            }
            Ok(())
        })
    }

    /// Copies all that has changed before this call.
    fn round(&mut self) -> Result<Round, Cause> {
        self.observe()?;
        if self.doubt.everything {
            say("comparing all keys again, because a replica has failed or a server's statistics have a gap");
            self.compare_all()?;
        }
        let started = Instant::now();
        self.compare_groups()?;
        let names = self.take_dirty()?;
        names.iter().for_each(|name| self.streams.remove(name));
        self.uncopied = 0;
        self.in_batches(&names, Follower::refresh)?;
        Ok(Round { keys: names.len() as u64, uncopied: self.uncopied, time: started.elapsed() })
    }

    fn take_dirty(&mut self) -> Result<Vec<Vec<u8>>, Cause> {
        let names = self.tracker.take()?;
        // One of them may be the first key of its database.
        self.observe().map(|()| names)
    }

    /// Makes keys of the selected database equal, or dirty again.
    fn refresh(&mut self, database: u32, names: &[Vec<u8>]) -> Result<(), Cause> {
        let (mut infos, mut names) = (Vec::new(), names.to_vec());
        for info in self.describe(&names)? {
            match sorted_set::update(&mut self.migration, &info)? {
                Update::Unsuitable => {
                    infos.push(info);
                    continue;
                }
                Update::Torn => self.tracker.mark(&info.key)?,
                Update::Done => {}
            }
            names.retain(|name| *name != info.key);
        }
        // No old copy may remain of a key that is deleted, about to expire, or impossible to copy.
        self.delete(&names)?;
        self.copy(database, &infos)?;
        self.mark_differences(&[], infos)
    }

    /// Describes those of the keys that the source has.
    fn describe(&mut self, names: &[Vec<u8>]) -> Result<Vec<KeyInfo>, Cause> {
        let infos = self.migration.source().keyspace().describe(names)?;
        self.examine(infos)
    }

    /// Corrects the source's descriptions, and remembers the streams among them.
    fn examine(&mut self, described: Vec<KeyInfo>) -> Result<Vec<KeyInfo>, Cause> {
        let mut source = self.migration.source().keyspace();
        let mut infos = Vec::new();
        for mut info in described {
            // An overlong key is described without being looked up.
            if info.key.len() > MAX_KEY_LEN && source.request(&[b"TYPE", &info.key])?.to_string() == "none" {
                continue;
            } else if is_staging_key(&info.key) {
                info.shape =
                    Err("it is left over from an import, whose staging keys have such names; delete it".into());
            } else if is_stream(&info) {
                self.streams.insert(&info.key)?;
            }
            infos.push(info);
        }
        if !self.has_groups {
            let streams = infos.iter().filter(|info| is_stream(info));
            let replies = source.pipeline(streams.map(|info| vec![&b"XINFO"[..], b"GROUPS", &info.key]))?;
            self.has_groups = replies.iter().any(|groups| groups.items().is_some_and(|groups| !groups.is_empty()));
        }
        Ok(infos)
    }

    /// Returns those of the keys that the destination has, each with its expiry time or `u64::MAX`.
    fn find_copies<'a>(&mut self, names: &[&'a [u8]]) -> Result<Vec<(&'a [u8], u64)>, Failure> {
        self.migration.ask(|mut target| {
            let requests = names.iter().map(|name| vec![b"PEXPIRETIME".as_slice(), name]);
            let find = |(name, reply): (&&'a [u8], Reply)| match reply {
                Reply::Integer(-2) => None,
                Reply::Integer(at_ms) => Some(Ok((*name, u64::try_from(at_ms).unwrap_or(u64::MAX)))),
                reply => Some(Err(PageError::Refused(reply.to_string()))),
            };
            names.iter().zip(target.pipeline(requests)?).filter_map(find).collect()
        })
    }

    /// Deletes those of the keys that the destination has.
    fn delete(&mut self, names: &[Vec<u8>]) -> Result<(), Failure> {
        let copies = self.find_copies(&Vec::from_iter(possible_keys(names)))?;
        if copies.is_empty() {
            return Ok(());
        }
        let request = || [b"DEL".to_vec()].into_iter().chain(copies.iter().map(|(name, _)| name.to_vec())).collect();
        self.migration.retry(|migration| Ok(migration.target().execute([request()])?))
    }

    /// Copies keys. Those for which that fails become dirty, so each round tries them again.
    fn copy(&mut self, database: u32, infos: &[KeyInfo]) -> Result<(), Cause> {
        for infos in groups(infos, GROUP_BYTES, KeyInfo::small_bytes) {
            let failed = self.migration.copy(infos)?;
            for (info, failure) in &failed {
                self.tracker.mark(&info.key)?;
                let reason = match failure {
                    Failure::Source(error) if may_have_changed(error) => continue,
                    Failure::Source(error) | Failure::Destination(error) => error.to_string(),
                    failure => failure.to_string(),
                };
                self.uncopied += 1;
                if self.reported.len() < SHOWN_KEYS && self.reported.insert(info.key.clone()) {
                    self.migration.print(database, &info.key, &Difference::NotCopied(reason).to_string());
                }
            }
            let is_cluster = self.migration.target().keyspace().client.is_cluster();
            self.delete(&Vec::from_iter(failed.iter().map(|(info, _)| staging_key(&info.key, is_cluster))))?;
        }
        Ok(())
    }

    /// Compares the keys of `infos`, and checks that the destination lacks the rest of `names`. Returns the
    /// differences, except those of keys to `skip`. A key that is about to expire counts as absent.
    fn differences(
        &mut self,
        names: &[Vec<u8>],
        mut infos: Vec<KeyInfo>,
        skip: fn(&Tracker, &[u8]) -> bool,
    ) -> Result<Vec<(Vec<u8>, String)>, Cause> {
        let soon_ms = self.migration.source().now_ms()? + CLOCK_TOLERANCE_MS;
        infos.retain(|info| info.expires_at_ms.is_none_or(|at_ms| at_ms > soon_ms));
        let mut differences = Vec::new();
        for infos in groups(&infos, GROUP_BYTES, KeyInfo::small_bytes) {
            let found = self.migration.compare(infos, |name| skip(&self.tracker, name))?;
            differences.extend(found.into_iter().map(|(info, difference)| (info.key.clone(), difference.to_string())));
        }
        let present = BTreeSet::from_iter(infos.iter().map(|info| info.key.as_slice()));
        let copies = self.find_copies(&Vec::from_iter(possible_keys(names).filter(|name| !present.contains(name))))?;
        let extra = copies.into_iter().filter(|(_, at_ms)| *at_ms > soon_ms);
        differences.extend(extra.map(|(name, _)| (name.to_vec(), "deleted at the source".into())));
        Ok(differences)
    }

    fn mark_differences(&mut self, names: &[Vec<u8>], infos: Vec<KeyInfo>) -> Result<(), Cause> {
        self.differences(names, infos, Tracker::is_dirty)?.iter().try_for_each(|(name, _)| self.tracker.mark(name))
    }

    /// Acts on a confirmation: runs a last round, and then checks that the sides are equal and that the source is no
    /// longer in use. Returns the summary if so. Otherwise it prints the first obstacle, and the rounds go on.
    fn finish(&mut self) -> Result<Option<String>, Cause> {
        let started = Instant::now();
        say("finishing: copying the last changes");
        self.operator.take_exemptions().iter().for_each(|pattern| self.migration.exempt(pattern));
        self.migration.expect_no_writes()?;
        // Tracking does not report changes to libraries.
        let uncopied_libraries = self.migration.copy_libraries(Existing::Replace)?;
        self.observe()?;
        let changes = self.info.number(CHANGES);
        if self.doubt.lengths {
            self.compare_all()?;
        }
        let mut attempts = 1..=FINISH_ATTEMPTS;
        let (found, size) = loop {
            self.round()?;
            std::thread::sleep(QUIET_TIME.saturating_sub(started.elapsed()));
            let (found, size) = (self.check_dirty()?, self.size()?);
            self.observe()?;
            if !self.doubt.everything || !found.differing.is_empty() || attempts.next() == Some(FINISH_ATTEMPTS) {
                break (found, size);
            }
        };
        // A client that leaves before this check has made all its changes before the next one.
        let has_hazards = self.migration.report_hazards(false)?;
        let found = if found.differing.is_empty() { self.check_dirty()? } else { found };
        self.observe()?;
        // The counter also reveals a writer whose changes the last round has copied. It covers all keys.
        let is_whole = self.migration.filter().selects_all() && self.info.databases().all(|it| self.is_copied(it));
        let is_written = self.info.number(CHANGES) > changes && is_whole;
        let obstacle = if !found.differing.is_empty() {
            "the keys above have changed since the confirmation, or cannot be copied".into()
        } else if uncopied_libraries > 0 {
            "the function libraries above cannot be copied; correct or delete them at the source".into()
        } else if is_written {
            "a client has written to the source since the confirmation".into()
        } else if has_hazards {
            "the source is still in use or may have failed over, as listed above (only if one of those is harmless, enter \
             the word ignore and its name or address)"
                .into()
        } else if self.audit.has_blocked_clients() {
            "a client of the destination is waiting in a blocking command, and must not be connected yet".into()
        } else if self.doubt.lengths {
            "a client has run BITFIELD at the source since the confirmation".into()
        } else if self.doubt.everything {
            "replicas of the destination keep failing, or a server's statistics keep being reset".into()
        } else if let Err(cause) = self.check_databases() {
            cause.to_string()
        } else if let Some(gaps) = self.close_gaps()? {
            gaps.to_string()
        } else {
            let (keys, time) = (progress::keys(size), milliseconds(started.elapsed().as_millis() as u64));
            return Ok(Some(format!(
                "imported {keys}; both sides are equal, {time} after the confirmation. Start the clients on Skink"
            )));
        };
        self.operator.expect_confirmation();
        let shown = if found.differing.is_empty() && is_written { found.changed } else { found.differing };
        shown.iter().for_each(|(database, key, what)| self.migration.print(*database, key, what));
        say(&format!(
            "nothing is finished: {obstacle}. Do not use Skink yet. The import keeps following: stop all writers, \
             including idle workers and schedulers, then press Enter again"
        ));
        Ok(None)
    }

    /// Copies `notify-keyspace-events`. Returns the gaps instead, if any have appeared: things that the copy would
    /// lack. The operator may still fix those, so they are no error.
    fn close_gaps(&mut self) -> Result<Option<Gaps>, Failure> {
        match self.migration.check_gaps(Step::Copy) {
            Err(Failure::Gaps(gaps)) => Ok(Some(gaps)),
            checked => checked.map(|()| None),
        }
    }

    /// Compares the keys that have changed since the last round, or that it could not copy. They stay dirty.
    fn check_dirty(&mut self) -> Result<Findings, Cause> {
        self.observe()?;
        self.compare_groups()?;
        let names = self.take_dirty()?;
        let mut found = Findings::default();
        self.in_batches(&names, |this, database, names| {
            if found.differing.len() < SHOWN_KEYS {
                let infos = this.describe(names)?;
                found.changed.extend(infos.iter().map(|info| (database, info.key.clone(), "changed".into())));
                let differences = this.differences(names, infos, |_, _| false)?;
                found.differing.extend(differences.into_iter().map(|(key, what)| (database, key, what)));
                [&mut found.changed, &mut found.differing].into_iter().for_each(|keys| keys.truncate(SHOWN_KEYS));
            }
            Ok(())
        })?;
        names.iter().try_for_each(|name| self.tracker.mark(name)).map(|()| found)
    }

    /// Returns the number of keys in the destination. Only a replica that is in contact with a quorum answers.
    fn size(&mut self) -> Result<u64, Cause> {
        self.databases.clone().into_iter().try_fold(0, |size, database| {
            self.select(database)?;
            Ok(size + self.migration.ask(|mut target| target.size())?)
        })
    }
}

/// Checks that the source can be followed, and starts to track it. Also returns its `INFO` from before the first copy.
fn start_tracking(migration: &mut Migration) -> Result<(Tracker, Info), Cause> {
    let mut second = migration.source().connect_again()?;
    let first = migration.source().keyspace().client;
    for client in [&mut *first, &mut second] {
        client.set_timeouts(Timeouts { silence: SOURCE_SILENCE, ..Timeouts::default() }).map_err(PageError::from)?;
    }
    // The key stands for any key that a narrower pattern than `~*` would hide.
    ["INFO server", "TIME", "TYPE \u{1}"].into_iter().try_for_each(|command| require(first, command))?;
    let info = ask_info(first, &[b"INFO", b"all"])?;
    if info.calls(|name| name == "info") == 0 || !info.counts_changes() {
        return Err(Cause::Refused { command: "INFO all".into(), reply: "no commandstats or no persistence".into() });
    } else if ask_info(&mut second, &[b"INFO", b"server"])?.text("run_id") != info.text("run_id") {
        return Err(Cause::SeveralServers);
    }
    Ok((Tracker::start(second, Arc::clone(migration.filter()))?, info))
}

fn is_untracked_stream_command(name: &str) -> bool {
    name.starts_with('x') && !TRACKED_STREAM_COMMANDS.contains(&name.split('|').next().unwrap_or(name))
}

/// Returns whether a key that changes while it is read explains this error.
fn may_have_changed(error: &PageError) -> bool {
    match error {
        PageError::Unsupported(text) => ErrorCode::of(text) == ErrorCode::WrongType,
        PageError::Refused(text) => ErrorCode::of(text) != ErrorCode::NoPerm,
        _ => true,
    }
}

fn is_stream(info: &KeyInfo) -> bool {
    info.shape.as_ref().is_ok_and(|shape| shape.value_type == ValueType::Stream)
}

/// Returns the names that are short enough for Skink.
fn possible_keys(names: &[Vec<u8>]) -> impl Iterator<Item = &[u8]> {
    names.iter().map(Vec::as_slice).filter(|name| name.len() <= MAX_KEY_LEN)
}
