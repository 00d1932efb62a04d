//! The option `CLAIM` of `XREADGROUP`, with which a consumer takes over idle entries before it reads new ones.
//!
//! Pending entries are ordered by id, not by time, so a read examines them to find those that have waited longest.

use super::groups::{Activity, ConsumerGroup, Deliveries};
use super::{Interval, Reader, StreamId};
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::portion::Portion;
use crate::command::reply::sequence::{Item, Sequence};

/// The most pending entries of a stream that a read examines, so that it cannot fail at the limit on work.
const MAX_EXAMINED: usize = 1 << 15;

/// Returns the pending entries, the one that was delivered first in front.
fn by_age(cx: &mut Evaluation<'_>, group: &mut ConsumerGroup<'_, '_>) -> Evaluated<Vec<(StreamId, Deliveries)>> {
    let mut pending = Vec::new();
    group.walk_pending(cx, None, Interval::ALL, |_, id, (_, deliveries)| {
        pending.push((id, deliveries));
        Ok(if pending.len() < MAX_EXAMINED { Walk::On } else { Walk::Stop })
    })?;
    pending.sort_by_key(|(_, deliveries)| deliveries.last_at_ms);
    Ok(pending)
}

/// Returns the milliseconds until the first entry can be claimed, if any is pending.
pub(super) fn wait_ms(
    cx: &mut Evaluation<'_>,
    group: &mut ConsumerGroup<'_, '_>,
    min_idle_ms: u64,
) -> Evaluated<Option<u64>> {
    for (id, deliveries) in by_age(cx, group)? {
        if group.stream.entry_len(cx, id)?.is_some() {
            return Ok(Some(min_idle_ms.saturating_sub(deliveries.idle_ms(cx))));
        }
    }
    Ok(None)
}

impl Reader {
    /// Claims up to `count` entries, and appends them to a reply. As in Redis, one that the stream no longer has stays
    /// pending, and is left out.
    pub(super) fn claim_idle(
        &self,
        cx: &mut Evaluation<'_>,
        group: &mut ConsumerGroup<'_, '_>,
        (count, min_idle_ms): (u64, u64),
        portion: &mut Portion,
        reply: &mut Sequence,
    ) -> Evaluated<()> {
        for (id, old) in by_age(cx, group)? {
            if reply.elements() as u64 == count || portion.is_full() || old.idle_ms(cx) < min_idle_ms {
                break;
            }
            let Some(len) = group.stream.entry_len(cx, id)? else { continue };
            reply.push(cx, Item::Array(4))?;
            group.stream.push_entry(cx, reply, id)?;
            [old.idle_ms(cx), old.count].into_iter().try_for_each(|it| reply.push(cx, Item::Integer(it as i64)))?;
            let consumer = group.see_consumer(cx, &self.consumer, Activity::Delivery)?;
            let deliveries = Deliveries { count: super::add(old.count, 1), ..Deliveries::first(cx) };
            group.assign(cx, id, (&self.consumer, consumer), deliveries)?;
            portion.take(len);
        }
        Ok(())
    }
}
