//! The records of a tree: its head, its nodes and its anchor.
//!
//! | record | space | key | value |
//! | --- | --- | --- | --- |
//! | head | a database | the user's | 0, or 1, tree id, last node number; elements, data length, metadata, root node |
//! | node | 16 | tree id, number (6 bytes) | height (1 byte, 0 for a leaf), entries |
//! | anchor | 17 | tree id | the head's database (1 byte) and name |
//!
//! Numbers are varints, or big-endian where a size is given. The metadata and the entries are prefixed with their
//! length in bytes. Heads and nodes are padded with zeros, because only a record of equal length is updated in place.

use super::node::{Link, Node};
use crate::command::encoding::varint;
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Effect, Evaluated, Evaluation};
use crate::command::sizes::{CHUNK_LEN, ENTRY_MARGIN, HIGHEST_MAX_VALUE_LEN, Limit, MAX_KEY_LEN, max_entry_len};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space, ValueType};
use crate::position::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::path::Path;

/// Records are padded to a power of two up to this length, and beyond it to a multiple of it.
const PADDING_STEP: usize = 256;

/// Returns the length in bytes that no record's value exceeds. A node holds more than its longest element, an
/// anchor holds a key, and a delivery's record holds an element and a key.
pub const fn max_record_value_len(max_value_len: usize) -> usize {
    max_entry_len(max_value_len) + ENTRY_MARGIN + MAX_KEY_LEN
}

/// Identifies a tree with nodes: the revision that wrote its first node (8 bytes), and an ordinal within that revision
/// (4 bytes). It is the anchor's key, and the prefix of the nodes' keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TreeId([u8; 12]);

impl TreeId {
    pub(in crate::command) fn new(revision: Revision, ordinal: u32) -> TreeId {
        let [_, _, _, _, id @ ..] = (u128::from(revision.get()) << 32 | u128::from(ordinal)).to_be_bytes();
        TreeId(id)
    }

    /// Returns the revision that created the tree.
    pub(crate) fn revision(self) -> Revision {
        let [revision @ .., _, _, _, _] = self.0;
        Revision::from_raw(u64::from_be_bytes(revision))
    }

    /// Returns the key of the anchor.
    pub fn anchor(&self) -> Key<'_> {
        Key::new(Space::ANCHORS, &self.0)
    }

    /// Returns the id of the node with this number.
    pub fn node(self, number: u64) -> NodeId {
        let mut name = [0; 18];
        name[..12].copy_from_slice(&self.0);
        name[12..].copy_from_slice(&number.to_be_bytes()[2..]);
        NodeId(name)
    }

    /// Decodes the value of an anchor.
    pub(crate) fn owner(anchor: &[u8]) -> Option<Key<'_>> {
        let (database, name) = anchor.split_first()?;
        Some(Key::new(Space::database((*database).into())?, name))
    }

    /// Fails unless this replica has the anchor. Deleting an absent record leaves no tombstone, even if the same
    /// transaction has written it, so a hand-off would bring it back.
    pub(in crate::command) fn require_anchor(self, cx: &Evaluation<'_>) -> Result<(), Fault> {
        if cx.view.contains(self.anchor())? { Ok(()) } else { Err(Fault::Missing(vec![self.anchor().to_buf()])) }
    }

    /// Writes the anchor.
    pub(in crate::command) fn set_owner(self, cx: &mut Evaluation<'_>, owner: Key<'_>) -> Evaluated<()> {
        let value = [&[owner.space.get()], owner.name].concat();
        cx.put_record(self.anchor().to_buf(), ValueType::String, value.into(), 0)
    }
}

/// Identifies a node: its tree, and its number (6 bytes).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeId([u8; 18]);

impl NodeId {
    /// Decodes the key of a node, or that of an anchor as number 0.
    pub(crate) fn of(key: Key<'_>) -> Option<NodeId> {
        match key.space {
            Space::NODES => key.name.try_into().ok().map(NodeId),
            Space::ANCHORS => key.name.try_into().ok().map(|id| TreeId(id).node(0)),
            _ => None,
        }
    }

    /// Returns the key of the node.
    pub fn key(&self) -> Key<'_> {
        Key::new(Space::NODES, &self.0)
    }

    /// The inverse of [`NodeId::of`].
    pub(crate) fn key_or_anchor(&self) -> Key<'_> {
        if self.number() == 0 { Key::new(Space::ANCHORS, &self.0[..12]) } else { self.key() }
    }

    pub(crate) fn tree(self) -> TreeId {
        let [id @ .., _, _, _, _, _, _] = self.0;
        TreeId(id)
    }

    pub(crate) fn number(self) -> u64 {
        self.0[12..].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    pub(crate) fn next(self) -> NodeId {
        self.tree().node(self.number() + 1)
    }
}

/// The record under the key of a collection or of a chunked string.
#[derive(Debug, Clone, Copy)]
pub struct Head<'a> {
    /// The tree, if the collection has nodes.
    pub tree: Option<TreeId>,
    pub(super) last_number: u64,
    /// The size that users see: the number of elements, members, fields or stream entries.
    pub elements: u64,
    /// The bytes of all keys and values in the tree.
    pub data_len: u64,
    pub(super) metadata: &'a [u8],
    pub(super) root: &'a [u8],
}

impl<'a> Head<'a> {
    /// Decodes a version. Returns `None` if it is a plain string or malformed.
    #[inline]
    pub fn of(stored: Stored<'a>) -> Option<Head<'a>> {
        if stored.value_type == ValueType::String { None } else { Head::decode(stored.value) }
    }

    /// Returns whether a value is the head of a collection with nodes.
    #[inline]
    pub(crate) fn has_nodes(value_type: ValueType, value: &[u8]) -> bool {
        value_type != ValueType::String && value.first() == Some(&1)
    }

    /// Returns whether a version is the head of this tree.
    pub(crate) fn names(stored: Stored<'_>, tree: TreeId) -> bool {
        Head::has_nodes(stored.value_type, stored.value) && stored.value[1..].starts_with(&tree.0)
    }

    /// Returns the bytes of a string's chunks, which are its metadata, or `None` if they do not match its sizes.
    pub(in crate::command) fn chunk_len(mut self) -> Option<usize> {
        let len = varint::take(&mut self.metadata).filter(|len| (1..=CHUNK_LEN as u64).contains(len))?;
        let is_valid = self.data_len <= HIGHEST_MAX_VALUE_LEN as u64 && self.elements == self.data_len.div_ceil(len);
        is_valid.then_some(len as usize)
    }

    pub(super) fn decode(mut value: &'a [u8]) -> Option<Head<'a>> {
        let (tree, last_number) = match value.split_off_first()? {
            0 => (None, 0),
            1 => (Some(TreeId(value.split_off(..12)?.try_into().ok()?)), varint::take(&mut value)?),
            _ => return None,
        };
        let (elements, data_len) = (varint::take(&mut value)?, varint::take(&mut value)?);
        Some(Head { tree, last_number, elements, data_len, metadata: varint::take_bytes(&mut value)?, root: value })
    }
}

/// What saving does with a changed node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Saving {
    /// Produces its effect, and frees it.
    Free,
    /// Produces its effect, and keeps it in memory.
    Keep,
    /// Keeps it in memory. Its run produces the effect later.
    Pending,
}

/// Reads and writes the nodes of one tree.
#[derive(Default)]
pub(super) struct Nodes {
    /// `None` until a node is saved.
    tree: Option<TreeId>,
    /// Numbers start at 1 and are never reused.
    last_number: u64,
    /// The stored nodes that are no longer linked. Each has been loaded, so this replica has it.
    removed: Vec<u64>,
    /// How often the tree has been opened again while it stayed in memory.
    pub(super) opening: u64,
    /// An estimate of the bytes that the nodes take in memory. It ignores those that have been freed.
    memory: Cell<usize>,
}

impl Nodes {
    pub(super) fn of(head: &Head<'_>) -> Nodes {
        Nodes { tree: head.tree, last_number: head.last_number, ..Nodes::default() }
    }

    pub(super) fn tree(&self) -> Option<TreeId> {
        self.tree
    }

    pub(super) fn memory(&self) -> usize {
        self.memory.get()
    }

    pub(super) fn set_memory(&self, bytes: usize) {
        self.memory.set(bytes);
    }

    pub(super) fn add_memory(&self, bytes: usize) {
        self.memory.set(self.memory.get().saturating_add(bytes));
    }

    /// Reads the node that a link names, which must have this many levels.
    pub(super) fn load(&self, cx: &mut Evaluation<'_>, link: Link, levels: u64) -> Evaluated<Node> {
        let name = self.tree.expect("a tree with stored links has an id").node(link.number).0;
        let (key, mut found) = (Key::new(Space::NODES, &name), None);
        cx.view.fetch(key, &mut |it| found = (it.revision == link.revision).then(|| Node::decode(it.value)))?;
        let node = found.ok_or_else(|| Fault::Missing(vec![key.to_buf()]))?;
        let node = node.filter(|(node, count)| (node.levels(), *count) == (levels, link.count));
        let (node, _) = node.ok_or_else(|| malformed(&name))?;
        cx.spend(Limit::Work, node.work())?;
        self.add_memory(node.memory());
        Ok(node)
    }

    pub(super) fn remove(&mut self, link: Link) {
        self.removed.extend(Some(link.number).filter(|number| *number != Link::UNSAVED));
    }

    /// Deletes the removed nodes, and the anchor if `were_all`.
    pub(super) fn delete_removed(&mut self, cx: &mut Evaluation<'_>, were_all: bool) -> Evaluated<()> {
        let Some(tree) = self.tree else { return Ok(()) };
        std::mem::take(&mut self.removed)
            .into_iter()
            .try_for_each(|number| cx.delete_record(tree.node(number).key().to_buf()))?;
        if !were_all {
            return Ok(());
        }
        *self = Nodes { memory: self.memory.clone(), ..Nodes::default() };
        tree.require_anchor(cx)?;
        cx.delete_record(tree.anchor().to_buf())
    }

    /// Writes a node, and the anchor if it is the first. Returns the updated link.
    #[inline]
    pub(super) fn save(
        &mut self,
        cx: &mut Evaluation<'_>,
        owner: &KeyBuf,
        link: Link,
        node: &Node,
        saving: Saving,
    ) -> Evaluated<Link> {
        let tree = self.tree.unwrap_or_else(|| cx.new_tree_id());
        if self.tree.replace(tree).is_none() {
            tree.set_owner(cx, owner.as_key())?;
        }
        self.last_number += u64::from(link.number == Link::UNSAVED);
        let number = if link.number == Link::UNSAVED { self.last_number } else { link.number };
        cx.spend(Limit::Work, node.work())?;
        match saving {
            Saving::Pending => cx.pay_for_record(size_of::<NodeId>() + padded_len(node.encoded_len()))?,
            _ => cx.put_record(tree.node(number).key().to_buf(), ValueType::String, padded(&[], node), 0)?,
        }
        Ok(Link { number, revision: cx.context.revision, ..link })
    }

    /// Returns the effect that writes a pending node.
    pub(super) fn effect(&self, link: Link, node: &Node) -> Option<Effect> {
        let key = self.tree?.node(link.number).key().to_buf();
        Some(Effect::Put { key, value_type: ValueType::String, value: padded(&[], node), expires_at_ms: 0 })
    }

    pub(super) fn encode_head(&self, elements: u64, data_len: u64, metadata: &[u8], root: &Node) -> Bytes {
        let mut start = smallvec::SmallVec::<[u8; 128]>::from_slice(&[self.tree.is_some().into()]);
        if let Some(TreeId(id)) = self.tree {
            start.extend_from_slice(&id);
            varint::put(&mut start, self.last_number);
        }
        [elements, data_len, metadata.len() as u64].into_iter().for_each(|number| varint::put(&mut start, number));
        start.extend_from_slice(metadata);
        padded(&start, root)
    }
}

fn padded_len(len: usize) -> usize {
    len.next_power_of_two().min(len.next_multiple_of(PADDING_STEP))
}

fn padded(start: &[u8], node: &Node) -> Bytes {
    let len = padded_len(start.len() + node.encoded_len());
    let mut value = Vec::with_capacity(len);
    value.extend_from_slice(start);
    node.encode(&mut value);
    value.resize(len, 0);
    value.into()
}

/// Returns the fault for a record that has valid checksums but cannot be decoded.
pub(super) fn malformed(name: &[u8]) -> Fault {
    let record = format!("the record '{}'", name.escape_ascii());
    Fault::corrupt(Path::new(&record), 0, "it is not a valid part of a collection")
}
