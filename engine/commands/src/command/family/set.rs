//! Commands on sets. An entry's key is the `member_key`, the member's hash and then the member, and its value is empty.
//! All sets are therefore in the same order, which makes combining them a matter of merging. A *rank* is a position in
//! that order.

use super::collection::{MemberScan, Sample, member_key, member_of, walk_as_redis};
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::tree::{OpenTree, Tree, WORK_PER_ENTRY, compare_keys};
use crate::command::evaluation::view::{Walk, parse_integer};
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::range::Order;
use crate::command::reply::Reply;
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::command::sizes::Limit;
use crate::key::ValueType;
use crate::version::Since::{self, Always};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Searching a set for one member costs about as much as passing this many.
pub(super) const ENTRIES_PER_SEARCH: u64 = 16;

/// A command on sets. A missing key is an empty set, and a key of another type is an error.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetCommand {
    /// A command on one set.
    One { key: Bytes, operation: SetOperation },
    /// Moves a member to another set. Replies with 1, or with 0 if the source lacks it.
    Move { source: Bytes, destination: Bytes, member: Bytes },
    /// Replies with the combined set. With a destination, replaces that key by it, and replies with its size.
    Combine { operator: SetOperator, sources: Vec<Bytes>, destination: Option<Bytes> },
    /// Replies with the size of the intersection, or with `limit` if that is smaller.
    CountCommon { keys: Vec<Bytes>, limit: u64 },
}

/// What [`SetCommand::One`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetOperation {
    /// Adds members, and replies with the number of new ones.
    Add(Vec<Bytes>),
    /// Removes members, and replies with the number removed.
    Remove(Vec<Bytes>),
    /// Removes random members, and replies with them.
    Pop(Sample),
    /// Replies with 1 for a member, or 0.
    Contains(Bytes),
    /// Replies with an array of such replies.
    ContainsEach(Vec<Bytes>),
    /// Replies with all members.
    Members,
    /// Replies with the number of members.
    Length,
    /// Replies with random members.
    Random(Sample),
    /// Replies with a cursor and an array of members.
    Scan(MemberScan),
}

/// How sets or sorted sets are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetOperator {
    /// The members of any source.
    Union,
    /// The members of every source.
    Intersection,
    /// The members of the first source and of no other.
    Difference,
}

impl SetCommand {
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let (keys, (since, usage, cost)) = match self {
            Self::One { key, operation } => (Keys::one(key), operation.describe()),
            Self::Move { source, destination, .. } => {
                (Keys::transfer(std::slice::from_ref(source), destination), (Always, Usage::Take, CostModel::SMALL))
            }
            Self::Combine { sources, destination: Some(destination), .. } => {
                (Keys::transfer(sources, destination), (Always, Usage::Read, CostModel::copies(u64::MAX)))
            }
            Self::Combine { sources, .. } => {
                (Keys::Listed(sources), (Always, Usage::Read, CostModel::returns(u64::MAX)))
            }
            Self::CountCommon { keys, .. } => {
                (Keys::Listed(keys), (Always, Usage::Read, CostModel::examines(u64::MAX)))
            }
        };
        let (reach, kind) = (Reach::Elements, KindRule::of_elements(usage));
        Description { since, keys, usage, sets_expiry: false, cost, reach, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Self::One { key, operation } => {
                let mut set = open(cx, key)?;
                let reply = operation.evaluate(cx, &mut set)?;
                set.save(cx)?;
                if let Some(event) = operation.event() {
                    cx.notify_change(EventClass::Set, event, key);
                }
                Ok(reply)
            }
            Self::Move { source, destination, member } => {
                move_member(cx, source, destination, member).map(|is_moved| Reply::Integer(is_moved.into()))
            }
            Self::Combine { operator, sources, destination: None } => {
                let mut sets = open_all(cx, sources, *operator)?;
                Members::combine(cx, *operator, &mut sets, 0..u64::MAX)?.into_reply(cx)
            }
            Self::Combine { operator, sources, destination: Some(destination) } => {
                let mut sets = open_all(cx, sources, *operator)?;
                let members = Members::combine(cx, *operator, &mut sets, 0..u64::MAX)?;
                let mut set = Tree::replacing(cx, destination, ValueType::Set)?;
                members.keys().try_for_each(|key| set.push(cx, key, &[]))?;
                set.save(cx)?;
                let event = match operator {
                    SetOperator::Union => "sunionstore",
                    SetOperator::Intersection => "sinterstore",
                    SetOperator::Difference => "sdiffstore",
                };
                cx.notify_result(EventClass::Set, event, destination);
                Ok(Reply::count(members.len()))
            }
            Self::CountCommon { keys, limit } => {
                let mut sets = open_all(cx, keys, SetOperator::Intersection)?;
                // Take the smallest set in growing parts, so that a low limit ends the work early.
                let (mut count, mut ranks) = (0, 0..*limit);
                while count < *limit && ranks.start < sets.first().map_or(0, |set| set.len()) {
                    count += Members::combine(cx, SetOperator::Intersection, &mut sets, ranks.clone())?.len();
                    ranks = ranks.end..ranks.end.saturating_mul(2);
                }
                Ok(Reply::count(count.min(*limit)))
            }
        }
    }
}

impl SetOperation {
    /// Returns the keyspace notification for a change.
    fn event(&self) -> Option<&'static str> {
        match self {
            Self::Add(_) => Some("sadd"),
            Self::Remove(_) => Some("srem"),
            Self::Pop(_) => Some("spop"),
            _ => None,
        }
    }

    fn describe(&self) -> (Since, Usage, CostModel) {
        match self {
            Self::Add(members) => (Always, Usage::Write, CostModel::changes(members.len() as u64)),
            Self::Remove(members) => (Always, Usage::Delete, CostModel::changes(members.len() as u64)),
            Self::Pop(sample) => {
                (Always, Usage::Take, CostModel { returns_values: true, ..CostModel::changes(sample.max_len()) })
            }
            Self::Contains(_) | Self::Length => (Always, Usage::Inspect, CostModel::SMALL),
            Self::ContainsEach(members) => (Always, Usage::Read, CostModel::examines(members.len() as u64)),
            Self::Members => (Always, Usage::Read, CostModel::returns(u64::MAX)),
            Self::Random(sample) => (Always, Usage::Read, sample.cost()),
            Self::Scan(scan) => (Always, Usage::Read, CostModel::returns(scan.limit.into())),
        }
    }

    fn evaluate(&self, cx: &mut Evaluation<'_>, set: &mut Tree) -> Evaluated {
        let len = set.len();
        Ok(match self {
            Self::Add(members) => {
                members.iter().try_each(|member| add(cx, set, member))?;
                Reply::count(set.len() - len)
            }
            Self::Remove(members) => {
                members.iter().try_each(|member| set.remove(cx, &member_key(&[], member)).map(drop))?;
                Reply::count(len - set.len())
            }
            Self::Pop(sample) if sample.is_all_of(len) => {
                let reply = all(cx, set, Form::Set)?;
                set.remove_ranks(cx, 0..len).map(|()| reply)?
            }
            Self::Pop(sample) => {
                let mut ranks = sample.draw(cx, len)?;
                let reply = sample.reply(at_ranks(cx, set, &ranks, Form::Set)?);
                ranks.sort_unstable();
                ranks.into_iter().rev().try_for_each(|rank| set.remove_ranks(cx, rank..rank + 1)).map(|()| reply)?
            }
            Self::Contains(member) => Reply::Integer(contains(cx, set, member)?.into()),
            Self::ContainsEach(members) => {
                let mut flags = Sequence::new(Form::Array);
                members.iter().try_each(|member| {
                    let is_member = contains(cx, set, member)?;
                    flags.push(cx, Item::Integer(is_member.into()))
                })?;
                flags.into()
            }
            Self::Members => all(cx, set, Form::Set)?,
            Self::Length => Reply::count(len),
            Self::Random(sample) if sample.is_all_of(len) => all(cx, set, Form::Array)?,
            Self::Random(sample) => {
                let ranks = sample.draw(cx, len)?;
                sample.reply(at_ranks(cx, set, &ranks, Form::Array)?)
            }
            Self::Scan(scan) => {
                let sort_key = |member: &[u8], _: &[u8]| parse_integer(member);
                scan.evaluate(cx, set, (&[], len), sort_key, |_| 0, |cx, to, it, _| to.push(cx, Item::Bytes(it)))?
            }
        })
    }
}

fn open<'a>(cx: &mut Evaluation<'a>, key: &[u8]) -> Evaluated<OpenTree<'a>> {
    Tree::open(cx, key, ValueType::Set)
}

/// Opens the operands. Those of an intersection are ordered by size, because its cost follows from the first.
fn open_all<'a>(cx: &mut Evaluation<'a>, keys: &[Bytes], operator: SetOperator) -> Evaluated<Vec<OpenTree<'a>>> {
    let mut sets = keys.iter().map(|key| open(cx, key)).collect::<Evaluated<Vec<_>>>()?;
    if operator == SetOperator::Intersection {
        sets.sort_by_key(|set| set.len());
    }
    Ok(sets)
}

fn contains(cx: &mut Evaluation<'_>, set: &mut Tree, member: &[u8]) -> Evaluated<bool> {
    Ok(set.get(cx, &member_key(&[], member))?.is_some())
}

fn add(cx: &mut Evaluation<'_>, set: &mut Tree, member: &[u8]) -> Evaluated<()> {
    let key = member_key(&[], member);
    let cursor = set.seek(cx, &key)?;
    if cursor.value().is_some() { Ok(()) } else { cursor.set(cx, &[]) }
}

fn move_member(cx: &mut Evaluation<'_>, source: &Bytes, destination: &Bytes, member: &[u8]) -> Evaluated<bool> {
    let mut from = open(cx, source)?;
    if !from.exists() || source == destination {
        return contains(cx, &mut from, member);
    }
    let mut to = open(cx, destination)?;
    let is_moved = from.remove(cx, &member_key(&[], member))?;
    if is_moved {
        add(cx, &mut to, member)?;
    }
    from.save(cx)?;
    cx.notify_change(EventClass::Set, "srem", source);
    to.save(cx)?;
    cx.notify_change(EventClass::Set, "sadd", destination);
    Ok(is_moved)
}

/// Redis returns a small set of integers in numeric order.
pub(super) fn numeric_order(key: &[u8], _value: &[u8]) -> Option<i64> {
    parse_integer(member_of(key))
}

pub(super) fn has_only_integers(cx: &mut Evaluation<'_>, key: &Bytes) -> Evaluated<bool> {
    let mut members = Members::default();
    open(cx, key).and_then(|mut set| members.append(cx, &mut set, 0..u64::MAX))?;
    Ok(members.keys().all(|key| numeric_order(key, &[]).is_some()))
}

fn all(cx: &mut Evaluation<'_>, set: &mut Tree, form: Form) -> Evaluated {
    let mut all = Sequence::new(form);
    walk_as_redis(cx, set, numeric_order, |cx, key, _| all.push(cx, Item::Bytes(member_of(key))))?;
    Ok(all.into())
}

fn at_ranks(cx: &mut Evaluation<'_>, set: &mut Tree, ranks: &[u64], form: Form) -> Evaluated<Sequence> {
    let mut members = Sequence::new(form);
    ranks.iter().try_each(|rank| {
        let (key, _) = set.at(cx, *rank)?;
        members.push(cx, Item::Bytes(member_of(key)))
    })?;
    Ok(members)
}

/// The keys of a computed set, in ascending order.
#[derive(Default)]
struct Members {
    data: Vec<u8>,
    spans: Vec<Range<usize>>,
}

impl Members {
    /// Combines these ranks of the first set with all of the others.
    fn combine(
        cx: &mut Evaluation<'_>,
        operator: SetOperator,
        sets: &mut [OpenTree<'_>],
        ranks: Range<u64>,
    ) -> Evaluated<Self> {
        let mut members = Members::default();
        for (index, set) in sets.iter_mut().enumerate() {
            match operator {
                _ if index == 0 => members.append(cx, set, ranks.clone())?,
                SetOperator::Union => members.append(cx, set, 0..u64::MAX)?,
                SetOperator::Intersection => members.retain(cx, set, true)?,
                SetOperator::Difference => members.retain(cx, set, false)?,
            }
        }
        if operator == SetOperator::Union {
            // This sort merges the runs that it finds.
            cx.spend(Limit::Work, WORK_PER_ENTRY * members.len() * u64::from(sets.len().next_power_of_two().ilog2()))?;
            members.spans.sort_by_key(|span| &members.data[span.clone()]);
            members.spans.dedup_by_key(|span| &members.data[span.clone()]);
        }
        Ok(members)
    }

    fn len(&self) -> u64 {
        self.spans.len() as u64
    }

    fn keys(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.spans.iter().map(|span| &self.data[span.clone()])
    }

    fn append(&mut self, cx: &mut Evaluation<'_>, set: &mut Tree, ranks: Range<u64>) -> Evaluated<()> {
        set.walk(cx, ranks, Order::Ascending, |cx, key, _| {
            cx.spend(Limit::Work, key.len() as u64)?;
            self.spans.push(self.data.len()..self.data.len() + key.len());
            self.data.extend_from_slice(key);
            Ok(Walk::On)
        })
    }

    /// Keeps the members that are in `set` if `keeps_common`, and otherwise the others.
    fn retain(&mut self, cx: &mut Evaluation<'_>, set: &mut Tree, keeps_common: bool) -> Evaluated<()> {
        let Some((first, last)) = self.keys().next().zip(self.keys().next_back()) else { return Ok(()) };
        let ranks = set.rank(cx, first)?..set.rank(cx, last)? + 1;
        let mut is_common = Vec::with_capacity(self.spans.len());
        cx.spend(Limit::Work, WORK_PER_ENTRY / 2 * self.len())?;
        // Search for each member if `set` has many more in their range, and otherwise merge the two.
        if ranks.end.saturating_sub(ranks.start) > ENTRIES_PER_SEARCH * self.len() {
            self.keys().try_each(|key| set.get(cx, key).map(|found| is_common.push(found.is_some())))?;
        } else {
            let mut keys = self.keys().peekable();
            set.walk(cx, ranks, Order::Ascending, |_, other, _| {
                while let Some(order) = keys.peek().map(|key| compare_keys(key, other)).filter(|order| order.is_le()) {
                    is_common.push(order.is_eq());
                    keys.next();
                }
                Ok(Walk::On)
            })?;
        }
        let mut is_common = is_common.into_iter();
        self.spans.retain(|_| is_common.next().unwrap_or(false) == keeps_common);
        Ok(())
    }

    fn into_reply(mut self, cx: &mut Evaluation<'_>) -> Evaluated {
        if self.len() <= super::collection::SMALL_LEN {
            self.spans.sort_by_cached_key(|span| numeric_order(&self.data[span.clone()], &[]));
        }
        let mut all = Sequence::new(Form::Set);
        self.keys().try_for_each(|key| all.push(cx, Item::Bytes(member_of(key))))?;
        Ok(all.into())
    }
}
