//! An attempt to run a command in place, on trees that the store or a key table lends to it.
//!
//! ```text
//! lend the trees --> evaluate briefly --> the lender prepares --> commit the loans
//!                         '----------------------'--> any failure: drop the loans, which restores the trees
//! ```
//!
//! An attempt leaves no trace if the command takes long, fails after a change, lacks a node, or creates or
//! deletes a tree (W1). The lender then evaluates the command with *private* trees, whose changes become
//! ordinary effects, and gets the same outcome (T3).

use crate::command::evaluation::tree::{Loan, LoanState};
use crate::command::evaluation::view::{Stored, View};
use crate::command::evaluation::{Effect, Outcome};
use crate::command::ownership::Ownership;
use crate::command::reply::{CommandError, Reply};
use crate::command::settings::EvaluationSettings;
use crate::error::Fault;
use crate::key::Key;
use crate::position::Revision;
use std::sync::Arc;

/// The most trees of a command that runs in place.
pub const MAX_LOANS: usize = 32;

/// The owner of the trees of an attempt. It knows a tree by the index of its loan.
pub trait Lender {
    /// Does all that can fail before the trees keep their changes.
    fn prepare(&mut self, loans: &[Loan<'_>], effects: &[Effect]) -> Result<(), Fault>;

    /// Records that a tree has kept its changes, and so is dirty.
    fn note_change(&mut self, index: usize);

    /// Records that an effect has written a tree's head, which no longer needs `len` bytes of disk space.
    fn release(&mut self, index: usize, len: u64) -> Result<(), Fault>;
}

/// The view of a command that runs in place.
pub struct Attempt<'a, R> {
    /// Its trees. Each dirty tree that the command can reach must be among them.
    pub loans: &'a [Loan<'a>],
    /// Its other keys, and the nodes that the trees have not read yet.
    pub records: &'a R,
}

/// Returns whether a [brief](crate::command::evaluation::budget::Budget::briefly) evaluation has ended early.
#[inline(always)]
pub(super) fn needs_private_trees(result: &Result<Outcome, Fault>) -> bool {
    matches!(result, Ok(Outcome { reply: Reply::Failed(CommandError::OverLimit { .. }), .. }) | Err(Fault::Missing(_)))
}

impl<R> Attempt<'_, R> {
    /// Makes the changes to all trees final, or to none. Returns `false` if the outcome needs private trees.
    #[inline(always)]
    pub fn commit(&self, lender: &mut impl Lender, outcome: &mut Outcome, revision: Revision) -> Result<bool, Fault> {
        self.loans.iter().for_each(Loan::join_parts);
        if !self.loans.iter().all(|loan| loan.can_commit(outcome)) {
            return Ok(false);
        }
        for loan in self.loans.iter().filter(|loan| loan.must_write_head()) {
            outcome.effects.push(loan.head_effect());
        }
        lender.prepare(self.loans, &outcome.effects)?;
        for (index, loan) in self.loans.iter().enumerate() {
            let mut has_written_head = loan.must_write_head();
            if loan.state() != LoanState::Unchanged {
                loan.commit(revision);
                lender.note_change(index);
            } else if let Some(expires_at_ms) = outcome.effects.iter().find_map(|effect| loan.expiry_set_by(effect)) {
                has_written_head = !loan.is_lent_on();
                if loan.is_lent_on() {
                    outcome.effects.retain(|effect| loan.expiry_set_by(effect).is_none());
                }
                loan.commit_expiry(revision, expires_at_ms);
            }
            if has_written_head {
                lender.release(index, loan.note_written_head())?;
            }
        }
        Ok(true)
    }
}

impl<R: View> View for Attempt<'_, R> {
    #[inline]
    fn settings(&self) -> EvaluationSettings {
        self.records.settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.records.shard()
    }

    fn note_expired(&self, key: Key<'_>) {
        self.records.note_expired(key);
    }

    fn note_expired_field(&self, expires_at_ms: u64) {
        self.records.note_expired_field(expires_at_ms);
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        self.loan(key).map_or_else(|| self.records.stored(key), |loan| loan.stored().map(Some))
    }

    #[inline]
    fn loan(&self, key: Key<'_>) -> Option<&Loan<'_>> {
        self.loans.iter().find(|loan| loan.key() == key)
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        self.records.fetch(key, visit)
    }

    fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        self.records.contains(key)
    }
}
