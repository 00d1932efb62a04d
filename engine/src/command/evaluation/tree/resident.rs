//! Resident trees: the collections in use, which stay decoded between commands.
//!
//! ```text
//! table --take--> the command's open trees: changed in place --keep, after the commit--> table
//!                                  '--> dropped if the command fails
//! ```
//!
//! A tree in the table is never the only copy of a change, because it returns only after the commit. A command that
//! fails therefore needs no undo (E3), and a tree can be evicted at any time. It is used only if it has the revision of
//! its key's head.

use super::{OpenTrees, Tree};
use crate::env::memory::MemoryBudget;
use crate::key::{Key, KeyHash};
use hashbrown::HashTable;
use parking_lot::Mutex;

/// The bytes of all trees, before scaling to the memory budget.
const MAX_MEMORY: usize = 32 << 20;
/// The table is divided, so that threads rarely wait for each other. An eviction frees part of one shard.
const SHARDS: usize = 8;
const MAX_TREES_PER_SHARD: usize = 128;

struct ResidentEntry {
    hash: KeyHash,
    tree: Tree,
    memory: usize,
    /// The shard's `uses` when this tree was last used.
    used_at: u64,
}

#[derive(Default)]
struct Shard {
    entries: HashTable<ResidentEntry>,
    memory: usize,
    uses: u64,
}

impl Shard {
    fn remove(&mut self, hash: KeyHash, is_it: impl Fn(&Tree) -> bool) -> Option<Tree> {
        let (entry, _) = self.entries.find_entry(hash.get(), |entry| is_it(&entry.tree)).ok()?.remove();
        self.memory -= entry.memory;
        Some(entry.tree)
    }

    /// Adds a tree, and returns those that it displaces: the less recently used half, until the rest fits.
    fn insert(&mut self, hash: KeyHash, tree: Tree, max_memory: usize) -> Vec<ResidentEntry> {
        let (memory, mut evicted) = (tree.memory(), Vec::new());
        while !self.entries.is_empty()
            && (self.memory + memory > max_memory || self.entries.len() >= MAX_TREES_PER_SHARD)
        {
            let mut uses: Vec<u64> = self.entries.iter().map(|entry| entry.used_at).collect();
            let median = *uses.select_nth_unstable((self.entries.len() - 1) / 2).1;
            evicted.extend(self.entries.extract_if(|entry| entry.used_at <= median));
            self.memory = self.entries.iter().map(|entry| entry.memory).sum();
        }
        self.memory += memory;
        self.uses += 1;
        let entry = ResidentEntry { hash, tree, memory, used_at: self.uses };
        self.entries.insert_unique(hash.get(), entry, |entry| entry.hash.get());
        evicted
    }
}

/// The table of resident trees.
pub(crate) struct ResidentTrees {
    seed: u64,
    /// In bytes.
    max_shard_memory: usize,
    shards: [Mutex<Shard>; SHARDS],
}

impl ResidentTrees {
    /// Creates an empty table, which hashes keys with `seed`.
    pub(crate) fn new(seed: u64, memory: MemoryBudget) -> ResidentTrees {
        ResidentTrees { seed, max_shard_memory: memory.scale(MAX_MEMORY) / SHARDS, shards: Default::default() }
    }

    fn shard(&self, hash: KeyHash) -> &Mutex<Shard> {
        // The table uses the lowest and the highest bits.
        &self.shards[(hash.get() >> 32) as usize % SHARDS]
    }

    /// Takes the trees of a command's keys. Another command that needs one meanwhile decodes its own.
    pub(crate) fn take<'k>(&self, keys: impl Iterator<Item = (Key<'k>, KeyHash)>) -> OpenTrees {
        let mut trees = OpenTrees::default();
        for (key, hash) in keys {
            if !trees.is_full() {
                let tree = self.shard(hash).lock().remove(hash, |tree| tree.owner.as_key() == key);
                tree.into_iter().for_each(|tree| trees.keep(tree));
            }
        }
        trees
    }

    /// Keeps the trees of a command. Each must be unchanged, or its effects must have been committed.
    pub(crate) fn keep(&self, trees: OpenTrees) {
        let max_tree_memory = self.max_shard_memory / 2;
        for mut tree in trees.into_trees().filter(|tree| tree.is_hot || !tree.root.is_leaf()) {
            if tree.memory() > max_tree_memory {
                tree.evict_leaves();
                // Otherwise the next eviction would follow too soon.
                if tree.memory() > max_tree_memory / 2 {
                    continue;
                }
            }
            let hash = KeyHash::of(tree.owner.as_key(), self.seed);
            let mut shard = self.shard(hash).lock();
            // A read may return its tree after a write has returned a newer one.
            let mut other = shard.remove(hash, |other| other.owner == tree.owner);
            if let Some(other) = other.as_mut().filter(|other| other.revision > tree.revision) {
                std::mem::swap(other, &mut tree);
            }
            let evicted = shard.insert(hash, tree, self.max_shard_memory);
            // Free the nodes without the lock.
            drop(shard);
            drop((other, evicted));
        }
    }

    /// Returns an estimate of the bytes that the trees take.
    #[cfg(test)]
    pub(crate) fn memory(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().memory).sum()
    }

    /// Evicts all trees.
    pub(crate) fn clear(&self) {
        for shard in &self.shards {
            let evicted = std::mem::take(&mut *shard.lock());
            drop(evicted);
        }
    }

    /// Evicts the leaves of all trees.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn evict_leaves(&self) {
        for shard in &self.shards {
            shard.lock().entries.iter_mut().for_each(|entry| entry.tree.evict_leaves());
        }
    }
}
