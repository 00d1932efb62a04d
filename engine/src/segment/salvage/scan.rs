//! Finds the readable records of a corrupt segment file, and the *gaps* between them.
//!
//! A value can hold bytes that look like records, so a record is *proven* only if its offset is known to start one: it
//! follows a proven record whose length is readable, or the index image names it. Where neither helps, the scan tries
//! every offset, and what it finds is unproven until it is beyond the reach of any value that began in the gap.

use crate::command::{MAX_KEY_LEN, max_record_value_len};
use crate::env::{BLOCK, DiskFile, Open};
use crate::error::Fault;
use crate::files::page::{self, PAGE_LEN};
use crate::key::{Generation, Key, KeyBuf, KeyHash, RECORD_ALIGN, RECORD_HEAD_LEN, SegmentId, ValueType, record_len};
use crate::position::Instance;
use crate::segment::install::{Place, SEGMENT_MAGIC, SegmentFileHeader};
use crate::segment::record::{Head, Record};
use hashbrown::HashMap;
use std::hash::RandomState;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes that are read ahead.
const READ_STEP: u64 = 1 << 20;
/// The most bytes that the checksum of a head covers, with the checksum.
const MAX_HEAD_LEN: usize = RECORD_HEAD_LEN + MAX_KEY_LEN;
/// Unproven records with a wrong value may overlap, so checking them all could take quadratic time. A scan checks this
/// many times the length of the file.
const WASTED_PASSES: u64 = 4;

/// A segment of a checkpoint, and the limits that its records keep.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'p> {
    pub(crate) place: &'p Place,
    pub(crate) id: SegmentId,
    /// The checkpoint's instance.
    pub(crate) instance: Instance,
    /// The maximum length of a client's value, in bytes.
    pub(crate) max_value_len: u32,
}

impl Subject<'_> {
    fn max_record_value_len(self) -> usize {
        max_record_value_len(self.max_value_len as usize)
    }
}

/// A segment file whose missing and unreadable parts read as zeros.
pub(super) struct LossyFile {
    pub(super) path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    pub(super) len: u64,
    /// File offset of `bytes`.
    start: u64,
    bytes: Vec<u8>,
}

impl LossyFile {
    /// Opens a file. One whose header is intact but names another segment or generation counts as missing.
    pub(super) fn open(subject: Subject<'_>, generation: Generation, path: &Path) -> Result<LossyFile, Fault> {
        let opened = subject.place.environment.disk.open(path, Open::Read).and_then(|file| Ok((file.len()?, file)));
        let (len, file) = match opened.map_err(Fault::io("opening", path)) {
            Ok((len, file)) => (len, Some(file)),
            Err(Fault::Io { source, .. }) if source.kind() == ErrorKind::NotFound => (0, None),
            Err(fault) if fault.is_lost_data() => (0, None),
            Err(fault) => return Err(fault),
        };
        let mut file = LossyFile { path: path.into(), file, len, start: 0, bytes: Vec::new() };
        let header = page::decode::<SegmentFileHeader>(SEGMENT_MAGIC, file.load(0, PAGE_LEN)?);
        if header.is_ok_and(|header| header != subject.place.header(subject.id, generation)) {
            (file.len, file.bytes) = (0, Vec::new());
        }
        Ok(file)
    }

    /// Returns `len` bytes at `offset`.
    pub(super) fn load(&mut self, offset: u64, len: usize) -> Result<&[u8], Fault> {
        if offset < self.start || offset + len as u64 > self.start + self.bytes.len() as u64 {
            let rest = self.len.saturating_sub(offset);
            let mut bytes = vec![0; len + rest.min(READ_STEP) as usize];
            let present = rest.min(bytes.len() as u64) as usize;
            if !self.read(&mut bytes[..present], offset)? {
                let (first, blocks) = bytes[..present].split_at_mut(present.min(BLOCK - offset as usize % BLOCK));
                let mut at = offset;
                for block in [first].into_iter().chain(blocks.chunks_mut(BLOCK)) {
                    if !self.read(block, at)? {
                        block.fill(0);
                    }
                    at += block.len() as u64;
                }
            }
            (self.start, self.bytes) = (offset, bytes);
        }
        Ok(&self.bytes[(offset - self.start) as usize..][..len])
    }

    /// Returns whether the disk could read the bytes.
    fn read(&self, bytes: &mut [u8], offset: u64) -> Result<bool, Fault> {
        let Some(file) = self.file.as_ref().filter(|_| !bytes.is_empty()) else { return Ok(true) };
        match file.read_exact_at(bytes, offset).map_err(Fault::io("reading", &self.path)) {
            Err(fault) if fault.is_lost_data() => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Returns the value of the record at `offset`, if it is intact.
    pub(super) fn value(&mut self, offset: u64, head: &Head) -> Result<Option<&[u8]>, Fault> {
        let value = self.load(offset + head.value_offset() as u64, head.value_len as usize)?;
        Ok((crc32fast::hash(value) == head.value_crc).then_some(value))
    }
}

/// What an intact index image says about the first `covered` bytes of a file.
#[derive(Default)]
pub(super) struct Indexed {
    pub(super) covered: u64,
    /// The offset of each key's newest record in that part, in ascending order.
    pub(super) offsets: Vec<u64>,
}

/// A record with a readable head and key.
#[derive(Clone, Copy)]
pub(super) struct Readable {
    pub(super) head: Head,
    pub(super) offset: u64,
    pub(super) has_value: bool,
    pub(super) is_proven: bool,
    /// Whether the scan has found no earlier record of its key.
    pub(super) is_first: bool,
}

/// The scan of one file.
pub(super) struct Scan<'s> {
    subject: Subject<'s>,
    file: &'s mut LossyFile,
    end: u64,
    /// Bytes that may still be checked in vain.
    budget: u64,
    /// Each key's last readable record.
    pub(super) newest: HashMap<KeyBuf, Readable, RandomState>,
    /// In ascending order.
    pub(super) gaps: Vec<Range<u64>>,
    /// The bytes of all unproven records.
    pub(super) unproven_len: u64,
}

impl<'s> Scan<'s> {
    /// Scans the first `end` bytes of a file.
    pub(super) fn run(
        subject: Subject<'s>,
        file: &'s mut LossyFile,
        end: u64,
        indexed: &Indexed,
    ) -> Result<Scan<'s>, Fault> {
        let (budget, newest) = (end.saturating_mul(WASTED_PASSES), HashMap::default());
        let mut scan = Scan { subject, file, end, budget, newest, gaps: Vec::new(), unproven_len: 0 };
        let reach = record_len(MAX_KEY_LEN, subject.max_record_value_len());
        let (mut offset, mut proven_from) = (PAGE_LEN as u64, 0);
        while offset < end {
            let is_proven = offset >= proven_from;
            if let Some(next) = scan.take(offset, is_proven)? {
                offset = next;
                continue;
            }
            let next = if offset >= scan.file.len {
                end
            } else if offset < indexed.covered {
                let later = indexed.offsets.get(indexed.offsets.partition_point(|it| *it <= offset));
                later.map_or(indexed.covered, |later| indexed.covered.min(*later))
            } else if is_proven && let Some(len) = scan.claimed_len(offset)? {
                offset + len
            } else {
                proven_from = offset + reach;
                end.min(offset + RECORD_ALIGN)
            };
            match scan.gaps.last_mut() {
                Some(gap) if gap.end == offset => gap.end = next,
                _ => scan.gaps.push(offset..next),
            }
            offset = next;
        }
        Ok(scan)
    }

    /// Returns the length of a record whose head is corrupt. It is reliable, because it must agree with the lengths of
    /// the key and the value.
    fn claimed_len(&mut self, offset: u64) -> Result<Option<u64>, Fault> {
        let bytes = self.file.load(offset, RECORD_HEAD_LEN)?;
        let len = Record::claimed_len(|_, len| bytes.get(..len), offset).map(u64::from);
        Ok(len.ok().filter(|len| offset + len <= self.end))
    }

    /// Notes the record at `offset`, if there is one. Returns its end if the next record starts there.
    fn take(&mut self, offset: u64, is_proven: bool) -> Result<Option<u64>, Fault> {
        let bytes = self.file.load(offset, MAX_HEAD_LEN)?;
        let found = read_head(bytes).or_else(|| is_proven.then(|| correct_one_bit(bytes.to_vec())).flatten());
        let Some((head, key)) = found.filter(|(head, key)| self.is_possible(offset, head, key.as_key())) else {
            return Ok(None);
        };
        let len = u64::from(head.record_len);
        if !is_proven && len > self.budget {
            return Ok(None);
        }
        let has_value = self.file.value(offset, &head)?.is_some();
        let is_first = !self.newest.contains_key(&key);
        self.newest.insert(key, Readable { head, offset, has_value, is_proven, is_first });
        if !is_proven {
            self.unproven_len += len;
            if !has_value {
                // A forged head could hide the real records after it.
                self.budget -= len;
                return Ok(None);
            }
        }
        Ok(Some(offset + len))
    }

    /// Returns whether the segment can have this record at `offset`.
    fn is_possible(&self, offset: u64, head: &Head, key: Key<'_>) -> bool {
        let Subject { place, id, instance, .. } = self.subject;
        let is_in_gap = || {
            let gap = self.gaps.get(self.gaps.partition_point(|gap| gap.end <= head.previous));
            gap.is_some_and(|gap| gap.contains(&head.previous))
        };
        let is_linked = match self.newest.get(&key.to_buf()) {
            None => head.previous == 0 || is_in_gap(),
            // A forged record must not displace the real ones of its key.
            Some(known) if !known.is_proven => head.previous < offset,
            Some(known) => head.previous == known.offset || head.previous > known.offset && is_in_gap(),
        };
        is_linked
            && offset + u64::from(head.record_len) <= self.end
            && head.value_len as usize <= self.subject.max_record_value_len()
            && head.revision.instance() <= instance
            && (key.space.is_database() || head.value_type == ValueType::String && head.expires_at_ms == 0)
            && KeyHash::of(key, place.seed).segment(place.segments) == id
    }
}

fn read_head(bytes: &[u8]) -> Option<(Head, KeyBuf)> {
    Head::read(bytes).map(|(head, key)| (head, key.to_buf()))
}

/// Finds the head and key that differ from `bytes` in one bit. There is at most one, because CRC-32 detects any two
/// wrong bits at this length.
fn correct_one_bit(mut bytes: Vec<u8>) -> Option<(Head, KeyBuf)> {
    let claimed = Record::claimed_len(|_, len| bytes.get(..len), 0).map_or(RECORD_HEAD_LEN, |len| len as usize);
    (0..8 * claimed.min(bytes.len())).find_map(|bit| {
        bytes[bit / 8] ^= 1 << (bit % 8);
        let found = read_head(&bytes);
        bytes[bit / 8] ^= 1 << (bit % 8);
        found
    })
}
