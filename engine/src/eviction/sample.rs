//! A sample of the cache's keys, which estimates its size with bounded memory.
//!
//! A key of at least `unit` bytes is always in it. A smaller one is in it with a probability of its share of `unit`, as
//! its hash decides, and then counts as `unit` bytes. So the error is about 1 %, however much the sizes differ.

use super::RecentReads;
use crate::key::KeyHash;
use crate::position::{Instance, Revision};
use std::collections::HashMap;

/// About the keys in the sample of a full cache.
const USUAL_KEYS: u64 = 8192;
/// Beyond this, as in a cache far above its limit, the unit doubles.
const MAX_KEYS: usize = 8 * USUAL_KEYS as usize;

pub(super) struct Sample {
    /// The last write and the bytes of each key, by its hash.
    keys: HashMap<u64, (Instance, u64)>,
    unit: u64,
    usual_unit: u64,
    bytes: u64,
}

fn is_drawn(hash: u64, len: u64, unit: u64) -> bool {
    // The multiplication mixes the bits, some of which also select the segment.
    (u128::from(hash.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(unit)) >> 64 < u128::from(len)
}

impl Sample {
    pub(super) fn new(limit: u64) -> Sample {
        let unit = limit.div_ceil(USUAL_KEYS).max(1);
        Sample { keys: HashMap::new(), unit, usual_unit: unit, bytes: 0 }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether it has shrunk so much since its unit was raised that it should be drawn again.
    pub(super) fn is_too_coarse(&self) -> bool {
        self.unit > self.usual_unit && self.bytes / self.unit < USUAL_KEYS / 4
    }

    /// Records a key's revision and bytes, or that it does not exist.
    pub(super) fn set(&mut self, hash: KeyHash, version: Option<(Revision, u64)>, is_protected: impl FnOnce() -> bool) {
        let old = match version.filter(|(_, len)| is_drawn(hash.get(), *len, self.unit) && !is_protected()) {
            Some((revision, len)) => {
                self.bytes += len.max(self.unit);
                self.keys.insert(hash.get(), (revision.instance(), len))
            }
            None => self.keys.remove(&hash.get()),
        };
        self.bytes -= old.map_or(0, |(_, len)| len.max(self.unit));
        while self.keys.len() > MAX_KEYS {
            self.unit *= 2;
            self.keys.retain(|hash, (_, len)| is_drawn(*hash, *len, self.unit));
            self.bytes = self.keys.values().map(|(_, len)| self.unit.max(*len)).sum();
        }
    }

    /// Returns an instance by which about `bytes` of the cache were last used.
    pub(super) fn last_use_of_oldest(&self, bytes: u64, reads: &RecentReads) -> Instance {
        let last_use =
            |(hash, (written, _)): (&u64, &(Instance, u64))| reads.last(KeyHash::from_raw(*hash)).max(*written);
        let mut uses = Vec::from_iter(self.keys.iter().map(last_use));
        let Some(last) = uses.len().checked_sub(1) else { return Instance::ZERO };
        let rank = u128::from(bytes) * uses.len() as u128 / u128::from(self.bytes);
        *uses.select_nth_unstable(last.min(rank as usize)).1
    }
}
