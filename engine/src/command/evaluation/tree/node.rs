//! The nodes of a tree in memory, and the algorithms on them.
//!
//! An entry is a key and a value, each prefixed with its length. Entries stay encoded, so loading and saving a node are
//! copies. In a branch, the key is a lower bound of a child's keys, and empty for the first child. The value is a link:
//! the child's number (6 bytes), its count of entries in leaves (6 bytes), and its revision (8 bytes).
//!
//! Nodes split when they outgrow [`max_len`], and are removed when they are empty. They never merge: a sparse node is
//! only as long as its entries.
//!
//! A long entry does not burden the others:
//!
//! - A lower bound that would be long is [truncated](super::separator), so branches stay short.
//! - The link to a [long leaf](Link::is_long) holds the start of its only key, even for the first child. Searches and
//!   writes beside that entry need not load it.

use super::records::{Nodes, Saving};
use super::{WORK_PER_ENTRY, separator};
use crate::command::encoding::varint;
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Effect, Evaluated, Evaluation};
use crate::command::range::Order;
use crate::command::sizes::Limit;
use crate::key::KeyBuf;
use crate::position::Revision;
use std::num::NonZero;
use std::ops::Range;

/// The work of finding and verifying a record, apart from its bytes.
const WORK_PER_RECORD: u64 = 768;
/// The most bytes that the height and the length of the entries take.
const HEADER_LEN: usize = 6;
const LINK_LEN: usize = 20;
/// A leaf is long from this many times [`max_len`]: 16 KiB.
const LONG_LEAF_FACTOR: usize = 16;
/// The fewest bytes of a long leaf's key that its link holds. They cover a hash, a score or a stream id.
const LONG_LEAF_PREFIX_LEN: usize = 32;
const ALL: Range<usize> = 0..usize::MAX;
/// No opening of a tree has this number.
const UNPAID: u64 = u64::MAX;

type Visitor<'v, T> = dyn FnMut(&mut Evaluation<'_>, &[u8], &[u8]) -> Evaluated<T> + 'v;

/// Returns the bytes above which a node splits: 1 KiB. Only tests limit values to less than 1 MiB, and so get deep
/// trees from a few entries.
pub(super) fn max_len(cx: &Evaluation<'_>) -> usize {
    (cx.context.max_value_len >> 10).clamp(32, 1 << 10)
}

/// A branch's reference to a child.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) number: u64,
    pub(super) count: u64,
    pub(super) revision: Revision,
    /// Whether the child was saved as a leaf with one long entry, whose key starts with the key of this link. It is
    /// stored as the highest bit of the number.
    pub(super) is_long: bool,
}

impl Link {
    /// The number of a node that has no record yet.
    pub(super) const UNSAVED: u64 = 0;
    const LONG_BIT: u8 = 0x80;

    #[inline]
    fn decode(bytes: &[u8; LINK_LEN]) -> Link {
        let at = |at: usize| u64::from_be_bytes(*bytes[at..].first_chunk().expect("a link has these bytes"));
        Link {
            number: (at(0) << 1) >> 17,
            count: at(6) >> 16,
            revision: Revision::from_raw(at(12)),
            is_long: bytes[0] & Link::LONG_BIT != 0,
        }
    }

    #[inline]
    fn encode(self) -> [u8; LINK_LEN] {
        let mut bytes = [0; LINK_LEN];
        bytes[..6].copy_from_slice(&self.number.to_be_bytes()[2..]);
        bytes[0] |= if self.is_long { Link::LONG_BIT } else { 0 };
        bytes[6..12].copy_from_slice(&self.count.to_be_bytes()[2..]);
        bytes[12..].copy_from_slice(&self.revision.get().to_be_bytes());
        bytes
    }
}

/// Where an entry is written.
#[derive(Clone, Copy)]
pub(super) enum Place {
    /// In key order, replacing an equal key.
    ByKey,
    /// Before the entry with this rank.
    Before(u64),
    /// Instead of the entry with this rank.
    At(u64),
    Last,
}

impl Place {
    /// Returns whether it is before (0) or after (1) an only entry whose key starts with `prefix`, if that decides.
    #[cold]
    fn beside(self, prefix: &[u8], key: &[u8]) -> Option<usize> {
        match self {
            Place::At(_) => None,
            Place::Before(_) => Some(0),
            Place::Last if key.is_empty() => Some(1),
            Place::ByKey | Place::Last => (!key.starts_with(prefix)).then(|| usize::from(key > prefix)),
        }
    }
}

/// Whether a node is the first or the last of its level.
#[derive(Clone, Copy)]
pub(super) struct Edges {
    is_first: bool,
    is_last: bool,
}

impl Edges {
    pub(super) const BOTH: Edges = Edges { is_first: true, is_last: true };
}

/// A leaf or a branch. The default is an empty leaf.
#[derive(Default)]
pub(super) struct Node {
    height: u8,
    data: Vec<u8>,
    /// The offset in `data` at which each entry ends.
    ends: Vec<u32>,
    /// In a branch, each entry's child if it is in memory.
    children: Vec<Option<Box<Node>>>,
    /// Includes the indexes of all changed children. Saving looks at no others, because each look misses the CPU's
    /// cache.
    visited: Range<usize>,
    /// Whether it must be saved. If so, its parent must be saved too.
    pub(super) is_changed: bool,
    /// The last [opening](Nodes::opening) of the tree that has paid for loading it.
    paid_in: u64,
}

/// The entries of one node.
impl Node {
    fn leaf(entry: (&[u8], &[u8])) -> Node {
        let mut leaf = Node::default();
        leaf.insert(0, entry);
        leaf
    }

    /// Returns a node and its [count](Node::count), or `None` if it is malformed.
    pub(super) fn decode(mut value: &[u8]) -> Option<(Node, u64)> {
        let (height, entries) = (*value.split_off_first()?, varint::take_bytes(&mut value)?);
        let (mut end, mut ends, mut count) = (0, Vec::with_capacity(64), 0);
        while end < entries.len() {
            let value = varint::bytes_at(entries, varint::bytes_at(entries, end)?.end)?;
            end = value.end;
            ends.push(end as u32);
            count += match height {
                0 => 1,
                _ => NonZero::new(Link::decode(entries.get(value)?.try_into().ok()?).count)?.get(),
            };
        }
        if end > entries.len() || height >= u8::MAX / 2 || height > 0 && ends.is_empty() {
            return None;
        }
        let children = std::iter::repeat_with(|| None).take(if height == 0 { 0 } else { ends.len() }).collect();
        // The padding is room for an insert.
        let mut data = Vec::with_capacity(entries.len() + value.len());
        data.extend_from_slice(entries);
        Some((Node { height, data, ends, children, ..Node::default() }, count))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.height);
        varint::put_bytes(out, &self.data);
    }

    /// Returns an upper bound.
    pub(super) fn encoded_len(&self) -> usize {
        HEADER_LEN + self.data.len()
    }

    /// Returns the work of loading or saving it. Bytes beyond the usual cost double, which bounds a command's memory.
    pub(super) fn work(&self) -> u64 {
        WORK_PER_RECORD + (self.data.len() - self.data.len().min(4 << 10) / 2 + 4 * self.len()) as u64
    }

    /// Returns the bytes that it takes in memory, without its children.
    pub(super) fn memory(&self) -> usize {
        size_of::<Node>() + self.data.capacity() + 4 * self.ends.capacity() + 8 * self.children.capacity()
    }

    pub(super) fn is_leaf(&self) -> bool {
        self.height == 0
    }

    #[inline]
    fn is_long_leaf(&self, cx: &Evaluation<'_>) -> bool {
        self.len() == 1 && self.is_leaf() && self.data.len() >= LONG_LEAF_FACTOR * max_len(cx)
    }

    pub(super) fn levels(&self) -> u64 {
        u64::from(self.height) + 1
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the number of entries in the leaves below.
    pub(super) fn count(&self) -> u64 {
        self.count_before(self.len())
    }

    fn count_before(&self, index: usize) -> u64 {
        if self.is_leaf() { index as u64 } else { (0..index).map(|index| self.link(index).count).sum() }
    }

    #[inline]
    fn start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    #[inline]
    pub(super) fn entry(&self, index: usize) -> (&[u8], &[u8]) {
        let mut rest = &self.data[self.start(index)..];
        varint::take_bytes(&mut rest).zip(varint::take_bytes(&mut rest)).expect("decoding has checked the entries")
    }

    #[inline]
    pub(super) fn link(&self, index: usize) -> Link {
        Link::decode(self.data[..self.ends[index] as usize].last_chunk().expect("decoding has checked the links"))
    }

    #[inline]
    fn link_mut(&mut self, index: usize) -> &mut [u8; LINK_LEN] {
        self.is_changed = true;
        self.data[..self.ends[index] as usize].last_chunk_mut().expect("decoding has checked the links")
    }

    #[inline]
    fn set_link(&mut self, index: usize, link: Link) {
        *self.link_mut(index) = link.encode();
    }

    #[inline]
    fn add_to_count(&mut self, index: usize, added: i64) {
        let link = self.link_mut(index);
        let count = Link::decode(link).count.wrapping_add_signed(added);
        link[6..12].copy_from_slice(&count.to_be_bytes()[2..]);
    }

    fn insert(&mut self, index: usize, (key, value): (&[u8], &[u8])) {
        let (start, before) = (self.start(index), self.data.len());
        varint::put_bytes(&mut self.data, key);
        varint::put_bytes(&mut self.data, value);
        let len = self.data.len() - before;
        self.data[start..].rotate_right(len);
        self.ends.insert(index, start as u32);
        self.ends[index..].iter_mut().for_each(|end| *end += len as u32);
        self.is_changed = true;
    }

    fn remove(&mut self, indexes: Range<usize>) {
        let len = self.data.drain(self.start(indexes.start)..self.start(indexes.end)).len();
        self.ends[indexes.end..].iter_mut().for_each(|end| *end -= len as u32);
        self.ends.drain(indexes);
        self.is_changed = true;
    }

    /// Replaces the key of a link, and returns the old one.
    fn replace_key(&mut self, index: usize, key: &[u8]) -> Vec<u8> {
        let (old, link) = (self.entry(index).0.to_vec(), self.link(index));
        self.remove(index..index + 1);
        self.insert(index, (key, &link.encode()));
        old
    }

    /// Removes the lower bound of the first child, and returns it. A long leaf keeps its own.
    fn take_first_key(&mut self) -> Vec<u8> {
        if self.link(0).is_long { self.entry(0).0.to_vec() } else { self.replace_key(0, &[]) }
    }

    /// Returns whether a child is a long leaf that its link still describes.
    #[inline(always)]
    fn has_long_leaf(&self, index: usize) -> bool {
        self.link(index).is_long && self.children[index].as_ref().is_none_or(|child| !child.is_changed)
    }

    /// If a child is a long leaf, and its link shows that a place is not that of its entry, returns the index at which
    /// to insert: 0 or 1.
    #[inline(always)]
    fn position_beside_long_leaf(&self, index: usize, place: Place, key: &[u8]) -> Option<usize> {
        if self.has_long_leaf(index) { place.beside(self.entry(index).0, key) } else { None }
    }

    /// Makes the link to a child that is being saved tell whether that is a long leaf.
    #[cold]
    fn mark_long_leaf(&mut self, index: usize, child: &Node, is_long: bool) {
        if is_long {
            let (key, len) = (child.entry(0).0, self.entry(index).0.len().max(LONG_LEAF_PREFIX_LEN));
            self.replace_key(index, separator::bounded(key.get(..len).unwrap_or(key)));
        } else if index == 0 {
            self.replace_key(0, &[]);
        }
        self.set_link(index, Link { is_long, ..self.link(index) });
    }

    fn adopt(&mut self, index: usize, key: &[u8], child: Node) {
        let link = Link { number: Link::UNSAVED, count: child.count(), revision: Revision::ZERO, is_long: false };
        self.insert(index, (key, &link.encode()));
        self.children.insert(index, Some(Box::new(Node { is_changed: true, ..child })));
        self.visited = ALL;
    }

    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            let other = varint::bytes_at(&self.data, self.start(middle)).expect("decoding has checked the entries");
            match self.data[other].cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns the index of the child that has a rank, and the rank within that child.
    fn route_rank(&self, mut rank: u64) -> (usize, u64) {
        let mut index = 0;
        while let Some(rest) = rank.checked_sub(self.link(index).count) {
            (index, rank) = (index + 1, rest);
        }
        (index, rank)
    }

    /// Returns the index of each child that has some of these ranks, and those ranks within that child.
    fn route_ranks(&self, ranks: &Range<u64>) -> smallvec::SmallVec<[(usize, Range<u64>); 2]> {
        let (mut parts, mut first) = (smallvec::SmallVec::new(), 0);
        for index in 0..self.len() {
            let count = self.link(index).count;
            let part = ranks.start.saturating_sub(first)..(ranks.end - first).min(count);
            if !part.is_empty() {
                parts.push((index, part));
            }
            first += count;
            if first >= ranks.end {
                break;
            }
        }
        parts
    }

    /// Returns the indexes of those ranks that a leaf has.
    fn indexes(&self, ranks: &Range<u64>) -> Range<usize> {
        let end = (ranks.end as usize).min(self.len());
        (ranks.start as usize).min(end)..end
    }

    /// Returns the index of the leaf's entry to replace, or as an error the index at which to insert.
    fn position(&self, place: Place, key: &[u8]) -> Result<usize, usize> {
        match place {
            Place::ByKey => self.search(key),
            Place::Before(rank) => Err(rank as usize),
            Place::At(rank) => Ok(rank as usize),
            Place::Last => Err(self.len()),
        }
    }
}

/// The subtree below a node.
impl Node {
    fn child(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, index: usize) -> Evaluated<&mut Node> {
        let mut child = match self.children[index].take() {
            Some(child) if child.is_changed || child.paid_in == nodes.opening => child,
            // The work is part of the replicated limits, so it must not depend on what is in memory (E2).
            Some(child) => cx.spend(Limit::Work, child.work()).map(|()| child)?,
            None => Box::new(nodes.load(cx, self.link(index), self.height.into())?),
        };
        child.paid_in = nodes.opening;
        self.visited = match self.visited {
            Range { start, end } if start < end => start.min(index)..end.max(index + 1),
            _ => index..index + 1,
        };
        Ok(self.children[index].insert(child))
    }

    /// Frees a child that a pass over many entries has left unchanged. A pending one stays, but must be paid for again.
    fn evict(&mut self, cx: &Evaluation<'_>, index: usize, visited: &Range<u64>) {
        let link = self.link(index);
        let Some(child) = self.children[index].as_mut().filter(|child| !child.is_changed) else { return };
        if *visited != (0..link.count) {
            return;
        }
        match cx.pending_since() {
            Some(since) if link.revision >= since => child.paid_in = UNPAID,
            _ => self.children[index] = None,
        }
    }

    /// Frees all leaves below this node, which must have been saved. Returns the bytes that stay in memory.
    pub(super) fn evict_leaves(&mut self) -> usize {
        if self.height == 1 {
            self.children.fill_with(|| None);
        }
        self.memory() + self.children.iter_mut().flatten().map(|child| child.evict_leaves()).sum::<usize>()
    }

    /// Returns the index of the child for a key.
    #[inline(always)]
    fn route(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, key: &[u8]) -> Evaluated<usize> {
        if key.len() >= separator::TRUNCATED_LEN {
            return self.route_long_key(cx, nodes, key);
        }
        Ok(self.search(key).unwrap_or_else(|after| after.saturating_sub(1)))
    }

    /// Where a truncated bound does not decide, compares the key with the first one of that child.
    #[cold]
    fn route_long_key(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, key: &[u8]) -> Evaluated<usize> {
        let (mut low, mut high) = (1, self.len());
        while low < high {
            let middle = low.midpoint(high);
            let bound = self.entry(middle).0;
            let mut is_before = key < bound;
            if separator::is_ambiguous(bound, key) {
                let rank = self.count_before(middle);
                // A walk frees the long leaves that it has passed.
                self.walk(cx, nodes, rank..rank + 1, Order::Ascending, &mut |_, first, _| {
                    is_before = key < first;
                    Ok(Walk::On)
                })?;
            }
            (low, high) = if is_before { (low, middle) } else { (middle + 1, high) };
        }
        Ok(low - 1)
    }

    pub(super) fn rank(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, key: &[u8]) -> Evaluated<Result<u64, u64>> {
        if self.is_leaf() {
            return Ok(self.search(key).map(|index| index as u64).map_err(|index| index as u64));
        }
        let index = self.route(cx, nodes, key)?;
        let before = self.count_before(index);
        if let Some(position) = self.position_beside_long_leaf(index, Place::ByKey, key) {
            return Ok(Err(before + position as u64));
        }
        Ok(self.child(cx, nodes, index)?.rank(cx, nodes, key)?.map(|it| before + it).map_err(|it| before + it))
    }

    pub(super) fn get(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, key: &[u8]) -> Evaluated<Option<&[u8]>> {
        if self.is_leaf() {
            return Ok(self.search(key).ok().map(|index| self.entry(index).1));
        }
        let index = self.route(cx, nodes, key)?;
        if self.position_beside_long_leaf(index, Place::ByKey, key).is_some() {
            return Ok(None);
        }
        self.child(cx, nodes, index)?.get(cx, nodes, key)
    }

    pub(super) fn at(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, rank: u64) -> Evaluated<(&[u8], &[u8])> {
        if self.is_leaf() {
            return Ok(self.entry(rank as usize));
        }
        let (index, rank) = self.route_rank(rank);
        self.child(cx, nodes, index)?.at(cx, nodes, rank)
    }

    pub(super) fn walk(
        &mut self,
        cx: &mut Evaluation<'_>,
        nodes: &Nodes,
        ranks: Range<u64>,
        order: Order,
        visit: &mut Visitor<'_, Walk>,
    ) -> Evaluated<Walk> {
        if self.is_leaf() {
            for (key, value) in order.arrange(self.indexes(&ranks)).map(|index| self.entry(index)) {
                cx.spend(Limit::Work, WORK_PER_ENTRY)?;
                if visit(cx, key, value)? == Walk::Stop {
                    return Ok(Walk::Stop);
                }
            }
            return Ok(Walk::On);
        }
        for (index, part) in order.arrange(self.route_ranks(&ranks).into_iter()) {
            if self.child(cx, nodes, index)?.walk(cx, nodes, part.clone(), order, visit)? == Walk::Stop {
                return Ok(Walk::Stop);
            }
            self.evict(cx, index, &part);
        }
        Ok(Walk::On)
    }

    /// Loads the nodes that hold these ranks.
    pub(super) fn load_ranks(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes, ranks: Range<u64>) -> Evaluated<()> {
        let parts = if self.is_leaf() { Default::default() } else { self.route_ranks(&ranks) };
        parts.into_iter().try_each(|(index, part)| self.child(cx, nodes, index)?.load_ranks(cx, nodes, part))
    }

    /// Writes an entry, and returns the bytes of the one that it replaces. This node may become too long.
    pub(super) fn write(
        &mut self,
        cx: &mut Evaluation<'_>,
        nodes: &Nodes,
        mut place: Place,
        entry @ (key, value): (&[u8], &[u8]),
        edges: Edges,
    ) -> Evaluated<Option<usize>> {
        if self.is_leaf() {
            let position @ (Ok(index) | Err(index)) = self.position(place, key);
            let replaced_len = position.ok().map(|index| self.entry(index)).map(|(key, value)| key.len() + value.len());
            if position.is_ok() {
                self.remove(index..index + 1);
            }
            self.insert(index, entry);
            return Ok(replaced_len);
        }
        let index;
        match &mut place {
            Place::ByKey => index = self.route(cx, nodes, key)?,
            Place::Before(rank) | Place::At(rank) => (index, *rank) = self.route_rank(*rank),
            Place::Last => index = self.len() - 1,
        }
        if let Some(position) = self.position_beside_long_leaf(index, place, key) {
            let prefix = self.entry(index).0.to_vec();
            match position {
                0 => self.add_leaf_before(index, &prefix, entry),
                _ => self.adopt(index + 1, separator::between(&prefix, key), Node::leaf(entry)),
            }
            return Ok(None);
        }
        let edges = Edges { is_first: edges.is_first && index == 0, is_last: edges.is_last && index == self.len() - 1 };
        let child = self.child(cx, nodes, index)?;
        // Start a new leaf beside a full one at either end of the tree, so that appends leave full leaves behind, and
        // beside a leaf with one entry, which may be huge and must not be rewritten.
        if child.is_leaf() && child.encoded_len() + key.len() + value.len() + 4 > max_len(cx) {
            match child.position(place, key) {
                Err(0) if edges.is_first || child.len() == 1 => {
                    let separator = separator::between(key, child.entry(0).0).to_vec();
                    self.add_leaf_before(index, &separator, entry);
                    return Ok(None);
                }
                Err(at) if at == child.len() && (edges.is_last || at == 1) => {
                    let separator = separator::between(child.entry(at - 1).0, key);
                    self.adopt(index + 1, separator, Node::leaf(entry));
                    return Ok(None);
                }
                _ => {}
            }
        }
        let replaced_len = child.write(cx, nodes, place, entry, edges)?;
        self.add_to_count(index, replaced_len.is_none().into());
        self.split_child(cx, index);
        Ok(replaced_len)
    }

    /// Adds a leaf with one entry before a child, whose lower bound becomes `separator`.
    fn add_leaf_before(&mut self, index: usize, separator: &[u8], entry: (&[u8], &[u8])) {
        let bound = self.replace_key(index, separator);
        self.adopt(index, if index == 0 { &[] } else { &bound }, Node::leaf(entry));
    }

    /// Halves a child until each part fits or is as small as its kind allows: one entry, or fewer than four links.
    fn split_child(&mut self, cx: &Evaluation<'_>, index: usize) {
        let Some(left) = &mut self.children[index] else { return };
        let max_len = max_len(cx);
        let min = if left.is_leaf() { 1 } else { 2 };
        if left.encoded_len() <= max_len || left.len() < 2 * min {
            return;
        }
        let at = left.ends.partition_point(|end| *end as usize <= left.data.len() / 2).clamp(min, left.len() - min);
        let start = left.start(at);
        let mut right = Node {
            height: left.height,
            data: left.data.split_off(start),
            ends: left.ends.drain(at..).map(|end| end - start as u32).collect(),
            children: left.children.split_off(at.min(left.children.len())),
            visited: ALL,
            is_changed: true,
            paid_in: left.paid_in,
        };
        left.data.shrink_to(2 * max_len);
        let key = match left.is_leaf() {
            true => separator::between(left.entry(at - 1).0, right.entry(0).0).to_vec(),
            false => right.take_first_key(),
        };
        self.add_to_count(index, -(right.count() as i64));
        self.adopt(index + 1, &key, right);
        self.split_child(cx, index + 1);
        self.split_child(cx, index);
    }

    /// Returns the number of entries removed. This node may become empty.
    pub(super) fn remove_if(
        &mut self,
        cx: &mut Evaluation<'_>,
        nodes: &mut Nodes,
        ranks: Range<u64>,
        select: &mut Visitor<'_, bool>,
    ) -> Evaluated<u64> {
        if self.is_leaf() {
            return self.remove_from_leaf(cx, self.indexes(&ranks), select);
        }
        let (mut removed, len) = (0, self.len());
        self.route_ranks(&ranks).into_iter().try_each(|(index, part)| {
            let index = index - (len - self.len());
            let child = self.child(cx, nodes, index)?;
            let count = child.remove_if(cx, nodes, part.clone(), select)?;
            removed += count;
            if child.len() == 0 {
                nodes.remove(self.link(index));
                self.remove(index..index + 1);
                self.children.remove(index);
                self.visited = ALL;
            } else if count > 0 {
                self.add_to_count(index, -(count as i64));
            } else {
                self.evict(cx, index, &part);
            }
            Ok(())
        })?;
        if (1..len).contains(&self.len()) {
            self.take_first_key();
        }
        Ok(removed)
    }

    fn remove_from_leaf(
        &mut self,
        cx: &mut Evaluation<'_>,
        indexes: Range<usize>,
        select: &mut Visitor<'_, bool>,
    ) -> Evaluated<u64> {
        cx.spend(Limit::Work, WORK_PER_ENTRY * indexes.len() as u64)?;
        let (mut runs, len) = (smallvec::SmallVec::<[Range<usize>; 8]>::new(), self.len());
        for index in indexes {
            let (key, value) = self.entry(index);
            match (select(cx, key, value)?, runs.last_mut()) {
                (false, _) => {}
                (true, Some(run)) if run.end == index => run.end += 1,
                (true, _) => runs.push(index..index + 1),
            }
        }
        runs.into_iter().rev().for_each(|run| self.remove(run));
        Ok((len - self.len()) as u64)
    }

    /// Returns whether the head has room for it: 4 KiB for a leaf, which saves small collections all other records.
    fn fits_in_head(&self, cx: &Evaluation<'_>) -> bool {
        match self.is_leaf() {
            true => self.encoded_len() <= (cx.context.max_value_len >> 8).clamp(32, 4 << 10),
            false => self.encoded_len() <= max_len(cx).max(4 * LINK_LEN),
        }
    }

    /// Adds levels above a root until it fits in the head.
    pub(super) fn grow(&mut self, cx: &Evaluation<'_>) {
        while !self.fits_in_head(cx) {
            let child = std::mem::replace(self, Node { height: self.height + 1, ..Node::default() });
            self.adopt(0, &[], child);
            self.split_child(cx, 0);
        }
    }

    /// Removes the levels that a root no longer needs.
    pub(super) fn shrink(&mut self, cx: &mut Evaluation<'_>, nodes: &mut Nodes) -> Evaluated<()> {
        while self.children.len() == 1 && !self.has_long_leaf(0) && self.child(cx, nodes, 0)?.fits_in_head(cx) {
            nodes.remove(self.link(0));
            *self = Node { is_changed: true, ..std::mem::take(self.child(cx, nodes, 0)?) };
        }
        if self.len() == 0 {
            self.height = 0;
        }
        Ok(())
    }

    /// Loads all nodes and forgets their records, so that saving writes a copy.
    pub(super) fn detach(&mut self, cx: &mut Evaluation<'_>, nodes: &Nodes) -> Evaluated<()> {
        self.is_changed = true;
        (0..self.children.len()).try_each(|index| {
            self.child(cx, nodes, index)?.detach(cx, nodes)?;
            self.set_link(index, Link { number: Link::UNSAVED, ..self.link(index) });
            Ok(())
        })
    }

    /// Writes the changed nodes below this one, and updates the links.
    pub(super) fn save_children(
        &mut self,
        cx: &mut Evaluation<'_>,
        nodes: &mut Nodes,
        owner: &KeyBuf,
        saving: Saving,
    ) -> Evaluated<()> {
        let visited = std::mem::take(&mut self.visited);
        for index in visited.start..visited.end.min(self.children.len()) {
            if let Some(mut child) = self.children[index].take_if(|child| child.is_changed) {
                child.save_children(cx, nodes, owner, saving)?;
                let link = nodes.save(cx, owner, self.link(index), &child, saving)?;
                self.set_link(index, link);
                let is_long = child.is_long_leaf(cx);
                if is_long || link.is_long {
                    self.mark_long_leaf(index, &child, is_long);
                }
                child.is_changed = false;
                child.paid_in = nodes.opening;
                self.children[index] = (saving != Saving::Free).then_some(child);
            }
        }
        debug_assert!(
            self.children.iter().flatten().all(|child| !child.is_changed),
            "T2: every changed child is saved"
        );
        Ok(())
    }

    /// Produces the effects of the nodes below this one that were saved at or after `since`. Returns `None` if one is
    /// not in memory.
    pub(super) fn encode_pending(
        &self,
        nodes: &Nodes,
        since: Revision,
        add: &mut dyn FnMut(Effect, Revision),
    ) -> Option<()> {
        for (index, child) in self.children.iter().enumerate() {
            let link = self.link(index);
            if link.revision >= since {
                let child = child.as_ref()?;
                add(nodes.effect(link, child)?, link.revision);
                child.encode_pending(nodes, since, add)?;
            }
        }
        Some(())
    }
}
