//! Iteration over a segment's keys: in key order for ranges, in digest order for scans. A hand-off also scans for only
//! the keys that have changed since an instance (`changes_step`).
//!
//! The index has two parts, which each iteration merges: the image, and the *delta* of the keys that are newer than it.
//! A scan goes in steps, and each returns the digest at which the next one starts. 2^32 means the end.

use super::delta::partition;
use super::file::SegmentFile;
use super::installed::Installed;
use super::rebuild::ReadError;
use super::record::{Pointer, Record};
use crate::command::{Order, Range, Stored};
use crate::env::BLOCK;
use crate::env::map::ReadAround;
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

/// The bytes that are prefetched of a record's head and key, and of a whole record.
const HEAD_AND_KEY: u64 = RECORD_HEAD_LEN as u64 + 2 * RECORD_ALIGN;
const SHORT_RECORD: u64 = 192;

/// How much of each record a scan reads.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reading {
    /// Heads and keys.
    Heads,
    /// Heads, keys and values.
    Records,
}

impl Reading {
    /// Returns a record's version, or `None` for a tombstone. For [`Reading::Heads`], it has its value only if that says
    /// when fields expire.
    #[inline]
    pub(crate) fn stored<'a>(self, file: &SegmentFile, record: &Record<'a>) -> Result<Option<Stored<'a>>, Fault> {
        match self {
            Reading::Heads if !record.head.has_field_expiry => {
                Ok(record.stored_unverified().map(|stored| Stored { value: &[], ..stored }))
            }
            _ => file.stored(record),
        }
    }

    /// Starts to fetch the beginning of a record, from memory or from the disk.
    #[inline]
    pub(crate) fn prepare(self, file: &SegmentFile, pointer: Pointer) {
        file.fetch(pointer.offset(), if let Reading::Heads = self { HEAD_AND_KEY } else { SHORT_RECORD });
    }
}

/// One of the two sorted sequences of an index: its length, and the pointer at each position.
type Run<'a> = (usize, &'a dyn Fn(usize) -> Result<Pointer, ReadError>);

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
        self.read_image(|image| {
            let take = |run: Run<'_>| -> Result<Vec<Pointer>, ReadError> {
                order.arrange(self.positions(run, space, range, order, limit)?).map(run.1).collect()
            };
            let imaged = take((image.len(), &|at| Ok(image.sorted(at)?)))?;
            let added = take((self.delta.len(), &|at| Ok(self.delta.sorted(at).1)))?;
            if imaged.is_empty() || added.is_empty() {
                return Ok(if imaged.is_empty() { added } else { imaged });
            }
            imaged.iter().chain(&added).for_each(|pointer| self.file.ask(pointer.offset(), HEAD_AND_KEY));
            let keyed = imaged.into_iter().chain(added).map(|pointer| Ok((self.follow(pointer)?.key.name, pointer)));
            let mut keyed = keyed.collect::<Result<Vec<_>, ReadError>>()?;
            // A stable sort merges two sorted sequences in one pass.
            keyed.sort_by(|a, b| order.compare(a.0, b.0));
            Ok(keyed.into_iter().take(limit).map(|(_, pointer)| pointer).collect())
        })
    }

    /// Returns the positions of the first `limit` keys of a range in `order`.
    fn positions(
        &self,
        (len, pointer_at): Run<'_>,
        space: Space,
        range: &Range,
        order: Order,
        limit: usize,
    ) -> Result<ops::Range<usize>, ReadError> {
        let first_not = |positions: ops::Range<usize>, is_before: &dyn Fn(&[u8]) -> bool| {
            partition(positions, |at| {
                let key = self.follow(pointer_at(at)?)?.key;
                Ok::<_, ReadError>(if key.space == space { is_before(key.name) } else { key.space < space })
            })
        };
        let start_in = |positions| first_not(positions, &|key| !range.starts_at_or_before(key));
        let end_in = |positions| first_not(positions, &|key| range.ends_at_or_after(key));
        if order == Order::Descending {
            let end = end_in(0..len)?;
            return Ok(start_in(end.saturating_sub(limit)..end)?..end);
        }
        let start = if space == Space::DEFAULT && range.start == Bound::Unbounded { 0 } else { start_in(0..len)? };
        Ok(start..end_in(start..len.min(start.saturating_add(limit)))?)
    }

    /// Prepares for reading all keys of a range. If the file may not be in memory, and they are in most of its blocks,
    /// it is read in large pieces while the result lives.
    pub(crate) fn prepare_range(&mut self, space: Space, range: &Range) -> Result<Option<ReadAround>, Fault> {
        let Some(file) = self.share().filter(SegmentFile::may_be_cold) else { return Ok(None) };
        self.sort()?;
        let count = |run: Run<'_>| self.positions(run, space, range, Order::Ascending, usize::MAX).map(|it| it.len());
        let keys = self.read_image(|image| {
            let imaged = count((image.len(), &|at| Ok(image.sorted(at)?)))?;
            Ok(imaged + count((self.delta.len(), &|at| Ok(self.delta.sorted(at).1)))?)
        })?;
        Ok((2 * (keys * BLOCK) as u64 > self.length()).then(|| file.read_around()))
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
            Reading::Heads => HEAD_AND_KEY,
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
