//! The delta: the keys of a segment's index that are not in its image.
//!
//! An entry has only the key's digest, and the place and kind of its newest record, so callers supply a closure that
//! reads the key. Point reads use a hash table of digests. Key order is computed lazily: keys added since the last sort are
//! sorted and merged on demand, so writes do not pay for it. The delta takes about 33 bytes per key.

use super::record::{Kind, Pointer};
use crate::key::Key;
use hashbrown::HashTable;
use std::ops::Range;

/// Index of a key in the delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeltaSlot(u32);

/// The keys that a lookup considers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Among {
    All,
    /// Those that have not been deleted, so that a lookup of a deleted key reads no record.
    Live,
}

#[derive(Clone, Copy)]
struct DeltaEntry {
    digest: u32,
    kind: Kind,
    newest: Pointer,
}

/// Keys added since the image was built.
#[derive(Default)]
pub struct Delta {
    entries: Vec<DeltaEntry>,
    table: HashTable<u32>,
    /// Indexes into `entries`; the first `sorted_len` are in key order.
    order: Vec<u32>,
    sorted_len: usize,
}

pub(super) fn table_hash(digest: u32) -> u64 {
    // The table wants entropy in the high bits too.
    u64::from(digest).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Delta {
    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Finds a key. `is_it` tests whether a record has the key.
    #[inline]
    pub fn find<E>(
        &self,
        digest: u32,
        among: Among,
        mut is_it: impl FnMut(Pointer) -> Result<bool, E>,
    ) -> Result<Option<(DeltaSlot, Pointer)>, E> {
        let mut failure = None;
        let found = self.table.find(table_hash(digest), |&number| {
            let entry = self.entries[number as usize];
            entry.digest == digest
                && (among == Among::All || entry.kind == Kind::Put)
                && match is_it(entry.newest) {
                    Ok(is_it) => is_it,
                    Err(error) => {
                        failure = Some(error);
                        true
                    }
                }
        });
        match (failure, found) {
            (Some(error), _) => Err(error),
            (None, found) => Ok(found.map(|&number| (DeltaSlot(number), self.entries[number as usize].newest))),
        }
    }

    /// Inserts a key that is not yet in the delta.
    pub fn insert(&mut self, digest: u32, pointer: Pointer, kind: Kind) {
        let number = self.entries.len() as u32;
        self.entries.push(DeltaEntry { digest, kind, newest: pointer });
        let entries = &self.entries;
        self.table.insert_unique(table_hash(digest), number, |&number| table_hash(entries[number as usize].digest));
        self.order.push(number);
    }

    /// Sets a key's newest record.
    pub fn set(&mut self, slot: DeltaSlot, pointer: Pointer, kind: Kind) {
        let entry = &mut self.entries[slot.0 as usize];
        (entry.newest, entry.kind) = (pointer, kind);
    }

    /// Iterates over each key's digest and newest record, in arbitrary order.
    pub fn pointers(&self) -> impl Iterator<Item = (u32, Pointer)> + '_ {
        self.entries.iter().map(|entry| (entry.digest, entry.newest))
    }

    /// Returns the digest and newest record at position `number` in key order. Call [`Delta::sort`] first.
    pub fn sorted(&self, number: usize) -> (u32, Pointer) {
        let entry = self.entries[self.order[number] as usize];
        (entry.digest, entry.newest)
    }

    /// Returns the number of keys added since the last sort.
    pub fn unsorted(&self) -> usize {
        self.order.len() - self.sorted_len
    }

    /// Sorts up to `limit` of the unsorted keys. `key_at` reads the key of a record.
    pub fn sort<'k, E>(
        &mut self,
        limit: usize,
        mut key_at: impl FnMut(Pointer) -> Result<Key<'k>, E>,
    ) -> Result<(), E> {
        if self.sorted_len == self.order.len() {
            return Ok(());
        }
        let mut key_of = |number: u32| key_at(self.entries[number as usize].newest);
        let end = self.sorted_len + self.unsorted().min(limit);
        let mut new = Vec::with_capacity(end - self.sorted_len);
        for &number in &self.order[self.sorted_len..end] {
            new.push((key_of(number)?, number));
        }
        new.sort_unstable_by_key(|&(key, _)| key);
        let mut merged = Vec::with_capacity(self.order.len());
        let mut taken = 0;
        for (key, number) in new {
            // Binary search avoids reading most of the old keys.
            let low = partition(taken..self.sorted_len, |at| Ok(key_of(self.order[at])? < key))?;
            merged.extend_from_slice(&self.order[taken..low]);
            taken = low;
            merged.push(number);
        }
        merged.extend_from_slice(&self.order[taken..self.sorted_len]);
        merged.extend_from_slice(&self.order[end..]);
        self.sorted_len = end;
        self.order = merged;
        Ok(())
    }
}

/// Returns the first of the `positions` that does not satisfy `is_before`, by binary search.
pub(super) fn partition<E>(
    positions: Range<usize>,
    mut is_before: impl FnMut(usize) -> Result<bool, E>,
) -> Result<usize, E> {
    let Range { start: mut low, end: mut high } = positions;
    while low < high {
        let middle = low + (high - low) / 2;
        if is_before(middle)? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
