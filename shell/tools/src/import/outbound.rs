//! `skink export --to`: an import in the other direction. The records of an export are written to Redis as an import
//! writes them to Skink, and then passed once more to be compared.

use super::BATCH_RECORDS;
use super::audit::{Audit, Writers};
use super::digest::Digest;
use super::keyspace::{GROUP_BYTES, KeyInfo, Keyspace, groups};
use super::libraries::{self, Libraries};
use super::migration::{CLOCK_TOLERANCE_MS, Failure};
use super::notifications;
use super::rewriter::Rewriter;
use super::routed::Routed;
use super::source::with_option_prefix;
use super::target::{Target, TargetError};
use crate::arguments::{DestinationArguments, Existing};
use crate::client::{AccessArguments, Connector, RedisUrl, Timeouts};
use crate::dump::pages::PageError;
use crate::dump::{Record, Value, describe_key, payload};
use crate::terminal::{progress, report};
use skink_commands::command::DEFAULT_MAX_VALUE_LEN;
use skink_commands::key::Space;
use std::collections::BTreeMap;
use std::hash::RandomState;
use std::iter::repeat;
use thiserror::Error;

/// The most differences that are listed.
const SHOWN_DIFFERENCES: u64 = 100;

/// Why a copy to Redis failed.
#[derive(Debug, Error)]
pub enum OutboundError {
    /// The destination does not fit, or cannot be reached.
    #[error("{0}")]
    Unfit(String),
    /// A request to the destination failed.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// A key of the destination cannot be read.
    #[error("cannot read the destination: {0}")]
    Read(#[from] PageError),
    /// Skink's clients have written, or are waiting for jobs.
    #[error("Skink still has a writer; stop all applications, including idle queue workers and schedulers")]
    Writer,
    /// A replica cannot be asked for its writers, or has restarted.
    #[error("cannot check every replica for writers: {0}")]
    Unaudited(String),
    /// This many keys differ.
    #[error("the two sides differ in {}, of which the first are listed above", progress::keys(*.0))]
    Differences(u64),
}

/// Detects clients that write to any replica of any shard of Skink.
pub struct WriterWatch(Routed<Target>, Vec<Audit>);

impl WriterWatch {
    /// Starts to watch.
    pub fn begin(connector: &Connector) -> Result<WriterWatch, OutboundError> {
        let client = connector.connect(Timeouts::default()).map_err(TargetError::from)?;
        let mut shards = Target::open(connector.clone(), client)?;
        let audits = shards.all().iter().map(|_| Audit::default()).collect();
        let mut watch = WriterWatch(shards, audits);
        watch.read().map(|_| watch)
    }

    fn read(&mut self) -> Result<Vec<Writers>, OutboundError> {
        let checks = self.0.all().iter_mut().zip(&mut self.1).map(|(shard, audit)| audit.check(shard));
        checks.collect::<Result<_, _>>().map_err(|failure| {
            OutboundError::Unaudited(match failure {
                Failure::Unreachable(id) => format!("replica {id} does not answer; name all replicas in --connect"),
                Failure::Destination(error) => error.to_string(),
                failure => failure.to_string(),
            })
        })
    }

    /// Fails if a client has written since the last check, or is blocked.
    pub fn check(&mut self) -> Result<(), OutboundError> {
        let found = self.read()?;
        if found.contains(&Writers::Others) || self.1.iter().any(Audit::has_blocked_clients) {
            return Err(OutboundError::Writer);
        }
        let restarted = || OutboundError::Unaudited("one has failed or restarted".into());
        if found.contains(&Writers::Unknown) { Err(restarted()) } else { Ok(()) }
    }
}

/// A key that waits to be compared.
struct Expected {
    key: Vec<u8>,
    digest: Digest,
    expires_at_ms: Option<u64>,
}

/// The destination, which may be a Redis Cluster.
pub struct Outbound {
    rewriter: Rewriter,
    has_field_expiry: bool,
    hasher: RandomState,
    /// What the digests start from, and that of the unfinished key.
    digests: (Digest, Digest),
    /// The database of the keys that wait to be compared, and those.
    expected: (Space, Vec<Expected>),
    differences: u64,
}

impl Outbound {
    /// Connects, and checks that the `databases` are empty.
    pub fn open(url: &RedisUrl, to: &DestinationArguments, databases: &[Space]) -> Result<Outbound, OutboundError> {
        let access = AccessArguments {
            user: None,
            password_file: to.to_password_file.clone(),
            tls_ca: to.to_tls_ca.clone(),
            tls_cert: to.to_tls_cert.clone(),
            tls_key: to.to_tls_key.clone(),
        };
        let unfit = |error: &dyn std::error::Error| OutboundError::Unfit(with_option_prefix(error, "to"));
        let connector = Connector::new(&url.server, &access).map_err(|error| unfit(&error))?;
        let (mut rewriter, mut has_field_expiry) = (Rewriter::open(&connector).map_err(|error| unfit(&error))?, true);
        rewriter.writes.is_for_redis = true;
        for target in rewriter.targets.all() {
            has_field_expiry &= target.keyspace().knows(&[b"HPEXPIRETIME", b"", b"FIELDS", b"1", b""])?;
            for database in databases {
                target.select(*database)?;
                if let size @ 1.. = target.keyspace().size()? {
                    let size = progress::keys(size);
                    return Err(OutboundError::Unfit(format!("database {database} of the destination has {size}")));
                }
            }
        }
        let (hasher, digests, expected, differences) = Default::default();
        Ok(Outbound { rewriter, has_field_expiry, hasher, digests, expected, differences })
    }

    /// Loads function libraries on all shards.
    pub fn load(&mut self, records: &[Record]) -> Result<(), OutboundError> {
        let all = Libraries::from_iter(records.iter().filter_map(|Record { key, value, .. }| {
            let Value::Library(source) = value else { return None };
            Some((String::from_utf8_lossy(key).into_owned(), source.clone()))
        }));
        for target in self.rewriter.targets.all() {
            if let Some(refusal) = libraries::load(target, &all, Existing::Fail)?.pop() {
                return Err(OutboundError::Unfit(refusal));
            }
        }
        Ok(())
    }

    /// Copies the flags of keyspace notifications.
    pub fn copy_settings(&mut self, source: &Connector) -> Result<(), OutboundError> {
        let mut client = source.connect(Timeouts::default()).map_err(TargetError::from)?;
        Ok(notifications::export(Keyspace::of(&mut client, DEFAULT_MAX_VALUE_LEN), self.rewriter.targets.all())?)
    }

    /// Writes a record of a key.
    pub fn write(&mut self, record: Record) -> Result<(), OutboundError> {
        if let Value::Part(part) = &record.value
            && !self.has_field_expiry
            && payload::earliest_expiry(part.value_type, &part.elements).is_some()
        {
            let what = "its fields expire, which needs Redis 7.4 or Valkey 9";
            let database = record.database.unwrap_or_default().get().into();
            return Err(OutboundError::Unfit(describe_key(database, &record.key, what)));
        }
        Ok(self.rewriter.write(record, None)?)
    }

    /// Sends the last writes.
    pub fn end_writes(&mut self) -> Result<(), OutboundError> {
        self.rewriter.flush()?;
        let empty = Digest::at(self.rewriter.targets.current().now_ms());
        self.digests = (empty, empty);
        Ok(())
    }

    /// Compares a record with the destination, now or later.
    pub fn compare(&mut self, Record { database, key, value, expires_at_ms }: Record) -> Result<(), OutboundError> {
        let (database, is_last) = (database.unwrap_or_default(), value.is_last());
        if database != self.expected.0 || self.expected.1.len() >= BATCH_RECORDS {
            self.compare_expected()?;
        }
        self.digests.1 = self.digests.1.with(&self.hasher, value);
        if is_last {
            let digest = std::mem::replace(&mut self.digests.1, self.digests.0);
            self.expected.1.push(Expected { key, digest, expires_at_ms });
        }
        self.expected.0 = database;
        Ok(())
    }

    fn compare_expected(&mut self) -> Result<(), OutboundError> {
        let (database, empty) = (self.expected.0, self.digests.0);
        for (shard, expected) in self.rewriter.targets.partition(std::mem::take(&mut self.expected.1), |it| &it.key) {
            let target = self.rewriter.targets.choose(shard);
            target.select(database)?;
            let (has_field_expiry, mut copies) = (self.has_field_expiry, BTreeMap::new());
            let infos = target.keyspace().describe(&Vec::from_iter(expected.iter().map(|it| it.key.clone())))?;
            for infos in groups(&infos, GROUP_BYTES, KeyInfo::small_bytes) {
                let values = Keyspace { has_field_expiry, ..target.keyspace() }.read_small(infos)?;
                for (info, value) in infos.iter().zip(values) {
                    let digest = match value {
                        Some(value) => Ok(empty.with(&self.hasher, value)),
                        None => empty.of_key(&self.hasher, Keyspace { has_field_expiry, ..target.keyspace() }, info)?,
                    };
                    copies.insert(&info.key, (digest, info.expires_at_ms));
                }
            }
            let horizon_ms = target.now_ms() + CLOCK_TOLERANCE_MS;
            for Expected { key, digest, expires_at_ms } in expected {
                let what = match copies.remove(&key) {
                    // The key, or all of its fields, may have expired.
                    _ if expires_at_ms.is_some_and(|at_ms| at_ms <= horizon_ms) || digest == empty => continue,
                    None => "missing in the destination".into(),
                    Some((Err(error), _)) => format!("unreadable in the destination: {error}"),
                    Some((Ok(copy), _)) if copy != digest => "the value differs".into(),
                    Some((_, at_ms)) if at_ms != expires_at_ms => "the expiry differs".into(),
                    Some(_) => continue,
                };
                self.differences += 1;
                if self.differences <= SHOWN_DIFFERENCES {
                    report::note(&describe_key(database.get().into(), &key, &what));
                }
            }
        }
        Ok(())
    }

    /// Ends the comparison of `total` keys in these databases.
    pub fn finish(mut self, databases: &[Space], total: u64) -> Result<(), OutboundError> {
        self.compare_expected()?;
        let mut size = 0;
        for (shard, database) in (0..self.rewriter.targets.all().len()).flat_map(|it| repeat(it).zip(databases)) {
            self.rewriter.targets.choose(shard).select(*database)?;
            size += self.rewriter.targets.current().keyspace().size()?;
        }
        if size > total || !self.rewriter.declined.is_empty() {
            return Err(OutboundError::Unfit("another client has written to the destination".into()));
        }
        if self.differences > 0 { Err(OutboundError::Differences(self.differences)) } else { Ok(()) }
    }
}
