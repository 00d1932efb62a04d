//! Adds, replaces and removes the entries of a tree. A change first descends to its leaf, which leaves the branches on
//! the way in `path`, and then updates them from the bottom up. For each child, a branch has a *lower bound* of its
//! keys, and a *link* with its number, count of entries and revision.
//!
//! Nodes split when they outgrow [`max_len`], and are deleted when they are empty. They never merge: a sparse node is
//! only as long as its entries.
//!
//! A long entry does not burden the others:
//!
//! - A lower bound that would be long is [truncated](super::separator), so branches stay short.
//! - The link to a [long leaf](Link::is_long) holds the start of its only key, even for the first child. Searches and
//!   writes beside that entry need not load it.

use super::node::{LINK_LEN, Link, Node, NodeRef};
use super::nodes::Nodes;
use super::search::{PREFETCHED_KEYS, Position, Step, Target, Visitor};
use super::{Tree, WORK_PER_ENTRY, separator};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::reply::CommandError;
use crate::command::sizes::{ENTRY_MARGIN, Limit, max_entry_len, max_member_len};
use smallvec::SmallVec;
use std::ops::Range;

/// The work of writing an entry whose position is known, apart from its bytes.
const WORK_PER_WRITE: u64 = 96;
/// A leaf is long from this many times [`max_len`]: 16 KiB.
const LONG_LEAF_FACTOR: usize = 16;
/// The fewest bytes of a long leaf's key that its link holds. They cover a hash, a score or a stream id.
const LONG_LEAF_PREFIX_LEN: usize = 32;
/// A tree of more than about this many leaves is cleared by abandoning its nodes, which the leader frees later.
const MAX_CLEARED_LEAVES: u64 = 64;
/// Removing more entries than this at once may exceed the standard limit on work. Nothing tells beforehand how much a
/// trim removes, so the server cannot send it to the leader as a large call.
const LONG_REMOVAL: u64 = 1024;

/// Returns the bytes above which a node splits: 1 KiB. Only tests limit values to less than 1 MiB, and so get deep
/// trees from a few entries.
#[inline]
fn max_len(cx: &Evaluation<'_>) -> usize {
    (cx.context.max_value_len >> 10).clamp(32, 1 << 10)
}

/// Returns whether the head has space for a root: 4 KiB for a leaf, which saves small collections all other records.
#[inline]
fn fits_in_head(cx: &Evaluation<'_>, root: &Node) -> bool {
    match root.is_leaf() {
        true => root.encoded_len() <= (cx.context.max_value_len >> 8).clamp(32, 4 << 10),
        false => root.encoded_len() <= max_len(cx).max(4 * LINK_LEN),
    }
}

/// The place of one key in a tree, which can be read and then written without a second search.
pub(in crate::command) struct Cursor<'t> {
    tree: &'t mut Tree,
    key: &'t [u8],
    position: Position,
}

impl Cursor<'_> {
    /// Returns the key's value, if it has one.
    #[inline]
    pub(in crate::command) fn value(&self) -> Option<&[u8]> {
        self.tree.entry_at(self.position).map(|(_, value)| value)
    }

    /// Sets the key's value.
    #[inline]
    pub(in crate::command) fn set(self, cx: &mut Evaluation<'_>, value: &[u8]) -> Evaluated<()> {
        pay_for_entry(cx, self.key, value)?;
        self.tree.write(cx, self.position, (self.key, value));
        Ok(())
    }

    /// Removes the key. Returns whether it existed.
    pub(in crate::command) fn remove(self, cx: &mut Evaluation<'_>) -> Evaluated<bool> {
        let (Position::Entry(Step { node, index }), tree) = (self.position, self.tree) else { return Ok(false) };
        cx.spend(Limit::Work, WORK_PER_WRITE)?;
        tree.remove_from_leaf(node, index..index + 1);
        let mut child = node;
        while let Some(step) = tree.path.pop() {
            tree.relink_after_removal(cx, step, child, 1);
            child = step.node;
        }
        tree.shrink(cx).map(|()| true)
    }
}

/// Writing entries.
impl Tree {
    /// Searches for a key.
    #[inline]
    pub(in crate::command) fn seek<'t>(&'t mut self, cx: &mut Evaluation<'_>, key: &'t [u8]) -> Evaluated<Cursor<'t>> {
        self.pay_for_descent(cx, key)?;
        Ok(Cursor { position: self.descend(cx, Target::Key, key)?, tree: self, key })
    }

    /// Sets the value of a key. Returns whether the key is new.
    pub(in crate::command) fn put(&mut self, cx: &mut Evaluation<'_>, key: &[u8], value: &[u8]) -> Evaluated<bool> {
        let cursor = self.seek(cx, key)?;
        let is_new = !matches!(cursor.position, Position::Entry(_));
        cursor.set(cx, value).map(|()| is_new)
    }

    /// Appends an entry, whose key must be greater than all others, or empty. This is much cheaper than [`Tree::put`].
    pub(in crate::command) fn push(&mut self, cx: &mut Evaluation<'_>, key: &[u8], value: &[u8]) -> Evaluated<()> {
        self.write_to(cx, Target::End, (key, value))
    }

    /// Inserts an entry with an empty key at a rank of at most [`Tree::len`].
    pub(in crate::command) fn insert_at(&mut self, cx: &mut Evaluation<'_>, rank: u64, value: &[u8]) -> Evaluated<()> {
        self.write_to(cx, if rank < self.len() { Target::Before(rank) } else { Target::End }, (&[], value))
    }

    /// Replaces the entry at a rank below [`Tree::len`] by one with an empty key.
    pub(in crate::command) fn replace_at(&mut self, cx: &mut Evaluation<'_>, rank: u64, value: &[u8]) -> Evaluated<()> {
        self.write_to(cx, Target::At(rank), (&[], value))
    }

    #[inline]
    fn write_to(&mut self, cx: &mut Evaluation<'_>, target: Target, (key, value): (&[u8], &[u8])) -> Evaluated<()> {
        pay_for_entry(cx, key, value)?;
        if !matches!(target, Target::End | Target::Before(0)) {
            self.pay_for_descent(cx, key)?;
        }
        let position = self.descend(cx, target, key)?;
        self.write(cx, position, (key, value));
        Ok(())
    }

    /// Writes an entry where the last descent has ended, and updates the branches on its path. Nothing here can fail.
    fn write(&mut self, cx: &Evaluation<'_>, position: Position, entry @ (key, value): (&[u8], &[u8])) {
        self.touch();
        let added = u64::from(!matches!(position, Position::Entry(_)));
        self.summary.len += added;
        self.summary.data_len = self.summary.data_len.saturating_add((key.len() + value.len()) as u64);
        // The bytes of the node that has just changed. The loop below splits it if it is too long, and then moves up.
        let mut changed_len = match (position, self.path.last().copied()) {
            (Position::Entry(Step { node, index }), _) => {
                let mut leaf = self.nodes.change(node);
                let (old_key, old_value) = leaf.entry(index);
                self.summary.data_len = self.summary.data_len.saturating_sub((old_key.len() + old_value.len()) as u64);
                leaf.remove(index..index + 1);
                leaf.insert(index, entry);
                leaf.encoded_len()
            }
            (Position::Gap(step), Some(parent)) if self.needs_new_leaf(cx, step, entry) => {
                let leaf = self.nodes.get(step.node);
                match step.index.checked_sub(1) {
                    None => self.add_leaf_before(cx, parent, separator::between(key, leaf.entry(0).0).to_vec(), entry),
                    Some(last) => self.add_leaf_after(cx, parent, separator::between(leaf.entry(last).0, key), entry),
                }
            }
            (Position::Gap(Step { node, index }), _) => {
                let mut leaf = self.nodes.change(node);
                leaf.insert(index, entry);
                leaf.encoded_len()
            }
            (Position::BeforeLongLeaf, Some(parent)) => {
                self.add_leaf_before(cx, parent, self.nodes.get(parent.node).entry(parent.index).0.to_vec(), entry)
            }
            (Position::AfterLongLeaf, Some(parent)) => {
                let prefix = self.nodes.get(parent.node).entry(parent.index).0;
                self.add_leaf_after(cx, parent, separator::between(prefix, key), entry)
            }
            (Position::BeforeLongLeaf | Position::AfterLongLeaf, None) => unreachable!("a long leaf has a parent"),
        };
        let max_len = max_len(cx);
        while let Some(step) = self.path.pop() {
            let mut branch = self.nodes.change(step.node);
            // `relink` returns whether the child was a long leaf. `split_child` also brings that mark up to date.
            let needs_split = branch.relink(step.index, added as i64, cx.context.revision) || changed_len > max_len;
            changed_len = branch.encoded_len();
            if needs_split {
                self.split_child(cx, step);
                changed_len = self.nodes.get(step.node).encoded_len();
            }
        }
        if !fits_in_head(cx, self.nodes.root()) {
            self.grow(cx);
        }
    }

    /// Returns whether an entry for this gap starts a leaf of its own. It does so beside a full leaf at either end of
    /// the tree, so that appends leave full leaves behind. It also does so beside a leaf with one entry, which may be
    /// huge and must not be rewritten.
    #[inline]
    fn needs_new_leaf(&self, cx: &Evaluation<'_>, gap: Step, (key, value): (&[u8], &[u8])) -> bool {
        let leaf = self.nodes.get(gap.node);
        if leaf.encoded_len() + key.len() + value.len() + 4 <= max_len(cx) || leaf.len() == 0 {
            return false;
        }
        let is_last = |step: &Step| step.index + 1 == self.nodes.get(step.node).len();
        leaf.len() == 1
            || gap.index == 0 && self.path.iter().all(|step| step.index == 0)
            || gap.index == leaf.len() && self.path.iter().all(is_last)
    }

    /// Adds a leaf with one entry before a child, whose lower bound becomes `separator`. Returns as
    /// [`Tree::add_leaf`].
    fn add_leaf_before(&mut self, cx: &Evaluation<'_>, at: Step, separator: Vec<u8>, entry: (&[u8], &[u8])) -> usize {
        let mut branch = self.nodes.change(at.node);
        let bound = if at.index == 0 { Vec::new() } else { branch.entry(at.index).0.to_vec() };
        branch.set_key(at.index, &separator);
        self.add_leaf(cx, at, &bound, entry)
    }

    /// Adds a leaf with one entry and the lower bound `separator` after a child. Returns as [`Tree::add_leaf`].
    fn add_leaf_after(&mut self, cx: &Evaluation<'_>, at: Step, separator: &[u8], entry: (&[u8], &[u8])) -> usize {
        self.add_leaf(cx, Step { index: at.index + 1, ..at }, separator, entry)
    }

    /// Adds a leaf with one entry to the last branch of the path. That branch is then up to date, so it is removed from
    /// the path. Returns its length in bytes.
    fn add_leaf(&mut self, cx: &Evaluation<'_>, at: Step, bound: &[u8], entry: (&[u8], &[u8])) -> usize {
        let mut leaf = Node::new(0, max_len(cx));
        leaf.insert(0, entry);
        self.adopt(cx, at, bound, leaf);
        self.mark_long_leaf(cx, at);
        self.path.pop();
        self.nodes.get(at.node).encoded_len()
    }

    /// Creates a node, and inserts its link into a branch.
    fn adopt(&mut self, cx: &Evaluation<'_>, at: Step, bound: &[u8], child: Node) -> NodeRef {
        let (count, child) = (child.count(), self.nodes.create(child));
        let link = Link { number: self.nodes.number(child), count, revision: cx.context.revision, is_long: false };
        self.nodes.change(at.node).insert(at.index, (bound, &link.encode()));
        child
    }

    /// Returns the link at a step, and its child, which the command has changed.
    fn changed_child(&self, at: Step) -> (Link, NodeRef) {
        let link = self.nodes.get(at.node).link(at.index);
        (link, self.nodes.find(link.number).expect("a changed node is in memory"))
    }

    /// Halves a changed child until each part fits or is as small as its kind allows: one entry, or fewer than four
    /// links.
    #[inline(never)]
    fn split_child(&mut self, cx: &Evaluation<'_>, at: Step) {
        let (link, child) = self.changed_child(at);
        let left = self.nodes.get(child);
        let (len, min) = (left.len(), if left.is_leaf() { 1 } else { 2 });
        if left.encoded_len() <= max_len(cx) || len < 2 * min {
            return self.mark_long_leaf(cx, at);
        }
        let middle = left.middle().clamp(min, len - min);
        let bound = match left.is_leaf() {
            true => separator::between(left.entry(middle - 1).0, left.entry(middle).0).to_vec(),
            false => left.entry(middle).0.to_vec(),
        };
        let (right, count, next) =
            (left.copy_from(middle), left.count_before(middle), Step { index: at.index + 1, ..at });
        let is_branch = !right.is_leaf();
        self.nodes.change(child).remove(middle..len);
        self.nodes.change(at.node).set_link(at.index, Link { count, ..link });
        let right = self.adopt(cx, next, &bound, right);
        if is_branch {
            self.nodes.change(right).clear_first_key();
        }
        self.split_child(cx, next);
        self.split_child(cx, at);
    }

    /// Makes the link to a changed child tell whether that is a long leaf.
    fn mark_long_leaf(&mut self, cx: &Evaluation<'_>, at: Step) {
        let (link, child) = self.changed_child(at);
        let (child, bound) = (self.nodes.get(child), self.nodes.get(at.node).entry(at.index).0);
        let is_long = child.is_leaf() && child.len() == 1 && child.encoded_len() > LONG_LEAF_FACTOR * max_len(cx);
        // A long leaf's bound is the start of its key. The first child of a branch otherwise has none.
        let bound = match (is_long, link.is_long) {
            (false, false) => return,
            (false, true) if at.index == 0 => Vec::new(),
            (false, true) => bound.to_vec(),
            (true, _) => {
                let key = child.entry(0).0;
                separator::bounded(key.get(..bound.len().max(LONG_LEAF_PREFIX_LEN)).unwrap_or(key)).to_vec()
            }
        };
        let mut branch = self.nodes.change(at.node);
        branch.set_key(at.index, &bound);
        branch.set_link(at.index, Link { is_long, ..link });
    }

    /// Adds levels above the root until it fits in the head.
    #[cold]
    fn grow(&mut self, cx: &Evaluation<'_>) {
        while !fits_in_head(cx, self.nodes.root()) {
            let (height, first) = (self.nodes.root().height() + 1, Step { node: NodeRef::ROOT, index: 0 });
            let child = self.nodes.change(NodeRef::ROOT).replace(Node::new(height, 0));
            self.adopt(cx, first, &[], child);
            self.split_child(cx, first);
        }
    }
}

/// Removing entries.
impl Tree {
    /// Removes a key. Returns whether it existed.
    pub(in crate::command) fn remove(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<bool> {
        self.seek(cx, key)?.remove(cx)
    }

    /// Removes those of these keys that exist.
    pub(in crate::command) fn remove_each(
        &mut self,
        cx: &mut Evaluation<'_>,
        keys: &[impl AsRef<[u8]>],
    ) -> Evaluated<()> {
        keys.iter().enumerate().try_each(|(index, key)| {
            if index % PREFETCHED_KEYS == 0 && keys.len() > 1 {
                self.prefetch(&keys[index..keys.len().min(index + PREFETCHED_KEYS)]);
            }
            self.remove(cx, key.as_ref()).map(drop)
        })
    }

    /// Removes the entries at those of these ranks that exist.
    pub(in crate::command) fn remove_ranks(&mut self, cx: &mut Evaluation<'_>, ranks: Range<u64>) -> Evaluated<()> {
        if ranks.is_empty() {
            return Ok(());
        }
        let is_all = ranks.start == 0 && ranks.end >= self.len();
        if is_all && self.len().min(self.data_len() / max_len(cx) as u64) > MAX_CLEARED_LEAVES {
            // The nodes that stay behind must be written, and must not have this command's changes. A resident tree,
            // which is one with a journal, cannot ensure that.
            if self.nodes.has_journal() {
                return Err(self.needs_private_copy().into());
            }
            (self.nodes, self.summary.len, self.summary.data_len) = (Nodes::default(), 0, 0);
            self.touch();
            return Ok(());
        }
        if ranks.end.min(self.len()) > ranks.start.saturating_add(LONG_REMOVAL) {
            cx.allow_long_removal();
        }
        self.remove_if(cx, ranks, |_, _, _| Ok(true)).map(drop)
    }

    /// Visits these ranks in ascending order, and removes the entries that `select` picks. Returns their number. This
    /// takes one pass, so it is much cheaper than removing many neighbors one by one.
    pub(in crate::command) fn remove_if(
        &mut self,
        cx: &mut Evaluation<'_>,
        ranks: Range<u64>,
        mut select: impl FnMut(&mut Evaluation<'_>, &[u8], &[u8]) -> Evaluated<bool>,
    ) -> Evaluated<u64> {
        self.pay_for_descent(cx, &[])?;
        self.index_root()?;
        let removed = self.remove_below(cx, NodeRef::ROOT, self.len(), ranks, &mut select)?;
        if removed > 0 {
            self.shrink(cx)?;
        }
        Ok(removed)
    }

    /// Removes entries below a node that has `count` in its leaves, and returns their number. It may become empty.
    fn remove_below(
        &mut self,
        cx: &mut Evaluation<'_>,
        node: NodeRef,
        count: u64,
        ranks: Range<u64>,
        select: &mut Visitor<'_, bool>,
    ) -> Evaluated<u64> {
        let branch = self.nodes.get(node);
        if branch.is_leaf() {
            self.pay_for_leaf(cx, node)?;
            return self.select_in_leaf(cx, node, ranks, select);
        }
        let (height, len, mut removed) = (branch.height(), branch.len(), 0);
        branch.route_ranks(&ranks, count).into_iter().enumerate().try_each(|(passed, part)| {
            self.pass_child(cx, &part, height, passed > 0, |tree, cx, child| {
                if let count @ 1.. = tree.remove_below(cx, child, part.link.count, part.ranks.clone(), select)? {
                    // Children that this pass has deleted shift the later links.
                    let index = part.index - (len - tree.nodes.get(node).len());
                    tree.relink_after_removal(cx, Step { node, index }, child, count);
                    removed += count;
                }
                Ok(())
            })
        })?;
        Ok(removed)
    }

    /// Removes those entries of a leaf at these ranks that `select` picks, and returns their number.
    fn select_in_leaf(
        &mut self,
        cx: &mut Evaluation<'_>,
        node: NodeRef,
        ranks: Range<u64>,
        select: &mut Visitor<'_, bool>,
    ) -> Evaluated<u64> {
        let (leaf, mut runs) = (self.nodes.get(node), SmallVec::<Range<usize>, 4>::new());
        let indexes = leaf.indexes(&ranks);
        cx.spend(Limit::Work, WORK_PER_ENTRY * indexes.len() as u64)?;
        for index in indexes {
            let (key, value) = leaf.entry(index);
            match (select(cx, key, value)?, runs.last_mut()) {
                (false, _) => {}
                (true, Some(run)) if run.end == index => run.end += 1,
                (true, _) => runs.push(index..index + 1),
            }
        }
        runs.iter().rev().for_each(|run| self.remove_from_leaf(node, run.clone()));
        Ok(runs.iter().map(|run| run.len() as u64).sum())
    }

    fn remove_from_leaf(&mut self, node: NodeRef, indexes: Range<usize>) {
        self.touch();
        let mut leaf = self.nodes.change(node);
        let entries = indexes.clone().map(|index| leaf.entry(index));
        let data_len: usize = entries.map(|(key, value)| key.len() + value.len()).sum();
        self.summary.len = self.summary.len.saturating_sub(indexes.len() as u64);
        self.summary.data_len = self.summary.data_len.saturating_sub(data_len as u64);
        leaf.remove(indexes);
    }

    /// Updates the link to a child that has lost `removed` entries, or deletes the child if it is empty.
    fn relink_after_removal(&mut self, cx: &Evaluation<'_>, at: Step, child: NodeRef, removed: u64) {
        if self.nodes.get(child).len() > 0 {
            self.nodes.change(at.node).relink(at.index, -(removed as i64), cx.context.revision);
            return;
        }
        self.nodes.delete(child);
        let mut branch = self.nodes.change(at.node);
        branch.remove(at.index..at.index + 1);
        if at.index == 0 && branch.len() > 0 {
            branch.clear_first_key();
        }
    }

    /// Removes the levels that the root no longer needs.
    fn shrink(&mut self, cx: &Evaluation<'_>) -> Evaluated<()> {
        loop {
            let root = self.nodes.root();
            let new_root = match (root.height(), root.len()) {
                (1.., 0) => Node::default(),
                (height @ 1.., 1) if !root.link(0).is_long => {
                    let link = root.link(0);
                    let child = self.nodes.load(cx, link, height)?;
                    if !fits_in_head(cx, self.nodes.get(child)) {
                        return Ok(());
                    }
                    self.nodes.delete(child);
                    self.nodes.get(child).clone()
                }
                _ => return Ok(()),
            };
            self.nodes.change(NodeRef::ROOT).replace(new_root);
        }
    }

    /// Loads all nodes below one, and marks them as changed, so that saving writes a whole copy of the tree.
    pub(super) fn change_all_below(&mut self, cx: &mut Evaluation<'_>, node: NodeRef) -> Evaluated<()> {
        let branch = self.nodes.change(node);
        let (height, children) = (branch.height(), if branch.is_leaf() { 0 } else { branch.len() });
        (0..children).try_each(|index| {
            let link = self.nodes.get(node).link(index);
            let child = self.nodes.load(cx, link, height)?;
            cx.spend(Limit::Work, 2 * self.nodes.get(child).work())?;
            self.nodes.change(node).relink(index, 0, cx.context.revision);
            self.change_all_below(cx, child)
        })
    }
}

/// Checks the lengths of an entry's key and value, and pays for writing it.
#[inline]
fn pay_for_entry(cx: &mut Evaluation<'_>, key: &[u8], value: &[u8]) -> Evaluated<()> {
    let len = key.len() + value.len();
    // No limit is lower than this.
    if len > ENTRY_MARGIN / 4 {
        check_entry(cx, key.len(), value.len())?;
    }
    cx.spend(Limit::Work, WORK_PER_WRITE + len as u64)
}

fn check_entry(cx: &Evaluation<'_>, key_len: usize, value_len: usize) -> Result<(), CommandError> {
    let (max, len) = (cx.context.max_value_len, key_len + value_len);
    let (max_member_len, max_entry_len) = (max_member_len(max), max_entry_len(max));
    let text = if value_len > max + ENTRY_MARGIN {
        return Err(CommandError::ValueTooLong { len: value_len as u64, max });
    } else if key_len > max_member_len + ENTRY_MARGIN {
        format!("a field, member or name may have at most {max_member_len} bytes")
    } else if len > max_entry_len + ENTRY_MARGIN {
        format!("a field and its value together may have at most {max_entry_len} bytes")
    } else {
        return Ok(());
    };
    Err(CommandError::TooLarge(text.into()))
}
