//! The index image: the bulk of a segment's index, in a file that is mapped and verified but never decoded.
//!
//! | part | bytes | |
//! | --- | --- | --- |
//! | header page | 4096 | [`ImageHeader`] |
//! | buckets | 64 each | 9 tags of a byte, a zero, 9 checks of 2 bytes, 9 offsets of 4 bytes, 0 for free |
//! | sorted | 4 each | slot numbers (bucket * 9 + place) in key order |
//!
//! A key's home bucket is derived from the high bits of its digest, and its tag is the digest's low byte. A full bucket
//! overflows into the next one without wrapping around, so buckets are in digest order. A lookup touches one cache
//! line. An offset, in units of 8 bytes, and its check form a [`Pointer`]. The sorted part holds slot numbers rather
//! than offsets, so an update changes only one slot. The file is mapped copy-on-write: an update stores the key's
//! newest offset directly in its slot, and only pages with updated slots use private memory.
//!
//! The kernel may drop a page of the mapping and read it again at any time, so verifying the file once is not enough.
//! Opening an image also computes a checksum of each *line* of 64 bytes, which stays on the heap, and every read checks
//! the lines that it uses. That also exposes a zeroed line, and one that has lost an update.

mod builder;

pub use builder::ImageBuilder;

use super::record::Pointer;
use crate::env::map::{Needed, PrivateBytes};
use crate::error::DecodeError;
use crate::files::page::{self, PAGE_LEN};
use crate::key::{Generation, RECORD_ALIGN, SegmentId};
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::convert::Infallible;
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: &[u8; 8] = b"SKINKIDX";
/// Length of a bucket, and of a line of the sorted part.
const LINE: usize = 64;
const PLACES: usize = 9;
const CHECKS: usize = 10;
const OFFSETS: usize = 28;
/// About the most bytes that a key takes in a new image.
pub(super) const MAX_BYTES_PER_KEY: u64 = 16;
/// Overflow buckets after the last home bucket.
const SPARE_BUCKETS: usize = 8;

type Line = [u8; LINE];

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
        page::encode_page(MAGIC, self)
    }

    fn decode(bytes: &[u8]) -> Result<ImageHeader, DecodeError> {
        page::decode(MAGIC, bytes)
    }
}

/// A key's slot in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageSlot(u32);

impl ImageSlot {
    fn new(bucket: usize, place: usize) -> ImageSlot {
        ImageSlot((bucket * PLACES + place) as u32)
    }

    fn bucket(self) -> usize {
        self.0 as usize / PLACES
    }

    fn place(self) -> usize {
        self.0 as usize % PLACES
    }
}

/// A line of an image that does not match its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadLine(usize);

impl BadLine {
    /// Returns the line's offset in the image file, in bytes.
    pub fn offset(self) -> u64 {
        (PAGE_LEN + self.0 * LINE) as u64
    }
}

/// The dimensions of an image.
#[derive(Clone, Copy, Default)]
struct Dimensions {
    home_buckets: usize,
    entries: usize,
}

impl Dimensions {
    fn buckets(self) -> usize {
        if self.home_buckets == 0 { 0 } else { self.home_buckets + SPARE_BUCKETS }
    }

    fn home(self, digest: u32) -> usize {
        ((u64::from(digest) * self.home_buckets as u64) >> 32) as usize
    }

    /// Returns the smallest digest whose home is `bucket`, or 2^32 past the last home bucket.
    fn first_digest(self, bucket: usize) -> u64 {
        ((bucket as u64) << 32).div_ceil(self.home_buckets as u64)
    }

    /// Returns where a position of the sorted part starts, in bytes from the first bucket.
    fn sorted_at(self, position: usize) -> usize {
        self.buckets() * LINE + position * 4
    }
}

#[inline]
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[inline]
fn is_free(bucket: &[u8], place: usize) -> bool {
    u32_at(bucket, OFFSETS + place * 4) == 0
}

/// Returns the pointer in a place of a bucket, or [`Pointer::NONE`] if the place is free.
#[inline]
fn pointer_in(bucket: &[u8], place: usize) -> Pointer {
    let check = u16::from_le_bytes([bucket[CHECKS + place * 2], bucket[CHECKS + place * 2 + 1]]);
    Pointer::new(u64::from(u32_at(bucket, OFFSETS + place * 4)) * RECORD_ALIGN, check)
}

/// Returns the pointers of a bucket.
fn pointers_in(bucket: &[u8]) -> impl Iterator<Item = Pointer> {
    (0..PLACES).filter(|place| !is_free(bucket, *place)).map(|place| pointer_in(bucket, place))
}

#[inline]
fn set_pointer_in(bucket: &mut [u8], place: usize, pointer: Pointer) {
    let (offset, unit) = (pointer.offset(), pointer.offset() / RECORD_ALIGN);
    assert!(offset.is_multiple_of(RECORD_ALIGN) && unit != 0 && u32::try_from(unit).is_ok(), "offset {offset}");
    bucket[OFFSETS + place * 4..][..4].copy_from_slice(&(unit as u32).to_le_bytes());
    bucket[CHECKS + place * 2..][..2].copy_from_slice(&pointer.check().to_le_bytes());
}

/// Copies the line at the start of `bytes`. The last line of an image is padded with zeros.
#[inline]
fn first_line(bytes: &[u8]) -> Line {
    bytes.first_chunk().copied().unwrap_or_else(|| padded(bytes))
}

#[cold]
fn padded(bytes: &[u8]) -> Line {
    let mut line = [0; LINE];
    line[..bytes.len()].copy_from_slice(bytes);
    line
}

#[inline]
fn checksum(line: &Line) -> u32 {
    xxh3_64(line) as u32
}

fn checksums(body: &[u8]) -> impl Iterator<Item = u32> {
    body.chunks(LINE).map(|line| checksum(&first_line(line)))
}

/// Buckets and sorted slots, which are verified whenever they are read.
pub struct Image {
    bytes: PrivateBytes,
    /// Where the buckets start in `bytes`.
    start: usize,
    dimensions: Dimensions,
    /// The checksum of each line.
    checksums: Vec<u32>,
}

impl Image {
    fn new(bytes: PrivateBytes, start: usize, dimensions: Dimensions) -> Image {
        Image { checksums: checksums(&bytes[start..]).collect(), bytes, start, dimensions }
    }

    /// Creates an empty image.
    pub fn empty() -> Image {
        ImageBuilder::default().finish()
    }

    /// Returns the number of keys, including tombstones.
    pub fn len(&self) -> usize {
        self.dimensions.entries
    }

    /// Returns the bytes of its file, or 0 if it has none.
    pub fn file_len(&self) -> u64 {
        if self.start == 0 { 0 } else { self.bytes.len() as u64 }
    }

    #[inline]
    fn unverified_line(&self, number: usize) -> Line {
        first_line(&self.bytes[self.start + number * LINE..])
    }

    #[inline]
    fn line(&self, number: usize) -> Result<Line, BadLine> {
        let line = self.unverified_line(number);
        if checksum(&line) == self.checksums[number] { Ok(line) } else { Err(BadLine(number)) }
    }

    /// Returns the sum of all pointers, for an image that has just been verified or built.
    pub fn pointer_sum(&self) -> u64 {
        let buckets = self.bytes[self.start..].as_chunks::<LINE>().0.iter().take(self.dimensions.buckets());
        buckets.flat_map(|line| pointers_in(line)).fold(0, |sum, pointer| sum.wrapping_add(pointer.to_bits()))
    }

    /// Points a slot to its key's newest record.
    pub fn set(&mut self, slot: ImageSlot, pointer: Pointer) {
        let mut bucket = self.unverified_line(slot.bucket());
        let before = checksum(&bucket);
        set_pointer_in(&mut bucket, slot.place(), pointer);
        // If the bucket was damaged, it still fails its check afterwards.
        self.checksums[slot.bucket()] ^= before ^ checksum(&bucket);
        self.bytes[self.start + slot.bucket() * LINE..][..LINE].copy_from_slice(&bucket);
    }

    /// Returns the memory to prefetch for a lookup: the key's home bucket.
    #[inline]
    pub fn needed(&self, digest: u32) -> Option<Needed> {
        self.bytes.get(self.start + self.dimensions.home(digest) * LINE).map(Needed::of)
    }

    /// Returns the memory to prefetch for verifying the key's home bucket.
    #[inline]
    pub fn needed_checksum(&self, digest: u32) -> Option<Needed> {
        self.checksums.get(self.dimensions.home(digest)).map(Needed::of)
    }

    /// Returns the probable offset of a key's record. It is not verified, and serves only for prefetching.
    #[inline]
    pub fn guess(&self, digest: u32) -> Option<u64> {
        let buckets = self.bytes[self.start..].as_chunks().0;
        let Ok(found) = self.probe::<&Line, Infallible>(digest, |number| Ok(&buckets[number]), |_| Ok(true));
        found.map(|(_, pointer)| pointer.offset())
    }

    /// Finds a key's slot among those with its tag. `is_it` tests whether a record has the key.
    #[inline]
    pub fn find<E: From<BadLine>>(
        &self,
        digest: u32,
        is_it: impl FnMut(Pointer) -> Result<bool, E>,
    ) -> Result<Option<ImageSlot>, E> {
        Ok(self.probe(digest, |number| Ok(self.line(number)?), is_it)?.map(|(slot, _)| slot))
    }

    #[inline]
    fn probe<B: Borrow<Line>, E>(
        &self,
        digest: u32,
        bucket_at: impl Fn(usize) -> Result<B, E>,
        mut is_it: impl FnMut(Pointer) -> Result<bool, E>,
    ) -> Result<Option<(ImageSlot, Pointer)>, E> {
        let tag = digest as u8;
        for number in self.dimensions.home(digest)..self.dimensions.buckets() {
            let bucket = bucket_at(number)?;
            let bucket: &Line = bucket.borrow();
            for place in 0..PLACES {
                if bucket[place] == tag && !is_free(bucket, place) {
                    let pointer = pointer_in(bucket, place);
                    if is_it(pointer)? {
                        return Ok(Some((ImageSlot::new(number, place), pointer)));
                    }
                }
            }
            if is_free(bucket, PLACES - 1) {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the record of the key at `position` in key order.
    pub fn sorted(&self, position: usize) -> Result<Pointer, BadLine> {
        let at = self.dimensions.sorted_at(position);
        let slot = ImageSlot(u32_at(&self.line(at / LINE)?, at % LINE));
        Ok(pointer_in(&self.line(slot.bucket())?, slot.place()))
    }

    /// Returns about `limit` records of keys with digests in `digest..end`, and the digest (at most 2^32) below which
    /// the result is complete. The result may also include keys with other digests.
    pub fn pointers_between(&self, digest: u32, end: u64, limit: usize) -> Result<(Vec<Pointer>, u64), BadLine> {
        let (mut pointers, dimensions) = (Vec::new(), self.dimensions);
        if dimensions.home_buckets == 0 {
            return Ok((pointers, 1 << 32));
        }
        let mut take = |number: usize| {
            let bucket = self.line(number)?;
            pointers.extend(pointers_in(&bucket));
            Ok((pointers.len(), !is_free(&bucket, PLACES - 1)))
        };
        let mut number = dimensions.home(digest);
        let (mut found, mut is_full) = take(number)?;
        number += 1;
        while found < limit && number < dimensions.home_buckets && dimensions.first_digest(number) < end {
            (found, is_full) = take(number)?;
            number += 1;
        }
        let covered = if number >= dimensions.home_buckets { 1 << 32 } else { dimensions.first_digest(number) };
        // Keys that overflowed these buckets are in the following ones, up to the first that is not full.
        while is_full && number < dimensions.buckets() {
            (_, is_full) = take(number)?;
            number += 1;
        }
        Ok((pointers, covered))
    }

    /// Returns a verified heap copy that can be extended while this image is in use.
    pub fn snapshot(&self) -> Result<ImageBuilder, BadLine> {
        let body = self.bytes[self.start..].to_vec();
        let mismatch = checksums(&body).zip(&self.checksums).position(|(found, expected)| found != *expected);
        match mismatch {
            Some(number) => Err(BadLine(number)),
            None => Ok(ImageBuilder::new(body, self.dimensions)),
        }
    }

    /// Returns whether lookups and scans find exactly the keys of the sorted part, and `digest_of` accepts them all.
    /// That is called with each pointer in key order, and returns the key's digest, or `None` if the pointer is wrong.
    pub fn is_consistent(&self, mut digest_of: impl FnMut(Pointer) -> Option<u32>) -> Result<bool, BadLine> {
        let mut slots = [0; LINE];
        for position in 0..self.len() {
            let at = self.dimensions.sorted_at(position);
            if position == 0 || at.is_multiple_of(LINE) {
                slots = self.line(at / LINE)?;
            }
            // The second loop verifies every bucket.
            let slot = ImageSlot(u32_at(&slots, at % LINE));
            let pointer = pointer_in(&self.unverified_line(slot.bucket()), slot.place());
            let Some(digest) = digest_of(pointer) else { return Ok(false) };
            if self.find(digest, |other| Ok(other == pointer))?.is_none() {
                return Ok(false);
            }
        }
        let mut used = 0;
        for number in 0..self.dimensions.buckets() {
            let bucket = self.line(number)?;
            used += pointers_in(&bucket).count();
        }
        Ok(used == self.len())
    }

    /// Makes an encoded image pass its checksum, whatever its buckets and slots are.
    #[cfg(feature = "testing")]
    pub fn put_checksum_right(bytes: &mut [u8]) {
        if let Some((page, body)) = bytes.split_at_mut_checked(PAGE_LEN)
            && let Ok(header) = ImageHeader::decode(page)
        {
            page.copy_from_slice(&ImageHeader { body_crc: crc32fast::hash(body), ..header }.encode());
        }
    }

    /// Opens a mapped image file and verifies all of it.
    ///
    /// # Errors
    /// A description of the corruption.
    pub fn open(bytes: PrivateBytes) -> Result<(ImageHeader, Image), DecodeError> {
        let header = ImageHeader::decode(&bytes)?;
        let dimensions = Dimensions { home_buckets: header.home_buckets as usize, entries: header.entries as usize };
        let expected = PAGE_LEN + dimensions.sorted_at(dimensions.entries);
        if bytes.len() != expected {
            return Err(format!("index image has {} bytes, expected {expected}", bytes.len()).into());
        }
        // The lines' checksums come first, so that the file's checksum vouches for them.
        let image = Image::new(bytes, PAGE_LEN, dimensions);
        let body = &image.bytes[PAGE_LEN..];
        if crc32fast::hash(body) != header.body_crc {
            return Err("checksum mismatch in index image buckets".into());
        }
        let last_slot =
            body[dimensions.sorted_at(0)..].as_chunks().0.iter().map(|slot| u32::from_le_bytes(*slot)).max();
        if last_slot.is_some_and(|slot| ImageSlot(slot).bucket() >= dimensions.buckets()) {
            return Err("index image lists a slot that it does not have".into());
        }
        Ok((header, image))
    }
}
