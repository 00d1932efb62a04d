//! Executes a command on resident trees, which it reads and changes in place.
//!
//! ```text
//! lock the stripes --> lend the trees --> evaluate --> hold disk space --> apply other effects --> commit the loans
//!                                             '---------------'-------------------'--> any failure: roll back
//! ```
//!
//! This is only an attempt. It leaves no trace if the command takes long, fails after a change, lacks a node, or
//! changes what the segments must show at once (W1). The caller then evaluates the command with private trees, and gets
//! the same outcome (T3). A transaction always takes that way, and changes its trees in a key table.

use super::Store;
use super::resident::{Resident, StripeGuard};
use super::snapshot::Snapshot;
use crate::command::Ownership;
use crate::command::{
    Context, Effect, EvaluationSettings, Footprint, Loan, LoanState, Order, Plan, PlannedKey, PrivateTrees, Range,
    ReadTime, Reply, Stored, View, Walk, evaluate_in_place, read_in_place,
};
use crate::error::Fault;
use crate::key::{Key, KeyHash, Space};
use crate::position::Revision;
use smallvec::SmallVec;
use std::sync::Arc;

/// The most keys of a command that executes in place.
const MAX_KEYS: usize = 32;

/// A loan, and the place of its tree in the table. They are dropped in this order.
struct Lent<'a> {
    loan: Loan<'a>,
    place: TreeInUse<'a>,
}

/// An entry of the table, whose totals are updated when this is dropped.
struct TreeInUse<'a> {
    hash: KeyHash,
    stripe: &'a StripeGuard<'a>,
    resident: &'a Resident,
}

impl<'a> Lent<'a> {
    #[inline(always)]
    fn new(stripe: &'a StripeGuard<'a>, resident: &'a Resident, PlannedKey { key, hash, .. }: PlannedKey<'a>) -> Self {
        Lent { loan: Loan::new(key, &resident.tree), place: TreeInUse { hash, stripe, resident } }
    }
}

impl Drop for TreeInUse<'_> {
    #[inline]
    fn drop(&mut self) {
        self.stripe.account(self.resident);
    }
}

/// The view of a command that executes in place: its resident trees, and the records of its other keys.
struct LendingView<'a, 'p> {
    lent: &'a [Lent<'a>],
    records: &'a Snapshot<'p>,
}

impl Store {
    /// Tries to execute a command in place. Returns `None` if it must be evaluated with private trees.
    ///
    /// # Errors
    /// Those of [`Store::execute_plan`].
    pub(super) fn execute_in_place(&self, plan: &Plan, context: Context) -> Result<Option<Reply>, Fault> {
        let (mut private, mut dirtied) = (PrivateTrees::default(), 0);
        let reply = self.with_loans(plan, |view| {
            evaluate_in_place(plan, view, context, &mut private, |outcome, work| {
                if !view.lent.iter().all(|lent| lent.loan.can_commit(outcome)) {
                    return Ok(None);
                }
                dirtied = self.commit_loans(view, &outcome.effects, context.revision)?;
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
        let reply = self.with_loans(plan, |view| read_in_place(plan, view, time, max_value_len, &mut private));
        self.resident_trees.keep(&mut private);
        self.resident_trees.keep_within_limit();
        reply
    }

    /// Locks the stripes of a command's keys, and lends their trees to `run`. Whatever that has not committed is then
    /// rolled back. Returns `None` without calling it if no key has a current resident tree.
    #[inline(always)]
    fn with_loans(
        &self,
        plan: &Plan,
        run: impl FnOnce(&LendingView<'_, '_>) -> Result<Option<Reply>, Fault>,
    ) -> Result<Option<Reply>, Fault> {
        if plan.key_count() > MAX_KEYS || plan.footprint() != Footprint::Keys || plan.command().is_transaction() {
            return Ok(None);
        }
        let records = &Snapshot::beside_loans(self, plan);
        let (stripe, stripes, only, several);
        let lent = match plan.keys().next() {
            Some(key) if plan.key_count() == 1 => {
                stripe = self.resident_trees.lock(key.hash);
                let Some(resident) = current_tree(&stripe, records, key)? else { return Ok(None) };
                only = Lent::new(&stripe, resident, key);
                std::slice::from_ref(&only)
            }
            _ => {
                stripes = self.resident_trees.lock_each(plan.hashes().map(|(hash, _)| hash));
                several = lend_each(&stripes, records, plan)?;
                &several[..]
            }
        };
        if lent.is_empty() { Ok(None) } else { run(&LendingView { lent, records }) }
    }

    /// Makes all changes of a command take effect, or none. Returns the bytes that it has made dirty.
    #[inline(always)]
    fn commit_loans(&self, view: &LendingView<'_, '_>, effects: &[Effect], revision: Revision) -> Result<u64, Fault> {
        let has_grown = view.lent.iter().any(|lent| lent.loan.state() == LoanState::Changed { has_grown: true });
        let dirtied = if has_grown || !effects.is_empty() { self.hold_and_apply(view, effects, revision)? } else { 0 };
        for Lent { loan, place: TreeInUse { hash, resident, .. } } in view.lent {
            if loan.state() != LoanState::Unchanged {
                loan.commit(revision);
                self.changes.record(resident.tree.borrow().owner(), revision);
            } else if let Some(expires_at_ms) = effects.iter().find_map(|effect| loan.expiry_set_by(effect)) {
                self.lock_segment_of(*hash)?.release(loan.commit_expiry(revision, expires_at_ms));
            }
        }
        Ok(dirtied)
    }

    /// Holds the disk space that the changed trees lack, and applies a command's effects. Returns the bytes of that
    /// space. After a failure, none of it is held.
    #[inline(never)]
    fn hold_and_apply(&self, view: &LendingView<'_, '_>, effects: &[Effect], revision: Revision) -> Result<u64, Fault> {
        let mut holds = SmallVec::<[(KeyHash, u64); 8]>::new();
        for Lent { loan, place } in view.lent.iter().filter(|it| it.loan.state() != LoanState::Unchanged) {
            loan.for_each_shortfall(|key, value_len, len| {
                self.long_nodes.note(key, value_len);
                holds.push((self.hash(key), len));
            });
            // A reader that sees the effects on the other keys must see this change too.
            place.stripe.announce_dirty(place.hash);
        }
        let mut taken = 0;
        let held =
            holds.iter().try_for_each(|(hash, len)| self.lock_segment_of(*hash)?.hold(*len).map(|()| taken += 1));
        if let Err(fault) = held.and_then(|()| self.apply_unlocked(effects, revision)) {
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
) -> Result<Vec<Lent<'a>>, Fault> {
    let mut lent: Vec<Lent<'a>> = Vec::new();
    for key in plan.keys() {
        let stripe = stripes.iter().find(|stripe| stripe.covers(key.hash)).expect("the key's stripe is locked");
        if lent.iter().all(|other| other.loan.key() != key.key)
            && let Some(resident) = current_tree(stripe, records, key)?
        {
            lent.push(Lent::new(stripe, resident, key));
        }
    }
    Ok(lent)
}

impl View for LendingView<'_, '_> {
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

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        self.loan(key).map_or_else(|| self.records.stored(key), |loan| loan.stored().map(Some))
    }

    #[inline]
    fn loan(&self, key: Key<'_>) -> Option<&Loan<'_>> {
        self.lent.iter().map(|lent| &lent.loan).find(|loan| loan.key() == key)
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        self.records.fetch(key, visit)
    }

    fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        self.records.contains(key)
    }

    fn walk(&self, _: Space, _: &Range, _: Order, _: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Fault> {
        unreachable!("a whole-keyspace command must lock all segments")
    }

    fn scan(&self, _: Space, _: u64, _: usize, _: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, Fault> {
        unreachable!("a whole-keyspace command must lock all segments")
    }

    fn count(&self, _: Space) -> Result<u64, Fault> {
        unreachable!("a whole-keyspace command must lock all segments")
    }
}
