//! A stream's entries and counters: adding, trimming and reading entries, and deriving the lag of a group. The parent
//! module shows the layout of the tree. An *approximate* trim (`~`) imitates Redis, which removes only whole blocks of
//! entries. A *step* is such a block: 100 entries, or fewer that have 4,096 bytes.

use super::id::Path;
use super::{Interval, Keep, NewId, StreamId, Trim, fail};
use crate::command::encoding::varint;
use crate::command::evaluation::tree::{OpenTree, Tree};
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::portion::Portion;
use crate::command::notification::EventClass;
use crate::command::range::Order;
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::key::ValueType;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// About the bytes that Redis needs for an entry besides its fields.
const ENTRY_OVERHEAD: u64 = 10;
/// One in this many additions of small entries measures what an approximate trim would leave.
const MEASURING_INTERVAL: u64 = 16;

/// The metadata of a stream's tree.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Counters {
    pub(super) len: u64,
    pub(super) last_id: StreamId,
    /// As in Redis, trimming does not raise it.
    pub(super) max_deleted_id: StreamId,
    pub(super) entries_added: u64,
    /// The latest number given to a group or a consumer.
    last_number: u64,
}

/// One command's working copy of a stream.
pub(super) struct Stream<'a> {
    pub(super) tree: OpenTree<'a>,
    counters: Counters,
    /// The counters as the tree's metadata has them.
    saved: Counters,
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, Vec::with_capacity(64)).expect("it is plain data")
}

impl<'a> Stream<'a> {
    pub(super) fn open(cx: &mut Evaluation<'a>, key: &[u8]) -> Evaluated<Stream<'a>> {
        let tree = Tree::open(cx, key, ValueType::Stream)?;
        let counters =
            if tree.exists() { postcard::from_bytes(tree.metadata()).ok() } else { Some(Counters::default()) };
        let counters = counters.filter(|it| it.len <= tree.len()).ok_or_else(|| tree.malformed())?;
        Ok(Stream { tree, counters, saved: counters })
    }

    /// Wraps a new tree.
    pub(super) fn empty(mut tree: OpenTree<'a>) -> Stream<'a> {
        tree.set_metadata(&encode(&Counters::default()));
        Stream { tree, counters: Counters::default(), saved: Counters::default() }
    }

    /// Sets the counters that do not follow from the entries.
    pub(super) fn restore_counters(&mut self, last_id: StreamId, max_deleted_id: StreamId, entries_added: u64) {
        self.counters = Counters { last_id, max_deleted_id, entries_added, ..self.counters };
    }

    pub(super) fn save(mut self, cx: &mut Evaluation<'_>) -> Evaluated<()> {
        if self.counters != self.saved {
            let mut buffer = [0; size_of::<Counters>() / 8 * varint::MAX_LEN];
            self.tree.set_metadata(postcard::to_slice(&self.counters, &mut buffer).expect("it has only numbers"));
        }
        self.tree.save_counting(cx, self.counters.len)
    }

    /// Emits a keyspace notification about this stream.
    pub(super) fn notify(&self, cx: &mut Evaluation<'_>, event: &'static str) {
        cx.notify(EventClass::Stream, event, self.tree.name());
    }

    pub(super) fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns a number that no group or consumer of this stream has had.
    pub(super) fn new_number(&mut self) -> u64 {
        self.counters.last_number += 1;
        self.counters.last_number
    }

    /// Returns the *ranks*, or positions in the tree, of the stream's entries. They follow all that belongs to groups.
    fn ranks(&self) -> Range<u64> {
        self.tree.len() - self.counters.len..self.tree.len()
    }

    /// Returns the id of the entry that is first in this order, or zero.
    pub(super) fn first_id(&mut self, cx: &mut Evaluation<'_>, order: Order) -> Evaluated<StreamId> {
        let rank = order.arrange(self.ranks()).next();
        rank.map_or(Ok(StreamId::ZERO), |rank| Path::entries().id_at(cx, &mut self.tree, rank))
    }

    /// Returns the bytes of an entry, if it exists.
    pub(super) fn entry_len(&mut self, cx: &mut Evaluation<'_>, id: StreamId) -> Evaluated<Option<usize>> {
        Ok(self.tree.get(cx, &Path::entries().id(id))?.map(<[u8]>::len))
    }

    pub(super) fn has_entries_after(&mut self, cx: &mut Evaluation<'_>, id: StreamId) -> Evaluated<bool> {
        Ok(id < self.counters.last_id && id < self.first_id(cx, Order::Descending)?)
    }

    pub(super) fn add(&mut self, cx: &mut Evaluation<'_>, id: NewId, fields: &[(Bytes, Bytes)]) -> Evaluated<StreamId> {
        let Some(lowest) = self.counters.last_id.checked_add(1) else {
            return fail("The stream has exhausted the last possible ID, unable to add more items");
        };
        let id = match id {
            NewId::Automatic => lowest.max(StreamId { ms: cx.context.now_ms, sequence: 0 }),
            NewId::InMs(ms) if ms >= lowest.ms => lowest.max(StreamId { ms, sequence: 0 }),
            NewId::Exact(id) if id >= lowest => id,
            _ => return fail("The ID specified in XADD is equal or smaller than the target stream top item"),
        };
        let strings = fields.iter().flat_map(|(field, value)| [field, value]);
        let mut value = Vec::with_capacity(strings.clone().map(|it| it.len() + 4).sum());
        varint::put(&mut value, fields.len() as u64);
        strings.for_each(|string| varint::put_bytes(&mut value, string));
        self.tree.push(cx, &Path::entries().id(id), &value)?;
        self.counters.len += 1;
        self.counters.entries_added = super::add(self.counters.entries_added, 1);
        self.counters.last_id = id;
        Ok(id)
    }

    /// Removes the oldest entries, and returns their number. With a `limit`, the trim is approximate, and removes at
    /// most that many. `added` has the fields of the entry that the command has added.
    pub(super) fn trim(
        &mut self,
        cx: &mut Evaluation<'_>,
        Trim { keep, limit }: Trim,
        added: Option<&[(Bytes, Bytes)]>,
    ) -> Evaluated<u64> {
        let (start, len) = (self.ranks().start, self.counters.len);
        let excess = match keep {
            Keep::Newest(kept) => len.saturating_sub(kept),
            Keep::From(id) => self.tree.rank(cx, &Path::entries().id(id))?.saturating_sub(start),
        };
        // An approximate trim rounds down to whole steps, unless the remainder has enough bytes to count as one.
        let count = match limit.map(|limit| limit.min(excess)) {
            Some(most) if most < len => {
                let rounded = most - most % Trim::STEP;
                let rest = start + rounded..start + most;
                if self.fills_step(cx, rest, added)? { most } else { rounded }
            }
            _ => excess,
        };
        let count = if limit.is_some() { self.portion_to_trim(cx, count)? } else { count };
        self.tree.remove_ranks(cx, start..start + count)?;
        self.counters.len -= count;
        if count > 0 {
            self.notify(cx, "xtrim");
        }
        Ok(count)
    }

    /// Returns how many of the `count` oldest entries an approximate trim removes. It stops early if they are long, so
    /// that it cannot fail at the limit on work.
    fn portion_to_trim(&mut self, cx: &mut Evaluation<'_>, count: u64) -> Evaluated<u64> {
        let (start, mut portion, mut taken) = (self.ranks().start, Portion::of_trim(cx), 0);
        // Clearing a whole tree reads none of it.
        if count <= 1 || count == self.tree.len() || portion.holds(count, self.tree.data_len()) {
            return Ok(count);
        }
        self.tree.walk(cx, start..start + count, Order::Ascending, |_, _, value| {
            taken += 1;
            Ok(portion.take(value.len()))
        })?;
        Ok(taken)
    }

    /// Returns whether these entries are found to have [`Trim::STEP_BYTES`]. Measuring them reads the other end of the
    /// tree, so an addition does it only at intervals, or if as many entries like its own would have that size.
    fn fills_step(
        &mut self,
        cx: &mut Evaluation<'_>,
        ranks: Range<u64>,
        added: Option<&[(Bytes, Bytes)]>,
    ) -> Evaluated<bool> {
        let count = ranks.end - ranks.start;
        let is_due = added.is_none_or(|fields| {
            let len = 1 + fields.iter().map(|(field, value)| field.len() + value.len() + 2).sum::<usize>();
            count % MEASURING_INTERVAL == 1 || count * (len as u64 + ENTRY_OVERHEAD) >= Trim::STEP_BYTES
        });
        let mut bytes = 0;
        if is_due && count > 0 {
            self.tree.walk(cx, ranks, Order::Ascending, |_, _, value| {
                bytes += value.len() as u64 + ENTRY_OVERHEAD;
                Ok(if bytes < Trim::STEP_BYTES { Walk::On } else { Walk::Stop })
            })?;
        }
        Ok(bytes >= Trim::STEP_BYTES)
    }

    /// Returns the id and the bytes of up to `count` entries.
    pub(super) fn sizes(
        &mut self,
        cx: &mut Evaluation<'_>,
        ids: Interval,
        count: u64,
    ) -> Evaluated<Vec<(StreamId, usize)>> {
        let (path, mut sizes) = (Path::entries(), Vec::new());
        let Range { start, end } = path.ranks_of(cx, &mut self.tree, ids)?;
        self.walk(cx, start..start + count.min(end - start), Order::Ascending, |_, key, value| {
            Ok(path.id_in(key).map(|id| sizes.push((id, value.len()))).map(|()| Walk::On))
        })?;
        Ok(sizes)
    }

    /// Removes entries as a trim does. The ids must ascend, and be close to each other.
    pub(super) fn trim_listed(&mut self, cx: &mut Evaluation<'_>, ids: &[StreamId]) -> Evaluated<()> {
        let Some((&first, &last)) = ids.first().zip(ids.last()) else { return Ok(()) };
        let (path, mut ids) = (Path::entries(), ids.iter().copied().map(Some).peekable());
        let ranks = path.ranks_of(cx, &mut self.tree, Interval { first, last })?;
        let is_listed = |_: &mut Evaluation<'_>, key: &[u8], _: &[u8]| Ok(ids.next_if_eq(&path.id_in(key)).is_some());
        self.counters.len -= self.tree.remove_if(cx, ranks, is_listed)?;
        Ok(())
    }

    /// Returns whether the entry existed.
    pub(super) fn delete(&mut self, cx: &mut Evaluation<'_>, id: StreamId) -> Evaluated<bool> {
        let existed = self.tree.remove(cx, &Path::entries().id(id))?;
        if existed {
            self.counters.len -= 1;
            self.counters.max_deleted_id = self.counters.max_deleted_id.max(id);
        }
        Ok(existed)
    }

    pub(super) fn set_id(
        &mut self,
        cx: &mut Evaluation<'_>,
        last_id: StreamId,
        entries_added: Option<u64>,
        max_deleted_id: StreamId,
    ) -> Evaluated<()> {
        let (old, entries_added) = (self.counters, entries_added.unwrap_or(self.counters.entries_added));
        if last_id < self.first_id(cx, Order::Descending)? {
            return fail("The ID specified in XSETID is smaller than the target stream top item");
        } else if entries_added < old.len {
            return fail("The entries_added specified in XSETID is smaller than the target stream length");
        }
        let max_deleted_id = if max_deleted_id == StreamId::ZERO { old.max_deleted_id } else { max_deleted_id };
        self.counters = Counters { last_id, entries_added, max_deleted_id, ..old };
        self.notify(cx, "xsetid");
        Ok(())
    }

    /// Returns up to `count` entries, and calls `visit` with the id and the bytes of each. That may end the range.
    pub(super) fn range(
        &mut self,
        cx: &mut Evaluation<'_>,
        ids: Interval,
        order: Order,
        count: u64,
        visit: impl FnMut(StreamId, usize) -> Walk,
    ) -> Evaluated<Sequence> {
        let mut reply = Sequence::new(Form::Array);
        self.push_range(cx, (&mut reply, &[]), ids, order, count, visit).map(|()| reply)
    }

    /// Appends such a [range](Stream::range) to a reply. The items of `extra` follow the fields of each entry.
    pub(super) fn push_range(
        &mut self,
        cx: &mut Evaluation<'_>,
        (reply, extra): (&mut Sequence, &[Item<'_>]),
        ids: Interval,
        order: Order,
        count: u64,
        mut visit: impl FnMut(StreamId, usize) -> Walk,
    ) -> Evaluated<()> {
        let path = Path::entries();
        let Range { start, end } = path.ranks_of(cx, &mut self.tree, ids)?;
        let count = count.min(end - start);
        let ranks = if order == Order::Ascending { start..start + count } else { end - count..end };
        self.walk(cx, ranks, order, |cx, key, value| {
            let Some(id) = path.id_in(key) else { return Ok(None) };
            reply.push(cx, Item::Array(2 + extra.len()))?;
            let is_valid = push_entry(cx, reply, id, Some(value))?;
            extra.iter().try_for_each(|item| reply.push(cx, *item))?;
            Ok(is_valid.then(|| visit(id, value.len())))
        })
    }

    /// Like [`Tree::walk`], but `visit` returns `None` for what it cannot decode.
    pub(super) fn walk(
        &mut self,
        cx: &mut Evaluation<'_>,
        ranks: Range<u64>,
        order: Order,
        mut visit: impl FnMut(&mut Evaluation<'_>, &[u8], &[u8]) -> Evaluated<Option<Walk>>,
    ) -> Evaluated<()> {
        let mut step = Some(Walk::On);
        self.tree.walk(cx, ranks, order, |cx, key, value| {
            step = visit(cx, key, value)?;
            Ok(step.unwrap_or(Walk::Stop))
        })?;
        step.map(drop).ok_or_else(|| self.tree.malformed().into())
    }

    /// Appends two elements to a reply: an id, and that entry's fields or a null array. Returns its bytes, if any.
    pub(super) fn push_entry(
        &mut self,
        cx: &mut Evaluation<'_>,
        reply: &mut Sequence,
        id: StreamId,
    ) -> Evaluated<Option<usize>> {
        let value = self.tree.get(cx, &Path::entries().id(id))?;
        if push_entry(cx, reply, id, value)? { Ok(value.map(<[u8]>::len)) } else { Err(self.tree.malformed().into()) }
    }

    /// Returns what is known about the positions of ids among all entries ever added.
    pub(super) fn positions(&mut self, cx: &mut Evaluation<'_>) -> Evaluated<Positions> {
        Ok(Positions { counters: self.counters, first_id: self.first_id(cx, Order::Ascending)? })
    }
}

/// The visitor of a [range](Stream::range) that is returned whole.
pub(super) fn whole(_: StreamId, _: usize) -> Walk {
    Walk::On
}

/// Returns the alternating fields and values in the value of an entry, unless that is malformed.
pub(super) fn decode_fields(mut value: &[u8]) -> Option<Vec<&[u8]>> {
    (0..varint::take(&mut value)?.checked_mul(2)?).map(|_| varint::take_bytes(&mut value)).collect()
}

/// Returns whether the value is well formed.
fn push_entry(cx: &mut Evaluation<'_>, reply: &mut Sequence, id: StreamId, value: Option<&[u8]>) -> Evaluated<bool> {
    id.push_to(cx, reply)?;
    let Some(mut value) = value else { return reply.push(cx, Item::NullArray).map(|()| true) };
    let Some(fields) = varint::take(&mut value).filter(|it| *it <= value.len() as u64) else { return Ok(false) };
    reply.push(cx, Item::Array(2 * fields as usize))?;
    for _ in 0..2 * fields {
        let Some(string) = varint::take_bytes(&mut value) else { return Ok(false) };
        reply.push(cx, Item::Bytes(string))?;
    }
    Ok(true)
}

/// Derives a group's count of entries read, and so its lag, in exactly those cases in which Redis can.
pub(super) struct Positions {
    counters: Counters,
    first_id: StreamId,
}

impl Positions {
    /// Returns the number of entries after a group's last id. It is negative if a client has set too high a count.
    pub(super) fn lag(&self, id: StreamId, counted: Option<u64>) -> Option<i64> {
        let Counters { len, max_deleted_id, entries_added, .. } = self.counters;
        if len == 0 || id.max(max_deleted_id) < self.first_id {
            return Some(len as i64);
        }
        self.of(id, counted).map(|read| entries_added.wrapping_sub(read) as i64)
    }

    /// Returns a group's count of entries read, after it has moved from `previous` to the next entry, `id`.
    pub(super) fn after_read(&self, previous: StreamId, id: StreamId, counted: Option<u64>) -> Option<u64> {
        let may_have_skipped = previous < self.first_id || previous <= self.counters.max_deleted_id;
        if may_have_skipped {
            return self.of(id, None);
        }
        self.of(id, counted.map(|read| super::add(read, 1)))
    }

    /// Returns the number of entries ever added up to `id`, or `None` if that is unknown. `counted` is the group's own
    /// count, which holds unless entries from `id` on were deleted. Otherwise the number is known only for the last id,
    /// and up to the first entry if none after that was deleted.
    fn of(&self, id: StreamId, counted: Option<u64>) -> Option<u64> {
        let Counters { len, last_id, max_deleted_id, entries_added, .. } = self.counters;
        let has_gaps = len > 0 && max_deleted_id >= self.first_id;
        if entries_added == 0 {
            Some(0)
        } else if counted.is_some() && !(has_gaps && id <= max_deleted_id) {
            counted
        } else if id == last_id || len == 0 && id < last_id {
            Some(entries_added)
        } else {
            (!has_gaps && id <= self.first_id).then(|| entries_added - len + u64::from(id == self.first_id))
        }
    }
}
