//! Lets a key table work on a copy of a dirty tree, without the write-back that could take a tenth of a second (W3).
//!
//! ```text
//! dirty tree --head, and each node on demand--> the table's copy --effects--> segments
//!      ^------------- follows: takes the new head, forgets the nodes that the effects have written
//! ```
//!
//! The nodes that the copy has not changed stay dirty. Nothing else may write to the key while the copy is in use. A
//! *stripe* is a part of the table of resident trees, with its own lock.

use super::Store;
use super::commit::Revisions;
use super::resident::{Resident, StripeGuard};
use crate::command::{Effect, Head, NodeId, Stored, TreeId};
use crate::error::Fault;
use crate::key::{Key, KeyHash, Space};

/// A tree with at most this many dirty bytes is written back instead. The table can then take it, and keep it from one
/// script round to the next.
pub(super) const MAX_WRITTEN_BACK_LEN: u64 = 16 << 10;

impl Store {
    /// Visits the head of a key's tree if that is dirty and stays so. Otherwise the key's records are then current.
    #[inline]
    pub(super) fn with_dirty_head<T>(
        &self,
        hash: KeyHash,
        key: Key<'_>,
        visit: impl FnOnce(Stored<'_>) -> T,
    ) -> Result<Option<T>, Fault> {
        if !self.resident_trees.may_be_dirty(hash) {
            return Ok(None);
        }
        let stripe = self.resident_trees.lock(hash);
        if let Some(tree) = stripe.find(hash, key).map(|resident| resident.tree.borrow())
            && tree.id().is_some()
            && tree.held() > self.write_back.max_written_back_len()
        {
            return Ok(Some(tree.with_head(visit)));
        }
        self.write_back_in(&stripe, hash, key).map(|()| None)
    }

    /// Visits the record of a node if that is dirty, and returns whether it is. No stripe may be locked.
    pub(super) fn with_dirty_node(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<bool, Fault> {
        let node = NodeId::of(key).filter(|_| key.space == Space::NODES && self.resident_trees.dirty_len() > 0);
        let Some(node) = node else { return Ok(false) };
        // The table may have renamed the key, so only the anchor tells where the tree is.
        let owner = self.read(node.tree().anchor(), 0, |anchor| Some(TreeId::owner(anchor?.value)?.to_buf()))?;
        let Some((hash, owner)) = owner.map(|owner| (self.hash(owner.as_key()), owner)) else { return Ok(false) };
        let mut is_dirty = false;
        if self.resident_trees.may_be_dirty(hash)
            && let stripe = self.resident_trees.lock(hash)
            && let Some(tree) = stripe.find(hash, owner.as_key()).map(|resident| resident.tree.borrow())
            && tree.id() == Some(node.tree())
        {
            tree.with_dirty_node(node.number(), &mut |stored| {
                is_dirty = true;
                visit(stored)
            })?;
        }
        Ok(is_dirty)
    }

    /// Returns whether a key has a version, even as a dirty node. No stripe may be locked.
    pub(crate) fn contains_even_dirty(&self, key: Key<'_>) -> Result<bool, Fault> {
        Ok(self.with_dirty_node(key, &mut |_| ())? || self.contains(key)?)
    }

    /// Makes a key's tree follow effects that have been applied, of which the one at `index` has written its head.
    pub(super) fn follow(
        &self,
        stripe: &StripeGuard<'_>,
        resident: &Resident,
        (effects, revisions): (&[Effect], Revisions<'_>),
        index: usize,
    ) -> Result<(), Fault> {
        let head = version_of(&effects[index], revisions, index).expect("a dirty tree follows only a new head");
        let id = resident.tree.borrow().id();
        let written = effects.iter().enumerate().filter_map(|(index, effect)| {
            let key = effect.key().filter(|key| key.space == Space::NODES)?;
            let node = NodeId::of(key.as_key()).filter(|node| Some(node.tree()) == id)?;
            Some((node, matches!(effect, Effect::Delete { .. }).then(|| revisions.of(index).0)))
        });
        let release = |key: Key<'_>, len| self.lock_segment_of(self.hash(key)).map(|mut guard| guard.release(len));
        let result = resident.tree.borrow_mut().follow(head, written, release);
        stripe.account(resident);
        result
    }
}

/// Returns whether an effect on a key writes a head that has the nodes of its resident tree.
pub(super) fn continues(resident: &Resident, effect: &Effect, revisions: Revisions<'_>, index: usize) -> bool {
    let id = resident.tree.borrow().id();
    version_of(effect, revisions, index).zip(id).is_some_and(|(head, id)| Head::names(head, id))
}

/// Returns the record that the effect at `index` writes, unless it is a deletion.
fn version_of<'e>(effect: &'e Effect, revisions: Revisions<'_>, index: usize) -> Option<Stored<'e>> {
    let &Effect::Put { value_type, ref value, expires_at_ms, .. } = effect else { return None };
    Some(Stored { value_type, value, revision: revisions.of(index).0, expires_at_ms })
}
