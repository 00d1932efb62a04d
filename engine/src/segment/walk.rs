//! Iteration over a segment's keys: in key order for ranges, in digest order for scans. A hand-off also scans for only
//! the keys that have changed since an instance (`changes_step`).
//!
//! The index has two parts, which each iteration merges: the image, and the *delta* of the keys that are newer than it.
//! A scan goes in steps, and each returns the digest at which the next one starts. 2^32 means the end.

use super::delta::partition;
use super::file::SegmentFile;
use super::image::Image;
use super::installed::Installed;
use super::rebuild::ReadError;
use super::record::{Pointer, Record};
use crate::command::{Order, Range};
use crate::error::Fault;
use crate::key::{KeyHash, RECORD_ALIGN, RECORD_HEAD_LEN, Space};
use crate::position::Instance;
use std::ops::{self, Bound};

/// Prefetch distance in records: about as many cache misses as a CPU core can overlap.
const ASKED_AHEAD: usize = 8;

/// Approximate number of image keys (40 KiB of the image) checked for changes per lock acquisition.
const SIFTED_PER_LOCK: usize = 4096;

/// Up to this many scattered records are cheaper to read page by page than with their surroundings.
const FEW_READS: usize = 64;

/// How much of each record a scan reads.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reading {
    /// Heads and keys.
    Heads,
    /// Heads, keys and values.
    Records,
}

impl Installed {
    /// Sorts the delta by key, as [`Installed::range_pointers`] requires.
    pub(crate) fn sort(&mut self) -> Result<(), Fault> {
        self.sort_some(usize::MAX).map(drop)
    }

    /// Like [`Installed::sort`], for at most `limit` keys. Returns whether all keys are sorted.
    pub(crate) fn sort_some(&mut self, limit: usize) -> Result<bool, Fault> {
        let file = &self.file;
        let _read_around = (self.delta.unsorted() > FEW_READS).then(|| file.read_around());
        self.delta.sort(limit, |pointer| Ok(file.follow(pointer)?.key))?;
        Ok(self.delta.unsorted() == 0)
    }

    /// Returns, in `order`, up to `limit` pointers to the newest records in a range of one space, including tombstones.
    /// Call [`Installed::sort`] first.
    pub(crate) fn range_pointers(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        limit: usize,
    ) -> Result<Vec<Pointer>, Fault> {
        self.read_image(|image| self.merge_pointers(image, space, range, order, limit))
    }

    /// Finds where the walk begins in the image and in the delta, and merges the two sorted sequences from there.
    fn merge_pointers(
        &self,
        image: &Image,
        space: Space,
        range: &Range,
        order: Order,
        limit: usize,
    ) -> Result<Vec<Pointer>, ReadError> {
        let keyed = |pointer: Pointer| Ok::<_, ReadError>((pointer, self.follow(pointer)?.key));
        // Finds the end of the range at which the walk begins.
        let is_below = |pointer: Pointer| -> Result<bool, ReadError> {
            if order == Order::Ascending && space == Space::DEFAULT && range.start == Bound::Unbounded {
                return Ok(false);
            }
            let key = self.follow(pointer)?.key;
            Ok(match order {
                _ if key.space != space => key.space < space,
                Order::Ascending => !range.starts_at_or_before(key.name),
                Order::Descending => range.ends_at_or_after(key.name),
            })
        };
        let positions =
            |begin: usize, len: usize| order.arrange(if order == Order::Ascending { begin..len } else { 0..begin });
        let image_begin = partition(0..image.len(), |at| is_below(image.sorted(at)?))?;
        let delta_begin = partition(0..self.delta.len(), |at| is_below(self.delta.sorted(at).1))?;
        let mut image = positions(image_begin, image.len()).map(|at| keyed(image.sorted(at)?));
        let mut delta = positions(delta_begin, self.delta.len()).map(|at| keyed(self.delta.sorted(at).1));
        let (mut from_image, mut from_delta) = (image.next().transpose()?, delta.next().transpose()?);
        let mut pointers = Vec::new();
        while pointers.len() < limit {
            let is_image_next = match (from_image, from_delta) {
                (Some((_, image)), Some((_, delta))) => (image < delta) == (order == Order::Ascending),
                (image, _) => image.is_some(),
            };
            let next = if is_image_next { from_image } else { from_delta };
            let Some((pointer, _)) = next.filter(|(_, key)| key.space == space && range.contains(key.name)) else {
                break;
            };
            pointers.push(pointer);
            if is_image_next {
                from_image = image.next().transpose()?;
            } else {
                from_delta = delta.next().transpose()?;
            }
        }
        Ok(pointers)
    }

    /// Visits the newest records of about `limit` keys, starting at digest `from`. Returns the digest (at most 2^32)
    /// below which the scan is complete.
    pub(crate) fn scan(
        &self,
        from: u32,
        limit: usize,
        visit: &mut dyn FnMut(&Record<'_>) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        self.scan_between(from.into()..1 << 32, limit, Reading::Records, &mut |_, record| visit(record))
    }

    /// Like [`Installed::scan`], but over a range of digests; also passes each key's hash to `visit`.
    pub(crate) fn scan_between(
        &self,
        digests: ops::Range<u64>,
        limit: usize,
        reading: Reading,
        visit: &mut dyn FnMut(KeyHash, &Record<'_>) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        let _read_around = self.file.read_around();
        let ask = |offset, len| self.file.ask(offset, len);
        self.scan_step(digests, limit)?.visit(reading, ask, |pointer| self.follow(pointer), visit)
    }

    /// Collects the pointers that [`Installed::scan_between`] would visit, without reading any record.
    pub(crate) fn scan_step(&self, mut digests: ops::Range<u64>, limit: usize) -> Result<ScanStep, Fault> {
        // The delta has no order of digests. They are spread evenly, so this many of them have about `limit` keys.
        if let (imaged, added) = self.index_len()
            && added > limit
        {
            digests.end = digests.end.min(digests.start + ((limit.max(1) as u64) << 32) / (imaged + added) as u64);
        }
        let (mut pointers, wanted) = match u32::try_from(digests.start) {
            Ok(from) => {
                let (pointers, covered) =
                    self.read_image(|image| Ok(image.pointers_between(from, digests.end, limit)?))?;
                (pointers, digests.start..covered.min(digests.end))
            }
            Err(_) => (Vec::new(), digests.start..digests.start),
        };
        pointers.extend(
            self.delta.pointers().filter_map(|(digest, pointer)| wanted.contains(&digest.into()).then_some(pointer)),
        );
        Ok(ScanStep { pointers, wanted, seed: self.place.seed, usual_len: self.usual_len() })
    }

    /// Like [`Installed::scan_step`], but collects about `limit` keys that may have been written or deleted after
    /// `since`. `since` must not precede the instance at which the segment was installed.
    pub(crate) fn changes_step(&self, from: u32, since: Instance, limit: usize) -> Result<ScanStep, Fault> {
        // The zone map tells from a record's offset whether it may be newer, so no record is read. The image is
        // searched first, up to the digest `end`. Too many changed keys in the delta then lower `end`.
        let (mut pointers, mut sifted) = (Vec::new(), 0);
        let is_changed = |pointer: &Pointer| self.zone_map.may_be_after(pointer.offset(), since);
        let mut end = u64::from(from);
        if !self.zone_map.has_any_after(since) {
            return Ok(ScanStep { pointers, wanted: end..1 << 32, seed: self.place.seed, usual_len: 0 });
        }
        let limit = limit.max(1);
        while let Some(start) = u32::try_from(end).ok().filter(|_| pointers.len() < limit && sifted < SIFTED_PER_LOCK) {
            let wanted = limit - pointers.len();
            let (some, covered) = self.read_image(|image| Ok(image.pointers_between(start, 1 << 32, wanted)?))?;
            (sifted, end) = (sifted + some.len(), covered);
            pointers.extend(some.into_iter().filter(is_changed));
        }
        let is_wanted = |(digest, pointer): &(u32, Pointer)| {
            (from.into()..end).contains(&u64::from(*digest)) && is_changed(pointer)
        };
        let mut added: Vec<(u32, Pointer)> = self.delta.pointers().filter(is_wanted).collect();
        if added.len() > limit {
            end = u64::from(added.select_nth_unstable(limit - 1).1.0) + 1;
        }
        pointers.extend(added.into_iter().filter_map(|(digest, pointer)| (u64::from(digest) < end).then_some(pointer)));
        // A key that overflowed its bucket is found again with the following buckets.
        pointers.sort_unstable();
        pointers.dedup();
        Ok(ScanStep { pointers, wanted: from.into()..end, seed: self.place.seed, usual_len: self.usual_len() })
    }
}

/// One step of a scan. It is read without the segment lock because its records are scattered across the file, and each
/// may need a disk read.
pub(crate) struct ScanStep {
    /// May include keys whose digests are outside `wanted`.
    pointers: Vec<Pointer>,
    wanted: ops::Range<u64>,
    seed: u64,
    usual_len: u64,
}

impl ScanStep {
    /// Returns the number of its records.
    pub(crate) fn len(&self) -> usize {
        self.pointers.len()
    }

    /// Returns the digest (at most 2^32) below which the scan is complete after this step.
    pub(crate) fn end(&self) -> u64 {
        self.wanted.end
    }

    /// Visits the records. Returns the digest (at most 2^32) below which the scan is complete.
    pub(crate) fn read(
        &self,
        file: &SegmentFile,
        reading: Reading,
        visit: &mut dyn FnMut(KeyHash, &Record<'_>) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        // The following steps read the rest of the file.
        let _read_around = file.read_around();
        self.visit(reading, |offset, len| file.ask(offset, len), |pointer| file.follow(pointer), visit)
    }

    fn visit<'f>(
        &self,
        reading: Reading,
        ask: impl Fn(u64, u64),
        record: impl Fn(Pointer) -> Result<Record<'f>, Fault>,
        visit: &mut dyn FnMut(KeyHash, &Record<'_>) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        let len = match reading {
            Reading::Heads => RECORD_HEAD_LEN as u64 + 2 * RECORD_ALIGN,
            Reading::Records => self.usual_len,
        };
        self.pointers.iter().take(ASKED_AHEAD).for_each(|pointer| ask(pointer.offset(), len));
        for (number, pointer) in self.pointers.iter().enumerate() {
            // Records are stored in write order, so these accesses are random.
            if let Some(later) = self.pointers.get(number + ASKED_AHEAD) {
                ask(later.offset(), len);
            }
            let record = record(*pointer)?;
            let hash = KeyHash::of(record.key, self.seed);
            if self.wanted.contains(&hash.digest().into()) {
                visit(hash, &record)?;
            }
        }
        Ok(self.wanted.end)
    }
}
