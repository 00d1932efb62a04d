//! The B+tree of every collection and chunked string. Its entries are pairs of byte strings, found by key or by rank.
//!
//! ```text
//! head (the user's key): root --> node (tree id, number) --> ... --> leaf        anchor (tree id): the user's key
//! ```
//!
//! A small collection is only a head. Nodes and anchors are ordinary records in spaces of their own, so they are spread
//! over the segments, compacted, copied and recovered like any key. A command [opens](Tree::open) a tree, changes it in
//! memory, and [saves](Tree::save) it, which turns each changed node into one effect. The families decide what the
//! entries mean. The tree reaches its records, and charges its work, through the command's [`Evaluation`].
//!
//! - **T1.** Only commands with the owner in their footprint touch its nodes.
//! - **T2.** Every change rewrites the head and the path to it. A link names the revision of its node, so a node that
//!   is too old or too new is detected ([`Fault::Missing`]). Only heads expire.
//! - **T3.** Node bytes are a function of the commands. Replies never depend on tree ids.
//! - **T4.** At most one head names a tree, and a tree that has lost its head never regains one. The anchor exists as
//!   long as the tree has nodes.

mod check;
mod node;
mod open;
mod orphan;
mod records;
mod resident;
mod separator;
#[cfg(test)]
mod tests;

pub(crate) use check::{CheckError, check_collection};
pub(crate) use open::OpenTrees;
pub use orphan::OrphanPart;
pub(in crate::command) use orphan::reap;
pub use records::{Head, NodeId, TreeId, max_record_value_len};
pub(crate) use resident::ResidentTrees;

use super::missing::add_missing;
use super::view::{Stored, Walk};
use super::{Evaluated, Evaluation, Stop};
use crate::command::range::Order;
use crate::command::reply::CommandError;
use crate::command::sizes::{ENTRY_MARGIN, Limit, max_entry_len, max_member_len};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, ValueType};
use crate::position::Revision;
use bytes::Bytes;
use node::{Edges, Node, Place};
use records::{Nodes, Saving, malformed};
use std::ops::Range;

/// The work of searching one node that is in memory, and of adding an entry at either end without a search.
const WORK_PER_LEVEL: u64 = 160;
const WORK_PER_PUSH: u64 = 96;
/// The work of passing one entry.
pub(in crate::command) const WORK_PER_ENTRY: u64 = 32;
/// A tree of more than about this many leaves is cleared by leaving its nodes to the reaper.
const MAX_CLEARED_LEAVES: u64 = 64;
/// Removing more entries than this at once may exceed the standard limit on work. Nothing tells beforehand how much a
/// trim removes, so the server cannot make it a call.
const LONG_REMOVAL: u64 = 1024;
/// A walk that misses a node also asks for this many times the entries that it has passed, and for this many bytes
/// beyond, which the next pops or pages will need.
const READ_AHEAD_FACTOR: u64 = 8;
const READ_AHEAD_LEN: u64 = 32 << 10;

/// A byte that is written may add this many to a tree in memory: buffers double, and a split leaves them half empty.
const GROWTH_FACTOR: usize = 4;

/// A decoded collection, which one command has to itself. A command must open a key only once if it changes it.
///
/// All methods charge their work to the command, and fail if that exceeds a limit or if a node cannot be read. Either
/// all keys of a tree are distinct and in ascending order, or all are empty, as in a list.
pub(in crate::command) struct Tree {
    owner: KeyBuf,
    value_type: ValueType,
    expires_at_ms: u64,
    /// The revision of the owner's record, if it has a visible one.
    revision: Option<Revision>,
    /// Whether it had just been written when it was decoded. A small collection is kept resident only then.
    is_hot: bool,
    metadata: Vec<u8>,
    len: u64,
    data_len: u64,
    root: Node,
    nodes: Nodes,
}

impl Tree {
    /// Opens the collection under a key, or an empty one if there is none. Fails if the key holds another type.
    pub(in crate::command) fn open(cx: &mut Evaluation<'_>, name: &Bytes, value_type: ValueType) -> Evaluated<Tree> {
        let Some(stored) = cx.typed(name, value_type)? else { return Ok(Tree::empty(cx, name, value_type)) };
        let key = Key::new(cx.database, name);
        let Some(mut tree) = cx.trees.as_mut().and_then(|trees| trees.take(key, stored.revision)) else {
            return Tree::decode(cx, name, stored);
        };
        tree.nodes.opening += 1;
        tree.expires_at_ms = stored.expires_at_ms;
        cx.spend(Limit::Work, tree.root.work())?;
        Ok(tree)
    }

    /// Creates an empty collection without an expiry. Saving it replaces whatever the key holds.
    pub(in crate::command) fn replacing(
        cx: &mut Evaluation<'_>,
        name: &Bytes,
        value_type: ValueType,
    ) -> Evaluated<Tree> {
        let mut tree =
            Tree { revision: cx.lookup(name)?.map(|stored| stored.revision), ..Tree::empty(cx, name, value_type) };
        tree.touch();
        Ok(tree)
    }

    fn empty(cx: &Evaluation<'_>, name: &Bytes, value_type: ValueType) -> Tree {
        Tree {
            // The name may be part of a long request, which a resident tree must not keep alive.
            owner: Key::new(cx.database, name).to_buf(),
            value_type,
            expires_at_ms: 0,
            revision: None,
            is_hot: false,
            metadata: Vec::new(),
            len: 0,
            data_len: 0,
            root: Node::default(),
            nodes: Nodes::default(),
        }
    }

    fn decode(cx: &mut Evaluation<'_>, name: &Bytes, stored: Stored<'_>) -> Evaluated<Tree> {
        let head = Head::decode(stored.value).ok_or_else(|| malformed(name))?;
        let root = Node::decode(head.root).filter(|(root, _)| root.is_leaf() == head.tree.is_none());
        let (root, len) = root.ok_or_else(|| malformed(name))?;
        cx.spend(Limit::Work, root.work())?;
        let nodes = Nodes::of(&head);
        nodes.add_memory(root.memory());
        Ok(Tree {
            expires_at_ms: stored.expires_at_ms,
            revision: Some(stored.revision),
            is_hot: stored.revision.is_shortly_before(cx.context.revision),
            metadata: head.metadata.to_vec(),
            len,
            data_len: head.data_len,
            root,
            nodes,
            ..Tree::empty(cx, name, stored.value_type)
        })
    }

    /// Writes a copy of a collection, including its nodes and its expiry, under `name`.
    pub(in crate::command) fn copy(cx: &mut Evaluation<'_>, stored: Stored<'_>, name: &Bytes) -> Evaluated<()> {
        let mut tree = Tree::decode(cx, name, stored)?;
        tree.root.detach(cx, &tree.nodes)?;
        tree.nodes = Nodes::default();
        tree.save_counting(cx, Head::of(stored).map_or(0, |head| head.elements))
    }

    /// Returns the name of the collection's key.
    pub(in crate::command) fn name(&self) -> &[u8] {
        &self.owner.name
    }

    /// Returns whether the key existed when it was opened.
    pub(in crate::command) fn exists(&self) -> bool {
        self.revision.is_some()
    }

    /// Returns the number of entries.
    pub(in crate::command) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the bytes of all keys and values.
    pub(in crate::command) fn data_len(&self) -> u64 {
        self.data_len
    }

    /// Returns the few bytes that the collection's type keeps in the head. They are empty at first.
    pub(in crate::command) fn metadata(&self) -> &[u8] {
        &self.metadata
    }

    pub(in crate::command) fn set_metadata(&mut self, metadata: Vec<u8>) {
        self.metadata = metadata;
        self.touch();
    }

    /// Sets the expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub(in crate::command) fn set_expiry(&mut self, expires_at_ms: u64) {
        self.expires_at_ms = expires_at_ms;
        self.touch();
    }

    /// Makes saving rewrite the head, which `WATCH` notices, even if nothing changes.
    pub(in crate::command) fn touch(&mut self) {
        self.root.is_changed = true;
    }

    /// Returns an estimate of the bytes that it takes in memory.
    fn memory(&self) -> usize {
        size_of::<Tree>() + self.owner.name.len() + self.metadata.len() + self.nodes.memory()
    }

    /// Frees the leaves of a tree that has been saved. The branches are a small part, and every command needs them.
    fn evict_leaves(&mut self) {
        self.nodes.set_memory(self.root.evict_leaves());
    }

    /// Returns the fault for an entry or metadata that the collection's type cannot decode.
    pub(in crate::command) fn malformed(&self) -> Fault {
        malformed(&self.owner.name)
    }

    #[inline]
    fn pay_for_descent(&self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<()> {
        // With truncated separators, only the leaf compares all of a long key.
        let is_long = key.len() > separator::MAX_LEN;
        let (at_each_level, once) = if is_long { (separator::MAX_LEN, key.len()) } else { (key.len(), 0) };
        cx.spend(Limit::Work, self.root.levels() * (WORK_PER_LEVEL + at_each_level as u64 / 4) + once as u64 / 4)
    }

    /// Returns the rank of a key, or as an error the number of smaller keys, like `slice::binary_search`.
    pub(in crate::command) fn search(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<Result<u64, u64>> {
        self.pay_for_descent(cx, key)?;
        self.root.rank(cx, &self.nodes, key)
    }

    /// Returns the number of keys that are smaller than `key`.
    pub(in crate::command) fn rank(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<u64> {
        self.search(cx, key).map(|(Ok(rank) | Err(rank))| rank)
    }

    /// Returns the value of a key.
    pub(in crate::command) fn get(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<Option<&[u8]>> {
        self.pay_for_descent(cx, key)?;
        self.root.get(cx, &self.nodes, key)
    }

    /// Returns the key and value at a rank, which must exist.
    pub(in crate::command) fn at(&mut self, cx: &mut Evaluation<'_>, rank: u64) -> Evaluated<(&[u8], &[u8])> {
        if rank >= self.len {
            return Err(self.malformed().into());
        }
        self.pay_for_descent(cx, &[])?;
        self.root.at(cx, &self.nodes, rank)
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
        let (mut passed, start, end) = (0, ranks.start, ranks.end.min(self.len));
        let mut result = self.root.walk(cx, &self.nodes, ranks, order, &mut |cx, key, value| {
            passed += 1;
            visit(cx, key, value)
        });
        if let Err(Stop::Fault(fault)) = &mut result {
            let beyond = READ_AHEAD_LEN / (self.data_len / self.len + 1);
            let reach = (passed * (1 + READ_AHEAD_FACTOR)).min(end - start) + beyond;
            let ahead = match order {
                Order::Ascending => start + passed..start + reach,
                Order::Descending => end.saturating_sub(reach)..end - passed,
            };
            add_missing(fault, &mut std::iter::once_with(|| self.root.load_ranks(cx, &self.nodes, ahead)));
        }
        result.map(drop)
    }

    /// Sets the value of a key. Returns whether the key is new.
    pub(in crate::command) fn put(&mut self, cx: &mut Evaluation<'_>, key: &[u8], value: &[u8]) -> Evaluated<bool> {
        self.write(cx, Place::ByKey, key, value)
    }

    /// Appends an entry, whose key must be greater than all others, or empty. This is much cheaper than [`Tree::put`].
    pub(in crate::command) fn push(&mut self, cx: &mut Evaluation<'_>, key: &[u8], value: &[u8]) -> Evaluated<()> {
        self.write(cx, Place::Last, key, value).map(drop)
    }

    /// Inserts an entry with an empty key at a rank of at most [`Tree::len`].
    pub(in crate::command) fn insert_at(&mut self, cx: &mut Evaluation<'_>, rank: u64, value: &[u8]) -> Evaluated<()> {
        let place = if rank < self.len { Place::Before(rank) } else { Place::Last };
        self.write(cx, place, &[], value).map(drop)
    }

    /// Replaces the entry at a rank below [`Tree::len`] by one with an empty key.
    pub(in crate::command) fn replace_at(&mut self, cx: &mut Evaluation<'_>, rank: u64, value: &[u8]) -> Evaluated<()> {
        self.write(cx, Place::At(rank), &[], value).map(drop)
    }

    fn write(&mut self, cx: &mut Evaluation<'_>, place: Place, key: &[u8], value: &[u8]) -> Evaluated<bool> {
        let len = key.len() + value.len();
        // No limit is lower than this.
        if len > ENTRY_MARGIN / 4 {
            check_entry(cx, key.len(), value.len())?;
        }
        match place {
            Place::Last | Place::Before(0) => cx.spend(Limit::Work, WORK_PER_PUSH + len as u64)?,
            _ => self.pay_for_descent(cx, key).and_then(|()| cx.spend(Limit::Work, len as u64))?,
        }
        let replaced_len = self.root.write(cx, &self.nodes, place, (key, value), Edges::BOTH)?;
        self.root.grow(cx);
        self.nodes.add_memory(GROWTH_FACTOR * (len + 4));
        self.len += u64::from(replaced_len.is_none());
        self.data_len = self.data_len.saturating_add_signed(len as i64 - replaced_len.unwrap_or(0) as i64);
        Ok(replaced_len.is_none())
    }

    /// Removes a key. Returns whether it existed.
    pub(in crate::command) fn remove(&mut self, cx: &mut Evaluation<'_>, key: &[u8]) -> Evaluated<bool> {
        let Ok(rank) = self.search(cx, key)? else { return Ok(false) };
        self.remove_ranks(cx, rank..rank + 1).map(|()| true)
    }

    /// Removes the entries at those of these ranks that exist.
    pub(in crate::command) fn remove_ranks(&mut self, cx: &mut Evaluation<'_>, ranks: Range<u64>) -> Evaluated<()> {
        let is_large = self.len.min(self.data_len / node::max_len(cx) as u64) > MAX_CLEARED_LEAVES;
        if is_large && ranks.start == 0 && ranks.end >= self.len {
            (self.root, self.nodes, self.len, self.data_len) = Default::default();
            self.touch();
            return Ok(());
        }
        if ranks.end.min(self.len) > ranks.start.saturating_add(LONG_REMOVAL) {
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
        let removed = self.root.remove_if(cx, &mut self.nodes, ranks, &mut |cx, key, value| {
            let is_removed = select(cx, key, value)?;
            self.data_len = self.data_len.saturating_sub(u64::from(is_removed) * (key.len() + value.len()) as u64);
            Ok(is_removed)
        })?;
        if removed > 0 {
            self.len -= removed;
            self.root.shrink(cx, &mut self.nodes)?;
        }
        Ok(removed)
    }

    /// Writes what has changed, if anything. An empty collection is deleted, unless it is a stream.
    pub(in crate::command) fn save(self, cx: &mut Evaluation<'_>) -> Evaluated<()> {
        let elements = self.len;
        self.save_counting(cx, elements)
    }

    /// Like [`Tree::save`], for a type whose entries are not its [elements](Head::elements).
    pub(in crate::command) fn save_counting(mut self, cx: &mut Evaluation<'_>, elements: u64) -> Evaluated<()> {
        // The nodes of a large change are freed as they are written.
        let stays_open = cx.trees.is_some() && cx.work() <= open::MAX_WORK;
        if !self.root.is_changed {
            // The command may have replaced the key, or opened it twice.
            if self.exists()
                && !cx.has_effects()
                && let Some(trees) = &mut cx.trees
            {
                trees.remove(self.owner.as_key());
                trees.keep(self);
            }
            return Ok(());
        }
        self.nodes.delete_removed(cx, self.root.is_leaf())?;
        if self.len == 0 && self.value_type != ValueType::Stream {
            return if self.exists() { cx.delete_record(self.owner) } else { Ok(()) };
        }
        let saving = match (stays_open, cx.pending_since()) {
            (false, _) => Saving::Free,
            (true, None) => Saving::Keep,
            (true, Some(_)) => Saving::Pending,
        };
        self.root.save_children(cx, &mut self.nodes, &self.owner, saving)?;
        let head = self.nodes.encode_head(elements, self.data_len, &self.metadata, &self.root);
        cx.put_record(self.owner.clone(), self.value_type, head, self.expires_at_ms)?;
        if stays_open && let Some(trees) = &mut cx.trees {
            if saving == Saving::Pending {
                trees.pending_tree = trees.pending_tree.or(self.nodes.tree());
            }
            self.root.is_changed = false;
            self.revision = Some(cx.context.revision);
            trees.keep(self);
        }
        Ok(())
    }
}

/// Checks the lengths of an entry's key and value.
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
