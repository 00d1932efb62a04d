//! Compaction: the live records of a segment, copied into the next generation of its file.
//!
//! ```text
//! copy what is live, in file order, the lock taken for a few records at a time
//! -- build the image -- follow what was appended meanwhile -- lock: the rest (bounded), swap
//! ```
//!
//! What cuts name of the old file is never changed (S1): checkpoints and pinned cuts go on using it.

use super::file::{RecordFile, SegmentFile};
use super::image::Image;
use super::installed::Installed;
use super::record::Record;
use super::refresh::swap_tail;
use super::{Generation, Segment};
use crate::env::map::{Needed, ask_for};
use crate::error::Fault;
use crate::page::PAGE_LEN;
use parking_lot::Mutex;
use smallvec::SmallVec;

/// Records that are looked up under one hold of the lock: some 10 us.
const LOOKUPS_PER_LOCK: usize = 32;
/// Eighths of a file that must be dead for it to count as rewritten.
const DEAD_EIGHTHS_REWRITTEN: u64 = 2;
/// Files below this are not worth it, in bytes.
const MIN_FILE: u64 = 256 << 10;

impl Installed {
    /// Whether over so many eighths of the file are dead, and it is worth it.
    pub fn wants_compaction(&self, dead_eighths: u64) -> bool {
        self.length() > MIN_FILE && self.dead_bytes() > self.length() / 8 * dead_eighths
    }

    /// Whether the file is nearly as long as one can be: writes to the segment would be refused before half of it is dead.
    pub fn is_nearly_full(&self) -> bool {
        self.length() > self.place.nearly_full_len()
    }

    /// Whether half of what is live was appended since the last cut, which names `frozen` bytes, and is in memory alone. Most keys are written again
    /// and again then before the next one: in a new file each takes its own place, here each is appended once, and the next
    /// checkpoint would have to name the dead ones, too.
    pub fn is_rewritten(&self, frozen: u64) -> bool {
        let since = self.length().saturating_sub(frozen.max(self.given()));
        frozen > 0 && 2 * since > self.totals.live_bytes && self.wants_compaction(DEAD_EIGHTHS_REWRITTEN)
    }

    /// Bytes of records that no key needs.
    pub fn dead_bytes(&self) -> u64 {
        self.length().saturating_sub(PAGE_LEN as u64 + self.totals.live_bytes)
    }
}

/// A generation that was replaced.
pub(crate) struct Replaced {
    /// Its number.
    pub(crate) generation: Generation,
    /// Length of its file.
    pub(crate) length: u64,
    /// The part of the file that cuts can name.
    pub(crate) frozen: u64,
    /// How much of it the image covers that the folder of images has, if that is right as it is.
    pub(crate) covered: Option<u64>,
    old: Option<Installed>,
}

impl Replaced {
    /// Lets go of its map, outside of every lock: unmapping takes a while. Answers whether nobody reads the file any
    /// more, so that it could be written over.
    pub(crate) fn unmap(&mut self) -> bool {
        self.old.take().is_some_and(|mut old| old.file.is_unread())
    }
}

/// Compacts a segment into this generation. `layout` is held during the swap, so that no cut sees half of it;
/// `keep_old` is asked then whether a pinned cut needs the old generation; with `None` it stays where it is. `pause` is called with
/// the bytes copied since the last call, to throttle. Answers with the old generation, or `None` where nothing was replaced, as
/// another one came in between or it was to stay.
///
/// # Errors
/// Those of the disk, and damage found in records. The segment goes on with the file that it has.
pub(crate) fn compact(
    segment: &Segment,
    new_generation: Generation,
    layout: &Mutex<()>,
    keep_old: &dyn Fn() -> Option<bool>,
    pause: &dyn Fn(u64),
) -> Result<Option<Replaced>, Fault> {
    let Some(guard) = segment.lock_installed() else { return Ok(None) };
    let (place, generation, snapshot) =
        (guard.installed().place.clone(), guard.installed().generation, guard.installed().length());
    let Some(file) = guard.installed().share() else { return Ok(None) };
    let (untraced, live_bytes) = (guard.installed().untraced, guard.installed().totals.live_bytes);
    drop(guard);

    // What is live, in the order of the file.
    let mut new = Installed::empty(&place, segment.id(), new_generation);
    new.untraced = untraced;
    new.allocate(live_bytes)?;
    let mut offset = PAGE_LEN as u64;
    let mut chunk: Vec<Record<'_>> = Vec::with_capacity(LOOKUPS_PER_LOCK);
    while offset < snapshot {
        chunk.clear();
        let start = offset;
        while offset < snapshot && chunk.len() < LOOKUPS_PER_LOCK {
            let record = file.record(offset)?;
            offset = record.end();
            chunk.push(record);
        }
        {
            let Some(guard) = segment.lock_installed() else { return Ok(None) };
            let old = guard.installed();
            if old.generation != generation {
                return Ok(None);
            }
            let slots: SmallVec<[Needed; LOOKUPS_PER_LOCK]> =
                chunk.iter().filter_map(|record| old.slot_of(old.hash(record.key))).collect();
            ask_for(&slots);
            chunk.retain(|record| old.is_newest(old.hash(record.key), record.offset));
        }
        for record in &chunk {
            new.copy(&file, record)?;
        }
        pause(offset - start);
    }
    drop(chunk);
    new.image_of_delta()?;

    // What came meanwhile, tombstones too.
    let (mut followed, mut rounds) = (snapshot, 0);
    loop {
        let Some(mut guard) = segment.lock_installed() else { return Ok(None) };
        let old = guard.installed();
        if old.generation != generation {
            return Ok(None);
        }
        // What is copied without the lock must not change meanwhile.
        old.show();
        let tail = old.length();
        if tail - followed <= swap_tail(rounds) {
            new.copy_records(&file, followed, tail)?;
            if new.totals != old.totals {
                let what = format!("S3: its records say {:?}, its totals {:?}", new.totals, old.totals);
                return Err(file.damaged(tail, &what));
            }
            // Always after the segment's lock: a flush holds those of all segments when it takes this one. The guard
            // publishes where the segment stands when it goes, so it goes first.
            let no_cut = layout.lock();
            let Some(is_kept) = keep_old() else {
                drop(guard);
                drop(no_cut);
                return Ok(None);
            };
            let (frozen, covered) = (guard.frozen(), guard.installed().covered_in_images());
            let old = guard.replace(new, is_kept);
            drop(guard);
            drop(no_cut);
            drop(file);
            return Ok(Some(Replaced { generation, length: tail, frozen, covered, old }));
        }
        drop(guard);
        new.copy_records(&file, followed, tail)?;
        pause(tail - followed);
        (followed, rounds) = (tail, rounds + 1);
    }
}

impl Installed {
    /// Makes its file, for so many bytes of records. One that grows step by step among others is in as many pieces on the disk, and each
    /// takes the disk a request of its own when the file is removed.
    fn allocate(&mut self, len: u64) -> Result<(), Fault> {
        if len > 0 {
            self.reserve(0)?;
        }
        let RecordFile::Appended(file) = &mut self.file else { return Ok(()) };
        file.appender.allocate(len).map_err(Fault::io("extending", &file.path))
    }

    /// Appends a record of another generation, its value checked.
    fn copy(&mut self, from: &SegmentFile, record: &Record<'_>) -> Result<(), Fault> {
        let stored = record.stored().map_err(|what| from.damaged(record.offset, what))?;
        self.reserve(record.head.record_len.into())?;
        let value = stored.map_or(&[][..], |stored| stored.value);
        let before = self.length();
        // No cut names anything of it yet.
        self.write(self.hash(record.key), record.key, record.head, value, 0)?;
        // A put that takes the place of the one before leaves the length as it is, too.
        if stored.is_none() && self.length() == before {
            self.untraced = self.untraced.max(record.head.revision);
        }
        Ok(())
    }

    fn copy_records(&mut self, from: &SegmentFile, start: u64, end: u64) -> Result<(), Fault> {
        let mut offset = start;
        while offset < end {
            let record = from.record(offset)?;
            self.copy(from, &record)?;
            offset = record.end();
        }
        Ok(())
    }

    /// Turns a delta of all keys into an image.
    fn image_of_delta(&mut self) -> Result<(), Fault> {
        if !self.file.is_there() {
            return Ok(());
        }
        self.sort()?;
        let delta = std::mem::take(&mut self.delta);
        let entries: Vec<(u32, u64)> = (0..delta.len()).map(|number| delta.sorted(number)).collect();
        self.use_image(Image::build(&entries), self.length())
    }
}
