//! The nodes of one tree that are in memory.
//!
//! ```text
//! record --load--> clean --a command changes it--> changed --commit--> dirty --write back--> clean --evict--> record
//!                                                     |--roll back--> as before
//!                                                     '--a private tree is saved: an effect--> clean
//! ```
//!
//! A node gets its number when it is created, and its parent's link gets the command's revision when it changes. Its
//! record is therefore the same whenever it is written (T3). Any clean node can be evicted, and dirty nodes can be
//! written in any order.
//!
//! The store reserves, or *holds*, disk space for the record of each dirty node (W2). A *shortfall* is what a changed
//! record needs beyond that.

use super::journal::{Journal, NodeMut};
use super::node::{Link, Node, NodeRef};
use super::records::{DirtyRecord, Head, NodeId, TreeId, encode_padded, malformed, padded_len};
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::error::Fault;
use crate::key::{KeyBuf, ValueType, record_len};
use crate::position::Revision;
use hashbrown::HashTable;
use std::collections::{BTreeSet, VecDeque};

/// Between commands, the list of changed nodes keeps at most this capacity.
const IDLE_CHANGES: usize = 16;

/// What the current command has done to a node.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum NodeChange {
    #[default]
    None,
    Changed,
    Deleted,
    Created,
    /// It was created and then deleted, so it needs no record at all.
    Discarded,
}

impl NodeChange {
    /// Returns the change that this one and a later one make together.
    fn then(self, later: NodeChange) -> NodeChange {
        match (self, later) {
            (NodeChange::Created, NodeChange::Deleted) => NodeChange::Discarded,
            (NodeChange::Created, _) | (_, NodeChange::None) => self,
            _ => later,
        }
    }
}

/// A node other than the root.
struct Loaded {
    number: u64,
    node: Node,
    /// The revision of the last command that has changed it and was committed.
    revision: Revision,
    /// The disk space that is held for its record, in bytes. It is 0 unless the node is dirty.
    held: u32,
    /// The bytes that it adds to [`Nodes::memory`].
    memory: u32,
    change: NodeChange,
    /// What the earlier commands of the current transaction have done to it.
    earlier: NodeChange,
    /// Whether a command has reached it since the last [sweep](Nodes::sweep) passed.
    is_used: bool,
}

impl Loaded {
    fn is_clean(&self) -> bool {
        self.held == 0 && self.change == NodeChange::None && self.earlier == NodeChange::None
    }

    #[inline]
    fn is_deleted(&self) -> bool {
        matches!(self.change, NodeChange::Deleted | NodeChange::Discarded)
    }

    /// Returns the bytes of its record's value, which are 0 for a tombstone.
    #[inline]
    fn value_len(&self) -> usize {
        if self.is_deleted() { 0 } else { padded_len(self.node.encoded_len()) }
    }

    /// Returns the bytes of disk space that its record needs beyond those that are held.
    #[inline]
    fn shortfall(&self) -> u32 {
        (record_len(size_of::<NodeId>(), self.value_len()) as u32).saturating_sub(self.held)
    }
}

/// The records of the nodes that the current command has changed or deleted.
pub(super) struct ChangedRecords {
    pub(super) count: u64,
    /// The bytes of their names and values.
    pub(super) len: usize,
    /// Whether any needs more disk space than is held for it, or is a tombstone.
    pub(super) has_grown: bool,
}

/// A record that must be written back.
#[derive(Clone, Copy)]
pub(super) enum Unwritten {
    /// That of the node with this number, if it is still dirty.
    Node(u64),
    /// Another replica may have written the node, so it needs a tombstone even if this one has not.
    Tombstone { number: u64, revision: Revision, held: u32 },
}

#[derive(Default)]
pub(super) struct Nodes {
    /// The tree's id, which is `None` while the head has its only leaf.
    tree: Option<TreeId>,
    /// Numbers start at 1, and are never reused.
    last_number: u64,
    root: Node,
    /// A [`NodeRef`] is an index into this.
    loaded: Vec<Loaded>,
    by_number: HashTable<(u64, NodeRef)>,
    /// The bytes that the buffers of the loaded nodes take.
    memory: usize,
    /// The index at which the sweep continues.
    hand: usize,
    /// The dirty nodes and the tombstones, oldest first.
    unwritten: VecDeque<Unwritten>,
    /// The entries of `unwritten` whose nodes effects have [replaced](Nodes::forget).
    replaced: usize,
    /// The disk space that is held for those records, in bytes.
    held: u64,
    /// The nodes that the current command has changed in any way, apart from the root.
    changed: Vec<NodeRef>,
    /// The same for the earlier commands of the current transaction.
    earlier: Vec<NodeRef>,
    journal: Journal,
}

#[inline(always)]
fn hash_of(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Reading.
impl Nodes {
    pub(super) fn of(head: &Head<'_>, root: Node) -> Nodes {
        Nodes { tree: head.tree, last_number: head.last_number, root, ..Nodes::default() }
    }

    #[inline]
    pub(super) fn tree(&self) -> Option<TreeId> {
        self.tree
    }

    #[inline]
    pub(super) fn last_number(&self) -> u64 {
        self.last_number
    }

    #[inline]
    pub(super) fn root(&self) -> &Node {
        &self.root
    }

    /// See [`Node::ensure_index`].
    #[inline(always)]
    pub(super) fn ensure_root_index(&mut self) -> bool {
        self.root.ensure_index()
    }

    /// Returns an estimate of the bytes of memory that it owns, as of the end of the last command.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        let lists = self.loaded.capacity() * (size_of::<Loaded>() + 2 * size_of::<(u64, NodeRef)>())
            + self.unwritten.capacity() * size_of::<Unwritten>();
        self.root.memory() + self.memory + lists + Journal::IDLE_MEMORY
    }

    /// Returns a node that the current command has reached.
    #[inline(always)]
    pub(super) fn get(&self, at: NodeRef) -> &Node {
        self.loaded.get(at.0).map_or(&self.root, |loaded| &loaded.node)
    }

    /// Returns a node's number, or 0 for the root.
    #[inline(always)]
    pub(super) fn number(&self, at: NodeRef) -> u64 {
        self.loaded.get(at.0).map_or(0, |loaded| loaded.number)
    }

    /// Returns the node with a number, if it is in memory.
    #[inline(always)]
    pub(super) fn find(&self, number: u64) -> Option<NodeRef> {
        self.by_number.find(hash_of(number), |(other, _)| *other == number).map(|(_, at)| *at)
    }

    /// Returns the child that a link in a branch of this height names, and reads its record if necessary.
    #[inline(always)]
    pub(super) fn load(&mut self, cx: &Evaluation<'_>, link: Link, parent_height: u8) -> Evaluated<NodeRef> {
        let at = match self.find(link.number) {
            Some(at) => at,
            None => self.read(cx, link)?,
        };
        let loaded = &mut self.loaded[at.0];
        if loaded.node.height() + 1 != parent_height || loaded.is_deleted() {
            return Err(malformed(&link.number.to_be_bytes()).into());
        }
        loaded.is_used = true;
        Ok(at)
    }

    #[inline(never)]
    fn read(&mut self, cx: &Evaluation<'_>, link: Link) -> Evaluated<NodeRef> {
        let tree = self.tree.filter(|_| (1..=self.last_number).contains(&link.number));
        let id = tree.ok_or_else(|| malformed(&link.number.to_be_bytes()))?.node(link.number);
        let mut found = None;
        cx.view.fetch(id.key(), &mut |it| found = (it.revision == link.revision).then(|| Node::decode(it.value)))?;
        let decoded = found.ok_or_else(|| Fault::Missing(vec![id.key().to_buf()]))?;
        let (node, _) = decoded.filter(|(_, count)| *count == link.count).ok_or_else(|| malformed(id.key().name))?;
        Ok(self.add(link.number, node, link.revision, NodeChange::None))
    }

    fn add(&mut self, number: u64, node: Node, revision: Revision, change: NodeChange) -> NodeRef {
        let (at, memory) = (NodeRef(self.loaded.len()), node.memory());
        self.memory += memory;
        let (memory, earlier) = (memory as u32, NodeChange::None);
        self.loaded.push(Loaded { number, node, revision, held: 0, memory, change, earlier, is_used: true });
        self.by_number.insert_unique(hash_of(number), (number, at), |(number, _)| hash_of(*number));
        at
    }

    /// Frees a node. The last one takes its place.
    fn free(&mut self, at: NodeRef) {
        let Loaded { number, memory, .. } = self.loaded.swap_remove(at.0);
        self.memory -= memory as usize;
        self.by_number.find_entry(hash_of(number), |it| *it == (number, at)).expect("each node is indexed").remove();
        if let Some(moved) = self.loaded.get(at.0) {
            let old = (moved.number, NodeRef(self.loaded.len()));
            self.by_number.find_mut(hash_of(moved.number), |it| *it == old).expect("each node is indexed").1 = at;
        }
    }

    /// Frees the node that was loaded last, if it is this one and its record is current.
    pub(super) fn unload(&mut self, at: NodeRef) {
        if self.loaded.len().checked_sub(1) == Some(at.0) && self.loaded[at.0].is_clean() {
            self.free(at);
        }
    }

    /// Evicts nodes by the clock algorithm: advances `hand` by at most `steps` nodes, and frees the clean ones that no
    /// command has reached since it last passed them. Returns whether it has passed all nodes.
    pub(super) fn sweep(&mut self, steps: usize) -> bool {
        for _ in 0..steps {
            let Some(loaded) = self.loaded.get_mut(self.hand) else { break };
            if !std::mem::take(&mut loaded.is_used) && loaded.is_clean() {
                self.free(NodeRef(self.hand));
            } else {
                self.hand += 1;
            }
        }
        if self.hand < self.loaded.len() {
            return false;
        }
        self.hand = 0;
        if self.loaded.len() < self.loaded.capacity() / 4 {
            self.loaded.shrink_to(2 * self.loaded.len());
            self.by_number.shrink_to(self.loaded.capacity(), |(number, _)| hash_of(*number));
        }
        true
    }
}

/// The changes of one command.
impl Nodes {
    /// Starts to record the changes, so that they can be [rolled back](Nodes::roll_back).
    #[inline]
    pub(super) fn begin_journal(&mut self) {
        self.journal.begin();
    }

    #[inline]
    pub(super) fn end_journal(&mut self) {
        self.journal.end();
    }

    #[inline]
    pub(super) fn has_journal(&self) -> bool {
        self.journal.is_on()
    }

    /// Returns a node that the current command has reached, in order to change it.
    #[inline(always)]
    pub(super) fn change(&mut self, at: NodeRef) -> NodeMut<'_> {
        let Some(loaded) = self.loaded.get_mut(at.0) else {
            return NodeMut::new(at, &mut self.root, &mut self.journal);
        };
        if loaded.change == NodeChange::None {
            loaded.change = NodeChange::Changed;
            self.changed.push(at);
        }
        NodeMut::new(at, &mut loaded.node, &mut self.journal)
    }

    /// Adds a node with the next number.
    pub(super) fn create(&mut self, node: Node) -> NodeRef {
        self.last_number += 1;
        let at = self.add(self.last_number, node, Revision::ZERO, NodeChange::Created);
        self.changed.push(at);
        at
    }

    /// Deletes a node that the current command has reached. It stays in memory until the command ends.
    pub(super) fn delete(&mut self, at: NodeRef) {
        self.change(at);
        let change = &mut self.loaded[at.0].change;
        *change = if *change == NodeChange::Created { NodeChange::Discarded } else { NodeChange::Deleted };
    }

    /// Forgets which tree the nodes belong to, so that saving writes them as a new one. All must have been changed.
    pub(super) fn detach(&mut self) {
        self.tree = None;
    }

    /// Ends a command of a transaction. Its changes can still be undone, but the next command does not pay for them.
    pub(super) fn end_part(&mut self) {
        for at in self.changed.drain(..) {
            let loaded = &mut self.loaded[at.0];
            if loaded.earlier == NodeChange::None {
                self.earlier.push(at);
            }
            loaded.earlier = loaded.earlier.then(std::mem::take(&mut loaded.change));
        }
    }

    /// Returns whether [earlier commands](Nodes::end_part) of the current transaction have changed a node.
    pub(super) fn has_earlier_changes(&self) -> bool {
        !self.earlier.is_empty()
    }

    /// Makes the changes of all commands of a transaction count as those of one command.
    pub(super) fn join_parts(&mut self) {
        self.end_part();
        for at in self.earlier.drain(..) {
            let loaded = &mut self.loaded[at.0];
            loaded.change = std::mem::take(&mut loaded.earlier);
            self.changed.push(at);
        }
        self.earlier.shrink_to(IDLE_CHANGES);
    }

    /// Undoes all changes of the current command or transaction.
    pub(super) fn roll_back(&mut self) {
        self.join_parts();
        while let Some(at) = self.journal.last() {
            self.journal.undo_last(self.loaded.get_mut(at.0).map_or(&mut self.root, |loaded| &mut loaded.node));
        }
        for at in &self.changed {
            let loaded = &mut self.loaded[at.0];
            let is_new = matches!(loaded.change, NodeChange::Created | NodeChange::Discarded);
            self.last_number -= u64::from(is_new);
            loaded.change = if is_new { NodeChange::Discarded } else { NodeChange::Changed };
        }
        self.end_command(None);
    }

    /// Makes the changes of the current command final.
    #[inline]
    pub(super) fn commit(&mut self, revision: Revision) {
        self.end_command(Some(revision));
    }

    /// Frees the deleted nodes, and gives the other changed ones a new revision, if there is one.
    #[inline(always)]
    fn end_command(&mut self, revision: Option<Revision>) {
        let mut has_deleted = false;
        for at in &self.changed {
            let loaded = &mut self.loaded[at.0];
            if loaded.is_deleted() {
                has_deleted = true;
                continue;
            }
            let memory = loaded.node.memory();
            self.memory = self.memory + memory - std::mem::replace(&mut loaded.memory, memory as u32) as usize;
            (loaded.change, loaded.revision) = (NodeChange::None, revision.unwrap_or(loaded.revision));
        }
        if has_deleted {
            self.free_deleted();
        }
        self.changed.clear();
        self.changed.shrink_to(IDLE_CHANGES);
    }

    #[cold]
    fn free_deleted(&mut self) {
        self.changed.retain(|at| self.loaded[at.0].is_deleted());
        // From the last to the first, so that none of them is moved.
        self.changed.sort_unstable();
        while let Some(at) = self.changed.pop() {
            self.free(at);
        }
        if self.tree.is_none() {
            self.last_number = 0;
        }
    }

    /// Returns the nodes that the current command gives a new record or a tombstone.
    #[inline(always)]
    fn with_new_records(&self) -> impl Iterator<Item = &Loaded> {
        self.changed.iter().map(|at| &self.loaded[at.0]).filter(|loaded| loaded.change != NodeChange::Discarded)
    }

    #[inline]
    pub(super) fn changed_records(&self) -> ChangedRecords {
        let mut records = ChangedRecords { count: 0, len: 0, has_grown: false };
        for loaded in self.with_new_records() {
            records.count += 1;
            records.len += size_of::<NodeId>() + loaded.value_len();
            records.has_grown |= loaded.shortfall() > 0 || loaded.is_deleted();
        }
        records
    }

    /// Produces the effects of the current command on the nodes and on the *anchor*, the record that leads from the
    /// tree's id to its `owner`. The first node creates that, and it goes with the last. Unless the tree `stays_open`,
    /// each node is emptied once it has been encoded.
    pub(super) fn save_as_effects(
        &mut self,
        cx: &mut Evaluation<'_>,
        owner: &KeyBuf,
        stays_open: bool,
    ) -> Evaluated<()> {
        if self.tree.is_none() && !self.root.is_leaf() {
            self.tree.insert(cx.new_tree_id()).set_owner(cx, owner.as_key())?;
        }
        if let Some(tree) = self.tree {
            for at in &self.changed {
                let loaded = &mut self.loaded[at.0];
                let key = tree.node(loaded.number).key().to_buf();
                match loaded.change {
                    NodeChange::Deleted => cx.delete_record(key)?,
                    NodeChange::Changed | NodeChange::Created => {
                        let mut value = Vec::with_capacity(loaded.value_len());
                        encode_padded(&mut value, &loaded.node);
                        cx.put_record(key, ValueType::String, value.into(), 0)?;
                    }
                    NodeChange::None | NodeChange::Discarded => {}
                }
                if !stays_open {
                    loaded.node = Node::default();
                }
            }
            if self.root.is_leaf() {
                self.tree = None;
                tree.require_anchor(cx)?;
                cx.delete_record(tree.anchor().to_buf())?;
            }
        }
        self.commit(cx.context.revision);
        Ok(())
    }

    /// Visits each record for which the current command needs more disk space than is held: its id, the bytes of its
    /// value, and the bytes that are lacking.
    pub(super) fn for_each_shortfall(&self, mut visit: impl FnMut(NodeId, usize, u64)) {
        let Some(tree) = self.tree else { return };
        for loaded in self.with_new_records().filter(|loaded| loaded.shortfall() > 0) {
            visit(tree.node(loaded.number), loaded.value_len(), loaded.shortfall().into());
        }
    }

    /// Records that the [shortfall](Nodes::for_each_shortfall) is held, which makes the changed nodes dirty.
    pub(super) fn add_holds(&mut self, revision: Revision) {
        for at in &self.changed {
            let loaded = &mut self.loaded[at.0];
            let (number, held) = (loaded.number, loaded.held + loaded.shortfall());
            match loaded.change {
                NodeChange::None | NodeChange::Discarded => continue,
                NodeChange::Deleted => self.unwritten.push_back(Unwritten::Tombstone { number, revision, held }),
                _ if loaded.held == 0 => self.unwritten.push_back(Unwritten::Node(number)),
                NodeChange::Changed | NodeChange::Created => {}
            }
            self.held += u64::from(held - std::mem::replace(&mut loaded.held, held));
        }
    }
}

/// Writing back.
impl Nodes {
    /// Returns the disk space that is held for dirty nodes and tombstones, in bytes.
    #[inline]
    pub(super) fn held(&self) -> u64 {
        self.held
    }

    /// Returns the node with a number, if it is dirty.
    fn dirty(&self, number: u64) -> Option<NodeRef> {
        self.find(number).filter(|at| self.loaded[at.0].held > 0)
    }

    /// Encodes a record into `buffer` and visits it, unless it is that of a node that is no longer dirty.
    pub(super) fn visit_record(
        &self,
        unwritten: Unwritten,
        buffer: &mut Vec<u8>,
        visit: &mut dyn FnMut(DirtyRecord<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let (number, value, revision, held) = match unwritten {
            Unwritten::Tombstone { number, revision, held } => (number, None, revision, held),
            Unwritten::Node(number) => {
                let Some(loaded) = self.dirty(number).map(|at| &self.loaded[at.0]) else { return Ok(()) };
                buffer.clear();
                encode_padded(buffer, &loaded.node);
                (number, Some(&buffer[..]), loaded.revision, loaded.held)
            }
        };
        let id = self.tree.expect("a tree with dirty nodes has an id").node(number);
        let (key, value_type) = (id.key(), ValueType::String);
        visit(DirtyRecord { key, value, value_type, revision, expires_at_ms: 0, held: held.into() })
    }

    /// Returns each record that must be written back once, oldest first.
    fn distinct_unwritten(&self) -> impl Iterator<Item = Unwritten> {
        let mut seen = BTreeSet::new();
        self.unwritten.iter().copied().filter(move |unwritten| match *unwritten {
            Unwritten::Node(number) => self.dirty(number).is_some() && seen.insert(number),
            Unwritten::Tombstone { .. } => true,
        })
    }

    /// Visits all records that must be written back.
    pub(super) fn for_each_dirty(
        &self,
        visit: &mut dyn FnMut(DirtyRecord<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut buffer = Vec::new();
        self.distinct_unwritten().try_for_each(|unwritten| self.visit_record(unwritten, &mut buffer, visit))
    }

    /// Passes the oldest dirty records to `write`, until at most `max_held` bytes are held. A record that cannot be
    /// written stays dirty.
    pub(super) fn write_back(
        &mut self,
        max_held: u64,
        buffer: &mut Vec<u8>,
        write: &mut dyn FnMut(DirtyRecord<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        while let Some(&unwritten) = self.unwritten.front().filter(|_| self.held > max_held) {
            self.visit_record(unwritten, buffer, write)?;
            self.unwritten.pop_front();
            self.held -= u64::from(match unwritten {
                Unwritten::Tombstone { held, .. } => held,
                Unwritten::Node(number) => {
                    self.find(number).map_or(0, |at| std::mem::take(&mut self.loaded[at.0].held))
                }
            });
        }
        if self.held == 0 {
            (self.unwritten, self.replaced) = (VecDeque::new(), 0);
        }
        Ok(())
    }

    /// Frees a node whose record an effect has written, or deleted at a revision. Returns the bytes of disk space that
    /// are no longer held for it.
    pub(super) fn forget(&mut self, number: u64, deleted_at: Option<Revision>) -> u64 {
        let Some(at) = self.find(number) else { return 0 };
        let held = self.loaded[at.0].held;
        self.free(at);
        self.replaced += usize::from(held > 0);
        if self.replaced > self.unwritten.len() / 2 {
            (self.unwritten, self.replaced) = (self.distinct_unwritten().collect(), 0);
        }
        // If the node had no record yet, the effect may have left no tombstone.
        if let (Some(revision), 1..) = (deleted_at, held) {
            self.unwritten.push_back(Unwritten::Tombstone { number, revision, held });
            return 0;
        }
        self.held -= u64::from(held);
        held.into()
    }

    /// Takes the root of a later version of the same tree.
    pub(super) fn take_root(&mut self, later: Nodes) {
        assert_eq!(self.tree, later.tree, "a tree keeps its id");
        (self.root, self.last_number) = (later.root, later.last_number);
    }
}
