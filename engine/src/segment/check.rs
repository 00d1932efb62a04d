//! Full verification of a segment file without an index: every record, every checksum and the totals. The same pass
//! builds an index image from the records, or checks an image file against them.
//!
//! The file is read rather than mapped, so an unreadable page yields an error instead of killing the process. Verified
//! bytes are passed to a callback in order, which lets the caller copy exactly the data that was verified.

use super::delta::table_hash;
use super::image::{Image, ImageBuilder};
use super::install::{Place, SEGMENT_MAGIC, SegmentFileHeader, open_image};
use super::rebuild::{DISAGREES, OUTDATED};
use super::totals::Contribution;
use super::{Pointer, Record, SegmentCut, Totals};
use crate::env::{DiskFile, Open};
use crate::error::Fault;
use crate::files::page::{self, PAGE_LEN};
use crate::key::{Generation, KeyBuf, KeyHash, RECORD_HEAD_LEN, SegmentId, leading_bytes};
use hashbrown::HashTable;
use rustc_hash::FxHashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Read sizes in bytes: for a caller that may copy them, and otherwise one that a core's own cache holds. Longer records
/// are read whole.
const COPY_STEP: u64 = 1 << 20;
const READ_STEP: u64 = 128 << 10;

/// Callback that receives verified bytes in file order.
pub(crate) type Checked<'c> = &'c mut dyn FnMut(&[u8]) -> Result<(), Fault>;

/// The part of a file that is in memory.
struct Window<'w> {
    file: Arc<dyn DiskFile>,
    path: &'w Path,
    /// Length of the file prefix to verify.
    end: u64,
    /// The read size.
    step: u64,
    /// File offset of `bytes`.
    start: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// Loads `len` bytes at `offset`, or fewer at the end. Everything before `offset` must already be verified.
    fn load(&mut self, offset: u64, len: u64, checked: Checked<'_>) -> Result<(), Fault> {
        let loaded = self.start + self.bytes.len() as u64;
        let wanted = offset.saturating_add(len).min(self.end);
        if wanted <= loaded {
            return Ok(());
        }
        let done = (offset - self.start) as usize;
        checked(&self.bytes[..done])?;
        self.bytes.drain(..done);
        self.start = offset;
        let kept = self.bytes.len();
        let new_end = wanted.max(loaded.saturating_add(self.step)).min(self.end);
        self.bytes.resize((new_end - offset) as usize, 0);
        self.file.read_exact_at(&mut self.bytes[kept..], loaded).map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => Fault::corrupt(self.path, loaded, "file was truncated while reading"),
            _ => Fault::reading(self.path)(error),
        })
    }

    fn get(&self, offset: u64, len: usize) -> Option<&[u8]> {
        let at = usize::try_from(offset.checked_sub(self.start)?).ok()?;
        self.bytes.get(at..at.checked_add(len)?)
    }
}

/// Verifies a segment file up to the cut's length and passes the verified bytes to `checked`.
///
/// # Errors
/// Corruption (with its offset), disk errors, and errors from `checked`.
pub(crate) fn check_segment_file(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    path: &Path,
    checked: Checked<'_>,
) -> Result<(), Fault> {
    if cut.length == 0 {
        return Ok(());
    }
    let file = place.environment.disk.open(path, Open::Read).map_err(Fault::io("opening", path))?;
    check_open_file(place, id, cut, (path, file), checked)
}

/// Like [`check_segment_file`], for an open file. The path is used only in error messages.
pub(crate) fn check_open_file(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    file: (&Path, Arc<dyn DiskFile>),
    checked: Checked<'_>,
) -> Result<(), Fault> {
    newest_versions(place, id, cut, file, (checked, COPY_STEP), None, |_| ()).map(drop)
}

/// Verifies a segment file like [`check_open_file`], and returns the contents of an index image that covers the cut.
pub(crate) fn check_and_index(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    file: (&Path, Arc<dyn DiskFile>),
) -> Result<Vec<u8>, Fault> {
    let entries = index_entries(&newest_versions(place, id, cut, file, (&mut |_| Ok(()), READ_STEP), None, |_| ())?);
    Ok(ImageBuilder::of(&entries).encode(id, cut.generation, place.seed, cut.length, cut.totals))
}

/// Returns the digest and the newest record of each key, in key order.
fn index_entries<T>(newest: &[Version<T>]) -> Vec<(u32, Pointer)> {
    // A key's first bytes decide most comparisons.
    let mut keys = Vec::from_iter(newest.iter().map(|it| ((it.key.space, leading_bytes(&it.key.name)), it)));
    keys.sort_unstable_by(|(a, first), (b, second)| a.cmp(b).then_with(|| first.key.cmp(&second.key)));
    keys.into_iter().map(|(_, it)| (it.digest, it.pointer)).collect()
}

/// Verifies a segment file, and compares `image` with it. `examine` sees each record after it has been verified.
/// Returns what that has found in the newest version of each key, with the record's offset, in file order.
pub(crate) fn check_and_examine<T>(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    path: &Path,
    image: Option<&mut ImageCheck>,
    examine: impl FnMut(&Record<'_>) -> Option<T>,
) -> Result<Vec<(u64, T)>, Fault> {
    let file = place.environment.disk.open(path, Open::Read).map_err(Fault::io("opening", path))?;
    let newest =
        newest_versions(place, id, cut, (path, file), (&mut |_| Ok(()), READ_STEP), image, examine)?.into_iter();
    let mut found = Vec::from_iter(newest.filter_map(|it| Some((it.pointer.offset(), it.found?))));
    found.sort_unstable_by_key(|(offset, _)| *offset);
    Ok(found)
}

/// The newest version of a key, and what the caller has found in it.
struct Version<T> {
    key: KeyBuf,
    digest: u32,
    pointer: Pointer,
    adds: Contribution,
    found: T,
}

type Newest<T> = Vec<Version<T>>;

fn pointer_sum<T>(newest: &[Version<T>]) -> u64 {
    newest.iter().fold(0, |sum, it| sum.wrapping_add(it.pointer.to_bits()))
}

/// The one pass behind all checks of a segment file. It verifies the header page, each record and its link to the key's
/// previous version, and then the totals and the sum of pointers in the cut.
fn newest_versions<T>(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    (path, file): (&Path, Arc<dyn DiskFile>),
    (checked, step): (Checked<'_>, u64),
    mut image: Option<&mut ImageCheck>,
    mut examine: impl FnMut(&Record<'_>) -> T,
) -> Result<Newest<T>, Fault> {
    let len = file.len().map_err(Fault::reading(path))?;
    if len < cut.length {
        return Err(too_short(path, len, cut.length));
    }
    let mut window = Window { file, path, end: cut.length, step, start: 0, bytes: Vec::new() };
    window.load(0, PAGE_LEN as u64, checked)?;
    check_header_page(place, id, cut, path, window.get(0, PAGE_LEN))?;
    let expected = cut.totals.live_records.min(cut.length / RECORD_HEAD_LEN as u64);
    let (mut newest, mut totals) = (Newest::<T>::with_capacity(expected as usize), Totals::default());
    // The table has only positions in `newest`, so that it stays in the CPU's caches.
    let (mut positions, mut offset) = (HashTable::<u32>::with_capacity(expected as usize), PAGE_LEN as u64);
    loop {
        if let Some(image) = image.take_if(|image| image.covered.length == offset) {
            image.compare(&newest, totals);
        }
        if offset >= cut.length {
            break;
        }
        let damaged = |what: &str| Fault::corrupt(path, offset, what);
        window.load(offset, RECORD_HEAD_LEN as u64, checked)?;
        let claimed = Record::claimed_len(|offset, len| window.get(offset, len), offset).map_err(damaged)?;
        window.load(offset, claimed.into(), checked)?;
        let record = Record::read(|offset, len| window.get(offset, len), cut.file, offset).map_err(damaged)?;
        record.stored().map_err(damaged)?;
        record.check_padding().map_err(damaged)?;
        let hash = KeyHash::of(record.key, place.seed);
        if hash.segment(place.segments) != id {
            return Err(damaged("record key belongs to another segment"));
        }
        let (digest, adds) = (hash.digest(), Contribution::of(&record.head, hash));
        let known = positions.find(table_hash(digest), |at| newest[*at as usize].key.as_key() == record.key);
        let known = known.map(|at| &mut newest[*at as usize]);
        let (previous, replaced) = known.as_ref().map_or_else(Default::default, |it| (it.pointer, it.adds));
        if record.head.previous != previous {
            return Err(damaged("record does not point to its key's previous version"));
        }
        totals.replace(record.key.space, replaced, adds);
        let (pointer, found) = (record.pointer, examine(&record));
        if let Some(known) = known {
            (known.pointer, known.adds, known.found) = (pointer, adds, found);
        } else {
            let rehash = |at: &u32| table_hash(newest[*at as usize].digest);
            positions.insert_unique(table_hash(digest), newest.len() as u32, rehash);
            newest.push(Version { key: record.key.to_buf(), digest, pointer, adds, found });
        }
        offset = record.end();
    }
    if offset != cut.length || totals != cut.totals {
        let what = format!("S3: records up to offset {offset} add up to {totals}, but the checkpoint has {cut}");
        return Err(Fault::corrupt(path, cut.length, what));
    }
    if pointer_sum(&newest) != cut.pointer_sum {
        return Err(Fault::corrupt(path, cut.length, OUTDATED));
    }
    checked(&window.bytes)?;
    Ok(newest)
}

/// Returns the fault for a file that is shorter than its cut requires.
pub(crate) fn too_short(path: &Path, len: u64, expected: u64) -> Fault {
    Fault::corrupt(path, len, format!("file has {len} bytes, expected {expected}"))
}

/// Verifies every byte of a segment file's header page, which is `None` if the file is too short.
pub(super) fn check_header_page(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    path: &Path,
    page: Option<&[u8]>,
) -> Result<(), Fault> {
    let page = page.ok_or_else(|| Fault::corrupt(path, 0, "file is shorter than its header"))?;
    let header: SegmentFileHeader = page::decode(SEGMENT_MAGIC, page).map_err(|what| Fault::corrupt(path, 0, what))?;
    if header != place.header(id, cut.generation, cut.file) {
        return Err(Fault::corrupt(path, 0, format!("unexpected file header: {header}")));
    }
    let expected = place.header_page(id, cut.generation, cut.file);
    match page.iter().zip(&expected).position(|(found, expected)| found != expected) {
        Some(offset) => Err(Fault::corrupt(path, offset as u64, "file header padding is not zero")),
        None => Ok(()),
    }
}

/// Verifies an index image file. A missing file is not an error.
///
/// # Errors
/// Corruption, or an IO error.
pub(crate) fn check_image_file(place: &Place, id: SegmentId, generation: Generation, path: &Path) -> Result<(), Fault> {
    open_image(place, id, generation, path).map(drop)
}

/// An index image, which a pass over its segment file compares with the records once it has read those that it covers.
pub(crate) struct ImageCheck {
    path: PathBuf,
    image: Image,
    covered: SegmentCut,
    agrees: bool,
}

impl ImageCheck {
    /// Verifies an index image file. Returns `None` if it is missing or covers more than the cut, and so is never used.
    pub(crate) fn open(place: &Place, id: SegmentId, cut: &SegmentCut, path: &Path) -> Result<Option<Self>, Fault> {
        let usable = open_image(place, id, cut.generation, path)?.filter(|(covered, ..)| *covered <= cut.length);
        Ok(usable.map(|(length, totals, image)| {
            let covered = SegmentCut { length, totals, pointer_sum: image.pointer_sum(), ..*cut };
            ImageCheck { path: path.into(), image, covered, agrees: false }
        }))
    }

    fn compare<T>(&mut self, newest: &[Version<T>], totals: Totals) {
        // Checking the image's order is cheaper than sorting the keys. It also shows that none is there twice.
        let (versions, mut last) = (FxHashMap::from_iter(newest.iter().map(|it| (it.pointer.to_bits(), it))), None);
        let digest_of = |pointer: Pointer| {
            let version = versions.get(&pointer.to_bits())?;
            (last.replace(&version.key) < Some(&version.key)).then_some(version.digest)
        };
        self.agrees = (totals, pointer_sum(newest)) == (self.covered.totals, self.covered.pointer_sum)
            && self.image.len() == newest.len()
            && self.image.is_consistent(digest_of) == Ok(true);
    }

    /// Fails unless the pass has found the image to be the index of the records.
    pub(crate) fn finish(self) -> Result<(), Fault> {
        if self.agrees { Ok(()) } else { Err(Fault::corrupt(&self.path, 0, DISAGREES)) }
    }
}

/// Verifies an index image file, and that it is the index of the `segment` file's records. If those are corrupt, the
/// image counts as corrupt too. An image that is missing or covers more than the cut is never used, and not an error.
///
/// # Errors
/// Corruption of the image, or an IO error.
pub(crate) fn check_image_against_records(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    path: &Path,
    segment: &Path,
) -> Result<(), Fault> {
    let Some(mut image) = ImageCheck::open(place, id, cut, path)? else { return Ok(()) };
    let covered = image.covered;
    match check_and_examine(place, id, &covered, segment, Some(&mut image), |_| None::<()>) {
        Ok(_) | Err(Fault::Corrupt { .. }) => image.finish(),
        Err(fault) => Err(fault),
    }
}

/// Verifies an index image file, and returns the length of the segment file that it covers, or `None` if it is missing.
pub(crate) fn covered_by_image(
    place: &Place,
    id: SegmentId,
    generation: Generation,
    path: &Path,
) -> Result<Option<u64>, Fault> {
    Ok(open_image(place, id, generation, path)?.map(|(covered, ..)| covered))
}
