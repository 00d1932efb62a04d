//! The B+tree of every collection and chunked string. Its entries are pairs of byte strings, found by key or by rank.
//!
//! ```text
//! head (the user's key): root --> node (tree id, number) --> ... --> leaf        anchor (tree id): the user's key
//! ```
//!
//! An entry's *rank* is the number of entries before it. The *owner* is the key of the head, and the *anchor* is a
//! record that leads from the tree's id back to it. A small collection is only a head. Nodes and anchors are ordinary
//! records in spaces of their own, so they are spread over the segments, compacted, copied and recovered like any key.
//! The families decide what the entries mean.
//!
//! A command [opens](Tree::open) a tree, changes it in memory, and [saves](OpenTree::save) it. It gets one of two kinds,
//! and cannot tell which:
//!
//! - A **resident** tree is [borrowed](Loan) from the store, or from a key table. Saving encodes nothing. The store or
//!   table commits the changes, which makes the tree *dirty*, or rolls them back. It writes a dirty tree back later.
//! - A **private** tree starts from current records, and is dropped if the command fails. Saving it turns each changed
//!   node into one effect.
//!
//! The invariants:
//!
//! - **T1.** Only commands with the owner in their footprint touch its nodes.
//! - **T2.** Every change gives its revision to the head and to the path down to it. A link names the revision of its
//!   node, so a node that is too old or too new is detected ([`Fault::Missing`]). Only heads expire.
//! - **T3.** Node bytes and the work that is charged depend only on the commands, not on which nodes are cached.
//!   Replies never depend on tree ids.
//! - **T4.** At most one head names a tree, and a tree that has lost its head never regains one. The anchor exists as
//!   long as the tree has nodes.

mod change;
mod check;
mod comparison;
mod journal;
mod loan;
mod node;
mod nodes;
mod open;
mod orphan;
mod private;
mod records;
mod search;
mod separator;
#[cfg(test)]
mod tests;

pub use check::{CheckError, check_collection};
pub(in crate::command) use comparison::{RankChange, StoredTree};
pub use loan::Loan;
pub use loan::LoanState;
pub(in crate::command) use node::compare_keys;
pub(in crate::command) use open::OpenTree;
pub use orphan::OrphanPart;
pub(in crate::command) use orphan::reap;
pub(in crate::command) use private::MAX_OPEN_WORK;
pub use private::PrivateTrees;
pub use records::DirtyRecord;
pub use records::{FieldExpiry, Head, NodeId, TreeId, max_record_value_len};

use super::view::Stored;
use crate::command::encoding::varint;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, ValueType, record_len};
use crate::position::Revision;
use node::Node;
use nodes::{Nodes, Unwritten};
use records::{HAS_FIELD_EXPIRY, HAS_NODES, encode_padded, malformed, padded_len};
use search::{PaidLeaves, Step};
use smallvec::SmallVec;

/// The work of passing one entry.
pub(in crate::command) const WORK_PER_ENTRY: u64 = 32;

type Metadata = SmallVec<u8, 24>;

/// What a tree's head says, apart from its metadata and its nodes.
#[derive(Clone, Copy, Default)]
struct Summary {
    /// The number of entries, and the bytes of their keys and values.
    len: u64,
    data_len: u64,
    /// See [`Head::elements`].
    elements: u64,
    expires_at_ms: u64,
    field_expiry: FieldExpiry,
}

/// How far the current command has got with a tree.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Unchanged,
    Changed,
    /// A resident tree waits for its commit. This tells whether any record needs more disk space than is held for it.
    Saved {
        has_grown: bool,
    },
}

/// A decoded collection. A command must open a key only once if it changes it.
///
/// The methods that take an evaluation charge their work to it, and fail if that exceeds a limit or if a node cannot
/// be read. Either all keys of a tree are distinct and in ascending order, or all are empty, as in a list.
pub struct Tree {
    owner: KeyBuf,
    value_type: ValueType,
    /// The revision of the head, or `None` if the key does not exist or has expired.
    revision: Option<Revision>,
    /// Whether it had just been written when it was decoded. A small collection becomes resident only then.
    is_hot: bool,
    summary: Summary,
    metadata: Metadata,
    nodes: Nodes,
    /// The disk space that is *held*, or reserved, for the head's write-back (W2), in bytes. It is 0 unless dirty.
    head_held: u64,

    // The state of the current command.
    edit: Edit,
    /// The metadata that it has replaced.
    old_metadata: Option<Metadata>,
    /// The branches that its last descent has passed.
    path: Vec<Step>,
    /// Whether it has looked for a key in a root without an index.
    was_searched: bool,
    paid_leaves: PaidLeaves,
}

/// What the families use, besides searches and changes.
impl Tree {
    fn empty(owner: Key<'_>, value_type: ValueType) -> Box<Tree> {
        Box::new(Tree {
            // The name may be part of a long request, which a resident tree must not keep alive.
            owner: owner.to_buf(),
            value_type,
            revision: None,
            is_hot: false,
            summary: Summary::default(),
            metadata: Metadata::new(),
            nodes: Nodes::default(),
            head_held: 0,
            edit: Edit::Unchanged,
            old_metadata: None,
            path: Vec::new(),
            was_searched: false,
            paid_leaves: PaidLeaves::default(),
        })
    }

    /// Decodes a head for the command with the revision `now`. That is zero for a read outside the log, which usually
    /// passes the entries of a small collection at most once, and so gets a root without an index.
    pub(in crate::command) fn decode(owner: Key<'_>, stored: Stored<'_>, now: Revision) -> Result<Box<Tree>, Fault> {
        let head = Head::decode(stored.value).ok_or_else(|| malformed(owner.name))?;
        let root = match head.entries_in_root(stored.value_type).filter(|_| now == Revision::ZERO) {
            Some(len) => Node::unindexed_leaf(head.root, len).map(|root| (root, len.get().into())),
            None => Node::decode(head.root).filter(|(root, _)| root.is_leaf() == head.tree.is_none()),
        };
        let (root, len) = root.ok_or_else(|| malformed(owner.name))?;
        let (Head { elements, data_len, field_expiry, .. }, expires_at_ms) = (head, stored.expires_at_ms);
        let mut tree = Tree::empty(owner, stored.value_type);
        tree.revision = Some(stored.revision);
        tree.is_hot = stored.revision.is_shortly_before(now);
        tree.summary = Summary { len, data_len, elements, expires_at_ms, field_expiry };
        tree.metadata.extend_from_slice_copy(head.metadata);
        tree.nodes = Nodes::of(&head, root);
        Ok(tree)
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
    #[inline]
    pub(in crate::command) fn len(&self) -> u64 {
        self.summary.len
    }

    /// Returns the [elements](Head::elements) that it had when it was opened.
    #[inline]
    pub(in crate::command) fn elements(&self) -> u64 {
        self.summary.elements
    }

    /// Returns the bytes of all keys and values.
    pub(crate) fn data_len(&self) -> u64 {
        self.summary.data_len
    }

    /// Returns the few bytes that the collection's type keeps in the head. They are empty at first.
    pub(in crate::command) fn metadata(&self) -> &[u8] {
        &self.metadata
    }

    pub(in crate::command) fn set_metadata(&mut self, metadata: &[u8]) {
        let old = std::mem::replace(&mut self.metadata, Metadata::from(metadata));
        self.old_metadata.get_or_insert(old);
        self.touch();
    }

    /// Sets the expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub(in crate::command) fn set_expiry(&mut self, expires_at_ms: u64) {
        self.summary.expires_at_ms = expires_at_ms;
        self.touch();
    }

    /// Returns when the fields of a hash expire.
    #[inline]
    pub(in crate::command) fn field_expiry(&self) -> FieldExpiry {
        self.summary.field_expiry
    }

    /// Makes saving give the head a new revision, which `WATCH` notices, even if nothing changes.
    #[inline]
    pub(in crate::command) fn touch(&mut self) {
        self.edit = Edit::Changed;
    }

    /// Returns whether the current command has changed it.
    #[inline]
    pub(in crate::command) fn is_changed(&self) -> bool {
        self.edit == Edit::Changed
    }

    /// Returns the fault for an entry or metadata that the collection's type cannot decode.
    pub(in crate::command) fn malformed(&self) -> Fault {
        malformed(&self.owner.name)
    }

    /// Returns whether saving deletes the key.
    #[inline]
    fn is_gone(&self) -> bool {
        self.summary.len == 0 && !self.value_type.info().may_be_empty
    }

    /// Returns the fault that ends a command which cannot go on with a resident tree. The store then writes that back,
    /// and evaluates the command again with a private one.
    fn needs_private_copy(&self) -> Fault {
        Fault::Missing(vec![self.owner.clone()])
    }

    /// Returns the bytes of disk space that the head needs beyond those that are held for it.
    #[inline]
    fn head_shortfall(&self, head_len: usize) -> u64 {
        record_len(self.owner.name.len(), head_len).saturating_sub(self.head_held)
    }

    /// Returns the bytes of the head's value.
    #[inline]
    fn head_len(&self) -> usize {
        let id_len = self.nodes.tree().map_or(0, |_| size_of::<TreeId>() + varint::len(self.nodes.last_number()));
        let Summary { elements, data_len, field_expiry, .. } = self.summary;
        let mut len = 1 + id_len + varint::len(elements) + varint::len(data_len);
        if field_expiry.is_set() {
            len += varint::len(field_expiry.first_ms) + varint::len(field_expiry.last_ms);
        }
        padded_len(len + varint::len_with_prefix(&self.metadata) + self.nodes.root().encoded_len())
    }

    /// Returns the head's value. See [`records`] for the format.
    fn encode_head(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.head_len());
        value.push(0);
        if let Some(tree) = self.nodes.tree() {
            value[0] |= HAS_NODES;
            value.extend_from_slice(tree.anchor().name);
            varint::put(&mut value, self.nodes.last_number());
        }
        if self.summary.field_expiry.is_set() {
            value[0] |= HAS_FIELD_EXPIRY;
            varint::put(&mut value, self.summary.field_expiry.first_ms);
            varint::put(&mut value, self.summary.field_expiry.last_ms);
        }
        varint::put(&mut value, self.summary.elements);
        varint::put(&mut value, self.summary.data_len);
        varint::put_bytes(&mut value, &self.metadata);
        encode_padded(&mut value, self.nodes.root());
        value
    }
}

/// What the store does with a resident tree between commands.
impl Tree {
    /// Returns the key of its head.
    #[inline]
    pub fn owner(&self) -> &KeyBuf {
        &self.owner
    }

    /// Returns the revision of its head.
    #[inline]
    pub fn revision(&self) -> Option<Revision> {
        self.revision
    }

    /// Returns whether it is worth keeping in memory: it has nodes, or is written often.
    pub fn is_in_use(&self) -> bool {
        self.is_hot || self.nodes.tree().is_some()
    }

    /// Returns an estimate of the bytes that it takes in memory.
    #[inline]
    pub fn memory(&self) -> usize {
        size_of::<Tree>() + self.owner.name.len() + self.nodes.memory()
    }

    /// Returns the disk space that is held for its dirty records, in bytes. It is 0 if the segments are current.
    #[inline]
    pub fn held(&self) -> u64 {
        self.head_held + self.nodes.held()
    }

    /// Examines the next `steps` loaded nodes, and evicts the clean ones that have not been used since the last pass.
    /// Returns whether it has completed a pass over all of them.
    pub fn sweep(&mut self, steps: usize) -> bool {
        self.nodes.sweep(steps)
    }

    /// Visits its current head.
    pub fn with_head<T>(&self, visit: impl FnOnce(Stored<'_>) -> T) -> T {
        visit(self.version(&self.encode_head()))
    }

    /// Returns the head's record with this value.
    #[inline]
    fn version<'v>(&self, value: &'v [u8]) -> Stored<'v> {
        let revision = self.revision.expect("a resident tree exists");
        Stored { value_type: self.value_type, value, revision, expires_at_ms: self.summary.expires_at_ms }
    }

    fn visit_dirty_head(&self, visit: &mut dyn FnMut(DirtyRecord<'_>) -> Result<(), Fault>) -> Result<(), Fault> {
        if self.head_held == 0 {
            return Ok(());
        }
        self.with_head(|Stored { value_type, value, revision, expires_at_ms }| {
            let (key, held) = (self.owner.as_key(), self.head_held);
            visit(DirtyRecord { key, value: Some(value), value_type, revision, expires_at_ms, held })
        })
    }

    /// Returns its id, if it has nodes.
    #[inline]
    pub fn id(&self) -> Option<TreeId> {
        self.nodes.tree()
    }

    /// Visits the current record of one of its nodes, if that is dirty.
    pub fn with_dirty_node(&self, number: u64, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        self.nodes.visit_record(Unwritten::Node(number), &mut Vec::new(), &mut |record| {
            let DirtyRecord { value, value_type, revision, expires_at_ms, .. } = record;
            visit(Stored { value_type, value: value.unwrap_or_default(), revision, expires_at_ms });
            Ok(())
        })
    }

    /// Becomes the later version that a private copy has written as effects: this head, and the nodes in `written`,
    /// each with its revision if it was deleted. The other nodes stay as dirty as they are. `release` gets each record
    /// that no longer needs disk space, and the bytes that were held for it.
    ///
    /// # Errors
    /// The head is malformed, or `release` has failed.
    pub fn follow(
        &mut self,
        head: Stored<'_>,
        written: impl Iterator<Item = (NodeId, Option<Revision>)>,
        mut release: impl FnMut(Key<'_>, u64) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Tree { revision, summary, metadata, nodes, .. } = *Tree::decode(self.owner.as_key(), head, head.revision)?;
        (self.revision, self.summary, self.metadata) = (revision, summary, metadata);
        self.nodes.take_root(nodes);
        for (node, deleted_at) in written {
            if let held @ 1.. = self.nodes.forget(node.number(), deleted_at) {
                release(node.key(), held)?;
            }
        }
        release(self.owner.as_key(), std::mem::take(&mut self.head_held))
    }

    /// Visits the records that a write-back would write.
    pub fn for_each_dirty(&self, visit: &mut dyn FnMut(DirtyRecord<'_>) -> Result<(), Fault>) -> Result<(), Fault> {
        self.nodes.for_each_dirty(visit).and_then(|()| self.visit_dirty_head(visit))
    }

    /// Passes dirty records to `write`, until they have held at least `len` bytes or the tree is clean. The oldest
    /// nodes come first, and the head last. A record that cannot be written stays dirty.
    pub fn write_back(
        &mut self,
        len: u64,
        write: &mut dyn FnMut(DirtyRecord<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let in_nodes = self.nodes.held();
        self.nodes.write_back(in_nodes.saturating_sub(len), &mut Vec::new(), write)?;
        if len > in_nodes {
            self.visit_dirty_head(write)?;
            self.head_held = 0;
        }
        Ok(())
    }
}
