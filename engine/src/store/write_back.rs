//! Writes dirty trees back to the segments, and bounds how much is dirty. Until then, the WAL is their durable copy.
//!
//! - **W1.** A dirty tree has a stored head with the same type, expiry and tree id. Creation, deletion and any change
//!   of those are written at once, so the counts of keys and the search for expired keys need no write-back.
//! - **W2.** The segments hold disk space for all dirty records (S4), so a write-back cannot find the disk full.
//! - **W3.** Whatever reads a collection's records, or replaces its head, begins with a write-back: a command with a
//!   private tree, a cut, a pin for values, a walk over a range, and a hand-off's receiver. Only a key table
//!   [copies the dirty tree](super::dirty_copies) instead. At any other time, a write-back changes nothing that a
//!   command can observe.
//!
//! ```text
//! usual limit --prepare_cut--> low limit: commands and further calls write back in slices --cut--> usual limit
//! ```
//!
//! The *limit* is that on the dirty bytes. A *slice* is a write-back of a given number of bytes. A *stripe* is a part
//! of the table of resident trees, with its own lock.

use super::Store;
use super::dirty_copies::MAX_WRITTEN_BACK_LEN;
use super::resident::{Resident, StripeGuard};
use crate::command::DirtyRecord;
use crate::env::memory::MemoryBudget;
use crate::error::Fault;
use crate::key::{Key, KeyHash, SegmentId};
use crate::segment::Content;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The most dirty bytes. A pin, or a cut that was not prepared, writes them back at once, while other writes wait.
const MAX_DIRTY_LEN: usize = 32 << 20;
/// Dirty records may have one part in this many of the trees' memory. In memory they take up to twice as much.
const DIRTY_PART: usize = 4;
/// The most dirty bytes before a cut.
const DIRTY_LEN_BEFORE_CUT: u64 = 1 << 20;
/// [`Store::prepare_cut`] writes back about this many bytes.
const SLICE_LEN: u64 = 1 << 20;
/// Beyond the limit, a command writes back this many times the bytes that it has made dirty.
const REPAYMENT_FACTOR: u64 = 4;

/// The state of writing back.
pub(super) struct WriteBack {
    /// The most dirty bytes, and whether a cut is expected, which lowers that limit.
    max_dirty_len: AtomicU64,
    is_cut_near: AtomicBool,
    /// The stripe at which the next slice begins.
    next_stripe: AtomicUsize,
    /// The bytes that commands have made dirty since the start.
    dirtied: AtomicU64,
}

impl WriteBack {
    pub(super) fn new(memory: MemoryBudget) -> WriteBack {
        let (is_cut_near, next_stripe, dirtied) = Default::default();
        WriteBack { max_dirty_len: AtomicU64::new(max_dirty_len(memory)), is_cut_near, next_stripe, dirtied }
    }

    pub(super) fn dirtied(&self) -> u64 {
        self.dirtied.load(Ordering::Relaxed)
    }

    /// Returns the most dirty bytes of a tree that is written back for a key table. Only tests have a limit that lowers it.
    pub(super) fn max_written_back_len(&self) -> u64 {
        MAX_WRITTEN_BACK_LEN.min(self.max_dirty_len.load(Ordering::Relaxed) / 64)
    }

    fn limit(&self) -> u64 {
        let usual = self.max_dirty_len.load(Ordering::Relaxed);
        if self.is_cut_near.load(Ordering::Relaxed) { usual.min(DIRTY_LEN_BEFORE_CUT) } else { usual }
    }
}

fn max_dirty_len(memory: MemoryBudget) -> u64 {
    (memory.max_resident_trees() / DIRTY_PART).min(MAX_DIRTY_LEN) as u64
}

fn content_of<'r>(record: &DirtyRecord<'r>) -> Content<'r> {
    let &DirtyRecord { value, value_type, revision, expires_at_ms, .. } = record;
    Content { value, value_type, revision, expires_at_ms }
}

impl Store {
    /// Writes back about `len` bytes of a tree.
    fn write_back_tree(&self, stripe: &StripeGuard<'_>, resident: &Resident, len: u64) -> Result<(), Fault> {
        let result = resident.tree.borrow_mut().write_back(len, &mut |record| {
            let hash = self.hash(record.key);
            self.lock_segment_of(hash)?.write_held(hash, record.key, &content_of(&record), record.held)
        });
        stripe.account(resident);
        result
    }

    /// Writes back a key's tree, if it has a dirty one. The stripe must be that of the key.
    pub(super) fn write_back_in(&self, stripe: &StripeGuard<'_>, hash: KeyHash, key: Key<'_>) -> Result<(), Fault> {
        let dirty = stripe.find(hash, key).filter(|resident| resident.is_dirty());
        dirty.map_or(Ok(()), |resident| self.write_back_tree(stripe, resident, u64::MAX))
    }

    /// Writes back all trees of a stripe.
    pub(super) fn write_back_stripe(&self, stripe: &StripeGuard<'_>) -> Result<(), Fault> {
        std::iter::from_fn(|| stripe.oldest_dirty()).try_for_each(|it| self.write_back_tree(stripe, it, u64::MAX))
    }

    /// Writes back all trees. Commands that are in flight may make some dirty again.
    ///
    /// # Errors
    /// A record that must be replaced is corrupt. The version that should replace it stays dirty.
    pub(crate) fn write_back_all(&self) -> Result<(), Fault> {
        if self.resident_trees.dirty_len() == 0 {
            return Ok(());
        }
        let mut numbers = self.resident_trees.dirty_stripes(0);
        numbers.try_for_each(|number| self.write_back_stripe(&self.resident_trees.lock_stripe(number)))
    }

    /// Writes back all trees for a pin. Returns the segments whose heads stay outdated because of corruption.
    pub(super) fn write_back_for_pin(&self) -> Vec<(SegmentId, Fault)> {
        let mut failures = Vec::new();
        if self.write_back_all().is_err() {
            for stripe in self.resident_trees.dirty_stripes(0).map(|number| self.resident_trees.lock_stripe(number)) {
                for resident in stripe.all_dirty() {
                    let segment = self.hash(resident.tree.borrow().owner().as_key()).segment(self.place.segments);
                    failures.extend(self.write_back_tree(&stripe, resident, u64::MAX).err().map(|it| (segment, it)));
                }
            }
        }
        failures
    }

    /// Writes back all trees for a cut.
    pub(crate) fn write_back_for_cut(&self) -> Result<(), Fault> {
        self.write_back.is_cut_near.store(false, Ordering::Relaxed);
        self.write_back_all()
    }

    /// Writes back about `len` bytes. It takes the stripes in turn, and in each the trees that have been dirty longest.
    fn write_back_slice(&self, mut len: u64) -> Result<(), Fault> {
        let next_stripe = &self.write_back.next_stripe;
        for number in self.resident_trees.dirty_stripes(next_stripe.load(Ordering::Relaxed)) {
            next_stripe.store(number, Ordering::Relaxed);
            let stripe = self.resident_trees.lock_stripe(number);
            while let Some(resident) = stripe.oldest_dirty() {
                let held = resident.tree.borrow().held();
                self.write_back_tree(&stripe, resident, len)?;
                len = len.saturating_sub(held);
                if len == 0 {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Counts the bytes that a command has made dirty, and writes back more than that if the total is over its limit.
    /// No stripe may be locked.
    #[inline]
    pub(super) fn pay_for_dirtying(&self, len: u64) -> Result<(), Fault> {
        if len == 0 {
            return Ok(());
        }
        self.write_back.dirtied.fetch_add(len, Ordering::Relaxed);
        if self.resident_trees.dirty_len() <= self.write_back.limit() {
            return Ok(());
        }
        self.write_back_slice(REPAYMENT_FACTOR * len.max(1 << 10))
    }

    /// Announces a cut, and writes back one slice of what that would have to. Returns whether little is left, which
    /// then stays so until the cut. Commands may be in flight.
    ///
    /// # Errors
    /// Fails on corruption.
    pub fn prepare_cut(&self) -> Result<bool, Fault> {
        self.write_back.is_cut_near.store(true, Ordering::Relaxed);
        let excess = self.resident_trees.dirty_len().saturating_sub(DIRTY_LEN_BEFORE_CUT);
        if excess > 0 {
            self.write_back_slice(excess.min(SLICE_LEN))?;
        }
        Ok(excess <= SLICE_LEN)
    }

    /// Returns the digest that each segment would have in a cut (S3), without changing anything. No command may be in
    /// flight.
    ///
    /// # Errors
    /// Fails on corruption.
    pub fn digests(&self) -> Result<Vec<u64>, Fault> {
        let mut digests: Vec<u64> = self.segments.iter().map(|segment| segment.cut().totals.digest).collect();
        for stripe in self.resident_trees.dirty_stripes(0).map(|number| self.resident_trees.lock_stripe(number)) {
            for resident in stripe.all_dirty() {
                resident.tree.borrow().for_each_dirty(&mut |record| {
                    let hash = self.hash(record.key);
                    let guard = self.lock_segment_of(hash)?;
                    let digest = &mut digests[guard.id().index()];
                    *digest = digest.wrapping_add(guard.digest_change(hash, record.key, &content_of(&record))?);
                    Ok(())
                })?;
            }
        }
        Ok(digests)
    }

    /// Limits the resident trees as in a process with this much memory.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_memory_budget(&self, memory: MemoryBudget) {
        self.write_back.max_dirty_len.store(max_dirty_len(memory), Ordering::Relaxed);
        self.resident_trees.set_max_memory(memory.max_resident_trees());
    }

    /// Does what `random` selects, none of which a command may notice: writes back some or all dirty records, evicts
    /// some or all of what is clean, or changes the limit of either. Choice 0 writes back all, and 1 evicts all.
    ///
    /// # Errors
    /// Fails on corruption.
    #[cfg(any(test, feature = "testing"))]
    pub fn disturb(&self, random: u64) -> Result<(), Fault> {
        let (choice, random, trees) = (random % 8, random / 8, &self.resident_trees);
        match choice {
            0 => self.write_back_for_cut()?,
            1 => trees.evict_clean(),
            2 => self.write_back.max_dirty_len.store(random % 8192, Ordering::Relaxed),
            3 => trees.set_max_memory(random as usize % 32768),
            4 => self.set_memory_budget(MemoryBudget::of_process()),
            _ => {
                self.write_back.next_stripe.store(random as usize >> 12, Ordering::Relaxed);
                self.write_back_slice(1 + random % 1024)?;
            }
        }
        Ok(())
    }
}
