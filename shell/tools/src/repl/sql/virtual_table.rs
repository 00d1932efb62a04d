//! Presents a table to SQLite, as described in <https://sqlite.org/vtab.html>.
//!
//! A `Binding` reads a table's rows from the servers, and `register` makes it known to SQLite. SQLite then
//! calls:
//!
//! 1. `connect`, for the declaration of the columns.
//! 2. `best_index`, for each set of conditions that it considers. The answer is a plan: a `Usage` for each condition
//!    that helps, the direction of the scan, and the column to index.
//! 3. `open`, and then `filter` for each scan, with the chosen plan and the values of its conditions. An inner table of
//!    a join is scanned once for each outer row, so a scan that repeats is answered from a `Spool`, a local copy.
//!    A scan of one key is answered by `Lookups`.
//! 4. `eof`, `column` and `next`, for each row.
//!
//! Conditions on `key`, and comparisons of fields with literals, narrow the scan. They never replace SQLite's own check,
//! so a scan may return too many rows. A bucket is an extra column that is equal for all spellings of a number, so that
//! SQLite's own `=` can narrow a scan.
//!
//! rusqlite's traits are `unsafe` because SQLite accesses a table and a cursor through pointers to their C headers.
//! Both types here are `repr(C)` and start with that header, which is all that the traits require.
#![allow(unsafe_code, reason = "rusqlite's traits for virtual tables are unsafe to implement")]

use super::binding::Binding;
use super::columns::Source;
use super::error::QueryError;
use super::functions::NUMERIC_KEYS;
use super::key_scan::{Condition, Hints, Selection};
use super::lookups::Lookups;
use super::rows::{Rows, all_keys};
use super::spool::{Lookup, Spool};
use super::tables::Shape;
use super::value::Value;
use parking_lot::Mutex;
use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConnection, VTabCursor, sqlite3_vtab,
    sqlite3_vtab_cursor,
};
use rusqlite::{Connection, Error};
use skink_commands::command::{MAX_KEY_LEN, Order, Pattern, Range};
use skink_protocol::redis::MAX_SCAN_FIELDS;
use skink_protocol::statement::Operator;
use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::ops::Bound;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// How many recent scans of a table are remembered, to notice one that repeats.
const MAX_RECENT_SCANS: usize = 16;

/// A table in one run of a query, or in that of a [scout](super::lookups).
#[derive(Clone)]
struct Registration {
    binding: Arc<Binding>,
    lookups: Arc<Lookups>,
    is_scout: bool,
}

/// Makes the tables of a query known to SQLite.
///
/// # Errors
/// Fails if SQLite is out of memory.
pub fn register(database: &Connection, lookups: &Arc<Lookups>, is_scout: bool) -> rusqlite::Result<()> {
    const MODULE: Module<VirtualTable> = Module::eponymous_only_module().without_rowid();
    lookups.bindings.iter().try_for_each(|binding| {
        let registration = Registration { binding: Arc::clone(binding), lookups: Arc::clone(lookups), is_scout };
        database.create_module(
            format!("table{}", binding.index).as_str(),
            &MODULE,
            Some(AssertUnwindSafe(registration)),
        )
    })
}

/// What a cursor does with the value of one condition. A plan's text has the `code` of each, in the order of the
/// values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Usage {
    /// The key of a table whose key the query computes, as in `list(k.key)`.
    Argument,
    /// `key = value`. The next six stand for `>`, `>=`, `<`, `<=`, `LIKE` and `GLOB` on `key`.
    Key,
    Above,
    AtLeast,
    Below,
    AtMost,
    Like,
    Glob,
    /// `=` on another column, as in a join. The value is looked up in a [`Spool`] that indexes this column.
    Probe,
    /// The bucket of a key. It is a [`Usage::Key`], or for a number a [`Usage::Probe`] among the keys that may be one.
    KeyBucket,
    /// A field's comparison with a literal, which the compiler repeats as a `MATCH`. The value is a [`field_test`].
    Field,
}

/// Returns the SQL for the right side of a `MATCH` that tells a table about a comparison of one of its columns.
pub fn field_test(column: usize, operator: Operator, is_number: bool, literal: &str) -> String {
    format!("('{column} {} {} ' || {literal})", operator as u8, u8::from(is_number))
}

impl Usage {
    const ALL: [Usage; 11] = {
        use Usage::{Above, Argument, AtLeast, AtMost, Below, Field, Glob, Key, KeyBucket, Like, Probe};
        [Argument, Key, Above, AtLeast, Below, AtMost, Like, Glob, Probe, KeyBucket, Field]
    };

    fn code(self) -> char {
        char::from(b'a' + self as u8)
    }

    fn on_key(operator: IndexConstraintOp) -> Option<Usage> {
        Some(match operator {
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ => Usage::Key,
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GT => Usage::Above,
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GE => Usage::AtLeast,
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LT => Usage::Below,
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LE => Usage::AtMost,
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_LIKE => Usage::Like,
            IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_GLOB => Usage::Glob,
            _ => return None,
        })
    }

    /// Returns a range that has all keys that meet the condition.
    fn range(self, text: &[u8]) -> Range {
        match self {
            Usage::Above => Range { start: Bound::Excluded(text.to_vec().into()), ..Range::all() },
            Usage::AtLeast => Range { start: Bound::Included(text.to_vec().into()), ..Range::all() },
            Usage::Below => Range { end: Bound::Excluded(text.to_vec().into()), ..Range::all() },
            Usage::AtMost => Range { end: Bound::Included(text.to_vec().into()), ..Range::all() },
            Usage::Like => Range::prefix(&Pattern::Like(text.to_vec().into()).literal_prefix()),
            Usage::Glob => Range::prefix(text.split(|byte| b"*?[\0".contains(byte)).next().unwrap_or(text)),
            Usage::Argument | Usage::Key | Usage::Probe | Usage::KeyBucket | Usage::Field => Range::all(),
        }
    }
}

/// Returns a range that has all keys that are numbers.
pub fn numeric_keys() -> Range {
    Range { start: Bound::Included(NUMERIC_KEYS.start.into()), end: Bound::Excluded(NUMERIC_KEYS.end.into()) }
}

/// A scan that has been started before.
struct RecentScan {
    selection: Selection,
    hints: Hints,
    /// The column that its spool indexes.
    indexed: Option<usize>,
    starts: u32,
    spool: Option<Arc<Mutex<Spool>>>,
}

#[repr(C)]
struct VirtualTable {
    header: sqlite3_vtab,
    binding: Arc<Binding>,
    lookups: Arc<Lookups>,
    is_scout: bool,
    /// The most recent is last.
    recent: Mutex<Vec<RecentScan>>,
}

// SAFETY: only SQLite follows the pointers in the header, and it does so for one connection, on one thread at a time.
unsafe impl Send for VirtualTable {}

// SAFETY: the type is `repr(C)` and starts with `sqlite3_vtab`.
unsafe impl VTab for VirtualTable {
    type Aux = AssertUnwindSafe<Registration>;
    type Cursor<'a> = Cursor<'a>;

    fn connect(
        _: &mut VTabConnection,
        registration: Option<&Self::Aux>,
        _: &str,
        _: &str,
        _: &str,
        _: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, VirtualTable)> {
        let Registration { binding, lookups, is_scout } =
            registration.expect("every module is registered with its table").0.clone();
        let declaration = CString::new(binding.layout.declaration(&binding.buckets))?;
        Ok((
            declaration.into(),
            VirtualTable { header: sqlite3_vtab::default(), binding, lookups, is_scout, recent: Mutex::default() },
        ))
    }

    /// Plans a scan. Returns `false` if the conditions lack the table's argument, so that SQLite tries another join
    /// order.
    ///
    /// The plan's number holds the direction in its lowest bit, then whether SQLite relies on key order, and above that
    /// the column to index, counted from 1.
    fn best_index(&self, info: &mut IndexInfo) -> rusqlite::Result<bool> {
        let Binding { table, layout, buckets, may_filter, .. } = &*self.binding;
        // The key is column 0 and the buckets are sorted, so the key's bucket is the first one, if it has any.
        let key_bucket =
            buckets.first().filter(|at| **at == 0 && table.pattern.is_some()).map(|_| layout.columns.len());
        let (mut usages, mut tests, mut probe) = (Vec::new(), Vec::new(), None);
        for (at, constraint) in info.constraints().enumerate().filter(|(_, constraint)| constraint.is_usable()) {
            let Some(column) = usize::try_from(constraint.column()).ok().filter(|it| *it < self.binding.width()) else {
                continue;
            };
            let usage = Usage::on_key(constraint.operator()).filter(|_| info.collation(at) == Ok("BINARY"));
            match (layout.columns.get(column).map(|it| &it.source), usage) {
                (Some(Source::Field(_)), _)
                    if constraint.operator() == IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_MATCH =>
                {
                    tests.extend(may_filter.then_some((at, Usage::Field)));
                }
                (Some(Source::Key), Some(usage)) => usages.push((at, usage)),
                (Some(Source::Argument), Some(Usage::Key)) => usages.push((at, Usage::Argument)),
                (_, Some(Usage::Key)) if Some(column) == key_bucket => usages.push((at, Usage::KeyBucket)),
                // A constant, or a list of them, is checked in a single pass.
                (_, Some(Usage::Key)) if info.rhs_value(at)?.is_none() && !info.is_in_constraint(at)? => {
                    probe = probe.or(Some((at, column)));
                }
                _ => {}
            }
        }
        let has = |wanted: Usage| usages.iter().any(|(_, usage)| *usage == wanted);
        if table.pattern.is_none() && !has(Usage::Argument) {
            return Ok(false);
        }
        let is_lookup = has(Usage::Key) || has(Usage::Argument) || has(Usage::KeyBucket);
        // The numbers are rough guesses. SQLite compares them to choose the order of a join.
        let rows = match (is_lookup || table.only_key().is_some(), table.shape) {
            (true, Shape::Keys | Shape::Values) => 1,
            (true, Shape::Elements(_)) if is_lookup => 20,
            _ if probe.is_some() => 100,
            (true, Shape::Elements(_)) => 100_000,
            (false, _) if usages.is_empty() => 1_000_000,
            (false, _) => 10_000,
        };
        let probe = probe.filter(|_| !is_lookup);
        usages.extend(probe.map(|(at, _)| (at, Usage::Probe)));
        usages.extend(tests.into_iter().take(MAX_SCAN_FIELDS));
        for ((at, usage), number) in usages.iter().zip(1..) {
            info.constraint_usage(*at).set_argv_index(number);
            info.constraint_usage(*at).set_omit(matches!(usage, Usage::Argument | Usage::Field));
        }
        // A scan returns its keys in order, so SQLite need not sort for `ORDER BY key`.
        let by_key = info.order_bys().next().filter(|order| order.column() == 0 && info.num_of_order_by() == 1);
        let is_descending = by_key.map(|order| order.is_order_by_desc());
        info.set_order_by_consumed(is_descending.is_some());
        let indexed = probe.map_or(0, |(_, column)| column as c_int + 1);
        info.set_idx_num(
            indexed << 2 | c_int::from(is_descending.is_some()) << 1 | c_int::from(is_descending == Some(true)),
        );
        info.set_idx_str(&String::from_iter(usages.iter().map(|(_, usage)| usage.code())))?;
        info.set_estimated_rows(rows);
        info.set_estimated_cost(rows as f64 + 50.0);
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<Cursor<'_>> {
        Ok(Cursor { header: sqlite3_vtab_cursor::default(), table: self, pass: None, row: None })
    }
}

impl VirtualTable {
    /// Returns the keys that may meet the conditions.
    fn selection(&self, conditions: &[(Usage, Value)], order: Order) -> Selection {
        let table = &self.binding.table;
        // `None` if there is no such condition, and `Some(None)` if its value is not a text, and so not a key.
        let key_of = |wanted: Usage| {
            let (_, value) = conditions.iter().find(|(usage, _)| *usage == wanted)?;
            Some(if let Value::Text(key) = value { Some(key.clone()) } else { None })
        };
        match (all_keys(table), key_of(Usage::Key)) {
            (None, _) => Selection::Named(Vec::from_iter(key_of(Usage::Argument).flatten())),
            (Some(_), Some(key)) => {
                let matches = |key: &Vec<u8>| table.pattern.clone().is_some_and(|it| Pattern::Like(it).matches(key));
                Selection::Named(Vec::from_iter(key.filter(matches)))
            }
            (Some(Selection::Range(mut query)), None) => {
                query.order = order;
                for (usage, value) in conditions {
                    match value {
                        Value::Text(text) => query.range = query.range.intersect(usage.range(text)),
                        Value::Blob(_) if *usage == Usage::KeyBucket => {
                            query.range = query.range.intersect(numeric_keys())
                        }
                        Value::Null => return Selection::Named(Vec::new()),
                        _ => {}
                    }
                }
                Selection::Range(query)
            }
            (Some(named), None) => named,
        }
    }

    /// Decodes a [`field_test`], unless its literal is too long for the servers.
    fn condition(&self, test: &Value) -> Option<Condition> {
        let Value::Text(test) = test else { return None };
        let mut parts = test.splitn(4, |byte| *byte == b' ');
        let mut number = || str::from_utf8(parts.next()?).ok()?.parse::<usize>().ok();
        let field = self.binding.layout.columns.get(number()?)?.source.field()?.to_vec();
        let (operator, is_number) = (*Operator::ALL.get(number()?)?, number()? == 1);
        Some(Condition {
            field,
            operator,
            is_number,
            operand: parts.next().filter(|it| it.len() <= MAX_KEY_LEN)?.into(),
        })
    }

    /// Counts a start of a scan, and returns its local copy if it keeps repeating. The copy is made at the second start
    /// if it has a column to index, and otherwise at the third, because a subquery may run just twice.
    fn spool(
        &self,
        selection: &Selection,
        hints: &Hints,
        indexed: Option<usize>,
    ) -> Result<Option<Arc<Mutex<Spool>>>, QueryError> {
        let mut recent = self.recent.lock();
        let mut scan = match recent
            .iter()
            .position(|it| (&it.selection, &it.hints, it.indexed) == (selection, hints, indexed))
        {
            Some(at) => recent.remove(at),
            None => RecentScan { selection: selection.clone(), hints: hints.clone(), indexed, starts: 0, spool: None },
        };
        scan.starts = scan.starts.saturating_add(1);
        if scan.spool.is_none() && scan.starts > if indexed.is_some() { 1 } else { 2 } {
            let (binding, mut rows) = (&self.binding, self.binding.rows(selection, hints.clone()));
            let spool = Spool::new(binding.width(), indexed, || binding.next_row(&mut rows, self.is_scout))?;
            scan.spool = Some(Arc::new(Mutex::new(spool)));
        }
        let spool = scan.spool.clone();
        if recent.len() == MAX_RECENT_SCANS {
            recent.remove(0);
        }
        recent.push(scan);
        Ok(spool)
    }
}

/// Where a cursor gets its rows.
enum Pass {
    Remote(Box<Rows>),
    Spooled { spool: Arc<Mutex<Spool>>, lookup: Lookup, page: std::vec::IntoIter<Vec<Value>>, has_more: bool },
}

#[repr(C)]
struct Cursor<'a> {
    header: sqlite3_vtab_cursor,
    table: &'a VirtualTable,
    pass: Option<Pass>,
    /// `None` at the end.
    row: Option<Vec<Value>>,
}

impl Cursor<'_> {
    /// Starts a scan, and reads its first row. `plan` is the number that `best_index` has set.
    fn start(&mut self, plan: c_int, mut conditions: Vec<(Usage, Value)>) -> Result<(), QueryError> {
        let mut indexed = (plan as usize >> 2).checked_sub(1);
        // The bucket of a number is a blob, which several keys can share, so the column of the key's bucket is indexed.
        // Any other bucket is the key itself.
        for (usage, value) in conditions.iter_mut().filter(|(usage, _)| *usage == Usage::KeyBucket) {
            match value {
                Value::Blob(_) => indexed = Some(self.table.binding.layout.columns.len()),
                _ => *usage = Usage::Key,
            }
        }
        let selection =
            self.table.selection(&conditions, if plan & 1 == 1 { Order::Descending } else { Order::Ascending });
        let is_lookup = conditions.iter().any(|(usage, _)| matches!(usage, Usage::Key | Usage::Argument));
        let VirtualTable { binding, lookups, is_scout, .. } = self.table;
        if is_lookup && let Selection::Named(keys) = &selection {
            let found = match keys.first() {
                Some(key) if *is_scout => lookups.find_or_note(binding.index, key)?,
                Some(key) => lookups.find(binding.index, key)?,
                None => None,
            };
            self.pass = Some(Pass::Remote(Rows::of_key(binding.table.shape, found).into()));
            return self.advance();
        }
        let tests = conditions.iter().filter(|(usage, _)| *usage == Usage::Field);
        let hints = Hints {
            is_unsorted: binding.ignores_order && plan & 2 == 0,
            conditions: tests.filter_map(|(_, test)| self.table.condition(test)).collect(),
            ..Hints::default()
        };
        self.pass = Some(match self.table.spool(&selection, &hints, indexed)? {
            None => Pass::Remote(binding.rows(&selection, hints).into()),
            Some(spool) => {
                let probe = conditions
                    .into_iter()
                    .find(|(usage, _)| matches!(usage, Usage::Probe | Usage::KeyBucket))
                    .map(|(_, value)| value);
                Pass::Spooled {
                    spool,
                    lookup: Lookup { probe, after: 0 },
                    page: Vec::new().into_iter(),
                    has_more: true,
                }
            }
        });
        self.advance()
    }

    fn advance(&mut self) -> Result<(), QueryError> {
        self.row = match &mut self.pass {
            None => None,
            Some(Pass::Remote(rows)) => self.table.binding.next_row(rows, self.table.is_scout)?,
            Some(Pass::Spooled { spool, lookup, page, has_more }) => {
                if page.len() == 0 && *has_more {
                    let (rows, more) = spool.lock().page(lookup)?;
                    (*page, *has_more) = (rows.into_iter(), more);
                }
                page.next()
            }
        };
        Ok(())
    }
}

// SAFETY: the type is `repr(C)` and starts with `sqlite3_vtab_cursor`.
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(&mut self, plan: c_int, codes: Option<&CStr>, values: &Filters<'_>) -> rusqlite::Result<()> {
        let usage = |code: &u8| Usage::ALL.into_iter().find(|usage| usage.code() == char::from(*code));
        let usages = codes.map_or(&[][..], CStr::to_bytes).iter().filter_map(usage);
        let conditions = usages.enumerate().map(|(at, usage)| (usage, values[at].get_raw().into())).collect();
        self.start(plan, conditions).map_err(|error| self.table.binding.fail(error))
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.advance().map_err(|error| self.table.binding.fail(error))
    }

    fn eof(&self) -> bool {
        self.row.is_none()
    }

    fn column(&self, context: &mut Context, index: c_int) -> rusqlite::Result<()> {
        context.set_result(self.row.as_ref().and_then(|row| row.get(index as usize)).unwrap_or(&Value::Null))
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Err(Error::ModuleError("the table has no rowid".into()))
    }
}
