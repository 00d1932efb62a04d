//! The server that an import writes to. Reads move to the next server after a failure; writes are never resent.

use crate::client::{Client, ClientError, Connector, Reply};
use crate::config::cli::Existing;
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
            Reply::Map(settings) => settings.first().and_then(|it| number(&it.1)),
            // Writing keys must not require an administrative permission.
            Reply::Error(error) if error.starts_with("NOPERM ") => Some(DEFAULT_MAX_VALUE_LEN as u64),
            _ => None,
        };
        let max_value_len = limit.ok_or_else(|| refused("CONFIG GET", reply))? as usize;
        let reply = connector.read(&mut client, &[b"TIME"])?;
        let now_ms = time_ms(&reply).ok_or_else(|| refused("TIME", reply))?;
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

    /// Removes the records that have expired, and returns their number. Writing one would delete an existing key.
    pub fn remove_expired(&self, batch: &mut Batch) -> u64 {
        let (len, now_ms) = (batch.len(), self.clock.0.saturating_add(self.clock.1.elapsed().as_millis() as u64));
        batch.retain(|(_, record)| record.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
        (len - batch.len()) as u64
    }

    /// Fails with [`TargetError::Exists`] for the first key of the batch that exists.
    pub fn check_absent(&mut self, batch: &Batch) -> Result<(), TargetError> {
        if batch.is_empty() || !self.any_exists(batch)? {
            return Ok(());
        }
        for entry @ (line, record) in batch {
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

    /// Writes the batch durably. Returns the lines of the records that were skipped because their keys exist.
    pub fn write(&mut self, batch: &Batch, existing: Existing) -> Result<Vec<u64>, TargetError> {
        let expiries: Vec<_> = batch.iter().map(|(_, it)| it.expires_at_ms.map(|at_ms| at_ms.to_string())).collect();
        let requests = batch.iter().zip(&expiries).map(|((_, record), expiry)| {
            let mut request: Vec<&[u8]> = vec![b"SET", &record.key, &record.value];
            if let Some(at_ms) = expiry {
                request.extend([b"PXAT", at_ms.as_bytes()]);
            }
            if existing != Existing::Replace {
                request.push(b"NX");
            }
            request
        });
        let mut kept = Vec::new();
        for (reply, (line, _)) in self.client.pipeline(requests)?.into_iter().zip(batch) {
            match reply {
                Reply::Status(_) => {}
                Reply::Null => kept.push(*line),
                reply => return Err(refused(&format!("the write of line {line}"), reply)),
            }
        }
        Ok(kept)
    }
}

fn refused(request: &str, reply: Reply) -> TargetError {
    TargetError::Refused { request: request.into(), reply }
}

fn number(reply: &Reply) -> Option<u64> {
    let Reply::Bulk(digits) = reply else { return None };
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Converts the reply to `TIME`, which has seconds and microseconds.
fn time_ms(reply: &Reply) -> Option<u64> {
    let Reply::Array(parts) = reply else { return None };
    number(parts.first()?)?.checked_mul(1000)?.checked_add(number(parts.get(1)?)? / 1000)
}
