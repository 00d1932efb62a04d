//! Finds the tables that a query names, and gives each a name that SQLite accepts.

use super::error::QueryError;
use super::text::{Edits, Sql, quoted_name};
use bytes::Bytes;
use skink_engine::command::Pattern;
use skink_engine::key::ValueType;
use skink_server::statement::Literal;
use std::ops::Range;

/// The most different tables in a query. SQLite joins at most as many.
const MAX_TABLES: usize = 64;
/// The keywords that end a `FROM` clause, or show that a parenthesis in it holds a query.
const OUTSIDE_FROM: &str = "WHERE GROUP HAVING WINDOW ORDER LIMIT UNION INTERSECT EXCEPT SELECT VALUES WITH";

/// What the rows of a table are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// `keys`: one row per key, without its value.
    Keys,
    /// `'pattern'`: one row per key, with a string's value or a hash's fields.
    Values,
    /// `list('pattern')` and its relatives: one row per element of the collections of this type.
    Elements(ValueType),
}

/// A table of a query.
#[derive(Debug, Clone)]
pub struct Table {
    /// Its name in SQLite and in messages.
    pub name: String,
    /// What its rows are.
    pub shape: Shape,
    /// The `LIKE` pattern of its keys, or `None` if the query computes its key.
    pub pattern: Option<Bytes>,
    /// The places where the query names it.
    pub uses: Vec<Use>,
}

/// One place where a query names a table.
#[derive(Debug, Clone)]
pub struct Use {
    /// Its byte offset.
    pub offset: usize,
    /// The bytes of the innermost parentheses around it, or of the whole text.
    pub scope: Range<usize>,
    /// The word after it in lower case, which is its alias if it has one.
    pub alias: Option<String>,
}

impl Table {
    /// Returns whether fields become columns, so that the table can have any column.
    pub fn has_fields(&self) -> bool {
        matches!(self.shape, Shape::Values | Shape::Elements(ValueType::Stream))
    }

    /// Returns the only key that its pattern matches, if the pattern has no wildcard.
    pub fn only_key(&self) -> Option<Vec<u8>> {
        let pattern = self.pattern.as_ref()?;
        // Another character at the end is part of the literal prefix only if all others are.
        let literal_len = |text: Bytes| Pattern::Like(text).literal_prefix().len();
        let is_literal = literal_len([pattern, &b"xx"[..]].concat().into()) > literal_len(pattern.clone());
        is_literal.then(|| Pattern::Like(pattern.clone()).literal_prefix())
    }
}

/// The state of the search inside one pair of parentheses.
struct Level {
    bytes: Range<usize>,
    is_in_from: bool,
}

/// Returns the tables of a query, and adds the edits that rename them.
///
/// # Errors
/// Fails if there are too many.
pub fn find(sql: &Sql, edits: &mut Edits) -> Result<Vec<Table>, QueryError> {
    let (mut tables, mut outer) = (Vec::<Table>::new(), Vec::new());
    let (mut level, mut expects_table) = (Level { bytes: 0..sql.text().len(), is_in_from: false }, false);
    for at in 0..sql.len() {
        if expects_table && let Some((mut table, replaced)) = table_at(sql, at) {
            let same = |it: &Table| it.shape == table.shape && it.pattern.is_some() && it.pattern == table.pattern;
            let index = tables.iter().position(same).unwrap_or(tables.len());
            if index == MAX_TABLES {
                let message = format!("a query has at most {MAX_TABLES} different tables");
                return Err(QueryError::invalid(message, Some(sql.start(at)), "cover several keys with one pattern"));
            } else if index == tables.len() {
                // SQLite ignores the case of names, but patterns do not.
                while tables.iter().any(|other| other.name.eq_ignore_ascii_case(&table.name)) {
                    table.name.push(' ');
                }
                tables.push(table);
            }
            let end = sql.closer(replaced.end).map_or(replaced.end, |closer| closer + 1);
            let alias_at = end + usize::from(sql.is(end, "AS"));
            let alias = sql.name(alias_at).map(|name| name.to_ascii_lowercase());
            tables[index].uses.push(Use { offset: sql.start(at), scope: level.bytes.clone(), alias });
            edits.replace(sql.bytes(replaced), format!(" {} ", quoted_name(&tables[index].name)));
        }
        if sql.is(at, "(") {
            let bytes = sql.start(at)..sql.closer(at).map_or(sql.text().len(), |closer| sql.start(closer));
            outer.push(std::mem::replace(&mut level, Level { bytes, is_in_from: expects_table }));
            continue;
        }
        let is_operator = at > 0 && sql.is_phrase(at - 1, "DISTINCT FROM");
        expects_table = sql.is(at, "FROM JOIN") && !is_operator || at == 0 && sql.is(0, "DESCRIBE DESC");
        level.is_in_from = expects_table || level.is_in_from && !sql.is(at, OUTSIDE_FROM);
        expects_table |= level.is_in_from && sql.is(at, ",");
        if sql.is(at, ")") {
            level = outer.pop().unwrap_or(level);
        }
    }
    Ok(tables)
}

/// Returns the table that starts at a token, and the tokens that its name replaces.
fn table_at(sql: &Sql, at: usize) -> Option<(Table, Range<usize>)> {
    let table = |name, shape, pattern: Option<Vec<u8>>, len| {
        Some((Table { name, shape, pattern: pattern.map(Bytes::from), uses: Vec::new() }, at..at + len))
    };
    if let Some(pattern) = sql.string(at) {
        return table(Literal(&pattern).to_string(), Shape::Values, Some(pattern), 1);
    }
    let word = sql.name(at)?;
    if word.eq_ignore_ascii_case("keys") {
        return table("keys".into(), Shape::Keys, Some(b"%".into()), 1);
    }
    let value_type = ValueType::COLLECTIONS.into_iter().find(|it| sql.is(at, it.name()))?;
    let (name, shape) = (value_type.name(), Shape::Elements(value_type));
    match sql.string(at + 2).filter(|_| sql.closer(at + 1) == Some(at + 3)) {
        Some(pattern) => table(format!("{name}({})", Literal(&pattern)), shape, Some(pattern), 4),
        None if sql.is(at + 1, "(") => table(format!("{name}(...)"), shape, None, 1),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{Edits, Sql, Table, find};

    fn tables(text: &str) -> Vec<Table> {
        find(&Sql::new(text), &mut Edits::default()).unwrap()
    }

    #[test]
    fn only_strings_in_place_of_a_table_are_tables() {
        for (text, expected) in [
            ("SELECT 'x', 'y' FROM 'a' x, 'b' JOIN ('c' JOIN 'A') ON f('x', 'y'), 'a' WHERE 1", "'a'|'b'|'c'|'A' "),
            ("SELECT 1 FROM (SELECT 'x', 'y' FROM keys), set('s') ORDER BY 1, 'x'", "keys|set('s')"),
            ("SELECT x IS DISTINCT FROM 'x', 'y' FROM json_each('x', 'y'), list(k.key) LIMIT 1, '2'", "list(...)"),
            ("DESCRIBE stream('s')", "stream('s')"),
        ] {
            assert_eq!(Vec::from_iter(tables(text).into_iter().map(|table| table.name)).join("|"), expected);
        }
    }

    #[test]
    fn pattern_without_wildcards_is_one_key() {
        let found = tables(r"SELECT 1 FROM 'a', 'a\_b', 'a\', '', 'a_', 'a%', '%'");
        let keys = found.iter().map(|table| table.only_key().map(|key| String::from_utf8(key).unwrap()));
        let expected = [Some("a"), Some("a_b"), Some("a\\"), Some(""), None, None, None];
        assert_eq!(Vec::from_iter(keys), expected.map(|key| key.map(String::from)));
    }
}
