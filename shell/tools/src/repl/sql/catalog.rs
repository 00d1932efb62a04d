//! The tables of one query, and what has been read from them. It compiles the query for the columns known so far.
//!
//! A table is the keys that match a pattern, or their elements. A bucket is an extra column whose value all spellings
//! of a number share, so that SQLite can join on it.
//!
//! Hashes have no schema, so a table's columns start from a sample of its rows. `Catalog::compile` then repeats until
//! every name resolves. A name that no row has had becomes a guess: a column that later rows may fill. A name that a
//! subquery takes from an outer query is borrowed, and the subquery's own table is searched for it.
//!
//! `Names` are the words of the query that may be columns, and `Seen` is what has been read from one table. A `Layout`
//! is the columns chosen from the two, and a `Binding` lets SQLite read a table with that layout.

use super::binding::{Binding, Shared};
use super::columns::{Layout, Names, Seen};
use super::compile::{self, Program, Schema, Stop};
use super::error::QueryError;
use super::functions::NUMERIC_KEYS;
use super::key_scan::{Hints, KeyScan, Selection};
use super::parse;
use super::rows::all_keys;
use super::snapshot::{Progress, Snapshot};
use super::tables::{Shape, Table};
use super::text::{Edits, Sql};
use crate::client::ErrorCode;
use crate::repl::queues::Listing;
use parking_lot::Mutex;
use skink_protocol::statement::Decimal;
use sqlite3_parser::Bump;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

/// The most different tables in a query. SQLite joins at most as many.
const MAX_TABLES: usize = 64;
/// The most rows and bytes in the sample of a table.
const SAMPLE_ROWS: usize = 1000;
const SAMPLE_BYTES: u64 = 4 << 20;

/// Takes the snapshot that a query reads.
pub type Pin = Box<dyn FnOnce(Arc<Progress>) -> Result<Snapshot, QueryError>>;

/// A query compiled for one choice of columns.
pub struct Compiled {
    /// The query.
    pub program: Program,
    /// Its tables, by their numbers.
    pub bindings: Vec<Arc<Binding>>,
}

/// A query's text, and what it has found out about its tables.
pub struct Catalog {
    sql: Sql,
    /// They turn the text into a query.
    edits: Edits,
    names: Arc<Names>,
    /// A table's number is its index here.
    tables: RefCell<Vec<Table>>,
    /// `None` once the snapshot is taken, or if the query is only checked.
    pin: RefCell<Option<Pin>>,
    /// For each table and field that has been searched for, whether it was found.
    searches: RefCell<HashMap<(usize, Vec<u8>), bool>>,
    /// The results of `search_numeric_keys`, by table. Keys arrive in byte order, which is that of `ORDER BY` unless
    /// some are numbers.
    lacks_numeric_keys: RefCell<HashMap<usize, bool>>,
    /// The rows of the table `queues`, or the error reply to the request for them.
    queues: Result<Listing, String>,
    /// The state that the virtual tables use too.
    pub shared: Arc<Mutex<Shared>>,
    /// The query's progress.
    pub progress: Arc<Progress>,
}

/// The columns of the tables during one compilation.
struct Layouts<'a> {
    catalog: &'a Catalog,
    /// For each table, the names that the query needs but that no row has had yet.
    guesses: HashMap<usize, Vec<String>>,
    /// The layout of each table, which stays the same for one run of the compiler.
    chosen: RefCell<HashMap<usize, Arc<Layout>>>,
}

impl Catalog {
    /// Creates the catalog of a text, which `edits` turn into a query. Without `pin`, it reads nothing.
    pub fn new(sql: Sql, edits: Edits, pin: Option<Pin>, progress: Arc<Progress>) -> Catalog {
        Catalog {
            names: Arc::new(Names::of(&sql)),
            sql,
            edits,
            tables: RefCell::default(),
            pin: RefCell::new(pin),
            searches: RefCell::default(),
            lacks_numeric_keys: RefCell::default(),
            queues: Ok(Listing::default()),
            shared: Arc::default(),
            progress,
        }
    }

    /// Provides the table `queues`.
    pub fn with_queues(self, queues: Result<Listing, String>) -> Catalog {
        Catalog { queues, ..self }
    }

    /// Lends the snapshot. It is taken at its first use, so a query without tables needs none.
    ///
    /// # Errors
    /// Fails if that does, or if `read` does.
    pub fn with_snapshot<T>(&self, read: impl FnOnce(&mut Snapshot) -> Result<T, QueryError>) -> Result<T, QueryError> {
        if let Some(pin) = self.pin.take() {
            self.shared.lock().snapshot = Some(pin(Arc::clone(&self.progress))?);
        }
        read(self.shared.lock().snapshot.as_mut().expect("a query that reads has been given a snapshot"))
    }

    fn can_read(&self) -> bool {
        self.pin.borrow().is_some() || self.shared.lock().snapshot.is_some()
    }

    /// Compiles the query. For a change, its result is distinct keys, each with this many `values`.
    ///
    /// # Errors
    /// Fails if the text is invalid, if reading fails, or if the query is cancelled.
    pub fn compile(&self, values: Option<usize>) -> Result<Compiled, QueryError> {
        let memory = Bump::new();
        let tree = parse::query(&memory, &self.sql, &self.edits)?;
        let mut layouts = Layouts { catalog: self, guesses: HashMap::new(), chosen: RefCell::default() };
        loop {
            layouts.chosen.get_mut().clear();
            match compile::compile(&tree, &self.sql, &layouts, values) {
                Err(Stop::Failed(error)) => return Err(error),
                Err(Stop::Missing(table, name)) => {
                    let guesses = layouts.guesses.entry(table).or_default();
                    if guesses.contains(&name) {
                        let hint = "name it inside the subquery, or write the alias of its table before it";
                        return Err(QueryError::invalid(
                            format!("no such column: {name}"),
                            self.sql.find_name(&name),
                            hint,
                        ));
                    }
                    guesses.push(name);
                }
                Ok(program) if self.finds_borrowed_name(&program)? => layouts.guesses.clear(),
                Ok(program) => return Ok(layouts.bind(program, values.is_some())),
            }
        }
    }

    /// Searches the tables of subqueries for the names that they take from outside. Returns whether one has turned up.
    fn finds_borrowed_name(&self, program: &Program) -> Result<bool, QueryError> {
        let mut is_found = false;
        for (table, name) in program.notes.borrowed.iter().filter(|_| self.can_read()) {
            let is_new = !self.searches.borrow().contains_key(&(*table, name.clone().into()));
            is_found |= is_new && self.has_field(*table, name.as_bytes())?;
        }
        Ok(is_found)
    }

    /// Returns whether any row of a table has a field, in any case. It reads the whole table if necessary.
    ///
    /// # Errors
    /// Fails if reading does.
    pub fn has_field(&self, table: usize, field: &[u8]) -> Result<bool, QueryError> {
        if !self.searches.borrow().contains_key(&(table, field.into())) {
            self.read_until(table, |seen, _| seen.has_field(field))?;
        }
        let has_field = self.shared.lock().seen[table].has_field(field);
        self.searches.borrow_mut().insert((table, field.into()), has_field);
        Ok(has_field)
    }

    /// Returns whether a table has any key of its type.
    ///
    /// # Errors
    /// Fails if reading does.
    pub fn has_keys(&self, table: usize) -> Result<bool, QueryError> {
        self.read_until(table, |seen, _| seen.has_keys)?;
        Ok(self.shared.lock().seen[table].has_keys)
    }

    /// Reads a table until `is_enough` holds for what has been seen, and for the number of rows.
    fn read_until(&self, index: usize, is_enough: impl Fn(&Seen, usize) -> bool) -> Result<(), QueryError> {
        let table = self.tables.borrow()[index].clone();
        let Some(selection) = all_keys(&table) else { return Ok(()) };
        let layout = Arc::new(Layout::new(&table, &self.shared.lock().seen[index], &self.names, &[]));
        let binding = self.binding(index, layout);
        let (mut rows, mut count) = (binding.rows(&selection, Hints::default()), 0);
        while !is_enough(&self.shared.lock().seen[index], count) {
            match binding.next_row(&mut rows, false) {
                Ok(Some(_)) => count += 1,
                Err(error) if !is_forbidden(&error) => return Err(error),
                _ => break,
            }
        }
        Ok(())
    }

    /// Returns a binding that reads everything, in key order.
    fn binding(&self, index: usize, layout: Arc<Layout>) -> Binding {
        let (table, names, shared) =
            (self.tables.borrow()[index].clone(), Arc::clone(&self.names), Arc::clone(&self.shared));
        Binding {
            index,
            table,
            layout,
            buckets: Vec::new(),
            with_values: true,
            fields: Vec::new(),
            may_filter: false,
            ignores_order: false,
            names,
            shared,
        }
    }

    /// Returns whether the query is a single `SELECT` that groups or totals its rows, so that their
    /// order does not matter.
    fn ignores_order(&self) -> bool {
        const ORDERED: &str = "group_concat string_agg json_group_array json_group_object jsonb_group_array \
            jsonb_group_object";
        let count = |words| (0..self.sql.len()).filter(|at| self.sql.is(*at, words)).count();
        let has_ordered = count("OVER") > 0 || ORDERED.split(' ').any(|name| self.names.has(name.as_bytes()));
        let starts_with_total = self.sql.is(1, "count sum total avg") && self.sql.is(2, "(");
        self.sql.is(0, "SELECT") && count("SELECT") == 1 && !has_ordered && (starts_with_total || count("GROUP") > 0)
    }

    /// Returns a table's number. Its first rows are read at once, so that most queries get their columns right at the
    /// first attempt.
    fn add(&self, table: Table) -> Result<usize, QueryError> {
        let index = self.tables.borrow().len();
        if let Some(known) = self.tables.borrow().iter().position(|other| *other == table) {
            return Ok(known);
        } else if index == MAX_TABLES {
            let message = format!("a query has at most {MAX_TABLES} different tables");
            return Err(QueryError::invalid(message, None, "cover several keys with one pattern"));
        }
        let has_fields = table.has_fields();
        self.tables.borrow_mut().push(table);
        self.shared.lock().seen.push(Seen::default());
        if self.can_read() {
            self.with_snapshot(|_| Ok(()))?;
            let before = self.progress.bytes();
            if has_fields && !self.shows_narrowed_table() {
                self.read_until(index, |_, rows| {
                    rows == SAMPLE_ROWS || self.progress.bytes() - before >= SAMPLE_BYTES
                })?;
            }
        }
        Ok(index)
    }

    /// Returns whether the query is like `SELECT * FROM 'a%' WHERE key = 'ab'`. The first rows of its table may have
    /// nothing in common with those that it shows.
    fn shows_narrowed_table(&self) -> bool {
        let (sql, tokens) = (&self.sql, 0..self.sql.len());
        // `sql.is` matches any one of the listed tokens.
        let narrows_keys = |at| sql.is(at, "KEY") && sql.is(at + 1, "= == < <= > >= IN LIKE GLOB BETWEEN");
        self.names.has_star
            && tokens.clone().any(narrows_keys)
            && tokens.filter(|at| sql.is(*at, "FROM JOIN")).count() == 1
    }

    /// Returns whether it is certain that no key of a table is a number. It reads at most a sample of the candidates.
    fn search_numeric_keys(&self, table: usize) -> Result<bool, QueryError> {
        let is_number = |key: &[u8]| Decimal::parse(key).is_some();
        let mut query = match all_keys(&self.tables.borrow()[table]).filter(|_| self.can_read()) {
            Some(Selection::Range(query)) => query,
            Some(Selection::Named(keys)) => return Ok(!keys.iter().any(|key| is_number(key))),
            None => return Ok(false),
        };
        // The pattern may begin with a byte that begins no number. Otherwise, scan the range in which numbers can lie.
        let first = query.pattern.iter().flat_map(|pattern| pattern.literal_prefix()).next();
        if first.is_some_and(|byte| !NUMERIC_KEYS.contains(&&*String::from_utf8_lossy(&[byte]))) {
            return Ok(true);
        }
        query.range = super::virtual_table::numeric_keys();
        let lacks = self.with_snapshot(|snapshot| {
            let mut scan = KeyScan::new(snapshot, &Selection::Range(query));
            for _ in 0..SAMPLE_ROWS {
                match scan.next(snapshot)? {
                    Some(row) if !is_number(&row.key) => {}
                    last => return Ok(last.is_none()),
                }
            }
            Ok(false)
        });
        lacks.or_else(|error| if is_forbidden(&error) { Ok(false) } else { Err(error) })
    }
}

/// Returns whether a scan lacks a permission. That is no failure, because the query itself may ask for fewer keys.
fn is_forbidden(error: &QueryError) -> bool {
    matches!(error, QueryError::Refused(text) if ErrorCode::of(text) == ErrorCode::NoPerm)
}

impl Layouts<'_> {
    fn layout(&self, index: usize) -> Arc<Layout> {
        let Catalog { tables, shared, names, .. } = self.catalog;
        let guesses = self.guesses.get(&index).map_or(&[][..], Vec::as_slice);
        let choose = || Arc::new(Layout::new(&tables.borrow()[index], &shared.lock().seen[index], names, guesses));
        Arc::clone(self.chosen.borrow_mut().entry(index).or_insert_with(choose))
    }

    /// Pairs the compiled query with what SQLite needs to read each of its tables.
    fn bind(&self, program: Program, only_keys: bool) -> Compiled {
        let (names, ignores_order) = (&self.catalog.names, !only_keys && self.catalog.ignores_order());
        // Only the values can show that a guess has gone to the wrong table.
        let is_uncertain = self.catalog.names.has_star || !self.guesses.is_empty();
        let count = self.catalog.tables.borrow().len();
        let bindings = Vec::from_iter((0..count).map(|index| {
            let buckets = program.notes.buckets.iter().filter(|(table, _)| *table == index).map(|(_, column)| *column);
            let layout = self.layout(index);
            let with_values = layout.has_fields() || is_uncertain;
            let binding = self.catalog.binding(index, layout);
            let may_leave_out = with_values && !is_uncertain && binding.table.shape == Shape::Values;
            let fields = may_leave_out.then(|| names.fields()).flatten().unwrap_or_default();
            // Any hash can have another spelling of a field. That stops a change, and takes over a column if it is the
            // spelling in the query.
            let mut known = binding.layout.columns.iter().filter_map(|column| column.source.field());
            let may_filter = !only_keys && !fields.is_empty() && known.all(|field| names.has_exactly(field));
            Arc::new(Binding { buckets: buckets.collect(), with_values, fields, may_filter, ignores_order, ..binding })
        }));
        Compiled { program, bindings }
    }
}

impl Schema for Layouts<'_> {
    fn table(&self, table: Table) -> Result<(usize, Arc<Layout>), QueryError> {
        self.catalog.progress.check()?;
        self.catalog.add(table).map(|index| (index, self.layout(index)))
    }

    fn queues(&self) -> Result<&Listing, QueryError> {
        self.catalog.queues.as_ref().map_err(|error| QueryError::Refused(error.clone()))
    }

    fn lacks_numeric_keys(&self, table: usize) -> Result<bool, QueryError> {
        let known = self.catalog.lacks_numeric_keys.borrow().get(&table).copied();
        let lacks = known.map_or_else(|| self.catalog.search_numeric_keys(table), Ok)?;
        self.catalog.lacks_numeric_keys.borrow_mut().insert(table, lacks);
        Ok(lacks)
    }
}
