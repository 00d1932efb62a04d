//! Bounds the versions that the segments [defer](crate::segment::deferred), and writes them back.
//!
//! ```text
//! usual limit --prepare_cut--> low limit: commands and further calls write back in slices --cut--> usual limit
//! ```

use super::Store;
use crate::env::memory::MemoryBudget;
use crate::error::Fault;
use crate::key::SegmentId;
use std::sync::atomic::{AtomicU64, Ordering};

/// The bytes that all segments together may defer, before scaling to the memory budget. A pin, or a cut that was not
/// prepared, writes them back at once, while other writes wait. Four times as much saves no measurable CPU time.
const MAX_DEFERRED_LEN: usize = 4 << 20;
/// The most for one segment. A command that exceeds it writes back half as much.
const MAX_PER_SEGMENT: u64 = 256 << 10;
/// Before a cut, the limit is one part in this many.
const PART_BEFORE_CUT: u64 = 4;
/// [`Store::prepare_cut`] returns after about this many bytes.
const SLICE_LEN: u64 = 512 << 10;

/// The bytes that one segment may defer.
pub(super) struct DeferralLimit {
    usual: u64,
    current: AtomicU64,
}

impl DeferralLimit {
    pub(super) fn new(segments: usize) -> DeferralLimit {
        let share = MemoryBudget::of_process().scale(MAX_DEFERRED_LEN) / segments.max(1);
        let usual = MAX_PER_SEGMENT.min(share as u64);
        DeferralLimit { usual, current: AtomicU64::new(usual) }
    }

    #[inline]
    pub(super) fn get(&self) -> u64 {
        self.current.load(Ordering::Relaxed)
    }

    fn set(&self, limit: u64) {
        self.current.store(limit, Ordering::Relaxed);
    }
}

impl Store {
    /// Returns the bytes of the records that are only in memory and in the WAL. Their disk space is reserved.
    #[cfg(any(test, feature = "testing"))]
    pub fn deferred_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.deferred_len()).sum()
    }

    /// Announces a cut, and writes back one slice of what that would have to. Returns whether little is left, which
    /// then stays so until the cut. Commands may be in flight.
    ///
    /// # Errors
    /// Fails on corruption.
    pub fn prepare_cut(&self) -> Result<bool, Fault> {
        let (limit, mut written) = (self.deferral_limit.usual / PART_BEFORE_CUT, 0);
        self.deferral_limit.set(limit);
        for segment in self.segments.iter().filter(|segment| segment.deferred_len() > limit) {
            if written >= SLICE_LEN {
                return Ok(false);
            }
            written += segment.deferred_len();
            segment.lock(&self.place)?.write_back_beyond(limit)?;
        }
        Ok(true)
    }

    /// Writes back everything for a cut (W3).
    pub(crate) fn write_back_for_cut(&self) -> Result<(), Fault> {
        self.deferral_limit.set(self.deferral_limit.usual);
        self.write_back().into_iter().next().map_or(Ok(()), |(_, fault)| Err(fault))
    }

    /// Writes back every segment, and returns those in which that has failed. Locks no segment that defers nothing.
    pub(super) fn write_back(&self) -> Vec<(SegmentId, Fault)> {
        let segments = self.segments.iter().filter(|segment| segment.deferred_len() > 0);
        let failures = segments.filter_map(|segment| {
            let result = segment.lock(&self.place).and_then(|mut guard| guard.write_back_where(|_, _| true));
            result.err().map(|fault| (segment.id(), fault))
        });
        failures.collect()
    }

    /// Returns the digest that each segment would have in a cut (S3), without changing anything.
    pub fn digests(&self) -> Vec<u64> {
        let guards =
            self.segments.iter().map(|it| (it, (it.deferred_len() > 0).then(|| it.lock_installed()).flatten()));
        guards.map(|(segment, guard)| guard.map_or(segment.cut().totals.digest, |guard| guard.digest())).collect()
    }

    /// Does what `random` selects, none of which a command may notice: writes back some or all versions, changes their
    /// limit, or evicts the resident trees.
    ///
    /// # Errors
    /// Fails on corruption.
    #[cfg(any(test, feature = "testing"))]
    pub fn disturb(&self, random: u64) -> Result<(), Fault> {
        let (choice, random) = (random % 8, random / 8);
        match choice {
            0 => return self.write_back_for_cut(),
            1 => self.resident_trees.clear(),
            2 => self.deferral_limit.set(random % 1024),
            3 => self.deferral_limit.set(self.deferral_limit.usual),
            4 => self.resident_trees.evict_leaves(),
            _ => {
                if let Some(mut guard) = self.segments[random as usize % self.segments.len()].lock_installed() {
                    guard.write_back_where(|_, revision| (revision.get() ^ random >> 16).is_multiple_of(2))?;
                }
            }
        }
        Ok(())
    }
}
