//! Walks over the keys of a cache in steps, one segment after the other. It reads the live state, and only the heads of
//! the records that begin like a pattern.

use crate::command::cache::{Cache, CacheKeys};
use crate::command::{Order, Range, Walk};
use crate::error::Fault;
use crate::key::{Key, Space};
use crate::position::Revision;
use crate::store::Store;
use bytes::Bytes;

/// The keys that are listed together, and the number of them that costs as much as starting to list.
const PAGE_KEYS: usize = 256;
const KEYS_PER_SEEK: usize = 8;

pub(super) struct Walker {
    keys: CacheKeys,
    ranges: Vec<(Space, Range)>,
    /// Counts through the ranges of the first segment, then those of the second, and so on.
    place: usize,
    /// The last key that it has passed there.
    after: Option<Bytes>,
}

impl Walker {
    pub(super) fn new(cache: &Cache) -> Walker {
        Walker { keys: cache.keys(), ranges: cache.ranges(), place: 0, after: None }
    }

    /// Passes about `count` records, and visits the keys that match, with the revisions of their records. Returns
    /// whether it has reached the end. It then begins again.
    pub(super) fn advance(
        &mut self,
        store: &Store,
        count: usize,
        mut visit: impl FnMut(Key<'_>, Revision) -> Result<Walk, Fault>,
    ) -> Result<bool, Fault> {
        let (mut passed, mut step) = (0, Walk::On);
        while self.place < store.segment_count() * self.ranges.len() {
            if passed >= count || step == Walk::Stop {
                return Ok(false);
            }
            let (segment, (space, range)) =
                (self.place / self.ranges.len(), &self.ranges[self.place % self.ranges.len()]);
            if store.segments()[segment].count(*space).keys > 0 {
                let rest = self.after.take().map_or_else(|| range.clone(), |key| range.after(key, Order::Ascending));
                passed += KEYS_PER_SEEK;
                self.after = store.list(segment, (*space, &rest), PAGE_KEYS, |key, revision| {
                    passed += 1;
                    if let Some(revision) = revision.filter(|_| self.keys.contains(key)) {
                        step = visit(key, revision)?;
                    }
                    Ok(step)
                })?;
            } else {
                self.after = None;
            }
            self.place += usize::from(self.after.is_none());
        }
        self.place = 0;
        Ok(true)
    }
}
