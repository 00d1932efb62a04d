//! A table in one attempt to run a query: its columns, and how its rows are read from the servers.

use super::columns::{Layout, Names, Seen};
use super::error::QueryError;
use super::functions::bucket;
use super::key_scan::{Hints, KeyRow, KeyScan, Selection};
use super::rows::{Reading, Rows, all_keys};
use super::snapshot::Snapshot;
use super::tables::{Shape, Table};
use super::value::Value;
use parking_lot::Mutex;
use skink_commands::key::ValueType;
use std::sync::Arc;

/// What all tables of a query share.
#[derive(Debug, Default)]
pub struct Shared {
    /// `None` while a query is only checked.
    pub snapshot: Option<Snapshot>,
    /// For each table, what has been read from it.
    pub seen: Vec<Seen>,
    /// What [scouts](super::lookups) have read, which must not affect the result.
    scouted: Seen,
    /// The error behind SQLite's, which can carry only text.
    pub failure: Option<QueryError>,
}

/// A table in one attempt to run a query.
pub struct Binding {
    /// The table's number in the query.
    pub index: usize,
    /// The table.
    pub table: Table,
    /// Its columns.
    pub layout: Arc<Layout>,
    /// The indexes of the columns whose [buckets](bucket) follow them in each row.
    pub buckets: Vec<usize>,
    /// Whether the values of a pattern's keys are needed.
    pub with_values: bool,
    /// The fields that the query may use, or none if the servers must send all.
    pub fields: Vec<Vec<u8>>,
    /// Whether the servers may leave out the hashes that fail a comparison.
    pub may_filter: bool,
    /// Whether the result is the same for any order of the rows.
    pub ignores_order: bool,
    /// The names in the query.
    pub names: Arc<Names>,
    /// The state of the query.
    pub shared: Arc<Mutex<Shared>>,
}

impl Binding {
    fn scan(&self, snapshot: &Snapshot, selection: &Selection, hints: Hints) -> KeyScan {
        let contents = match self.table.shape {
            Shape::Values if self.with_values => vec![ValueType::String, ValueType::Hash],
            Shape::Values | Shape::Keys => Vec::new(),
            Shape::Elements(value_type) => vec![value_type],
        };
        KeyScan::with_contents(snapshot, selection, contents, Hints { fields: self.fields.clone(), ..hints })
    }

    /// Starts a pass over some keys.
    pub fn rows(&self, selection: &Selection, hints: Hints) -> Rows {
        let is_whole = hints.conditions.is_empty() && all_keys(&self.table).as_ref() == Some(selection);
        let scan = self.scan(self.shared.lock().snapshot.as_ref().expect(HAS_SNAPSHOT), selection, hints);
        Rows::of_scan(self.table.shape, scan, is_whole)
    }

    /// Visits those of some keys that exist.
    ///
    /// # Errors
    /// Fails if a connection does, if a server answers with an error, or if `visit` fails.
    pub fn fetch(
        &self,
        selection: &Selection,
        mut visit: impl FnMut(KeyRow) -> Result<(), QueryError>,
    ) -> Result<(), QueryError> {
        let mut shared = self.shared.lock();
        let snapshot = shared.snapshot.as_mut().expect(HAS_SNAPSHOT);
        let mut scan = self.scan(snapshot, selection, Hints::default());
        while let Some(row) = scan.next(snapshot)? {
            visit(row)?;
        }
        Ok(())
    }

    /// Returns the next row of a pass.
    ///
    /// # Errors
    /// Fails if a connection does, or a server answers with an error.
    pub fn next_row(&self, rows: &mut Rows, is_scout: bool) -> Result<Option<Vec<Value>>, QueryError> {
        let Shared { snapshot, seen, scouted, .. } = &mut *self.shared.lock();
        let (snapshot, seen) =
            (snapshot.as_mut().expect(HAS_SNAPSHOT), if is_scout { scouted } else { &mut seen[self.index] });
        let mut row = rows.next(&mut Reading { snapshot, layout: &self.layout, names: &self.names, seen })?;
        if let Some(row) = &mut row {
            self.buckets.iter().for_each(|at| row.push(bucket(row[*at].as_ref())));
        }
        Ok(row)
    }

    /// Returns the number of values in a row.
    pub fn width(&self) -> usize {
        self.layout.columns.len() + self.buckets.len()
    }

    /// Keeps an error, and returns one for SQLite.
    pub fn fail(&self, error: QueryError) -> rusqlite::Error {
        let text = error.to_string();
        self.shared.lock().failure = Some(error);
        rusqlite::Error::ModuleError(text)
    }
}

const HAS_SNAPSHOT: &str = "a query runs on a snapshot";
