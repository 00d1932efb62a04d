//! Makes `id = 42` and `id = '42'` find the same rows.
//!
//! SQLite does that for a column of numeric affinity, but then also takes `007` for 7, and two long ids for the same
//! real number. The columns therefore have no affinity, and the other side of a comparison is converted here instead.
//!
//! | Typed | Run |
//! | --- | --- |
//! | `id = '42'` | `id = iif(typeof(id) IN ('integer', 'real'), 42, '42')` |
//! | `id = 12345678901234567890` | The same, so that the digits are compared with a text |
//! | `id = data ->> 'user'` | `id = as_stored(data ->> 'user')` |
//! | `max(id) = '42'` | `as_stored(max(id)) = as_stored('42')` |
//! | `key = member`, `key = X'ff'` | `key = CAST(member AS TEXT)` |

use super::tables::Table;
use super::text::{Edits, Kind, Sql};
use super::value::Value;
use std::collections::HashSet;
use std::ops::Range;

/// The SQL function that gives a text the type that it would have as a stored value.
pub const AS_STORED: &str = "as_stored";

/// The tokens after which an operand starts that no other operator binds.
const BEFORE_OPERAND: &str = "( , SELECT DISTINCT ALL WHERE AND OR NOT ON CASE WHEN THEN ELSE HAVING BY";
/// Other keywords that are neither a column nor a function.
const KEYWORDS: &str = "NULL EXISTS VALUES WITH";
/// The functions whose result is their first argument, or another value like it.
const PASSING: &str = "coalesce ifnull nullif min max";

/// One side of a comparison, as a range of tokens.
struct Operand {
    tokens: Range<usize>,
    form: Form,
    origin: Origin,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Literal,
    /// A column or an alias.
    Name,
    /// A call, a concatenation, a JSON path or a parenthesis.
    Expression,
}

/// Where the value of an operand comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The column `key` of a table.
    Key,
    /// A column with stored values.
    Stored,
    /// Such a column, or something else: the name is also an alias, or the value has passed through a function.
    MaybeStored,
    Other,
}

/// Adds the edits for all comparisons with a column. `stored` has the names of the columns that hold stored values, in
/// lower case.
pub fn convert(sql: &Sql, tables: &[Table], mut stored: HashSet<String>, edits: &mut Edits) {
    let name = |at| sql.name(at).map(|name| name.to_ascii_lowercase());
    let mut shadowed = HashSet::new();
    for at in 1..sql.len() {
        if sql.is(at, "json_each json_tree") {
            shadowed.extend(["key", "value", "type", "atom", "id", "parent", "path"].map(String::from));
        } else if let Some(closer) = sql.closer(at).filter(|closer| sql.is_phrase(closer + 1, "AS (")) {
            shadowed.extend((at..closer).filter_map(name));
        } else if let Some(alias) = name(at + 1).filter(|it| sql.is(at, "AS") && Some(it) != name(at - 1).as_ref()) {
            stored.extend(name(at - 1).filter(|it| stored.contains(it)).map(|_| alias.clone()));
            shadowed.insert(alias);
        }
    }
    let table_aliases = tables.iter().flat_map(|table| &table.uses).filter_map(|it| it.alias.clone()).collect();
    let mut converter = Converter { sql, stored, shadowed, table_aliases, edits };
    // The `WHERE KEY IN` that starts a change is not a part of its query.
    let tokens = if sql.is(0, "UPDATE DELETE") { 2 } else { 0 }..sql.len();
    for at in tokens.filter(|at| sql.is(*at, BEFORE_OPERAND) && !(*at > 0 && sql.is_phrase(at - 1, "IS NOT"))) {
        converter.comparison(at + 1);
    }
}

/// All names are in lower case.
struct Converter<'a> {
    sql: &'a Sql,
    stored: HashSet<String>,
    /// The names that can stand for something other than a table's column.
    shadowed: HashSet<String>,
    table_aliases: HashSet<String>,
    edits: &'a mut Edits,
}

impl Converter<'_> {
    /// Converts the comparison that starts at a token, if one does.
    fn comparison(&mut self, start: usize) -> Option<()> {
        let (sql, left) = (self.sql, self.operand(start)?);
        let at = left.tokens.end + usize::from(sql.is(left.tokens.end, "NOT"));
        let others = if sql.is(at, "= == != <> < <= > >= IS") {
            let at = at + 1 + usize::from(sql.is_phrase(at, "IS NOT"));
            vec![self.whole_operand(if sql.is_phrase(at, "DISTINCT FROM") { at + 2 } else { at })?]
        } else if sql.is(at, "BETWEEN") {
            let low = self.whole_operand(at + 1).filter(|low| sql.is(low.tokens.end, "AND"))?;
            let high = self.whole_operand(low.tokens.end + 1);
            [low].into_iter().chain(high).collect()
        } else if sql.is(at, "IN") && sql.is(at + 2, "SELECT WITH VALUES") {
            return self.membership(&left, at + 1);
        } else if sql.is(at, "IN") {
            let commas = sql.outermost(at + 2..sql.closer(at + 1)?).filter(|it| sql.is(*it, ","));
            let items = [at + 1].into_iter().chain(commas).filter_map(|before| self.operand(before + 1));
            items.filter(|item| sql.is(item.tokens.end, ", )")).collect()
        } else if sql.is(start - 1, "CASE") && sql.is(at, "WHEN") {
            let own = sql.outermost(at..sql.len()).take_while(|it| !sql.is(*it, "CASE END"));
            let cases = own.filter(|it| sql.is(*it, "WHEN")).filter_map(|when| self.operand(when + 1));
            cases.filter(|case| sql.is(case.tokens.end, "THEN")).collect()
        } else {
            return None;
        };
        others.iter().for_each(|other| self.adapt(other, &left));
        // The left side can be converted only once, so all of the others must call for it.
        match &others[..] {
            [] => {}
            _ if left.origin == Origin::MaybeStored && left.form == Form::Expression => self.normalize(&left),
            [first, rest @ ..] if rest.iter().all(|it| it.origin == first.origin) => self.adapt(&left, first),
            _ => {}
        }
        Some(())
    }

    /// Converts `left IN (SELECT ...)`, given the index of the parenthesis.
    fn membership(&mut self, left: &Operand, opener: usize) -> Option<()> {
        let query = self.operand(opener)?;
        let item = match (left.origin, query.origin) {
            (Origin::Key, _) => "CAST(v AS TEXT)".to_string(),
            (Origin::Other, Origin::Other) => return None,
            _ => {
                self.normalize(left);
                format!("{AS_STORED}(v)")
            }
        };
        let after = format!(" SELECT {item} FROM \"#in\")");
        self.edits.wrap(self.sql.bytes(opener..self.sql.closer(opener)? + 1), "(WITH \"#in\"(v) AS ", &after);
        Some(())
    }

    /// Converts `operand` as its comparison with `other` requires.
    fn adapt(&mut self, operand: &Operand, other: &Operand) {
        let (sql, bytes) = (self.sql, self.sql.bytes(operand.tokens.clone()));
        let is_blob = operand.form == Form::Literal && sql.kind(operand.tokens.start) == Some(Kind::Blob);
        match (other.origin, operand.origin) {
            (_, Origin::Key) => {}
            (Origin::Key, _) if is_blob || operand.form == Form::Name => self.edits.wrap(bytes, " CAST(", " AS TEXT)"),
            (Origin::Key, _) => {}
            _ if operand.form == Form::Literal && other.form == Form::Name => {
                if let Some(number) = self.number(operand) {
                    let name = sql.slice(other.tokens.clone());
                    let either = format!(" iif(typeof({name}) IN ('integer', 'real'), {number}, '{number}')");
                    self.edits.replace(bytes, either);
                }
            }
            (Origin::Stored | Origin::MaybeStored, _) => self.normalize(operand),
            (Origin::Other, Origin::MaybeStored) if other.form != Form::Literal || operand.form != Form::Name => {
                self.normalize(operand);
            }
            (Origin::Other, _) => {}
        }
    }

    /// Gives an operand the type that its text would have as a stored value.
    fn normalize(&mut self, operand: &Operand) {
        let bytes = self.sql.bytes(operand.tokens.clone());
        match self.number(operand) {
            Some(number) => self.edits.replace(bytes, format!(" {AS_STORED}('{number}')")),
            None if operand.origin == Origin::Stored || operand.form == Form::Literal => {}
            None => self.edits.wrap(bytes, &format!(" {AS_STORED}("), ")"),
        }
    }

    /// Returns the digits of a literal that is typed as a text but stored as a number, or the reverse.
    fn number(&self, operand: &Operand) -> Option<String> {
        let typed = String::from_iter(operand.tokens.clone().map(|at| self.sql.token(at)));
        match typed.strip_prefix('\'').and_then(|it| it.strip_suffix('\'')) {
            _ if operand.form != Form::Literal => None,
            Some(text) => Value::number(text).map(|_| text.to_string()),
            None => {
                let is_integer = typed.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit());
                Some(typed).filter(|it| is_integer && Value::number(it).is_none())
            }
        }
    }

    /// Like [`Converter::operand`], but returns `None` if an operator that binds more tightly may follow.
    fn whole_operand(&self, start: usize) -> Option<Operand> {
        self.operand(start).filter(|it| match self.sql.kind(it.tokens.end) {
            Some(Kind::Symbol) => self.sql.is(it.tokens.end, ", )"),
            _ => !self.sql.is(it.tokens.end, "OVER FILTER"),
        })
    }

    /// Returns the operand that starts at a token. It ends before any arithmetic, whose result is a number anyway.
    fn operand(&self, start: usize) -> Option<Operand> {
        let mut operand = self.term(start)?;
        while self.sql.is(operand.tokens.end, "|| -> ->>") {
            let end = self.term(operand.tokens.end + 1)?.tokens.end;
            operand = Operand { tokens: start..end, form: Form::Expression, origin: Origin::Other };
        }
        Some(operand)
    }

    /// Returns the operand without operators that starts at a token.
    fn term(&self, start: usize) -> Option<Operand> {
        let sql = self.sql;
        let (form, last, origin) = match sql.kind(start)? {
            Kind::Text | Kind::Blob | Kind::Number => (Form::Literal, start, Origin::Other),
            _ if sql.is(start, "-") && sql.kind(start + 1)? == Kind::Number => {
                (Form::Literal, start + 1, Origin::Other)
            }
            Kind::Symbol => {
                let (closer, is_query) = (sql.closer(start)?, sql.is(start + 1, "SELECT"));
                let first = start + 1 + usize::from(is_query) + usize::from(sql.is(start + 2, "DISTINCT"));
                (Form::Expression, closer, self.passed_origin(first, if is_query { "FROM" } else { ")" }))
            }
            _ if sql.is(start, BEFORE_OPERAND) || sql.is(start, KEYWORDS) => return None,
            _ if sql.is(start + 1, "(") => {
                let origin = if sql.is(start, PASSING) { self.passed_origin(start + 2, ", )") } else { Origin::Other };
                (Form::Expression, sql.closer(start + 1)?, origin)
            }
            Kind::Word | Kind::QuotedName => {
                let last = if sql.is(start + 1, ".") { start + 2 } else { start };
                let [table, name] = [sql.name(start)?, sql.name(last)?].map(|it| it.to_ascii_lowercase());
                let is_column = !self.shadowed.contains(&name) || last > start && self.table_aliases.contains(&table);
                let origin = match (self.stored.contains(&name), is_column) {
                    (_, true) if name == "key" => Origin::Key,
                    (true, true) => Origin::Stored,
                    (true, false) => Origin::MaybeStored,
                    (false, _) => Origin::Other,
                };
                (Form::Name, last, origin)
            }
        };
        Some(Operand { tokens: start..last + 1, form, origin })
    }

    /// Returns the origin of an expression that yields the name at `start`, if one of `ends` follows that name.
    fn passed_origin(&self, start: usize, ends: &str) -> Origin {
        // Only a name or a call is examined, so that nested parentheses cause no deep recursion.
        let is_nested = self.sql.kind(start) == Some(Kind::Symbol) || self.sql.is(start + 3, "(");
        let inner = if is_nested { None } else { self.term(start).filter(|it| self.sql.is(it.tokens.end, ends)) };
        match inner.map(|it| it.origin) {
            Some(Origin::Stored | Origin::MaybeStored) => Origin::MaybeStored,
            _ => Origin::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Edits, Sql, convert};

    fn converted(text: &str) -> String {
        let mut edits = Edits::default();
        convert(&Sql::new(text), &[], ["id".into()].into(), &mut edits);
        let text = edits.apply(text).replace(" IN ('integer', 'real')", "").replace("iif(typeof", "IF(");
        Vec::from_iter(text.split_whitespace()).join(" ")
    }

    #[test]
    fn other_side_of_a_column_is_converted() {
        for (text, expected) in [
            ("WHERE '42' != t.id", "WHERE IF((t.id), 42, '42') != t.id"),
            ("WHERE x NOT IN ('a', '-1.5', 007)", "WHERE x NOT IN ('a', IF((x), -1.5, '-1.5'), IF((x), 007, '007'))"),
            ("WHERE x BETWEEN 1 AND '2' AND y", "WHERE x BETWEEN 1 AND IF((x), 2, '2') AND y"),
            ("ON a ->> 'b' = id", "ON as_stored(a ->> 'b') = id"),
            ("WHERE key = X'ff'", "WHERE key = CAST(X'ff' AS TEXT)"),
        ] {
            assert_eq!(converted(text), expected);
        }
    }

    #[test]
    fn other_comparisons_are_unchanged() {
        for text in [
            "WHERE id = '007' AND key = '42' AND id = 42 AND a.id = b.id AND other = f(id)",
            "WHERE a ->> 'id' = '42' OR 1 + id = '42' OR id = '4' + 2",
            "SELECT '1' = CASE WHEN (a) = b THEN 1 END, id = sum(a) OVER (), id IS NOT NULL",
            "WHERE (id, a) = (b, c) AND (id, a) IN (SELECT id, b FROM t) AND strftime('%H') < '10'",
        ] {
            assert_eq!(converted(text), text);
        }
    }
}
