//! Rewrites a statement that goes beyond its own language as one that uses a query. The shell runs the result for
//! `READ *`, and otherwise shows it as a hint.

use super::text::{Edits, Sql};
use skink_server::statement::Literal;
use std::ops::Range;

/// The keywords that end the conditions of a statement.
const AFTER_CONDITIONS: &str = "GROUP ORDER LIMIT HAVING SET";

/// Returns the same request with `SELECT`, and a final semicolon. Only compiling it shows whether it is valid.
pub fn with_query(sql: &Sql) -> Option<String> {
    let find = |words: &str, from: usize| sql.outermost(from..sql.len()).find(|at| sql.is(*at, words));
    let where_at = find("WHERE", 1);
    let from_at = find("FROM", 1).filter(|at| where_at.is_none_or(|end| *at < end) && sql.string(at + 1).is_some());
    let named_at = if sql.is(0, "UPDATE") { sql.string(1).map(|_| 1) } else { from_at.map(|at| at + 1) };
    let tail_at = find(AFTER_CONDITIONS, where_at.unwrap_or(1)).unwrap_or(sql.len());
    let mut conditions = Vec::from_iter(where_at.map(|at| at + 1..tail_at));
    let table = &match named_at {
        Some(at) => named_table(sql, at),
        None => take_pattern(sql, &mut conditions).map_or("'%'", |at| sql.token(at)).to_string(),
    }[..];
    let conditions = Vec::from_iter(conditions.into_iter().map(|it| with_escapes(sql, it)).filter(|it| !it.is_empty()));
    let filter = if conditions.is_empty() { String::new() } else { format!("WHERE {}", conditions.join(" AND ")) };
    let (head_end, tail) = (from_at.or(where_at).unwrap_or(tail_at), sql.slice(tail_at..sql.len()));
    let select = |columns: &str, tail: &str| {
        Vec::from_iter(["SELECT", columns, "FROM", table, &filter, tail].into_iter().filter(|it| !it.is_empty()))
            .join(" ")
    };
    let text = if sql.is(0, "READ") {
        match sql.slice(1..head_end) {
            "" | "*" => select("*", tail),
            columns if sql.is(1, "KEY") || sql.is(tail_at, "GROUP") || sql.is(2, "(") => select(columns, tail),
            columns => select(&format!("key, {columns}"), tail),
        }
    } else if sql.is(0, "COUNT") && sql.is_phrase(tail_at, "GROUP BY") {
        let groups = sql.slice(tail_at + 2..find("HAVING ORDER LIMIT", tail_at).unwrap_or(sql.len()));
        select(&format!("{groups}, count(*)"), tail)
    } else if sql.is(0, "COUNT") {
        select("count(*)", tail)
    } else if sql.is(0, "DELETE") && head_end == 1 && (where_at.is_some() || tail_at == 3) {
        format!("DELETE WHERE KEY IN ({})", select("key", tail))
    } else if sql.is(0, "UPDATE") {
        let (set_at, where_at) = (find("SET", 1)?, where_at?);
        let (change, tail) = match set_at < where_at {
            true => (sql.slice(set_at..where_at), tail),
            false => (sql.slice(set_at..sql.len()), sql.slice(tail_at..set_at)),
        };
        format!("UPDATE WHERE KEY IN ({}) {change}", select("key", tail))
    } else {
        return None;
    };
    Some(text + ";")
}

/// Returns the table for a string in place of a key. It is taken for a pattern only if it has a `%`.
fn named_table(sql: &Sql, at: usize) -> String {
    match sql.string(at).filter(|key| !key.contains(&b'%')) {
        Some(key) => {
            let escaped =
                key.into_iter().flat_map(|byte| b"_\\".contains(&byte).then_some(b'\\').into_iter().chain([byte]));
            Literal(&Vec::from_iter(escaped)).to_string()
        }
        None => sql.token(at).into(),
    }
}

/// Returns conditions with an `ESCAPE` where they need one. In statements, but not in SQL, a backslash is an escape.
fn with_escapes(sql: &Sql, tokens: Range<usize>) -> String {
    let (bytes, mut edits) = (sql.bytes(tokens.clone()), Edits::default());
    for at in tokens.filter(|at| sql.is(at - 1, "LIKE") && sql.token(*at).contains('\\') && !sql.is(at + 1, "ESCAPE")) {
        let end = sql.bytes(at..at + 1).end - bytes.start;
        edits.replace(end..end, r" ESCAPE '\'");
    }
    edits.apply(&sql.text()[bytes])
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
            (r"READ * WHERE KEY LIKE 'a\_%' OR b", r"SELECT * FROM '%' WHERE KEY LIKE 'a\_%' ESCAPE '\' OR b;"),
            ("read * from 'a' LIMIT 1;", "SELECT * FROM 'a' LIMIT 1;"),
            ("READ a WHERE b AND KEY LIKE 'u%' AND (c OR d)", "SELECT key, a FROM 'u%' WHERE b AND (c OR d);"),
            ("READ a WHERE KEY LIKE 'u%' AND b OR c", "SELECT key, a FROM '%' WHERE KEY LIKE 'u%' AND b OR c;"),
            ("COUNT WHERE KEY LIKE 'u%' GROUP BY a LIMIT 1", "SELECT a, count(*) FROM 'u%' GROUP BY a LIMIT 1;"),
            ("DELETE FROM 'u%' WHERE a", "DELETE WHERE KEY IN (SELECT key FROM 'u%' WHERE a);"),
            ("UPDATE 'u%' SET a = 1 WHERE b", "UPDATE WHERE KEY IN (SELECT key FROM 'u%' WHERE b) SET a = 1;"),
            ("UPDATE WHERE KEY LIKE 'u%' SET a = 1", "UPDATE WHERE KEY IN (SELECT key FROM 'u%') SET a = 1;"),
        ] {
            assert_eq!(with_query(&Sql::new(text)).as_deref(), Some(expected));
        }
        for text in ["DELETE a FROM 'u' WHERE b", "DELETE", "UPDATE 'u' SET a = 1", "CREATE 'a' WHERE b"] {
            assert_eq!(with_query(&Sql::new(text)), None, "{text}");
        }
    }
}
