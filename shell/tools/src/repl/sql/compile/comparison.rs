//! Compiles comparisons of values and of rows, `BETWEEN` and `IN`, by the rule that the parent module describes. In
//! short, stored values are texts, but those that spell numbers compare by value with a number, and in `<` and `>`.
//!
//! A comparison is native if SQLite's own operator follows that rule for its operands. Any other calls a function.
//!
//! SQLite can use an index only for its own operators. A condition that calls a function of the rule therefore gets a
//! second one that it implies: that the [buckets](crate::repl::sql::functions::bucket) of both sides are equal, or that
//! a key is in a range. A comparison of a field with a literal gets a `MATCH`, so that the servers can apply it.
//!
//! A `Term` is a compiled expression. Its `kinds` tell whether it can be a number or a text, and its `form` whether it
//! is a literal or a column. Its *source* is the table or subquery that such a column belongs to.

use super::scope::Scope;
use super::term::{Collation, Column, Form, Kinds, Term};
use super::{Compiler, Relation, Result, comma_separated, refuse};
use crate::repl::sql::functions::{NUMERIC_KEYS, Test};
use crate::repl::sql::members::Question;
use crate::repl::sql::virtual_table::field_test;
use skink_protocol::statement::Operator;
use sqlite3_parser::ast::{self, Expr, QualifiedName};

/// A list with more literals than this is looked up in a set.
const MAX_ALTERNATIVES: usize = 8;
/// SQLite keeps the value of any literal with this many digits.
const EXACT_DIGITS: usize = 15;

/// How the result of an expression is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It selects the rows for which it is true, so `NULL` and false are the same.
    Filter,
    /// In any other way.
    Value,
}

impl Role {
    /// Returns the role of an operand of `NOT`, if there is one.
    pub fn under(self, not: bool) -> Role {
        if not { Role::Value } else { self }
    }
}

/// A way to compare two values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Operator(Operator),
    Is { not: bool },
}

impl Comparison {
    pub const EQUAL: Comparison = Comparison::Operator(Operator::Equal);

    pub fn of(operator: ast::Operator) -> Option<Comparison> {
        Some(Comparison::Operator(match operator {
            ast::Operator::Equals => Operator::Equal,
            ast::Operator::NotEquals => Operator::NotEqual,
            ast::Operator::Less => Operator::Less,
            ast::Operator::LessEquals => Operator::LessOrEqual,
            ast::Operator::Greater => Operator::Greater,
            ast::Operator::GreaterEquals => Operator::GreaterOrEqual,
            ast::Operator::Is => return Some(Comparison::Is { not: false }),
            ast::Operator::IsNot => return Some(Comparison::Is { not: true }),
            _ => return None,
        }))
    }

    fn symbol(self) -> &'static str {
        match self {
            Comparison::Operator(operator) => operator.symbol(),
            Comparison::Is { not: false } => "IS",
            Comparison::Is { not: true } => "IS NOT",
        }
    }

    fn is_equality(self) -> bool {
        !matches!(self, Comparison::Operator(operator) if !operator.is_equality())
    }
}

/// Returns whether SQLite's own operator follows the rule for two terms, given as [`native`] operands.
fn is_native(left: &Term, comparison: Comparison, right: &Term) -> bool {
    // SQLite could not index a column that has to be converted.
    let is_text = |it: &Term| !it.kinds.has(Kinds::NUMBER) && (it.kinds.is_only_text() || it.source().is_none());
    let is_by_bytes = comparison.is_equality() || left.form == Form::Quoted || right.form == Form::Quoted;
    // SQLite would round an integer beyond 64 bits, such as an id, and find it equal to its neighbours.
    let is_long_id =
        |it: &Term| it.form == Form::Number && it.sql.parse::<i64>().is_err() && it.sql.parse::<i128>().is_ok();
    let is_rounded = comparison.is_equality() && (is_long_id(left) || is_long_id(right));
    // A term without kinds is always `NULL`, so its comparison cannot differ.
    left.kinds == Kinds::default()
        || right.kinds == Kinds::default()
        || left.kinds.is_only_number() && right.kinds.is_only_number() && !is_rounded
        || is_text(left) && is_text(right) && is_by_bytes
}

/// Returns a term as an operand of SQLite's own operators.
fn native(term: &Term, collation: Option<Collation>) -> String {
    let sql = if term.kinds.has(Kinds::NUMBER) { term.sql.clone() } else { term.as_text() };
    collation.map_or(sql.clone(), |collation| format!("({sql} COLLATE {})", collation.name()))
}

/// Returns a term as an argument of the rule's functions. A literal number is passed as text, to keep all its digits.
fn exact(term: &Term, collation: Option<Collation>) -> String {
    if term.form == Form::Number { format!("'{}'", term.sql) } else { term.folded(collation) }
}

/// Returns a condition that is always true, and tells a table that one of its fields is compared with a literal.
fn field_match(left: &Term, comparison: Comparison, right: &Term) -> Option<String> {
    let (Form::TableColumn { column, .. }, Comparison::Operator(operator)) = (&left.form, comparison) else {
        return None;
    };
    let is_plain = left.kinds == Kinds::STORED && right.is_literal() && left.collation.or(right.collation).is_none();
    let test = || field_test(*column, operator, right.form == Form::Number, &exact(right, None));
    is_plain.then(|| format!("{} MATCH {}", left.sql, test()))
}

/// Joins conditions in a balanced tree, because SQLite limits the depth of an expression.
fn any_of(conditions: &[String]) -> String {
    match conditions.split_at(conditions.len() / 2) {
        ([], []) => "FALSE".into(),
        ([], [only]) => only.clone(),
        (left, right) => format!("({} OR {})", any_of(left), any_of(right)),
    }
}

impl<'a> Compiler<'a> {
    /// Returns the SQL that compares two values: SQLite's own operator, or else a call of the function `compare`.
    pub(super) fn compare(&mut self, left: &Term, comparison: Comparison, right: &Term, role: Role) -> String {
        // An outer column that is compared with itself, as in `user = o.user`, is noted as a probable misspelling.
        let mut outer = self.scopes.last().into_iter().flat_map(|scope| &scope.outer);
        if let Some(Column { name, .. }) = outer.find(|it| it.term.sql == left.sql && left.sql == right.sql).cloned() {
            self.doubt_outer(&name);
        }
        let test = self.test(left, comparison, right, role);
        match field_match(left, comparison, right).filter(|_| role == Role::Filter) {
            Some(hint) => format!("({hint} AND {test})"),
            None => test,
        }
    }

    fn test(&mut self, left: &Term, comparison: Comparison, right: &Term, role: Role) -> String {
        let collation = left.collation.or(right.collation);
        if is_native(left, comparison, right) {
            return format!("({} {} {})", native(left, collation), comparison.symbol(), native(right, None));
        }
        let (operator, is_total, not) = match comparison {
            Comparison::Operator(operator) => (operator, false, ""),
            Comparison::Is { not } => (Operator::Equal, true, if not { "NOT " } else { "" }),
        };
        let literals = [left, right].map(|it| (it.form == Form::Quoted, it.form == Form::Number));
        let code = Test { operator, is_total, literals }.code();
        let test = format!("{not}compare({code}, {}, {})", exact(left, collation), exact(right, collation));
        // The implied condition evaluates the operands again, so the query must have no `random()`.
        let may_narrow = role == Role::Filter && collation.is_none() && !self.is_random;
        match may_narrow.then(|| self.implied(left, comparison, right)).flatten() {
            Some(implied) => format!("({implied} AND {test})"),
            None => format!("({test})"),
        }
    }

    /// Returns a condition that SQLite can use to find fewer rows: equal buckets for `=` in a join or on a key, and a
    /// bound for `<` or `>` on a key. A bucket is a value that all spellings of a number share.
    fn implied(&mut self, left: &Term, comparison: Comparison, right: &Term) -> Option<String> {
        if matches!(comparison, Comparison::EQUAL | Comparison::Is { not: false }) {
            let is_join = left.source() != right.source() && !left.is_literal() && !right.is_literal();
            return (is_join || left.is_key() || right.is_key())
                .then(|| format!("{} {} {}", self.bucket(left), comparison.symbol(), self.bucket(right)));
        }
        let is_less = matches!(comparison, Comparison::Operator(Operator::Less | Operator::LessOrEqual));
        let (key, other, is_below) = if left.is_key() { (left, right, is_less) } else { (right, left, !is_less) };
        let (symbol, edge) = if is_below { ("<=", NUMERIC_KEYS.end) } else { (">=", NUMERIC_KEYS.start) };
        (key.is_key() && !comparison.is_equality())
            .then(|| format!("{} {symbol} key_bound({}, '{edge}')", key.sql, other.sql))
    }

    fn bucket(&mut self, term: &Term) -> String {
        match &term.form {
            Form::TableColumn { source, table, column } => {
                self.notes.buckets.insert((*table, *column));
                format!("t{source}.b{column}")
            }
            Form::ResultColumn { source, column } => {
                self.buckets.insert((*source, column.clone()));
                format!("t{source}.b{column}")
            }
            _ => format!("bucket({})", exact(term, None)),
        }
    }

    /// Compares rows such as `(a, b)` column by column. It builds the SQL from the last column to the first.
    pub(super) fn compare_rows(
        &mut self,
        left: &[Term],
        how: Comparison,
        right: &[Term],
        role: Role,
    ) -> Result<String> {
        same_width(left.len(), right.len())?;
        let mut pairs = left.iter().zip(right).rev();
        let mut sql = pairs.next().map(|(left, right)| self.compare(left, how, right, role)).unwrap_or_default();
        for (left, right) in pairs {
            let strict = match how {
                Comparison::Operator(Operator::LessOrEqual) => Comparison::Operator(Operator::Less),
                Comparison::Operator(Operator::GreaterOrEqual) => Comparison::Operator(Operator::Greater),
                other => other,
            };
            let first = self.compare(left, strict, right, role);
            sql = match how {
                Comparison::EQUAL | Comparison::Is { not: false } => format!("({first} AND {sql})"),
                _ if how.is_equality() => format!("({first} OR {sql})"),
                // The later columns decide if neither side is before the other, as in `ORDER BY`.
                _ => {
                    let weak = match strict {
                        Comparison::Operator(Operator::Less) => Comparison::Operator(Operator::LessOrEqual),
                        _ => Comparison::Operator(Operator::GreaterOrEqual),
                    };
                    format!("({} AND ({first} OR {sql}))", self.compare(left, weak, right, role))
                }
            };
        }
        Ok(sql)
    }

    pub(super) fn between(
        &mut self,
        row: &'a Expr<'a>,
        low: &'a Expr<'a>,
        high: &'a Expr<'a>,
        role: Role,
    ) -> Result<String> {
        let (row, low, high) = (self.row(row)?, self.row(low)?, self.row(high)?);
        if let ([value], [low], [high]) = (&row[..], &low[..], &high[..])
            && [value, low, high].iter().all(|it| it.kinds.is_only_number())
        {
            return Ok(format!("({} BETWEEN {} AND {})", value.sql, low.sql, high.sql));
        }
        let above = self.compare_rows(&row, Comparison::Operator(Operator::GreaterOrEqual), &low, role)?;
        let below = self.compare_rows(&row, Comparison::Operator(Operator::LessOrEqual), &high, role)?;
        Ok(format!("({above} AND {below})"))
    }

    /// Compiles `IN (a, b)`: as SQLite's own `IN` if possible, as a set for many literals, and otherwise with `OR`.
    pub(super) fn in_list(&mut self, row: &'a Expr<'a>, items: &'a [Expr<'a>], role: Role) -> Result<String> {
        // SQLite takes a list of one subquery for that subquery.
        if let [Expr::Subquery(select)] = items {
            return self.in_query(row, role, |this| this.select(select, None));
        }
        let (row, items) = (self.row(row)?, items.iter().map(|it| self.row(it)).collect::<Result<Vec<_>>>()?);
        items.iter().try_for_each(|item| same_width(row.len(), item.len()))?;
        if let [value] = &row[..] {
            let terms = || items.iter().flatten();
            if terms().all(|item| is_native(value, Comparison::EQUAL, item)) {
                let list = comma_separated(terms().map(|item| native(item, None)));
                return Ok(format!("({} IN ({list}))", native(value, value.collation)));
            }
            let is_exact = |it: &Term| it.sql.len() <= EXACT_DIGITS || it.sql.parse::<i64>().is_ok();
            if items.len() > MAX_ALTERNATIVES
                && terms().all(|it| it.form == Form::Quoted || it.is_literal() && is_exact(it))
            {
                let sql = format!("VALUES {}", comma_separated(terms().map(|it| format!("({})", it.sql))));
                let columns = vec![Column::new("", Term::one_of("column1".into(), terms()))];
                return Ok(self.in_relation(&row, &Relation { sql, columns, open: Vec::new() }, role));
            }
        }
        let tests = items.iter().map(|item| self.compare_rows(&row, Comparison::EQUAL, item, role));
        Ok(any_of(&tests.collect::<Result<Vec<_>>>()?))
    }

    /// Compiles `IN (SELECT ...)`. Outside a filter, the query's tables are *excluding*: fewer rows in them can mean
    /// more results, as after `NOT IN`.
    pub(super) fn in_query(
        &mut self,
        row: &'a Expr<'a>,
        role: Role,
        query: impl FnOnce(&mut Self) -> Result<Relation>,
    ) -> Result<String> {
        let (row, relation) = (self.row(row)?, self.excluding(role == Role::Value, query)?);
        same_width(row.len(), relation.columns.len())?;
        Ok(self.in_relation(&row, &relation, role))
    }

    /// Compiles the table in `value IN name`.
    pub(super) fn whole_table(
        &mut self,
        name: &QualifiedName<'_>,
        arguments: Option<&'a [Expr<'a>]>,
    ) -> Result<Relation> {
        let mut pieces = Vec::new();
        self.scopes.push(Scope::default());
        let mut columns = self.named(name, arguments, &mut pieces)?.columns;
        self.scopes.pop();
        columns.retain(|column| !column.is_hidden);
        let items = Vec::from_iter(columns.iter_mut().map(|Column { term, .. }| {
            let name = format!("r{}", self.number());
            format!("{} AS {name}", std::mem::replace(&mut term.sql, name.clone()))
        }));
        let sql = format!("SELECT {} FROM {}", comma_separated(items), self.assemble(pieces)?);
        Ok(Relation { sql, columns, open: Vec::new() })
    }

    fn in_relation(&mut self, row: &[Term], relation: &Relation, role: Role) -> String {
        let columns = relation.terms();
        let pairs = || row.iter().zip(&columns);
        if pairs().all(|(left, right)| is_native(left, Comparison::EQUAL, right)) {
            let left = comma_separated(pairs().map(|(left, right)| native(left, left.collation.or(right.collation))));
            let right = comma_separated(columns.iter().map(|it| native(it, None)));
            return format!("(({left}) IN (SELECT {right} FROM ({})))", relation.sql);
        }
        let test = self.is_member(row, relation, if role == Role::Filter { Question::Found } else { Question::Equal });
        let may_narrow = |(left, right): &(&Term, &Term)| left.is_key() && right.collation.is_none();
        match pairs().find(may_narrow).filter(|_| role == Role::Filter && !self.is_random) {
            Some((key, column)) => {
                format!("({} IN (SELECT bucket({}) FROM ({})) AND {test})", self.bucket(key), column.sql, relation.sql)
            }
            None => test,
        }
    }

    /// Returns a test of whether a query has a row, by way of [`Members`](crate::repl::sql::members).
    pub(super) fn is_member(&mut self, row: &[Term], relation: &Relation, question: Question) -> String {
        let pairs = row.iter().zip(&relation.columns).map(|(left, Column { term: right, .. })| {
            let collation = left.collation.or(right.collation);
            (left.folded(collation), right.folded(collation))
        });
        let (left, right): (Vec<_>, Vec<_>) = pairs.unzip();
        let set = format!("(SELECT gather({}, {}) FROM ({}))", self.number(), comma_separated(right), relation.sql);
        format!("is_member({}, {}, {set})", question as u8, comma_separated(left))
    }
}

fn same_width(left: usize, right: usize) -> Result<()> {
    if left != right {
        let message = format!("one side of a comparison has {left} columns, and the other has {right}");
        return refuse(
            message,
            "select exactly the columns that are compared, as in IN (SELECT member FROM set('tags'))",
        );
    }
    Ok(())
}
