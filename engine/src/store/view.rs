//! A command's view of the state: the segments that it touches, locked.

use super::range::merge;
use crate::command::{Order, Range};
use crate::error::Fault;
use crate::evaluate::{Stored, View, Walk};
use crate::key::{KeyHash, SegmentId};
use crate::segment::Guard;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::collections::BTreeSet;

/// A command verifies a value of at least this many bytes only once, however often it references the key.
const LONG_VALUE: u32 = 4 << 10;

/// Locked segments. They are locked in ascending order to prevent deadlock.
pub(super) struct Locked<'s> {
    pub(super) guards: SmallVec<[Guard<'s>; 1]>,
    pub(super) seed: u64,
    pub(super) segments: u16,
    /// The segment and offset of each long value already verified.
    pub(super) checked: RefCell<BTreeSet<(SegmentId, u64)>>,
}

impl<'s> Locked<'s> {
    pub(super) fn hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(key, self.seed)
    }

    fn position(&self, id: SegmentId) -> usize {
        if self.guards.len() == 1 {
            return 0;
        }
        match self.guards.binary_search_by_key(&id, Guard::id) {
            Ok(position) => position,
            Err(_) => panic!("a command touches segment {id}, which is not in its footprint"),
        }
    }

    pub(super) fn guard(&self, hash: KeyHash) -> &Guard<'s> {
        &self.guards[self.position(hash.segment(self.segments))]
    }

    pub(super) fn guard_mut(&mut self, hash: KeyHash) -> &mut Guard<'s> {
        let position = self.position(hash.segment(self.segments));
        &mut self.guards[position]
    }

    fn all(&self) -> &[Guard<'s>] {
        assert_eq!(self.guards.len(), usize::from(self.segments), "a whole-keyspace command must lock all segments");
        &self.guards
    }
}

impl View for Locked<'_> {
    type Error = Fault;

    fn stored(&self, key: &[u8]) -> Result<Option<Stored<'_>>, Fault> {
        let hash = self.hash(key);
        let guard = self.guard(hash);
        // Recording the value before verifying it is safe: a failed check aborts the command.
        guard.installed().stored_unless(hash, key, |record| {
            record.head.value_len >= LONG_VALUE && !self.checked.borrow_mut().insert((guard.id(), record.offset))
        })
    }

    fn walk(&self, range: &Range, order: Order, visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Fault> {
        let guards = self.all();
        let files: Vec<_> = guards.iter().map(|guard| (guard.installed().share(), u64::MAX)).collect();
        let chunk =
            |segment: usize, range: &Range, limit| guards[segment].installed().range_offsets(range, order, limit);
        let passes =
            |segment: usize| guards[segment].segment().pass_tombstone(guards[segment].installed().generation());
        merge(&files, &chunk, &passes, range, order, visit)
    }

    fn scan(&self, cursor: u64, limit: usize, visit: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, Fault> {
        let guards = self.all();
        scan(cursor, limit, guards.len(), |segment, digest, limit, found| {
            let installed = guards[segment].installed();
            installed.scan(digest, limit, &mut |record| {
                if let Some(stored) = installed.stored_of(record)? {
                    *found += 1;
                    visit(record.key, stored);
                }
                Ok(())
            })
        })
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        random_cursor(seed, self.segments)
    }

    fn count(&self) -> Result<u64, Fault> {
        Ok(self.all().iter().map(|guard| guard.installed().cut().totals.live_records).sum())
    }
}

/// Maps a random number to a cursor of [`scan`].
pub(super) fn random_cursor(seed: u64, segments: u16) -> u64 {
    seed % (u64::from(segments) << 32)
}

/// Scans the segments in order, each in digest order. A cursor holds the segment number (high 32 bits) and a digest
/// (low 32 bits), so it stays valid across inserts, deletes and restarts, and on every replica.
pub(crate) fn scan(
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
