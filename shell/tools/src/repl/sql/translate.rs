//! Rewrites a `READ`, `COUNT`, `UPDATE` or `DELETE` that has parts of SQL, such as `OR` or `GROUP BY`, as a query or
//! a change. The shell runs the result for `READ *`, and otherwise shows it as a hint after the syntax error.
//!
//! It works on tokens, because the text need not parse. A search is a `READ` or `COUNT` with conditions on hash fields.
//! `sql.is(at, "A B")` tests whether the token at an index is `A` or `B`, and `is_phrase` whether both follow in order.

use super::change::syntax::is_expiry;
use super::columns::is_column_of_any_key;
use super::tables::pattern_of_key;
use super::text::{Sql, quoted_name};
use crate::repl::mistakes::parse_all;
use skink_commands::command::Pattern;
use skink_protocol::statement::{FieldCondition, Literal, Operand, Predicate, Statement};
use sqlite3_parser::dialect::keyword_token;
use std::ops::{Bound, Range};

/// The keywords that end the conditions of a statement.
const AFTER_CONDITIONS: &str = "GROUP ORDER LIMIT HAVING SET";
/// The tokens that can follow a field in a condition.
const AFTER_FIELD: &str = "= == != <> < <= > >= IS LIKE BETWEEN NOT";

/// Returns the same request as a query or a change, with a final semicolon. Only compiling shows whether it is valid.
pub fn with_query(sql: &Sql) -> Option<String> {
    let find = |words: &str, from: usize| sql.outermost(from..sql.len()).find(|at| sql.is(*at, words));
    // Each `_at` is the index of a token. `named_at` is the quoted key after `FROM` or `UPDATE`, and `tail_at` is the
    // first token after the conditions. Without a named key, the table comes from `KEY LIKE`, or has all keys.
    let where_at = find("WHERE", 1);
    let from_at = find("FROM", 1).filter(|at| where_at.is_none_or(|end| *at < end) && sql.string(at + 1).is_some());
    let named_at = if sql.is(0, "UPDATE") { sql.string(1).map(|_| 1) } else { from_at.map(|at| at + 1) };
    let find_end =
        |words: &str, from| sql.outermost(from..sql.len()).find(|at| sql.is(*at, words) || is_expiry(sql, *at));
    let tail_at = find_end(AFTER_CONDITIONS, where_at.unwrap_or(1)).unwrap_or(sql.len());
    let mut conditions = Vec::from_iter(where_at.map(|at| at + 1..tail_at));
    let table = &match named_at {
        Some(at) => named_table(sql, at),
        None => take_pattern(sql, &mut conditions).map_or("'%'", |at| sql.token(at)).to_string(),
    }[..];
    let conditions = in_sql(sql, conditions, table)?;
    let filter = if conditions.is_empty() { String::new() } else { format!("WHERE {}", conditions.join(" AND ")) };
    let (head_end, tail) = (from_at.or(where_at).unwrap_or(tail_at), sql.slice(tail_at..sql.len()));
    let join = |parts: &[&str]| Vec::from_iter(parts.iter().copied().filter(|it| !it.is_empty())).join(" ");
    let select = |columns: &str, tail: &str| join(&["SELECT", columns, "FROM", table, &filter, tail]);
    // A change takes a string for a pattern only if that has a `%`, and only with `WHERE`.
    let change = |verb: &str, short: &str, clauses: &str, tail: &str| match table.contains('%') {
        true => join(&[short, table, clauses, if filter.is_empty() { "WHERE true" } else { &filter }, tail]),
        false => join(&[verb, &format!("WHERE KEY IN ({})", select("key", tail)), clauses]),
    };
    let text = if sql.is(0, "READ") {
        match sql.slice(1..head_end) {
            "" | "*" => select("*", tail),
            // The key is put first, unless it already is, or the query groups its rows or begins with a function.
            columns if sql.is(1, "KEY") || sql.is(tail_at, "GROUP") || sql.is(2, "(") => select(columns, tail),
            columns => select(&format!("key, {columns}"), tail),
        }
    } else if sql.is(0, "COUNT") && sql.is_phrase(tail_at, "GROUP BY") {
        let groups = sql.slice(tail_at + 2..find("HAVING ORDER LIMIT", tail_at).unwrap_or(sql.len()));
        select(&format!("{groups}, count(*)"), tail)
    } else if sql.is(0, "COUNT") {
        select("count(*)", tail)
    } else if sql.is(0, "DELETE") && head_end == 1 && (where_at.is_some() || tail_at == 3) {
        // This is `DELETE WHERE` or `DELETE FROM 'key'`, which has three tokens. No fields are named.
        change("DELETE", "DELETE FROM", "", tail)
    } else if sql.is(0, "UPDATE") {
        let (set_at, where_at) = (find_end("SET", 1)?, where_at?);
        let (clauses, tail) = match set_at < where_at {
            true => (sql.slice(set_at..where_at), tail),
            false => (sql.slice(set_at..sql.len()), sql.slice(tail_at..set_at)),
        };
        change("UPDATE", "UPDATE", clauses, tail)
    } else {
        return None;
    };
    Some(text + ";")
}

/// Returns the table for a string in place of a key. It is taken for a pattern only if it has a `%`.
fn named_table(sql: &Sql, at: usize) -> String {
    sql.string(at).filter(|key| !key.contains(&b'%')).map_or_else(|| sql.token(at).into(), |key| pattern_of_key(&key))
}

/// Returns conditions that find the same keys in a query. Those of a search are printed anew, because a search writes
/// the names of fields in another way, and finds only hashes. Others stay as typed. Returns `None` if SQL would give
/// them another meaning, or cannot name a field.
fn in_sql(sql: &Sql, parts: Vec<Range<usize>>, table: &str) -> Option<Vec<String>> {
    let typed = Vec::from_iter(parts.iter().filter(|it| !it.is_empty()).map(|it| sql.slice(it.clone()).to_string()));
    let parsed = parse_all(format!("COUNT WHERE {}", typed.join(" AND ")).as_bytes());
    let Ok([Statement::Search { search, .. }]) = parsed.as_deref() else {
        // SQL would compare the name of a field in single quotes, and not its value.
        let is_field = |at: usize| sql.is(at - 1, "WHERE AND OR NOT (") && sql.is(at + 1, AFTER_FIELD);
        return (!parts.into_iter().flatten().any(|at| sql.string(at).is_some() && is_field(at))).then_some(typed);
    };
    let mut conditions = Vec::new();
    conditions.extend(search.keys.pattern.iter().filter_map(|pattern| match pattern {
        Pattern::Like(pattern) => Some(format!("key LIKE {}", Literal(pattern))),
        _ => None,
    }));
    for (bound, [included, excluded]) in
        [(&search.keys.range.start, [">=", ">"]), (&search.keys.range.end, ["<=", "<"])]
    {
        match bound {
            Bound::Included(key) => conditions.push(format!("key {included} {}", Literal(key))),
            Bound::Excluded(key) => conditions.push(format!("key {excluded} {}", Literal(key))),
            Bound::Unbounded => {}
        }
    }
    conditions.extend(search.conditions.iter().map(field_condition).collect::<Option<Vec<_>>>()?);
    // The query must ask for hashes, unless a condition already rules out other keys. `READ *` is a query, so it can
    // ask for the columns that other keys have too.
    let needs_hash = |it: &FieldCondition| {
        it.predicate != Predicate::IsNull && (sql.is_phrase(0, "READ *") || !is_column_of_any_key(&it.field))
    };
    if !search.conditions.iter().any(needs_hash) {
        conditions.push(format!("key IN (SELECT key FROM hash({table}))"));
    }
    Some(conditions)
}

fn field_condition(FieldCondition { field, predicate }: &FieldCondition) -> Option<String> {
    let name = std::str::from_utf8(field).ok()?;
    let is_plain = name.starts_with(|it: char| it.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && keyword_token(field).is_none()
        && !["true", "false"].iter().any(|word| name.eq_ignore_ascii_case(word));
    let column = match name {
        _ if name.eq_ignore_ascii_case("key") => format!("{name}_1"),
        _ if is_plain => name.into(),
        _ => quoted_name(name),
    };
    Some(match predicate {
        Predicate::Compare(operator, Operand::Text(text)) => {
            format!("{column} {} {}", operator.symbol(), Literal(text))
        }
        Predicate::Compare(operator, Operand::Number(digits)) => {
            format!("{column} {} {}", operator.symbol(), String::from_utf8_lossy(digits))
        }
        Predicate::Like(pattern) => format!("{column} LIKE {}", Literal(pattern)),
        Predicate::IsNull => format!("{column} IS NULL"),
        Predicate::IsNotNull => format!("{column} IS NOT NULL"),
    })
}

/// Removes a `KEY LIKE 'pattern'` that every row must meet from the only range of tokens, and returns its pattern.
fn take_pattern(sql: &Sql, conditions: &mut Vec<Range<usize>>) -> Option<usize> {
    let all = conditions.first().cloned().filter(|all| !sql.outermost(all.clone()).any(|at| sql.is(at, "OR")))?;
    let is_pattern = |at: &usize| {
        let is_whole = (*at == all.start || sql.is(at - 1, "AND")) && (at + 3 == all.end || sql.is(at + 3, "AND"));
        is_whole && sql.is_phrase(*at, "KEY LIKE") && sql.string(at + 2).is_some()
    };
    let at = sql.outermost(all.clone()).find(is_pattern)?;
    *conditions = vec![all.start..(at - 1).max(all.start), (at + 4).min(all.end)..all.end];
    Some(at + 2)
}

#[cfg(test)]
mod tests {
    use super::{Sql, with_query};

    #[test]
    fn statements_become_queries() {
        for (text, expected) in [
            ("READ *", "SELECT * FROM '%';"),
            ("READ * FROM 'a_b'", r"SELECT * FROM 'a\_b';"),
            (r"READ * WHERE KEY LIKE 'a\_%' OR b", r"SELECT * FROM '%' WHERE KEY LIKE 'a\_%' OR b;"),
            (
                "DELETE WHERE KEY LIKE 'u%' AND 'a b' != 'x' AND KEY < 'u5' AND desc BETWEEN 1 AND 2 AND 'key' = 1",
                "DELETE FROM 'u%' WHERE key < 'u5' AND \"a b\" != 'x' AND \"desc\" >= 1 AND \
                 \"desc\" <= 2 AND key_1 = 1;",
            ),
            (
                "DELETE WHERE KEY LIKE 'u%' AND a IS NULL",
                "DELETE FROM 'u%' WHERE a IS NULL AND key IN (SELECT key FROM hash('u%'));",
            ),
            ("read * from 'a' LIMIT 1;", "SELECT * FROM 'a' LIMIT 1;"),
            ("READ a WHERE b AND KEY LIKE 'u%' AND (c OR d)", "SELECT key, a FROM 'u%' WHERE b AND (c OR d);"),
            ("READ a WHERE KEY LIKE 'u%' AND b OR c", "SELECT key, a FROM '%' WHERE KEY LIKE 'u%' AND b OR c;"),
            ("COUNT WHERE KEY LIKE 'u%' GROUP BY a LIMIT 1", "SELECT a, count(*) FROM 'u%' GROUP BY a LIMIT 1;"),
            ("DELETE FROM 'u%'", "DELETE FROM 'u%' WHERE true;"),
            ("DELETE WHERE KEY LIKE 'u_' AND a = 1", "DELETE WHERE KEY IN (SELECT key FROM 'u_' WHERE a = 1);"),
            ("UPDATE WHERE KEY LIKE 'u%' AND b SET a = 1", "UPDATE 'u%' SET a = 1 WHERE b;"),
            ("UPDATE WHERE KEY LIKE 'u%' EXPIRE 1h", "UPDATE 'u%' EXPIRE 1h WHERE true;"),
        ] {
            assert_eq!(with_query(&Sql::new(text)).as_deref(), Some(expected));
        }
        for text in [
            "DELETE a FROM 'u' WHERE b",
            "DELETE",
            "UPDATE 'u' SET a = 1",
            "CREATE 'a' WHERE b",
            "DELETE WHERE 'a b' != 'x' OR c = 1",
        ] {
            assert_eq!(with_query(&Sql::new(text)), None, "{text}");
        }
    }
}
