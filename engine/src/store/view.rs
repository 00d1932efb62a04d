//! A command's view of the state: the segments that it touches, locked. This file also has the cursors and limits of
//! `SCAN`, which the other views share.

use super::Store;
use super::merge::{Merge, Segments};
use crate::command::Ownership;
use crate::command::{EvaluationSettings, MAX_KEY_LEN, Order, Range};
use crate::command::{RangeView, Stored, View, Walk};
use crate::error::Fault;
use crate::key::{Key, KeyHash, SegmentId, Space};
use crate::segment::{Pointer, Reading, SegmentFile, SegmentGuard};
use smallvec::SmallVec;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A command verifies a value of at least this many bytes only once, however often it references the key.
const LONG_VALUE: u32 = 4 << 10;
/// A scan passes about this many records of other spaces for each key that it may visit, and `MAX_PASSED` at most.
/// With the default limit of 10, a million such records take a hundred calls.
const PASSED_PER_KEY: usize = 1 << 10;
const MAX_PASSED: usize = 64 << 10;
/// A scan ends once its keys have this many bytes. It checks that after about `KEYS_PER_STEP` keys, which have at most
/// as many bytes again.
pub(super) const MAX_SCANNED_BYTES: usize = 16 << 20;
const KEYS_PER_STEP: usize = MAX_SCANNED_BYTES / MAX_KEY_LEN;

/// Locked segments. They are locked in ascending order to prevent deadlock.
pub(super) struct Locked<'s> {
    pub(super) guards: SmallVec<SegmentGuard<'s>, 1>,
    pub(super) store: &'s Store,
    /// The segment and offset of each long value already verified.
    pub(super) checked: RefCell<BTreeSet<(SegmentId, u64)>>,
}

impl<'s> Locked<'s> {
    pub(super) fn hash(&self, key: Key<'_>) -> KeyHash {
        self.store.hash(key)
    }

    fn position(&self, id: SegmentId) -> usize {
        if matches!(&self.guards[..], [only] if only.id() == id) {
            return 0;
        }
        // The segments' addresses ascend like their ids, and comparing them reads no segment.
        let wanted = std::ptr::from_ref(&self.store.segments[id.index()]);
        match self.guards.binary_search_by_key(&wanted, |guard| std::ptr::from_ref(guard.segment())) {
            Ok(position) => position,
            Err(_) => panic!("a command touches segment {id}, which is not in its footprint"),
        }
    }

    pub(super) fn guard(&self, hash: KeyHash) -> &SegmentGuard<'s> {
        &self.guards[self.position(hash.segment(self.store.place.segments))]
    }

    pub(super) fn guard_mut(&mut self, hash: KeyHash) -> &mut SegmentGuard<'s> {
        let position = self.position(hash.segment(self.store.place.segments));
        &mut self.guards[position]
    }

    fn all(&self) -> &[SegmentGuard<'s>] {
        assert_eq!(
            self.guards.len(),
            usize::from(self.store.place.segments),
            "a whole-keyspace command must lock all segments"
        );
        &self.guards
    }
}

impl View for Locked<'_> {
    fn settings(&self) -> EvaluationSettings {
        self.store.evaluation_settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.store.shard()
    }

    fn note_expired(&self, key: Key<'_>) {
        self.store.note_expired(key);
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        let hash = self.hash(key);
        let guard = self.guard(hash);
        // Recording the value before verifying it is safe: a failed check aborts the command.
        guard.installed().stored_unless(hash, key, |record| {
            record.head.value_len >= LONG_VALUE && !self.checked.borrow_mut().insert((guard.id(), record.offset()))
        })
    }

    /// A node in a segment that is not locked counts as missing. The command must then run again without these locks.
    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        let id = self.hash(key).segment(self.store.place.segments);
        if self.guards.binary_search_by_key(&id, SegmentGuard::id).is_err() {
            return Err(Fault::Missing(vec![key.to_buf()]));
        }
        self.stored(key).map(|stored| stored.into_iter().for_each(visit))
    }

    fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        let hash = self.hash(key);
        Ok(self.guard(hash).installed().live(hash, key)?.is_some())
    }

    fn ranges(&self) -> Option<&dyn RangeView> {
        Some(self)
    }
}

/// The keys of one space in all segments.
struct InSpace<'g, 's> {
    guards: &'g [SegmentGuard<'s>],
    files: Vec<Option<SegmentFile>>,
    space: Space,
}

impl Segments for InSpace<'_, '_> {
    fn file(&self, segment: usize) -> Result<Option<(&SegmentFile, u64)>, Fault> {
        Ok(self.files[segment].as_ref().map(|file| (file, u64::MAX)))
    }

    fn chunk(&self, segment: usize, range: &Range, order: Order, limit: usize) -> Result<Vec<Pointer>, Fault> {
        self.guards[segment].installed().range_pointers(self.space, range, order, limit)
    }

    fn pass_tombstone(&self, segment: usize) {
        self.guards[segment].segment().pass_tombstone(self.guards[segment].installed().generation());
    }
}

impl RangeView for Locked<'_> {
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        let guards = self.all();
        let files = guards.iter().map(|guard| guard.installed().share()).collect();
        let mut merge = Merge::new(0..guards.len(), range.clone(), order);
        merge.run(&InSpace { guards, files, space }, Reading::Records, visit).map(drop)
    }

    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        let guards = self.all();
        scan_space(cursor, limit, guards.len(), |segment, digest, limit, tally| {
            let installed = guards[segment].installed();
            if installed.count(space).keys == 0 {
                return Ok(1 << 32);
            }
            installed.scan(digest, limit, &mut |record| {
                if record.key.space != space {
                    tally.passed += 1;
                } else if let Some(stored) = installed.stored_of(record)? {
                    tally.add(record.key);
                    visit(record.key.name, stored);
                }
                Ok(())
            })
        })
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        random_cursor(seed, self.store.place.segments)
    }

    fn count(&self, space: Space) -> Result<u64, Fault> {
        Ok(self.all().iter().map(|guard| u64::from(guard.installed().count(space).keys)).sum())
    }
}

/// Maps a random number to a cursor of [`scan`].
pub(super) fn random_cursor(seed: u64, segments: u16) -> u64 {
    seed % (u64::from(segments) << 32)
}

/// What a scan of one space has met so far.
#[derive(Default)]
pub(super) struct Tally {
    /// The keys of the space, and the bytes of their names.
    found: usize,
    bytes: usize,
    /// The records of other spaces.
    pub(super) passed: usize,
}

impl Tally {
    pub(super) fn add(&mut self, key: Key<'_>) {
        self.found += 1;
        self.bytes += key.name.len();
    }

    /// Counts records that have not been read, from an index in which `keys` of `all` are keys of the space.
    pub(super) fn estimate(&mut self, records: usize, keys: usize, all: usize) {
        let found = ((records * keys + all / 2) / all).min(records);
        (self.found, self.passed) = (self.found + found, self.passed + records - found);
    }
}

/// Like [`scan`], for the keys of one space. `step` counts what it meets.
pub(super) fn scan_space(
    cursor: u64,
    limit: usize,
    segments: usize,
    mut step: impl FnMut(usize, u32, usize, &mut Tally) -> Result<u64, Fault>,
) -> Result<u64, Fault> {
    let (mut tally, max_passed) = (Tally::default(), limit.saturating_mul(PASSED_PER_KEY).min(MAX_PASSED));
    scan(cursor, limit, segments, |segment, digest, left, found| {
        // A step has a fixed cost, so it includes the other records to be expected among the remaining keys.
        let left = left.min(KEYS_PER_STEP);
        let others = left.saturating_mul(tally.passed / (tally.found + 1)).min(max_passed - tally.passed);
        let covered = step(segment, digest, left + others, &mut tally)?;
        // Reporting `limit` keys ends the scan, once it has read too many other records or bytes.
        *found = if tally.passed >= max_passed || tally.bytes >= MAX_SCANNED_BYTES { limit } else { tally.found };
        Ok(covered)
    })
}

/// Scans the segments in order, each in digest order. A cursor holds the segment number (high 32 bits) and a digest
/// (low 32 bits), so it stays valid across inserts, deletes and restarts, and on every replica. `step` gets a segment,
/// the first digest, the number of keys still wanted and the count to update. It returns the next digest, or 2^32 at
/// the end of the segment.
pub(super) fn scan(
    cursor: u64,
    limit: usize,
    segments: usize,
    mut step: impl FnMut(usize, u32, usize, &mut usize) -> Result<u64, Fault>,
) -> Result<u64, Fault> {
    let (mut segment, mut digest) = ((cursor >> 32) as usize, cursor as u32);
    let mut found = 0;
    while segment < segments && found < limit {
        let covered = step(segment, digest, limit - found, &mut found)?;
        match u32::try_from(covered) {
            Ok(next) => digest = next,
            Err(_) => (segment, digest) = (segment + 1, 0),
        }
    }
    Ok(if segment < segments { (segment as u64) << 32 | u64::from(digest) } else { 0 })
}

#[cfg(test)]
mod tests;
