//! Compiles a parsed query into SQL that follows Skink's [rule of comparison](skink_protocol::statement::Operator::apply).
//!
//! By that rule, `=` compares two texts by their bytes, and `<` compares them by value if both spell numbers and
//! neither is a quoted literal. A comparison with a number is by value, and is `NULL` if the other side spells no
//! number.
//!
//! In SQLite, every stored value is a text, with its stored bytes. The compiler resolves each name, and so knows
//! whether an expression can be a number, a text or both. Where SQLite's own operators follow the rule for those, as
//! `=` does for two texts, they stay. Elsewhere the result calls the [functions](super::functions) of the rule.
//!
//! The result has only names of the compiler's own: `t1` for a source (a table or subquery after `FROM`), `c1` for a
//! table's column, `r1` for a result column, and `w1` for a common table (one of a `WITH` clause). SQLite therefore
//! cannot resolve a name in another way.
//!
//! This file has the entry point, `compile`, and the compiler's state. The work starts at `Compiler::select`.
//! A *bucket* is an extra column whose value all spellings of a number share, so that SQLite can join on it.

mod call;
mod comparison;
mod compound;
mod expression;
mod from;
mod scope;
mod select;
mod term;

use super::columns::Layout;
use super::error::QueryError;
use super::parse::Tree;
use super::tables::Table;
use super::text::Sql;
use crate::repl::queues::Listing;
use scope::Scope;
use select::CommonTable;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use term::{Column, Kinds};

/// What the compiler needs to know about the stored keys.
pub trait Schema {
    /// Returns a table's number and its present columns.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or if the query was cancelled.
    fn table(&self, table: Table) -> Result<(usize, Arc<Layout>), QueryError>;

    /// Returns the rows of the table `queues`.
    ///
    /// # Errors
    /// Fails if the servers have not listed them.
    fn queues(&self) -> Result<&Listing, QueryError>;

    /// Returns whether it is certain that no key of a table is a number.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    fn lacks_numeric_keys(&self, table: usize) -> Result<bool, QueryError>;
}

/// Why the compiler stops.
#[derive(Debug)]
pub enum Stop {
    /// The table with this number needs a column for a name that none of its rows has had so far.
    Missing(usize, String),
    /// The query fails.
    Failed(QueryError),
}

impl From<QueryError> for Stop {
    fn from(error: QueryError) -> Stop {
        Stop::Failed(error)
    }
}

type Result<T, E = Stop> = std::result::Result<T, E>;

/// A compiled query.
#[derive(Debug)]
pub struct Program {
    /// The text for SQLite. It reads the table with the number 1 as `table1`.
    pub sql: String,
    /// The name of each result column, and whether it can hold stored values.
    pub columns: Vec<(String, bool)>,
    /// What the compiler has noticed about the tables.
    pub notes: Notes,
}

/// Facts about the tables of a query, each with the table's number.
#[derive(Debug, Default)]
pub struct Notes {
    /// The columns that need a [bucket](super::functions::bucket), which the query reads as `b1` for the column `c1`.
    pub buckets: BTreeSet<(usize, usize)>,
    /// The names that a subquery takes from an outer query, although a later row of its own table could have them.
    pub borrowed: BTreeSet<(usize, String)>,
    /// The tables for which fewer rows can mean more results, as after `NOT IN`.
    pub excluding: BTreeSet<usize>,
    /// The forms that are valid SQL, but probably come from a misspelled name. They do not depend on a table.
    pub doubts: BTreeSet<String>,
}

/// A compiled `SELECT`. The SQL of each column is its name in the result.
#[derive(Debug, Clone)]
struct Relation {
    sql: String,
    columns: Vec<Column>,
    /// The tables whose further fields would become columns too, because of a `*`.
    open: Vec<usize>,
}

struct Compiler<'a> {
    sql: &'a Sql,
    /// The result columns as they were typed, by the text of their parsed form. They name the columns without an alias.
    titles: &'a HashMap<String, String>,
    schema: &'a dyn Schema,
    /// The innermost is last, in both.
    scopes: Vec<Scope<'a>>,
    common_tables: Vec<CommonTable>,
    /// The table's number for each use of a table so far, also through a common table.
    uses: Vec<usize>,
    /// The columns of subqueries that need a bucket, with the number of their source.
    buckets: BTreeSet<(usize, String)>,
    notes: Notes,
    /// Whether the current tables belong in [`Notes::excluding`].
    is_excluding: bool,
    /// Whether an expression can have another value if it is evaluated twice.
    is_random: bool,
    depth: usize,
    last_number: usize,
}

/// Compiles a query. That of a change returns keys, each with this many `values`. Without any, they are made distinct.
///
/// # Errors
/// Stops if the query is invalid, or if a table lacks a column.
pub fn compile<'a>(tree: &'a Tree<'a>, sql: &'a Sql, schema: &'a dyn Schema, values: Option<usize>) -> Result<Program> {
    let mut compiler = Compiler {
        sql,
        titles: &tree.titles,
        schema,
        scopes: Vec::new(),
        common_tables: Vec::new(),
        uses: Vec::new(),
        buckets: BTreeSet::new(),
        notes: Notes::default(),
        is_excluding: false,
        is_random: (0..sql.len()).any(|at| sql.is(at, "random randomblob")),
        depth: 0,
        last_number: 0,
    };
    let Relation { mut sql, columns, .. } = compiler.select(tree.select, None)?;
    if let Some(values) = values {
        let Some((Column { term, .. }, others)) = columns.split_first().filter(|(_, others)| others.len() == values)
        else {
            return refuse("the query must return exactly one column", "start it with SELECT key");
        };
        // A real number is kept, because its text may be that of another key.
        let key = format!("iif(typeof({0}) IS 'real', {0}, CAST({0} AS TEXT))", term.sql);
        let results = match comma_separated(others.iter().map(|it| &it.term.sql)) {
            others if others.is_empty() => format!("DISTINCT {key}"),
            others => format!("{key}, {others}"),
        };
        sql = format!("SELECT {results} FROM ({sql}) WHERE {} NOTNULL", term.sql);
    }
    let column = |it: Column| (it.name, values.is_none() && it.term.kinds.has(Kinds::STORED));
    Ok(Program { sql, columns: columns.into_iter().map(column).collect(), notes: compiler.notes })
}

impl Compiler<'_> {
    /// Returns a number that no name has yet.
    fn number(&mut self) -> usize {
        self.last_number += 1;
        self.last_number
    }

    /// Compiles a part of the query. If it `excludes`, so do the tables in it.
    fn excluding<T>(&mut self, excludes: bool, compile: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let before = self.is_excluding;
        self.is_excluding |= excludes;
        let result = compile(self);
        self.is_excluding = before;
        result
    }

    /// Fails with an error that points at a name.
    fn reject<T>(&self, problem: &str, name: &str, hint: Option<String>) -> Result<T> {
        let offset = self.sql.find_name(name.rsplit('.').next().unwrap_or(name));
        Err(QueryError::Invalid { message: format!("{problem}: {name}"), offset, hint }.into())
    }
}

fn refuse<T>(message: impl Into<String>, hint: &str) -> Result<T> {
    Err(QueryError::invalid(message, None, hint).into())
}

fn comma_separated(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut text = String::new();
    for item in items {
        text.extend([if text.is_empty() { "" } else { ", " }, item.as_ref()]);
    }
    text
}

/// Returns a clause with its keyword, or nothing if it is empty.
fn clause(keyword: &str, text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(" {keyword} {text}") }
}
