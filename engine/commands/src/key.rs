//! Keys, their spaces and value types, and key hashing, which determines a key's segment and digest. Also the length of
//! a record, and the ids of segments and their files.

pub mod slot;
mod value_type;

pub use value_type::{ElementShape, Paging, TypeInfo, ValueType};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The version of the hash function and of how its bits are used. Replicas with different versions do not connect.
pub const HASH_VERSION: u16 = 1;

/// Size of a record's fixed fields, which precede the key's name, in bytes.
pub const RECORD_HEAD_LEN: usize = 48;
/// Alignment of records in a file, in bytes.
pub const RECORD_ALIGN: u64 = 8;

/// Returns the bytes that a key and a value of these lengths occupy in a segment file, including padding.
pub fn record_len(key_len: usize, value_len: usize) -> u64 {
    ((RECORD_HEAD_LEN + key_len + value_len) as u64).next_multiple_of(RECORD_ALIGN)
}

/// A namespace of keys. Spaces 0 to 15 are the databases; the higher ones are internal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct Space(u8);

impl Space {
    /// Database 0.
    pub const DEFAULT: Space = Space(0);
    /// The number of databases.
    pub const DATABASE_COUNT: u8 = 16;
    /// The nodes of large collections.
    pub const NODES: Space = Space(16);
    /// For each collection with nodes, a record that names its key.
    pub const ANCHORS: Space = Space(17);
    /// The sources of Lua scripts, and their index.
    pub const SCRIPTS: Space = Space(18);
    /// Popped elements whose delivery is not confirmed yet.
    pub const DELIVERIES: Space = Space(19);
    /// The sources of function libraries, and their index.
    pub const LIBRARIES: Space = Space(20);
    /// The number of spaces.
    pub const COUNT: usize = 21;

    /// Returns whether clients can select this space.
    #[inline]
    pub fn is_database(self) -> bool {
        self.0 < Space::DATABASE_COUNT
    }

    /// Returns the database with this number, if there is one.
    pub fn database(number: i64) -> Option<Space> {
        u8::try_from(number).ok().filter(|number| *number < Space::DATABASE_COUNT).map(Space)
    }

    /// Returns all databases in ascending order.
    pub fn databases() -> impl Iterator<Item = Space> {
        (0..Space::DATABASE_COUNT).map(Space)
    }

    /// Returns the number.
    #[inline]
    pub fn get(self) -> u8 {
        self.0
    }

    /// Returns the number as a slice index.
    #[inline]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl TryFrom<u8> for Space {
    type Error = &'static str;

    #[inline]
    fn try_from(number: u8) -> Result<Space, Self::Error> {
        if usize::from(number) < Space::COUNT { Ok(Space(number)) } else { Err("unknown key space") }
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A name in a space, which identifies a record. Keys sort by space, then by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key<'a> {
    /// The space.
    pub space: Space,
    /// The name within the space.
    pub name: &'a [u8],
}

impl<'a> Key<'a> {
    /// Creates a key.
    #[inline]
    pub fn new(space: Space, name: &'a [u8]) -> Key<'a> {
        Key { space, name }
    }

    /// Returns an owned copy.
    pub fn to_buf(self) -> KeyBuf {
        KeyBuf::new(self.space, Bytes::copy_from_slice(self.name))
    }
}

/// Returns the first 16 bytes of a name as a number, padded with zeros. Where these differ, they order the names.
#[inline]
pub fn leading_bytes(name: &[u8]) -> u128 {
    let (mut start, len) = ([0; size_of::<u128>()], name.len().min(size_of::<u128>()));
    start[..len].copy_from_slice(&name[..len]);
    u128::from_be_bytes(start)
}

/// An owned [`Key`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyBuf {
    /// The space.
    pub space: Space,
    /// The name within the space.
    pub name: Bytes,
}

impl KeyBuf {
    /// Creates a key.
    #[inline]
    pub fn new(space: Space, name: impl Into<Bytes>) -> KeyBuf {
        KeyBuf { space, name: name.into() }
    }

    /// Borrows the key.
    #[inline]
    pub fn as_key(&self) -> Key<'_> {
        Key::new(self.space, &self.name)
    }
}

/// Names a key of database 0. Product code must state the space.
#[cfg(any(test, feature = "testing"))]
impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Key<'a> {
    fn from(name: &'a T) -> Key<'a> {
        Key::new(Space::DEFAULT, name.as_ref())
    }
}

/// Names a key of database 0. Product code must state the space.
#[cfg(any(test, feature = "testing"))]
impl<T: AsRef<[u8]>> From<T> for KeyBuf {
    fn from(name: T) -> KeyBuf {
        Key::from(&name).to_buf()
    }
}

/// A key's 64-bit hash under the cluster's seed: the high bits choose the segment, the low 32 are the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Hashes a key. Each space derives its own seed from `seed`, and space 0 uses it unchanged.
    #[inline]
    pub fn of(key: Key<'_>, seed: u64) -> KeyHash {
        // Seeds must differ in many bits: a short name can cancel a small difference.
        KeyHash(xxh3_64_with_seed(key.name, seed ^ u64::from(key.space.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)))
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

/// Identifies the contents of a segment file. It is drawn at random when the file is created, and copies of the file
/// keep it, even under another generation. The checksum of every record depends on it (S5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileId(#[serde(with = "postcard::fixint::le")] pub u64);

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
    use super::{Key, KeyHash, Space};
    use std::collections::BTreeSet;

    #[test]
    fn unknown_space_is_rejected() {
        assert_eq!(postcard::from_bytes(&[15]).ok(), Space::databases().last());
        assert!(postcard::from_bytes::<Space>(&[Space::COUNT as u8]).is_err());
        assert_eq!([-1, 0, 16, 256].map(Space::database), [None, Some(Space::DEFAULT), None, None]);
    }

    #[test]
    fn short_names_do_not_collide_across_spaces() {
        let hashes = |space| (0..4096_u16).map(move |it| KeyHash::of(Key::new(space, &it.to_be_bytes()), 7));
        assert_eq!(Space::databases().flat_map(hashes).collect::<BTreeSet<_>>().len(), 16 * 4096);
    }

    #[test]
    fn keys_spread_over_all_segments() {
        let mut counts = [0_u32; 256];
        for number in 0..256_000_u64 {
            counts[KeyHash::of(Key::from(&number.to_le_bytes()), 7).segment(256).index()] += 1;
        }
        assert!(counts.iter().all(|&count| (800..1200).contains(&count)));
    }

    #[test]
    fn hash_version_1_is_stable() {
        // Segment files and batch headers depend on these values, so changing them requires a new HASH_VERSION.
        assert_eq!(KeyHash::of("skink".into(), 42).get(), 13_170_814_088_427_125_140);
    }
}
