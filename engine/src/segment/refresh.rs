//! Refreshing: a new image for the present generation, in the background.
//!
//! ```text
//! lock: copy image and delta -- unlock: merge, write the file, map it, index what came since -- lock: the rest, swap
//! ```
//!
//! For a checkpoint it is made as of the cut: each key that was written since goes back along its chain of versions.

use super::file::{RecordFile, SegmentFile};
use super::image::Image;
use super::installed::{ImageAt, Installed};
use super::{Place, Segment, SegmentCut, install};
use crate::env::{Disk, Open};
use crate::error::Fault;
use crate::key::KeyHash;
use std::path::Path;
use std::sync::Arc;

/// Keys in a delta below which no image is made for its sake.
const MIN_DELTA: usize = 1024;
/// Bytes of file after the image, at least, that make a new one worth it.
const MIN_TAIL: u64 = 8 << 20;
/// The same for a checkpoint, which is what a start installs; and for each key: four times what it takes in an image, so that images are a
/// fifth at most of all that is written.
const MIN_CUT_TAIL: u64 = 256 << 10;
const CUT_TAIL_OF_A_KEY: u64 = 48;
/// Keys in a delta from which on no image waits for a checkpoint: they are sorted under the lock.
const LONG_DELTA: usize = 32 << 10;
/// Keys of an image that are read in order in the time of one search among them, at least.
const SEARCH_COST: usize = 10;
/// What is left to index when the lock is taken for the swap, in bytes: some 50 us.
const SWAP_TAIL: u64 = 64 << 10;
/// Rounds of following what was appended meanwhile that usually get there.
const USUAL_ROUNDS: u32 = 4;

/// What may be left for the swap after so many rounds. It becomes more: where a long value is written again and again, every round
/// finds another one.
pub(super) fn swap_tail(rounds: u32) -> u64 {
    SWAP_TAIL << rounds.saturating_sub(USUAL_ROUNDS).min(32)
}

impl Installed {
    /// Whether an image should be made: the delta passes an eighth of the segment, or much came after the image.
    pub fn wants_image(&self) -> bool {
        let (image, delta) = self.index_len();
        let tail = self.length().saturating_sub(self.imaged);
        delta > MIN_DELTA.max((image + delta) / 8) || tail > MIN_TAIL.max(self.length() / 4)
    }

    /// Whether one should be made as of a cut.
    pub fn wants_image_for(&self, cut: &SegmentCut) -> bool {
        let (tail, keys) = (cut.length.saturating_sub(self.imaged), self.image.len() + self.delta.len());
        self.generation == cut.generation && tail > MIN_CUT_TAIL.max(keys as u64 * CUT_TAIL_OF_A_KEY)
    }

    /// Whether one that is wanted can wait until a checkpoint has got the one that is there.
    pub fn can_wait_for_image(&self) -> bool {
        self.delta.len() <= LONG_DELTA.max(self.image.len() / 3)
    }

    /// Length of the file that the image in use covers.
    pub fn imaged(&self) -> u64 {
        self.imaged
    }

    /// Bytes of the file that installing would have to index.
    pub fn tail_after_image(&self) -> u64 {
        self.length() - self.covered.min(self.length())
    }
}

/// Makes a new image of a segment, as of a cut or of now, and puts it in place. Answers `false` where another generation came in between, or the
/// image that there is covers more than the cut.
///
/// # Errors
/// Those of the disk, and damage found in records. The segment goes on with the index that it has.
pub(crate) fn refresh_at(segment: &Segment, cut: Option<&SegmentCut>) -> Result<bool, Fault> {
    NextImage::of(segment, cut)?.map_or(Ok(false), |next| next.put_in_place(segment))
}

/// An image that is made, in memory.
pub(crate) struct NextImage {
    place: Place,
    file: SegmentFile,
    /// What it is of.
    cut: SegmentCut,
    image: Image,
}

impl NextImage {
    /// The first half of [`refresh_at`], which changes nothing.
    pub(crate) fn of(segment: &Segment, cut: Option<&SegmentCut>) -> Result<Option<NextImage>, Fault> {
        read_new_keys(segment)?;
        // What the lock is held for: two copies, some 10 bytes a key.
        let Some(mut guard) = segment.lock_installed() else { return Ok(None) };
        let installed = guard.installed_mut();
        let cut = cut.copied().unwrap_or_else(|| installed.cut());
        if cut.generation != installed.generation || cut.length < installed.imaged {
            return Ok(None);
        }
        installed.sort()?;
        let Some(file) = installed.share() else { return Ok(None) };
        let (place, is_past) = (installed.place.clone(), cut.length < installed.length());
        let mut image = installed.image.snapshot();
        let mut added: Vec<(u32, u64)> =
            (0..installed.delta.len()).map(|number| installed.delta.sorted(number)).collect();
        drop(guard);

        if is_past {
            go_back(&file, cut.length, &mut image, &mut added)?;
        }
        let positions = positions_in(&image, &added, &file)?;
        let image = image.extend(&added, &positions, |offset| {
            Ok::<_, Fault>(KeyHash::of(file.record(offset)?.key, place.seed).digest())
        })?;
        Ok(Some(NextImage { place, file, cut, image }))
    }

    /// The other half.
    pub(crate) fn put_in_place(self, segment: &Segment) -> Result<bool, Fault> {
        let NextImage { place, file, cut: SegmentCut { generation, length: covered, totals }, image } = self;
        let mut new = Installed::empty(&place, segment.id(), generation);
        new.file = RecordFile::Followed(file);
        new.totals = totals;
        new.use_image(image, covered)?;
        let (mut indexed, mut rounds) = (covered, 0);
        loop {
            let Some(mut guard) = segment.lock_installed() else { return Ok(false) };
            let old = guard.installed_mut();
            if old.generation != generation {
                return Ok(false);
            }
            // What is indexed without the lock must not change meanwhile.
            old.show();
            let tail = old.length();
            if tail - indexed <= swap_tail(rounds) {
                new.index_records(indexed, tail)?;
                assert_eq!(new.totals, old.totals, "S3: a new image says what the old index says");
                new.file = std::mem::take(&mut old.file);
                (new.untraced, new.ages) = (old.untraced, std::mem::take(&mut old.ages));
                let old = guard.replace(new, false);
                drop(guard);
                drop(old);
                return Ok(true);
            }
            drop(guard);
            new.index_records(indexed, tail)?;
            (indexed, rounds) = (tail, rounds + 1);
        }
    }
}

/// Reads the delta's keys without the lock, under which they are going to be sorted: what was written back is no longer in the process' page table.
fn read_new_keys(segment: &Segment) -> Result<(), Fault> {
    let Some(guard) = segment.lock_installed() else { return Ok(()) };
    let Some(file) = guard.installed().share() else { return Ok(()) };
    let offsets: Vec<u64> = guard.installed().delta.offsets().map(|(_, offset)| offset).collect();
    drop(guard);
    file.keys(offsets.iter().copied()).try_for_each(|key| key.map(drop))
}

/// For each of these keys, which are in order, how many of the image's come before it.
fn positions_in(image: &Image, added: &[(u32, u64)], file: &SegmentFile) -> Result<Vec<usize>, Fault> {
    let new = file.keys(added.iter().map(|(_, offset)| *offset));
    if added.len() * SEARCH_COST < image.len() {
        return new.map(|key| key.and_then(|key| image.partition(|other| Ok(file.record(other)?.key < key)))).collect();
    }
    let mut old = file.keys((0..image.len()).map(|number| image.offset(image.sorted(number))));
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

/// Makes a copy of an index that of the file's first `length` bytes, which has all keys of its image.
fn go_back(file: &SegmentFile, length: u64, image: &mut Image, added: &mut Vec<(u32, u64)>) -> Result<(), Fault> {
    let then = |offset: u64| -> Result<Option<u64>, Fault> {
        if offset < length {
            return Ok(Some(offset));
        }
        Ok(file.version_at(file.record(offset)?, length)?.map(|record| record.offset))
    };
    image.move_offsets(|offset| {
        then(offset)?.ok_or_else(|| file.damaged(offset, "its versions do not lead back to the one in the image"))
    })?;
    let older = added.iter().map(|(digest, offset)| Ok(then(*offset)?.map(|offset| (*digest, offset))));
    *added = older.filter_map(Result::transpose).collect::<Result<_, Fault>>()?;
    Ok(())
}

impl Installed {
    /// Indexes the file's records from one offset to another.
    pub(super) fn index_records(&mut self, from: u64, to: u64) -> Result<(), Fault> {
        let mut offset = from;
        while offset < to {
            offset = self.index_record(offset)?;
        }
        Ok(())
    }

    /// Takes an image that covers the file up to `covered`: written to a file and mapped, so that it takes no
    /// memory; where the disk is full, or the file can't be mapped, it stays in memory.
    pub(super) fn use_image(&mut self, image: Image, covered: u64) -> Result<(), Fault> {
        let (place, id, generation) = (&self.place, self.id, self.generation);
        let path = place.image_path(id, generation);
        if !write_image(
            place.environment.disk.as_ref(),
            &path,
            &image.encode(id, generation, place.seed, covered, self.totals),
        )? {
            (self.image, self.imaged) = (image, covered);
            return Ok(());
        }
        let opened = install::open_image(place, id, generation, &path).unwrap_or_else(|fault| {
            tracing::warn!(%fault, "a new image can't be mapped, and stays in memory");
            None
        });
        match opened {
            Some((_, _, image)) => {
                (self.image, self.covered, self.image_at) = (image, covered, ImageAt::Images);
                (self.imaged, self.covered_totals, self.is_image_stale) = (covered, self.totals, false);
            }
            None => (self.image, self.imaged) = (image, covered),
        }
        Ok(())
    }

    /// How much the image covers that the folder of images has, if that is right as it is.
    pub(super) fn covered_in_images(&self) -> Option<u64> {
        (self.image_at == ImageAt::Images && !self.is_image_stale).then_some(self.covered)
    }

    /// The newest checkpoint, which is of this cut, has got the image that was there for it.
    pub(crate) fn image_is_kept(&mut self, cut: &SegmentCut) {
        // One that was made since may be lost to the next checkpoint so, which costs only time.
        if self.generation == cut.generation && self.covered_in_images().is_some_and(|covered| covered <= cut.length) {
            self.image_at = ImageAt::Checkpoint;
        }
    }
}

/// Writes the file of an image under its name; answers `false` where the disk is full.
fn write_image(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<bool, Fault> {
    let new_path = path.with_extension("new");
    let write = || -> std::io::Result<()> {
        match disk.remove_file(&new_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = disk.open(&new_path, Open::CreateNew)?;
        file.allocate(bytes.len() as u64)?;
        file.write_all_at(bytes, 0)?;
        disk.rename(&new_path, path)
    };
    match write() {
        Ok(()) => Ok(true),
        Err(error) if crate::env::is_disk_full(&error) => {
            let _ = disk.remove_file(&new_path);
            Ok(false)
        }
        Err(error) => Err(Fault::io("writing", path)(error)),
    }
}

impl Segment {
    /// Whether the folder of images has one that a checkpoint of this cut can use: of its generation, and covering no
    /// more than it. No other image of the segment may be made meanwhile.
    ///
    /// Versions that were overwritten since the image was made are still where it says, but its totals are of
    /// before. They are written anew here, without the lock: since the cut was taken nothing that it names changes, so that they stay right.
    ///
    /// # Errors
    /// Faults of the disk, damage.
    pub(crate) fn has_image_for(&self, cut: &SegmentCut) -> Result<bool, Fault> {
        let Some(guard) = self.lock_installed() else { return Ok(false) };
        let it = guard.installed();
        if it.generation != cut.generation || it.image_at != ImageAt::Images || it.covered > cut.length {
            return Ok(false);
        }
        if !it.is_image_stale {
            return Ok(true);
        }
        let (path, totals) = (it.place.image_path(it.id, it.generation), it.covered_totals);
        let disk = Arc::clone(&it.place.environment.disk);
        drop(guard);
        let bytes = match disk.read(&path, u64::MAX) {
            // Another state has taken the place of this one.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            result => result.map_err(Fault::io("reading", &path))?,
        };
        let bytes = Image::with_totals(bytes, totals).map_err(|what| Fault::corrupt(&path, 0, what))?;
        let is_written = write_image(disk.as_ref(), &path, &bytes)?;
        if let Some(mut guard) = self.lock_installed().filter(|guard| guard.installed().generation == cut.generation) {
            guard.installed_mut().is_image_stale = !is_written;
        }
        Ok(is_written)
    }
}
