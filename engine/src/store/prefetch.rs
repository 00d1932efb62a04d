//! Prefetches memory for upcoming commands, so that their CPU cache misses overlap.
//!
//! With uniformly distributed keys, a command misses the cache three times: on its index slot, on its record, and on
//! the address translation for them. Within one command each miss depends on the previous one. Misses of different
//! commands are independent, but the lock operations between commands serialize them. This module therefore prefetches
//! all index slots first and then all the records they point to, with no lock operation in between. If the state
//! is larger than memory, the disk reads for those records overlap in the same way.
//!
//! A thread that serves many clients must not wait for the disk at all. It asks whether a read [is cold](Store::is_cold),
//! and then has another thread [load](Store::load) its records.

use super::Store;
use super::view::Locked;
use crate::command::{Access, Plan};
use crate::env::map::{Needed, ask_for};
use crate::key::KeyHash;
use crate::segment::Segment;
use smallvec::SmallVec;

/// The most keys prefetched at once. Their records fit in the CPU's nearest caches, and the number exceeds the misses
/// that the CPU can have outstanding.
const MAX_KEYS: usize = 32;
/// The keys of one command from which they are prefetched, and the most that are.
const MIN_OWN_KEYS: usize = 8;
const MAX_OWN_KEYS: usize = 512;
/// A state of up to this many bytes stays in the CPU's caches.
const CACHED_LEN: u64 = 2 << 20;

impl Store {
    /// Returns the length of a usual segment file in bytes. Keys are spread evenly.
    #[inline]
    fn usual_file_len(&self) -> u64 {
        self.segments[0].length()
    }

    /// Returns whether the state is so large that prefetching is worth its cost.
    #[inline]
    pub fn exceeds_cpu_caches(&self) -> bool {
        self.usual_file_len() * self.segments.len() as u64 > CACHED_LEN
    }

    /// Returns whether the state is so large that a part of it may be only on the disk.
    #[inline]
    pub fn may_exceed_memory(&self) -> bool {
        self.usual_file_len() > self.cache_share / 8 * 7
    }

    #[inline]
    fn segment_of(&self, hash: KeyHash) -> &Segment {
        &self.segments[hash.segment(self.place.segments).index()]
    }

    /// Returns whether the record of any of a command's first keys is probably not in memory. It waits for nothing.
    #[inline]
    pub fn is_cold(&self, plan: &Plan) -> bool {
        let mut is_cold = false;
        for (hash, _) in plan.hashes().take(if self.may_exceed_memory() { MAX_KEYS } else { 0 }) {
            let mut needed = None;
            self.segment_of(hash).records_of(hash, Access::Read, &mut |record| needed = Some(record));
            is_cold |= needed.is_some_and(Needed::load_if_cold);
        }
        is_cold
    }

    /// Waits until the records of a command's first keys are in memory. It holds no lock meanwhile.
    pub fn load(&self, plan: &Plan) {
        for (hash, _) in plan.hashes().take(MAX_KEYS) {
            let found =
                self.segment_of(hash).lock_installed().and_then(|guard| guard.installed().probable_record(hash));
            // A fault shows again when the command reads the key.
            let _ = found.map(|(file, offset)| file.record(offset).and_then(|record| file.stored(&record).map(drop)));
        }
    }

    /// Prefetches the records of a command with many keys, whose segments are locked.
    #[inline]
    pub(super) fn prefetch_locked(&self, locked: &Locked<'_>, plan: &Plan) {
        if plan.key_count() < MIN_OWN_KEYS || !self.exceeds_cpu_caches() {
            return;
        }
        let keys: Vec<_> = plan.hashes().take(MAX_OWN_KEYS).map(|key| (locked.guard(key.0), key)).collect();
        keys.iter().filter_map(|(guard, (hash, _))| guard.installed().slot_of(*hash)).for_each(Needed::ask);
        for (guard, (hash, access)) in keys {
            guard.installed().records_of(hash, access, guard.frozen(), &mut |record| {
                record.load();
                record.ask();
            });
        }
    }

    /// Prefetches the memory needed by the commands that this thread will execute next.
    ///
    /// Changes nothing and never waits for a lock. Skips segments that are locked or not installed, keys whose records
    /// are behind their trees, and all keys after the first 32.
    pub fn prefetch<'p>(&self, plans: impl Iterator<Item = &'p Plan>) {
        let keys = plans.flat_map(Plan::hashes).take(MAX_KEYS);
        let keys: SmallVec<_, MAX_KEYS> = keys.filter(|(hash, _)| !self.resident_trees.may_be_dirty(*hash)).collect();
        self.prefetch_keys(&keys);
    }

    /// Like [`Store::prefetch`], but takes key hashes.
    pub fn prefetch_keys(&self, keys: &[(KeyHash, Access)]) {
        // A single key has no other misses to overlap with.
        if keys.len() < 2 {
            return;
        }
        let mut needed: SmallVec<Needed, { 2 * MAX_KEYS }> = SmallVec::new();
        needed.extend(keys.iter().filter_map(|(key, _)| self.segment_of(*key).slot_of(*key)));
        ask_for(&needed);
        needed.clear();
        for (key, access) in keys {
            self.segment_of(*key).records_of(*key, *access, &mut |record| needed.push(record));
        }
        needed.iter().for_each(|record| record.load());
        ask_for(&needed);
    }
}

#[cfg(test)]
mod tests {
    use crate::command::{Command, Context, Put, PutMode};
    use crate::engine::{Engine, EngineOptions};
    use crate::env::sim::environment;
    use crate::position::Instance;
    use std::path::Path;

    #[test]
    fn prefetch_skips_locked_and_uninstalled_segments() {
        let (environment, _, _) = environment(1, 4 << 20);
        let options =
            EngineOptions { segments: 4, log_file_len: 1 << 20, max_value_len: 1000, ..EngineOptions::default() };
        let open = || Engine::open(environment.clone(), Path::new("/data"), options).unwrap();
        let puts: Vec<Command> =
            (0..100).map(|number| Put::new(PutMode::Upsert, format!("k{number}"), "v")).map(Command::from).collect();
        let prefetch = |engine: &Engine| {
            let plans: Vec<_> = puts.iter().map(|put| engine.store().plan(put.clone())).collect();
            engine.store().prefetch(plans.iter());
        };
        let last = Instance::new(1).unwrap();
        {
            let (engine, opened) = open();
            for (index, put) in puts.iter().enumerate() {
                let revision = last.revision(index as u16);
                engine.store().execute(put, Context { revision, now_ms: 1, max_value_len: 100 }).unwrap();
            }
            prefetch(&engine);
            let cut = engine.checkpoints().cut(last, 1, opened.writer.end(), Vec::new(), Vec::new()).unwrap();
            engine.checkpoint(&cut, true).unwrap();
        }
        let (engine, _) = open();
        prefetch(&engine);
        assert_eq!(engine.store().installed_count(), 0);
        // This would deadlock if prefetching waited for a lock.
        let _held: Vec<_> = (0..4).map(|index| engine.store().lock_segment(index).unwrap()).collect();
        prefetch(&engine);
    }
}
