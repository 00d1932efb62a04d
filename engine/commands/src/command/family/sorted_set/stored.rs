//! A sorted set in its tree, which has a member index and then a score index, as the parent module shows. Ranks here
//! count members in the order of their scores, from 0.

use super::{Edge, Page, Selection, count};
use crate::command::evaluation::tree::{OpenTree, Tree};
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::family::collection::{MemberScan, ShortBytes, concat, member_key, member_of};
use crate::command::family::double::Double;
use crate::command::range::Order;
use crate::command::reply::sequence::Item;
use crate::command::sizes::Limit;
use crate::key::ValueType;
use bytes::Bytes;
use std::ops::Range;

/// The prefixes of the two indexes.
pub(super) const BY_MEMBER: &[u8] = &[0];
const BY_SCORE: &[u8] = &[1];
/// Removing one entry by its key costs about as much as passing this many.
const ENTRIES_PER_REMOVAL: u64 = 24;
const SIGN: u64 = 1 << 63;

/// Maps scores to integers of the same order.
pub(super) fn encode(score: f64) -> u64 {
    if score < 0.0 { !score.to_bits() } else { score.to_bits() | SIGN }
}

fn decode(encoded: u64) -> f64 {
    f64::from_bits(if encoded < SIGN { !encoded } else { encoded ^ SIGN })
}

/// Returns the encoded score that starts these bytes, and the rest.
fn split(bytes: &[u8]) -> (u64, &[u8]) {
    bytes.split_first_chunk().map_or((SIGN, bytes), |(score, rest)| (u64::from_be_bytes(*score), rest))
}

/// Returns the score in a value of the member index.
pub(super) fn score_of(value: &[u8]) -> f64 {
    decode(split(value).0)
}

/// Returns a key of the score index.
#[inline]
pub(super) fn score_key(encoded: u64, member: &[u8]) -> ShortBytes {
    concat([BY_SCORE, &encoded.to_be_bytes(), member])
}

fn unprefixed(key: &[u8]) -> &[u8] {
    key.get(1..).unwrap_or_default()
}

/// One command's working copy of a sorted set.
pub(in crate::command) struct SortedSet<'a>(OpenTree<'a>);

impl<'a> SortedSet<'a> {
    pub(in crate::command) fn open(cx: &mut Evaluation<'a>, key: &[u8]) -> Evaluated<SortedSet<'a>> {
        Tree::open(cx, key, ValueType::SortedSet).map(SortedSet)
    }

    /// Wraps a new tree.
    pub(in crate::command) fn of(tree: OpenTree<'a>) -> SortedSet<'a> {
        SortedSet(tree)
    }

    /// Adds a member, unless it exists. Returns whether it is new.
    pub(in crate::command) fn insert(&mut self, cx: &mut Evaluation<'_>, member: &[u8], score: f64) -> Evaluated<bool> {
        self.update(cx, member, |old| Ok(old.is_none().then_some(score)))
    }

    pub(in crate::command) fn save(self, cx: &mut Evaluation<'_>) -> Evaluated<()> {
        let len = self.len();
        self.0.save_counting(cx, len)
    }

    pub(in crate::command) fn len(&self) -> u64 {
        self.0.len() / 2
    }

    pub(in crate::command) fn score(&mut self, cx: &mut Evaluation<'_>, member: &[u8]) -> Evaluated<Option<f64>> {
        Ok(self.0.get(cx, &member_key(BY_MEMBER, member))?.map(score_of))
    }

    pub(super) fn rank(&mut self, cx: &mut Evaluation<'_>, member: &[u8]) -> Evaluated<Option<u64>> {
        self.score(cx, member)?.map(|score| self.count_below(cx, encode(score), member)).transpose()
    }

    fn count_below(&mut self, cx: &mut Evaluation<'_>, encoded: u64, member: &[u8]) -> Evaluated<u64> {
        Ok(self.0.rank(cx, &score_key(encoded, member))?.saturating_sub(self.len()))
    }

    /// Returns the encoded score and the member at a rank.
    fn at(&mut self, cx: &mut Evaluation<'_>, rank: u64) -> Evaluated<(u64, &[u8])> {
        let rank = self.len() + rank;
        self.0.at(cx, rank).map(|(key, _)| split(unprefixed(key)))
    }

    /// Returns an entry of the member index.
    pub(super) fn in_hash_order(&mut self, cx: &mut Evaluation<'_>, index: u64) -> Evaluated<(&[u8], f64)> {
        self.0.at(cx, index).map(|(key, value)| (member_of(unprefixed(key)), score_of(value)))
    }

    /// Returns the selected ranks, which may end before they start. Indexes count in `order`.
    pub(in crate::command) fn select(
        &mut self,
        cx: &mut Evaluation<'_>,
        selection: &Selection,
        order: Order,
    ) -> Evaluated<Range<u64>> {
        Ok(match selection {
            _ if self.len() == 0 => 0..0,
            Selection::Indexes(indexes) => {
                let ranks = indexes.ranks(self.len());
                Page { offset: ranks.start, count: count(&ranks) }.of(0..self.len(), order)
            }
            Selection::Scores([min, max]) => self.scores_before(cx, min)?..self.scores_before(cx, max)?,
            Selection::Members(edges) => self.members_before(cx, &edges[0])?..self.members_before(cx, &edges[1])?,
        })
    }

    fn scores_before(&mut self, cx: &mut Evaluation<'_>, edge: &Edge<Double>) -> Evaluated<u64> {
        match edge {
            Edge::Start => Ok(0),
            Edge::Before(Double(score)) => self.count_below(cx, encode(*score), &[]),
            Edge::After(Double(score)) => self.count_below(cx, encode(*score).saturating_add(1), &[]),
            Edge::End => Ok(self.len()),
        }
    }

    fn members_before(&mut self, cx: &mut Evaluation<'_>, edge: &Edge<Bytes>) -> Evaluated<u64> {
        let (mut low, mut high) = (0, self.len());
        let bound = match edge {
            Edge::Start => return Ok(low),
            Edge::Before(member) => member.to_vec(),
            Edge::After(member) => [&member[..], &[0]].concat(),
            Edge::End => return Ok(high),
        };
        let lowest = self.at(cx, 0)?.0;
        if lowest == self.at(cx, high - 1)?.0 {
            return self.count_below(cx, lowest, &bound);
        }
        // Redis also finds the edge among different scores, if the members ascend.
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if *self.at(cx, middle)?.1 < *bound { (middle + 1, high) } else { (low, middle) };
        }
        Ok(low)
    }

    /// Visits the member and score at each of these ranks, which must exist.
    pub(in crate::command) fn walk(
        &mut self,
        cx: &mut Evaluation<'_>,
        ranks: Range<u64>,
        order: Order,
        mut visit: impl FnMut(&mut Evaluation<'_>, &[u8], f64) -> Evaluated<Walk>,
    ) -> Evaluated<()> {
        let len = self.len();
        self.0.walk(cx, len + ranks.start..len + ranks.end, order, |cx, key, _| {
            let (encoded, member) = split(unprefixed(key));
            visit(cx, member, decode(encoded))
        })
    }

    pub(super) fn scan(&mut self, cx: &mut Evaluation<'_>, scan: &MemberScan) -> Evaluated {
        let members = (BY_MEMBER, self.len());
        let sort_key = |member: &[u8], value: &[u8]| score_key(split(value).0, member);
        scan.evaluate(
            cx,
            &mut self.0,
            members,
            sort_key,
            |_| 0,
            |cx, to, member, value| {
                to.push(cx, Item::Bytes(member))?;
                let score = Double(score_of(value));
                cx.spend(Limit::Work, score.work_to_show())?;
                let text = score.text();
                to.push(cx, Item::Bytes(&text))
            },
        )
    }

    /// Sets a member's score to what `choose` returns for its present one, unless that is `None`. Returns whether that
    /// is a change.
    #[inline]
    pub(super) fn update(
        &mut self,
        cx: &mut Evaluation<'_>,
        member: &[u8],
        choose: impl FnOnce(Option<f64>) -> Evaluated<Option<f64>>,
    ) -> Evaluated<bool> {
        let key = member_key(BY_MEMBER, member);
        let cursor = self.0.seek(cx, &key)?;
        let old = cursor.value().map(score_of);
        let Some(new) = choose(old)?.filter(|new| old != Some(*new)) else { return Ok(false) };
        cursor.set(cx, &encode(new).to_be_bytes())?;
        if let Some(old) = old {
            self.0.remove(cx, &score_key(encode(old), member))?;
        }
        self.0.put(cx, &score_key(encode(new), member), &[])
    }

    pub(super) fn remove(&mut self, cx: &mut Evaluation<'_>, member: &[u8]) -> Evaluated<()> {
        let key = member_key(BY_MEMBER, member);
        let cursor = self.0.seek(cx, &key)?;
        let Some(score) = cursor.value().map(score_of) else { return Ok(()) };
        cursor.remove(cx)?;
        self.0.remove(cx, &score_key(encode(score), member)).map(drop)
    }

    /// Removes the members at these ranks, which must exist.
    pub(super) fn remove_ranks(&mut self, cx: &mut Evaluation<'_>, ranks: Range<u64>) -> Evaluated<()> {
        let (len, removed) = (self.len(), count(&ranks));
        let entries = len + ranks.start..len + ranks.end;
        if removed == len {
            return self.0.remove_ranks(cx, 0..u64::MAX);
        }
        // The members are scattered over the member index. A few are removed from it by key, and many in one pass. A
        // pass also reads the members that stay, which is costly if they are long.
        if removed <= 1 + len.max(self.0.data_len() / 256) / ENTRIES_PER_REMOVAL {
            let mut keys = Vec::new();
            self.0.remove_if(cx, entries, |cx, key, _| {
                cx.spend(Limit::Work, key.len() as u64)?;
                keys.push(member_key(BY_MEMBER, split(unprefixed(key)).1));
                Ok(true)
            })?;
            return self.0.remove_each(cx, &keys);
        }
        let (first, last) = (self.0.at(cx, entries.start)?.0.to_vec(), self.0.at(cx, entries.end - 1)?.0.to_vec());
        let range = split(unprefixed(&first))..=split(unprefixed(&last));
        self.0.remove_ranks(cx, entries)?;
        let is_removed = |key: &[u8], value: &[u8]| range.contains(&(split(value).0, member_of(unprefixed(key))));
        self.0.remove_if(cx, 0..len, |_, key, value| Ok(is_removed(key, value))).map(drop)
    }
}
