//! Hands stream entries to clients: `XREAD`, `XREADGROUP`, `XCLAIM` and `XAUTOCLAIM`. Also has the three commands that
//! a server runs for a blocked `XREADGROUP`: `probe`, `missing_consumers` and `see_consumer`.
//!
//! A *delivery* here is an entry that a consumer of a group receives; it is unrelated to the deliveries of job queues.
//! The entry is then *pending* for that consumer, until it is acknowledged or another consumer *claims* it.
//!
//! A `Portion` bounds the bytes that one command delivers. The command stops early once that is full.

use super::claiming;
use super::entries::Stream;
use super::groups::{Activity, ConsumerGroup, Deliveries};
use super::id::Path;
use super::{
    Claim, Deferred, DeliveryTime, Interval, Progress, ReadPosition, Reader, StreamId, checked, no_key_or_group,
};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::collection::reply_with;
use crate::command::family::portion::Portion;
use crate::command::range::Order;
use crate::command::reply::Reply;
use crate::command::reply::sequence::{Form, Item, Sequence};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};

/// `XAUTOCLAIM` examines this many pending entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: u64 = 10;

/// Evaluates `XREADGROUP` for a `reader`, or `XREAD` if that is `None`. `after` has the position for each key.
/// With `min_idle_ms`, the reader first claims the entries that have been pending for that long.
pub(super) fn read(
    cx: &mut Evaluation<'_>,
    keys: &[Bytes],
    after: &[Deferred<ReadPosition>],
    count: u64,
    reader: Option<&Reader>,
    min_idle_ms: Option<u64>,
) -> Evaluated {
    // A key may be named twice, and the second read must see what the first has changed.
    let (mut streams, mut found) = (BTreeMap::new(), Vec::new());
    let mut portion = reader.map_or_else(|| Portion::new(cx), |it| Portion::of_consumer(cx, &it.consumer));
    for (key, after) in keys.iter().zip(after) {
        let stream = match streams.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Stream::open(cx, key)?),
        };
        let entries = if let Some(reader) = reader {
            let mut group = open_for_read(cx, stream, key, &reader.group)?;
            match *checked(after)? {
                ReadPosition::After(id) => Some(reader.read_pending(cx, &mut group, id, count, &mut portion)?),
                _ if let Some(ms) = min_idle_ms => reader.read_claiming(cx, &mut group, count, ms, &mut portion)?,
                ReadPosition::New | ReadPosition::Last => {
                    let mut reply = Sequence::new(Form::Array);
                    reader.read_new(cx, &mut group, count, &mut portion, (&mut reply, &[]))?.then_some(reply)
                }
            }
        } else {
            let (ids, order, count) = match *checked(after)? {
                _ if portion.is_full() => continue,
                ReadPosition::After(id) if stream.has_entries_after(cx, id)? => {
                    (Interval::after(id), Order::Ascending, count)
                }
                ReadPosition::Last if stream.has_entries_after(cx, StreamId::ZERO)? => {
                    (Interval::ALL, Order::Descending, 1)
                }
                // Nothing follows the position. That is always so for `$`.
                _ => continue,
            };
            Some(stream.range(cx, ids, order, count, |_, len| portion.take(len))?)
        };
        if let Some(entries) = entries {
            found.push((reply_with(cx, key)?, entries.into()));
        }
    }
    streams.into_values().try_for_each(|stream| stream.save(cx))?;
    Ok(if found.is_empty() { Reply::NullArray } else { Reply::PairMap(found) })
}

fn open_for_read<'s, 't>(
    cx: &mut Evaluation<'_>,
    stream: &'s mut Stream<'t>,
    key: &[u8],
    group: &[u8],
) -> Evaluated<ConsumerGroup<'s, 't>> {
    let missing = || no_key_or_group(key, group, " in XREADGROUP with GROUP option").into();
    ConsumerGroup::open(cx, stream, group)?.ok_or_else(missing)
}

/// Counts the streams whose group lacks the consumer. If there are any, the server executes the blocked command once,
/// which creates the consumer, so that the group lists it while it waits.
pub(super) fn missing_consumers(cx: &mut Evaluation<'_>, keys: &[Bytes], group: &[u8], consumer: &[u8]) -> Evaluated {
    let mut count = 0;
    for key in keys {
        let mut stream = Stream::open(cx, key)?;
        if let Some(mut group) = ConsumerGroup::open(cx, &mut stream, group)? {
            count += u64::from(group.consumer(cx, consumer)?.is_none());
        }
    }
    Ok(Reply::count(count))
}

/// Updates the time at which the consumer was last seen, as a read that finds nothing would. A blocked command may not
/// be executed at all, and its consumer would then look idle.
pub(super) fn see_consumer(cx: &mut Evaluation<'_>, keys: &[Bytes], group: &[u8], consumer: &[u8]) -> Evaluated {
    for key in BTreeSet::from_iter(keys) {
        let mut stream = Stream::open(cx, key)?;
        if let Some(mut group) = ConsumerGroup::open(cx, &mut stream, group)? {
            group.refresh_consumer(cx, consumer)?;
        }
        stream.save(cx)?;
    }
    Ok(Reply::Written(cx.context.revision))
}

/// Counts each stream's entries that are new to the group. This read tells the server when to execute the command.
pub(super) fn probe(cx: &mut Evaluation<'_>, keys: &[Bytes], group: &[u8], min_idle_ms: Option<u64>) -> Evaluated {
    let mut counts = Vec::new();
    for key in keys {
        let mut stream = Stream::open(cx, key)?;
        let mut group = open_for_read(cx, &mut stream, key, group)?;
        let unread = Interval::after(group.last_id());
        let new = Path::entries().ranks_of(cx, &mut group.stream.tree, unread)?;
        let wait_ms = min_idle_ms.filter(|_| new.is_empty()).map(|ms| claiming::wait_ms(cx, &mut group, ms));
        counts.push(match wait_ms.transpose()?.flatten() {
            None => Reply::count(new.end - new.start),
            Some(0) => Reply::Integer(1),
            Some(ms) => Reply::Integer(-i64::try_from(ms).unwrap_or(i64::MAX)),
        });
    }
    Ok(Reply::Array(counts))
}

impl Reader {
    /// Delivers the entries after the group's last id (`>`), and appends them to a reply, each with `extra`.
    /// Returns whether there are any. Otherwise the reply omits the stream.
    fn read_new(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        count: u64,
        portion: &mut Portion,
        (reply, extra): (&mut Sequence, &[Item<'_>]),
    ) -> Evaluated<bool> {
        let (mut last_id, mut entries_read) = (group.last_id(), group.entries_read());
        if portion.is_full() || !group.stream.has_entries_after(cx, last_id)? {
            group.register_consumer(cx, &self.consumer)?;
            return Ok(false);
        }
        let (positions, mut pending) = (group.stream.positions(cx)?, Vec::new());
        group.stream.push_range(cx, (reply, extra), Interval::after(last_id), Order::Ascending, count, |id, len| {
            (last_id, entries_read) = (id, positions.after_read(last_id, id, entries_read));
            pending.extend(self.acknowledges.then_some(id));
            portion.take(len)
        })?;
        group.set_progress(cx, Progress { last_id: Some(last_id), entries_read })?;
        let activity = if pending.is_empty() { Activity::Attempt } else { Activity::Delivery };
        let (consumer, first) = (group.see_consumer(cx, &self.consumer, activity)?, Deliveries::first(cx));
        pending.into_iter().try_for_each(|id| group.assign(cx, id, (&self.consumer, consumer), first))?;
        Ok(true)
    }

    /// Claims idle entries, and then delivers new ones, which have been idle for no time and were never delivered.
    fn read_claiming(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        count: u64,
        min_idle_ms: u64,
        portion: &mut Portion,
    ) -> Evaluated<Option<Sequence>> {
        let mut reply = Sequence::new(Form::Array);
        self.claim_idle(cx, group, (count, min_idle_ms), portion, &mut reply)?;
        let left = count - reply.elements() as u64;
        if left > 0 {
            self.read_new(cx, group, left, portion, (&mut reply, &[Item::Integer(0); 2]))?;
        }
        Ok((reply.elements() > 0).then_some(reply))
    }

    /// Delivers the consumer's own pending entries again. Returns at least one entry even if the portion is full,
    /// because none would tell the client that it has read all.
    fn read_pending(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        after: StreamId,
        count: u64,
        portion: &mut Portion,
    ) -> Evaluated<Sequence> {
        let count = count.min(portion.max_elements());
        let (consumer, mut pending) = (group.see_consumer(cx, &self.consumer, Activity::Attempt)?, Vec::new());
        group.walk_pending(cx, Some(consumer), Interval::after(after), |_, id, (_, deliveries)| {
            pending.push((id, super::add(deliveries.count, 1)));
            Ok(if (pending.len() as u64) < count { Walk::On } else { Walk::Stop })
        })?;
        let mut entries = Sequence::new(Form::Array);
        for (id, count) in pending.into_iter().take(count as usize) {
            entries.push(cx, Item::Array(2))?;
            let len = group.stream.push_entry(cx, &mut entries, id)?;
            if len.is_some() {
                group.assign(cx, id, (&self.consumer, consumer), Deliveries { count, ..Deliveries::first(cx) })?;
            }
            if portion.take(len.unwrap_or(0)) == Walk::Stop {
                break;
            }
        }
        Ok(entries)
    }
}

impl Claim {
    /// Evaluates `XCLAIM`: claims these ids, and raises the group's last id to `last_id`. A pending entry that the
    /// stream no longer has is dropped by acknowledging it.
    pub(super) fn listed(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        ids: &[StreamId],
        last_id: StreamId,
    ) -> Evaluated {
        let last_id = Some(last_id.max(group.last_id()));
        group.set_progress(cx, Progress { last_id, entries_read: group.entries_read() })?;
        group.register_consumer(cx, &self.consumer)?;
        // Only the entries in the reply count. A client that asks for ids does not expect to repeat the command.
        let (mut claimed, mut portion) = (Sequence::new(Form::Array), Portion::new(cx));
        ids.iter().try_each(|id| {
            if portion.is_full() {
                return Ok(());
            }
            let Some(len) = group.stream.entry_len(cx, *id)? else { return group.acknowledge(cx, *id).map(drop) };
            if self.attempt(cx, group, *id, &mut claimed)? && !self.only_ids {
                portion.take(len);
            }
            Ok(())
        })?;
        Ok(claimed.into())
    }

    /// Evaluates `XAUTOCLAIM`: examines the pending entries from `first` on, and claims or drops up to `count`. Replies
    /// with the id to continue at (`0-0` at the end), the claimed entries, and the dropped ids.
    pub(super) fn scan(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        first: StreamId,
        count: u64,
    ) -> Evaluated {
        group.register_consumer(cx, &self.consumer)?;
        let (mut claimed, mut dropped) = (Sequence::new(Form::Array), Sequence::new(Form::Array));
        let (path, mut rest) = (group.pending_ids(None), Interval { first, ..Interval::ALL });
        let mut attempts = 0..count.saturating_mul(ATTEMPTS_PER_CLAIM);
        let mut portion = Portion::of_consumer(cx, &self.consumer);
        let next = loop {
            let Some(rank) = path.ranks_of(cx, &mut group.stream.tree, rest)?.next() else { break StreamId::ZERO };
            let id = path.id_at(cx, &mut group.stream.tree, rank)?;
            let found = (claimed.elements() + dropped.elements()) as u64;
            if attempts.next().is_none() || found == count || portion.is_full() {
                break id;
            }
            let len = group.stream.entry_len(cx, id)?;
            if len.is_some() {
                self.attempt(cx, group, id, &mut claimed)?;
            } else if group.acknowledge(cx, id)? {
                id.push_to(cx, &mut dropped)?;
            }
            // Even an entry that is not claimed has been loaded.
            portion.take(len.unwrap_or(0));
            rest = Interval::after(id);
        };
        Ok(Reply::Array(vec![next.into(), claimed.into(), dropped.into()]))
    }

    /// Claims an entry that has been idle long enough, or if forced, one that is not pending. Returns whether it did.
    fn attempt(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        id: StreamId,
        claimed: &mut Sequence,
    ) -> Evaluated<bool> {
        let old = match group.pending(cx, id)? {
            Some((_, old)) if old.idle_ms(cx) >= self.min_idle_ms => old,
            None if self.is_forced => Deliveries::first(cx),
            _ => return Ok(false),
        };
        let now_ms = cx.context.now_ms;
        let at_ms = self.time.and_then(|time| match time {
            DeliveryTime::AgoMs(ms) => now_ms.checked_sub_signed(ms),
            DeliveryTime::AtMs(ms) => ms.try_into().ok(),
        });
        let deliveries = Deliveries {
            last_at_ms: at_ms.unwrap_or(now_ms).min(now_ms),
            count: self.deliveries.unwrap_or(super::add(old.count, (!self.only_ids).into())),
        };
        let consumer = group.see_consumer(cx, &self.consumer, Activity::Delivery)?;
        group.assign(cx, id, (&self.consumer, consumer), deliveries)?;
        if self.only_ids {
            id.push_to(cx, claimed)?;
        } else {
            claimed.push(cx, Item::Array(2))?;
            group.stream.push_entry(cx, claimed, id)?;
        }
        Ok(true)
    }
}
