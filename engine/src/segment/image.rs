//! The index image: the bulk of a segment's index, in a file that is mapped and verified but never decoded.
//!
//! | part | bytes | |
//! | --- | --- | --- |
//! | header page | 4096 | [`ImageHeader`], then the counts per space |
//! | buckets | 64 each | 12 tags of a byte, 4 zeros, 12 offsets of 4 bytes, 0 for free |
//! | sorted | 4 each | slot numbers (bucket * 12 + place) in key order |
//!
//! A key's home bucket is derived from the high bits of its digest, and its tag is the digest's low byte. A full bucket
//! overflows into the next one without wrapping around, so buckets are in digest order. A lookup touches one cache
//! line. Offsets are in units of 8 bytes. The sorted part holds slot numbers rather than offsets, so an update changes
//! only one slot. The file is mapped copy-on-write: an update stores the key's newest offset directly in its slot, and
//! only pages with updated slots use private memory.

use crate::env::map::{Needed, PrivateBytes};
use crate::files::page::{self, PAGE_LEN};
use crate::key::{Generation, RECORD_ALIGN, SegmentId};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 8] = b"SKINKIDX";
/// Version 1 is also read. Its header has no counts per space, and all its keys are in space 0.
const VERSION: u32 = 2;
const BUCKET: usize = 64;
const PLACES: usize = 12;
const OFFSETS: usize = 16;
/// Overflow buckets after the last home bucket.
const SPARE_BUCKETS: usize = 8;
/// Load factor above which an image is rebuilt with more buckets, in percent.
const MAX_LOAD_PERCENT: usize = 85;
/// Load factor of a new image, in percent.
const NEW_LOAD_PERCENT: usize = 70;

/// Maximum probe length, in buckets, for a large image; exceeding it grows the table. During a hand-off keys arrive in
/// digest order, so they cluster in the first buckets until all have arrived.
const MAX_RUN: usize = 64;
/// Images with at most this many keys have no probe limit, because searching them is cheap anyway.
const FEW_KEYS: usize = 8192;
/// Maximum factor by which an image is oversized to relieve clustering.
const MAX_SPREAD: usize = 1024;

/// The header page of an index image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageHeader {
    /// The segment.
    pub segment: SegmentId,
    /// The generation of the file that the offsets point into.
    pub generation: Generation,
    /// The seed of the key hash.
    pub seed: u64,
    /// The index covers the file up to this length.
    pub covered: u64,
    /// Totals of the covered part.
    pub totals: super::Totals,
    home_buckets: u32,
    entries: u32,
    body_crc: u32,
}

impl ImageHeader {
    fn encode(&self) -> Vec<u8> {
        page::pad(page::encode_version(MAGIC, VERSION, &(self, self.totals.spaces)))
    }

    fn decode(bytes: &[u8]) -> Result<ImageHeader, String> {
        let (mut header, spaces) = if page::version_of(MAGIC, bytes) == Some(1) {
            let (header, _) = page::decode_version::<ImageHeader>(MAGIC, 1, bytes)?;
            let spaces = header.totals.in_default_space();
            (header, spaces)
        } else {
            page::decode_version(MAGIC, VERSION, bytes)?.0
        };
        header.totals.spaces = spaces;
        Ok(header)
    }
}

/// A key's slot in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot(u32);

/// Buckets and sorted slots.
pub struct Image {
    bytes: PrivateBytes,
    /// Where the buckets start in `bytes`.
    start: usize,
    home_buckets: usize,
    entries: usize,
}

fn units(offset: u64) -> u32 {
    let unit = offset / RECORD_ALIGN;
    assert!(offset.is_multiple_of(RECORD_ALIGN) && unit != 0 && u32::try_from(unit).is_ok(), "offset {offset}");
    unit as u32
}

/// Returns the maximum probe length, in buckets, for an image with `entries` keys.
fn longest_run(entries: usize) -> usize {
    if entries > FEW_KEYS { MAX_RUN } else { usize::MAX }
}

impl Image {
    /// Creates an empty image.
    pub fn empty() -> Image {
        Image { bytes: PrivateBytes::Owned(Vec::new()), start: 0, home_buckets: 0, entries: 0 }
    }

    fn with_capacity_for(entries: usize) -> Image {
        if entries == 0 {
            return Image::empty();
        }
        let home_buckets = (entries * 100).div_ceil(PLACES * NEW_LOAD_PERCENT);
        let bytes = vec![0; (home_buckets + SPARE_BUCKETS) * BUCKET];
        Image { bytes: PrivateBytes::Owned(bytes), start: 0, home_buckets, entries: 0 }
    }

    /// Returns the number of keys, including tombstones.
    pub fn len(&self) -> usize {
        self.entries
    }

    fn buckets(&self) -> usize {
        if self.home_buckets == 0 { 0 } else { self.home_buckets + SPARE_BUCKETS }
    }

    fn home(&self, digest: u32) -> usize {
        ((u64::from(digest) * self.home_buckets as u64) >> 32) as usize
    }

    /// Returns the smallest digest whose home is `bucket`, or 2^32 past the last home bucket.
    fn first_digest(&self, bucket: usize) -> u64 {
        ((bucket as u64) << 32).div_ceil(self.home_buckets as u64)
    }

    fn bucket(&self, bucket: usize) -> &[u8; BUCKET] {
        let at = self.start + bucket * BUCKET;
        match self.bytes[at..at + BUCKET].first_chunk() {
            Some(bucket) => bucket,
            None => unreachable!("a slice of the length of a bucket"),
        }
    }

    fn place_units(bucket: &[u8; BUCKET], place: usize) -> u32 {
        let at = OFFSETS + place * 4;
        u32::from_le_bytes([bucket[at], bucket[at + 1], bucket[at + 2], bucket[at + 3]])
    }

    /// Returns the record offset stored in a slot.
    pub fn offset(&self, slot: Slot) -> u64 {
        let (bucket, place) = (slot.0 as usize / PLACES, slot.0 as usize % PLACES);
        u64::from(Self::place_units(self.bucket(bucket), place)) * RECORD_ALIGN
    }

    /// Sets the newest offset of a slot.
    pub fn set(&mut self, slot: Slot, offset: u64) {
        let at = self.start + slot.0 as usize / PLACES * BUCKET + OFFSETS + slot.0 as usize % PLACES * 4;
        self.bytes[at..at + 4].copy_from_slice(&units(offset).to_le_bytes());
    }

    /// Returns the memory to prefetch for a lookup: the key's home bucket.
    #[inline]
    pub fn needed(&self, digest: u32) -> Option<Needed> {
        self.bytes.needed(self.start + self.home(digest) * BUCKET)
    }

    /// Finds a key's slot among those with its tag. `is_it` tests whether the record at an offset has the key.
    #[inline]
    pub fn find<E>(
        &self,
        digest: u32,
        mut is_it: impl FnMut(u64) -> Result<bool, E>,
    ) -> Result<Option<(Slot, u64)>, E> {
        if self.home_buckets == 0 {
            return Ok(None);
        }
        let tag = digest as u8;
        for number in self.home(digest)..self.buckets() {
            let bucket = self.bucket(number);
            for place in 0..PLACES {
                if bucket[place] == tag {
                    let unit = Self::place_units(bucket, place);
                    if unit != 0 && is_it(u64::from(unit) * RECORD_ALIGN)? {
                        let slot = Slot((number * PLACES + place) as u32);
                        return Ok(Some((slot, u64::from(unit) * RECORD_ALIGN)));
                    }
                }
            }
            if Self::place_units(bucket, PLACES - 1) == 0 {
                return Ok(None);
            }
        }
        Ok(None)
    }

    /// Inserts a new key into the first free slot at or after its home bucket. Returns `None` if the next `run`
    /// buckets, or all remaining ones, are full.
    fn place(&mut self, digest: u32, offset: u64, run: usize) -> Option<Slot> {
        for number in (self.home(digest)..self.buckets()).take(run) {
            let free = (0..PLACES).find(|&place| Self::place_units(self.bucket(number), place) == 0);
            if let Some(place) = free {
                let slot = Slot((number * PLACES + place) as u32);
                let at = self.start + number * BUCKET + place;
                self.bytes[at] = digest as u8;
                self.set(slot, offset);
                self.entries += 1;
                return Some(slot);
            }
        }
        None
    }

    /// Returns the slot at position `number` in key order.
    pub fn sorted(&self, number: usize) -> Slot {
        let at = self.start + self.buckets() * BUCKET + number * 4;
        let bytes = &self.bytes[at..at + 4];
        Slot(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    /// Returns the first position in key order whose record does not satisfy `is_before`.
    pub fn partition<E>(&self, mut is_before: impl FnMut(u64) -> Result<bool, E>) -> Result<usize, E> {
        let (mut low, mut high) = (0, self.entries);
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(self.offset(self.sorted(middle)))? {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Returns about `limit` offsets of keys with digests in `digest..end`, and the digest (at most 2^32) below which
    /// the result is complete. The result may also include keys with other digests.
    pub fn offsets_between(&self, digest: u32, end: u64, limit: usize) -> (Vec<u64>, u64) {
        let mut offsets = Vec::new();
        if self.home_buckets == 0 {
            return (offsets, 1 << 32);
        }
        let mut take = |number: usize| {
            let bucket = self.bucket(number);
            let units = (0..PLACES).map(|place| Self::place_units(bucket, place)).filter(|&unit| unit != 0);
            offsets.extend(units.map(|unit| u64::from(unit) * RECORD_ALIGN));
            (offsets.len(), Self::place_units(bucket, PLACES - 1) != 0)
        };
        let mut number = self.home(digest);
        let (mut found, mut is_full) = take(number);
        number += 1;
        while found < limit && number < self.home_buckets && self.first_digest(number) < end {
            (found, is_full) = take(number);
            number += 1;
        }
        let covered = if number >= self.home_buckets { 1 << 32 } else { self.first_digest(number) };
        // Keys that overflowed these buckets are in the following ones, up to the first that is not full.
        while is_full && number < self.buckets() {
            (_, is_full) = take(number);
            number += 1;
        }
        (offsets, covered)
    }

    /// Returns a heap copy that can be extended while this image is in use.
    pub fn snapshot(&self) -> Image {
        Image {
            bytes: PrivateBytes::Owned(self.bytes[self.start..].to_vec()),
            start: 0,
            home_buckets: self.home_buckets,
            entries: self.entries,
        }
    }

    /// Replaces each key's offset with `other(offset)`.
    pub fn move_offsets<E>(&mut self, mut other: impl FnMut(u64) -> Result<u64, E>) -> Result<(), E> {
        for slot in (0..self.buckets() * PLACES).map(|slot| Slot(slot as u32)) {
            let offset = self.offset(slot);
            if offset != 0 {
                self.set(slot, other(offset)?);
            }
        }
        Ok(())
    }

    /// Builds an image from `(digest, offset)` pairs in key order.
    pub fn build(entries: &[(u32, u64)]) -> Image {
        let mut room = entries.len();
        loop {
            let run = if room < entries.len() * MAX_SPREAD { longest_run(entries.len()) } else { usize::MAX };
            let mut image = Image::with_capacity_for(room);
            match image.place_all(entries, run) {
                Some(slots) => {
                    image.append_sorted(slots);
                    return image;
                }
                // Some buckets are overcrowded: retry with more buckets.
                None => room = room * 5 / 4 + PLACES,
            }
        }
    }

    fn place_all(&mut self, entries: &[(u32, u64)], run: usize) -> Option<Vec<Slot>> {
        entries.iter().map(|&(digest, offset)| self.place(digest, offset, run)).collect()
    }

    fn append_sorted(&mut self, slots: Vec<Slot>) {
        assert_eq!(slots.len(), self.entries);
        let PrivateBytes::Owned(bytes) = &mut self.bytes else { unreachable!("built in plain memory") };
        bytes.truncate(if self.home_buckets == 0 { 0 } else { (self.home_buckets + SPARE_BUCKETS) * BUCKET });
        bytes.extend(slots.iter().flat_map(|slot| slot.0.to_le_bytes()));
    }

    /// Adds keys to this snapshot. `added` is in key order, and `positions[n]` is the number of existing keys that
    /// precede `added[n]`. `digest_of` returns the digest of the key at an offset.
    pub fn extend<E>(
        mut self,
        added: &[(u32, u64)],
        positions: &[usize],
        mut digest_of: impl FnMut(u64) -> Result<u32, E>,
    ) -> Result<Image, E> {
        assert!(matches!(self.bytes, PrivateBytes::Owned(_)) && positions.len() == added.len());
        let old: Vec<Slot> = (0..self.entries).map(|number| self.sorted(number)).collect();
        let entries = self.entries + added.len();
        if entries * 100 <= self.home_buckets * PLACES * MAX_LOAD_PERCENT
            && let Some(new) = self.place_all(added, longest_run(entries))
        {
            self.append_sorted(merge(&old, &new, positions));
            return Ok(self);
        }
        let mut old_entries = Vec::with_capacity(old.len());
        for slot in old {
            let offset = self.offset(slot);
            old_entries.push((digest_of(offset)?, offset));
        }
        Ok(Image::build(&merge(&old_entries, added, positions)))
    }

    /// Encodes the image as a file.
    pub fn encode(
        &self,
        segment: SegmentId,
        generation: Generation,
        seed: u64,
        covered: u64,
        totals: super::Totals,
    ) -> Vec<u8> {
        let body = &self.bytes[self.start..];
        let header = ImageHeader {
            segment,
            generation,
            seed,
            covered,
            totals,
            home_buckets: self.home_buckets as u32,
            entries: self.entries as u32,
            body_crc: crc32fast::hash(body),
        };
        let mut bytes = header.encode();
        bytes.extend_from_slice(body);
        bytes
    }

    /// Replaces the totals in the header of an encoded image.
    ///
    /// # Errors
    /// The header is invalid.
    pub fn with_totals(mut bytes: Vec<u8>, totals: super::Totals) -> Result<Vec<u8>, String> {
        let header = ImageHeader::decode(&bytes)?;
        bytes[..PAGE_LEN].copy_from_slice(&ImageHeader { totals, ..header }.encode());
        Ok(bytes)
    }

    /// Opens a mapped image file and verifies all of it.
    ///
    /// # Errors
    /// A description of the corruption.
    pub fn open(bytes: PrivateBytes) -> Result<(ImageHeader, Image), String> {
        let header = ImageHeader::decode(&bytes)?;
        let image = Image {
            start: PAGE_LEN,
            home_buckets: header.home_buckets as usize,
            entries: header.entries as usize,
            bytes,
        };
        let expected = PAGE_LEN + image.buckets() * BUCKET + image.entries * 4;
        if image.bytes.len() != expected {
            return Err(format!("index image has {} bytes, expected {expected}", image.bytes.len()));
        }
        if crc32fast::hash(&image.bytes[PAGE_LEN..]) != header.body_crc {
            return Err("checksum mismatch in index image buckets".into());
        }
        Ok((header, image))
    }
}

/// Returns `old` with each `new[n]` inserted before `old[positions[n]]`.
fn merge<T: Copy>(old: &[T], new: &[T], positions: &[usize]) -> Vec<T> {
    let mut merged = Vec::with_capacity(old.len() + new.len());
    let mut taken = 0;
    for (item, &position) in new.iter().zip(positions) {
        merged.extend_from_slice(&old[taken..position]);
        taken = position;
        merged.push(*item);
    }
    merged.extend_from_slice(&old[taken..]);
    merged
}
