//! Looks up the keys of a join in batches.
//!
//! SQLite asks for one key at a time, and tells nothing about the next. After a few such lookups, a *scout* therefore
//! runs the same query from its start, without output. It takes every key that has not been fetched for missing, and
//! notes it. Those keys are fetched together, into a temporary database. A scout that guesses wrong only wastes time:
//! the query looks up any other key by itself.
//!
//! Each scout goes many times as far as the query has come, so together they repeat little.

use super::binding::Binding;
use super::error::QueryError;
use super::key_scan::{KeyRow, Selection};
use super::query::open_database;
use super::snapshot::Progress;
use crate::client::ErrorCode;
use parking_lot::Mutex;
use rusqlite::Connection;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The lookups before the first scout.
const FEW_LOOKUPS: u32 = 8;
/// A scout notes at most a batch, and this many keys for each lookup so far.
const KEYS_PER_LOOKUP: usize = 16;
/// It takes at most a moment, and the time of this many round trips for each lookup so far.
const ROUND_TRIPS_PER_LOOKUP: u32 = 4;
const MOMENT: Duration = Duration::from_millis(20);
/// The most keys in a batch, and the bytes at which it ends.
const BATCH_KEYS: usize = 2048;
const BATCH_BYTES: usize = 256 << 10;

/// One run of a compiled query, and the lookups that it has made.
pub struct Lookups {
    /// The query.
    pub sql: String,
    /// Its tables, by their numbers.
    pub bindings: Vec<Arc<Binding>>,
    /// Its progress.
    pub progress: Arc<Progress>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    lookups: u32,
    scouts: u32,
    /// The time of the fastest single lookup.
    round_trip: Option<Duration>,
    /// What has been fetched for each table and key.
    fetched: Option<Connection>,
    /// The tables and keys of the next batch, their bytes, and how many more the scout may note.
    noted: BTreeSet<(usize, Vec<u8>)>,
    bytes: usize,
    left: usize,
}

impl Lookups {
    /// Starts a run.
    pub fn new(sql: String, bindings: Vec<Arc<Binding>>, progress: Arc<Progress>) -> Arc<Lookups> {
        Arc::new(Lookups { sql, bindings, progress, state: Mutex::default() })
    }

    /// Returns the row of a key in a table, if it exists.
    ///
    /// # Errors
    /// Fails if a connection does, or a server answers with an error.
    pub fn find(self: &Arc<Self>, table: usize, key: &[u8]) -> Result<Option<KeyRow>, QueryError> {
        let mut state = self.state.lock();
        state.lookups = state.lookups.saturating_add(1);
        let mut known = state.known(table, key);
        // A chain of joins needs a scout for each link. The limit is for queries on which no scout gets far.
        if known.is_none() && state.lookups > FEW_LOOKUPS && state.scouts < state.lookups.ilog2() {
            state.scouts += 1;
            state.left = BATCH_KEYS + KEYS_PER_LOOKUP * state.lookups as usize;
            let time = state.round_trip.unwrap_or_default() * state.lookups * ROUND_TRIPS_PER_LOOKUP;
            parking_lot::MutexGuard::unlocked(&mut state, || self.scout(time + MOMENT))?;
            self.fetch(&mut state).or_else(unless_harmless)?;
            (state.noted, state.bytes, known) = (BTreeSet::new(), 0, state.known(table, key));
        }
        if let Some(row) = known {
            return Ok(row);
        }
        let (began, mut found) = (Instant::now(), None);
        self.bindings[table].fetch(&Selection::Named(vec![key.into()]), |row| {
            found = Some(row);
            Ok(())
        })?;
        state.round_trip = state.round_trip.into_iter().chain([began.elapsed()]).min();
        Ok(found)
    }

    /// Like [`Lookups::find`], for a scout.
    ///
    /// # Errors
    /// Also fails when the scout has gone far enough.
    pub fn find_or_note(&self, table: usize, key: &[u8]) -> Result<Option<KeyRow>, QueryError> {
        let mut state = self.state.lock();
        if let Some(row) = state.known(table, key) {
            return Ok(row);
        }
        if state.noted.insert((table, key.into())) {
            state.left = state.left.checked_sub(1).ok_or(QueryError::Cancelled)?;
            state.bytes += key.len();
        }
        if state.noted.len() >= BATCH_KEYS || state.bytes >= BATCH_BYTES {
            self.fetch(&mut state)?;
        }
        Ok(None)
    }

    fn scout(self: &Arc<Self>, time: Duration) -> Result<(), QueryError> {
        let run = || -> rusqlite::Result<()> {
            let database = open_database(self, true)?;
            database.prepare(&self.sql)?.query_map([], |_| Ok(()))?.collect()
        };
        // The query itself meets any error of SQLite that does not come from a wrong guess.
        drop(self.progress.within(time, run));
        self.bindings[0].shared.lock().failure.take().map_or(Ok(()), unless_harmless)
    }

    /// Fetches the keys that have been noted.
    fn fetch(&self, state: &mut State) -> Result<(), QueryError> {
        let fetched = match state.fetched.take() {
            Some(fetched) => fetched,
            None => Connection::open("").and_then(|it| it.execute_batch(SCHEMA).map(|()| it))?,
        };
        let result = self.bindings.iter().try_for_each(|binding| {
            let keys = state.noted.iter().filter(|(table, _)| *table == binding.index).map(|(_, key)| key.clone());
            let mut missing = BTreeSet::from_iter(keys);
            let mut insert = fetched.prepare_cached("INSERT OR IGNORE INTO fetched VALUES (?, ?, ?)")?;
            let mut add = |key: &[u8], row: Option<&KeyRow>| -> Result<(), QueryError> {
                let row = postcard::to_vec(&row).expect("a row has only numbers and bytes");
                Ok(insert.execute((binding.index as i64, key, row)).map(drop)?)
            };
            binding.fetch(&Selection::Named(Vec::from_iter(missing.iter().cloned())), |row| {
                missing.remove(&row.key);
                add(&row.key, Some(&row))
            })?;
            missing.iter().try_for_each(|key| add(key, None))
        });
        // A database without a journal is not reliable after a failed write.
        state.fetched = matches!(result, Ok(()) | Err(QueryError::Cancelled)).then_some(fetched);
        result.map(|()| (state.noted, state.bytes) = (BTreeSet::new(), 0))
    }
}

const SCHEMA: &str =
    "PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE fetched(number, key, row, PRIMARY KEY(number, key))";

impl State {
    /// Returns what has been fetched for a key, if anything.
    fn known(&self, table: usize, key: &[u8]) -> Option<Option<KeyRow>> {
        let query = "SELECT row FROM fetched WHERE number = ? AND key = ?";
        let mut select = self.fetched.as_ref()?.prepare_cached(query).ok()?;
        select.query_row((table as i64, key), |row| Ok(postcard::from_bytes(row.get_ref(0)?.as_blob()?).ok())).ok()?
    }
}

/// Passes on the error of a scout only if it may have ended the snapshot.
fn unless_harmless(error: QueryError) -> Result<(), QueryError> {
    match &error {
        QueryError::Refused(text) if ErrorCode::of(text) == ErrorCode::NoPerm => Ok(()),
        QueryError::Client(_) | QueryError::Refused(_) | QueryError::Unexpected => Err(error),
        _ => Ok(()),
    }
}
