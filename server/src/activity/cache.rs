//! What clients do with the keys of the cache: which ones they read, and how fast they add to it.
//!
//! A read is noted in a table, and its key's hash goes to the other replicas with the next note. A write waits if the
//! cache has grown too far beyond its limit, until eviction has caught up. The task in `connection/thread/eviction.rs`
//! keeps this up to date.

use parking_lot::{Mutex, RwLock};
use skink_engine::command::cache::{Cache, CacheKeys};
use skink_engine::command::{Plan, Usage, WriteKind};
use skink_engine::eviction::RecentReads;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::{Duration, Instant};

/// The most reads in one note.
const MAX_UNSENT: usize = 1 << 14;
/// The cache may grow by one part in this many of its limit, beyond that limit or beyond its lowest recent size.
const GROWTH_PARTS: u64 = 12;
/// How often a write that waits checks again, and when it stops waiting because eviction makes no progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The state that all threads share.
#[derive(Default)]
pub(crate) struct CacheUse {
    /// Whether there is a cache. Requests look no further otherwise.
    is_on: AtomicBool,
    current: RwLock<Option<(CacheKeys, Arc<RecentReads>)>>,
    /// The hashes of the keys that were read since the instance of the last note.
    unsent: Mutex<Vec<u64>>,
    sent_at: AtomicU64,
    limit: AtomicU64,
    bytes: AtomicU64,
    /// The size beyond which writes wait, and the bytes that they may still add.
    ceiling: AtomicU64,
    room: AtomicI64,
}

impl CacheUse {
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Returns the estimated bytes of the cache, and its limit. Both are 0 without a cache.
    pub(crate) fn size(&self) -> (u64, u64) {
        (self.bytes.load(Relaxed), self.limit.load(Relaxed))
    }

    /// Follows another cache, or none.
    pub(crate) fn set(&self, cache: Option<&Cache>) {
        *self.current.write() = cache.map(|cache| (cache.keys(), Arc::new(RecentReads::new(cache.limit))));
        self.limit.store(cache.map_or(0, |cache| cache.limit), Relaxed);
        self.set_bytes(0, false);
        self.is_on.store(cache.is_some(), Relaxed);
    }

    pub(crate) fn reads(&self) -> Option<Arc<RecentReads>> {
        self.current.read().as_ref().map(|(_, reads)| Arc::clone(reads))
    }

    /// Records a new estimate. Writes wait only while the estimates are complete.
    pub(crate) fn set_bytes(&self, bytes: u64, is_complete: bool) {
        let limit = self.limit.load(Relaxed);
        let lowest = self.ceiling.load(Relaxed).min(bytes.max(limit).saturating_add(limit / GROWTH_PARTS));
        let ceiling = if is_complete { lowest } else { u64::MAX };
        self.bytes.store(bytes, Relaxed);
        self.ceiling.store(ceiling, Relaxed);
        self.room.store(ceiling.checked_signed_diff(bytes).unwrap_or(i64::MAX), Relaxed);
    }

    /// Notes that a command uses its keys at this instance. A write that replaces a key gives it a revision instead.
    #[inline(never)]
    pub(crate) fn note_use(&self, plan: &Plan, now: Instance) {
        let Some((keys, reads)) = &*self.current.read() else { return };
        for used in
            plan.keys().filter(|it| !matches!(it.usage, Usage::Overwrite | Usage::Delete) && keys.contains(it.key))
        {
            let last = reads.last(used.hash);
            reads.record(used.hash, now);
            if last < now
                && last.get() <= self.sent_at.load(Relaxed)
                && let mut unsent = self.unsent.lock()
                && unsent.len() < MAX_UNSENT
            {
                unsent.push(used.hash.get());
            }
        }
    }

    /// Takes the reads that the other replicas have not been told of.
    pub(crate) fn take_unsent(&self, now: Instance) -> Vec<u64> {
        self.sent_at.store(now.get(), Relaxed);
        std::mem::take(&mut self.unsent.lock())
    }

    /// Records the reads of another replica.
    pub(crate) fn add_remote(&self, hashes: &[u64], now: Instance) {
        self.reads()
            .iter()
            .for_each(|reads| hashes.iter().for_each(|hash| reads.record(KeyHash::from_raw(*hash), now)));
    }

    /// Returns whether a write may start. If it adds to the cache, that takes from the room.
    #[inline(never)]
    pub(crate) fn admits(&self, plan: &Plan) -> bool {
        let Some((keys, _)) = &*self.current.read() else { return true };
        if plan.write_kind() != WriteKind::Add || !plan.keys().any(|it| keys.contains(it.key)) {
            return true;
        }
        self.room.try_update(Relaxed, Relaxed, |room| (room >= 0).then(|| room - plan.size() as i64)).is_ok()
    }

    /// Waits for room. If none comes, the cache may grow by another part, so that no write fails.
    pub(crate) async fn await_room(&self) {
        let began = Instant::now();
        while self.room.load(Relaxed) < 0 {
            if began.elapsed() >= MAX_WAIT {
                self.ceiling.store(u64::MAX, Relaxed);
                return self.set_bytes(self.bytes.load(Relaxed), true);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
