//! Trees that stay open from one command to the next, so that their nodes are not read and decoded again.
//!
//! This is a write-through cache. Saving a tree produces its effects as always, and a command pays for each node that
//! it visits as if it had loaded it. Forgetting a tree at any time therefore changes nothing but the speed.

use super::Tree;
use crate::key::Key;
use crate::position::Revision;

/// Few enough for a linear search.
const MAX_TREES: usize = 32;
/// All trees are closed after this many units of work on them. A unit is at most a few bytes in memory.
pub(super) const MAX_WORK: u64 = 8 << 20;

/// The recently saved trees of a group, a transaction or a draft, least recent first.
#[derive(Default)]
pub(crate) struct OpenTrees {
    trees: Vec<Tree>,
    work: u64,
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

    /// Adds a tree whose key has none.
    pub(super) fn keep(&mut self, tree: Tree) {
        if self.trees.len() == MAX_TREES {
            self.trees.drain(..MAX_TREES / 2);
        }
        self.trees.push(tree);
    }

    /// Accounts for the work of a command.
    pub(in crate::command) fn add_work(&mut self, work: u64) {
        self.work = self.work.saturating_add(work);
        if self.work > MAX_WORK {
            *self = OpenTrees::default();
        }
    }
}
