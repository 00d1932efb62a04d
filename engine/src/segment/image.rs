//! The index image: the bulk of a segment's index, in a file that is mapped and verified but never decoded.
//!
//! | part | bytes | |
//! | --- | --- | --- |
//! | header page | 4096 | [`ImageHeader`] |
//! | buckets | 64 each | 12 tags of a byte, 4 zeros, 12 offsets of 4 bytes, 0 for free |
//! | sorted | 4 each | slot numbers (bucket * 12 + place) in key order |
//!
//! A key's home bucket is derived from the high bits of its digest, and its tag is the digest's low byte. A full bucket
//! overflows into the next one without wrapping around, so buckets are in digest order. A lookup touches one cache
//! line. Offsets are in units of 8 bytes. The sorted part holds slot numbers rather than offsets, so an update changes
//! only one slot. The file is mapped copy-on-write: an update stores the key's newest offset directly in its slot, and
//! only pages with updated slots use private memory.
//!
//! The kernel may drop a page of the mapping and read it again at any time, so verifying the file once is not enough.
//! Opening an image also computes a checksum of each *line* of 64 bytes, which stays on the heap, and every read checks
//! the lines that it uses. That also exposes a zeroed line, and one that has lost an update.

mod builder;

pub use builder::ImageBuilder;

use crate::env::map::{Needed, PrivateBytes};
use crate::files::page::{self, PAGE_LEN};
use crate::key::{Generation, RECORD_ALIGN, SegmentId};
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::convert::Infallible;
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: &[u8; 8] = b"SKINKIDX";
/// Length of a bucket, and of a line of the sorted part.
const LINE: usize = 64;
const PLACES: usize = 12;
const OFFSETS: usize = 16;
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

    fn decode(bytes: &[u8]) -> Result<ImageHeader, String> {
        Ok(page::decode(MAGIC, bytes)?)
    }
}

/// A key's slot in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot(u32);

impl Slot {
    fn new(bucket: usize, place: usize) -> Slot {
        Slot((bucket * PLACES + place) as u32)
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

/// Returns the record offset in a place of a bucket, or 0 if the place is free.
#[inline]
fn offset_in(bucket: &[u8], place: usize) -> u64 {
    u64::from(u32_at(bucket, OFFSETS + place * 4)) * RECORD_ALIGN
}

#[inline]
fn set_offset_in(bucket: &mut [u8], place: usize, offset: u64) {
    let unit = offset / RECORD_ALIGN;
    assert!(offset.is_multiple_of(RECORD_ALIGN) && unit != 0 && u32::try_from(unit).is_ok(), "offset {offset}");
    bucket[OFFSETS + place * 4..][..4].copy_from_slice(&(unit as u32).to_le_bytes());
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

    #[inline]
    fn unverified_line(&self, number: usize) -> Line {
        first_line(&self.bytes[self.start + number * LINE..])
    }

    #[inline]
    fn line(&self, number: usize) -> Result<Line, BadLine> {
        let line = self.unverified_line(number);
        if checksum(&line) == self.checksums[number] { Ok(line) } else { Err(BadLine(number)) }
    }

    /// Sets the newest offset of a slot.
    pub fn set(&mut self, slot: Slot, offset: u64) {
        let mut bucket = self.unverified_line(slot.bucket());
        let before = checksum(&bucket);
        set_offset_in(&mut bucket, slot.place(), offset);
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
        found.map(|(_, offset)| offset)
    }

    /// Finds a key's slot among those with its tag. `is_it` tests whether the record at an offset has the key.
    #[inline]
    pub fn find<E: From<BadLine>>(
        &self,
        digest: u32,
        is_it: impl FnMut(u64) -> Result<bool, E>,
    ) -> Result<Option<Slot>, E> {
        Ok(self.probe(digest, |number| Ok(self.line(number)?), is_it)?.map(|(slot, _)| slot))
    }

    #[inline]
    fn probe<B: Borrow<Line>, E>(
        &self,
        digest: u32,
        bucket_at: impl Fn(usize) -> Result<B, E>,
        mut is_it: impl FnMut(u64) -> Result<bool, E>,
    ) -> Result<Option<(Slot, u64)>, E> {
        let tag = digest as u8;
        for number in self.dimensions.home(digest)..self.dimensions.buckets() {
            let bucket = bucket_at(number)?;
            let bucket: &Line = bucket.borrow();
            for place in 0..PLACES {
                if bucket[place] == tag {
                    let offset = offset_in(bucket, place);
                    if offset != 0 && is_it(offset)? {
                        return Ok(Some((Slot::new(number, place), offset)));
                    }
                }
            }
            if offset_in(bucket, PLACES - 1) == 0 {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the record offset of the key at `position` in key order.
    pub fn sorted(&self, position: usize) -> Result<u64, BadLine> {
        let at = self.dimensions.sorted_at(position);
        let slot = Slot(u32_at(&self.line(at / LINE)?, at % LINE));
        Ok(offset_in(&self.line(slot.bucket())?, slot.place()))
    }

    /// Returns about `limit` offsets of keys with digests in `digest..end`, and the digest (at most 2^32) below which
    /// the result is complete. The result may also include keys with other digests.
    pub fn offsets_between(&self, digest: u32, end: u64, limit: usize) -> Result<(Vec<u64>, u64), BadLine> {
        let (mut offsets, dimensions) = (Vec::new(), self.dimensions);
        if dimensions.home_buckets == 0 {
            return Ok((offsets, 1 << 32));
        }
        let mut take = |number: usize| {
            let bucket = self.line(number)?;
            offsets.extend((0..PLACES).map(|place| offset_in(&bucket, place)).filter(|&offset| offset != 0));
            Ok((offsets.len(), offset_in(&bucket, PLACES - 1) != 0))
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
        Ok((offsets, covered))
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
    /// That is called with each offset in key order, and returns the key's digest, or `None` if the offset is wrong.
    pub fn is_consistent(&self, mut digest_of: impl FnMut(u64) -> Option<u32>) -> Result<bool, BadLine> {
        for position in 0..self.len() {
            let offset = self.sorted(position)?;
            let Some(digest) = digest_of(offset) else { return Ok(false) };
            if self.find(digest, |other| Ok(other == offset))?.is_none() {
                return Ok(false);
            }
        }
        let mut used = 0;
        for number in 0..self.dimensions.buckets() {
            let bucket = self.line(number)?;
            used += (0..PLACES).filter(|&place| offset_in(&bucket, place) != 0).count();
        }
        Ok(used == self.len())
    }

    /// Replaces the totals in the header of an encoded image. The checksum of the rest stays as it is.
    ///
    /// # Errors
    /// The header is invalid.
    pub fn with_totals(mut bytes: Vec<u8>, totals: super::Totals) -> Result<Vec<u8>, String> {
        let page = bytes.get_mut(..PAGE_LEN).ok_or("index image is shorter than its header")?;
        let header = ImageHeader::decode(page)?;
        page.copy_from_slice(&ImageHeader { totals, ..header }.encode());
        Ok(bytes)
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
    pub fn open(bytes: PrivateBytes) -> Result<(ImageHeader, Image), String> {
        let header = ImageHeader::decode(&bytes)?;
        let dimensions = Dimensions { home_buckets: header.home_buckets as usize, entries: header.entries as usize };
        let expected = PAGE_LEN + dimensions.sorted_at(dimensions.entries);
        if bytes.len() != expected {
            return Err(format!("index image has {} bytes, expected {expected}", bytes.len()));
        }
        // The lines' checksums come first, so that the file's checksum vouches for them.
        let image = Image::new(bytes, PAGE_LEN, dimensions);
        let body = &image.bytes[PAGE_LEN..];
        if crc32fast::hash(body) != header.body_crc {
            return Err("checksum mismatch in index image buckets".into());
        }
        let last_slot = body[dimensions.sorted_at(0)..].chunks_exact(4).map(|slot| u32_at(slot, 0)).max();
        if last_slot.is_some_and(|slot| Slot(slot).bucket() >= dimensions.buckets()) {
            return Err("index image lists a slot that it does not have".into());
        }
        Ok((header, image))
    }
}
