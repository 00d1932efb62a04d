//! The trees in which this process has written or read a long node. A short command may rewrite, copy or return such a
//! node, and a head tells only the average length of the elements. This is a hint for estimates, and is not replicated.

use crate::command::{CHUNK_LEN, Effect, NodeId, TreeId};
use crate::key::{Key, Space};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The bytes from which a node is long. The chunks of strings are shorter, or they would displace all collections.
const LONG_NODE: usize = CHUNK_LEN + 512;
/// Beyond this many trees, the oldest is forgotten until it gets another long node.
const MAX_TREES: usize = 1 << 16;

/// The bytes of the longest node that each tree has had. Only leaves can be long.
#[derive(Default)]
pub(super) struct LongNodes(Mutex<BTreeMap<TreeId, u32>>);

impl LongNodes {
    /// Takes note of an effect that is being applied.
    #[inline]
    pub(super) fn record(&self, effect: &Effect) {
        match effect {
            Effect::Put { key, value, .. } => self.note(key.as_key(), value.len()),
            Effect::Delete { key } if key.space == Space::ANCHORS => {
                if let Some(anchor) = NodeId::of(key.as_key()) {
                    self.0.lock().remove(&anchor.tree());
                }
            }
            Effect::Flush => self.0.lock().clear(),
            Effect::Delete { .. } => {}
        }
    }

    /// Takes note of a record, if it is a long node.
    #[inline]
    pub(super) fn note(&self, key: Key<'_>, value_len: usize) {
        if value_len >= LONG_NODE
            && let Some(node) = NodeId::of(key)
        {
            let mut trees = self.0.lock();
            if trees.len() >= MAX_TREES {
                trees.pop_first();
            }
            let longest = trees.entry(node.tree()).or_default();
            *longest = (value_len as u32).max(*longest);
        }
    }

    /// Returns the bytes of the longest node that a tree has had, or 0 if none was long.
    pub(super) fn longest(&self, tree: TreeId) -> u32 {
        self.0.lock().get(&tree).copied().unwrap_or_default()
    }
}
