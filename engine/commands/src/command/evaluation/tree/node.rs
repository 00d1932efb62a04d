//! One node of a tree in memory.
//!
//! An entry is a key and a value, each prefixed with its length. Entries stay encoded, so loading and writing a node
//! are copies. In a branch, the key is a lower bound of a child's keys, and empty for the first child. The value is a
//! link: the child's number (6 bytes), its count of entries in leaves (6 bytes), and its revision (8 bytes).
//!
//! The *index* of a node is a dense array with the end of each entry and the start of its key, so a search touches
//! little else. Building it takes a pass over the entries, which is not worth it for one read of a leaf.

use crate::command::encoding::varint;
use crate::memory::{CACHE_LINE, prefetch};
use crate::position::Revision;
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::num::NonZero;
use std::ops::Range;

/// The most bytes that the height and the length of the entries take.
const HEADER_LEN: usize = 6;
pub(super) const LINK_LEN: usize = 20;
/// A node's buffer grows by at least this many bytes. Doubling it would waste too much memory.
const GROWTH_LEN: usize = 256;
/// A search first looks at one in this many places of the index, which is about one in each cache line.
const STRIDE: usize = 8;
/// The work of reaching a leaf or a root, apart from its bytes and entries.
const WORK_PER_NODE: u64 = 128;

/// A branch's reference to a child.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) number: u64,
    /// The number of entries in the leaves below.
    pub(super) count: u64,
    /// The revision of the command that has last changed the child.
    pub(super) revision: Revision,
    /// Whether the child is a leaf with one long entry, whose key starts with the key of this link. It is stored as the
    /// highest bit of the number.
    pub(super) is_long: bool,
}

impl Link {
    #[inline(always)]
    fn decode(bytes: &[u8; LINK_LEN]) -> Link {
        let at = |at: usize| u64::from_be_bytes(*bytes[at..].first_chunk().expect("a link has these bytes"));
        Link {
            number: (at(0) << 1) >> 17,
            count: at(6) >> 16,
            revision: Revision::from_raw(at(12)),
            is_long: at(0) >> 63 == 1,
        }
    }

    #[inline(always)]
    pub(super) fn encode(self) -> [u8; LINK_LEN] {
        let mut bytes = [0; LINK_LEN];
        // Each field overwrites the two bytes by which the previous one is too long.
        bytes[..8].copy_from_slice(&(u64::from(self.is_long) << 63 | self.number << 16).to_be_bytes());
        bytes[6..14].copy_from_slice(&(self.count << 16).to_be_bytes());
        bytes[12..].copy_from_slice(&self.revision.get().to_be_bytes());
        bytes
    }

    /// Adds to the count of an encoded link, and sets its revision. Returns whether it marks a long leaf.
    #[inline(always)]
    pub(super) fn update(bytes: &mut [u8; LINK_LEN], added: i64, revision: Revision) -> bool {
        let Link { count, is_long, .. } = Link::decode(bytes);
        bytes[6..14].copy_from_slice(&(count.wrapping_add_signed(added) << 16).to_be_bytes());
        bytes[12..].copy_from_slice(&revision.get().to_be_bytes());
        is_long
    }
}

/// Refers to a node that is in memory. It is valid until the end of the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeRef(pub(super) usize);

impl NodeRef {
    pub(super) const ROOT: NodeRef = NodeRef(usize::MAX);
}

/// The part of a range of ranks that lies in one child of a branch. An entry's *rank* is the number of entries before
/// it.
pub(super) struct ChildRanks {
    pub(super) index: usize,
    pub(super) link: Link,
    /// Counted from the child's first entry.
    pub(super) ranks: Range<u64>,
}

/// What the index knows about an entry.
#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct Place {
    /// The [`leading_bytes`] of its key.
    leading: u64,
    /// The offset at which it ends.
    end: u32,
}

/// A leaf or a branch. The default is an empty leaf.
#[derive(Clone, Default)]
pub(super) struct Node {
    height: u8,
    /// The number of entries if the node has no index yet, and otherwise 0.
    unindexed: u32,
    data: Vec<u8>,
    places: Vec<Place>,
}

impl Node {
    /// Returns an empty node, with capacity for `len` bytes of entries. A leaf has the height 0.
    pub(super) fn new(height: u8, len: usize) -> Node {
        Node { height, unindexed: 0, data: Vec::with_capacity(len), places: Vec::with_capacity(len.min(1 << 10) / 64) }
    }

    /// Returns a node and its [count](Node::count), or `None` if it is malformed.
    pub(super) fn decode(value: &[u8]) -> Option<(Node, u64)> {
        let mut node = Node::copy_of(value)?;
        let count = node.build_index()?;
        Some((node, count))
    }

    /// Returns a leaf of `len` entries without an index. Until it [has one](Node::ensure_index), it serves only
    /// [`Node::entries`].
    pub(super) fn unindexed_leaf(value: &[u8], len: NonZero<u32>) -> Option<Node> {
        Node::copy_of(value).filter(Node::is_leaf).map(|leaf| Node { unindexed: len.get(), ..leaf })
    }

    #[inline]
    fn copy_of(mut value: &[u8]) -> Option<Node> {
        let (height, entries) = (*value.split_off_first()?, varint::take_bytes(&mut value)?);
        // The padding is space for an insert.
        let mut data = Vec::with_capacity(entries.len() + value.len());
        data.extend_from_slice(entries);
        // The height must be far from overflowing.
        (height < u8::MAX / 2).then_some(Node { height, unindexed: 0, data, places: Vec::new() })
    }

    /// Returns the node's [count](Node::count), or `None` if it is malformed.
    fn build_index(&mut self) -> Option<u64> {
        let (data, mut end, mut count) = (&self.data[..], 0, 0);
        // The first entry of a branch is shorter than the others, which leaves some space for inserts.
        let first_len = data.len() - skip_entries(data, 1).map_or(0, <[u8]>::len);
        let mut places = Vec::with_capacity((data.len() / first_len.max(1)).min(256) + 2);
        while end < data.len() {
            let key = varint::bytes_at(data, end)?;
            let value = varint::bytes_at(data, key.end)?;
            end = value.end;
            places.push(Place { leading: leading_bytes(data.get(key)?), end: end as u32 });
            count += match self.height {
                0 => 1,
                _ => NonZero::new(Link::decode(data.get(value)?.try_into().ok()?).count)?.get(),
            };
        }
        // The last entry must be complete, and a branch must have a child.
        if end > data.len() || self.height > 0 && places.is_empty() {
            return None;
        }
        (self.places, self.unindexed) = (places, 0);
        Some(count)
    }

    #[inline(always)]
    pub(super) fn has_index(&self) -> bool {
        self.unindexed == 0
    }

    /// Builds the index if the node has none. Returns `false` if it is malformed.
    #[inline(always)]
    pub(super) fn ensure_index(&mut self) -> bool {
        let len = self.unindexed;
        len == 0 || self.build_index() == Some(len.into())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.height);
        varint::put_bytes(out, &self.data);
    }

    /// Returns an upper bound on the bytes of its encoding.
    #[inline]
    pub(super) fn encoded_len(&self) -> usize {
        HEADER_LEN + self.data.len()
    }

    /// Returns the work of reaching it, whether or not it must be loaded. Each of its first 4,096 bytes costs half a
    /// unit, and each further one a whole unit, which bounds a command's memory.
    #[inline]
    pub(super) fn work(&self) -> u64 {
        WORK_PER_NODE + (self.data.len() - self.data.len().min(4 << 10) / 2 + 2 * self.len()) as u64
    }

    /// Returns the bytes that its buffers take, including the allocator's overhead.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        self.data.capacity() + size_of::<Place>() * self.places.capacity() + 32
    }

    #[inline]
    pub(super) fn height(&self) -> u8 {
        self.height
    }

    #[inline]
    pub(super) fn is_leaf(&self) -> bool {
        self.height == 0
    }

    /// Returns the number of its own entries.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.places.len() + self.unindexed as usize
    }

    /// Returns the number of entries in the leaves below.
    pub(super) fn count(&self) -> u64 {
        self.count_before(self.len())
    }

    pub(super) fn count_before(&self, index: usize) -> u64 {
        if self.is_leaf() { index as u64 } else { (0..index).map(|index| self.link(index).count).sum() }
    }

    #[inline(always)]
    fn start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.places[before].end as usize)
    }

    /// Returns the key and the value of an entry.
    #[inline]
    pub(super) fn entry(&self, index: usize) -> (&[u8], &[u8]) {
        take_entry(&mut &self.data[self.start(index)..]).expect("decoding has checked the entries")
    }

    /// Returns the keys and values from an index on. They end early if a leaf without an index is malformed.
    #[inline]
    pub(super) fn entries(&self, from: usize) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = match self.has_index() {
            true => &self.data[self.start(from)..],
            false => skip_entries(&self.data, from).unwrap_or_default(),
        };
        std::iter::from_fn(move || take_entry(&mut rest))
    }

    /// Returns these entries in their encoded form.
    #[inline]
    pub(super) fn encoded_entries(&self, indexes: Range<usize>) -> &[u8] {
        &self.data[self.start(indexes.start)..self.start(indexes.end)]
    }

    #[inline(always)]
    pub(super) fn link(&self, index: usize) -> Link {
        Link::decode(self.data[..self.start(index + 1)].last_chunk().expect("decoding has checked the links"))
    }

    #[inline(always)]
    pub(super) fn link_bytes_mut(&mut self, index: usize) -> &mut [u8; LINK_LEN] {
        self.data[..self.places[index].end as usize].last_chunk_mut().expect("decoding has checked the links")
    }

    pub(super) fn insert(&mut self, index: usize, (key, value): (&[u8], &[u8])) {
        let (start, old_len) = (self.start(index), self.data.len());
        let len = varint::len_with_prefix(key) + varint::len_with_prefix(value);
        if self.data.capacity() - old_len < len {
            self.data.reserve_exact(len.max(GROWTH_LEN));
        }
        if start == old_len {
            varint::put_bytes(&mut self.data, key);
            varint::put_bytes(&mut self.data, value);
        } else {
            self.data.resize(old_len + len, 0);
            self.data.copy_within(start..old_len, start + len);
            varint::write_bytes(varint::write_bytes(&mut self.data[start..], key), value);
        }
        self.places.insert(index, Place { leading: leading_bytes(key), end: start as u32 });
        self.places[index..].iter_mut().for_each(|place| place.end += len as u32);
    }

    /// Inserts what [`Node::encoded_entries`] has returned.
    pub(super) fn insert_encoded(&mut self, index: usize, mut entries: &[u8]) {
        for (entry, index) in std::iter::from_fn(|| take_entry(&mut entries)).zip(index..) {
            self.insert(index, entry);
        }
    }

    pub(super) fn remove(&mut self, indexes: Range<usize>) {
        let len = self.data.drain(self.start(indexes.start)..self.start(indexes.end)).len();
        self.places[indexes.end..].iter_mut().for_each(|place| place.end -= len as u32);
        self.places.drain(indexes);
        // A long entry has gone.
        if self.data.capacity() > 2 * self.data.len() + 8 * GROWTH_LEN {
            self.data.shrink_to(self.data.len() + GROWTH_LEN);
        }
    }

    /// Asks the CPU for the index and the entries of a node of the usual length, so that their cache misses overlap.
    #[inline]
    pub(super) fn prefetch(&self) {
        let index = (self.places.as_ptr().cast::<u8>(), size_of_val(&self.places[..]));
        for (start, len) in [index, (self.data.as_ptr(), self.data.len())] {
            (0..len.min(1 << 10)).step_by(CACHE_LINE).for_each(|at| prefetch(start.wrapping_add(at)));
        }
    }

    /// Returns the index of the entry that holds the middle byte.
    pub(super) fn middle(&self) -> usize {
        self.places.partition_point(|place| place.end as usize <= self.data.len() / 2)
    }

    /// Returns a node with copies of the entries from `index` on.
    pub(super) fn copy_from(&self, index: usize) -> Node {
        let start = self.start(index);
        let mut copy = Node::new(self.height, self.data.len() - start + GROWTH_LEN);
        copy.data.extend_from_slice(&self.data[start..]);
        copy.places.extend(self.places[index..].iter().map(|place| Place { end: place.end - start as u32, ..*place }));
        copy
    }

    /// Returns the index of the last entry whose key is not greater than `key`, or 0 if there is none.
    #[inline(never)]
    pub(super) fn floor(&self, key: &[u8]) -> usize {
        let (wanted, later) = (leading_bytes(key), self.places.get(1..).unwrap_or_default());
        // These loads do not depend on each other, so their cache misses overlap. The binary search then has none.
        let passed = STRIDE * later.as_chunks::<STRIDE>().0.iter().filter(|it| it[STRIDE - 1].leading < wanted).count();
        let near = &later[passed..later.len().min(passed + STRIDE)];
        let below = passed + near.partition_point(|place| place.leading < wanted);
        if later.get(below).is_none_or(|place| place.leading != wanted) {
            return below;
        }
        // Only the keys themselves order those that start alike. An entry starts where the previous one ends.
        let alike = match later.get(below + 1) {
            Some(next) if next.leading == wanted => later[below..].partition_point(|place| place.leading == wanted),
            _ => 1,
        };
        let is_passed = |before: &Place| compare_at(&self.data, before.end as usize, key).is_le();
        below + self.places[below..below + alike].partition_point(is_passed)
    }

    /// Returns the index of a key, or as an error the index at which it belongs, like `slice::binary_search`.
    #[inline]
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let index = self.floor(key);
        let Some(&Place { leading, .. }) = self.places.get(index) else { return Err(0) };
        let order = match leading.cmp(&leading_bytes(key)) {
            Ordering::Equal => compare_at(&self.data, self.start(index), key),
            order => order,
        };
        match order {
            Ordering::Equal => Ok(index),
            Ordering::Less => Err(index + 1),
            Ordering::Greater => Err(index),
        }
    }

    /// Returns the index of the child that has a rank, and the rank within that child. The branch has `count` entries
    /// in its leaves. Returns `None` if the rank is beyond them.
    #[inline]
    pub(super) fn route_rank(&self, rank: u64, count: u64) -> Option<(usize, u64)> {
        // Queues work at both ends, so start at the nearer one.
        if rank <= count / 2 {
            let mut end = 0;
            (0..self.len()).find_map(|index| {
                let start = end;
                end += self.link(index).count;
                (rank < end).then(|| (index, rank - start))
            })
        } else {
            let mut start = Some(count).filter(|count| rank < *count)?;
            (0..self.len()).rev().find_map(|index| {
                start = start.saturating_sub(self.link(index).count);
                Some((index, rank.checked_sub(start)?))
            })
        }
    }

    /// Divides ranks among the children of a branch that has `count` entries in its leaves.
    pub(super) fn route_ranks(&self, ranks: &Range<u64>, count: u64) -> SmallVec<ChildRanks, 2> {
        let mut parts = SmallVec::new();
        let Some((first, mut start)) = self.route_rank(ranks.start, count) else { return parts };
        let mut left = ranks.end.saturating_sub(ranks.start);
        for index in first..self.len() {
            if left == 0 {
                break;
            }
            let link = self.link(index);
            let taken = left.min(link.count.saturating_sub(start));
            parts.push(ChildRanks { index, link, ranks: start..start + taken });
            (start, left) = (0, left - taken);
        }
        parts
    }

    /// Returns the indexes of those ranks that a leaf has.
    pub(super) fn indexes(&self, ranks: &Range<u64>) -> Range<usize> {
        let end = (ranks.end as usize).min(self.len());
        (ranks.start as usize).min(end)..end
    }
}

#[inline(always)]
fn take_entry<'a>(entries: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    varint::take_bytes(entries).zip(varint::take_bytes(entries))
}

/// Returns what follows the first `count` entries.
#[inline]
fn skip_entries(mut entries: &[u8], count: usize) -> Option<&[u8]> {
    (0..count).try_for_each(|_| take_entry(&mut entries).map(drop)).map(|()| entries)
}

/// Compares two keys. Most differ in their first bytes, which takes no call of `memcmp`.
#[inline(always)]
pub(in crate::command) fn compare_keys(one: &[u8], other: &[u8]) -> Ordering {
    leading_bytes(one).cmp(&leading_bytes(other)).then_with(|| one.cmp(other))
}

/// Returns the first 8 bytes of a key as a number, padded with zeros. Where these differ, they order the keys.
#[inline(always)]
fn leading_bytes(key: &[u8]) -> u64 {
    match key.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => key.iter().rev().fold(0, |number, byte| number >> 8 | u64::from(*byte) << 56),
    }
}

/// Compares the key of the entry at an offset with another.
#[inline(never)]
fn compare_at(entries: &[u8], offset: usize, key: &[u8]) -> Ordering {
    entries[varint::bytes_at(entries, offset).expect("decoding has checked the entries")].cmp(key)
}
