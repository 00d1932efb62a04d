//! Trees that stay open from one command to the next, so that their nodes are not read and decoded again.
//!
//! A command pays for each node that it visits as if it had loaded it. Outside a run, saving a tree also produces all
//! its effects, so forgetting it at any time changes nothing but the speed.

use super::{Tree, TreeId};
use crate::command::evaluation::Effect;
use crate::key::Key;
use crate::position::Revision;
use smallvec::SmallVec;

/// Few enough for a linear search.
const MAX_TREES: usize = 32;
/// All trees are closed after this many units of work on them. A unit is at most a few bytes in memory.
pub(super) const MAX_WORK: u64 = 8 << 20;

/// The trees of a command, a transaction or a draft that are not being changed, least recently saved first.
#[derive(Default)]
pub(crate) struct OpenTrees {
    trees: SmallVec<[Tree; 1]>,
    work: u64,
    /// The first revision of a [run](crate::command::Run). Nodes that are saved from then on produce no effects.
    pub(in crate::command) pending_since: Option<Revision>,
    /// The tree that has such nodes.
    pub(in crate::command) pending_tree: Option<TreeId>,
}

impl OpenTrees {
    /// Removes a key's tree, and returns it if it is that of the head with this revision.
    pub(super) fn take(&mut self, key: Key<'_>, revision: Revision) -> Option<Tree> {
        self.remove(key).filter(|tree| tree.revision == Some(revision))
    }

    /// Removes a key's tree. Within a transaction, a head can change without getting a new revision.
    pub(in crate::command) fn remove(&mut self, key: Key<'_>) -> Option<Tree> {
        let index = self.trees.iter().rposition(|tree| tree.owner.as_key() == key)?;
        Some(self.trees.remove(index))
    }

    /// Closes the trees that were saved at a revision whose effects are not committed.
    pub(crate) fn close_saved_at(&mut self, revision: Revision) {
        self.trees.retain(|tree| tree.revision != Some(revision));
    }

    pub(super) fn into_trees(self) -> impl Iterator<Item = Tree> {
        self.trees.into_iter()
    }

    /// Returns whether the tree with pending nodes, if there is one, is still open.
    pub(in crate::command) fn holds_pending_nodes(&self) -> bool {
        self.pending_tree.is_none() || self.trees.iter().any(|tree| tree.nodes.tree() == self.pending_tree)
    }

    /// Produces the effects of the nodes that were saved at or after `since`. Returns `None` if one is not in memory.
    pub(in crate::command) fn encode_pending(
        &self,
        since: Revision,
        add: &mut dyn FnMut(Effect, Revision),
    ) -> Option<()> {
        let mut pending = self.trees.iter().filter(|tree| tree.nodes.tree() == self.pending_tree);
        pending.try_for_each(|tree| tree.root.encode_pending(&tree.nodes, since, add))
    }

    /// Returns an estimate of the bytes that the trees take.
    pub(in crate::command) fn memory(&self) -> usize {
        self.trees.iter().map(Tree::memory).sum()
    }

    pub(in crate::command) fn is_empty(&self) -> bool {
        self.trees.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.trees.len() == MAX_TREES
    }

    /// Adds a tree whose key has none.
    pub(super) fn keep(&mut self, tree: Tree) {
        if self.is_full() {
            self.trees.drain(..MAX_TREES / 2);
        }
        self.trees.push(tree);
    }

    /// Accounts for the work of a command. A run has its own limit.
    pub(in crate::command) fn add_work(&mut self, work: u64) {
        self.work = self.work.saturating_add(work);
        if self.work > MAX_WORK && self.pending_since.is_none() {
            *self = OpenTrees::default();
        }
    }
}
