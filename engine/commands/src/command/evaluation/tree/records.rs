//! The records of a tree: its head, its nodes and its anchor.
//!
//! Deleting or replacing a collection changes only its head, and leaves its nodes behind as an *orphan*. The *anchor*
//! exists so that these can be freed later: it leads from a tree's id to the key of its head, the *owner*. The leader
//! goes through the anchors, and frees each tree whose owner no longer names it. A small collection has its only leaf
//! in its head, and so has no id, nodes or anchor.
//!
//! | record | space | key | value |
//! | --- | --- | --- | --- |
//! | head | a database | the user's | flags (1 byte), optional parts, elements, data length, metadata, root node |
//! | node | 16 | tree id, number (6 bytes) | height (1 byte, 0 for a leaf), entries |
//! | anchor | 17 | tree id | the head's database (1 byte) and name |
//!
//! With flag 1, a head has a tree id and the last node number. With flag 2, the two times of a [`FieldExpiry`] follow.
//!
//! Numbers are varints, or big-endian where a size is given. The metadata and the entries are prefixed with their
//! length in bytes. Heads and nodes are padded with zeros, because only a record of equal length is updated in place.

use super::node::Node;
use crate::command::encoding::varint;
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::sizes::{CHUNK_LEN, ENTRY_MARGIN, HIGHEST_MAX_VALUE_LEN, MAX_KEY_LEN, max_entry_len};
use crate::error::Fault;
use crate::key::{Key, Space, ValueType};
use crate::position::Revision;
use serde::{Deserialize, Serialize};
use std::num::NonZero;
use std::path::Path;

/// Records are padded to a power of two up to this length, and beyond it to a multiple of it.
const PADDING_STEP: usize = 256;
/// The flags of a head.
pub(super) const HAS_NODES: u8 = 1;
pub(super) const HAS_FIELD_EXPIRY: u8 = 2;
/// Half of what a link can hold. No tree comes near it.
const MAX_NODE_NUMBER: u64 = 1 << 46;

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
    pub fn revision(self) -> Revision {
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
    pub fn owner(anchor: &[u8]) -> Option<Key<'_>> {
        let (database, name) = anchor.split_first()?;
        Some(Key::new(Space::database((*database).into())?, name))
    }

    /// Fails unless this replica has the anchor. Deleting an absent record leaves no tombstone, even if the same
    /// transaction has written it, so a hand-off would bring it back.
    pub(in crate::command) fn require_anchor(self, cx: &Evaluation<'_>) -> Result<(), Fault> {
        if cx.view.contains(self.anchor())? { Ok(()) } else { Err(Fault::Missing(vec![self.anchor().to_buf()])) }
    }

    /// Writes the anchor, when a tree gets its first node or its key is renamed.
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
    pub fn of(key: Key<'_>) -> Option<NodeId> {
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
    pub fn key_or_anchor(&self) -> Key<'_> {
        if self.number() == 0 { Key::new(Space::ANCHORS, &self.0[..12]) } else { self.key() }
    }

    /// Returns the tree that has the node.
    pub fn tree(self) -> TreeId {
        let [id @ .., _, _, _, _, _, _] = self.0;
        TreeId(id)
    }

    /// Returns the node's number within its tree.
    pub fn number(self) -> u64 {
        self.0[12..].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Returns the id that follows it in the same tree.
    pub fn next(self) -> NodeId {
        self.tree().node(self.number() + 1)
    }
}

/// When the fields of a hash expire. Times are in milliseconds since the Unix epoch, or 0 for never.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FieldExpiry {
    /// When the first field expires.
    pub first_ms: u64,
    /// When the last field expires, and with it the hash.
    pub last_ms: u64,
}

impl FieldExpiry {
    /// Returns whether any field has an expiry.
    #[inline]
    pub fn is_set(self) -> bool {
        self.first_ms != 0
    }

    /// Returns whether any field has expired at `now_ms`.
    #[inline]
    pub fn has_begun(self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.first_ms)
    }

    /// Returns whether all fields have expired at `now_ms`.
    #[inline]
    pub fn has_ended(self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.last_ms)
    }

    /// Reads it from a value. It is not set unless that is the head of a hash with expiring fields.
    #[inline]
    pub fn of(value_type: ValueType, value: &[u8]) -> FieldExpiry {
        #[cold]
        fn decode(value: &[u8]) -> FieldExpiry {
            Head::decode(value).map(|head| head.field_expiry).unwrap_or_default()
        }
        if Head::has_field_expiry(value_type, value) { decode(value) } else { FieldExpiry::default() }
    }
}

/// The record under the key of a collection or of a chunked string.
#[derive(Debug, Clone, Copy)]
pub struct Head<'a> {
    /// The tree, if the collection has nodes.
    pub tree: Option<TreeId>,
    /// The highest number that a node of the tree has had.
    pub(super) last_number: u64,
    /// The size that users see: the number of elements, members, fields or stream entries.
    pub elements: u64,
    /// The bytes of all keys and values in the tree.
    pub data_len: u64,
    pub(super) field_expiry: FieldExpiry,
    /// The bytes that the collection's type keeps for itself, such as a stream's counters.
    pub(super) metadata: &'a [u8],
    pub(super) root: &'a [u8],
}

impl<'a> Head<'a> {
    /// Decodes a key's record. Returns `None` if it is a plain string or malformed.
    #[inline]
    pub fn of(stored: Stored<'a>) -> Option<Head<'a>> {
        if stored.value_type == ValueType::String { None } else { Head::decode(stored.value) }
    }

    /// Returns whether a value is the head of a collection with nodes.
    #[inline]
    pub fn has_nodes(value_type: ValueType, value: &[u8]) -> bool {
        value_type != ValueType::String && value.first().is_some_and(|flags| flags & HAS_NODES != 0)
    }

    /// Returns whether a value is the head of a hash with fields that have an expiry.
    #[inline]
    pub fn has_field_expiry(value_type: ValueType, value: &[u8]) -> bool {
        value_type == ValueType::Hash && value.first().is_some_and(|flags| flags & HAS_FIELD_EXPIRY != 0)
    }

    /// Returns whether a key's record is the head of this tree.
    pub fn names(stored: Stored<'_>, tree: TreeId) -> bool {
        Head::has_nodes(stored.value_type, stored.value) && stored.value[1..].starts_with(&tree.0)
    }

    /// Returns the chunk length in a chunked string's metadata, or `None` if it contradicts the head's sizes.
    pub(in crate::command) fn chunk_len(mut self) -> Option<usize> {
        let len = varint::take(&mut self.metadata).filter(|len| (1..=CHUNK_LEN as u64).contains(len))?;
        let is_valid = self.data_len <= HIGHEST_MAX_VALUE_LEN as u64 && self.elements == self.data_len.div_ceil(len);
        is_valid.then_some(len as usize)
    }

    /// Returns the number of entries if the root has them all, and that number follows from the elements.
    #[inline]
    pub(super) fn entries_in_root(&self, value_type: ValueType) -> Option<NonZero<u32>> {
        let entries = match value_type {
            _ if self.tree.is_some() || self.field_expiry.is_set() => return None,
            ValueType::List | ValueType::Set | ValueType::Hash => self.elements,
            ValueType::SortedSet => self.elements.checked_mul(2)?,
            ValueType::String | ValueType::ChunkedString | ValueType::Stream => return None,
        };
        // An entry takes at least two bytes.
        NonZero::new(entries.try_into().ok().filter(|_| entries <= self.root.len() as u64 / 2)?)
    }

    pub(super) fn decode(mut value: &'a [u8]) -> Option<Head<'a>> {
        let flags = *value.split_off_first().filter(|flags| **flags <= HAS_NODES | HAS_FIELD_EXPIRY)?;
        let (tree, last_number) = match flags & HAS_NODES {
            0 => (None, 0),
            _ => (Some(TreeId(value.split_off(..12)?.try_into().ok()?)), varint::take(&mut value)?),
        };
        if last_number > MAX_NODE_NUMBER {
            return None;
        }
        let field_expiry = match flags & HAS_FIELD_EXPIRY {
            0 => FieldExpiry::default(),
            _ => FieldExpiry { first_ms: varint::take(&mut value)?, last_ms: varint::take(&mut value)? },
        };
        let (elements, data_len) = (varint::take(&mut value)?, varint::take(&mut value)?);
        let metadata = varint::take_bytes(&mut value)?;
        Some(Head { tree, last_number, elements, data_len, field_expiry, metadata, root: value })
    }
}

/// A record that a dirty tree has yet to write.
pub struct DirtyRecord<'a> {
    /// The key of the head, or that of a node.
    pub key: Key<'a>,
    /// `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The record's type.
    pub value_type: ValueType,
    /// The revision of the command that has changed it last.
    pub revision: Revision,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub expires_at_ms: u64,
    /// The disk space that its segment has reserved for it, in bytes (W2).
    pub held: u64,
}

/// Returns the length of a head's or a node's value, given an upper bound on its contents.
#[inline]
pub(super) fn padded_len(len: usize) -> usize {
    if len > PADDING_STEP { len.next_multiple_of(PADDING_STEP) } else { len.next_power_of_two() }
}

/// Appends a node to the start of a value, and pads that.
pub(super) fn encode_padded(value: &mut Vec<u8>, node: &Node) {
    let len = padded_len(value.len() + node.encoded_len());
    node.encode(value);
    value.resize(len, 0);
}

/// Returns the fault for a record that has valid checksums but cannot be decoded.
pub(super) fn malformed(name: &[u8]) -> Fault {
    let record = format!("the record '{}'", name.escape_ascii());
    Fault::corrupt(Path::new(&record), 0, "it is not a valid part of a collection")
}
