//! SQL queries. SQLite runs them inside the shell, and the servers only provide consistent scans.
//!
//! ```text
//! text -> parse -> compile -> SQLite <- virtual tables <- rows <- snapshot of each shard <- STATEMENT SCAN
//!                               |
//!                               '-> pages -> the printer, DESCRIBE, or the keys of UPDATE and DELETE
//! ```
//!
//! Skink's statements, such as `READ`, are parsed by the server. A query is SQL, whose tables are patterns of keys. A
//! change is an `UPDATE` or `DELETE` of the keys that a query finds. `Request::of` recognizes queries and changes, and
//! `Request::run` runs them. `docs/decisions/0039-sql-in-the-shell.md` explains the design.
//!
//! An `Sql` is a text split into tokens: `sql.is(at, "A B")` tests whether the token `at` is any one of those words.
//! `Edits` turn a `DESCRIBE` or a change into the query behind it. The file also has `.tables`, and hints for errors.

mod absence;
mod binding;
mod catalog;
mod change;
mod columns;
mod compile;
mod describe;
mod error;
mod functions;
pub(super) mod key_scan;
mod lookups;
mod math;
mod members;
mod parse;
mod prefixes;
mod query;
mod rows;
pub(super) mod snapshot;
mod spool;
mod tables;
mod text;
mod translate;
mod value;
mod virtual_table;
mod warnings;
mod worker;

pub use error::QueryError;

use super::ShellError;
use super::connection::Connection;
use super::job_keys::JobKeys;
use super::mistakes::parse_all;
use super::queues::{self, Listing};
use super::render::{Cell, Grid, Printer, View};
use crate::terminal::report;
use crate::terminal::sanitize::sanitize;
use catalog::Catalog;
use change::{Targets, syntax};
use describe::Description;
use key_scan::{KeyScan, Selection};
use prefixes::Prefixes;
use query::{Finished, Page, Purpose};
use skink_commands::command::{Pattern, Range, RangeQuery};
use snapshot::{Progress, Snapshot};
use std::io::{BufWriter, Write};
use std::sync::Arc;
use text::{Edits, Sql};
use worker::Emit;

/// Asks whether a change may run. The argument describes its effect, to follow "This".
pub type Confirm<'a> = &'a mut dyn FnMut(&str) -> Result<bool, ShellError>;

/// A statement that needs a query.
#[derive(Debug)]
pub struct Request {
    sql: Sql,
}

impl Request {
    /// Recognizes a query, `READ *`, `DESCRIBE`, or a change of the keys that a query finds.
    ///
    /// # Errors
    /// Fails if such a statement is not UTF-8.
    pub fn of(text: &[u8]) -> Result<Option<Request>, QueryError> {
        // Other statements can be long, so only their start is examined.
        let start = Sql::new(&String::from_utf8_lossy(text.get(..256).unwrap_or(text)));
        let reads_all = start.is_phrase(0, "READ *");
        let may_change = start.is(0, "UPDATE") || start.is(0, "DELETE") && start.is(1, "FROM WHERE");
        let is_change =
            may_change && parse_all(text).is_err() && syntax::is_change(&Sql::new(&String::from_utf8_lossy(text)));
        if !reads_all && !start.is(0, "SELECT WITH VALUES DESCRIBE DESC") && !is_change {
            return Ok(None);
        }
        let sql = Sql::new(std::str::from_utf8(text).map_err(|error| {
            QueryError::invalid("a query must be UTF-8", Some(error.valid_up_to()), "write other bytes as in X'00ff'")
        })?);
        let translated = translate::with_query(&sql).filter(|_| reads_all);
        Ok(Some(Request { sql: translated.map_or(sql, |text| Sql::new(&text)) }))
    }

    /// Returns the text that the offsets of errors refer to.
    pub fn text(&self) -> &str {
        self.sql.text()
    }

    /// Returns whether it changes nothing.
    pub fn is_read(&self) -> bool {
        !self.sql.is(0, "UPDATE DELETE")
    }

    /// Returns whether it is a change that would be valid, and find more keys, if its end were lost.
    pub fn is_open_ended(&self) -> bool {
        syntax::has_conditions(&self.sql)
    }

    /// Returns the number in `SELECT 1;`, with which a user of Redis may have meant to switch databases.
    pub fn lone_number(&self) -> Option<u8> {
        self.sql.token(1).parse().ok().filter(|_| self.sql.len() == 2 && self.sql.is(0, "SELECT"))
    }

    /// Runs the statement. A long result is printed as it arrives; the returned views are the rest.
    ///
    /// # Errors
    /// Fails if the query or the output does, or after Ctrl-C.
    pub fn run(
        &self,
        connection: &mut Connection,
        printer: Printer,
        confirm: Confirm<'_>,
        out: &mut dyn Write,
    ) -> Result<Vec<View>, ShellError> {
        if !self.is_read() {
            self.change(connection, confirm)
        } else if self.sql.is(0, "DESCRIBE DESC") {
            let mut description = Description::default();
            let mut add = |page| {
                description.add(page);
                Ok(())
            };
            let (last, warnings) = self.query(connection, describe::edits(&self.sql), &mut add)?;
            description.add(last);
            Ok([View::Grid(description.into_grid())].into_iter().chain(warnings).collect())
        } else {
            self.select(connection, printer.with_exact_names(), &mut BufWriter::with_capacity(64 << 10, out))
        }
    }

    fn select(
        &self,
        connection: &mut Connection,
        mut printer: Printer,
        out: &mut dyn Write,
    ) -> Result<Vec<View>, ShellError> {
        let mut print = |page| printer.page(&grid(page), out).and_then(|()| out.flush()).map_err(ShellError::Output);
        let (last, warnings) = match self.query(connection, Edits::default(), &mut print) {
            Err(error) if printer.rows() > 0 && !matches!(error, ShellError::Output(_)) => {
                return Err(ShellError::Incomplete { rows: printer.rows(), source: Box::new(error) });
            }
            result => result?,
        };
        let printed = match printer.rows() {
            0 => printer.view(&View::Grid(grid(last)), out),
            _ => printer.page(&grid(last), out).and_then(|()| printer.finish(true, out)),
        };
        printed.and_then(|()| out.flush()).map_err(ShellError::Output)?;
        Ok(warnings)
    }

    /// Runs the query on a thread, after `edits` of its text. Passes on each full page, and returns the last one and
    /// the warnings.
    fn query(
        &self,
        connection: &mut Connection,
        edits: Edits,
        on_page: &mut dyn FnMut(Page) -> Result<(), ShellError>,
    ) -> Result<(Page, Vec<View>), ShellError> {
        let (sql, queues, pin) = (self.sql.clone(), self.queues(connection)?, pinner(connection));
        let work = move |progress: Arc<Progress>, emit: Emit<'_>| {
            let catalog = Catalog::new(sql, edits, Some(Box::new(pin)), progress).with_queues(queues);
            query::run(&catalog, Purpose::Show, emit).map(|Finished { last, warnings, .. }| (last, warnings))
        };
        let (last, warnings) = worker::run(connection, work, on_page)?;
        Ok((last, warnings.iter().map(|text| View::Warning(sanitize(text))).collect()))
    }

    /// Asks for the rows of the table `queues`, if the query may read it.
    fn queues(&self, connection: &mut Connection) -> Result<Result<Listing, String>, ShellError> {
        let is_table = |at: usize| {
            text::unquoted(self.sql.token(at)).eq_ignore_ascii_case("queues")
                && self.sql.is(at - 1, "FROM JOIN IN , ( DESCRIBE DESC")
        };
        if (1..self.sql.len()).any(is_table) { queues::list(connection) } else { Ok(Ok(Listing::default())) }
    }

    fn change(&self, connection: &mut Connection, confirm: Confirm<'_>) -> Result<Vec<View>, ShellError> {
        if connection.past().is_some() {
            return Ok(vec![View::Error("READONLY a restore point cannot be changed; type .at now first".into())]);
        }
        let (change, sql, edits) = syntax::parse(self.sql.clone())?;
        let (queues, pin) = (self.queues(connection)?, pinner(connection));
        let work = move |progress: Arc<Progress>, _: Emit<'_>| {
            let catalog = Catalog::new(sql, edits, Some(Box::new(pin)), progress).with_queues(queues);
            Targets::find(&catalog, &change).map(|targets| (targets, change))
        };
        let (targets, change) = worker::run(connection, work, &mut |_| Ok(()))?;
        targets.warnings.iter().for_each(|warning| report::warn(warning));
        let mut job_keys = if targets.count > 0 { JobKeys::ask(connection)? } else { JobKeys::default() };
        if !job_keys.is_empty() {
            targets.for_each_key(|key| job_keys.note_key(key))?;
            job_keys.warn();
        }
        if targets.count > 0 && !confirm(&change.effect(targets.count))? {
            return Ok(vec![View::Error("not confirmed, so nothing was changed".into())]);
        }
        targets.apply(&change, connection)
    }
}

/// Returns the table of `.tables`, for the keys that match a `LIKE` pattern.
///
/// # Errors
/// Fails if reading does, or after Ctrl-C.
pub fn list_tables(connection: &Connection, pattern: Vec<u8>) -> Result<View, ShellError> {
    let pin = pinner(connection);
    let work = move |progress, _: Emit<'_>| {
        let keys = RangeQuery { pattern: Some(Pattern::Like(pattern.into())), ..RangeQuery::new(Range::all(), 0) };
        let (mut snapshot, mut prefixes) = (pin(progress)?, Prefixes::default());
        let mut scan = KeyScan::new(&snapshot, &Selection::Range(keys));
        while let Some(row) = scan.next(&mut snapshot)? {
            prefixes.add(&row);
        }
        Ok(View::Grid(prefixes.into_grid()))
    };
    worker::run(connection, work, &mut |_| Ok(()))
}

/// Rewrites a statement whose syntax error at `offset` comes from using SQL, such as `OR`, into one with a query.
/// Returns `None` for any other error, or if the result is not valid either.
pub fn hint(text: &[u8], offset: usize) -> Option<String> {
    const MAX_LEN: usize = 4096;
    let sql = Sql::new(std::str::from_utf8(text).ok().filter(|text| text.len() <= MAX_LEN)?);
    let at = (1..sql.len()).rfind(|at| sql.start(*at) <= offset)?;
    // The error is at a word or symbol of SQL, or at a clause that this kind of statement has only as a query.
    let is_sql = sql.is(at, "OR IN NOT ( * + - / % || ->> GROUP HAVING OFFSET WHERE FROM AS ,")
        || sql.is(at, "ORDER LIMIT") && sql.is(0, "COUNT READ")
        || sql.is(at - 1, "BY")
        || sql.is(0, "DELETE") && sql.is(at - 1, "WHERE AND FROM");
    let translated = Sql::new(&translate::with_query(&sql).filter(|_| is_sql)?);
    let (query, edits, purpose) = match syntax::is_change(&translated) {
        true => {
            syntax::parse(translated.clone()).ok().map(|(change, query, edits)| (query, edits, change.purpose()))?
        }
        false => (translated.clone(), Edits::default(), Purpose::Show),
    };
    query::is_valid(&Catalog::new(query, edits, None, Arc::default()), purpose).then(|| sanitize(translated.text()))
}

/// Returns a hint for an `UPDATE` that has not found its key, if that looks like a pattern.
pub fn pattern_hint(text: &[u8]) -> Option<&'static str> {
    let start = Sql::new(&String::from_utf8_lossy(text.get(..256).unwrap_or(text)));
    (start.is(0, "UPDATE") && start.string(1)?.contains(&b'%'))
        .then_some("without WHERE, UPDATE names one key; to update all keys that match a pattern, add WHERE true")
}

/// Returns a function that takes a snapshot as the connection's user, in its database.
fn pinner(connection: &Connection) -> impl FnOnce(Arc<Progress>) -> Result<Snapshot, QueryError> + Send + use<> {
    let ((connector, address), refusal) = (connection.server(), connection.database_refusal());
    move |progress| match refusal {
        Some(text) => Err(QueryError::Refused(text.into())),
        None => Snapshot::pin(&connector, &address, progress),
    }
}

fn grid(page: Page) -> Grid {
    let columns = page.columns.iter().map(|name| sanitize(&name.replace(['\r', '\n', '\t'], " "))).collect();
    Grid {
        columns,
        rows: page.rows.into_iter().map(|row| row.into_iter().map(Cell::from).collect()).collect(),
        counted: true,
    }
}
