//! Locks the segments of a command, in ascending order, after writing back the trees of its keys (W3). A command's
//! *footprint* is the keys that it names, or all keys. A *stripe* is a part of the table of resident trees, with its
//! own lock.

use super::Store;
use super::resident::StripeGuard;
use super::view::Locked;
use crate::command::{Access, Command, Effect, Footprint, Keys, Plan, PlannedKey};
use crate::error::Fault;
use crate::key::{KeyHash, SegmentId, Space};
use crate::segment::SegmentGuard;
use smallvec::SmallVec;
use std::cell::RefCell;

impl Store {
    /// Locks a segment once all its keys are sorted. Commands can execute between the steps of sorting.
    pub(super) fn lock_sorted(&self, segment: usize) -> Result<SegmentGuard<'_>, Fault> {
        /// The new keys that are sorted each time that the segment is locked.
        const SORTED_PER_LOCK: usize = 512;
        loop {
            let mut guard = self.lock_segment(segment)?;
            if guard.installed_mut().sort_some(SORTED_PER_LOCK)? {
                return Ok(guard);
            }
        }
    }

    /// Locks a key's segment, installing it first if necessary.
    #[inline]
    pub(super) fn lock_segment_of(&self, hash: KeyHash) -> Result<SegmentGuard<'_>, Fault> {
        self.lock_segment(hash.segment(self.place.segments).index())
    }

    /// Returns `false` if the records of all keys that a command names are current.
    #[inline]
    pub(super) fn may_have_dirty_tree(&self, plan: &Plan) -> bool {
        plan.hashes().any(|(hash, _)| self.resident_trees.may_be_dirty(hash))
    }

    /// Locks the segments of a command's footprint, at a moment at which they have its current state. No stripe may be
    /// locked.
    pub(super) fn lock_for(&self, plan: &Plan) -> Result<Locked<'_>, Fault> {
        if plan.footprint() == Footprint::Everything {
            return self.lock_all(plan);
        }
        // No head is written back while its segment is locked. So the head of a tree that is clean now was current.
        let locked = self.lock_segments_of_keys(plan)?;
        if !self.may_have_dirty_tree(plan) {
            return Ok(locked);
        }
        drop(locked);
        let stripes = self.resident_trees.lock_each(plan.hashes().map(|(hash, _)| hash));
        for PlannedKey { key, hash, .. } in plan.keys().filter(|it| self.resident_trees.may_be_dirty(it.hash)) {
            let stripe = stripes.iter().find(|stripe| stripe.covers(hash)).expect("the key's stripe is locked");
            self.write_back_in(stripe, hash, key)?;
        }
        self.lock_segments_of_keys(plan)
    }

    /// Locks the segments of the keys that a command names. Their heads may be outdated.
    #[inline]
    pub(super) fn lock_segments_of_keys(&self, plan: &Plan) -> Result<Locked<'_>, Fault> {
        let segment_of = |(hash, _): (KeyHash, Access)| hash.segment(self.place.segments);
        match (plan.key_count(), plan.hashes().next()) {
            (1, Some((hash, _))) => {
                let guard = self.lock_segment_of(hash)?;
                // Prefetch the index slot, so that it loads while evaluation starts.
                if let Some(slot) = guard.installed().slot_of(hash) {
                    slot.ask();
                }
                Ok(self.locked(SmallVec::inline([guard])))
            }
            _ => {
                let locked = self.lock_each(&mut plan.hashes().map(segment_of).collect::<SmallVec<_, 4>>())?;
                self.prefetch_locked(&locked, plan);
                Ok(locked)
            }
        }
    }

    /// Locks the segments that a write set changes.
    pub(super) fn lock_for_effects(&self, effects: &[Effect]) -> Result<Locked<'_>, Fault> {
        let segment_of = |effect: &Effect| Some(self.hash(effect.key()?.as_key()).segment(self.place.segments));
        let segments: Option<SmallVec<SegmentId, 16>> = effects.iter().map(segment_of).collect();
        self.lock_each(&mut segments.unwrap_or_else(|| (0..self.place.segments).map(SegmentId).collect()))
    }

    fn lock_each(&self, segments: &mut [SegmentId]) -> Result<Locked<'_>, Fault> {
        segments.sort_unstable();
        let mut guards = SmallVec::with_capacity(segments.len().min(self.segments.len()));
        for equal in segments.chunk_by(SegmentId::eq) {
            guards.push(self.lock_segment(equal[0].index())?);
        }
        Ok(self.locked(guards))
    }

    /// Locks all segments, at a moment at which they have all that the command reads. No stripe may be locked.
    pub(super) fn lock_all(&self, plan: &Plan) -> Result<Locked<'_>, Fault> {
        // A scan reads only the names, types and expiries of keys, which are always current (W1).
        let is_scan = plan.command().is_scan();
        let stripes = if is_scan { Vec::new() } else { self.lock_clean_stripes()? };
        let guards = (0..self.segments.len()).map(|index| self.lock_segment(index));
        let mut guards: SmallVec<SegmentGuard<'_>, 1> = guards.collect::<Result<_, _>>()?;
        drop(stripes);
        if self.needs_key_order(plan.command()) {
            guards.iter_mut().try_for_each(|guard| guard.installed_mut().sort())?;
        }
        Ok(self.locked(guards))
    }

    /// Locks all stripes, and writes back their trees.
    fn lock_clean_stripes(&self) -> Result<Vec<StripeGuard<'_>>, Fault> {
        // Do most of the writing while other keys can still be read.
        self.write_back_all()?;
        let stripes = self.resident_trees.lock_all();
        stripes.iter().try_for_each(|stripe| self.write_back_stripe(stripe))?;
        Ok(stripes)
    }

    #[inline]
    fn locked<'s>(&'s self, guards: SmallVec<SegmentGuard<'s>, 1>) -> Locked<'s> {
        Locked { guards, store: self, checked: RefCell::default() }
    }

    /// Returns whether the command needs keys in sorted order. Sorting reads every key added since the last index
    /// image.
    fn needs_key_order(&self, command: &Command) -> bool {
        command.parts().iter().filter_map(Command::unnamed_keys).any(|keys| match keys {
            Keys::Range(_) => true,
            // `FLUSHDB` may walk the deliveries, and walks its database unless that has no keys or all of them. These
            // counts are stable outside a transaction, because nothing runs beside a write to all keys.
            Keys::Database => {
                command.is_transaction()
                    || self.key_count_in(Space::DELIVERIES) > 0
                    || (1..self.key_count()).contains(&self.key_count_in(command.database))
            }
            Keys::Listed(_) | Keys::Entries(_) | Keys::Transfer { .. } | Keys::Orphans(_) => false,
            Keys::Delivery { .. } | Keys::Indirect { .. } | Keys::Scan(_) | Keys::All => false,
        })
    }
}
