//! Reads a collection of any size in pages, with ordinary Redis commands in RESP3. It must not change meanwhile.
//!
//! `read` serves both an export and a copy from Redis. A stream becomes a list of tagged elements: each `group` with
//! its `consumer`s, then the `entry` and `pending` elements by id, and last `end`, which has the stream's counters.

use super::rebuild::{StreamId, parse_id};
use super::{CHUNK_WEIGHT, Element, Part, Parts, Value, owned, weight};
use crate::client::{ClientError, Collection, ErrorCode, Pager, Reply, elements_of};
use PageError::{Refused, Unexpected};
use skink_commands::command::family::hash::MAX_FIELD_EXPIRY_MS;
use skink_commands::key::ValueType;
use std::collections::BTreeMap;
use thiserror::Error;

/// Up to this many fields, `HGETALL` keeps the order of insertion, which a scan does not.
const SMALL_HASH_LEN: u64 = 512;
/// The number of elements in the first page, and the most in any.
const FIRST_COUNT: usize = 128;
const MAX_COUNT: usize = 8192;
/// A scan counts as endless once it has taken this many more pages than there are elements.
pub const SPARE_PAGES: u64 = 100_000;
/// The bytes that a page should have.
const PAGE_WEIGHT: usize = 1 << 20;
/// The counters in `XINFO STREAM` that reveal state which Skink lacks, and what to do about it.
const UNSUPPORTED: [(&str, &str); 2] = [
    ("iids-tracked", "the stream remembers ids of XADD IDMP, which Skink lacks; wait until they have expired"),
    ("nacked-count", "the stream has entries released by XNACK, which Skink lacks; claim them with XAUTOCLAIM"),
];

/// Why a key cannot be read.
#[derive(Debug, Error)]
pub enum PageError {
    /// The connection failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The server answered with this error.
    #[error("{0}")]
    Refused(String),
    /// Skink cannot hold the key, for this reason.
    #[error("{0}")]
    Unsupported(String),
    /// A reply has the wrong shape, or contradicts an earlier one.
    #[error("unexpected reply: the data changed while it was read, or the server is not compatible with Redis 7")]
    Unexpected,
    /// A client has written to a server that must not change.
    #[error("a client wrote to it")]
    Written,
}

/// Sends a command. An error reply is [`Refused`].
pub type Source<'a> = dyn FnMut(&[&[u8]]) -> Result<Reply, PageError> + 'a;
/// Receives the elements in the order of a file.
type Sink<'a, E> = dyn FnMut(Element) -> Result<(), E> + 'a;

/// Passes a collection to `write` in parts. `bytes` estimates its size, and is 0 if that is unknown.
///
/// # Errors
/// Fails if `source` or `write` does, or if the collection has shrunk.
pub fn read<E: From<PageError>>(
    source: &mut Source<'_>,
    key: &[u8],
    collection: Collection,
    bytes: u64,
    write: &mut dyn FnMut(Value) -> Result<(), E>,
) -> Result<(), E> {
    let Collection { value_type, size, elements: first } = collection;
    let mut all = first.filter(|first| first.len() as u64 == size);
    if let Some(elements) = all.take_if(|all| all.iter().map(weight).sum::<usize>() <= CHUNK_WEIGHT) {
        return write(Value::Part(Part { value_type, number: 1, is_last: true, elements }));
    }
    let mut parts = Parts::new(value_type);
    let mut sink = |element: Element| parts.add(element).map_or(Ok(()), |part| write(Value::Part(part)));
    let count = (PAGE_WEIGHT / (bytes / size.max(1)).max(1) as usize).clamp(1, FIRST_COUNT);
    match all {
        Some(all) => all.into_iter().try_for_each(sink)?,
        None if value_type == ValueType::Stream => read_stream(source, key, Some(count), &mut sink)?,
        None => read_elements(source, key, value_type, size, count, &mut sink)?,
    }
    write(Value::Part(parts.finish()))
}

/// Returns the request for the expiry times of a hash's elements. `count` is their number as text.
pub fn field_expiry_request<'a>(key: &'a [u8], count: &'a str, elements: &'a [Element]) -> Vec<&'a [u8]> {
    let fields = elements.iter().filter_map(|element| element.first()).map(Vec::as_slice);
    [b"HPEXPIRETIME".as_slice(), key, b"FIELDS", count.as_bytes()].into_iter().chain(fields).collect()
}

/// Appends its expiry time to each element that has one, given the reply to that request. `shift_ms` is added to the
/// times.
///
/// # Errors
/// Fails if the reply is an error, or does not fit.
pub fn add_field_expiries(elements: &mut [Element], reply: Reply, shift_ms: i64) -> Result<(), PageError> {
    let times = match reply {
        Reply::Error(text) => return Err(Refused(text)),
        Reply::Array(times) if times.len() == elements.len() => times,
        _ => return Err(Unexpected),
    };
    for (element, time) in elements.iter_mut().zip(times) {
        let at_ms = match time {
            Reply::Integer(-1) => continue,
            // It has expired since it was read.
            Reply::Integer(-2) => 1,
            Reply::Integer(at_ms @ 0..) => at_ms.unsigned_abs().saturating_add_signed(shift_ms),
            _ => return Err(Unexpected),
        };
        element.push(at_ms.clamp(1, MAX_FIELD_EXPIRY_MS).to_string().into());
    }
    Ok(())
}

/// Reads `size` elements, of which the first page has `count`.
fn read_elements<E: From<PageError>>(
    source: &mut Source<'_>,
    key: &[u8],
    value_type: ValueType,
    size: u64,
    mut count: usize,
    sink: &mut Sink<'_, E>,
) -> Result<(), E> {
    if value_type == ValueType::Hash && size <= SMALL_HASH_LEN && count == FIRST_COUNT {
        match source(&[b"HGETALL", key]) {
            Err(Refused(_)) => {}
            reply => return elements_of(value_type, reply?).ok_or(Unexpected)?.into_iter().try_for_each(sink),
        }
    }
    let (mut pager, mut pages_left) = (Pager::new(value_type, size), size.saturating_add(SPARE_PAGES));
    let mut call = |command: &str, arguments: &[&[u8]]| source(&[&[command.as_bytes(), key], arguments].concat());
    while !pager.is_finished() {
        pages_left = pages_left.checked_sub(1).ok_or(Unexpected)?;
        let page = sized(&mut count, MAX_COUNT, |count| pager.read(count, &mut call)?.ok_or(Unexpected))?;
        page.into_iter().try_for_each(&mut *sink)?;
    }
    // The size of a hash may include fields that have expired.
    if pager.has_all() || value_type == ValueType::Hash { Ok(()) } else { Err(Unexpected.into()) }
}

/// Reads a page of `count` elements, and adapts that number to their size.
fn sized(
    count: &mut usize,
    max_count: usize,
    mut read: impl FnMut(u64) -> Result<Vec<Element>, PageError>,
) -> Result<Vec<Element>, PageError> {
    let page = match read((*count).min(max_count) as u64) {
        // The page may exceed the server's limits, but one element does not.
        Err(Refused(text)) if ErrorCode::of(&text) == ErrorCode::Generic => read(1).or(Err(Refused(text)))?,
        page => page?,
    };
    let fitting = page.len() * PAGE_WEIGHT / page.iter().map(weight).sum::<usize>().max(1);
    *count = fitting.min(2 * page.len()).max(1);
    Ok(page)
}

/// The entries of a stream, or the pending entries of one group.
struct Lane {
    /// `None` for the entries.
    group: Option<Vec<u8>>,
    /// The number of elements that have not been read.
    left: usize,
    last_read: StreamId,
    count: usize,
}

/// Passes all elements of a stream to `sink`, except its entries.
///
/// # Errors
/// Fails like [`read`].
pub fn read_groups(source: &mut Source<'_>, key: &[u8], sink: &mut Sink<'_, PageError>) -> Result<(), PageError> {
    read_stream(source, key, None, sink)
}

/// Reads a stream, whose first page has `entry_count` entries. Without that number, it skips the entries.
fn read_stream<E: From<PageError>>(
    source: &mut Source<'_>,
    key: &[u8],
    entry_count: Option<usize>,
    sink: &mut Sink<'_, E>,
) -> Result<(), E> {
    let info = source(&[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"1"])?;
    check_supported(&info)?;
    let count = entry_count.unwrap_or(FIRST_COUNT);
    let lane = |group, left: &Reply| match left {
        Reply::Integer(left @ 0..) => Ok(Lane { group, left: *left as usize, last_read: (0, 0), count }),
        _ => Err(Unexpected),
    };
    let entries = lane(None, field(&info, "length")?)?;
    let mut lanes = Vec::from_iter(entry_count.map(|_| entries));
    for group in field(&info, "groups")?.items().ok_or(Unexpected)? {
        let name = text(group, "name")?;
        group_elements(group)?.into_iter().try_for_each(&mut *sink)?;
        lanes.push(lane(Some(name), field(group, "pel-count")?)?);
    }
    // Merge the lanes by id. Each has one page in memory.
    let max_count = MAX_COUNT.div_ceil(lanes.iter().filter(|lane| lane.left > 0).count().max(1));
    let mut merged = BTreeMap::new();
    let mut drained = Vec::from_iter(0..lanes.len());
    loop {
        while let Some(index) = drained.pop() {
            let lane = &mut lanes[index];
            for element in lane.read(source, key, max_count)? {
                let id = element.get(1).and_then(|id| parse_id(id));
                lane.last_read = id.filter(|id| *id > lane.last_read).ok_or(Unexpected)?;
                merged.insert((lane.last_read, index), element);
            }
        }
        let Some(((id, index), element)) = merged.pop_first() else { break };
        // This was the last element of the lane's page, so its next page is needed.
        if id == lanes[index].last_read {
            drained.push(index);
        }
        sink(element)?;
    }
    sink(end_element(&info)?)
}

/// Returns all elements of a stream from a reply to `XINFO STREAM key FULL`. `shift_ms` is added to delivery times.
///
/// # Errors
/// Fails if the reply leaves out some entries or pending entries, or shows state that Skink lacks.
pub fn whole_stream(info: &Reply, shift_ms: i64) -> Result<Vec<Element>, PageError> {
    check_supported(info)?;
    let is_all = |items: usize, map, name| field(map, name).is_ok_and(|count| *count == Reply::Integer(items as i64));
    let mut by_id = elements_of(ValueType::Stream, field(info, "entries")?.clone()).ok_or(Unexpected)?;
    by_id.iter_mut().for_each(|entry| entry.insert(0, b"entry".into()));
    let (mut elements, mut is_whole) = (Vec::new(), is_all(by_id.len(), info, "length"));
    for group in field(info, "groups")?.items().ok_or(Unexpected)? {
        elements.extend(group_elements(group)?);
        let (name, pending) = (text(group, "name")?, field(group, "pending")?.items().ok_or(Unexpected)?);
        is_whole &= is_all(pending.len(), group, "pel-count");
        for row in pending {
            let Some([Reply::Bulk(id), Reply::Bulk(consumer), Reply::Integer(time_ms), Reply::Integer(count)]) =
                row.items()
            else {
                return Err(Unexpected);
            };
            let [time, count] = [time_ms.saturating_add(shift_ms).max(0), *count].map(|number| number.to_string());
            by_id.push(owned(&[b"pending", id, &name, consumer, time.as_bytes(), count.as_bytes()]));
        }
    }
    // The sort is stable, so an entry stays before its pending entries.
    by_id.sort_by_cached_key(|element| element.get(1).and_then(|id| parse_id(id)));
    elements.extend(by_id.into_iter().chain([end_element(info)?]));
    if is_whole { Ok(elements) } else { Err(Unexpected) }
}

/// Returns the elements for a group and its consumers.
fn group_elements(group: &Reply) -> Result<Vec<Element>, PageError> {
    check_supported(group)?;
    let name = text(group, "name")?;
    let mut elements =
        vec![owned(&[b"group", &name, &text(group, "last-delivered-id")?, &text(group, "entries-read")?])];
    for consumer in field(group, "consumers")?.items().ok_or(Unexpected)? {
        elements.push(owned(&[b"consumer", &name, &text(consumer, "name")?]));
    }
    Ok(elements)
}

fn end_element(info: &Reply) -> Result<Element, PageError> {
    let [id, added, deleted] = ["last-generated-id", "entries-added", "max-deleted-entry-id"].map(|it| text(info, it));
    Ok(vec![b"end".into(), id?, added?, deleted?])
}

impl Lane {
    fn read(&mut self, source: &mut Source<'_>, key: &[u8], max_count: usize) -> Result<Vec<Element>, PageError> {
        if self.left == 0 {
            return Ok(Vec::new());
        }
        let after = format!("({}-{}", self.last_read.0, self.last_read.1).into_bytes();
        let page = sized(&mut self.count, max_count, |count| {
            let count = count.to_string().into_bytes();
            let Some(group) = &self.group else {
                let reply = source(&[b"XRANGE", key, &after, b"+", b"COUNT", &count])?;
                let mut entries = elements_of(ValueType::Stream, reply).ok_or(Unexpected)?;
                entries.iter_mut().for_each(|entry| entry.insert(0, b"entry".into()));
                return Ok(entries);
            };
            let now_ms = source(&[b"TIME"])?.time_ms().ok_or(Unexpected)?;
            let reply = source(&[b"XPENDING", key, group, &after, b"+", &count])?;
            let pending = |row: &Reply| match row.items()? {
                [Reply::Bulk(id), Reply::Bulk(consumer), Reply::Integer(idle_ms), Reply::Integer(count)] => {
                    let time = now_ms.saturating_sub_signed(*idle_ms).to_string();
                    Some(owned(&[b"pending", id, group, consumer, time.as_bytes(), count.to_string().as_bytes()]))
                }
                _ => None,
            };
            reply.items().and_then(|rows| rows.iter().map(pending).collect()).ok_or(Unexpected)
        })?;
        if page.is_empty() || page.len() > self.left {
            return Err(Unexpected);
        }
        self.left -= page.len();
        Ok(page)
    }
}

fn check_supported(map: &Reply) -> Result<(), PageError> {
    let found = UNSUPPORTED.into_iter().find(|(name, _)| matches!(field(map, name), Ok(Reply::Integer(1..))));
    found.map_or(Ok(()), |(_, reason)| Err(PageError::Unsupported(reason.into())))
}

fn field<'a>(map: &'a Reply, name: &str) -> Result<&'a Reply, PageError> {
    let Reply::Map(pairs) = map else { return Err(Unexpected) };
    let found = pairs.iter().find(|(key, _)| matches!(key, Reply::Bulk(key) if key == name.as_bytes()));
    found.map(|(_, value)| value).ok_or(Unexpected)
}

/// Returns a field as text. A number that is not known is -1.
pub fn text(map: &Reply, name: &str) -> Result<Vec<u8>, PageError> {
    match field(map, name)? {
        Reply::Bulk(bytes) => Ok(bytes.clone()),
        Reply::Integer(number) => Ok(number.to_string().into()),
        Reply::Null => Ok(b"-1".into()),
        _ => Err(Unexpected),
    }
}
