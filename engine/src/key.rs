//! Key hashing, which determines a key's segment and digest.

use serde::{Deserialize, Serialize};
use std::fmt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The version of the hash function and of how its bits are used. Replicas with different versions do not connect.
pub const HASH_VERSION: u16 = 1;

/// A key's 64-bit hash under the cluster's seed: the high bits choose the segment, the low 32 are the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Hashes a key.
    #[inline]
    pub fn of(key: &[u8], seed: u64) -> KeyHash {
        KeyHash(xxh3_64_with_seed(key, seed))
    }

    /// Wraps a raw hash value.
    pub fn from_raw(bits: u64) -> KeyHash {
        KeyHash(bits)
    }

    /// Returns all 64 bits.
    pub fn get(self) -> u64 {
        self.0
    }

    /// Returns the key digest, which batch headers carry.
    #[inline]
    pub fn digest(self) -> u32 {
        self.0 as u32
    }

    /// Returns the key's segment, out of `count` segments.
    #[inline]
    pub fn segment(self, count: u16) -> SegmentId {
        SegmentId((((self.0 >> 32) * u64::from(count)) >> 32) as u16)
    }
}

/// The number of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SegmentId(pub u16);

impl SegmentId {
    /// Returns the number as a slice index.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04}", self.0)
    }
}

/// The version of a segment's file. Compacting or emptying a segment switches it to a file of a later generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Generation(pub u32);

impl Generation {
    /// Returns the next generation.
    pub fn next(self) -> Generation {
        assert!(self.0 < u32::MAX, "generations are exhausted");
        Generation(self.0 + 1)
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::KeyHash;

    #[test]
    fn keys_spread_over_all_segments() {
        let mut counts = [0_u32; 256];
        for number in 0..256_000_u64 {
            counts[KeyHash::of(&number.to_le_bytes(), 7).segment(256).index()] += 1;
        }
        assert!(counts.iter().all(|&count| (800..1200).contains(&count)));
    }

    #[test]
    fn hash_version_1_is_stable() {
        // Segment files and batch headers depend on these values, so changing them requires a new HASH_VERSION.
        assert_eq!(KeyHash::of(b"skink", 42).get(), 13_170_814_088_427_125_140);
    }
}
