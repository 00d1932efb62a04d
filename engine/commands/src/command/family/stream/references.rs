//! Removes entries with regard to the groups that *refer* to them: `XDELEX`, `XACKDEL`, and trims with `DELREF` or
//! `ACKED`. A group refers to an entry that is pending in it, or that it has not read yet.

use super::entries::Stream;
use super::groups::ConsumerGroup;
use super::id::Path;
use super::{Interval, Keep, StreamId, Trim, fail};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::portion::Portion;
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::command::sizes::Limit;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The replies for single entries.
const UNKNOWN: i64 = -1;
const REMOVED: i64 = 1;
const STILL_NEEDED: i64 = 2;
/// The fewest and the most entries that a trim examines together.
const MIN_RUN: u64 = 16;
const MAX_RUN: u64 = 1024;

/// How a removal treats the groups that refer to an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum References {
    /// The entry goes, and stays pending (`KEEPREF`).
    Keep,
    /// The entry goes, and is no longer pending (`DELREF`).
    Delete,
    /// The entry stays (`ACKED`).
    Respect,
}

/// The entries to remove.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// A group that acknowledges them first. Those that are not pending in it are then left alone.
    pub group: Option<Bytes>,
    /// What to do about the groups.
    pub references: References,
    /// `None` stands for an invalid id, which Redis reports only if the stream and the group exist.
    pub ids: Vec<Option<StreamId>>,
}

fn group_names(cx: &mut Evaluation<'_>, stream: &mut Stream) -> Evaluated<Vec<Bytes>> {
    let (path, mut names) = (Path::groups(), Vec::new());
    for rank in path.ranks(cx, &mut stream.tree)? {
        let name = stream.tree.at(cx, rank)?.0.get(path.len()..).unwrap_or_default();
        cx.spend(Limit::Work, name.len() as u64)?;
        names.push(Bytes::copy_from_slice(name));
    }
    Ok(names)
}

fn for_each_group(
    cx: &mut Evaluation<'_>,
    stream: &mut Stream,
    names: &[Bytes],
    mut visit: impl FnMut(&mut Evaluation<'_>, &mut ConsumerGroup<'_, '_>) -> Evaluated<()>,
) -> Evaluated<()> {
    for name in names {
        ConsumerGroup::open(cx, stream, name)?.map(|mut group| visit(cx, &mut group)).transpose()?;
    }
    Ok(())
}

impl Removal {
    pub(super) fn evaluate(&self, cx: &mut Evaluation<'_>, stream: &mut Stream) -> Evaluated {
        let exists = match &self.group {
            Some(name) => ConsumerGroup::open(cx, stream, name)?.is_some(),
            None => stream.tree.exists(),
        };
        if exists && self.ids.contains(&None) {
            return fail("Invalid stream ID specified as stream command argument");
        }
        let groups = if self.references == References::Keep { Vec::new() } else { group_names(cx, stream)? };
        let (mut results, old_len) = (Sequence::new(Form::Array), stream.counters().len);
        self.ids.iter().try_each(|id| {
            let result = id.filter(|_| exists).map_or(Ok(UNKNOWN), |id| self.remove(cx, stream, &groups, id))?;
            results.push(cx, Item::Integer(result))
        })?;
        if stream.counters().len < old_len {
            stream.notify(cx, "xdel");
        }
        Ok(results.into())
    }

    fn remove(&self, cx: &mut Evaluation<'_>, stream: &mut Stream, groups: &[Bytes], id: StreamId) -> Evaluated<i64> {
        if let Some(name) = &self.group
            && let Some(mut group) = ConsumerGroup::open(cx, stream, name)?
            && !group.acknowledge(cx, id)?
        {
            return Ok(UNKNOWN);
        }
        let mut is_needed = false;
        for_each_group(cx, stream, groups, |cx, group| match self.references {
            References::Respect => group.pending(cx, id).map(|it| is_needed |= it.is_some() || group.last_id() < id),
            References::Keep | References::Delete => group.acknowledge(cx, id).map(drop),
        })?;
        if is_needed {
            return Ok(STILL_NEEDED);
        }
        Ok(if stream.delete(cx, id)? || self.group.is_some() { REMOVED } else { UNKNOWN })
    }
}

impl References {
    /// Removes the oldest entries that it may, and returns their number. An approximate trim also ends once the entries
    /// that it has examined fill a portion, so that it cannot fail at the limit on work.
    pub(super) fn trim(self, cx: &mut Evaluation<'_>, stream: &mut Stream, trim: Trim) -> Evaluated<u64> {
        let (old_len, mut last) = (stream.counters().len, StreamId::MAX);
        let excess = match trim.keep {
            Keep::Newest(kept) => old_len.saturating_sub(kept),
            Keep::From(id) => id.checked_add(-1).map(|id| last = id).map_or(0, |()| old_len),
        };
        let (mut left, mut rest) = (excess.min(trim.limit.unwrap_or(u64::MAX)), Interval::ALL);
        let groups = if self == References::Keep || left == 0 { Vec::new() } else { group_names(cx, stream)? };
        if self == References::Respect {
            for_each_group(cx, stream, &groups, |_, group| {
                last = last.min(group.last_id());
                Ok(())
            })?;
        }
        let mut portion = Portion::of_consumer(cx, b"");
        while left > 0 && !portion.is_full() {
            let run = stream.sizes(cx, Interval { last, ..rest }, left.clamp(MIN_RUN, MAX_RUN))?;
            let Some((&(first, _), &(end, _))) = run.first().zip(run.last()) else { break };
            let (span, mut pending) = (Interval { first, last: end }, BTreeSet::new());
            for_each_group(cx, stream, &groups, |cx, group| {
                group.walk_pending(cx, None, span, |_, id, _| {
                    pending.insert(id);
                    Ok(Walk::On)
                })
            })?;
            let mut doomed = Vec::new();
            for (id, len) in run {
                if self != References::Respect || !pending.contains(&id) {
                    doomed.push(id);
                    left -= 1;
                }
                if left == 0 || trim.limit.is_some() && portion.take(len) == Walk::Stop {
                    break;
                }
            }
            for_each_group(cx, stream, &groups, |cx, group| {
                doomed.iter().filter(|id| pending.contains(id)).try_each(|id| group.acknowledge(cx, *id).map(drop))
            })?;
            stream.trim_listed(cx, &doomed)?;
            rest = Interval::after(end);
            last = last.min(rest.last);
        }
        let count = old_len - stream.counters().len;
        if count > 0 {
            stream.notify(cx, "xtrim");
        }
        Ok(count)
    }
}
