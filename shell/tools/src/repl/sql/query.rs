//! Runs one query.
//!
//! ```text
//! compile for the columns of a sample -> run until the first page is full -> stream the rest
//!    ^                                                 |
//!    '------ rows had fields that change the columns --'
//! ```
//!
//! Every attempt reads the same snapshot. Once a page is out, new fields can only be reported. A query whose meaning
//! they could change therefore has a rehearsal first: it runs to its end without output, to see the fields of all rows.
//!
//! An *attempt* is the query compiled for one choice of columns, with a *binding* that describes each of its tables.
//! A *guess* is a column for a name that the query uses, but that no row has had yet.

use super::catalog::{Catalog, Compiled};
use super::columns::Column;
use super::error::QueryError;
use super::functions;
use super::lookups::Lookups;
use super::value::Value;
use super::virtual_table;
use super::warnings;
use super::worker::Emit;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, Error};
use std::collections::HashSet;
use std::sync::Arc;

/// The most rows and bytes in a page of the result.
const PAGE_ROWS: usize = 1000;
const PAGE_BYTES: usize = 4 << 20;
/// How often a query may start again with other columns. Each attempt can reach rows that the last one did not.
const MAX_RESTARTS: usize = 3;
/// SQLite sorts in memory up to this many KiB, and beyond that in temporary files.
const SORT_MEMORY_KIB: usize = 4 << 10;
/// The number of SQLite's instructions between two checks for Ctrl-C.
const STEPS_PER_CHECK: i32 = 10_000;

/// Some rows of a result.
#[derive(Debug, Default)]
pub struct Page {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows.
    pub rows: Vec<Vec<Value>>,
}

/// What a result is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It is shown. A doubt about the query's meaning is a warning.
    Show,
    /// Its keys are changed. Such a doubt is an error.
    Change {
        /// The number of columns after the key.
        values: usize,
    },
}

impl Purpose {
    /// Returns the number of columns after the key, if the query is that of a change.
    fn values(self) -> Option<usize> {
        if let Purpose::Change { values } = self { Some(values) } else { None }
    }
}

/// The end of a query's result.
pub struct Finished {
    /// The last page, which may be empty.
    pub last: Page,
    /// The signs that the result is not what the user meant.
    pub warnings: Vec<String>,
    /// The query as it has run.
    pub compiled: Compiled,
}

/// Returns whether a query is valid, if its tables have the columns that it names.
pub fn is_valid(catalog: &Catalog, purpose: Purpose) -> bool {
    let is_accepted = |compiled: Compiled| {
        let run = Lookups::new(compiled.program.sql, compiled.bindings, Arc::default());
        open_database(&run, false).is_ok_and(|database| database.prepare(&run.sql).is_ok())
    };
    catalog.compile(purpose.values()).is_ok_and(is_accepted)
}

/// Runs a query, and passes each full page to `emit`.
///
/// # Errors
/// Fails if the text is invalid, if reading or `emit` fails, or if the query is cancelled.
pub fn run(catalog: &Catalog, purpose: Purpose, emit: Emit<'_>) -> Result<Finished, QueryError> {
    let compile = || catalog.compile(purpose.values());
    let (mut attempt, mut restarts, mut is_rehearsed) = (compile()?, 0, false);
    loop {
        let (mut may_restart, mut is_rehearsal, mut next_attempt) = (restarts < MAX_RESTARTS, false, None);
        let last = execute(catalog, &attempt, &mut |page, is_last| {
            // Only the first page decides between a restart, a rehearsal and output.
            if std::mem::take(&mut may_restart) {
                next_attempt = Some(compile()?).filter(|next| !lacking(&attempt, next).is_empty());
                let has_guesses = attempt.bindings.iter().any(|binding| binding.layout.has_guesses);
                let is_uncertain = purpose != Purpose::Show || has_guesses;
                is_rehearsal = is_uncertain && !is_rehearsed && !is_last && next_attempt.is_none();
            }
            match next_attempt.is_some() || is_last {
                // Handing the page back ends the run. A rehearsal drops its pages.
                true => Ok(Some(page)),
                false if is_rehearsal => Ok(None),
                false => emit(page).map(|()| None),
            }
        })?;
        // The run has ended as a rehearsal, as a restart with more columns, or with the result.
        if is_rehearsal {
            (attempt, is_rehearsed) = (compile()?, true);
        } else if let Some(next) = next_attempt {
            (attempt, restarts, is_rehearsed) = (next, restarts + 1, false);
        } else {
            // `late` has the fields that turned up too late to become columns.
            let late = compile().map(|next| lacking(&attempt, &next)).unwrap_or_default();
            let seen = &catalog.shared.lock().seen;
            let doubts = warnings::doubts(&attempt, seen, &late);
            if let Some(doubt) = doubts.first().filter(|_| purpose != Purpose::Show) {
                return Err(QueryError::Doubtful(doubt.clone()));
            }
            let warnings = [doubts, warnings::of(&attempt.bindings, seen)].concat();
            return Ok(Finished { last, warnings, compiled: attempt });
        }
    }
}

/// Runs one attempt. `on_page` is told whether a page is the last, and ends the run by handing one back.
fn execute(
    catalog: &Catalog,
    attempt: &Compiled,
    on_page: &mut dyn FnMut(Page, bool) -> Result<Option<Page>, QueryError>,
) -> Result<Page, QueryError> {
    let failure = |error: Error| catalog.shared.lock().failure.take().unwrap_or(error.into());
    let run = Lookups::new(attempt.program.sql.clone(), attempt.bindings.clone(), Arc::clone(&catalog.progress));
    let (database, columns) = (open_database(&run, false)?, &attempt.program.columns);
    let mut statement = database.prepare(&attempt.program.sql).map_err(|error| match error {
        // Its position is one in the compiled text.
        Error::SqlInputError { msg, .. } => QueryError::Invalid { message: msg, offset: None, hint: None },
        other => QueryError::Invalid { message: other.to_string(), offset: None, hint: None },
    })?;
    let mut rows = statement.query([])?;
    loop {
        let mut page = Page { columns: columns.iter().map(|(name, _)| name.clone()).collect(), rows: Vec::new() };
        let mut bytes = 0;
        let is_last = loop {
            let Some(row) = rows.next().map_err(failure)? else { break true };
            let value = |(at, (_, is_stored)): (usize, &(String, bool))| Ok(Value::shown(row.get_ref(at)?, *is_stored));
            let values: Vec<Value> = columns.iter().enumerate().map(value).collect::<Result<_, Error>>()?;
            bytes += values.iter().map(Value::size).sum::<usize>();
            page.rows.push(values);
            // A single row is never a page of its own, so that it can be shown as the whole result.
            if page.rows.len() == PAGE_ROWS || bytes >= PAGE_BYTES && page.rows.len() > 1 {
                break false;
            }
        };
        if let Some(last) = on_page(page, is_last)? {
            return Ok(last);
        }
    }
}

/// Opens a database with a query's tables, in which a statement can only read, and which has no file but SQLite's
/// temporary ones.
///
/// # Errors
/// Fails if SQLite is out of memory.
pub fn open_database(run: &Arc<Lookups>, is_scout: bool) -> rusqlite::Result<Connection> {
    let (mut database, progress) = (Connection::open_in_memory()?, Arc::clone(&run.progress));
    database.execute_batch(&format!("PRAGMA temp_store = FILE; PRAGMA cache_size = -{SORT_MEMORY_KIB}"))?;
    functions::register(&database)?;
    database.progress_handler(STEPS_PER_CHECK, Some(move || progress.check().is_err()))?;
    database.authorizer(Some(|context: AuthContext<'_>| match context.action {
        AuthAction::Select | AuthAction::Read { .. } | AuthAction::Function { .. } | AuthAction::Recursive => {
            Authorization::Allow
        }
        _ => Authorization::Deny,
    }))?;
    virtual_table::register(&database, run, is_scout)?;
    Ok(database)
}

/// Returns the fields of a later attempt that an earlier one has no column for, each with its table's number.
fn lacking(earlier: &Compiled, later: &Compiled) -> Vec<(usize, Column)> {
    let mut lacking = Vec::new();
    for (own, other) in earlier.bindings.iter().zip(&later.bindings) {
        let known: HashSet<&Column> = own.layout.columns.iter().collect();
        let new = other.layout.columns.iter().filter(|column| !known.contains(column));
        lacking.extend(new.map(|column| (own.index, column.clone())));
    }
    lacking
}
