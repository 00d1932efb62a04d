//! Chooses the keys that the [cache](crate::command::cache) evicts.
//!
//! ```text
//! change feed --> sample --> the cache's size, and the age from which a key counts as old
//! a walk over the cache's keys, the *hand* --> old keys --> `Evict` commands, which the leader proposes
//! ```
//!
//! Every replica keeps a sample, so a new leader goes on at once. A *census* fills it, whenever the changes are unknown.
//! The clock of a key's *last use* is the log: it is the instance of its last write, or the one at which it was last
//! read. Nothing here is replicated or saved, and nothing depends on the time.

mod reads;
mod sample;
#[cfg(test)]
mod tests;
mod walker;

pub use reads::RecentReads;

use crate::command::cache::Cache;
use crate::command::{Access, Command, KeyspaceCommand, Walk};
use crate::error::Fault;
use crate::key::Key;
use crate::store::Store;
use bytes::Bytes;
use sample::Sample;
use std::sync::Arc;
use walker::Walker;

/// The keys that one step of the census or of the hand passes.
const STEP_KEYS: usize = 8192;
/// Eviction frees one part in this many of the limit besides the excess, so that its batches are not tiny.
const SLACK_PARTS: u64 = 50;
/// At least one part in this many of the cache counts as old. A smaller part would be closer to strict LRU order, but
/// the hand passes about this many keys for each that it evicts.
const OLD_PARTS: u64 = 8;

/// Tells whether a key must stay although it matches a pattern. It then does not count towards the limit.
pub type IsProtected<'a> = &'a dyn Fn(Key<'_>) -> bool;

/// Follows one cache at one replica. A store can have only one at a time.
pub struct Evictor {
    cache: Arc<Cache>,
    sample: Sample,
    /// `None` once the census is complete.
    census: Option<Walker>,
    hand: Walker,
}

impl Evictor {
    /// Starts to follow a cache.
    pub fn new(store: &Store, cache: Arc<Cache>) -> Evictor {
        store.changes().watch_cache(Some(cache.keys()));
        Evictor {
            sample: Sample::new(cache.limit),
            census: Some(Walker::new(&cache)),
            hand: Walker::new(&cache),
            cache,
        }
    }

    /// Returns the cache that it follows.
    pub fn cache(&self) -> &Arc<Cache> {
        &self.cache
    }

    /// Estimates the bytes of the cache. That is too low while [`Evictor::is_counting`].
    pub fn bytes(&self) -> u64 {
        self.sample.bytes()
    }

    /// Returns whether the census needs more calls of [`Evictor::update`].
    pub fn is_counting(&self) -> bool {
        self.census.is_some()
    }

    /// Takes in the changes since the last call, and continues any census. No hand-off may be in progress.
    ///
    /// # Errors
    /// Fails on corruption or an IO error. The evictor must then be replaced.
    pub fn update(&mut self, store: &Store, is_protected: IsProtected<'_>) -> Result<(), Fault> {
        let changed = store.changes().take_cache_changes().filter(|_| !self.sample.is_too_coarse());
        if changed.is_none() {
            (self.sample, self.census) = (Sample::new(self.cache.limit), Some(Walker::new(&self.cache)));
        }
        let mut measure = |key: Key<'_>| {
            let version = store.weigh(key)?;
            self.sample.set(store.hash(key), version, || is_protected(key));
            Ok(Walk::On)
        };
        changed.iter().flatten().try_for_each(|key| measure(key.as_key()).map(drop))?;
        if let Some(census) = &mut self.census
            && census.advance(store, STEP_KEYS, |key, _| measure(key))?
        {
            self.census = None;
        }
        Ok(())
    }

    /// Returns the next evictions, if the cache exceeds its limit. They should have been executed or lost before the
    /// next update.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn choose(
        &mut self,
        store: &Store,
        reads: &RecentReads,
        is_protected: IsProtected<'_>,
    ) -> Result<Vec<Command>, Fault> {
        let (bytes, limit, mut evictions) = (self.bytes(), self.cache.limit, Vec::new());
        if bytes <= limit {
            return Ok(evictions);
        }
        let (mut excess, shard) = (bytes - limit + limit / SLACK_PARTS, store.shard());
        let old_until = self.sample.last_use_of_oldest(excess.max(bytes / OLD_PARTS), reads);
        self.hand.advance(store, STEP_KEYS, |key, listed| {
            let hash = store.hash(key);
            // The keys of a slot that is moving, or that is another shard's, cannot be written.
            let is_writable = || shard.as_ref().is_none_or(|shard| shard.check_key(key, Access::Write).is_ok());
            if listed.instance().max(reads.last(hash)) > old_until || !is_writable() {
                return Ok(Walk::On);
            }
            // A collection in use is newer than its record.
            match store.weigh(key)?.filter(|(revision, _)| revision.instance() <= old_until) {
                Some(_) if is_protected(key) => self.sample.set(hash, None, || true),
                Some((revision, len)) => {
                    let eviction = KeyspaceCommand::Evict { key: Bytes::copy_from_slice(key.name), revision };
                    evictions.push(Command::new(key.space, eviction));
                    excess = excess.saturating_sub(len);
                }
                None => {}
            }
            Ok(if excess == 0 { Walk::Stop } else { Walk::On })
        })?;
        Ok(evictions)
    }
}
