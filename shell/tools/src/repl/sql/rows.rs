//! Turns the keys of a scan into the rows of an SQL table: one for each key, or one for each element of a collection. A
//! scan returns only the first elements of a large key, so this module fetches any others that are needed.
//!
//! A table's `Shape` is `Keys` (a row per key), `Values` (the same, with a string's value or a hash's fields)
//! or `Elements`. A key's `contents` are its first elements, and it `is_complete` if it has no others. An element is a
//! list of strings, such as a field and its value; a string key has one element, with only the value.

use super::columns::{Layout, MAX_STAR_FIELDS, Names, Seen, Source};
use super::error::QueryError;
use super::key_scan::{KeyRow, KeyScan, Selection};
use super::snapshot::Snapshot;
use super::tables::{Shape, Table};
use super::value::Value;
use crate::client::{ErrorCode, Pager, Reply};
use skink_commands::command::{Pattern, Range, RangeQuery};
use skink_commands::key::{ElementShape, ValueType};
use std::collections::{BTreeSet, VecDeque};

/// The bytes that a page of elements should have, and the most elements in it.
const PAGE_BYTES: u64 = 1 << 20;
const MAX_COUNT: u64 = 4096;
/// `*` reads no further fields of a hash after this many bytes.
const MAX_STAR_BYTES: usize = 256 << 20;

/// The strings of one element.
type Element = Vec<Vec<u8>>;

/// What reading a table needs.
pub struct Reading<'a> {
    /// The state that is read.
    pub snapshot: &'a mut Snapshot,
    /// The table's columns.
    pub layout: &'a Layout,
    /// The names in the query.
    pub names: &'a Names,
    /// Collects what the rows show about the table.
    pub seen: &'a mut Seen,
}

/// Returns all keys of a table, unless the query computes its key.
pub fn all_keys(table: &Table) -> Option<Selection> {
    let pattern = Some(Pattern::Like(table.pattern.clone()?));
    Some(match table.only_key() {
        Some(key) => Selection::Named(vec![key]),
        None => Selection::Range(RangeQuery { pattern, ..RangeQuery::new(Range::all(), u32::MAX) }),
    })
}

/// One pass over some keys of a table.
pub struct Rows {
    shape: Shape,
    /// The keys that follow: a single one, or those of a scan.
    found: Option<KeyRow>,
    keys: Option<KeyScan>,
    /// Whether the keys are all those of the table.
    is_whole: bool,
    /// The collection whose elements come next.
    collection: Option<Elements>,
}

impl Rows {
    /// Starts a pass over the keys of a scan, which may be all those of the table.
    pub fn of_scan(shape: Shape, keys: KeyScan, is_whole: bool) -> Rows {
        Rows { shape, found: None, keys: Some(keys), is_whole, collection: None }
    }

    /// Starts a pass over a key that has been looked up.
    pub fn of_key(shape: Shape, found: Option<KeyRow>) -> Rows {
        Rows { shape, found, keys: None, is_whole: false, collection: None }
    }

    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// Fails if a connection does, or a server answers with an error.
    pub fn next(&mut self, reading: &mut Reading<'_>) -> Result<Option<Vec<Value>>, QueryError> {
        loop {
            if let Some(collection) = &mut self.collection
                && let Some(element) = collection.next(reading.snapshot)?
            {
                return Ok(Some(reading.row(&collection.key, collection.done - 1, element)));
            }
            let scanned = self.keys.as_mut().map(|keys| keys.next(reading.snapshot)).transpose()?.flatten();
            let Some(mut key) = scanned.or_else(|| self.found.take()) else {
                reading.seen.is_complete |= self.is_whole;
                return Ok(None);
            };
            let is_shown = match self.shape {
                Shape::Keys => true,
                Shape::Values => matches!(key.value_type, ValueType::String | ValueType::Hash),
                Shape::Elements(value_type) => key.value_type == value_type,
            };
            reading.seen.has_keys |= is_shown || self.shape == Shape::Values;
            if !is_shown {
                reading.seen.other_key.get_or_insert_with(|| (key.key.clone(), key.value_type));
            }
            if let Shape::Elements(_) = self.shape {
                self.collection = is_shown.then(|| Elements::new(key));
                continue;
            }
            if !key.contents.is_empty() && !key.is_complete() {
                key = reading.add_star_fields(key)?;
                reading.add_named_fields(&mut key)?;
            }
            let mut row = reading.row(&key, 0, Vec::new());
            for mut element in key.contents {
                let value = element.pop().unwrap_or_default();
                reading.set_field(&mut row, element.first().map_or(b"value", Vec::as_slice), value);
            }
            return Ok(Some(row));
        }
    }
}

impl Reading<'_> {
    /// Returns the row of a key or of one of its elements. A hash's fields are still missing.
    fn row(&mut self, key: &KeyRow, position: u64, element: Element) -> Vec<Value> {
        self.seen.has_rows = true;
        let (layout, shape) = (self.layout, key.value_type.info().element);
        let mut row = Vec::from_iter(layout.columns.iter().map(|column| match &column.source {
            Source::Key | Source::Argument => Value::Text(key.key.clone()),
            Source::Type => Value::Text(key.value_type.name().into()),
            Source::Bytes => Value::count(Some(key.bytes)),
            Source::Elements => Value::count(key.elements),
            Source::Revision => Value::count(Some(key.revision)),
            Source::Expiry => Value::count(key.expires_at_ms),
            Source::Position => Value::count(Some(position)),
            Source::Part(1) if shape == ElementShape::ScoredMember => {
                element.get(1).map_or(Value::Null, |it| score(it))
            }
            Source::Part(at) => element.get(*at).map_or(Value::Null, |it| Value::Text(it.clone())),
            Source::Text(source) if let Source::Part(at) = **source => {
                element.get(at).map_or(Value::Null, |it| Value::Text(it.clone()))
            }
            Source::Field(_) | Source::Text(_) => Value::Null,
        }));
        if shape == ElementShape::Entry {
            let mut strings = element.into_iter().skip(1);
            while let Some((field, value)) = strings.next().zip(strings.next()) {
                self.set_field(&mut row, &field, value);
            }
        }
        row
    }

    fn set_field(&mut self, row: &mut [Value], field: &[u8], value: Vec<u8>) {
        self.seen.add_field(field, self.names);
        let layout = self.layout;
        if let [others @ .., last] = layout.indexes_of(field) {
            others.iter().for_each(|at| row[*at] = Value::Text(value.clone()));
            row[*last] = Value::Text(value);
        }
    }

    /// Reads the fields that `*` stands for, if a hash's first elements were too long to include all of them.
    fn add_star_fields(&mut self, key: KeyRow) -> Result<KeyRow, QueryError> {
        if !self.names.has_star || key.contents.len() > MAX_STAR_FIELDS {
            return Ok(key);
        }
        let (mut fields, mut contents, mut bytes) = (Elements::new(key), Vec::new(), 0);
        while contents.len() <= MAX_STAR_FIELDS
            && bytes < MAX_STAR_BYTES
            && let Some(field) = fields.next(self.snapshot)?
        {
            bytes += field.iter().map(Vec::len).sum::<usize>();
            contents.push(field);
        }
        let key = KeyRow { contents, ..fields.key };
        self.seen.has_omitted_fields |= !key.is_complete();
        Ok(key)
    }

    /// Completes the first fields of a large hash with the others that the query may need.
    fn add_named_fields(&mut self, key: &mut KeyRow) -> Result<(), QueryError> {
        let declared = self.layout.columns.iter().filter_map(|column| column.source.field());
        let mut wanted: BTreeSet<&[u8]> = declared.chain(self.names.spelled().map(str::as_bytes)).collect();
        key.contents.iter().flat_map(|element| element.first()).for_each(|field| _ = wanted.remove(&field[..]));
        // One request for each, because a few long values can exceed the limit of a reply.
        for field in wanted {
            if let Reply::Bulk(value) = self.snapshot.call("HGET", &key.key, &[field])? {
                key.contents.push(vec![field.into(), value]);
            }
        }
        Ok(())
    }
}

/// Converts the text of a score, which is always a number.
fn score(text: &[u8]) -> Value {
    let text = String::from_utf8_lossy(text);
    text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Real)).unwrap_or_default()
}

/// Reads the elements of one collection, a page at a time.
struct Elements {
    key: KeyRow,
    page: VecDeque<Element>,
    /// The number of elements that have been returned.
    done: u64,
    pager: Pager,
}

impl Elements {
    fn new(mut key: KeyRow) -> Elements {
        // The first elements are dropped and read again if only a cursor can continue after them.
        let mut pager = Pager::new(key.value_type, key.elements.unwrap_or(0));
        if !key.is_complete() && !pager.skip(&key.contents) {
            key.contents.clear();
        }
        let page = std::mem::take(&mut key.contents).into();
        Elements { key, page, done: 0, pager }
    }

    fn next(&mut self, snapshot: &mut Snapshot) -> Result<Option<Element>, QueryError> {
        let len = self.key.elements.unwrap_or(0);
        // A scan of a snapshot repeats no element, so it need not go on to the end of its cursor.
        while self.page.is_empty() && self.done < len && !self.pager.is_finished() {
            let count = (PAGE_BYTES.saturating_mul(len) / self.key.bytes.max(1)).clamp(1, MAX_COUNT);
            let mut read =
                |count| self.pager.read(count, |command, arguments| snapshot.call(command, &self.key.key, arguments));
            let page = match read(count) {
                // The page may exceed the server's limits, but one element does not.
                Err(QueryError::Refused(text)) if ErrorCode::of(&text) == ErrorCode::Generic => read(1)?,
                page => page?,
            };
            self.page = page.ok_or(QueryError::Unexpected)?.into();
            snapshot.progress().add(self.page.len(), self.page.iter());
        }
        Ok(self.page.pop_front().inspect(|_| self.done += 1))
    }
}
