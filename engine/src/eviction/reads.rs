//! When keys were last read, in a table of fixed size. Keys that share a slot displace each other, and a key that has
//! been displaced looks as if it had not been read since its last write.

use crate::env::memory::MemoryBudget;
use crate::key::KeyHash;
use crate::position::Instance;
use std::sync::atomic::{AtomicU64, Ordering};

/// There is a slot for this many bytes of the cache's limit, within the next two bounds.
const BYTES_PER_SLOT: u64 = 128;
const MIN_SLOTS: usize = 1 << 12;
/// Before it is scaled to the memory budget.
const MAX_SLOTS: usize = 4 << 20;
/// A slot has these bits of the key's hash, and the instance in the others.
const TAG: u64 = !0 << 48;

/// The table, which all threads share.
pub struct RecentReads(Box<[AtomicU64]>);

impl RecentReads {
    /// Creates the table for a cache of `limit` bytes.
    pub fn new(limit: u64) -> RecentReads {
        let slots = (limit / BYTES_PER_SLOT).min(MemoryBudget::of_process().scale(MAX_SLOTS) as u64) as usize;
        RecentReads((0..slots.max(MIN_SLOTS)).map(|_| AtomicU64::new(0)).collect())
    }

    fn slot(&self, hash: KeyHash) -> &AtomicU64 {
        &self.0[(hash.get() & !TAG) as usize % self.0.len()]
    }

    /// Returns the instance at which a key was last read, or zero.
    pub fn last(&self, hash: KeyHash) -> Instance {
        let bits = self.slot(hash).load(Ordering::Relaxed);
        Instance::new(bits & !TAG).filter(|_| bits & TAG == hash.get() & TAG).unwrap_or_default()
    }

    /// Records that a key is read at an instance.
    pub fn record(&self, hash: KeyHash, now: Instance) {
        self.slot(hash).store(hash.get() & TAG | now.get() & !TAG, Ordering::Relaxed);
    }
}
