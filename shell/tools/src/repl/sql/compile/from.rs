//! Compiles `FROM`: tables, subqueries and joins. `USING` and `NATURAL` become conditions, by the rule of comparison.
//!
//! `sources` runs first, to provide the names for the rest of the `SELECT`, and collects the text in pieces. `assemble`
//! joins them last, when it is known which columns of subqueries need a *bucket*: an extra column whose value all
//! spellings of a number share, so that SQLite can join on it. Skink's *rule of comparison* may find those equal.
//!
//! A *source* is a table, a subquery or a join of them. Its `open` tables are those whose further fields would become
//! columns too. A table is *excluding* if fewer rows in it can mean more results, as on the optional side of an outer
//! join. `excluding` marks such tables, so that a misspelled one can stop an `UPDATE` or `DELETE`.

use super::comparison::{Comparison, Role};
use super::scope::Source;
use super::term::{Column, Form, Kinds, Term};
use super::{Compiler, Relation, Result, clause, comma_separated, refuse};
use crate::repl::render::{Cell, Grid};
use crate::repl::sql::columns::Source as Origin;
use crate::repl::sql::tables::{Shape, Table};
use crate::repl::sql::text::{string, unquoted};
use skink_commands::key::{ElementShape, ValueType};
use skink_protocol::statement;
use sqlite3_parser::ast::{
    As, Expr, FromClause, JoinConstraint, JoinOperator, JoinType, Literal, Name, QualifiedName, SelectTable,
};
use std::collections::HashSet;

const JSON_TABLES: [&str; 4] = ["json_each", "json_tree", "jsonb_each", "jsonb_tree"];
const JSON_COLUMNS: [&str; 10] = ["key", "value", "type", "atom", "id", "parent", "fullkey", "path", "json", "root"];
/// The number of those that `*` shows.
const SHOWN_JSON_COLUMNS: usize = 8;

const NO_COMMON_COLUMN: &str = "the tables of a NATURAL JOIN have no column in common, so it pairs all their rows; if \
    you mean that, write CROSS JOIN";

/// A part of the clause. Its text is complete only when the rest of the `SELECT` has been compiled.
pub enum Piece<'a> {
    Text(String),
    /// A subquery or a common table, with the number of its source. Conditions may still ask for its buckets.
    Relation(String, usize),
    /// A condition, which may name later tables and the aliases of result columns.
    On(&'a Expr<'a>),
}

impl<'a> Compiler<'a> {
    /// Adds the sources of a clause to the scope, and returns their join.
    pub(super) fn sources(&mut self, from: &'a FromClause<'a>, pieces: &mut Vec<Piece<'a>>) -> Result<Source> {
        let joins = from.joins.as_deref().unwrap_or_default();
        let keeps_right = joins.iter().any(|join| join_type(join.operator).contains(JoinType::RIGHT));
        self.excluding(keeps_right, |this| {
            let mut joined = this.source(from.select.expect("FROM has a table"), pieces)?;
            for join in joins {
                let kind = join_type(join.operator);
                // The argument of a table can name the columns to its left.
                this.scope().joined = joined.clone();
                pieces.push(Piece::Text(join_keywords(kind).into()));
                let right = this.excluding(kind.contains(JoinType::LEFT), |this| this.source(&join.table, pieces))?;
                let shared = match &join.constraint {
                    Some(JoinConstraint::On(condition)) => {
                        pieces.push(Piece::On(condition));
                        Vec::new()
                    }
                    Some(JoinConstraint::Using(names)) => names.iter().map(|name| unquoted(name.0)).collect(),
                    None if kind.contains(JoinType::NATURAL) => {
                        let names = common_names(&joined, &right);
                        this.notes.doubts.extend(names.is_empty().then(|| NO_COMMON_COLUMN.into()));
                        names
                    }
                    None => Vec::new(),
                };
                let condition = this.join(&mut joined, right, &shared, kind)?;
                pieces.push(Piece::Text(clause("ON", &condition)));
            }
            Ok(joined)
        })
    }

    /// Returns the text of the clause.
    pub(super) fn assemble(&mut self, mut pieces: Vec<Piece<'a>>) -> Result<String> {
        for piece in &mut pieces {
            if let Piece::On(condition) = piece {
                *piece = Piece::Text(clause("ON", &self.excluding(true, |this| this.condition(condition))?));
            }
        }
        let text = |piece| match piece {
            Piece::Text(text) => text,
            Piece::Relation(sql, source) => {
                let wanted = self.buckets.iter().filter(|(other, _)| *other == source);
                match comma_separated(wanted.map(|(_, column)| format!("bucket({column}) AS b{column}"))) {
                    buckets if buckets.is_empty() => format!("{sql} t{source}"),
                    // The limit makes SQLite store the rows, so that it can index the buckets.
                    buckets => format!("(SELECT *, {buckets} FROM {sql} LIMIT -1) t{source}"),
                }
            }
            Piece::On(_) => unreachable!("the conditions have been compiled"),
        };
        Ok(pieces.into_iter().map(text).collect())
    }

    /// Adds the columns of `right` to `left`, and returns the condition that the `shared` ones are equal.
    fn join(&mut self, left: &mut Source, mut right: Source, shared: &[String], kind: JoinType) -> Result<String> {
        let mut conditions = Vec::new();
        for name in shared {
            let [at_left, at_right] = [&*left, &right].map(|side| {
                let found = side.columns.iter().position(|column| column.is_named(name));
                found.map_or_else(|| self.missing(&[side], name, name), Ok)
            });
            let (kept, other) = (&mut left.columns[at_left?].term, right.columns.remove(at_right?).term);
            conditions.push(self.compare(kept, Comparison::EQUAL, &other, Role::Filter));
            if kind.contains(JoinType::LEFT | JoinType::RIGHT) {
                *kept = Term::one_of(format!("coalesce({}, {})", kept.sql, other.sql), [&*kept, &other]);
            } else if kind.contains(JoinType::RIGHT) {
                *kept = other;
            }
        }
        left.columns.extend(right.columns);
        left.open.extend(right.open);
        Ok(conditions.join(" AND "))
    }

    fn source(&mut self, table: &'a SelectTable<'a>, pieces: &mut Vec<Piece<'a>>) -> Result<Source> {
        let (mut source, alias) = match table {
            SelectTable::Table(name, alias, _) => (self.named(name, None, pieces)?, alias),
            SelectTable::TableCall(name, arguments, alias) => {
                (self.named(name, Some(arguments.unwrap_or_default()), pieces)?, alias)
            }
            SelectTable::Select(select, alias) => {
                // A subquery does not see the sources beside it.
                let own = self.scopes.pop();
                let relation = self.select(select, None)?;
                self.scopes.extend(own);
                (self.derived(Relation { sql: format!("({})", relation.sql), ..relation }, pieces), alias)
            }
            SelectTable::Sub(from, alias) => {
                let is_join = from.joins.is_some();
                pieces.extend(is_join.then(|| Piece::Text("(".into())));
                let joined = self.deeper(|this| this.sources(from, pieces))?;
                pieces.extend(is_join.then(|| Piece::Text(")".into())));
                (Source { name: String::new(), ..joined }, alias)
            }
        };
        if let Some(As::As(name) | As::Elided(name)) = alias {
            source.name = unquoted(name.0);
        }
        self.scope().sources.push(source.clone());
        Ok(source)
    }

    /// Returns the source that a name stands for, which may have arguments.
    pub(super) fn named(
        &mut self,
        QualifiedName { db_name, name: Name(token), .. }: &QualifiedName<'_>,
        arguments: Option<&'a [Expr<'a>]>,
        pieces: &mut Vec<Piece<'a>>,
    ) -> Result<Source> {
        let name = unquoted(token);
        let is = |other: &str| db_name.is_none() && name.eq_ignore_ascii_case(other);
        let collection = ValueType::COLLECTIONS.into_iter().find(|it| is(it.name())).map(Shape::Elements);
        let source = match (arguments, collection) {
            (None, _) if let Some(pattern) = string(token).or_else(|| string(&name)) => {
                self.table(Table::new(Shape::Values, Some(pattern)), "", pieces)?
            }
            (None, _) if let Some((relation, is_complete)) = self.common_table(&name) => {
                let mut source = self.derived(relation, pieces);
                // SQLite allows no subquery around a recursive use, so that has no columns for buckets.
                source.columns.iter_mut().filter(|_| !is_complete).for_each(|it| it.term.form = Form::Other);
                source
            }
            (None, _) if is("keys") => self.table(Table::new(Shape::Keys, Some("%".into())), "", pieces)?,
            (None, _) if is("queues") => self.queues(pieces)?,
            (Some([Expr::Literal(Literal::String(token))]), Some(shape)) => {
                self.table(Table::new(shape, string(token)), "", pieces)?
            }
            (Some([Expr::Literal(Literal::Blob(digits))]), Some(shape)) => {
                self.table(Table::new(shape, string(&format!("X'{digits}'"))), "", pieces)?
            }
            (Some([key]), Some(shape)) => {
                let key = format!("({})", self.value(key)?.as_text());
                self.table(Table::new(shape, None), &key, pieces)?
            }
            (_, Some(_)) => return refuse(format!("{name} takes one key or pattern"), &format!("write {name}('key')")),
            (Some(arguments), _) if JSON_TABLES.into_iter().any(is) => self.json_table(&name, arguments, pieces)?,
            _ => {
                let end = if name.contains([':', '%']) { "" } else { ":%" };
                let hint = format!(
                    "a table is a key or a pattern in single quotes, such as '{name}{end}'; .tables lists them"
                );
                return self.reject("no such table", &name, Some(hint));
            }
        };
        Ok(Source { name, ..source })
    }

    /// Returns the source for a table of stored keys or elements. `argument` is the SQL of a computed key, or empty.
    fn table(&mut self, table: Table, argument: &str, pieces: &mut Vec<Piece<'a>>) -> Result<Source> {
        let (shape, has_fields) = (table.shape, table.has_fields());
        let ((table, layout), source) = (self.schema.table(table)?, self.number());
        self.note_uses(&[table]);
        pieces.push(Piece::Text(format!("table{table}{argument} t{source}")));
        let columns = layout.columns.iter().enumerate().map(|(column, it)| {
            let kinds = match it.source {
                Origin::Key | Origin::Argument | Origin::Type | Origin::Text(_) => Kinds::TEXT,
                Origin::Bytes | Origin::Elements | Origin::Revision | Origin::Expiry | Origin::Position => {
                    Kinds::NUMBER
                }
                Origin::Part(1) if shape.element() == Some(ElementShape::ScoredMember) => Kinds::NUMBER,
                Origin::Part(_) | Origin::Field(_) => Kinds::STORED,
            };
            let term = Term::new(format!("t{source}.c{column}"), kinds);
            let term = Term { form: Form::TableColumn { source, table, column }, ..term };
            Column { name: it.name.clone(), term, is_hidden: it.is_hidden() }
        });
        Ok(Source {
            name: String::new(),
            columns: columns.collect(),
            open: Vec::from_iter(has_fields.then_some(table)),
        })
    }

    /// Returns the source for the table `queues`. Its rows are few, so they become part of the SQL.
    fn queues(&mut self, pieces: &mut Vec<Piece<'a>>) -> Result<Source> {
        let listing = self.schema.queues()?;
        self.notes.doubts.extend(listing.warnings());
        let Grid { columns: names, rows, .. } = listing.grid();
        let literal = |cell: &Cell| match cell {
            Cell::Integer(number) => number.to_string(),
            Cell::Text(text) => format!("+CAST({} AS TEXT)", statement::Literal(text.as_bytes())),
            _ => "NULL".into(),
        };
        // `VALUES` needs a row, which the limit leaves out.
        let filler = vec![Cell::Null; names.len()];
        let values = rows.iter().chain([&filler]).map(|row| format!("({})", comma_separated(row.iter().map(literal))));
        let (mut columns, mut items) = (Vec::new(), Vec::new());
        for (at, name) in names.iter().enumerate() {
            let kinds = if rows.iter().any(|row| row[at].is_number()) { Kinds::NUMBER } else { Kinds::TEXT };
            let result = format!("r{}", self.number());
            items.push(format!("column{} AS {result}", at + 1));
            columns.push(Column::new(name, Term::new(result, kinds)));
        }
        let (items, values) = (comma_separated(items), comma_separated(values));
        let sql = format!("(SELECT {items} FROM (VALUES {values}) LIMIT {})", rows.len());
        Ok(self.derived(Relation { sql, columns, open: Vec::new() }, pieces))
    }

    /// Records that the query reads these tables here.
    pub(super) fn note_uses(&mut self, tables: &[usize]) {
        self.uses.extend(tables);
        self.notes.excluding.extend(tables.iter().filter(|_| self.is_excluding));
    }

    fn json_table(&mut self, name: &str, arguments: &'a [Expr<'a>], pieces: &mut Vec<Piece<'a>>) -> Result<Source> {
        let (arguments, source) = (self.values(arguments)?, self.number());
        pieces.push(Piece::Text(format!("{name}({}) t{source}", comma_separated(arguments.iter().map(|it| &it.sql)))));
        let column = |(at, name): (usize, &str)| Column {
            is_hidden: at >= SHOWN_JSON_COLUMNS,
            ..Column::new(name, Term::new(format!("t{source}.\"{name}\""), Kinds::ANY))
        };
        Ok(Source { columns: JSON_COLUMNS.into_iter().enumerate().map(column).collect(), ..Source::default() })
    }

    /// Returns the source for a subquery in parentheses, or the name of a common table.
    fn derived(&mut self, Relation { sql, columns, open }: Relation, pieces: &mut Vec<Piece<'a>>) -> Source {
        let (source, mut taken) = (self.number(), HashSet::new());
        pieces.push(Piece::Relation(sql, source));
        let column = |Column { name, term, .. }: Column| {
            let mut names = [name.clone()].into_iter().chain((1..).map(|number| format!("{name}:{number}")));
            let name = names.find(|it| taken.insert(it.to_ascii_lowercase())).unwrap_or_default();
            let sql = format!("t{source}.{}", term.sql);
            Column::new(name, Term { sql, form: Form::ResultColumn { source, column: term.sql }, ..term })
        };
        Source { name: String::new(), columns: columns.into_iter().map(column).collect(), open }
    }
}

fn join_type(operator: JoinOperator) -> JoinType {
    if let JoinOperator::TypedJoin(Some(kind)) = operator { kind } else { JoinType::INNER }
}

fn join_keywords(kind: JoinType) -> &'static str {
    match (kind.contains(JoinType::LEFT), kind.contains(JoinType::RIGHT)) {
        (true, true) => " FULL JOIN ",
        (true, false) => " LEFT JOIN ",
        (false, true) => " RIGHT JOIN ",
        (false, false) if kind.contains(JoinType::CROSS) => " CROSS JOIN ",
        (false, false) => " JOIN ",
    }
}

/// Returns the names that a natural join compares.
fn common_names(left: &Source, right: &Source) -> Vec<String> {
    let is_in_left = |name: &str| left.columns.iter().any(|it| !it.is_hidden && it.is_named(name));
    right.columns.iter().filter(|it| !it.is_hidden && is_in_left(&it.name)).map(|it| it.name.clone()).collect()
}
