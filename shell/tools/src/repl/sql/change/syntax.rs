//! Recognizes a change, and turns its text into the query behind it.
//!
//! ```text
//! DELETE FROM 'user:%' [u] WHERE ..               SELECT key FROM 'user:%' [u] WHERE ..
//! UPDATE 'user:%' [u] SET a = f(b) WHERE ..       SELECT key, (f(b)) FROM 'user:%' [u] WHERE ..
//! UPDATE 'user:1' SET a = f(b)                    SELECT key, (f(b)) FROM 'user:1'
//! DELETE WHERE KEY IN (query)                     query
//! UPDATE WHERE KEY IN (query) SET a = f(b)        query, joined with the keys' own rows if a value is computed
//! ```
//!
//! The last two forms are *listed*. In the others, the string is a pattern only if it has a `%` and the statement has
//! `WHERE`. An `UPDATE` may have `EXPIRE` besides `SET`, or in its place. `sql.is(at, "A B")` tests whether the token
//! at an index is `A` or `B`, and `is_phrase` whether both follow in order.

use super::Change;
use super::assignment::{self, Assignment};
use super::update::Update;
use crate::repl::sql::error::QueryError;
use crate::repl::sql::tables::pattern_of_key;
use crate::repl::sql::text::{Edits, Sql};
use sqlite3_parser::lexer::sql::TokenType;
use std::ops::Range;

const INTO_QUERY: &str = "put all conditions and any LIMIT into the query";

/// Returns whether a text that is no ordinary statement is a change.
pub fn is_change(sql: &Sql) -> bool {
    let is_computed = |tokens| Assignment::parse(sql, tokens).is_ok_and(|it| it.expression().is_some());
    let computes = || sql.is(2, "SET") && split(sql, clauses(sql, 2).swap_remove(0)).into_iter().any(is_computed);
    is_listed(sql) || has_conditions(sql) || table_at(sql) == Some(1) && computes()
}

/// Returns whether a statement names a table, and has `WHERE`.
pub fn has_conditions(sql: &Sql) -> bool {
    table_at(sql).is_some_and(|at| clauses(sql, at + 1).iter().any(|clause| sql.is(clause.start, "WHERE")))
}

/// Returns whether `EXPIRE` and its duration start at a token. A field may have that name too.
pub fn is_expiry(sql: &Sql, at: usize) -> bool {
    let has_duration = sql.is(at + 1, "NEVER") || sql.token(at + 1).starts_with(|it: char| it.is_ascii_digit());
    sql.is(at, "EXPIRE") && has_duration
}

fn is_listed(sql: &Sql) -> bool {
    sql.is(0, "UPDATE DELETE") && sql.is_phrase(1, "WHERE KEY IN (")
}

/// Returns the index of the string after `UPDATE` or `DELETE FROM`.
fn table_at(sql: &Sql) -> Option<usize> {
    let at = if sql.is(0, "UPDATE") { Some(1) } else { sql.is_phrase(0, "DELETE FROM").then_some(2) };
    at.filter(|at| sql.string(*at).is_some())
}

/// Parses a change. Returns it, and the tokens and edits of its query. That query returns the keys, each with the
/// values that the change computes.
///
/// # Errors
/// Fails if the text around the query is invalid.
pub fn parse(mut sql: Sql) -> Result<(Change, Sql, Edits), QueryError> {
    let Some(table_at) = table_at(&sql) else {
        let end = 1 + sql
            .closer(4)
            .ok_or_else(|| invalid(&sql, 4, "this parenthesis is not closed", "add ) after the query"))?;
        let (change, edits) = parse_listed(&sql, end)?;
        if change.expressions().next().is_none() {
            // The names after the query are not among its columns.
            sql.truncate(end);
        }
        return Ok((change, sql, edits));
    };
    parse_with_table(&sql, table_at).map(|(change, edits)| (change, sql, edits))
}

/// Parses a listed change, whose list ends before the token `end`.
fn parse_listed(sql: &Sql, end: usize) -> Result<(Change, Edits), QueryError> {
    let (change, filter) = parse_clauses(sql, end, INTO_QUERY)?;
    if let Some(filter) = filter {
        return Err(invalid(sql, filter.start, "expected the end", INTO_QUERY));
    }
    // Tokens 0 to 4 are `UPDATE WHERE KEY IN (`, or the same with `DELETE`. The parentheses hold a query, nothing, or a
    // list of keys. The edits turn each of these into a query, which lacks the `closer`.
    let (mut edits, is_computed) = (Edits::default(), change.expressions().next().is_some());
    let (opener, closer) = match () {
        () if sql.is(5, "SELECT WITH VALUES") => ("", ""),
        () if end == 6 => ("VALUES (NULL", ")"),
        () => {
            let commas = sql.outermost(5..end - 1).filter(|at| sql.is(*at, ","));
            commas.for_each(|at| edits.replace(sql.bytes(at..at + 1), "), ("));
            ("VALUES (", ")")
        }
    };
    if is_computed {
        edits.replace(sql.bytes(0..5), format!(r##"WITH "KEY IN (...)"("#key") AS ({opener}"##));
        let from = r##" FROM (SELECT DISTINCT * FROM "KEY IN (...)") LEFT JOIN '%' ON key = CAST("#key" AS TEXT)"##;
        let select = format!(r##"{closer}) SELECT "#key""##);
        keep_expressions(sql, &change, sql.start(end - 1)..sql.text().len(), [&select, from], &mut edits);
    } else {
        edits.replace(sql.bytes(0..5), opener);
        edits.replace(sql.start(end - 1)..sql.text().len(), closer);
    }
    Ok((change, edits))
}

/// Parses a change that names a table or a key.
fn parse_with_table(sql: &Sql, table_at: usize) -> Result<(Change, Edits), QueryError> {
    let alias_at = table_at + 1 + usize::from(sql.is(table_at + 1, "AS"));
    let alias = sql.name(alias_at).filter(|_| !sql.is(alias_at, "SET EXPIRE WHERE"));
    let start = if alias.is_some() { alias_at + 1 } else { table_at + 1 };
    let hint = "write UPDATE 'user:%' SET field = 1 WHERE ...; or DELETE FROM 'user:%' WHERE ...; the value of a \
                string is the column value";
    let (mut change, filter) = parse_clauses(sql, start, hint)?;
    let name = sql.string(table_at).unwrap_or_default();
    let table = match filter.is_some() && name.contains(&b'%') {
        true => sql.token(table_at).into(),
        false => pattern_of_key(&name),
    };
    if let Change::Update(update) = &mut change {
        update.assignments.iter().try_for_each(|it| it.check_in_table(sql, alias.as_deref()))?;
        (update.names_table, update.needs_key) = (true, filter.is_none());
    }
    let (mut edits, len) = (Edits::default(), sql.text().len());
    let from = format!(" FROM {table} {} ", sql.slice(table_at + 1..start));
    let kept = filter.clone().map_or(len..len, |filter| sql.bytes(filter));
    keep_expressions(sql, &change, 0..kept.start, ["SELECT key", &from], &mut edits);
    edits.replace(kept.end..len, "");
    filter.map_or(Ok(()), |filter| check_conditions(sql, filter))?;
    Ok((change, edits))
}

/// Replaces some bytes by `before`, a result column for each expression that they contain, and `after`.
fn keep_expressions(sql: &Sql, change: &Change, bytes: Range<usize>, [before, after]: [&str; 2], edits: &mut Edits) {
    let (mut done, mut before) = (bytes.start, before);
    for expression in change.expressions().map(|tokens| sql.bytes(tokens)) {
        edits.replace(done..expression.start, format!("{before}, ("));
        (done, before) = (expression.end, ")");
    }
    edits.replace(done..bytes.end, format!("{before}{after}"));
}

/// Parses the tokens from `start` on. Returns the change, and the tokens from `WHERE` on. `hint` shows the valid form.
fn parse_clauses(sql: &Sql, start: usize, hint: &str) -> Result<(Change, Option<Range<usize>>), QueryError> {
    let (mut update, mut filter, is_update) = (Update::default(), None, sql.is(0, "UPDATE"));
    for clause in clauses(sql, start).into_iter().filter(|clause| !clause.is_empty()) {
        match clause.start {
            at if sql.is(at, "WHERE") && filter.is_none() => filter = Some(clause),
            at if sql.is(at, "SET") && is_update => {
                let assignments = split(sql, clause).into_iter().map(|tokens| Assignment::parse(sql, tokens));
                update.assignments = assignments.collect::<Result<_, _>>()?;
                assignment::check_repeats(sql, &update.assignments)?;
            }
            at if sql.is(at, "EXPIRE") && is_update && update.expiry.is_none() => {
                update.expiry = Some(assignment::parse_expiry(sql, clause)?);
            }
            at if sql.is(at, "IF") => {
                let hint = "the shell adds each key's IF REVISION; put other conditions after WHERE";
                return Err(invalid(sql, at, &format!("this {} takes no IF", sql.token(0).to_uppercase()), hint));
            }
            at if at == start && is_update => return Err(invalid(sql, at, "expected SET or EXPIRE", hint)),
            at => return Err(invalid(sql, at, "expected the end", hint)),
        }
    }
    if is_update && update.assignments.is_empty() && update.expiry.is_none() {
        return Err(invalid(sql, start, "expected SET or EXPIRE", hint));
    }
    Ok((if is_update { Change::Update(update) } else { Change::Delete }, filter))
}

/// Divides the tokens from `start` on before each `WHERE`, `EXPIRE` and `IF` that is not the name of a field.
fn clauses(sql: &Sql, start: usize) -> Vec<Range<usize>> {
    let is_keyword =
        |at: usize| sql.is(at, "WHERE") || is_expiry(sql, at) || sql.is(at, "IF") && sql.is(at + 1, "REVISION VALUE");
    let starts = sql.outermost(start..sql.len()).filter(|at| is_keyword(*at) && !sql.is(at - 1, "SET , = ."));
    let bounds = Vec::from_iter([start].into_iter().chain(starts).chain([sql.len().max(start)]));
    bounds.array_windows().map(|[start, end]| *start..*end).collect()
}

/// Divides a `SET` clause into its assignments.
fn split(sql: &Sql, clause: Range<usize>) -> Vec<Range<usize>> {
    let commas = sql.outermost(clause.clone()).filter(|at| sql.is(*at, ","));
    let bounds = Vec::from_iter([clause.start].into_iter().chain(commas).chain([clause.end]));
    bounds.array_windows().map(|[before, end]| before + 1..*end).collect()
}

/// Refuses what a query could have after `WHERE`, but would not mean the same in a change.
fn check_conditions(sql: &Sql, filter: Range<usize>) -> Result<(), QueryError> {
    if let Some(at) = sql.outermost(filter.clone()).find(|at| sql.is(*at, "GROUP HAVING UNION INTERSECT EXCEPT")) {
        let hint = "put such a query into the condition, as in WHERE key IN (SELECT key FROM ...)";
        return Err(invalid(sql, at, "expected ORDER BY, LIMIT or the end", hint));
    }
    // `SET` and searches take a field in single quotes, but SQL would compare its name, for all keys alike.
    let is_constant = |at| {
        let is_number = matches!(sql.kind(at), Some(TokenType::TK_INTEGER | TokenType::TK_FLOAT));
        (is_number || sql.string(at).is_some() || sql.is(at, "NULL")) && !sql.is(at + 1, "|| + - * /")
    };
    let is_quoted_field = |at: &usize| {
        let operand = at + 2 + usize::from(sql.is(at + 1, "NOT") || sql.is(at + 2, "NOT"));
        let is_compared = sql.is(at + 1, "= == != <> < <= > >= IS LIKE BETWEEN NOT IN");
        let is_first = sql.is(at - 1, "WHERE AND OR NOT (");
        sql.string(*at).is_some() && is_first && is_compared && is_constant(operand + usize::from(sql.is(operand, "(")))
    };
    filter.into_iter().find(is_quoted_field).map_or(Ok(()), |at| {
        Err(invalid(sql, at, "this compares two constants", "in a condition, a field takes double quotes, or none"))
    })
}

fn invalid(sql: &Sql, at: usize, message: &str, hint: &str) -> QueryError {
    QueryError::invalid(message, Some(sql.start(at)), hint)
}

#[cfg(test)]
mod tests {
    use super::{Sql, is_change, parse};
    use proptest::prelude::proptest;

    fn query(text: &str) -> String {
        assert!(is_change(&Sql::new(text)), "{text}");
        let shown = parse(Sql::new(text)).map_or_else(|error| error.to_string(), |(_, _, edits)| edits.apply(text));
        Vec::from_iter(shown.split_whitespace()).join(" ")
    }

    #[test]
    fn changes_become_queries() {
        for (text, expected) in [
            ("DELETE FROM 'u_%' AS u WHERE a LIMIT 1;", "SELECT key FROM 'u_%' AS u WHERE a LIMIT 1"),
            ("DELETE FROM 'u_1' WHERE a", r"SELECT key FROM 'u\_1' WHERE a"),
            ("UPDATE 'a%b' SET a = f(a, b), c = 1, d = e", r"SELECT key, (f(a, b)), (e) FROM 'a\%b'"),
            ("UPDATE 'u%' SET where = 1, a = a + 1 EXPIRE 1h WHERE b", "SELECT key FROM 'u%' WHERE b"),
            ("UPDATE 'u%' WHERE expire < 5 EXPIRE NEVER;", "SELECT key FROM 'u%' WHERE expire < 5"),
            ("UPDATE WHERE KEY IN ('a', 'b') EXPIRE 5s", "VALUES ('a'), ( 'b')"),
            ("DELETE WHERE KEY IN ()", "VALUES (NULL)"),
            ("DELETE FROM 'u%' WHERE 'a b' IS NOT NULL", "SYNTAX this compares two constants"),
            ("DELETE FROM 'u%' WHERE a UNION SELECT 'b'", "SYNTAX expected ORDER BY, LIMIT or the end"),
            ("UPDATE 'u%' WHERE a", "SYNTAX expected SET or EXPIRE"),
        ] {
            assert_eq!(query(text), expected);
        }
    }

    #[test]
    fn mistakes_in_ordinary_statements_keep_their_errors() {
        for rest in [
            "a = 007",
            "a = 2024-01-01",
            "a = b@c.d",
            "a = Ann Lee",
            "a = 1 EXPIRES 1s",
            "a = 'x' b = 1",
            "a = 'x",
            "a =",
            "",
        ] {
            assert!(!is_change(&Sql::new(&format!("UPDATE 'k' SET {rest}"))), "{rest}");
        }
        assert!(!is_change(&Sql::new("DELETE FROM 'u%'")));
    }

    proptest! {
        #[test]
        fn any_text_is_parsed_without_panics(
            text in "(UPDATE '%'|DELETE FROM ''|UPDATE WHERE KEY IN \\()(SET |WHERE |EXPIRE |AS |[a1=,()'é] ?){0,12}",
        ) {
            if let Some(Ok((_, sql, edits))) = is_change(&Sql::new(&text)).then(|| parse(Sql::new(&text))) {
                drop(edits.apply(sql.text()));
            }
        }
    }
}
