//! Index refresh: builds a new index image for the current generation in the background. It merges the *delta*, the
//! keys added since the last image, into a copy of that image.
//!
//! ```text
//! lock: copy image and delta -- unlock: merge, write and map the file, index new records -- lock: catch up, swap
//! ```
//!
//! For a checkpoint, the image is built as of the cut: each key written since is rolled back along its version chain.
//!
//! Two lengths say how current an image is: `imaged` is covered by the image in use, and `covered` by its file on disk.
//! The *tail* is the rest of the segment file. `replace_image` is separate: it repairs the image in a checkpoint.
//!
//! A *pointer* locates a record, and each record links to the previous version of its key: the *version chain*. The new
//! index must have the same totals and the same sum of pointers as the old one before it is swapped in.

use super::backup_backed::recreate;
use super::check::check_and_index;
use super::delta::partition;
use super::file::{RecordFile, SegmentFile};
use super::image::ImageBuilder;
use super::installed::{ImageAt, Installed};
use super::record::Pointer;
use super::{Place, Segment, SegmentCut, install};
use crate::env::{Disk, DiskFile};
use crate::error::Fault;
use crate::files;
use crate::key::{KeyHash, SegmentId};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Minimum number of delta keys for the delta's size to trigger a refresh.
const MIN_DELTA: usize = 1024;
/// Minimum number of bytes not covered by the image for the file's growth to trigger a refresh.
const MIN_TAIL: u64 = 8 << 20;
/// The corresponding minimum for a checkpoint, whose image is used at startup. The per-key threshold below is three
/// times a key's size in an image, so images make up at most a quarter of all bytes written.
const MIN_CUT_TAIL: u64 = 256 << 10;
const CUT_TAIL_OF_A_KEY: u64 = 48;
/// Delta size, in keys, above which a refresh may no longer wait for a checkpoint: the delta is sorted under the lock.
const LONG_DELTA: usize = 32 << 10;
/// Lower bound on the cost of one binary search in an image, in sequential key reads.
const SEARCH_COST: usize = 10;
/// Bytes that may remain to be indexed under the lock during the swap: about 50 us of work.
const SWAP_TAIL: u64 = 64 << 10;
/// Number of catch-up rounds that normally suffice to get below `SWAP_TAIL`.
const USUAL_ROUNDS: u32 = 4;

/// Returns how many bytes may remain for the swap after `rounds` catch-up rounds. The limit grows, because every round
/// finds a new version of a large value that is rewritten continuously.
pub(super) fn swap_tail(rounds: u32) -> u64 {
    SWAP_TAIL << rounds.saturating_sub(USUAL_ROUNDS).min(32)
}

/// Returns whether a checkpoint needs a new image of a segment with this many keys and `tail` unindexed bytes.
pub(crate) fn is_image_due(tail: u64, keys: u64) -> bool {
    tail > MIN_CUT_TAIL.max(keys * CUT_TAIL_OF_A_KEY)
}

impl Installed {
    /// Returns whether a refresh is due: the delta exceeds an eighth of the keys, or much of the file is not covered by
    /// the image.
    pub fn wants_image(&self) -> bool {
        let (image, delta) = self.index_len();
        let tail = self.length().saturating_sub(self.imaged);
        delta > MIN_DELTA.max((image + delta) / 8) || tail > MIN_TAIL.max(self.length() / 4)
    }

    /// Returns whether an image should be built as of `cut`.
    pub fn wants_image_for(&self, cut: &SegmentCut) -> bool {
        let (tail, keys) = (cut.length.saturating_sub(self.covered), self.image.borrow().len() + self.delta.len());
        self.generation == cut.generation && is_image_due(tail, keys as u64)
    }

    /// Returns whether a due refresh can be deferred until a checkpoint has taken the existing image.
    pub fn can_wait_for_image(&self) -> bool {
        self.delta.len() <= LONG_DELTA.max(self.image.borrow().len() / 3)
    }

    /// Returns the file length, in bytes, that the image in use covers.
    pub fn imaged(&self) -> u64 {
        self.imaged
    }

    /// Returns the number of bytes that installing this segment would have to index.
    pub fn tail_after_image(&self) -> u64 {
        self.length() - self.covered.min(self.length())
    }
}

/// Builds a new image as of `cut` (or of the current state) and swaps it in. Returns `false` if the generation changed
/// in the meantime, or if the existing image covers more than the cut.
///
/// # Errors
/// Disk errors and corrupt records. The segment keeps its current index.
pub(crate) fn refresh_at(segment: &Segment, cut: Option<&SegmentCut>) -> Result<bool, Fault> {
    NextImage::of(segment, cut)?.map_or(Ok(false), |next| next.put_in_place(segment))
}

/// A newly built image, still in memory.
pub(crate) struct NextImage {
    place: Place,
    file: SegmentFile,
    /// The state that the image indexes.
    cut: SegmentCut,
    image: ImageBuilder,
}

impl NextImage {
    /// Builds the image. This first half of [`refresh_at`] does not change the segment's contents.
    pub(crate) fn of(segment: &Segment, cut: Option<&SegmentCut>) -> Result<Option<NextImage>, Fault> {
        read_new_keys(segment)?;
        // The lock is held to copy the image and the delta: about 10 bytes per key.
        let Some(mut guard) = segment.lock_installed() else { return Ok(None) };
        let installed = guard.installed_mut();
        let cut = cut.copied().unwrap_or_else(|| installed.cut());
        if cut.generation != installed.generation || cut.length < installed.imaged {
            return Ok(None);
        }
        installed.sort()?;
        let Some(file) = installed.share() else { return Ok(None) };
        // `is_past`: records have been written since the cut, so the copy must be rolled back.
        let (place, is_past) = (installed.place.clone(), cut.length < installed.length());
        let mut image = installed.read_image(|image| Ok(image.snapshot()?))?;
        let mut added: Vec<(u32, Pointer)> =
            (0..installed.delta.len()).map(|number| installed.delta.sorted(number)).collect();
        drop(guard);

        let _read_around = file.read_around();
        if is_past {
            go_back(&file, cut.length, &mut image, &mut added)?;
        }
        let positions = positions_in(&image, &added, &file)?;
        let image = image.extend(&added, &positions, |pointer| {
            Ok::<_, Fault>(KeyHash::of(file.follow(pointer)?.key, place.seed).digest())
        })?;
        Ok(Some(NextImage { place, file, cut, image }))
    }

    /// Writes the image and swaps it in: the second half of [`refresh_at`].
    pub(crate) fn put_in_place(self, segment: &Segment) -> Result<bool, Fault> {
        let NextImage { place, file, cut: SegmentCut { generation, length, pointer_sum, totals, .. }, image } = self;
        // `new` is a second index over the same file. It catches up with the old one, and then takes over the file.
        let mut new = Installed::empty(&place, segment.id(), generation);
        new.file = RecordFile::Followed(file);
        (new.totals, new.pointer_sum) = (totals, pointer_sum);
        new.use_image(image, length, 0)?;
        let (mut indexed, mut rounds) = (length, 0);
        loop {
            let Some(mut guard) = segment.lock_installed() else { return Ok(false) };
            let old = guard.installed_mut();
            if old.generation != generation {
                return Ok(false);
            }
            // This lets `new` read all records so far, and keeps writers from overwriting them in place.
            old.show();
            let end = old.length();
            if end - indexed <= swap_tail(rounds) {
                new.index_records(indexed, end)?;
                if new.totals != old.totals {
                    let what = format!("S3: records add up to {}, but the totals are {}", new.totals, old.totals);
                    return Err(old.damaged(end, &what));
                }
                if new.pointer_sum != old.pointer_sum {
                    return Err(old.damaged(end, super::rebuild::OUTDATED));
                }
                // The new index takes over the file, and the state that describes the file and not the index.
                new.file = std::mem::take(&mut old.file);
                (new.tombstone_horizon, new.zone_map) = (old.tombstone_horizon, std::mem::take(&mut old.zone_map));
                std::mem::swap(&mut new.expiry_map, &mut old.expiry_map);
                // No pinned cut needs the old index, which is freed without the lock.
                let old = guard.replace(new, false);
                drop(guard);
                drop(old);
                return Ok(true);
            }
            drop(guard);
            new.index_records(indexed, end)?;
            (indexed, rounds) = (end, rounds + 1);
        }
    }
}

/// Faults in the delta's keys before they are sorted under the lock: pages that were written back have been dropped
/// from the process's page table.
fn read_new_keys(segment: &Segment) -> Result<(), Fault> {
    let Some(guard) = segment.lock_installed() else { return Ok(()) };
    let Some(file) = guard.installed().share() else { return Ok(()) };
    let pointers: Vec<Pointer> = guard.installed().delta.pointers().map(|(_, pointer)| pointer).collect();
    drop(guard);
    let _read_around = file.read_around();
    file.keys(pointers.iter().copied()).try_for_each(|key| key.map(drop))
}

/// Returns, for each of the sorted `added` keys, the number of image keys that precede it. It uses binary search if
/// the added keys are few, and otherwise merges the two sequences.
fn positions_in(image: &ImageBuilder, added: &[(u32, Pointer)], file: &SegmentFile) -> Result<Vec<usize>, Fault> {
    let new = file.keys(added.iter().map(|(_, pointer)| *pointer));
    if added.len() * SEARCH_COST < image.len() {
        let position = |key| partition(0..image.len(), |at| Ok(file.follow(image.sorted(at))?.key < key));
        return new.map(|key| key.and_then(position)).collect();
    }
    let mut old = file.keys((0..image.len()).map(|number| image.sorted(number)));
    let (mut next, mut position) = (old.next().transpose()?, 0);
    let mut positions = Vec::with_capacity(added.len());
    for key in new {
        let key = key?;
        while next.is_some_and(|other| other < key) {
            (next, position) = (old.next().transpose()?, position + 1);
        }
        positions.push(position);
    }
    Ok(positions)
}

/// Rolls a copy of the index back to the file's first `length` bytes, which must contain every key of the image.
fn go_back(
    file: &SegmentFile,
    length: u64,
    image: &mut ImageBuilder,
    added: &mut Vec<(u32, Pointer)>,
) -> Result<(), Fault> {
    let then = |pointer: Pointer| -> Result<Option<Pointer>, Fault> {
        if pointer.offset() < length {
            return Ok(Some(pointer));
        }
        Ok(file.version_at(file.follow(pointer)?, length)?.map(|record| record.pointer))
    };
    image.move_pointers(|pointer| {
        then(pointer)?
            .ok_or_else(|| file.damaged(pointer.offset(), "version chain does not reach the record in the index image"))
    })?;
    let older = added.iter().map(|(digest, pointer)| Ok(then(*pointer)?.map(|pointer| (*digest, pointer))));
    *added = older.filter_map(Result::transpose).collect::<Result<_, Fault>>()?;
    Ok(())
}

impl Installed {
    /// Indexes the records between two offsets.
    pub(super) fn index_records(&mut self, from: u64, to: u64) -> Result<(), Fault> {
        let mut offset = from;
        while offset < to {
            offset = self.index_record(offset)?;
        }
        Ok(())
    }

    /// Adopts an image that covers the file up to `covered`. The image is written to a file and mapped so that it uses
    /// no heap memory. It stays in memory if mapping fails, or if it would take reserved space (S6) beyond the
    /// `freed_len` bytes that the caller is about to free.
    pub(super) fn use_image(&mut self, image: ImageBuilder, covered: u64, freed_len: u64) -> Result<(), Fault> {
        let (place, id, generation) = (&self.place, self.id, self.generation);
        let (disk, path) = (place.environment.disk.as_ref(), place.image_path(id, generation));
        let bytes = image.encode(id, generation, place.seed, covered, self.totals);
        let reserved = place.reserved_bytes.load(Ordering::Relaxed);
        let space = disk.free_bytes(&place.images).map_or(u64::MAX, |free| free.saturating_sub(reserved));
        if bytes.len() as u64 > space.max(freed_len) || !write_image(disk, &path, &bytes)? {
            (self.image, self.imaged) = (image.finish().into(), covered);
            return Ok(());
        }
        let opened = install::open_image(place, id, generation, &path).unwrap_or_else(|fault| {
            tracing::warn!(%fault, "cannot map the new index image; keeping it in memory");
            None
        });
        match opened {
            Some((_, _, image)) => {
                (self.image, self.covered, self.image_at) = (image.into(), covered, ImageAt::Images);
                self.imaged = covered;
            }
            None => (self.image, self.imaged) = (image.finish().into(), covered),
        }
        Ok(())
    }

    /// Returns the file length covered by the image in the images directory, if there is one.
    pub(super) fn covered_in_images(&self) -> Option<u64> {
        (self.image_at == ImageAt::Images).then_some(self.covered)
    }

    /// Records that the newest checkpoint, taken at `cut`, now holds this segment's image.
    pub(crate) fn image_is_kept(&mut self, cut: &SegmentCut) {
        // The next checkpoint may miss an image built in the meantime, which costs only time.
        if self.generation == cut.generation && self.covered_in_images().is_some_and(|covered| covered <= cut.length) {
            self.image_at = ImageAt::Checkpoint;
        }
    }
}

/// Writes an image to a new file, in place of one that an earlier attempt has left.
fn create_image(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> std::io::Result<Arc<dyn DiskFile>> {
    let file = recreate(disk, path)?;
    file.allocate(bytes.len() as u64)?;
    file.write_all_at(bytes, 0)?;
    Ok(file)
}

/// Writes an image to a temporary file and renames it to `path`. Returns `false` if the disk is full.
fn write_image(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<bool, Fault> {
    let new_path = path.with_extension("new");
    match create_image(disk, &new_path, bytes).and_then(|_| disk.rename(&new_path, path)) {
        Ok(()) => Ok(true),
        Err(error) if crate::env::is_disk_full(&error) => {
            let _ = disk.remove_file(&new_path);
            Ok(false)
        }
        Err(error) => Err(Fault::io("writing", path)(error)),
    }
}

/// Durably replaces a segment's image in a checkpoint `folder` with one that is built from the records there. If they
/// are corrupt or the disk is full, only removes the image. The caller must prevent concurrent refreshes.
pub(crate) fn replace_image(place: &Place, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault> {
    let disk = place.environment.disk.as_ref();
    let path = folder.join(Place::image_name(id, cut.generation));
    // A checkpoint's folder must never hold a temporary file.
    let new_path = place.image_path(id, cut.generation).with_extension("new");
    let replace = || {
        let (segment, file) = files::open(disk, folder.join(Place::segment_name(id, cut.generation)))?;
        let bytes = check_and_index(place, id, cut, (&segment, file))?;
        let new = create_image(disk, &new_path, &bytes).map_err(Fault::io("writing", &new_path))?;
        new.sync_data().map_err(Fault::sync(&new_path))?;
        // Otherwise the rename could become durable for an earlier file of that name.
        disk.sync_folder(&place.images).map_err(Fault::sync(&place.images))?;
        disk.rename(&new_path, &path).map_err(Fault::io("renaming", &new_path))
    };
    if let Err(fault) = replace() {
        tracing::warn!(%fault, "cannot replace a checkpoint's index image; removing it");
        let _ = disk.remove_file(&new_path);
        disk.remove_file(&path).map_err(Fault::io("removing", &path))?;
    }
    disk.sync_folder(folder).map_err(Fault::sync(folder))
}

impl Segment {
    /// Returns whether the images directory has an image that a checkpoint at `cut` can use: one of the same generation
    /// that covers no more than the cut. The caller must prevent concurrent refreshes of this segment.
    pub(crate) fn has_image_for(&self, cut: &SegmentCut) -> bool {
        self.lock_installed().is_some_and(|guard| {
            let it = guard.installed();
            it.generation == cut.generation && it.covered_in_images().is_some_and(|covered| covered <= cut.length)
        })
    }
}
