//! A zone map of a segment file: the highest instance written to each zone. It finds the keys changed since a given
//! instance without reading the other records.
//!
//! ```text
//! file    | data present at install | zone | zone  | zone  | ...
//! newest          not tracked         907    1,530   1,912
//! ```
//!
//! The map is kept only in memory: 8 bytes per 64 KiB written by this process.

use crate::position::Instance;

/// Size of a zone, in bytes.
const ZONE_LEN: u64 = 64 << 10;

/// Zone map: for each zone, the highest instance among the records that start in it.
#[derive(Debug, Default)]
pub(super) struct ZoneMap {
    /// Number of the first zone written.
    first: u64,
    newest: Vec<Instance>,
    newest_of_all: Instance,
}

impl ZoneMap {
    /// Notes that `instance` wrote a record at `offset`.
    ///
    /// # Panics
    /// If `offset` precedes the first zone written: data present at install is never overwritten (S1).
    #[inline]
    pub(super) fn note(&mut self, offset: u64, instance: Instance) {
        if self.newest.is_empty() {
            self.first = offset / ZONE_LEN;
        }
        assert!(offset / ZONE_LEN >= self.first, "S1: installed data is never overwritten");
        let number = (offset / ZONE_LEN - self.first) as usize;
        if number >= self.newest.len() {
            self.newest.resize(number + 1, Instance::ZERO);
        }
        self.newest[number] = self.newest[number].max(instance);
        self.newest_of_all = self.newest_of_all.max(instance);
    }

    /// Returns whether the record at `offset` may have been written after `instance`.
    #[inline]
    pub(super) fn may_be_after(&self, offset: u64, instance: Instance) -> bool {
        let number = (offset / ZONE_LEN).checked_sub(self.first);
        number.and_then(|number| self.newest.get(number as usize)).is_some_and(|newest| *newest > instance)
    }

    /// Returns whether any record was written after `instance`.
    pub(super) fn has_any_after(&self, instance: Instance) -> bool {
        self.newest_of_all > instance
    }
}

#[cfg(test)]
mod tests {
    use super::{Instance, ZONE_LEN, ZoneMap};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn zone_tracks_its_newest_record(
            start in 0..5 * ZONE_LEN,
            notes in proptest::collection::vec((0..6 * ZONE_LEN, 1..50_u64), 0..20),
            since in 0..50_u64,
        ) {
            let at = |number| Instance::new(number).unwrap();
            let notes: Vec<_> = [(0, 1)].iter().chain(&notes).map(|(offset, number)| (start + offset, *number)).collect();
            let mut zone_map = ZoneMap::default();
            notes.iter().for_each(|(offset, number)| zone_map.note(*offset, at(*number)));
            for stretch in 0..12 {
                let is_after = notes.iter().any(|(offset, number)| offset / ZONE_LEN == stretch && *number > since);
                prop_assert_eq!(zone_map.may_be_after(stretch * ZONE_LEN + 8, at(since)), is_after);
            }
            prop_assert_eq!(zone_map.has_any_after(at(since)), notes.iter().any(|(_, number)| *number > since));
        }
    }
}
