//! The view of one call of `SCAN` or `RANDOMKEY` on the live state. It needs no pinned cut, and no write-back, because
//! the names, types and expiries of keys are always current (W1).
//!
//! A call locks the segments that it needs in ascending order, and takes pointers from their indexes. It keeps all those
//! locks until it has the last pointer, so it sees one state. It reads the records afterwards, while writes go on.

use super::Store;
use super::view::{MAX_SCANNED_BYTES, random_cursor, scan_space};
use crate::command::{EvaluationSettings, Order, Ownership, Range, RangeView, Stored, View, Walk};
use crate::error::Fault;
use crate::key::{Key, Space};
use crate::segment::{Reading, SegmentGuard};
use std::sync::Arc;

pub(super) struct Scanning<'s>(pub(super) &'s Store);

impl View for Scanning<'_> {
    fn settings(&self) -> EvaluationSettings {
        self.0.evaluation_settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.0.shard()
    }

    fn stored(&self, _: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        unreachable!("a scan looks up no key")
    }

    fn ranges(&self) -> Option<&dyn RangeView> {
        Some(self)
    }
}

impl RangeView for Scanning<'_> {
    fn walk(&self, _: Space, _: &Range, _: Order, _: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Fault> {
        unreachable!("a scan needs no key order")
    }

    /// A version has its value only if that says when fields expire.
    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        let (mut guards, mut steps) = (Vec::<SegmentGuard<'_>>::new(), Vec::new());
        let next = scan_space(cursor, limit, self.0.segments.len(), |segment, digest, limit, tally| {
            if guards.last().is_none_or(|last| last.id().index() != segment) {
                guards.push(self.0.lock_segment(segment)?);
            }
            let installed = guards.last().expect("the segment is locked").installed();
            let keys = installed.count(space).keys as usize;
            // The handle keeps the records from being updated in place.
            let Some(file) = (keys > 0).then(|| installed.share()).flatten() else { return Ok(1 << 32) };
            let (step, (imaged, added)) = (installed.scan_step(digest.into()..1 << 32, limit)?, installed.index_len());
            tally.estimate(step.len(), keys, imaged + added);
            let covered = step.end();
            steps.push(((segment as u64) << 32 | u64::from(digest), file, step));
            Ok(covered)
        })?;
        drop(guards);
        let mut bytes = 0;
        for (start, file, step) in steps {
            if bytes >= MAX_SCANNED_BYTES {
                return Ok(start);
            }
            step.read(&file, Reading::Heads, &mut |_, record| {
                let stored = if record.key.space == space { Reading::Heads.stored(&file, record)? } else { None };
                bytes += stored.map_or(0, |_| record.key.name.len());
                stored.into_iter().for_each(|stored| visit(record.key.name, stored));
                Ok(())
            })?;
        }
        Ok(next)
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        random_cursor(seed, self.0.place.segments)
    }

    /// The count may have only a part of a command's changes.
    fn count(&self, space: Space) -> Result<u64, Fault> {
        Ok(self.0.key_count_in(space))
    }
}
