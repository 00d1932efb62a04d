//! The server that an import writes to. Reads move to the next server after a failure; writes are never resent.

use super::keyspace::Keyspace;
use super::writes::Writes;
use crate::client::{Client, ClientError, Connector, ErrorCode, Reply, Timeouts};
use crate::dump::Record;
use skink_engine::command::DEFAULT_MAX_VALUE_LEN;
use skink_engine::key::Space;
use std::time::Instant;
use thiserror::Error;

/// Records of one database, each with the line on which it starts.
pub type Batch = Vec<(u64, Record)>;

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
    /// A collection's staging key has not stayed as this import left it.
    #[error("line {line}: another client changed or deleted the unfinished collection; run one import at a time")]
    Disturbed {
        /// The line at which that was noticed.
        line: u64,
    },
    /// A key of the input exists.
    #[error(
        "line {line}: the key \"{}\" already exists; pass --existing keep or --existing replace",
        key.escape_ascii()
    )]
    Exists {
        /// The line of the key.
        line: u64,
        /// The key.
        key: Vec<u8>,
    },
}

/// A connection, and what the import needs to know about its server.
pub struct Target {
    connector: Connector,
    client: Client,
    max_value_len: usize,
    /// The server's clock in milliseconds since the Unix epoch, and when it was read. The local clock may be wrong.
    clock: (u64, Instant),
}

impl Target {
    /// Asks the server for its time and its limit on values. A user who may not ask gets the default limit.
    pub fn new(connector: Connector, mut client: Client) -> Result<Target, TargetError> {
        let reply = connector.read(&mut client, &[b"CONFIG", b"GET", b"proto-max-bulk-len"])?;
        let limit = match &reply {
            Reply::Map(settings) => settings.first().and_then(|(_, value)| value.number()),
            // Writing keys must not require an administrative permission.
            Reply::Error(error) if ErrorCode::of(error) == ErrorCode::NoPerm => Some(DEFAULT_MAX_VALUE_LEN as u64),
            _ => None,
        };
        let max_value_len = limit.ok_or_else(|| refused("CONFIG GET", reply))? as usize;
        let reply = connector.read(&mut client, &[b"TIME"])?;
        let now_ms = reply.time_ms().ok_or_else(|| refused("TIME", reply))?;
        Ok(Target { connector, client, max_value_len, clock: (now_ms, Instant::now()) })
    }

    /// Returns the longest value that the server accepts, in bytes.
    pub fn max_value_len(&self) -> usize {
        self.max_value_len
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
        Keyspace {
            client: &mut self.client,
            max_value_len: self.max_value_len,
            has_field_expiry: false,
            detector: None,
        }
    }

    /// Connects to the next server that answers.
    pub fn fail_over(&mut self) -> Result<(), ClientError> {
        self.client = self.connector.fail_over(self.client.address(), Timeouts::default())?;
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
        if batch.is_empty() || !self.any_exists(&batch)? {
            return Ok(());
        }
        for entry @ (line, record) in &batch {
            if self.any_exists(std::slice::from_ref(entry))? {
                return Err(TargetError::Exists { line: *line, key: record.key.clone() });
            }
        }
        Ok(())
    }

    fn any_exists(&mut self, records: &[(u64, Record)]) -> Result<bool, TargetError> {
        let mut request: Vec<&[u8]> = vec![b"EXISTS"];
        request.extend(records.iter().map(|(_, record)| record.key.as_slice()));
        match self.connector.read(&mut self.client, &request)? {
            Reply::Integer(count) => Ok(count > 0),
            reply => Err(refused("EXISTS", reply)),
        }
    }

    /// Writes the batch durably.
    pub fn write(&mut self, batch: &Batch, writes: &mut Writes) -> Result<(), TargetError> {
        let now_ms = self.now_ms();
        batch.iter().try_for_each(|(line, record)| writes.add(&mut self.client, *line, record, now_ms))?;
        writes.flush(&mut self.client)
    }
}

pub fn refused(request: &str, reply: Reply) -> TargetError {
    TargetError::Refused { request: request.into(), reply }
}
