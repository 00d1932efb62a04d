//! The tables that a query can name.

use bytes::Bytes;
use skink_commands::command::Pattern;
use skink_commands::key::{ElementShape, ValueType};
use skink_protocol::statement::Literal;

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

impl Shape {
    /// Returns what each row's element consists of, if the rows are elements.
    pub fn element(self) -> Option<ElementShape> {
        if let Shape::Elements(value_type) = self { Some(value_type.info().element) } else { None }
    }
}

/// A table of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// Its name in messages.
    pub name: String,
    /// What its rows are.
    pub shape: Shape,
    /// The `LIKE` pattern of its keys, or `None` if the query computes its key.
    pub pattern: Option<Bytes>,
}

impl Table {
    /// Creates a table, with the name that a query gives it.
    pub fn new(shape: Shape, pattern: Option<Vec<u8>>) -> Table {
        let keys = pattern.as_ref().map_or("...".into(), |pattern| Literal(pattern).to_string());
        let name = match shape {
            Shape::Keys => "keys".into(),
            Shape::Values => keys,
            Shape::Elements(value_type) => format!("{}({keys})", value_type.name()),
        };
        Table { name, shape, pattern: pattern.map(Bytes::from) }
    }

    /// Returns whether fields become columns, so that the table can have any column.
    pub fn has_fields(&self) -> bool {
        self.shape == Shape::Values || self.shape.element() == Some(ElementShape::Entry)
    }

    /// Returns the only key that its pattern matches, if the pattern has no wildcard.
    pub fn only_key(&self) -> Option<Vec<u8>> {
        let pattern = self.pattern.as_ref()?;
        // Appended characters extend the literal prefix only if the pattern has no wildcard. It takes two, because a
        // final backslash would escape the first.
        let literal_len = |text: Bytes| Pattern::Like(text).literal_prefix().len();
        let is_literal = literal_len([pattern, &b"xx"[..]].concat().into()) > literal_len(pattern.clone());
        is_literal.then(|| Pattern::Like(pattern.clone()).literal_prefix())
    }
}

/// Returns the table that has only this key, in quotes.
pub fn pattern_of_key(key: &[u8]) -> String {
    let escaped = key.iter().flat_map(|byte| b"%_\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]));
    Literal(&Vec::from_iter(escaped)).to_string()
}

#[cfg(test)]
mod tests {
    use super::{Shape, Table};

    #[test]
    fn pattern_without_wildcards_is_one_key() {
        let keys = ["a", r"a\_b", r"a\", "", "a_", "a%", "%"].map(|pattern| {
            Table::new(Shape::Values, Some(pattern.into())).only_key().map(|key| String::from_utf8(key).unwrap())
        });
        let expected = [Some("a"), Some("a_b"), Some("a\\"), Some(""), None, None, None];
        assert_eq!(keys, expected.map(|key| key.map(String::from)));
    }
}
