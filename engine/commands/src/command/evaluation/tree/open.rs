//! Opens a key's tree for one command, and saves it.
//!
//! A *resident* tree is lent to the command for an attempt (a `Loan`), and is changed in place. A *private* tree
//! belongs to the command alone, and saving it turns its changes into effects.
//!
//! Some changes cannot be made in place. `needs_private_copy` then ends the attempt with a fault that no client sees:
//! the lender restores the tree, and evaluates the command again with a private one.

use super::node::NodeRef;
use super::nodes::ChangedRecords;
use super::private::MAX_OPEN_WORK;
use super::{Edit, FieldExpiry, Tree};
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::sizes::Limit;
use crate::key::{Key, ValueType};
use bytes::Bytes;
use std::cell::RefMut;
use std::ops::{Deref, DerefMut};

/// A tree that one command has to itself. Its changes count only if it is saved and the command succeeds.
pub(in crate::command) enum OpenTree<'a> {
    Resident(RefMut<'a, Box<Tree>>),
    Private(Box<Tree>),
}

impl Deref for OpenTree<'_> {
    type Target = Tree;

    #[inline(always)]
    fn deref(&self) -> &Tree {
        match self {
            OpenTree::Resident(tree) => tree,
            OpenTree::Private(tree) => tree,
        }
    }
}

impl DerefMut for OpenTree<'_> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Tree {
        match self {
            OpenTree::Resident(tree) => tree,
            OpenTree::Private(tree) => tree,
        }
    }
}

impl Tree {
    /// Opens the collection under a key, or an empty one if there is none. Fails if the key holds another type.
    #[inline]
    pub(in crate::command) fn open<'a>(
        cx: &mut Evaluation<'a>,
        name: &[u8],
        value_type: ValueType,
    ) -> Evaluated<OpenTree<'a>> {
        let key = Key::new(cx.database, name);
        let mut tree = match cx.view.loan(key).filter(|loan| loan.is_visible_at(cx.context.now_ms)) {
            Some(loan) => {
                loan.version().of_type(value_type)?;
                OpenTree::Resident(loan.borrow()?)
            }
            None => match cx.typed(name, value_type)? {
                Some(stored) => OpenTree::Private(Tree::open_private(cx, key, stored)?),
                None => return Ok(OpenTree::Private(Tree::empty(key, value_type))),
            },
        };
        // Forget which leaves an earlier command has paid work for, so that the charge does not depend on caching (T3).
        tree.paid_leaves = Default::default();
        cx.spend(Limit::Work, tree.nodes.root().work())?;
        Ok(tree)
    }

    /// Reuses the tree that an earlier command has left in `cx.trees` if that is current, or else decodes the head.
    fn open_private(cx: &mut Evaluation<'_>, key: Key<'_>, stored: Stored<'_>) -> Evaluated<Box<Tree>> {
        let Some(mut tree) = cx.trees.as_mut().and_then(|trees| trees.take(key, stored.revision)) else {
            return Ok(Tree::decode(key, stored, cx.context.revision)?);
        };
        tree.summary.expires_at_ms = stored.expires_at_ms;
        Ok(tree)
    }

    /// Creates an empty collection without an expiry. Saving it replaces whatever the key holds.
    pub(in crate::command) fn replacing(
        cx: &mut Evaluation<'_>,
        name: &[u8],
        value_type: ValueType,
    ) -> Evaluated<OpenTree<'static>> {
        let mut tree = Tree::empty(Key::new(cx.database, name), value_type);
        tree.revision = cx.lookup(name)?.map(|stored| stored.revision);
        tree.touch();
        Ok(OpenTree::Private(tree))
    }

    /// Fails unless the nodes of a key can be read from their records. Those of a dirty tree cannot, and within one
    /// transaction an outdated record may even have the revision that its link names.
    pub(in crate::command) fn require_current_records(cx: &Evaluation<'_>, name: &[u8]) -> Evaluated<()> {
        let Some(loan) = cx.view.loan(Key::new(cx.database, name)) else { return Ok(()) };
        let tree = loan.borrow()?;
        // Disk space is held only for dirty records.
        if tree.held() > 0 || tree.nodes.has_earlier_changes() { Err(tree.needs_private_copy().into()) } else { Ok(()) }
    }

    /// Writes a copy of a collection, including its nodes and its expiry, under `name`.
    pub(in crate::command) fn copy(cx: &mut Evaluation<'_>, stored: Stored<'_>, name: &Bytes) -> Evaluated<()> {
        let mut tree = Tree::decode(Key::new(cx.database, name), stored, cx.context.revision)?;
        cx.spend(Limit::Work, tree.nodes.root().work())?;
        tree.change_all_below(cx, NodeRef::ROOT)?;
        tree.nodes.detach();
        tree.save_as_effects(cx)
    }

    /// Pays for the records that a resident tree's changes will take, exactly as their effects would.
    #[inline]
    fn save_in_place(&mut self, cx: &mut Evaluation<'_>) -> Evaluated<()> {
        // W1: the segments must show at once that a key or a tree comes or goes. A saved tree has an id exactly if its
        // root is a branch, so a mismatch means that the command has created the first node or deleted the last.
        if self.is_gone() || self.nodes.root().is_leaf() != self.nodes.tree().is_none() {
            return Err(self.needs_private_copy().into());
        }
        let (count, len) = self.mark_saved();
        cx.pay_for_records(count, len)
    }

    /// Makes a resident tree wait for its commit. Returns the number of changed records, and the bytes of their names
    /// and values.
    #[inline(always)]
    pub(super) fn mark_saved(&mut self) -> (u64, usize) {
        let (ChangedRecords { count, len, has_grown }, head_len) = (self.nodes.changed_records(), self.head_len());
        self.edit = Edit::Saved { has_grown: has_grown || self.head_shortfall(head_len) > 0 };
        (count + 1, len + self.owner.name.len() + head_len)
    }

    /// Turns the changes of a private tree into effects, and leaves the tree in `cx.trees` unless the change is large.
    fn save_as_effects(mut self: Box<Tree>, cx: &mut Evaluation<'_>) -> Evaluated<()> {
        // The nodes of a large change are freed as they are written.
        let stays_open = cx.trees.is_some() && cx.work() <= MAX_OPEN_WORK;
        self.nodes.save_as_effects(cx, &self.owner, stays_open)?;
        if self.is_gone() {
            return if self.exists() { cx.delete_record(self.owner) } else { Ok(()) };
        }
        cx.put_record(self.owner.clone(), self.value_type, self.encode_head().into(), self.summary.expires_at_ms)?;
        if stays_open && let Some(trees) = &mut cx.trees {
            (self.revision, self.edit, self.old_metadata) = (Some(cx.context.revision), Edit::Unchanged, None);
            trees.keep(self);
        }
        Ok(())
    }
}

impl OpenTree<'_> {
    /// Fails if the tree is resident, so that the command is evaluated again with a private copy.
    pub(in crate::command) fn require_private(&self) -> Evaluated<()> {
        if matches!(self, OpenTree::Resident(_)) { Err(self.needs_private_copy().into()) } else { Ok(()) }
    }

    /// Ends the command's use of the tree, and keeps its changes. An empty collection is deleted, unless it is a stream.
    #[inline]
    pub(in crate::command) fn save(self, cx: &mut Evaluation<'_>) -> Evaluated<()> {
        let elements = self.len();
        self.save_counting(cx, elements)
    }

    /// Like [`OpenTree::save_counting`], for a hash whose fields may have an expiry.
    pub(in crate::command) fn save_expiring(
        mut self,
        cx: &mut Evaluation<'_>,
        elements: u64,
        field_expiry: FieldExpiry,
    ) -> Evaluated<()> {
        // These times change only together with the entries.
        if self.is_changed() {
            self.summary.field_expiry = field_expiry;
        }
        self.save_counting(cx, elements)
    }

    /// Like [`OpenTree::save`], for a type whose entries are not its [elements](super::Head::elements).
    pub(in crate::command) fn save_counting(mut self, cx: &mut Evaluation<'_>, elements: u64) -> Evaluated<()> {
        if self.edit == Edit::Changed {
            self.summary.elements = elements;
            return match self {
                OpenTree::Resident(mut tree) => tree.save_in_place(cx),
                OpenTree::Private(tree) => tree.save_as_effects(cx),
            };
        }
        // Leave an unchanged private tree for later commands, unless an effect may have replaced its key. If the
        // command has opened the key twice, this tree replaces the other.
        if let OpenTree::Private(tree) = self
            && tree.exists()
            && !cx.has_effects()
            && let Some(trees) = &mut cx.trees
        {
            trees.remove(tree.owner.as_key());
            trees.keep(tree);
        }
        Ok(())
    }
}
