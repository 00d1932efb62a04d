//! Compiles and runs one query.
//!
//! ```text
//! sample each table -> choose columns -> compile -> run until the first page is full -> stream the rest
//!                            ^-- a column is missing --'            |
//!                            '-- rows had fields that change the columns
//! ```
//!
//! Every attempt reads the same snapshot. Once a page is out, new fields can only be reported. A query whose meaning they
//! could change therefore first runs to its end without output.

use super::columns::{Column, Layout, Names, Seen, Source};
use super::comparisons::{self, AS_STORED};
use super::error::QueryError;
use super::rows::all_keys;
use super::snapshot::{Progress, Snapshot};
use super::tables::{self, Table};
use super::text::{Edits, Sql};
use super::value::Value;
use super::virtual_table::{Binding, Shared};
use super::warnings;
use super::worker::Emit;
use crate::client::ErrorCode;
use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error};
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// The most rows and bytes in a page of the result, and in the sample of a table.
const PAGE_ROWS: usize = 1000;
const PAGE_BYTES: usize = 4 << 20;
/// How often a query may start again with other columns. Each attempt can reach rows that the last one did not.
const MAX_RESTARTS: usize = 3;
/// SQLite sorts in memory up to this many KiB, and beyond that in temporary files.
const SORT_MEMORY_KIB: usize = 16 << 10;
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
    Change,
}

/// A query and what it has found out about its tables.
pub struct Query {
    sql: Sql,
    /// They turn the text into a `SELECT` on tables that SQLite knows.
    edits: Edits,
    tables: Vec<Table>,
    names: Arc<Names>,
    shared: Arc<Mutex<Shared>>,
    progress: Arc<Progress>,
}

/// The tables with one choice of columns, in a database of their own.
struct Attempt {
    database: Connection,
    bindings: Vec<Arc<Binding>>,
}

/// Why SQLite rejects a text.
#[derive(PartialEq, Eq)]
struct Rejection {
    message: String,
    offset: Option<usize>,
}

impl Query {
    /// Finds the tables of a text, which `edits` turn into a query.
    ///
    /// # Errors
    /// Fails if there are too many.
    pub fn new(sql: Sql, mut edits: Edits, progress: Arc<Progress>) -> Result<Query, QueryError> {
        let tables = tables::find(&sql, &mut edits)?;
        let shared = Shared { seen: tables.iter().map(|_| Seen::default()).collect(), ..Shared::default() };
        Ok(Query {
            names: Arc::new(Names::of(&sql)),
            sql,
            edits,
            tables,
            shared: Arc::new(Mutex::new(shared)),
            progress,
        })
    }

    /// Returns whether it reads any keys.
    pub fn has_tables(&self) -> bool {
        !self.tables.is_empty()
    }

    /// Sets the state that it reads.
    pub fn read_from(&self, snapshot: Snapshot) {
        self.shared.lock().snapshot = Some(snapshot);
    }

    /// Lends that state.
    pub fn with_snapshot<T>(&self, read: impl FnOnce(&mut Snapshot) -> T) -> T {
        read(self.shared.lock().snapshot.as_mut().expect("the query has been given a snapshot"))
    }

    /// Returns whether SQLite accepts the text, if the tables have the columns that it names.
    pub fn is_valid(&self) -> bool {
        self.compile().is_ok()
    }

    /// Passes each full page to `emit`. Returns the last page, which may be empty, and the warnings.
    ///
    /// # Errors
    /// Fails if the text is invalid, if reading or `emit` fails, or if the query is cancelled.
    pub fn run(&self, purpose: Purpose, emit: Emit<'_>) -> Result<(Page, Vec<String>), QueryError> {
        self.sample()?;
        let mut doubts = self.settle_subqueries()?;
        let (mut attempt, mut restarts, mut is_rehearsed) = (self.compile()?, 0, false);
        loop {
            let (mut may_restart, mut is_rehearsal, mut next_attempt) = (restarts < MAX_RESTARTS, false, None);
            let last = self.execute(&attempt, &mut |page, is_last| {
                if std::mem::take(&mut may_restart) {
                    next_attempt = Some(self.compile()?).filter(|next| !attempt.lacks(next).is_empty());
                    let is_uncertain = purpose == Purpose::Change || attempt.has_guesses();
                    is_rehearsal = is_uncertain && !is_rehearsed && !is_last && next_attempt.is_none();
                }
                match next_attempt.is_some() || is_last {
                    true => Ok(Some(page)),
                    false if is_rehearsal => Ok(None),
                    false => emit(page).map(|()| None),
                }
            })?;
            if is_rehearsal {
                (attempt, is_rehearsed) = (self.compile()?, true);
            } else if let Some(next) = next_attempt {
                (attempt, restarts, is_rehearsed) = (next, restarts + 1, false);
            } else {
                let late = self.compile().map(|next| attempt.lacks(&next)).unwrap_or_default();
                let seen = &self.shared.lock().seen;
                doubts.extend(warnings::doubts(&attempt.bindings, seen, &late));
                return match doubts.first().filter(|_| purpose == Purpose::Change) {
                    Some(doubt) => Err(QueryError::Doubtful(doubt.clone())),
                    None => Ok((last, [doubts, warnings::of(&attempt.bindings, seen)].concat())),
                };
            }
        }
    }

    /// Finds the names in subqueries that SQLite would take from an outer table, only because the sample of the
    /// subquery's own table lacks them. Searches the rest of that table, and returns a doubt for each that it lacks too.
    fn settle_subqueries(&self) -> Result<Vec<String>, QueryError> {
        let mut doubts = Vec::new();
        for (index, name) in self.borrowed_names()? {
            self.read_until(index, |seen, _| seen.has_field(name.as_bytes()))?;
            let seen = &self.shared.lock().seen[index];
            if !seen.has_field(name.as_bytes()) && (seen.has_rows || !seen.is_complete) {
                doubts.push(format!(
                    "no row of {} has the column {name}, so the subquery takes it from the outer query; give the tables \
                     aliases, and write t.{name} for the one that you mean",
                    self.tables[index].name.trim_end()
                ));
            }
        }
        Ok(doubts)
    }

    /// Returns the names without a table in subqueries that something outside provides, each with a table of the
    /// subquery that could have it too.
    fn borrowed_names(&self) -> Result<BTreeSet<(usize, String)>, QueryError> {
        let (sql, (guesses, attempt)) = (&self.sql, self.compile_with_guesses()?);
        let aliases = Vec::from_iter((1..sql.len()).filter(|at| sql.is(at - 1, "AS")));
        let mut candidates = BTreeSet::new();
        for (index, table) in self.tables.iter().enumerate().filter(|(_, table)| table.has_fields()) {
            for scope in table.uses.iter().map(|it| &it.scope).filter(|scope| scope.len() < sql.text().len()) {
                let is_inside = |at: &usize| scope.contains(&sql.start(*at));
                let is_bare = |at: &usize| !sql.is(at - 1, ".") && !sql.is(at + 1, ". (");
                for name in (1..sql.len()).filter(is_inside).filter(is_bare).filter_map(|at| sql.name(at)) {
                    let is_named = |at: &&usize| sql.name(**at).is_some_and(|it| it.eq_ignore_ascii_case(&name));
                    let having = attempt.bindings.iter().filter(|binding| binding.layout.has(&name));
                    let offsets = having.flat_map(|binding| &binding.table.uses).map(|it| it.offset);
                    let offsets =
                        Vec::from_iter(offsets.chain(aliases.iter().filter(is_named).map(|at| sql.start(*at))));
                    if !offsets.is_empty() && !offsets.iter().any(|offset| scope.contains(offset)) {
                        candidates.insert((index, name));
                    }
                }
            }
        }
        let mut borrowed = BTreeSet::new();
        for (index, name) in candidates {
            let mut extended = guesses.clone();
            extended[index].push(name.clone());
            // The name is ambiguous then if the subquery has another source for it.
            if self.attempt(&extended)?.check(sql, &self.edits).is_none() {
                borrowed.insert((index, name));
            }
        }
        Ok(borrowed)
    }

    /// Reads the first rows of each table, so that most queries get their columns right at the first attempt.
    fn sample(&self) -> Result<(), QueryError> {
        let narrows_keys = |at| self.sql.is(at, "KEY") && self.sql.is(at + 1, "= == < <= > >= IN LIKE GLOB BETWEEN");
        if self.tables.len() == 1 && self.names.has_star && (0..self.sql.len()).any(narrows_keys) {
            // The first rows of the table may have nothing in common with those that are read.
            return Ok(());
        }
        for index in (0..self.tables.len()).filter(|index| self.tables[*index].has_fields()) {
            let before = self.progress.bytes();
            self.read_until(index, |_, rows| rows == PAGE_ROWS || self.progress.bytes() - before >= PAGE_BYTES as u64)?;
        }
        Ok(())
    }

    /// Reads a table until `is_enough` holds for what has been seen, and for the number of rows.
    fn read_until(&self, index: usize, is_enough: impl Fn(&Seen, usize) -> bool) -> Result<(), QueryError> {
        let Some(selection) = all_keys(&self.tables[index]) else { return Ok(()) };
        let binding = Binding { with_values: true, ..self.binding(index, &[]) };
        let mut rows = binding.rows(&selection);
        for count in 1.. {
            match binding.next_row(&mut rows) {
                Ok(Some(_)) if !is_enough(&self.shared.lock().seen[index], count) => {}
                // The user may still be allowed to read the keys that the query asks for.
                Err(QueryError::Refused(text)) if ErrorCode::of(&text) == ErrorCode::NoPerm => break,
                Err(error) => return Err(error),
                Ok(_) => break,
            }
        }
        Ok(())
    }

    fn binding(&self, index: usize, guesses: &[String]) -> Binding {
        let table = self.tables[index].clone();
        let layout = Layout::new(&table, &self.shared.lock().seen[index], &self.names, guesses);
        let (with_values, names, shared) = (layout.has_fields(), Arc::clone(&self.names), Arc::clone(&self.shared));
        Binding { index, table, layout, with_values, names, shared }
    }

    fn compile(&self) -> Result<Attempt, QueryError> {
        self.compile_with_guesses().map(|(_, attempt)| attempt)
    }

    /// Adds the columns that SQLite misses, until it accepts the text. Also returns their names, for each table.
    fn compile_with_guesses(&self) -> Result<(Vec<Vec<String>>, Attempt), QueryError> {
        let mut guesses = vec![Vec::new(); self.tables.len()];
        let mut attempt = self.attempt(&guesses)?;
        while let Some(rejection) = attempt.check(&self.sql, &self.edits) {
            let mut accepted = None;
            for extended in self.ways_to_add_column(&guesses, &rejection) {
                self.progress.check()?;
                let next = self.attempt(&extended)?;
                if next.check(&self.sql, &self.edits).is_none_or(|other| other != rejection) {
                    accepted = Some((extended, next));
                    break;
                }
            }
            (guesses, attempt) = accepted.ok_or_else(|| attempt.explain(rejection))?;
        }
        Ok((guesses, attempt))
    }

    /// Returns the guesses that may provide a missing column: in one table, the nearest first, and then in all.
    fn ways_to_add_column(&self, guesses: &[Vec<String>], rejection: &Rejection) -> Vec<Vec<Vec<String>>> {
        let Some(name) = rejection.missing_column(&self.names) else { return Vec::new() };
        let lacks = |index: &usize| self.tables[*index].has_fields() && !guesses[*index].iter().any(|it| it == name);
        let mut tables = Vec::from_iter((0..self.tables.len()).filter(lacks));
        let offset = rejection.offset.unwrap_or(0);
        tables.sort_by_key(|index| {
            let uses = self.tables[*index].uses.iter();
            uses.map(|it| (!it.scope.contains(&offset), it.scope.len(), it.offset.abs_diff(offset))).min()
        });
        let extend = |chosen: &[usize]| {
            let mut extended = guesses.to_vec();
            chosen.iter().for_each(|index| extended[*index].push(name.to_string()));
            extended
        };
        tables.chunks(1).chain((tables.len() > 1).then_some(&tables[..])).map(extend).collect()
    }

    fn attempt(&self, guesses: &[Vec<String>]) -> Result<Attempt, QueryError> {
        // Only the values can show that a guess has gone to the wrong table.
        let is_uncertain = self.names.has_star || guesses.iter().any(|names| !names.is_empty());
        let bindings = Vec::from_iter(guesses.iter().enumerate().map(|(index, guesses)| {
            let binding = self.binding(index, guesses);
            Arc::new(Binding { with_values: binding.with_values || is_uncertain, ..binding })
        }));
        let database = open_database(Arc::clone(&self.progress))?;
        bindings.iter().try_for_each(|binding| binding.register(&database))?;
        Ok(Attempt { database, bindings })
    }

    /// Runs the query. `on_page` is told whether a page is the last, and ends the run by handing one back.
    fn execute(
        &self,
        attempt: &Attempt,
        on_page: &mut dyn FnMut(Page, bool) -> Result<Option<Page>, QueryError>,
    ) -> Result<Page, QueryError> {
        let failure = |error: Error| self.shared.lock().failure.take().unwrap_or(error.into());
        // A column without an alias is named by its text, which must be the text that was typed.
        let typed = attempt.database.prepare(&self.edits.apply(self.sql.text()))?;
        let columns = Vec::from_iter(typed.column_names().map(String::from));
        let mut edits = self.edits.clone();
        comparisons::convert(&self.sql, &self.tables, attempt.stored_columns(), &mut edits);
        let mut statement = attempt.database.prepare(&edits.apply(self.sql.text()))?;
        let mut rows = statement.query([])?;
        loop {
            let (mut page, mut bytes) = (Page { columns: columns.clone(), rows: Vec::new() }, 0);
            let is_last = loop {
                let Some(row) = rows.next().map_err(failure)? else { break true };
                let values: Vec<Value> =
                    (0..columns.len()).map(|at| row.get_ref(at).map(Value::from)).collect::<Result<_, _>>()?;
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
}

/// Opens an empty database in which a statement can only read, and which has no file but SQLite's temporary ones.
fn open_database(progress: Arc<Progress>) -> rusqlite::Result<Connection> {
    let mut database = Connection::open_in_memory()?;
    database.execute_batch(&format!(
        "PRAGMA case_sensitive_like = ON; PRAGMA temp_store = FILE; PRAGMA cache_size = -{SORT_MEMORY_KIB}"
    ))?;
    // Otherwise a name in double quotes would be a string if no row has had that field.
    database.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    database.create_scalar_function(AS_STORED, 1, FunctionFlags::SQLITE_DETERMINISTIC, |call| {
        Ok(match call.get_raw(0) {
            ValueRef::Text(text) => Value::of_stored(text.into()),
            other => other.into(),
        })
    })?;
    database.progress_handler(STEPS_PER_CHECK, Some(move || progress.check().is_err()))?;
    database.authorizer(Some(|context: AuthContext<'_>| match context.action {
        AuthAction::Select | AuthAction::Read { .. } | AuthAction::Function { .. } | AuthAction::Recursive => {
            Authorization::Allow
        }
        _ => Authorization::Deny,
    }))?;
    Ok(database)
}

impl Attempt {
    fn check(&self, sql: &Sql, edits: &Edits) -> Option<Rejection> {
        Some(match self.database.prepare(&edits.apply(sql.text())).err()? {
            Error::SqlInputError { msg, offset, .. } => {
                Rejection { message: msg, offset: usize::try_from(offset).ok().map(|it| edits.original_offset(it)) }
            }
            other => Rejection { message: other.to_string(), offset: None },
        })
    }

    fn has_guesses(&self) -> bool {
        self.bindings.iter().any(|binding| binding.layout.has_guesses)
    }

    /// Returns the fields of a later attempt that this one has no column for.
    fn lacks(&self, later: &Attempt) -> Vec<(usize, Column)> {
        let mut lacking = Vec::new();
        for (own, other) in self.bindings.iter().zip(&later.bindings) {
            let known: HashSet<&Column> = own.layout.columns.iter().collect();
            let new = other.layout.columns.iter().filter(|column| !known.contains(column));
            lacking.extend(new.map(|column| (own.index, column.clone())));
        }
        lacking
    }

    /// Returns the names of the columns that hold stored values, in lower case.
    fn stored_columns(&self) -> HashSet<String> {
        let columns = self.bindings.iter().flat_map(|binding| &binding.layout.columns);
        let stored = columns.filter(|column| matches!(column.source, Source::Field(_) | Source::Part(_)));
        stored.map(|column| column.name.to_ascii_lowercase()).collect()
    }

    fn explain(&self, Rejection { message, offset }: Rejection) -> QueryError {
        let columns_of = |binding: &Arc<Binding>| {
            let names = Vec::from_iter(binding.layout.visible().map(|column| column.name.as_str()));
            format!("{} has {}", binding.table.name.trim_end(), names.join(", "))
        };
        let hint = if let Some(name) = message.strip_prefix("no such table: ") {
            let end = if name.contains([':', '%']) { "" } else { ":%" };
            Some(format!("a table is a key or a pattern in single quotes, such as '{name}{end}'; .tables lists them"))
        } else if message.starts_with("no such column: ") {
            let fixed = Vec::from_iter(self.bindings.iter().filter(|it| !it.table.has_fields()).map(columns_of));
            Some(fixed.join("; ")).filter(|text| !text.is_empty())
        } else if message.starts_with("ambiguous column name: ") {
            Some("give each table an alias, as in FROM 'user:%' u, and write u.name".into())
        } else if message.starts_with("not authorized") || message.contains("may not be modified") {
            Some("a query only reads; change keys with UPDATE WHERE KEY IN (SELECT key ...) SET, or DELETE".into())
        } else if message.ends_with("syntax error") {
            Some("see .help sql; a field that is an SQL keyword needs double quotes, as in \"order\"".into())
        } else {
            None
        };
        QueryError::Invalid { message, offset, hint }
    }
}

impl Rejection {
    /// Returns the column that SQLite misses, as the query spells it.
    fn missing_column<'a>(&self, names: &'a Names) -> Option<&'a str> {
        let named = match self.message.strip_prefix("no such column: ") {
            Some(rest) => {
                rest.rsplit_once("\" - should this be").and_then(|(it, _)| it.strip_prefix('"')).unwrap_or(rest)
            }
            None => self.message.strip_prefix("cannot join using column ")?.rsplit_once(" - ")?.0,
        };
        let is_named =
            |name: &&str| named.strip_suffix(*name).is_some_and(|table| table.is_empty() || table.ends_with('.'));
        names.spelled().filter(is_named).max_by_key(|name| name.len())
    }
}
