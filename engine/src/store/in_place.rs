//! Runs a command, transaction or local read directly on the resident trees of its keys, in three steps:
//!
//! 1. `with_loans` locks the keys' *stripes*, the parts of the table of resident trees, and lends each tree to an
//!    [`Attempt`]. A *loan* records the command's changes, and undoes them when it is dropped without a commit.
//! 2. The command is evaluated. If it takes too long or cannot use the trees, the result is `None`, and the caller
//!    evaluates it again on private trees.
//! 3. A write commits the attempt, which calls `StoreLender`. Before the trees keep their changes, that holds the disk
//!    space to write them back (W2), and writes the command's other changes (its *effects*) to the segments.
//!
//! For a key without a resident tree, the command uses a private one, which may become resident afterwards.

use super::Store;
use super::commit::Revisions;
use super::resident::{Resident, StripeGuard};
use super::snapshot::Snapshot;
use crate::command::{
    Attempt, Context, Effect, Footprint, Lender, Loan, LoanState, MAX_LOANS, Plan, PlannedKey, PrivateTrees, ReadTime,
    Reply, evaluate_in_place, read_in_place,
};
use crate::error::Fault;
use crate::key::KeyHash;
use crate::position::Revision;
use smallvec::SmallVec;

/// The most keys that a transaction may name to run in place, as often as it names them.
const MAX_TRANSACTION_KEYS: usize = 256;

/// A resident tree that is lent. Dropping this updates the table's counts of memory and dirty bytes. The loan of its
/// tree must end before that.
struct TreeInUse<'a> {
    hash: KeyHash,
    stripe: &'a StripeGuard<'a>,
    resident: &'a Resident,
}

impl Drop for TreeInUse<'_> {
    #[inline]
    fn drop(&mut self) {
        self.stripe.account(self.resident);
    }
}

/// The store, as the lender of these trees to the command with this revision.
struct StoreLender<'a> {
    store: &'a Store,
    trees: &'a [TreeInUse<'a>],
    revision: Revision,
    /// The bytes that the command has made dirty.
    dirtied: u64,
}

impl Lender for StoreLender<'_> {
    #[inline(always)]
    fn prepare(&mut self, loans: &[Loan<'_>], effects: &[Effect]) -> Result<(), Fault> {
        if !effects.is_empty() || loans.iter().any(|loan| loan.state() == LoanState::Changed { has_grown: true }) {
            self.dirtied = self.store.hold_and_apply(loans, self.trees, effects, self.revision)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn note_change(&mut self, index: usize) {
        self.store.changes.record(self.trees[index].resident.tree.borrow().owner(), self.revision);
    }

    #[inline(always)]
    fn release(&mut self, index: usize, len: u64) -> Result<(), Fault> {
        self.store.lock_segment_of(self.trees[index].hash).map(|mut guard| guard.release(len))
    }
}

impl Store {
    /// Tries to execute a command in place. Returns `None` if it must be evaluated with private trees.
    ///
    /// # Errors
    /// Those of [`Store::execute_plan`].
    pub(super) fn execute_in_place(&self, plan: &Plan, context: Context) -> Result<Option<Reply>, Fault> {
        let (mut private, mut dirtied) = (PrivateTrees::default(), 0);
        let reply = self.with_loans(plan, |attempt, trees| {
            evaluate_in_place(plan, attempt, context, &mut private, |outcome, work| {
                let mut lender = StoreLender { store: self, trees, revision: context.revision, dirtied: 0 };
                if !attempt.commit(&mut lender, outcome, context.revision)? {
                    return Ok(None);
                }
                dirtied = lender.dirtied;
                self.count_work(plan, work, &outcome.effects);
                if !outcome.messages.is_empty() {
                    self.publish(std::mem::take(&mut outcome.messages), context.revision);
                }
                Ok(Some(std::mem::replace(&mut outcome.reply, Reply::Null)))
            })
        });
        // A command that has failed may have saved a private tree before.
        if matches!(&reply, Ok(Some(reply)) if !reply.is_failure()) {
            self.resident_trees.keep(&mut private);
        }
        self.resident_trees.keep_within_limit();
        self.pay_for_dirtying(dirtied)?;
        reply
    }

    /// Tries to execute a local read in place. Returns `None` if it must be evaluated with private trees.
    ///
    /// # Errors
    /// Those of [`Store::read_plan`].
    pub(super) fn read_in_place(&self, plan: &Plan, time: ReadTime) -> Result<Option<Reply>, Fault> {
        let (mut private, max_value_len) = (PrivateTrees::default(), self.data.format.shape.max_value_len as usize);
        let reply = self.with_loans(plan, |attempt, _| read_in_place(plan, attempt, time, max_value_len, &mut private));
        self.resident_trees.keep(&mut private);
        self.resident_trees.keep_within_limit();
        reply
    }

    /// Locks the stripes of a command's keys, and lends their trees to `run`. Changes that `run` has not committed are
    /// then rolled back. Returns `None` without calling it if no key has a current resident tree.
    #[inline(always)]
    fn with_loans(
        &self,
        plan: &Plan,
        run: impl FnOnce(&Attempt<'_, Snapshot<'_>>, &[TreeInUse<'_>]) -> Result<Option<Reply>, Fault>,
    ) -> Result<Option<Reply>, Fault> {
        let max_keys = if plan.command().is_transaction() { MAX_TRANSACTION_KEYS } else { MAX_LOANS };
        if plan.key_count() > max_keys || plan.footprint() != Footprint::Keys {
            return Ok(None);
        }
        let records = &Snapshot::beside_loans(self, plan);
        // These are dropped in reverse order: loans, then trees, then locks. A single key needs no allocation.
        let (stripe, stripes, only_tree, several_trees, only_loan, several_loans);
        let (loans, trees) = match plan.keys().next() {
            Some(key) if plan.key_count() == 1 => {
                stripe = self.resident_trees.lock(key.hash);
                let Some(resident) = current_tree(&stripe, records, key)? else { return Ok(None) };
                only_tree = TreeInUse { hash: key.hash, stripe: &stripe, resident };
                only_loan = Loan::new(key.key, &resident.tree);
                (std::slice::from_ref(&only_loan), std::slice::from_ref(&only_tree))
            }
            _ => {
                stripes = self.resident_trees.lock_each(plan.hashes().map(|(hash, _)| hash));
                (several_loans, several_trees) = lend_each(&stripes, records, plan)?;
                (&several_loans[..], &several_trees[..])
            }
        };
        if (1..=MAX_LOANS).contains(&loans.len()) { run(&Attempt { loans, records }, trees) } else { Ok(None) }
    }

    /// Holds the disk space that the changed trees lack, and applies a command's effects. Returns the bytes of that
    /// space. After a failure, none of it is held.
    #[inline(never)]
    fn hold_and_apply(
        &self,
        loans: &[Loan<'_>],
        trees: &[TreeInUse<'_>],
        effects: &[Effect],
        revision: Revision,
    ) -> Result<u64, Fault> {
        let mut holds = SmallVec::<(KeyHash, u64), 8>::new();
        for (loan, tree) in loans.iter().zip(trees).filter(|(loan, _)| loan.state() != LoanState::Unchanged) {
            loan.for_each_shortfall(|key, value_len, len| {
                self.long_nodes.note(key, value_len);
                holds.push((self.hash(key), len));
            });
            // A reader that sees the effects on the other keys must see this change too.
            tree.stripe.announce_dirty(tree.hash);
        }
        let mut taken = 0;
        let held =
            holds.iter().try_for_each(|(hash, len)| self.lock_segment_of(*hash)?.hold(*len).map(|()| taken += 1));
        if let Err(fault) = held.and_then(|()| self.lock_and_apply(effects, Revisions::One(revision))) {
            for (hash, len) in &holds[..taken] {
                self.lock_segment_of(*hash)?.release(*len);
            }
            return Err(fault);
        }
        Ok(holds.iter().map(|(_, len)| len).sum())
    }
}

/// Returns a key's resident tree, unless it has none or that is outdated.
#[inline(always)]
fn current_tree<'s>(
    stripe: &'s StripeGuard<'_>,
    records: &Snapshot<'_>,
    PlannedKey { key, hash, .. }: PlannedKey<'_>,
) -> Result<Option<&'s Resident>, Fault> {
    let Some(resident) = stripe.find(hash, key) else { return Ok(None) };
    let is_current = resident.is_dirty() || resident.tree.borrow().revision() == records.revision(hash, key)?;
    Ok(is_current.then_some(resident))
}

/// Lends the current tree of each key that has one.
fn lend_each<'a>(
    stripes: &'a [StripeGuard<'a>],
    records: &Snapshot<'_>,
    plan: &'a Plan,
) -> Result<(Vec<Loan<'a>>, Vec<TreeInUse<'a>>), Fault> {
    let (mut trees, mut loans) = (Vec::new(), Vec::<Loan<'a>>::new());
    for key in plan.keys() {
        let stripe = stripes.iter().find(|stripe| stripe.covers(key.hash)).expect("the key's stripe is locked");
        if loans.iter().all(|other| other.key() != key.key)
            && let Some(resident) = current_tree(stripe, records, key)?
        {
            trees.push(TreeInUse { hash: key.hash, stripe, resident });
            loans.push(Loan::new(key.key, &resident.tree));
        }
    }
    Ok((loans, trees))
}
