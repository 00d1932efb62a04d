//! One pinned state of each shard, which together have each slot exactly once.
//!
//! A server keeps a pinned state unchanged for the connection that asked for it. A query has connections of its own, so
//! ending it loses no `WATCH`, and releases the pinned states. `Progress` counts its rows and lets the shell cancel it.

use super::error::QueryError;
use crate::client::all_shards::{self, ShardError, take_snapshot};
use crate::client::{Client, Connector, ReadAhead, Reply};
use parking_lot::Mutex;
use skink_commands::key::slot::{Slot, SlotSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// What a running query and the thread that waits for it share.
#[derive(Debug, Default)]
pub struct Progress {
    rows: AtomicU64,
    bytes: AtomicU64,
    is_cancelled: AtomicBool,
    deadline: Mutex<Option<Instant>>,
}

impl Progress {
    /// Counts keys or elements that have been read, with all their strings.
    pub fn add<'a>(&self, rows: usize, elements: impl Iterator<Item = &'a Vec<Vec<u8>>>) {
        self.rows.fetch_add(rows as u64, Ordering::Relaxed);
        self.bytes.fetch_add(elements.flatten().map(|string| string.len() as u64).sum(), Ordering::Relaxed);
    }

    /// Returns the bytes of the values that have been read.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of keys and elements that have been read.
    pub fn rows(&self) -> u64 {
        self.rows.load(Ordering::Relaxed)
    }

    /// Makes the query end at its next step.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Runs a part of the query, which counts as cancelled after some time.
    pub fn within<T>(&self, time: Duration, run: impl FnOnce() -> T) -> T {
        *self.deadline.lock() = Some(Instant::now() + time);
        let result = run();
        *self.deadline.lock() = None;
        result
    }

    /// Fails if the query was cancelled.
    pub fn check(&self) -> Result<(), QueryError> {
        let is_late = self.deadline.lock().is_some_and(|deadline| Instant::now() > deadline);
        if is_late || self.is_cancelled.load(Ordering::Relaxed) { Err(QueryError::Cancelled) } else { Ok(()) }
    }
}

/// The pinned states.
#[derive(Debug)]
pub struct Snapshot {
    shards: Vec<Shard>,
    progress: Arc<Progress>,
}

#[derive(Debug)]
struct Shard {
    client: Client,
    read_ahead: ReadAhead,
    slots: SlotSet,
    takes_hints: bool,
}

impl Snapshot {
    /// Pins a state of each shard, starting at the server with this address.
    ///
    /// # Errors
    /// Fails if a shard cannot be reached or refuses, or if some slots have no owner for too long.
    pub fn pin(connector: &Connector, address: &str, progress: Arc<Progress>) -> Result<Snapshot, QueryError> {
        let answers = all_shards::ask(connector, Some(address), &mut |link| {
            progress.check().map_err(|_| ShardError::Cancelled)?;
            Ok((take_snapshot(&mut link.client)?, ()))
        })?;
        let shards = answers
            .into_iter()
            .map(|it| Shard {
                client: it.link.client,
                read_ahead: ReadAhead::default(),
                slots: it.slots,
                takes_hints: true,
            })
            .collect();
        Ok(Snapshot { shards, progress })
    }

    /// Returns the slots of each shard, and the server that was read.
    pub fn owners(&self) -> Vec<(SlotSet, String)> {
        self.shards.iter().map(|shard| (shard.slots.clone(), shard.client.address().to_string())).collect()
    }

    /// Returns the query's progress.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Runs a command that reads one key.
    ///
    /// # Errors
    /// Fails if the connection does, or the server answers with an error.
    pub fn call(&mut self, command: &str, key: &[u8], arguments: &[&[u8]]) -> Result<Reply, QueryError> {
        self.request(self.owner(key), &[&[&b"STATEMENT"[..], b"CALL", command.as_bytes(), key][..], arguments].concat())
    }

    /// Returns the number of shards.
    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// Returns whether a shard may know the [hints](super::key_scan::Hints) of a scan.
    pub fn takes_hints(&self, shard: usize) -> bool {
        self.shards[shard].takes_hints
    }

    /// Notes that it does not.
    pub fn stop_hints(&mut self, shard: usize) {
        self.shards[shard].takes_hints = false;
    }

    /// Returns the index of a key's shard.
    pub fn owner(&self, key: &[u8]) -> usize {
        let slot = Slot::of(key);
        self.shards.iter().position(|shard| shard.slots.contains(slot)).expect("every slot has an owner")
    }

    /// Sends a request early.
    ///
    /// # Errors
    /// Fails if the connection does.
    pub fn announce(&mut self, shard: usize, arguments: &[&[u8]]) -> Result<(), QueryError> {
        let Shard { client, read_ahead, .. } = &mut self.shards[shard];
        Ok(read_ahead.announce(client, arguments)?)
    }

    /// Returns a shard's reply to a request.
    ///
    /// # Errors
    /// Fails if the connection does, or the server answers with an error.
    pub fn request(&mut self, shard: usize, arguments: &[&[u8]]) -> Result<Reply, QueryError> {
        self.progress.check()?;
        let Shard { client, read_ahead, .. } = &mut self.shards[shard];
        match read_ahead.request(client, arguments)? {
            Reply::Error(text) => Err(QueryError::Refused(text)),
            reply => Ok(reply),
        }
    }
}

impl From<ShardError> for QueryError {
    fn from(error: ShardError) -> QueryError {
        match error {
            ShardError::Client(error) => QueryError::Client(error),
            ShardError::Refused(text) | ShardError::Busy(text) => QueryError::Refused(text),
            ShardError::Unexpected => QueryError::Unexpected,
            ShardError::Slots(problem) => QueryError::Slots(problem),
            ShardError::Cancelled => QueryError::Cancelled,
            ShardError::Shard(..) => QueryError::Refused(error.to_reply()),
        }
    }
}
