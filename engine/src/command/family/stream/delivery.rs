//! Delivers entries to clients: reads of several streams, with or without a group, and claims.

use super::entries::Stream;
use super::groups::{Activity, ConsumerGroup, Deliveries};
use super::id::Path;
use super::{Claim, Deferred, DeliveryTime, Interval, Progress, Reader, StreamId, checked, no_key_or_group};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::collection::reply_with;
use crate::command::{Form, Item, Order, Reply, Sequence, Walk};
use bytes::Bytes;
use std::collections::btree_map::{BTreeMap, Entry};

/// A scan examines this many pending entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: u64 = 10;

pub(super) fn read(
    cx: &mut Evaluation<'_>,
    keys: &[Bytes],
    after: &[Deferred<Option<StreamId>>],
    count: u64,
    reader: Option<&Reader>,
) -> Evaluated {
    // A key may be named twice, and the second read must see what the first has changed.
    let (mut streams, mut found) = (BTreeMap::new(), Vec::new());
    for (key, after) in keys.iter().zip(after) {
        let stream = match streams.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Stream::open(cx, key)?),
        };
        let entries = if let Some(reader) = reader {
            let mut group = open_for_read(cx, stream, key, &reader.group)?;
            match *checked(after)? {
                Some(id) => Some(reader.read_pending(cx, &mut group, id, count)?),
                None => reader.read_new(cx, &mut group, count)?,
            }
        } else if let Some(id) = *checked(after)?
            && stream.has_entries_after(cx, id)?
        {
            Some(stream.range(cx, Interval::after(id), Order::Ascending, count, drop)?)
        } else {
            None
        };
        if let Some(entries) = entries {
            found.push((reply_with(cx, key)?, entries.into()));
        }
    }
    streams.into_values().try_for_each(|stream| stream.save(cx))?;
    Ok(if found.is_empty() { Reply::NullArray } else { Reply::PairMap(found) })
}

fn open_for_read<'a>(
    cx: &mut Evaluation<'_>,
    stream: &'a mut Stream,
    key: &[u8],
    group: &[u8],
) -> Evaluated<ConsumerGroup<'a>> {
    let missing = || no_key_or_group(key, group, " in XREADGROUP with GROUP option").into();
    ConsumerGroup::open(cx, stream, group)?.ok_or_else(missing)
}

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

pub(super) fn probe(cx: &mut Evaluation<'_>, keys: &[Bytes], group: &[u8]) -> Evaluated {
    let mut counts = Vec::new();
    for key in keys {
        let mut stream = Stream::open(cx, key)?;
        let last_id = open_for_read(cx, &mut stream, key, group)?.last_id();
        let new = Path::entries().ranks_of(cx, &mut stream.tree, Interval::after(last_id))?;
        counts.push(Reply::count(new.end - new.start));
    }
    Ok(Reply::Array(counts))
}

impl Reader {
    fn read_new(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_>,
        count: u64,
    ) -> Evaluated<Option<Sequence>> {
        let (mut last_id, mut entries_read) = (group.last_id(), group.entries_read());
        if !group.stream.has_entries_after(cx, last_id)? {
            group.register_consumer(cx, &self.consumer)?;
            return Ok(None);
        }
        let (positions, mut pending) = (group.stream.positions(cx)?, Vec::new());
        let entries = group.stream.range(cx, Interval::after(last_id), Order::Ascending, count, |id| {
            (last_id, entries_read) = (id, positions.after_read(last_id, id, entries_read));
            pending.extend(self.acknowledges.then_some(id));
        })?;
        group.set_progress(cx, Progress { last_id: Some(last_id), entries_read })?;
        let activity = if pending.is_empty() { Activity::Attempt } else { Activity::Delivery };
        let (consumer, first) = (group.see_consumer(cx, &self.consumer, activity)?, Deliveries::first(cx));
        pending.into_iter().try_for_each(|id| group.assign(cx, id, (&self.consumer, consumer), first))?;
        Ok(Some(entries))
    }

    fn read_pending(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_>,
        after: StreamId,
        count: u64,
    ) -> Evaluated<Sequence> {
        let (consumer, mut pending) = (group.see_consumer(cx, &self.consumer, Activity::Attempt)?, Vec::new());
        group.walk_pending(cx, Some(consumer), Interval::after(after), |_, id, (_, deliveries)| {
            pending.push((id, super::add(deliveries.count, 1)));
            Ok(if (pending.len() as u64) < count { Walk::On } else { Walk::Stop })
        })?;
        let mut entries = Sequence::new(Form::Array);
        for (id, count) in pending.into_iter().take(count as usize) {
            entries.push(cx, Item::Array(2))?;
            if group.stream.push_entry(cx, &mut entries, id)? {
                group.assign(cx, id, (&self.consumer, consumer), Deliveries { count, ..Deliveries::first(cx) })?;
            }
        }
        Ok(entries)
    }
}

impl Claim {
    pub(super) fn listed(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_>,
        ids: &[StreamId],
        last_id: StreamId,
    ) -> Evaluated {
        let last_id = Some(last_id.max(group.last_id()));
        group.set_progress(cx, Progress { last_id, entries_read: group.entries_read() })?;
        group.register_consumer(cx, &self.consumer)?;
        let mut claimed = Sequence::new(Form::Array);
        ids.iter().try_each(|id| self.attempt(cx, group, *id, &mut claimed).map(drop))?;
        Ok(claimed.into())
    }

    pub(super) fn scan(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_>,
        first: StreamId,
        count: u64,
    ) -> Evaluated {
        group.register_consumer(cx, &self.consumer)?;
        let (mut claimed, mut dropped) = (Sequence::new(Form::Array), Sequence::new(Form::Array));
        let (path, mut rest) = (group.pending_ids(None), Interval { first, ..Interval::ALL });
        let mut attempts = 0..count.saturating_mul(ATTEMPTS_PER_CLAIM);
        let next = loop {
            let Some(rank) = path.ranks_of(cx, &mut group.stream.tree, rest)?.next() else { break StreamId::ZERO };
            let id = path.id_at(cx, &mut group.stream.tree, rank)?;
            if attempts.next().is_none() || (claimed.elements() + dropped.elements()) as u64 == count {
                break id;
            }
            if self.attempt(cx, group, id, &mut claimed)? {
                id.push_to(cx, &mut dropped)?;
            }
            rest = Interval::after(id);
        };
        Ok(Reply::Array(vec![next.into(), claimed.into(), dropped.into()]))
    }

    /// Claims an entry if it qualifies. Returns whether it was dropped instead.
    fn attempt(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_>,
        id: StreamId,
        claimed: &mut Sequence,
    ) -> Evaluated<bool> {
        if !group.stream.contains(cx, id)? {
            return group.acknowledge(cx, id);
        }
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
        Ok(false)
    }
}
