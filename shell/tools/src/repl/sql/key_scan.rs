//! The scan of a query's keys: a *lane* of pages for each shard, merged in key order.

use super::error::QueryError;
use super::snapshot::Snapshot;
use crate::client::merge::Merge;
use crate::client::{Reply, elements_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skink_commands::command::{Order, Pattern, RangeQuery};
use skink_commands::key::ValueType;
use skink_protocol::statement::Operator;
use std::ops::Bound;

/// The number of keys in the first page of a scan, and the most in any. A `LIMIT` often needs only a few.
const FIRST_COUNT: usize = 64;
const MAX_COUNT: usize = 4096;

/// The keys of a scan.
#[derive(Debug, Clone, PartialEq)]
pub enum Selection {
    /// A range. Its limit is not used, and its pattern must be a `LIKE` pattern.
    Range(RangeQuery),
    /// Distinct keys. The rows keep their order only if there is one shard.
    Named(Vec<Vec<u8>>),
}

/// What a scan may leave out to save work. A server of release 0.6.0 leaves out nothing.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Hints {
    /// The order of a range.
    pub is_unsorted: bool,
    /// If there are any, all other fields of a hash. Their case is ignored.
    pub fields: Vec<Vec<u8>>,
    /// The hashes that do not meet these.
    pub conditions: Vec<Condition>,
}

/// A comparison of a field with a literal.
#[derive(Debug, Clone, PartialEq)]
pub struct Condition {
    /// The field, which is on the left.
    pub field: Vec<u8>,
    /// The operator.
    pub operator: Operator,
    /// Whether the literal is a number, and not a quoted text.
    pub is_number: bool,
    /// The literal.
    pub operand: Vec<u8>,
}

/// What a scan returns for a key.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyRow {
    /// The key.
    pub key: Vec<u8>,
    /// Its type.
    pub value_type: ValueType,
    /// The bytes of its value, as `ORDER BY SIZE` counts them.
    pub bytes: u64,
    /// The number of elements, unless it is a string.
    pub elements: Option<u64>,
    /// Its revision.
    pub revision: u64,
    /// Its expiry time in milliseconds since the Unix epoch, if it has one.
    pub expires_at_ms: Option<u64>,
    /// The [first elements](elements_of), if they were requested. A string has one, which is its value.
    pub contents: Vec<Vec<Vec<u8>>>,
    /// Whether they are a whole hash, apart from what the [`Hints`] leave out.
    pub is_whole_hash: bool,
}

impl KeyRow {
    fn decode(row: Reply) -> Option<KeyRow> {
        let Reply::Array(fields) = row else { return None };
        let [Reply::Bulk(key), Reply::Status(name), bytes, elements, revision, expiry, contents] =
            <[Reply; 7]>::try_from(fields).ok()?
        else {
            return None;
        };
        let number = |reply| if let Reply::Integer(number @ 0..) = reply { Some(number.unsigned_abs()) } else { None };
        let (value_type, is_whole_hash) = (ValueType::from_name(&name)?, matches!(contents, Reply::Map(_)));
        let contents = match contents {
            Reply::Null => Vec::new(),
            Reply::Bulk(value) => vec![vec![value]],
            other => elements_of(value_type, other)?,
        };
        let (bytes, revision) = (number(bytes)?, number(revision)?);
        let (elements, expires_at_ms) = (number(elements), number(expiry));
        Some(KeyRow { key, value_type, bytes, elements, revision, expires_at_ms, contents, is_whole_hash })
    }

    /// Returns whether the contents lack no element that is wanted.
    pub fn is_complete(&self) -> bool {
        self.is_whole_hash || self.contents.len() as u64 >= self.elements.unwrap_or(1)
    }
}

/// A scan of all shards. It holds one or two pages of each.
#[derive(Debug)]
pub struct KeyScan {
    lanes: Vec<Lane>,
    merge: Merge<KeyRow>,
    order: Order,
    contents: Vec<ValueType>,
    hints: Hints,
}

/// One shard's part of a scan.
#[derive(Debug)]
struct Lane {
    shard: usize,
    /// The keys that have not been requested, if there are any. An unsorted range stays whole.
    rest: Option<Selection>,
    /// Where the last page of an unsorted range has ended.
    after: Option<Vec<u8>>,
    count: usize,
}

impl KeyScan {
    /// Starts a scan in key order, whose rows have no contents.
    pub fn new(snapshot: &Snapshot, selection: &Selection) -> KeyScan {
        KeyScan::with_contents(snapshot, selection, Vec::new(), Hints::default())
    }

    /// Starts a scan whose rows have the contents of these types.
    pub fn with_contents(
        snapshot: &Snapshot,
        selection: &Selection,
        contents: Vec<ValueType>,
        hints: Hints,
    ) -> KeyScan {
        let lane = |shard| {
            let rest = match selection {
                Selection::Range(_) => Some(selection.clone()),
                Selection::Named(keys) => {
                    let own = Vec::from_iter(keys.iter().filter(|key| snapshot.owner(key) == shard).cloned());
                    (!own.is_empty()).then_some(Selection::Named(own))
                }
            };
            Lane { shard, rest, after: None, count: FIRST_COUNT }
        };
        let order = if let Selection::Range(query) = selection { query.order } else { Order::Ascending };
        let shards = snapshot.shard_count();
        KeyScan { lanes: (0..shards).map(lane).collect(), merge: Merge::new(shards), order, contents, hints }
    }

    /// Returns the next key, or `None` at the end.
    ///
    /// # Errors
    /// Fails if a connection does, or a server answers with an error.
    pub fn next(&mut self, snapshot: &mut Snapshot) -> Result<Option<KeyRow>, QueryError> {
        let fetch = |shard: usize| self.lanes[shard].page(snapshot, &self.contents, &self.hints);
        Ok(self.merge.next(fetch, |a, b| self.order.compare(&a.key, &b.key))?.map(|(_, row)| row))
    }
}

impl Lane {
    /// Returns the next page, or `None` after the last.
    fn page(
        &mut self,
        snapshot: &mut Snapshot,
        contents: &[ValueType],
        hints: &Hints,
    ) -> Result<Option<Vec<KeyRow>>, QueryError> {
        let hints = if snapshot.takes_hints(self.shard) { hints } else { &Hints::default() };
        let Some(request) = self.request(contents, hints) else { return Ok(None) };
        let reply = match snapshot.request(self.shard, &Vec::from_iter(request.iter().map(Vec::as_slice))) {
            Err(QueryError::Refused(text)) if text.starts_with("ERR syntax error") && *hints != Hints::default() => {
                snapshot.stop_hints(self.shard);
                return Ok(Some(Vec::new()));
            }
            reply => reply?,
        };
        let Reply::Array(parts) = reply else { return Err(QueryError::Unexpected) };
        let Ok([last, Reply::Array(rows)]) = <[Reply; 2]>::try_from(parts) else { return Err(QueryError::Unexpected) };
        match (last, &mut self.rest) {
            (Reply::Null, rest) => *rest = None,
            (Reply::Bulk(last), Some(Selection::Range(_))) if hints.is_unsorted => self.after = Some(last),
            (Reply::Bulk(last), Some(Selection::Range(query))) if query.range.contains(&last) => {
                query.range = query.range.after(last.into(), query.order);
            }
            (Reply::Bulk(last), Some(Selection::Named(keys)))
                if let Some(at) = keys.iter().position(|key| *key == last) =>
            {
                keys.drain(..=at);
            }
            _ => return Err(QueryError::Unexpected),
        }
        // A scan that has grown to full pages will probably go on.
        if self.count == MAX_COUNT
            && let Some(request) = self.request(contents, hints)
        {
            snapshot.announce(self.shard, &Vec::from_iter(request.iter().map(Vec::as_slice)))?;
        }
        self.count = (self.count * 4).min(MAX_COUNT);
        let rows: Vec<_> = rows.into_iter().map(KeyRow::decode).collect::<Option<_>>().ok_or(QueryError::Unexpected)?;
        snapshot.progress().add(rows.len(), rows.iter().flat_map(|row| &row.contents));
        Ok(Some(rows))
    }

    /// Returns the request for the next page, if there is one.
    fn request(&self, contents: &[ValueType], hints: &Hints) -> Option<Vec<Vec<u8>>> {
        let mut arguments: Vec<Vec<u8>> = vec![b"STATEMENT".into(), b"SCAN".into()];
        let mut add = |words: &[&[u8]]| arguments.extend(words.iter().map(|word| word.to_vec()));
        contents.iter().for_each(|it| add(&[b"CONTENTS", it.name().as_bytes()]));
        hints.fields.iter().for_each(|field| add(&[b"FIELD", field]));
        for Condition { field, operator, is_number, operand } in &hints.conditions {
            add(&[b"IF", field, operator.symbol().as_bytes(), if *is_number { b"NUMBER" } else { b"TEXT" }, operand]);
        }
        let query = match self.rest.as_ref()? {
            Selection::Named(keys) if keys.is_empty() => return None,
            Selection::Named(keys) => return Some([arguments, vec![b"KEYS".into()], keys.clone()].concat()),
            Selection::Range(query) => query,
        };
        add(&[b"COUNT", self.count.to_string().as_bytes()]);
        if let Some(Pattern::Like(pattern)) = &query.pattern {
            add(&[b"LIKE", pattern]);
        }
        for (name, bound) in [(b"MIN", &query.range.start), (b"MAX", &query.range.end)] {
            let marked = |mark: &[u8], key: &Bytes| [mark, key].concat();
            match bound {
                Bound::Included(key) => add(&[name, &marked(b"[", key)]),
                Bound::Excluded(key) => add(&[name, &marked(b"(", key)]),
                Bound::Unbounded => {}
            }
        }
        match (hints.is_unsorted, &self.after) {
            (true, Some(key)) => add(&[b"UNSORTED", b"AFTER", key]),
            (true, None) => add(&[b"UNSORTED"]),
            (false, _) if query.order == Order::Descending => add(&[b"DESC"]),
            (false, _) => {}
        }
        Some(arguments)
    }
}
