//! The cluster or shard that an import writes to.
//!
//! Reads move to the next server after a failure; writes are resent only after `MOVED`.

use super::keyspace::Keyspace;
use super::libraries::{self, Libraries};
use super::redirect::Redirecting;
use super::routed::Routed;
use super::writes::{Server, Writes};
use crate::arguments::Existing;
use crate::client::info::Info;
use crate::client::shards::{self, Coverage, ListError};
use crate::client::{Client, ClientError, Connector, ErrorCode, Recorder, Reply, Timeouts};
use crate::dump::{Place, Record, Request};
use skink_commands::command::DEFAULT_MAX_VALUE_LEN;
use skink_commands::command::restore_point::Cause;
use skink_commands::key::Space;
use std::collections::BTreeMap;
use std::time::Instant;
use thiserror::Error;

/// Records of one database, each with its place in the input.
pub type Batch = Vec<(Place, Record)>;

/// An error from the server.
#[derive(Debug, Error)]
pub enum TargetError {
    /// The connection failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The server answered with an error, or with a reply of the wrong type.
    #[error("the server answered {request} with: {reply}")]
    Refused {
        /// A description of the request.
        request: String,
        /// The reply.
        reply: Reply,
    },
    /// The shards cannot be listed.
    #[error("cannot find the shards: {0}")]
    Shards(#[from] ListError),
    /// A shard cannot take its keys.
    #[error("the shard with slots {slots} is unavailable: {reason}; run skink status")]
    Shard {
        /// Its slots, as ranges.
        slots: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A collection's staging key has not stayed as this import left it.
    #[error("{place}: another client changed or deleted the unfinished collection; run one import at a time")]
    Disturbed {
        /// Where that was noticed.
        place: Place,
    },
    /// A function library of the input exists with another source.
    #[error("the function library {0} already exists, and differs; pass --existing keep or --existing replace")]
    LibraryExists(String),
    /// A key of the input exists.
    #[error(
        "{place}: the key \"{}\" already exists; pass --existing keep or --existing replace",
        key.escape_ascii()
    )]
    Exists {
        /// Where the key is in the input.
        place: Place,
        /// The key.
        key: Vec<u8>,
    },
}

/// A connection, and what the import needs to know about its server.
pub struct Target {
    connector: Connector,
    client: Client,
    /// The connections to the servers that `client` has redirected to.
    others: BTreeMap<String, Client>,
    is_shard: bool,
    max_value_len: usize,
    /// See [`Server::allows_restore`].
    allows_restore: Option<bool>,
    /// The server's clock in milliseconds since the Unix epoch, and when it was read. The local clock may be wrong.
    clock: (u64, Instant),
    timeouts: Timeouts,
    sent: Sent,
    /// Set if the keys that are written must be recorded for `skink undo`. With it, whether the user may run the
    /// transactions that tell their new revisions.
    recorder: Option<(Recorder, bool)>,
}

/// What an import has sent to its destination.
#[derive(Default, Clone, Copy)]
pub struct Sent {
    /// The number of write commands.
    pub writes: u64,
    /// The number of failovers. Each leaves it unknown how many of the writes have arrived.
    pub failovers: u64,
}

/// Returns whether a server is a node of a Redis Cluster, which does not report its slots as a shard of Skink does.
fn is_redis_cluster(client: &mut Client) -> Result<bool, ClientError> {
    let is_skink = |reply| Info::of(&reply).is_some_and(|info| info.field("skink_version").is_some());
    Ok(client.is_cluster() && !is_skink(client.request(&[b"INFO", b"server"])?))
}

impl Target {
    /// Connects to all shards, if `client` is connected to one of them. Each must be serving.
    pub fn open(connector: Connector, mut client: Client) -> Result<Routed<Target>, TargetError> {
        let listed = match Coverage::ask(&mut client)? {
            Coverage::All if !is_redis_cluster(&mut client)? => {
                return Ok(Routed::single(Target::new(connector, client, false)?));
            }
            _ => shards::list(&mut client)?,
        };
        Routed::open(&listed, |shard| {
            let unavailable = |reason| TargetError::Shard { slots: shard.ranges(), reason };
            let connector = connector.named_by(client.address(), &shard.servers);
            let client = connect_to_shard(&connector).map_err(unavailable)?;
            Target::new(connector, client, true)
        })
    }

    /// Asks the server for its time and its limit on values. A user who may not ask gets the default limit.
    fn new(connector: Connector, mut client: Client, is_shard: bool) -> Result<Target, TargetError> {
        let reply = connector.read(&mut client, &[b"CONFIG", b"GET", b"proto-max-bulk-len"])?;
        let limit = match &reply {
            Reply::Map(settings) => settings.first().and_then(|(_, value)| value.number()),
            // Writing keys must not require an administrative permission, nor a command that a hosted Redis lacks.
            Reply::Error(error) if matches!(ErrorCode::of(error), ErrorCode::NoPerm | ErrorCode::Generic) => {
                Some(DEFAULT_MAX_VALUE_LEN as u64)
            }
            _ => None,
        };
        let max_value_len = limit.ok_or_else(|| refused("CONFIG GET", reply))? as usize;
        let reply = connector.read(&mut client, &[b"TIME"])?;
        let now_ms = reply.time_ms().ok_or_else(|| refused("TIME", reply))?;
        let (clock, timeouts, sent) = ((now_ms, Instant::now()), Timeouts::default(), Sent::default());
        let (others, allows_restore, recorder) = (BTreeMap::new(), None, None);
        Ok(Target {
            connector,
            client,
            others,
            is_shard,
            max_value_len,
            allows_restore,
            clock,
            timeouts,
            sent,
            recorder,
        })
    }

    /// Changes the timeouts, also for a connection to the next server.
    pub fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), ClientError> {
        self.timeouts = timeouts;
        self.client.set_timeouts(timeouts)
    }

    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    pub fn sent(&self) -> Sent {
        self.sent
    }

    /// Returns whether this may be a shard, which has only database 0 and refuses keys of several slots.
    pub fn is_shard(&self) -> bool {
        self.is_shard
    }

    /// Selects the database of the following batches, also for a connection to the next server.
    pub fn select(&mut self, database: Space) -> Result<(), TargetError> {
        if database != self.connector.database() {
            match self.connector.read(&mut self.client, &[b"SELECT", database.to_string().as_bytes()])? {
                Reply::Status(_) => self.connector.select(database),
                reply => return Err(refused(&format!("SELECT {database}"), reply)),
            }
        }
        Ok(())
    }

    /// Returns a reader of the selected database.
    pub fn keyspace(&mut self) -> Keyspace<'_> {
        Keyspace { has_field_expiry: true, ..Keyspace::of(&mut self.client, self.max_value_len) }
    }

    /// Connects to the next server that answers.
    pub fn fail_over(&mut self) -> Result<(), ClientError> {
        self.sent.failovers += 1;
        self.client = self.connector.fail_over(self.client.address(), self.timeouts)?;
        Ok(())
    }

    /// Returns the server's time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.clock.0.saturating_add(self.clock.1.elapsed().as_millis() as u64)
    }

    /// Fails with [`TargetError::Exists`] for the first unexpired key of the batch that exists.
    pub fn check_absent(&mut self, mut batch: Batch) -> Result<(), TargetError> {
        let now_ms = self.now_ms();
        batch.retain(|(_, record)| record.value.is_first() && !record.has_expired(now_ms));
        // One `EXISTS` for all keys usually settles it, but a shard refuses keys of several slots.
        if batch.is_empty() || !self.is_shard && !self.any_exists(&batch)? {
            return Ok(());
        }
        let requests = Vec::from_iter(batch.iter().map(|(_, record)| vec![b"EXISTS".as_slice(), &record.key]));
        let replies = self.connector.read_with(&mut self.client, |client| {
            Redirecting { client, connector: &self.connector, others: &mut BTreeMap::new() }.pipeline(&requests)
        })?;
        batch.into_iter().zip(replies).try_for_each(|((place, record), reply)| match reply {
            Reply::Integer(0) => Ok(()),
            Reply::Integer(_) => Err(TargetError::Exists { place, key: record.key }),
            reply => Err(refused("EXISTS", reply)),
        })
    }

    fn any_exists(&mut self, records: &[(Place, Record)]) -> Result<bool, TargetError> {
        let mut request: Vec<&[u8]> = vec![b"EXISTS"];
        request.extend(records.iter().map(|(_, record)| record.key.as_slice()));
        match self.connector.read(&mut self.client, &request)? {
            Reply::Integer(count) => Ok(count > 0),
            reply => Err(refused("EXISTS", reply)),
        }
    }

    /// Writes the batch durably.
    pub fn write(&mut self, batch: &Batch, writes: &mut Writes) -> Result<(), TargetError> {
        let (now_ms, before) = (self.now_ms(), writes.totals.commands);
        let client = Redirecting { client: &mut self.client, connector: &self.connector, others: &mut self.others };
        let mut server = Server { client, now_ms, allows_restore: &mut self.allows_restore };
        writes.revisions = matches!(self.recorder, Some((_, true))).then(Vec::new);
        let added = batch.iter().try_for_each(|(place, record)| writes.add(&mut server, *place, record));
        let result = added.and_then(|()| writes.flush(&mut server.client));
        self.sent.writes += writes.totals.commands - before;
        if let Some((recorder, _)) = &mut self.recorder {
            let ended = batch.iter().filter(|(_, record)| record.value.is_last());
            let unknown = || ended.map(|(_, record)| (record.key.clone(), Recorder::UNKNOWN)).collect();
            let written = writes.revisions.take().unwrap_or_else(unknown);
            written.iter().for_each(|(key, revision)| recorder.add(self.connector.database(), key, *revision));
            recorder.flush();
        }
        result
    }

    /// Returns the server's function libraries.
    pub fn libraries(&mut self) -> Result<Libraries, TargetError> {
        let reply = self.connector.read(&mut self.client, &libraries::LIST)?;
        libraries::parse(&reply).ok_or_else(|| refused("FUNCTION LIST", reply))
    }

    /// Loads or replaces a function library. Returns the server's error if the library is at fault.
    pub fn load_library(&mut self, source: &[u8]) -> Result<Option<String>, TargetError> {
        self.sent.writes += 1;
        match self.client.request(&[b"FUNCTION", b"LOAD", b"REPLACE", source])? {
            Reply::Error(text) if ErrorCode::of(&text) == ErrorCode::Generic => Ok(Some(text)),
            reply @ Reply::Error(_) => Err(refused("FUNCTION LOAD", reply)),
            _ => Ok(None),
        }
    }

    /// Runs write commands durably.
    pub fn execute(&mut self, requests: impl IntoIterator<Item = Request>) -> Result<(), TargetError> {
        let mut writes = Writes::new(Existing::Replace);
        requests.into_iter().for_each(|request| writes.add_command(request));
        self.write(&Batch::new(), &mut writes)
    }
}

/// Connects to a server of a shard that is serving. The error is the last server's.
fn connect_to_shard(connector: &Connector) -> Result<Client, String> {
    let mut result = Err("no shard owns them".to_string());
    let impatient = Timeouts { silence: Timeouts::default().connect, ..Timeouts::default() };
    for (address, access) in connector.servers() {
        result = result.or_else(|_| {
            let mut client = Client::connect_as(access, address, impatient).map_err(|error| error.to_string())?;
            shards::list(&mut client).map_err(|error| format!("at {address}, {error}"))?;
            client.set_timeouts(Timeouts::default()).map_err(|error| error.to_string())?;
            Ok(client)
        });
    }
    result
}

/// Takes a restore point in each shard, before an import that overwrites keys.
pub fn begin_change(targets: &mut Routed<Target>) -> Result<(), TargetError> {
    for target in targets.all() {
        let Some(recorder) = Recorder::begin(&target.connector, Cause::Import, None)? else { continue };
        let replies = target.client.pipeline([vec![&b"MULTI"[..]], vec![b"EXEC"]].into_iter())?;
        target.recorder = Some((recorder, matches!(replies[..], [_, Reply::Array(_)])));
    }
    Ok(())
}

/// Returns the longest value that all shards accept, in bytes.
pub fn max_value_len(targets: &mut Routed<Target>) -> usize {
    targets.all().iter().map(|target| target.max_value_len).min().unwrap_or(DEFAULT_MAX_VALUE_LEN)
}

pub fn refused(request: &str, reply: Reply) -> TargetError {
    TargetError::Refused { request: request.into(), reply }
}
