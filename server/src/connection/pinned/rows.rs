//! The row that a [scan](super::scan) returns for a key, in the layout of each request.

use super::scan::Stop;
use crate::redis::{self, Contents, Shape};
use crate::resp::ReplyWriter;
use bytes::Bytes;
use skink_engine::command::family::hash::HashOperation;
use skink_engine::command::family::keyspace::TimeForm;
use skink_engine::command::{
    Action, Command, Form, HashCommand, Item, Order, Reply, RowCommand, RowOperation, Sequence, Stored,
};
use skink_engine::engine::PinnedCut;
use skink_engine::key::{Space, ValueType};
use skink_engine::position::Revision;

/// What each field adds to the bytes of a page, even if it is missing. This bounds the cells of a wide result.
const FIELD_OVERHEAD: usize = 16;
/// An export with details has the elements of a collection with up to this many bytes.
const MAX_DETAILED_LEN: u64 = 256 << 10;

/// What the rows of a scan are.
pub(crate) enum Layout {
    /// They are only counted.
    Count,
    /// For cursors and searches: `[key, value]`, followed by the revision and the expiry if it `has_versions`.
    Record { fields: Option<Vec<Bytes>>, has_versions: bool },
    /// For exports: `[key, value, revision, expiry]`, with the elements of a small collection, and perhaps `details`.
    Export { has_details: bool },
    /// For `STATEMENT SCAN`: `[key, type, bytes, elements, revision, expiry, contents]`.
    Summary(Contents),
}

/// A key that clients can see.
pub(super) struct Found<'a> {
    pub(super) cut: &'a PinnedCut,
    pub(super) database: Space,
    pub(super) now_ms: u64,
    pub(super) key: &'a [u8],
    pub(super) stored: Stored<'a>,
    /// The revision that they see.
    pub(super) revision: Revision,
}

impl Found<'_> {
    fn evaluate(&self, command: &Command) -> Result<Reply, Stop> {
        match self.cut.read_scanned(command, (self.key, self.stored), self.now_ms) {
            failure @ (Ok(Reply::Failed(_)) | Err(_)) => Err(Stop::Failed(failure)),
            Ok(reply) => Ok(reply),
        }
    }

    fn read<A: Into<Action>>(&self, action: impl FnOnce(Bytes) -> A) -> Result<Reply, Stop> {
        self.evaluate(&Command::new(self.database, action(Bytes::copy_from_slice(self.key)).into()))
    }

    fn read_hash(&self, operation: HashOperation) -> Result<Reply, Stop> {
        self.read(|key| HashCommand { key, operation })
    }

    /// Returns the value of a hash's field.
    pub(super) fn field(&self, field: &Bytes) -> Result<Option<Bytes>, Stop> {
        let reply = self.read_hash(HashOperation::Get { field: field.clone() })?;
        Ok(if let Reply::Bytes(value) = reply { Some(value) } else { None })
    }

    /// Returns the number of elements, unless it is a string.
    fn size(&self) -> Result<Option<u64>, Stop> {
        // Only a command can count the fields that have not expired.
        if self.stored.field_expiry().has_begun(self.now_ms)
            && let Reply::Integer(len) = self.read_hash(HashOperation::Length)?
        {
            return Ok(Some(len.unsigned_abs()));
        }
        Ok(self.stored.collection().map(|head| head.elements))
    }

    /// Returns a chunked string's value, or a collection's first elements: `limit`, or else about 1000.
    fn contents(&self, limit: Option<u32>) -> Result<Option<Reply>, Stop> {
        if self.stored.value_type == ValueType::String {
            return Ok(None);
        }
        let operation = RowOperation::Elements { types: vec![self.stored.value_type], order: Order::Ascending, limit };
        Ok(match self.read(|key| RowCommand { key, operation })? {
            Reply::Collection { elements, .. } => elements.map(|it| *it),
            value => Some(value),
        })
    }

    /// Returns the elements for an export if the collection is small, and what else they lack.
    fn exported(&self, has_details: bool) -> Result<(Option<Reply>, Reply), Stop> {
        let Some(head) = self.stored.collection() else { return Ok((self.contents(None)?, Reply::Null)) };
        let is_small = head.tree.is_none() || has_details && head.data_len <= MAX_DETAILED_LEN;
        let limit = head.tree.map(|_| head.elements as u32);
        let is_stream = self.stored.value_type == ValueType::Stream;
        let elements = if is_small && !is_stream { self.contents(limit)? } else { None };
        let details = match (self.stored.value_type, &elements) {
            _ if !has_details => Reply::Null,
            (ValueType::Hash, _) if !self.stored.field_expiry().is_set() => Reply::Array(Vec::new()),
            (ValueType::Hash, Some(Reply::Sequence(entries))) => {
                let fields = pairs(entries).map(|(field, _)| Bytes::copy_from_slice(field)).collect();
                self.read_hash(HashOperation::TimeToLive { fields, form: TimeForm::AtMs })?
            }
            (ValueType::Stream, _) if is_small => {
                let info =
                    redis::read_command(self.database, &[b"XINFO", b"STREAM", self.key, b"FULL", b"COUNT", b"0"]);
                info.map_or(Ok(Reply::Null), |command| self.evaluate(&command))?
            }
            _ => Reply::Null,
        };
        Ok((elements, details))
    }
}

/// Returns the fields and values of a hash.
fn pairs(entries: &Sequence) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut strings = entries.items().filter_map(|item| if let Item::Bytes(bytes) = item { Some(bytes) } else { None });
    std::iter::from_fn(move || strings.next().zip(strings.next()))
}

/// Returns the wanted fields of a whole hash, or `None` if it does not meet the conditions.
fn select(contents: &Contents, entries: Sequence) -> Option<Sequence> {
    for condition in &contents.conditions {
        let mut named = pairs(&entries).filter(|(field, _)| field.eq_ignore_ascii_case(&condition.field));
        named.find(|(_, value)| condition.predicate.accepts(Some(value)))?;
    }
    if contents.fields.is_empty() {
        return Some(entries);
    }
    let wanted = pairs(&entries).filter(|(field, _)| contents.fields.iter().any(|it| it.eq_ignore_ascii_case(field)));
    Some(Sequence::of(Form::Map, wanted.flat_map(|(field, value)| [Item::Bytes(field), Item::Bytes(value)])))
}

/// A row that has been read, and can be written without failing.
pub(super) struct Row<'a> {
    layout: &'a Layout,
    found: &'a Found<'a>,
    /// The number of elements, unless it is a string.
    size: Option<u64>,
    /// The value of a plain string, if it is wanted.
    string: Option<&'a [u8]>,
    /// That of a chunked one, or some elements.
    contents: Option<Reply>,
    details: Reply,
}

impl Layout {
    /// Reads a key's row, if it has one.
    pub(super) fn read<'a>(&'a self, found: &'a Found<'a>) -> Result<Option<Row<'a>>, Stop> {
        let (value_type, mut details) = (found.stored.value_type, Reply::Null);
        let mut row = Row { layout: self, found, size: None, string: None, contents: None, details: Reply::Null };
        let contents = match self {
            Layout::Count => return Ok(Some(row)),
            Layout::Summary(wanted) if !wanted.types.contains(&value_type.shown()) => {
                return Ok(Some(Row { size: found.size()?, ..row }));
            }
            Layout::Summary(wanted) => match found.contents(None)? {
                Some(Reply::Sequence(entries)) if entries.form() == Form::Map => {
                    let Some(entries) = select(wanted, entries) else { return Ok(None) };
                    Some(entries.into())
                }
                contents => contents,
            },
            Layout::Record { fields: Some(fields), .. } => {
                Some(found.read_hash(HashOperation::GetMany { fields: fields.clone() })?)
            }
            Layout::Record { .. } if value_type == ValueType::ChunkedString => found.contents(None)?,
            Layout::Record { .. } => None,
            Layout::Export { has_details } => {
                let elements;
                (elements, details) = found.exported(*has_details)?;
                elements
            }
        };
        row.string = (value_type == ValueType::String).then_some(found.stored.value);
        Ok(Some(Row { size: found.size()?, contents, details, ..row }))
    }
}

impl Row<'_> {
    /// Returns the bytes of its key and values.
    pub(super) fn len(&self) -> usize {
        let fixed = match self.layout {
            Layout::Count => return 0,
            Layout::Record { fields: Some(fields), .. } => fields.len() * FIELD_OVERHEAD,
            _ => 0,
        };
        let values = self.contents.iter().chain([&self.details]).map(Reply::data_len).sum::<usize>();
        fixed + self.found.key.len() + self.string.map_or(0, <[u8]>::len) + values
    }

    pub(super) fn write(mut self, writer: &mut ReplyWriter<'_>) {
        let (Found { key, stored, revision, .. }, layout) = (self.found, self.layout);
        let integer = |writer: &mut ReplyWriter<'_>, number: Option<u64>| match number {
            Some(number) => writer.integer(i64::try_from(number).unwrap_or(i64::MAX)),
            None => writer.null(),
        };
        let len = match layout {
            Layout::Count => return,
            Layout::Record { has_versions: false, .. } => 2,
            Layout::Record { .. } | Layout::Export { has_details: false } => 4,
            Layout::Export { .. } => 5,
            Layout::Summary(_) => 7,
        };
        writer.array(len);
        writer.bulk(key);
        match (layout, self.size) {
            (Layout::Summary(_), _) => {
                writer.binary_simple(stored.value_type.name().as_bytes());
                integer(writer, Some(stored.collection().map_or(stored.value_len() as u64, |head| head.data_len)));
                integer(writer, self.size);
            }
            (Layout::Record { fields: Some(_), has_versions: false }, _) | (_, None) => self.write_contents(writer),
            (_, size) => {
                writer.array(2 + usize::from(self.contents.is_some()));
                writer.binary_simple(stored.value_type.name().as_bytes());
                integer(writer, size);
                if self.contents.is_some() {
                    self.write_contents(writer);
                }
            }
        }
        if len > 2 {
            integer(writer, Some(revision.get()));
            integer(writer, Some(stored.expires_at_ms).filter(|at_ms| *at_ms != 0));
        }
        match layout {
            Layout::Summary(_) => self.write_contents(writer),
            Layout::Export { has_details: true } => Shape::Plain.present(self.details).write(writer),
            _ => {}
        }
    }

    fn write_contents(&mut self, writer: &mut ReplyWriter<'_>) {
        match self.contents.take() {
            Some(contents) => Shape::Plain.present(contents).write(writer),
            None => writer.optional_bulk(self.string),
        }
    }
}
