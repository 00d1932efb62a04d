//! A loan: a tree of the store or of a key table that one command has borrowed.
//!
//! A dirty tree holds the changes of earlier commands, so a command that fails cannot just drop it. Commands therefore
//! reach it only through a [`Loan`]. Their changes count only once the attempt [commits](Loan::commit) the loan, after
//! everything that can fail. Dropping the loan in any other way restores the tree (E3).
//!
//! A command *saves* the tree after its last change. That pays for its records, but writes none. Disk space is
//! *held*, or reserved, for the later write-back (W2), and a *shortfall* is what a changed record needs beyond that.
//!
//! A transaction is one command to the store. It [lends the tree on](Loan::lend_on) to each of its own commands, whose
//! changes stay in the tree until the transaction's loan ends.

use super::{Edit, Summary, Tree};
use crate::command::evaluation::view::Stored;
use crate::command::evaluation::{Effect, Outcome};
use crate::error::Fault;
use crate::key::Key;
use crate::position::Revision;
use std::cell::{Cell, OnceCell, RefCell, RefMut};

/// What a command has done with the borrowed tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoanState {
    /// The command has not changed the tree.
    Unchanged,
    /// The command has saved changes, which can be committed. If the tree has grown, the caller must first reserve the
    /// [additional disk space](Loan::for_each_shortfall).
    Changed {
        /// Whether a record needs more disk space than is held for it.
        has_grown: bool,
    },
    /// The loan cannot be committed, because the command has left changes unsaved.
    Unfit,
}

/// A resident tree that one command may read and change in place.
pub struct Loan<'t> {
    key: Key<'t>,
    tree: &'t RefCell<Box<Tree>>,
    /// The key's *version*, or record, before the command, without its value.
    version: Stored<'static>,
    /// The tree's sizes and expiry times before the command, for restoring it.
    summary: Summary,
    /// The value of that version, once the command has asked for it.
    head: OnceCell<Vec<u8>>,
    /// The loan of the command's transaction, if that has borrowed the tree.
    outer: Option<&'t Loan<'t>>,
    /// For a transaction: whether the tree has changes of its finished commands.
    has_changed_parts: Cell<bool>,
}

impl<'t> Loan<'t> {
    /// Borrows the tree of a key.
    #[inline]
    pub fn new(key: Key<'t>, cell: &'t RefCell<Box<Tree>>) -> Loan<'t> {
        let mut tree = cell.borrow_mut();
        tree.nodes.begin_journal();
        let (version, summary, (head, has_changed_parts)) = (tree.version(&[]), tree.summary, Default::default());
        Loan { key, tree: cell, version, summary, head, outer: None, has_changed_parts }
    }

    /// Lends a transaction's tree to its next command. Unless that loan is committed or leaves the tree unchanged, the
    /// transaction must give up this one.
    #[inline]
    pub(in crate::command) fn lend_on(&'t self) -> Loan<'t> {
        let mut loan = Loan::new(self.key, self.tree);
        loan.outer = Some(self);
        loan
    }

    /// Makes the changes of all commands of a transaction count as its own saved changes.
    #[inline]
    pub(in crate::command) fn join_parts(&self) {
        if self.has_changed_parts.get() {
            let mut tree = self.tree.borrow_mut();
            tree.nodes.join_parts();
            tree.mark_saved();
        }
    }

    /// Returns the key of the tree's head.
    #[inline]
    pub fn key(&self) -> Key<'t> {
        self.key
    }

    /// Returns the key's version before the command, without its value.
    #[inline]
    pub(crate) fn version(&self) -> Stored<'static> {
        self.version
    }

    /// Like [`Stored::is_visible_at`], for that version.
    #[inline]
    pub(in crate::command) fn is_visible_at(&self, now_ms: u64) -> bool {
        !(1..=now_ms).contains(&self.summary.expires_at_ms) && !self.summary.field_expiry.has_ended(now_ms)
    }

    /// Returns the tree as it was before the command. If the command has it open or has changed it, fails with
    /// `Fault::Missing`, so that the command is evaluated again with a private tree.
    #[inline]
    pub(super) fn borrow(&self) -> Result<RefMut<'t, Box<Tree>>, Fault> {
        let tree = self.tree.try_borrow_mut().ok().filter(|tree| tree.edit == Edit::Unchanged);
        tree.ok_or_else(|| Fault::Missing(vec![self.key.to_buf()]))
    }

    /// Returns the key's version before the command.
    ///
    /// # Errors
    /// [`Fault::Missing`] if the command asks only after it has opened the tree. It then needs a private one.
    pub(crate) fn stored(&self) -> Result<Stored<'_>, Fault> {
        let value = match self.head.get() {
            Some(value) => value,
            None => self.borrow().map(|tree| self.head.get_or_init(|| tree.encode_head()))?,
        };
        Ok(Stored { value, ..self.version })
    }

    /// Returns whether the command has saved changes.
    #[inline]
    pub(in crate::command) fn is_saved(&self) -> bool {
        self.tree.try_borrow().is_ok_and(|tree| matches!(tree.edit, Edit::Saved { .. }))
    }

    /// Returns the state of the loan. Call this only after the command has finished.
    #[inline]
    pub fn state(&self) -> LoanState {
        match self.tree.borrow().edit {
            Edit::Unchanged => LoanState::Unchanged,
            Edit::Saved { has_grown } => LoanState::Changed { has_grown },
            Edit::Changed => LoanState::Unfit,
        }
    }

    /// Returns whether the command has changed when the key or its fields expire, which the stored head must show at
    /// once (W1). Within a transaction, that waits for its end.
    #[inline]
    pub(in crate::command) fn must_write_head(&self) -> bool {
        let Summary { expires_at_ms, field_expiry, .. } = self.tree.borrow().summary;
        self.outer.is_none() && (expires_at_ms, field_expiry) != (self.summary.expires_at_ms, self.summary.field_expiry)
    }

    /// Returns the effect that writes the tree's current head.
    pub(in crate::command) fn head_effect(&self) -> Effect {
        let tree = self.tree.borrow();
        let (key, value, expires_at_ms) = (tree.owner.clone(), tree.encode_head().into(), tree.summary.expires_at_ms);
        Effect::Put { key, value_type: tree.value_type, value, expires_at_ms }
    }

    /// Returns whether the tree is lent by a transaction, which gets no effect for a change of its expiry.
    #[inline]
    pub(in crate::command) fn is_lent_on(&self) -> bool {
        self.outer.is_some()
    }

    /// Returns whether the outcome of the command can take effect while the tree stays resident. An effect may write
    /// the head only to change the expiry of an unchanged tree.
    #[inline]
    pub(in crate::command) fn can_commit(&self, outcome: &Outcome) -> bool {
        let mut on_head = outcome.effects.iter().filter(|it| it.key().is_some_and(|key| key.as_key() == self.key));
        match self.state() {
            LoanState::Unchanged => on_head.all(|effect| self.expiry_set_by(effect).is_some()),
            LoanState::Changed { .. } => on_head.next().is_none() && !outcome.reply.is_failure(),
            LoanState::Unfit => false,
        }
    }

    /// Returns the new expiry if an effect writes the same head again, as `EXPIRE` does.
    pub(in crate::command) fn expiry_set_by(&self, effect: &Effect) -> Option<u64> {
        let Effect::Put { key, value_type, value, expires_at_ms } = effect else { return None };
        let is_same = (key.as_key(), *value_type) == (self.key, self.version.value_type)
            && self.head.get().is_some_and(|head| head == value);
        (is_same && self.state() == LoanState::Unchanged).then_some(*expires_at_ms)
    }

    /// Updates the tree for [a change of its expiry](Loan::expiry_set_by).
    pub(in crate::command) fn commit_expiry(&self, revision: Revision, expires_at_ms: u64) {
        let mut tree = self.tree.borrow_mut();
        (tree.revision, tree.summary.expires_at_ms) = (Some(revision), expires_at_ms);
        self.outer.inspect(|outer| outer.has_changed_parts.set(true));
    }

    /// Records that an effect has written the head. Returns the bytes of disk space that it no longer needs.
    pub(in crate::command) fn note_written_head(&self) -> u64 {
        std::mem::take(&mut self.tree.borrow_mut().head_held)
    }

    /// Visits each changed record that needs more disk space than is reserved for it. `visit` gets the record's key,
    /// the length of its value, and the number of additional bytes to reserve.
    pub fn for_each_shortfall(&self, mut visit: impl FnMut(Key<'_>, usize, u64)) {
        let tree = self.tree.borrow();
        tree.nodes.for_each_shortfall(|node, value_len, len| visit(node.key(), value_len, len));
        if let len @ 1.. = tree.head_shortfall(tree.head_len()) {
            visit(self.key, tree.head_len(), len);
        }
    }

    /// Makes the [changes](LoanState::Changed) final, or part of their transaction. For final ones, the caller must have
    /// reserved disk space.
    #[inline]
    pub(in crate::command) fn commit(&self, revision: Revision) {
        let tree = &mut **self.tree.borrow_mut();
        if let Some(outer) = self.outer {
            tree.nodes.end_part();
            (tree.revision, tree.edit) = (Some(revision), Edit::Unchanged);
            return outer.has_changed_parts.set(true);
        }
        self.has_changed_parts.set(false);
        if tree.edit == (Edit::Saved { has_grown: true }) {
            tree.nodes.add_holds(revision);
            tree.head_held += tree.head_shortfall(tree.head_len());
        }
        tree.nodes.commit(revision);
        (tree.revision, tree.edit, tree.old_metadata) = (Some(revision), Edit::Unchanged, None);
    }
}

impl Drop for Loan<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.outer.is_some() {
            return;
        }
        let mut tree = self.tree.borrow_mut();
        if tree.edit != Edit::Unchanged || self.has_changed_parts.get() {
            tree.nodes.roll_back();
            (tree.summary, tree.revision, tree.edit) = (self.summary, Some(self.version.revision), Edit::Unchanged);
            if let Some(metadata) = tree.old_metadata.take() {
                tree.metadata = metadata;
            }
        }
        tree.nodes.end_journal();
    }
}
