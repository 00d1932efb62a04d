//! Records: one version of one key's value in a segment file.
//!
//! | offset | bytes | field | |
//! | --- | --- | --- | --- |
//! | 0 | 4 | head_checksum | of bytes 4..48 and the key, at this offset of this file |
//! | 4 | 4 | record_len | whole record with padding to 8 bytes |
//! | 8 | 8 | previous | a [`Pointer`] to this key's previous version in the file, 0 for none |
//! | 16 | 1 | kind | 1 put, 2 tombstone |
//! | 17 | 1 | type | a [`ValueType`]; 0 for a tombstone |
//! | 18 | 2 | key_len | |
//! | 20 | 4 | value_len | |
//! | 24 | 4 | value_checksum | of the value alone |
//! | 28 | 1 | space | |
//! | 29 | 1 | has_nodes | 1 for the head of a collection with nodes, otherwise 0 |
//! | 30 | 1 | has_field_expiry | 1 for the head of a hash with fields that expire, otherwise 0 |
//! | 31 | 1 | reserved | 0 |
//! | 32 | 8 | revision | of the command that wrote the record |
//! | 40 | 8 | expires_at_ms | 0 for never |
//! | 48 | | key, value, zeros | |
//!
//! All integers are little-endian. There are two checksums so that an update can verify the version it replaces without
//! reading the old value. Together they cover every byte except the padding, which a full file check verifies to be
//! zero.
//!
//! A record is valid only where it was written. A block that the disk has written to the wrong place holds intact
//! records, which a lookup would otherwise take for those of other keys. The value's checksum does not depend on the
//! position, because the state digest includes it (S3).
//!
//! A write that never reached the disk can leave an older record at the right place: the version before an update in
//! place, or one from before a crash. Whatever points to a record therefore also holds a part of its checksum.

use crate::command::{FieldExpiry, Head, MAX_KEY_LEN, Stored};
use crate::key::{FileId, Key, RECORD_ALIGN, RECORD_HEAD_LEN, Space, ValueType, record_len};
use crate::position::Revision;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The longest value that is checked with XXH3. CRC-32 costs several times as much for short values, and less for long
/// ones.
const MAX_SHORT_VALUE_LEN: usize = 240;

/// Identifies a record within its file: its offset (low 48 bits), and 16 bits of its head's checksum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pointer(u64);

impl Pointer {
    /// Points to no record.
    pub const NONE: Pointer = Pointer(0);
    const OFFSET_BITS: u32 = 48;

    /// Creates a pointer from an offset in bytes, and the low bits of a checksum.
    #[inline]
    pub fn new(offset: u64, check: u16) -> Pointer {
        Pointer(offset | u64::from(check) << Pointer::OFFSET_BITS)
    }

    /// Returns the record's offset in bytes.
    #[inline]
    pub fn offset(self) -> u64 {
        self.0 & ((1 << Pointer::OFFSET_BITS) - 1)
    }

    /// Returns the bits of the checksum.
    #[inline]
    pub fn check(self) -> u16 {
        (self.0 >> Pointer::OFFSET_BITS) as u16
    }

    /// Returns both parts as one number.
    #[inline]
    pub fn to_bits(self) -> u64 {
        self.0
    }
}

/// Whether a record holds a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The key has the record's value.
    Put,
    /// The key was deleted.
    Tombstone,
}

/// A record's fixed fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHead {
    /// Put or tombstone.
    pub kind: Kind,
    /// The value's type.
    pub value_type: ValueType,
    /// The key's space.
    pub space: Space,
    /// Whether the value names a tree. This keeps the totals from depending on values.
    pub has_nodes: bool,
    /// Whether the value is a hash with fields that expire.
    pub has_field_expiry: bool,
    /// Total length in bytes, including padding.
    pub record_len: u32,
    /// The previous version, or [`Pointer::NONE`].
    pub previous: Pointer,
    /// Length of the key.
    pub key_len: u16,
    /// Length of the value.
    pub value_len: u32,
    /// The [checksum](value_checksum) of the value.
    pub value_checksum: u32,
    /// Revision of the command that wrote the record.
    pub revision: Revision,
    /// Expiry time in Unix milliseconds; 0 for never.
    pub expires_at_ms: u64,
}

fn u32_at(bytes: &[u8; RECORD_HEAD_LEN], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn u64_at(bytes: &[u8; RECORD_HEAD_LEN], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

impl RecordHead {
    /// Builds the head for a new version and computes its value checksum.
    pub fn new(key: Key<'_>, content: &Content<'_>) -> RecordHead {
        let Key { space, name: key } = key;
        let (kind, value, expires_at_ms) = match content.value {
            Some(value) => (Kind::Put, value, content.expires_at_ms),
            None => (Kind::Tombstone, &[][..], 0),
        };
        assert!(key.len() <= MAX_KEY_LEN && u32::try_from(value.len() + RECORD_HEAD_LEN + key.len() + 8).is_ok());
        RecordHead {
            kind,
            value_type: content.value_type,
            space,
            has_nodes: Head::has_nodes(content.value_type, value),
            has_field_expiry: Head::has_field_expiry(content.value_type, value),
            record_len: record_len(key.len(), value.len()) as u32,
            previous: Pointer::NONE,
            key_len: key.len() as u16,
            value_len: value.len() as u32,
            value_checksum: value_checksum(value),
            revision: content.revision,
            expires_at_ms,
        }
    }

    /// Parses untrusted bytes. Returns `None` if the fields are inconsistent.
    fn parse(bytes: &[u8; RECORD_HEAD_LEN]) -> Option<RecordHead> {
        let kind = match bytes[16] {
            1 => Kind::Put,
            2 => Kind::Tombstone,
            _ => return None,
        };
        let head = RecordHead {
            kind,
            value_type: ValueType::from_number(bytes[17])?,
            space: Space::try_from(bytes[28]).ok()?,
            has_nodes: bytes[29] != 0,
            has_field_expiry: bytes[30] != 0,
            record_len: u32_at(bytes, 4),
            previous: Pointer(u64_at(bytes, 8)),
            key_len: u16::from_le_bytes([bytes[18], bytes[19]]),
            value_len: u32_at(bytes, 20),
            value_checksum: u32_at(bytes, 24),
            revision: Revision::from_raw(u64_at(bytes, 32)),
            expires_at_ms: u64_at(bytes, 40),
        };
        let fits = usize::from(head.key_len) <= MAX_KEY_LEN
            && record_len(head.key_len.into(), head.value_len as usize) == u64::from(head.record_len)
            && head.previous.offset().is_multiple_of(RECORD_ALIGN)
            && (kind == Kind::Put || head.value_len == 0);
        fits.then_some(head)
    }

    /// Verifies and returns the head and the key at the start of `bytes`, which were read from `offset` of `file`. They
    /// need not hold the value.
    pub fn read(bytes: &[u8], file: FileId, offset: u64) -> Option<(RecordHead, Key<'_>)> {
        let fixed = bytes.first_chunk()?;
        let head = RecordHead::parse(fixed)?;
        let covered = bytes.get(..head.value_offset())?;
        let key = Key::new(head.space, &covered[RECORD_HEAD_LEN..]);
        (head_checksum(covered, file, offset) == u32_at(fixed, 0)).then_some((head, key))
    }

    /// Serializes the record into `room`, which must be the `record_len` bytes at `offset` of `file`.
    pub fn write(&self, key: &[u8], value: &[u8], file: FileId, offset: u64, room: &mut [u8]) -> Pointer {
        let (head, rest) = room.split_at_mut(RECORD_HEAD_LEN);
        head[4..8].copy_from_slice(&self.record_len.to_le_bytes());
        head[8..16].copy_from_slice(&self.previous.0.to_le_bytes());
        head[16] = match self.kind {
            Kind::Put => 1,
            Kind::Tombstone => 2,
        };
        head[17] = self.value_type as u8;
        head[18..20].copy_from_slice(&self.key_len.to_le_bytes());
        head[20..24].copy_from_slice(&self.value_len.to_le_bytes());
        head[24..28].copy_from_slice(&self.value_checksum.to_le_bytes());
        head[28..32].copy_from_slice(&[self.space.get(), self.has_nodes.into(), self.has_field_expiry.into(), 0]);
        head[32..40].copy_from_slice(&self.revision.get().to_le_bytes());
        head[40..48].copy_from_slice(&self.expires_at_ms.to_le_bytes());
        let (key_space, rest) = rest.split_at_mut(key.len());
        key_space.copy_from_slice(key);
        let (value_space, padding) = rest.split_at_mut(value.len());
        value_space.copy_from_slice(value);
        padding.fill(0);
        let checksum = head_checksum(&room[..self.value_offset()], file, offset);
        room[..4].copy_from_slice(&checksum.to_le_bytes());
        Pointer::new(offset, checksum as u16)
    }

    /// Returns this version's contribution to the segment digest, an order-independent sum over live records (S3).
    ///
    /// Only fields that are equal on all replicas are hashed, so offsets and padded lengths are excluded.
    #[inline]
    pub fn content_digest(&self, key_hash: u64) -> u64 {
        if self.kind == Kind::Tombstone {
            return 0;
        }
        let mut content = [0; 32];
        // The key hash covers the space.
        content[..8].copy_from_slice(&(key_hash ^ self.value_type as u64).to_le_bytes());
        content[8..16].copy_from_slice(&self.revision.get().to_le_bytes());
        content[16..24].copy_from_slice(&self.expires_at_ms.to_le_bytes());
        content[24..28].copy_from_slice(&self.value_checksum.to_le_bytes());
        content[28..].copy_from_slice(&self.value_len.to_le_bytes());
        xxh3_64(&content)
    }

    /// Returns when the key or the first of its fields expires, in Unix milliseconds; 0 for never.
    #[inline]
    pub fn due_at_ms(&self, value: &[u8]) -> u64 {
        if !self.has_field_expiry {
            return self.expires_at_ms;
        }
        let times = [self.expires_at_ms, FieldExpiry::of(self.value_type, value).first_ms];
        times.into_iter().filter(|at_ms| *at_ms != 0).min().unwrap_or(0)
    }

    /// Returns the offset of the value within the record.
    pub fn value_offset(&self) -> usize {
        RECORD_HEAD_LEN + usize::from(self.key_len)
    }
}

/// Returns the checksum of a record's head and key. `bytes` start with the place of that checksum, which is skipped.
#[inline]
pub(crate) fn head_checksum(bytes: &[u8], file: FileId, offset: u64) -> u32 {
    xxh3_64_with_seed(&bytes[4..], file.0 ^ offset) as u32
}

/// Returns the checksum of a value.
#[inline]
pub(crate) fn value_checksum(value: &[u8]) -> u32 {
    if value.len() <= MAX_SHORT_VALUE_LEN { xxh3_64(value) as u32 } else { crc32fast::hash(value) }
}

/// The contents of a new version.
#[derive(Debug, Clone, Copy)]
pub struct Content<'a> {
    /// The value, `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The value's type.
    pub value_type: ValueType,
    /// Revision of the writing command.
    pub revision: Revision,
    /// Expiry time in Unix milliseconds; 0 for never.
    pub expires_at_ms: u64,
}

impl Content<'_> {
    /// Returns the contents of a tombstone.
    pub fn tombstone(revision: Revision) -> Self {
        Content { value: None, value_type: ValueType::String, revision, expires_at_ms: 0 }
    }
}

/// A record whose head and key have been verified, but not yet its value.
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    /// The fixed fields.
    pub head: RecordHead,
    /// Its place in the segment file.
    pub pointer: Pointer,
    /// The key.
    pub key: Key<'a>,
    /// The value and the padding.
    unchecked: &'a [u8],
}

impl<'a> Record<'a> {
    /// Reads the record at `offset` of `file` through `get(offset, len)` and verifies its head and key.
    ///
    /// # Errors
    /// A description of the corruption.
    #[inline]
    pub fn read(
        get: impl Fn(u64, usize) -> Option<&'a [u8]>,
        file: FileId,
        offset: u64,
    ) -> Result<Record<'a>, &'static str> {
        let (fixed, head) = Record::head(&get, offset)?;
        let whole = get(offset, head.record_len as usize).ok_or("record extends past the end of the segment")?;
        let value_offset = head.value_offset();
        let key = &whole[RECORD_HEAD_LEN..value_offset];
        let checksum = u32_at(fixed, 0);
        if head_checksum(&whole[..value_offset], file, offset) != checksum {
            return Err("checksum mismatch in record header or key");
        }
        let pointer = Pointer::new(offset, checksum as u16);
        Ok(Record { head, pointer, key: Key::new(head.space, key), unchecked: &whole[value_offset..] })
    }

    /// Like [`Record::read`], but also verifies that it is the record that `pointer` was made for.
    ///
    /// # Errors
    /// A description of the corruption.
    #[inline]
    pub fn follow(
        get: impl Fn(u64, usize) -> Option<&'a [u8]>,
        file: FileId,
        pointer: Pointer,
    ) -> Result<Record<'a>, &'static str> {
        let record = Record::read(get, file, pointer.offset())?;
        if record.pointer == pointer { Ok(record) } else { Err("record is outdated: the disk has lost a write") }
    }

    /// Returns its offset in the segment file.
    #[inline]
    pub fn offset(&self) -> u64 {
        self.pointer.offset()
    }

    /// Returns the record length stored in the head at `offset`, for callers that must load the record before verifying
    /// it. Reads only the head and does not verify its checksum.
    ///
    /// # Errors
    /// A description of the corruption.
    pub fn claimed_len(get: impl Fn(u64, usize) -> Option<&'a [u8]>, offset: u64) -> Result<u32, &'static str> {
        Ok(Record::head(&get, offset)?.1.record_len)
    }

    #[inline]
    fn head(
        get: &impl Fn(u64, usize) -> Option<&'a [u8]>,
        offset: u64,
    ) -> Result<(&'a [u8; RECORD_HEAD_LEN], RecordHead), &'static str> {
        let fixed: &[u8; RECORD_HEAD_LEN] = get(offset, RECORD_HEAD_LEN)
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or("record header extends past the end of the segment")?;
        Ok((fixed, RecordHead::parse(fixed).ok_or("invalid record header")?))
    }

    /// Verifies and returns the value.
    ///
    /// # Errors
    /// A description of the corruption.
    #[inline]
    pub fn value(&self) -> Result<&'a [u8], &'static str> {
        let value = self.unchecked_value();
        if value_checksum(value) == self.head.value_checksum {
            Ok(value)
        } else {
            Err("checksum mismatch in record value")
        }
    }

    #[inline]
    fn unchecked_value(&self) -> &'a [u8] {
        &self.unchecked[..self.head.value_len as usize]
    }

    /// Verifies the padding, which no checksum covers.
    ///
    /// # Errors
    /// A description of the corruption.
    pub fn check_padding(&self) -> Result<(), &'static str> {
        let padding = &self.unchecked[self.head.value_len as usize..];
        if padding.iter().all(|&byte| byte == 0) { Ok(()) } else { Err("record padding is not zero") }
    }

    /// Verifies the value and returns the version as commands see it, or `None` for a tombstone.
    ///
    /// # Errors
    /// A description of the corruption.
    #[inline]
    pub fn stored(&self) -> Result<Option<Stored<'a>>, &'static str> {
        if self.head.kind == Kind::Put {
            self.value()?;
        }
        Ok(self.stored_unverified())
    }

    /// Like [`Record::stored`], but skips the checksum; for callers that have just verified it.
    #[inline]
    pub fn stored_unverified(&self) -> Option<Stored<'a>> {
        let RecordHead { kind, value_type, revision, expires_at_ms, .. } = self.head;
        (kind == Kind::Put).then_some(Stored { value_type, value: self.unchecked_value(), revision, expires_at_ms })
    }

    /// Like [`RecordHead::due_at_ms`]. The value is not verified, so this may only select candidates for a sweep.
    #[inline]
    pub fn due_at_ms(&self) -> u64 {
        self.head.due_at_ms(self.unchecked_value())
    }

    /// Returns the offset of the next record.
    pub fn end(&self) -> u64 {
        self.offset() + u64::from(self.head.record_len)
    }
}

#[cfg(test)]
mod tests {
    use super::{Content, FileId, Key, Kind, Pointer, Record, RecordHead, Space, ValueType};
    use crate::position::Revision;
    use proptest::prelude::*;

    const FILE: FileId = FileId(0x1122_3344_5566_7788);

    fn written(key: &[u8], value: Option<&[u8]>, previous: u64) -> Vec<u8> {
        let content =
            Content { value, value_type: ValueType::String, revision: Revision::from_raw(77), expires_at_ms: 5 };
        let head = RecordHead { previous: Pointer(previous), ..RecordHead::new(key.into(), &content) };
        let mut room = vec![0xee; head.record_len as usize];
        head.write(key, value.unwrap_or_default(), FILE, 0, &mut room);
        room
    }

    fn read(bytes: &[u8]) -> Result<Record<'_>, &'static str> {
        Record::read(|offset, len| bytes.get(offset as usize..offset as usize + len), FILE, 0)
    }

    #[test]
    fn layout_is_as_documented() {
        let bytes = written(b"key", Some(b"value"), 8);
        let mut expected = vec![0; 56];
        expected[4] = 56;
        expected[8] = 8;
        expected[16] = 1;
        expected[18] = 3;
        expected[20] = 5;
        expected[24..28].copy_from_slice(&super::xxh3_64(b"value").to_le_bytes()[..4]);
        expected[32] = 77;
        expected[40] = 5;
        expected[48..].copy_from_slice(b"keyvalue");
        let mut covered = expected[4..48].to_vec();
        covered.extend_from_slice(b"key");
        expected[..4].copy_from_slice(&super::xxh3_64_with_seed(&covered, FILE.0).to_le_bytes()[..4]);
        assert_eq!(bytes, expected);
        assert_eq!(read(&written(b"k", None, 0)).unwrap().head.kind, Kind::Tombstone);
    }

    #[test]
    fn record_is_valid_only_at_its_offset_of_its_file() {
        let bytes = written(b"key", Some(b"value"), 0);
        let is_valid = |file, offset| Record::read(|_, len| bytes.get(..len), file, offset).is_ok();
        assert!(is_valid(FILE, 0));
        assert!(!is_valid(FILE, 4096) && !is_valid(FileId(FILE.0 + 1), 0));
    }

    #[test]
    fn space_and_type_round_trip_unless_unknown() {
        let key = Key::new(Space::database(15).unwrap(), b"key");
        let content =
            Content { value: Some(b""), value_type: ValueType::Stream, revision: Revision::ZERO, expires_at_ms: 0 };
        let (head, mut bytes) = (RecordHead::new(key, &content), [0; 56]);
        head.write(key.name, b"", FILE, 0, &mut bytes);
        assert_eq!((bytes[17], bytes[28]), (5, 15));
        assert_eq!(read(&bytes).map(|record| (record.key, record.head)), Ok((key, head)));
        assert_ne!(head.content_digest(1), RecordHead { value_type: ValueType::String, ..head }.content_digest(1));
        for at in [17, 28] {
            let mut unknown = bytes;
            unknown[at] = u8::MAX;
            assert_eq!(read(&unknown).err(), Some("invalid record header"));
        }
    }

    proptest! {
        #[test]
        fn record_round_trips(key in proptest::collection::vec(any::<u8>(), 0..200), value in proptest::collection::vec(any::<u8>(), 0..300)) {
            let bytes = written(&key, Some(&value), 16);
            let record = read(&bytes).unwrap();
            prop_assert_eq!(record.key.name, &key[..]);
            prop_assert_eq!(record.value().unwrap(), &value[..]);
            prop_assert_eq!(record.end(), bytes.len() as u64);
        }

        #[test]
        fn bit_flip_is_detected(key in proptest::collection::vec(any::<u8>(), 0..100), value in proptest::collection::vec(any::<u8>(), 0..100), position in any::<proptest::sample::Index>(), bit in 0_u8..8) {
            let mut bytes = written(&key, Some(&value), 16);
            let covered = 48 + key.len() + value.len();
            bytes[position.index(covered)] ^= 1_u8 << bit;
            let found = match read(&bytes) {
                Err(_) => true,
                Ok(record) => record.value().is_err(),
            };
            prop_assert!(found);
        }

        #[test]
        fn garbage_is_refused(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(read(&bytes).is_err());
        }
    }
}
