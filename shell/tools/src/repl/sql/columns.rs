//! The columns of a table. Hashes have no schema, so a table gets the columns that the query asks for: the fields that
//! it names, and for `*` all fields that have been seen.
//!
//! `Names` has the names in the query's text, `Seen` has the fields of the rows read so far, and `Layout::new` chooses
//! the columns from both.
//!
//! A *pattern* is a table such as `'user:%'` (`Shape::Values`), with one row for each key that matches. An *attempt* is
//! one run of the query, which starts again if rows have fields that change the columns. A *guess* is a column for a
//! name that the query needs but no row has had yet, so that the query compiles and later rows can fill it.

use super::tables::{Shape, Table};
use super::text::Sql;
use skink_commands::key::{ElementShape, ValueType};
use skink_protocol::redis::MAX_SCAN_FIELDS;
use std::collections::{HashMap, HashSet};

/// The most fields that `*` stands for in one table. SQLite allows 2,000 columns in a result.
pub const MAX_STAR_FIELDS: usize = 500;
/// The most names of fields that are remembered, besides those that the query has.
const MAX_SEEN_FIELDS: usize = 4 * MAX_STAR_FIELDS;

/// A column with this suffix has the stored text of the column without it.
pub const TEXT_SUFFIX: &str = "#text";

/// The columns of `keys` after `key`. A pattern has them too, unless it has a field of that name.
const METADATA: [(&str, Source); 5] = [
    ("type", Source::Type),
    ("bytes", Source::Bytes),
    ("elements", Source::Elements),
    ("revision", Source::Revision),
    ("expires_at_ms", Source::Expiry),
];

/// Returns whether a pattern has a column of this name for a key that is not a hash.
pub fn is_column_of_any_key(name: &[u8]) -> bool {
    METADATA.iter().map(|(name, _)| *name).chain(["value"]).any(|other| name.eq_ignore_ascii_case(other.as_bytes()))
}

/// Where a column's value comes from.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    /// The key.
    Key,
    /// The key, as the argument of a table such as `list(k.key)`.
    Argument,
    /// The name of the key's type.
    Type,
    /// The size of the key's value.
    Bytes,
    /// The key's number of elements.
    Elements,
    /// The key's revision.
    Revision,
    /// The key's expiry time.
    Expiry,
    /// The number of elements before this one.
    Position,
    /// One of the strings of an element.
    Part(usize),
    /// A field of a hash or a stream entry. A string has the field `value`.
    Field(Vec<u8>),
    /// The same bytes as a [`Source::Part`] or a [`Source::Field`], which `typeof` and JSON take for a text.
    Text(Box<Source>),
}

impl Source {
    /// Returns the field that it reads, if any.
    pub fn field(&self) -> Option<&[u8]> {
        match self {
            Source::Field(field) => Some(field),
            Source::Text(source) => source.field(),
            _ => None,
        }
    }
}

/// The names that a query has, any of which may be a column.
#[derive(Debug, Default)]
pub struct Names {
    spelled: HashSet<String>,
    /// In lower case, because SQL ignores the case of names.
    folded: HashSet<String>,
    /// Whether it asks for all columns of a table.
    pub has_star: bool,
}

impl Names {
    /// Collects the names of a query.
    pub fn of(sql: &Sql) -> Names {
        let mut spelled = HashSet::from_iter((0..sql.len()).filter_map(|at| sql.name(at)));
        spelled.extend(Vec::from_iter(spelled.iter().filter_map(|it| it.strip_suffix(TEXT_SUFFIX)).map(String::from)));
        // Besides `*`, a natural join and `IN 'pattern'` use all columns of a table. `sql.is` tests whether the one
        // token at a position is any of the words that are separated by spaces.
        let is_star = |at| {
            sql.is(at, "SELECT DISTINCT ALL , .") && sql.is(at + 1, "*")
                || sql.is(at, "NATURAL")
                || sql.is(at, "IN") && sql.string(at + 1).is_some()
        };
        let has_star = sql.is(0, "DESCRIBE DESC") || (0..sql.len()).any(is_star);
        Names { folded: spelled.iter().map(|name| name.to_ascii_lowercase()).collect(), spelled, has_star }
    }

    /// Returns them as they are spelled.
    pub fn spelled(&self) -> impl Iterator<Item = &str> {
        self.spelled.iter().map(String::as_str)
    }

    /// Returns the fields that they can stand for, in any case. Returns `None` if they are many, or if one may be made
    /// up for a field whose own name is taken or is not UTF-8.
    pub fn fields(&self) -> Option<Vec<Vec<u8>>> {
        let is_made_up = |name: &String| {
            name.contains('\u{fffd}') || name.rsplit_once('_').is_some_and(|(_, suffix)| suffix.parse::<u64>().is_ok())
        };
        (self.folded.len() <= MAX_SCAN_FIELDS && !self.folded.iter().any(is_made_up))
            .then(|| self.folded.iter().map(|name| name.clone().into()).collect())
    }

    /// Returns whether the query has a name, in any case.
    pub fn has(&self, name: &[u8]) -> bool {
        std::str::from_utf8(name).is_ok_and(|name| self.folded.contains(&name.to_ascii_lowercase()))
    }

    /// Returns whether the query has a name in exactly this case.
    pub fn has_exactly(&self, name: &[u8]) -> bool {
        std::str::from_utf8(name).is_ok_and(|name| self.spelled.contains(name))
    }
}

/// What has been read from a table so far.
#[derive(Debug, Default)]
pub struct Seen {
    /// In the order of their first appearance.
    fields: Vec<Vec<u8>>,
    known: HashSet<Vec<u8>>,
    /// Whether any key of the table's type has been read. An empty stream has no row.
    pub has_keys: bool,
    /// Whether any row has been read.
    pub has_rows: bool,
    /// Whether the table was read to its end, without narrowing its keys.
    pub is_complete: bool,
    /// The first key whose contents the table does not show, and its type.
    pub other_key: Option<(Vec<u8>, ValueType)>,
    /// Whether `*` has left out fields of a hash, because they were too long.
    pub has_omitted_fields: bool,
}

impl Seen {
    /// Notes that a row has a field.
    pub fn add_field(&mut self, field: &[u8], names: &Names) {
        if !self.known.contains(field) && (self.fields.len() < MAX_SEEN_FIELDS || names.has(field)) {
            self.known.insert(field.into());
            self.fields.push(field.into());
        }
    }

    /// Returns whether a row has had a field of this name, in any case.
    pub fn has_field(&self, name: &[u8]) -> bool {
        self.fields.iter().any(|field| field.eq_ignore_ascii_case(name))
    }

    /// Returns the fields that rows have had.
    pub fn fields(&self) -> &[Vec<u8>] {
        &self.fields
    }
}

/// A column.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// Where its value comes from.
    pub source: Source,
}

/// The columns of a table in one attempt to run a query. The first is always `key`.
#[derive(Debug)]
pub struct Layout {
    /// The columns.
    pub columns: Vec<Column>,
    /// Whether it has a column for a name that no row has had yet.
    pub has_guesses: bool,
    of_fields: HashMap<Vec<u8>, Vec<usize>>,
}

impl Layout {
    /// Chooses the columns, in this order: the fixed ones, the wanted fields that rows have had, `guesses`, and those
    /// with `TEXT_SUFFIX`. `guesses` are names that the query needs, but that no row has had yet.
    pub fn new(table: &Table, seen: &Seen, names: &Names, guesses: &[String]) -> Layout {
        let column = |(name, source): (&str, Source)| Column { name: name.into(), source };
        let mut columns = Vec::from_iter(fixed_columns(table).into_iter().map(column));
        let mut taken: HashSet<String> = columns.iter().map(|it| it.name.clone()).collect();
        let fields = field_columns(seen.fields(), names, &mut taken);
        if table.shape == Shape::Values && names.has_star && seen.other_key.is_some() {
            // Otherwise the row of a list would have only its key.
            let shown = METADATA.into_iter().filter(|(_, source)| matches!(source, Source::Type | Source::Elements));
            columns.extend(shown.filter(|(name, _)| taken.insert(name.to_string())).map(column));
        }
        let is_wanted =
            |(at, it): &(usize, Column)| names.has_star && *at < MAX_STAR_FIELDS || names.has(it.name.as_bytes());
        columns.extend(fields.into_iter().enumerate().filter(is_wanted).map(|(_, column)| column));
        let known = columns.len();
        let stems = guesses.iter().map(|name| name.strip_suffix(TEXT_SUFFIX).unwrap_or(name));
        for name in stems.filter(|name| taken.insert(name.to_ascii_lowercase())) {
            let is_it = |(other, _): &(&str, Source)| table.shape == Shape::Values && name.eq_ignore_ascii_case(other);
            let metadata = METADATA.into_iter().find(is_it);
            columns.push(column(metadata.unwrap_or((name, Source::Field(name.into())))));
        }
        let has_guesses = columns.len() > known;
        let text_of = |it: &Column| {
            let name = format!("{}{TEXT_SUFFIX}", it.name);
            let is_wanted = matches!(it.source, Source::Field(_) | Source::Part(_)) && names.has(name.as_bytes());
            is_wanted.then(|| Column { name, source: Source::Text(Box::new(it.source.clone())) })
        };
        let texts = Vec::from_iter(columns.iter().filter_map(text_of));
        columns.extend(texts.into_iter().filter(|it| taken.insert(it.name.to_ascii_lowercase())));
        let mut of_fields = HashMap::<_, Vec<_>>::new();
        for (at, field) in columns.iter().enumerate().filter_map(|(at, it)| Some((at, it.source.field()?))) {
            of_fields.entry(field.to_vec()).or_default().push(at);
        }
        Layout { columns, has_guesses, of_fields }
    }

    /// Returns the indexes of a field's columns.
    pub fn indexes_of(&self, field: &[u8]) -> &[usize] {
        self.of_fields.get(field).map_or(&[], Vec::as_slice)
    }

    /// Returns whether any column is a field.
    pub fn has_fields(&self) -> bool {
        !self.of_fields.is_empty()
    }

    /// Returns the statement that declares the table to SQLite. The columns in `buckets` each get an extra one at the
    /// end, whose value all spellings of a number share, so that SQLite can join on it (`functions::bucket`). No column
    /// has a type, because SQLite would convert values to it.
    pub fn declaration(&self, buckets: &[usize]) -> String {
        let numbered = || self.columns.iter().map(|column| &column.source).enumerate();
        let declared = |(at, source)| format!("c{at}{}", if source == &Source::Argument { " BLOB HIDDEN" } else { "" });
        let columns = Vec::from_iter(numbered().map(declared).chain(buckets.iter().map(|at| format!("b{at}"))));
        let identifying = numbered().filter(|(_, source)| matches!(source, Source::Key | Source::Position));
        let primary_key = Vec::from_iter(identifying.map(|(at, _)| format!("c{at}"))).join(", ");
        format!("CREATE TABLE x({}, PRIMARY KEY({primary_key})) WITHOUT ROWID", columns.join(", "))
    }
}

impl Column {
    /// Returns whether `*` leaves it out.
    pub fn is_hidden(&self) -> bool {
        matches!(self.source, Source::Text(_)) || self.name.starts_with('#') && self.source.field().is_none()
    }
}

fn fixed_columns(table: &Table) -> Vec<(&'static str, Source)> {
    let mut columns = vec![("key", Source::Key)];
    columns.extend(table.pattern.is_none().then_some(("#argument", Source::Argument)));
    match table.shape {
        Shape::Keys => columns.extend(METADATA),
        Shape::Values => {}
        Shape::Elements(value_type) => {
            let element = value_type.info().element;
            columns.push((if element == ElementShape::Value { "position" } else { "#position" }, Source::Position));
            columns.extend(element.columns().iter().copied().zip((0..).map(Source::Part)));
        }
    }
    columns
}

/// Names the column of each field. A name that is taken, in any case, gets a suffix such as `_1`. Of two fields that
/// differ only in case, the one that the query spells keeps its name.
fn field_columns(fields: &[Vec<u8>], names: &Names, taken: &mut HashSet<String>) -> Vec<Column> {
    let mut ranked = Vec::from_iter(fields.iter().enumerate());
    ranked.sort_by_key(|(_, field)| !names.has_exactly(field));
    let mut named = Vec::from_iter(ranked.into_iter().map(|(at, field)| {
        let stem = String::from_utf8_lossy(field).replace('\0', "\u{fffd}");
        let mut candidates = [stem.clone()].into_iter().chain((1..).map(|number| format!("{stem}_{number}")));
        let name = candidates.find(|name| taken.insert(name.to_ascii_lowercase())).unwrap_or_default();
        (at, Column { name, source: Source::Field(field.clone()) })
    }));
    named.sort_by_key(|(at, _)| *at);
    named.into_iter().map(|(_, column)| column).collect()
}
