//! How new the records of each stretch of a segment's file are at most, so that keys that were written since an instance are found without a
//! look at the others (`docs/decisions/0053-changes-alone.md`).
//!
//! ```text
//! file    | what was there when it was installed | stretch | stretch | stretch | ...
//! newest                  not known here             907       1,530     1,912
//! ```
//!
//! It is in memory alone: 8 bytes for each 64 KiB that this process has written.

use crate::position::Instance;

/// Bytes of a stretch.
const STRETCH: u64 = 64 << 10;

/// For each stretch, the highest instance of the records that begin there.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// Number of the first stretch that was written.
    first: u64,
    newest: Vec<Instance>,
    newest_of_all: Instance,
}

impl Ages {
    /// A record of this instance is written at an offset.
    ///
    /// # Panics
    /// If that is before the stretch of the first one: what was there at the installation is not overwritten (S1).
    #[inline]
    pub(super) fn note(&mut self, offset: u64, instance: Instance) {
        if self.newest.is_empty() {
            self.first = offset / STRETCH;
        }
        assert!(offset / STRETCH >= self.first, "S1: what was installed is not overwritten");
        let number = (offset / STRETCH - self.first) as usize;
        if number >= self.newest.len() {
            self.newest.resize(number + 1, Instance::ZERO);
        }
        self.newest[number] = self.newest[number].max(instance);
        self.newest_of_all = self.newest_of_all.max(instance);
    }

    /// Whether the record at an offset may have been noted with a later instance than this one.
    #[inline]
    pub(super) fn may_be_after(&self, offset: u64, instance: Instance) -> bool {
        let number = (offset / STRETCH).checked_sub(self.first);
        number.and_then(|number| self.newest.get(number as usize)).is_some_and(|newest| *newest > instance)
    }

    /// Whether any was.
    pub(super) fn has_any_after(&self, instance: Instance) -> bool {
        self.newest_of_all > instance
    }
}

#[cfg(test)]
mod tests {
    use super::{Ages, Instance, STRETCH};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_stretch_is_as_new_as_its_newest_record(
            start in 0..5 * STRETCH,
            notes in proptest::collection::vec((0..6 * STRETCH, 1..50_u64), 0..20),
            since in 0..50_u64,
        ) {
            let at = |number| Instance::new(number).unwrap();
            let notes: Vec<_> = [(0, 1)].iter().chain(&notes).map(|(offset, number)| (start + offset, *number)).collect();
            let mut ages = Ages::default();
            notes.iter().for_each(|(offset, number)| ages.note(*offset, at(*number)));
            for stretch in 0..12 {
                let is_after = notes.iter().any(|(offset, number)| offset / STRETCH == stretch && *number > since);
                prop_assert_eq!(ages.may_be_after(stretch * STRETCH + 8, at(since)), is_after);
            }
            prop_assert_eq!(ages.has_any_after(at(since)), notes.iter().any(|(_, number)| *number > since));
        }
    }
}
