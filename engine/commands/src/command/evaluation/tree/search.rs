//! Finds entries in a tree: one by its key or by its *rank*, the number of entries before it, or a range of them in
//! order. A *descent* goes from the root to one entry, and a *walk* visits a range.
//!
//! A search pays units of work for each level, for the leaf, and for each entry that it passes. It pays the same
//! whether or not the nodes are in memory, because the work is part of the replicated limits (E2). A *long leaf* has
//! only one long entry, and its link has the start of that key, so a descent can often end beside it without loading
//! it.
//!
//! For each child, a branch has a *link*, which counts the entries below it, and a *separator*, or lower bound of its
//! keys. A very long separator is truncated, and then does not decide for the keys that start with it.

use super::node::{ChildRanks, Node, NodeRef, compare_keys};
use super::{Tree, WORK_PER_ENTRY, separator};
use crate::command::evaluation::missing::{TryEach, add_missing};
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation, Stop};
use crate::command::range::Order;
use crate::command::sizes::Limit;
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::ops::Range;

/// The work of searching one node.
const WORK_PER_LEVEL: u64 = 160;
/// The work of finding and verifying a record. A pass over many entries pays it for each node beyond its first path,
/// because few of those are in memory.
const WORK_PER_RECORD: u64 = 640;
/// After this much work, a command frees the nodes that it has loaded and passed completely.
const WORK_BEFORE_FREEING: u64 = 16 << 10;
/// A walk that misses a node also asks for this many times the entries that it has passed, and for this many bytes
/// beyond, which the next pops or pages will need.
const READ_AHEAD_FACTOR: u64 = 8;
const READ_AHEAD_LEN: u64 = 32 << 10;

/// The leaves of a tree with this many levels of branches are unlikely to be in the CPU's cache.
const COLD_LEVELS: usize = 3;
/// The number of keys that are worth [prefetching](Tree::prefetch) together.
pub(super) const PREFETCHED_KEYS: usize = 16;

pub(super) type Visitor<'v, T> = dyn FnMut(&mut Evaluation<'_>, &[u8], &[u8]) -> Evaluated<T> + 'v;

/// The numbers of some leaves that the current command has paid for. A command on many elements, such as a claim of
/// stream entries, often alternates between a few leaves.
#[derive(Default)]
pub(super) struct PaidLeaves([u32; 16]);

impl PaidLeaves {
    /// Adds a number, which may displace another. Returns whether it is new.
    #[inline]
    fn insert(&mut self, number: u64) -> bool {
        std::mem::replace(&mut self.0[number as usize % 16], number as u32) != number as u32
    }
}

/// What a descent looks for.
#[derive(Clone, Copy)]
pub(super) enum Target {
    /// The entry with a key, or the gap where it belongs.
    Key,
    /// The gap before the entry with this rank.
    Before(u64),
    /// The entry with this rank.
    At(u64),
    /// The gap after the last entry. The descent's key is that of the entry to append, which is empty in a list.
    End,
}

impl Target {
    /// Returns its side of a long leaf whose key starts with `prefix`, or `None` if that leaf must be loaded.
    #[cold]
    fn beside(self, prefix: &[u8], key: &[u8]) -> Option<Position> {
        match self {
            Target::At(_) => None,
            Target::Before(_) => Some(Position::BeforeLongLeaf),
            Target::End if key.is_empty() => Some(Position::AfterLongLeaf),
            Target::Key | Target::End if key.starts_with(prefix) => None,
            Target::Key | Target::End => {
                Some(if key > prefix { Position::AfterLongLeaf } else { Position::BeforeLongLeaf })
            }
        }
    }

    /// Returns where it is in a leaf, or `None` if the leaf is shorter than its link says.
    #[inline(always)]
    fn in_leaf(self, node: NodeRef, leaf: &Node, key: &[u8]) -> Option<Position> {
        let found = match self {
            Target::Key => leaf.search(key),
            Target::Before(rank) | Target::At(rank) if rank >= leaf.len() as u64 => return None,
            Target::Before(rank) => Err(rank as usize),
            Target::At(rank) => Ok(rank as usize),
            Target::End => Err(leaf.len()),
        };
        Some(match found {
            Ok(index) => Position::Entry(Step { node, index }),
            Err(index) => Position::Gap(Step { node, index }),
        })
    }
}

/// An index in a node.
#[derive(Clone, Copy)]
pub(super) struct Step {
    pub(super) node: NodeRef,
    pub(super) index: usize,
}

/// Where a descent has ended. The tree's `path` has the branches above.
#[derive(Clone, Copy)]
pub(super) enum Position {
    /// At this entry of a leaf.
    Entry(Step),
    /// In a leaf, before this index.
    Gap(Step),
    /// Beside the long leaf that the path leads to, which has not been loaded.
    BeforeLongLeaf,
    AfterLongLeaf,
}

impl Tree {
    #[inline]
    pub(super) fn pay_for_descent(&self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<()> {
        // With truncated separators, only the leaf compares all of a long key.
        let is_long = key.len() > separator::MAX_LEN;
        let (at_each_level, once) = if is_long { (separator::MAX_LEN, key.len()) } else { (key.len(), 0) };
        let levels = u64::from(self.nodes.root().height()) + 1;
        cx.spend(Limit::Work, levels * (WORK_PER_LEVEL + at_each_level as u64 / 4) + once as u64 / 4)
    }

    /// Pays the [work](Node::work) of a leaf, unless it is the root or the command has just paid for it.
    #[inline(always)]
    pub(super) fn pay_for_leaf(&mut self, cx: &mut Evaluation<'_>, leaf: NodeRef) -> Evaluated<()> {
        let is_paid = leaf == NodeRef::ROOT || !self.paid_leaves.insert(self.nodes.number(leaf));
        if is_paid { Ok(()) } else { cx.spend(Limit::Work, self.nodes.get(leaf).work()) }
    }

    /// Gives the root an index, if it was opened without one.
    #[inline(always)]
    pub(super) fn index_root(&mut self) -> Evaluated<()> {
        if self.nodes.ensure_root_index() { Ok(()) } else { Err(self.malformed().into()) }
    }

    /// Loads the nodes down to a target, and records the way in `path`.
    pub(super) fn descend(&mut self, cx: &mut Evaluation<'_>, mut target: Target, key: &[u8]) -> Evaluated<Position> {
        self.index_root()?;
        self.path.clear();
        let (mut at, mut count, mut node) = (NodeRef::ROOT, self.summary.len, self.nodes.root());
        while !node.is_leaf() {
            let index = match &mut target {
                Target::Key if key.len() < separator::TRUNCATED_LEN => node.floor(key),
                Target::Key => {
                    let index = self.route_long_key(cx, at, key)?;
                    node = self.nodes.get(at);
                    index
                }
                Target::Before(0) => 0,
                Target::Before(rank) | Target::At(rank) => {
                    let Some((index, within)) = node.route_rank(*rank, count) else {
                        return Err(self.malformed().into());
                    };
                    *rank = within;
                    index
                }
                Target::End => node.len() - 1,
            };
            self.path.push(Step { node: at, index });
            let (link, height) = (node.link(index), node.height());
            if link.is_long
                && let Some(position) = target.beside(node.entry(index).0, key)
            {
                return Ok(position);
            }
            at = self.nodes.load(cx, link, height)?;
            (count, node) = (link.count, self.nodes.get(at));
            if height == 1 && self.path.len() >= COLD_LEVELS && matches!(target, Target::Key) {
                node.prefetch();
            }
        }
        let position = target.in_leaf(at, node, key);
        self.pay_for_leaf(cx, at)?;
        position.ok_or_else(|| self.malformed().into())
    }

    /// Asks the CPU for the nodes in memory that searches for some keys will reach. It takes each step for all keys
    /// together, so that their cache misses overlap.
    pub(super) fn prefetch(&self, keys: &[impl AsRef<[u8]>]) {
        let root = self.nodes.root();
        let mut reached: SmallVec<_, PREFETCHED_KEYS> = keys.iter().map(|key| (key.as_ref(), root)).collect();
        for height in (0..root.height()).rev() {
            let links: SmallVec<_, PREFETCHED_KEYS> =
                reached.drain(..).map(|(key, node)| (key, node.link(node.floor(key)).number)).collect();
            reached.extend(links.into_iter().filter_map(|(key, it)| Some((key, self.nodes.get(self.nodes.find(it)?)))));
            reached.retain(|(_, node)| node.height() == height && node.len() > 0);
            reached.iter().filter(|_| height <= 1).for_each(|(_, node)| node.prefetch());
        }
    }

    /// Returns the index of a branch's child for a long key. Where a truncated bound does not decide, it compares the
    /// key with the first one of that child.
    #[cold]
    fn route_long_key(&mut self, cx: &mut Evaluation<'_>, at: NodeRef, key: &[u8]) -> Evaluated<usize> {
        let (mut low, mut high) = (1, self.nodes.get(at).len());
        while low < high {
            let (middle, branch) = (low.midpoint(high), self.nodes.get(at));
            let bound = branch.entry(middle).0;
            let mut is_before = key < bound;
            if separator::is_ambiguous(bound, key) {
                let (rank, count) = (branch.count_before(middle), branch.count());
                // A walk frees the long leaves that it has passed.
                self.walk_below(cx, at, count, rank..rank + 1, Order::Ascending, &mut |_, first, _| {
                    is_before = key < first;
                    Ok(Walk::On)
                })?;
            }
            (low, high) = if is_before { (low, middle) } else { (middle + 1, high) };
        }
        Ok(low - 1)
    }

    /// Returns the rank of a key, or as an error the number of smaller keys, like `slice::binary_search`.
    pub(in crate::command) fn search(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<Result<u64, u64>> {
        self.pay_for_descent(cx, key)?;
        let position = self.descend(cx, Target::Key, key)?;
        let before: u64 = self.path.iter().map(|step| self.nodes.get(step.node).count_before(step.index)).sum();
        Ok(match position {
            Position::Entry(step) => Ok(before + step.index as u64),
            Position::Gap(step) => Err(before + step.index as u64),
            Position::BeforeLongLeaf => Err(before),
            Position::AfterLongLeaf => Err(before + 1),
        })
    }

    /// Returns the number of keys that are smaller than `key`.
    pub(in crate::command) fn rank(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<u64> {
        self.search(cx, key).map(|(Ok(rank) | Err(rank))| rank)
    }

    /// Returns the key and value of the entry at a position, if there is one.
    #[inline]
    pub(super) fn entry_at(&self, position: Position) -> Option<(&[u8], &[u8])> {
        let Position::Entry(Step { node, index }) = position else { return None };
        Some(self.nodes.get(node).entry(index))
    }

    /// Returns the value of a key.
    pub(in crate::command) fn get(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<Option<&[u8]>> {
        self.pay_for_descent(cx, key)?;
        // Only a second search is worth an index.
        if !self.nodes.root().has_index() && !std::mem::replace(&mut self.was_searched, true) {
            return self.find_in_root(key);
        }
        let position = self.descend(cx, Target::Key, key)?;
        Ok(self.entry_at(position).map(|(_, value)| value))
    }

    /// Passes the entries of a root that is a leaf until it reaches a key.
    fn find_in_root(&self, key: &[u8]) -> Evaluated<Option<&[u8]>> {
        let (root, mut passed) = (self.nodes.root(), 0);
        for (other, value) in root.entries(0) {
            match compare_keys(other, key) {
                Ordering::Less => passed += 1,
                order => return Ok(order.is_eq().then_some(value)),
            }
        }
        if passed == root.len() { Ok(None) } else { Err(self.malformed().into()) }
    }

    /// Returns the key and value at a rank, which must exist.
    pub(in crate::command) fn at(&mut self, cx: &mut Evaluation<'_>, rank: u64) -> Evaluated<(&[u8], &[u8])> {
        self.pay_for_descent(cx, &[])?;
        let position = self.descend(cx, Target::At(rank), &[])?;
        self.entry_at(position).ok_or_else(|| self.malformed().into())
    }

    /// Visits the key and value at each of these ranks that exists.
    pub(in crate::command) fn walk(
        &mut self,
        cx: &mut Evaluation<'_>,
        ranks: Range<u64>,
        order: Order,
        mut visit: impl FnMut(&mut Evaluation<'_>, &[u8], &[u8]) -> Evaluated<Walk>,
    ) -> Evaluated<()> {
        self.pay_for_descent(cx, &[])?;
        let (len, mut passed, start, end) = (self.len(), 0, ranks.start, ranks.end.min(self.len()));
        let mut result = self.walk_below(cx, NodeRef::ROOT, len, ranks, order, &mut |cx, key, value| {
            passed += 1;
            visit(cx, key, value)
        });
        if let Err(Stop::Fault(fault)) = &mut result {
            // If a hand-off has not delivered a node, also ask for those ahead, which saves round trips to the donor.
            let beyond = READ_AHEAD_LEN / (self.data_len() / len + 1);
            let reach = (passed * (1 + READ_AHEAD_FACTOR)).min(end - start) + beyond;
            let ahead = match order {
                Order::Ascending => start + passed..start + reach,
                Order::Descending => end.saturating_sub(reach)..end.saturating_sub(passed),
            };
            add_missing(fault, &mut std::iter::once_with(|| self.load_ranks(cx, NodeRef::ROOT, len, ahead)));
        }
        result.map(drop)
    }

    /// Walks the subtree of a node that has `count` entries in its leaves.
    fn walk_below(
        &mut self,
        cx: &mut Evaluation<'_>,
        at: NodeRef,
        count: u64,
        ranks: Range<u64>,
        order: Order,
        visit: &mut Visitor<'_, Walk>,
    ) -> Evaluated<Walk> {
        let node = self.nodes.get(at);
        if node.is_leaf() {
            self.pay_for_leaf(cx, at)?;
            if order == Order::Descending {
                self.index_root()?;
            }
            let leaf = self.nodes.get(at);
            let indexes = leaf.indexes(&ranks);
            let mut ascending = leaf.entries(indexes.start);
            for index in indexes.rev() {
                let entry = if order == Order::Ascending { ascending.next() } else { Some(leaf.entry(index)) };
                let (key, value) = entry.ok_or_else(|| self.malformed())?;
                cx.spend(Limit::Work, WORK_PER_ENTRY)?;
                if visit(cx, key, value)? == Walk::Stop {
                    return Ok(Walk::Stop);
                }
            }
            return Ok(Walk::On);
        }
        let height = node.height();
        for (passed, child) in order.arrange(node.route_ranks(&ranks, count).into_iter()).enumerate() {
            let walk = self.pass_child(cx, &child, height, passed > 0, |tree, cx, at| {
                tree.walk_below(cx, at, child.link.count, child.ranks.clone(), order, visit)
            })?;
            if walk == Walk::Stop {
                return Ok(Walk::Stop);
            }
        }
        Ok(Walk::On)
    }

    /// Loads a child for a pass over its entries, and runs `pass`. A long pass must not fill the memory, so the child
    /// may be freed afterwards unless it has changed.
    #[inline(always)]
    pub(super) fn pass_child<T>(
        &mut self,
        cx: &mut Evaluation<'_>,
        child: &ChildRanks,
        parent_height: u8,
        follows_another: bool,
        pass: impl FnOnce(&mut Tree, &mut Evaluation<'_>, NodeRef) -> Evaluated<T>,
    ) -> Evaluated<T> {
        if follows_another {
            cx.spend(Limit::Work, WORK_PER_RECORD)?;
        }
        let may_be_freed = child.ranks == (0..child.link.count) && self.nodes.find(child.link.number).is_none();
        let at = self.nodes.load(cx, child.link, parent_height)?;
        let result = pass(self, cx, at)?;
        if may_be_freed && cx.work() > WORK_BEFORE_FREEING {
            self.nodes.unload(at);
        }
        Ok(result)
    }

    /// Loads the nodes that hold these ranks, below a node that has `count` entries in its leaves.
    fn load_ranks(&mut self, cx: &mut Evaluation<'_>, at: NodeRef, count: u64, ranks: Range<u64>) -> Evaluated<()> {
        let node = self.nodes.get(at);
        if node.is_leaf() {
            return cx.spend(Limit::Work, WORK_PER_RECORD + node.work());
        }
        let height = node.height();
        node.route_ranks(&ranks, count).into_iter().try_each(|ChildRanks { link, ranks, .. }| {
            let child = self.nodes.load(cx, link, height)?;
            self.load_ranks(cx, child, link.count, ranks)
        })
    }
}
