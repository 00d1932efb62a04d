//! Fills a folder with the segment files of a server's checkpoint, fetching only the 1 MiB blocks that are not here
//! yet.
//!
//! The server is the `Source`. For each segment, `Fetch::segment` finds a local file that may hold a part of it,
//! compares the two (`compare`), writes what is missing (`fill`), and verifies the result (`verify`). If all blocks of
//! the local file are equal, it is reused. Otherwise a new file is written:
//!
//! ```text
//! local file:  | equal | equal | eq|                  linked; the rest is appended
//! local file:  | equal | other | eq|                  a new file: equal blocks are copied, the others fetched
//! source:      |       |       |       |       |  |
//! ```
//!
//! The local file comes from an interrupted run or from the previous backup. Its name proves nothing, since replicas
//! lay out their files differently and disks corrupt them, so every block is compared by its hash. A file that may be
//! shared with a backup only ever grows at its end, and each backup ignores the bytes beyond its own length.
//!
//! Index images (the files of the segments' indexes) are never fetched. They are linked from the previous backup, or
//! built from the records while those are verified.

use super::remove_files;
use crate::checkpoint::{BLOCK_HASH_LEN, BLOCK_LEN, MAX_HASHED, block_hash};
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, place};
use crate::env::{Disk, DiskFile, Environment, Open};
use crate::error::Fault;
use crate::files;
use crate::key::SegmentId;
use crate::segment::{Place, SegmentCut, check_and_index, check_open_file, check_segment_file, covered_by_image};
use crate::segment::{backup_backed_len, is_image_due};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The most bytes requested from the source at once.
pub(super) const FETCH_STEP: u64 = 8 * BLOCK_LEN;
/// The most files whose requests are sent together. They fit in the buffer of a socket.
const MAX_ANNOUNCED: usize = 64;
/// The most bytes that they read, which an interruption loses.
const MAX_READ_AHEAD: u64 = BLOCK_LEN / 2;

/// A range of a segment's file.
pub type Part = (SegmentId, Range<u64>);

/// The server that is being backed up. Each method is a request to its `Outgoing`. Its answers are not trusted.
pub trait Source {
    /// An error of the source or of the repository.
    type Error: From<Fault>;

    /// Returns an id of its cluster that differs even between two restores of one backup, if it has one.
    fn origin(&self) -> Option<u64> {
        None
    }

    /// Announces the calls of `hashes` and `read` that will probably follow, so that they can share a round trip.
    ///
    /// # Errors
    /// Fails if the source is unavailable.
    fn expect(&mut self, _hashes: &[Part], _reads: &[Part]) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Returns the hashes that [`PinnedCheckpoint::hashes`](crate::engine::PinnedCheckpoint::hashes) computes for at
    /// most [`MAX_HASHED`] bytes of a segment file.
    ///
    /// # Errors
    /// Fails if the source is unavailable.
    fn hashes(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Self::Error>;

    /// Returns what [`Outgoing::list`](crate::engine::Outgoing::list) does.
    ///
    /// # Errors
    /// Fails if the source is unavailable.
    fn list(&mut self) -> Result<Vec<u8>, Self::Error>;

    /// Does what [`Outgoing::open`](crate::engine::Outgoing::open) does.
    ///
    /// # Errors
    /// Fails if the source is unavailable.
    fn open(&mut self, index: usize) -> Result<Vec<u8>, Self::Error>;

    /// Returns up to 8 MiB of a segment file, or of the opened span (a file of archived batches).
    ///
    /// # Errors
    /// Fails if the source is unavailable.
    fn read(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Self::Error>;
}

/// The backup that a new one shares files with.
pub(super) struct Previous {
    pub(super) folder: PathBuf,
    pub(super) manifest: Manifest,
}

/// What a fetch did.
#[derive(Default)]
pub(super) struct Fetched {
    /// The bytes read from the source.
    pub(super) bytes: u64,
    /// The segments that have an image.
    pub(super) images: BTreeSet<SegmentId>,
    /// Corruption in the previous backup.
    pub(super) damage: Vec<Fault>,
}

/// A local file that may hold part of a segment.
#[derive(Default)]
struct Local {
    file: Option<Arc<dyn DiskFile>>,
    len: u64,
    /// The offsets of the blocks that differ from the source's.
    differing: BTreeSet<u64>,
}

pub(super) struct Fetch<'a> {
    disk: &'a dyn Disk,
    place: Place,
    folder: &'a Path,
    manifest: &'a Manifest,
    previous: Option<Previous>,
    progress: &'a dyn Fn(u64, u64),
    /// The bytes of the finished segments, and of all segments.
    done: u64,
    total: u64,
    fetched: Fetched,
}

impl<'a> Fetch<'a> {
    pub(super) fn new(
        environment: &'a Environment,
        folder: &'a Path,
        manifest: &'a Manifest,
        previous: Option<Previous>,
        progress: &'a dyn Fn(u64, u64),
    ) -> Fetch<'a> {
        let (disk, place) = (environment.disk.as_ref(), place(environment, &Directory::at(folder), &manifest.shape));
        let (total, fetched) = (manifest.segment_bytes(), Fetched::default());
        Fetch { disk, place, folder, manifest, previous, progress, done: 0, total, fetched }
    }

    /// Leaves every file in the folder verified and synced. The directory entries are not synced.
    pub(super) fn run<S: Source>(mut self, source: &mut S) -> Result<Fetched, S::Error> {
        let (disk, folder, manifest) = (self.disk, self.folder, self.manifest);
        disk.create_folder(folder).map_err(Fault::io("creating", folder))?;
        if !disk.metadata(folder).map_err(Fault::io("inspecting", folder))?.is_folder {
            return Err(Fault::Refused(format!("{} is a symbolic link; remove it", folder.display())).into());
        }
        let wanted: BTreeSet<String> =
            manifest.files().map(|(id, cut)| Place::segment_name(id, cut.generation)).collect();
        remove_files(disk, folder, |name| !wanted.contains(name))?;
        self.check_disk_space()?;
        let (files, mut announced) = (Vec::from_iter(manifest.files()), 0);
        for (index, (id, cut)) in files.iter().enumerate() {
            if index >= announced {
                announced = index + self.announce(&files[index..], source)?;
            }
            self.segment(*id, cut, source)?;
            self.done += cut.length;
            (self.progress)(self.done, self.total);
        }
        Ok(self.fetched)
    }

    /// Announces the requests for as many of the first `files` as the limits allow. Returns their number.
    fn announce<S: Source>(&self, files: &[(SegmentId, SegmentCut)], source: &mut S) -> Result<usize, S::Error> {
        let (mut hashes, mut reads, mut hashed, mut read, mut count) = (Vec::new(), Vec::new(), 0, 0, 0);
        for (id, cut) in files.iter().take(MAX_ANNOUNCED) {
            let paths = [self.folder.join(Place::segment_name(*id, cut.generation))];
            let mut paths = paths.into_iter().chain(self.previous_file(*id, cut).map(|(path, _)| path));
            let here = paths.find_map(|path| self.disk.metadata(&path).ok()).map_or(0, |it| it.len.min(cut.length));
            (hashed, read) = (hashed + here, read + cut.length - here);
            if hashed > FETCH_STEP || read > MAX_READ_AHEAD {
                break;
            }
            hashes.extend((here > 0).then_some((*id, 0..here)));
            reads.extend((here < cut.length).then_some((*id, here..cut.length)));
            count += 1;
        }
        source.expect(&hashes, &reads).map(|()| count)
    }

    /// Refuses a backup that cannot fit even if every local file can be shared, so that it does not fill the disk.
    fn check_disk_space(&self) -> Result<(), Fault> {
        let lacking = |(id, cut): (SegmentId, SegmentCut)| {
            let resumed = self.disk.metadata(&self.folder.join(Place::segment_name(id, cut.generation)));
            match resumed.map(|it| it.len).ok().or_else(|| self.previous_file(id, &cut).map(|(_, old)| old.length)) {
                Some(len) => cut.length.saturating_sub(len),
                None => backup_backed_len(&cut),
            }
        };
        let needed: u64 = self.manifest.files().map(lacking).sum();
        let free = self.disk.free_bytes(self.folder).map_err(Fault::io("checking free space at", self.folder))?;
        if free < needed {
            return Err(Fault::Refused(format!(
                "the disk of {} has {} MiB free, and the backup needs {} MiB; free some space or use another disk",
                self.folder.display(),
                free >> 20,
                needed.div_ceil(1 << 20)
            )));
        }
        Ok(())
    }

    /// Returns the previous backup's file of the same name, and its cut.
    fn previous_file(&self, id: SegmentId, cut: &SegmentCut) -> Option<(PathBuf, SegmentCut)> {
        let previous = self.previous.as_ref()?;
        let old = previous.manifest.segments.get(id.index())?;
        let path = previous.folder.join(Place::segment_name(id, cut.generation));
        ((old.generation, old.file) == (cut.generation, cut.file) && old.length > 0).then_some((path, *old))
    }

    /// Makes one segment's file complete, synced and verified.
    fn segment<S: Source>(&mut self, id: SegmentId, cut: &SegmentCut, source: &mut S) -> Result<(), S::Error> {
        let (disk, path) = (self.disk, self.folder.join(Place::segment_name(id, cut.generation)));
        let previous = self.previous_file(id, cut);
        let is_resumed = disk.metadata(&path).is_ok();
        // Without hard links, the previous backup's file is copied.
        let is_in_place = is_resumed || previous.as_ref().is_some_and(|(from, _)| disk.hard_link(from, &path).is_ok());
        let from = if is_in_place { Some(&path) } else { previous.as_ref().map(|(from, _)| from) };
        let local = match from.and_then(|from| disk.open(from, Open::Read).ok()) {
            Some(file) => self.compare(id, cut, file, source)?,
            None => Local::default(),
        };
        // Whether the source's file continues the previous backup's. If not, that backup may be corrupt.
        let is_extension =
            local.differing.is_empty() && previous.as_ref().is_some_and(|(_, old)| old.length <= local.len);
        if let Some((from, old)) = previous.as_ref().filter(|_| !is_extension) {
            self.fetched.damage.extend(check_segment_file(&self.place, id, old, from, &mut |_| Ok(())).err());
        }

        // A backup may share the local file, so it is kept only if no byte of it must change.
        let kept = match is_in_place && local.differing.is_empty() {
            true if local.len >= cut.length => local.file.clone(),
            true => disk.open(&path, Open::ReadWrite).ok(),
            false => None,
        };
        let (file, start) = match kept {
            Some(file) => (file, local.len),
            None => {
                files::remove_tree(disk, &path)?;
                (disk.open(&path, Open::CreateNew).map_err(Fault::io("creating", &path))?, 0)
            }
        };
        self.fill(id, start..cut.length, &local, (&path, file.as_ref()), source)?;

        // Only a file that was just proved to extend the previous backup's can use that backup's image.
        let has_image = is_extension && !is_resumed && self.link_image(id, cut);
        let finished =
            file.sync_data().map_err(Fault::sync(&path)).and_then(|()| self.verify(id, cut, &path, has_image));
        if finished.is_err() {
            // A later run must not build on bytes that are invalid, or that a failed sync may have lost.
            let _ = (start < cut.length).then(|| file.truncate(start));
            let _ = disk.remove_file(&path);
        }
        Ok(finished?)
    }

    /// Finds the blocks of a local file that differ from the source's. An unreadable block differs.
    fn compare<S: Source>(
        &self,
        id: SegmentId,
        cut: &SegmentCut,
        file: Arc<dyn DiskFile>,
        source: &mut S,
    ) -> Result<Local, S::Error> {
        let Ok(len) = file.len() else { return Ok(Local::default()) };
        let (mut differing, mut bytes) = (BTreeSet::new(), Vec::new());
        for range in steps(0..len.min(cut.length), MAX_HASHED) {
            let hashes = source.hashes(id, range.clone())?;
            let mut hashes = hashes.chunks(BLOCK_HASH_LEN);
            for block in steps(range, BLOCK_LEN) {
                bytes.resize((block.end - block.start) as usize, 0);
                let own = file.read_exact_at(&mut bytes, block.start).map(|()| block_hash(&bytes, self.place.seed));
                let theirs = hashes.next();
                if !own.is_ok_and(|own| theirs == Some(&own[..])) {
                    differing.insert(block.start);
                }
            }
        }
        Ok(Local { file: Some(file), len, differing })
    }

    /// Writes a range of a segment file in order, from the local file where it is equal and otherwise from the source.
    fn fill<S: Source>(
        &mut self,
        id: SegmentId,
        Range { start: mut at, end }: Range<u64>,
        local: &Local,
        (path, file): (&Path, &dyn DiskFile),
        source: &mut S,
    ) -> Result<(), S::Error> {
        let is_here = |at: u64| at < local.len && !local.differing.contains(&at);
        while at < end {
            let bytes = match &local.file {
                Some(from) if is_here(at) => {
                    let mut bytes = vec![0; (local.len.min(end) - at).min(BLOCK_LEN) as usize];
                    from.read_exact_at(&mut bytes, at).map_err(Fault::io("copying a local block to", path))?;
                    bytes
                }
                _ => {
                    let limit = end.min(at + FETCH_STEP);
                    let until = steps(at..limit, BLOCK_LEN).map(|block| block.start).find(|at| is_here(*at));
                    let range = at..until.unwrap_or(limit);
                    let bytes = source.read(id, range.clone())?;
                    if bytes.len() as u64 != range.end - at {
                        let (sent, wanted) = (bytes.len(), range.end - at);
                        return Err(Fault::InvalidPeerData(format!(
                            "the server sent {sent} bytes instead of {wanted}"
                        ))
                        .into());
                    }
                    self.fetched.bytes += bytes.len() as u64;
                    bytes
                }
            };
            file.write_all_at(&bytes, at).map_err(Fault::io("writing", path))?;
            at += bytes.len() as u64;
            (self.progress)(self.done + at, self.total);
        }
        Ok(())
    }

    /// Links the previous backup's image if it is intact and still covers enough. Returns whether it did.
    fn link_image(&mut self, id: SegmentId, cut: &SegmentCut) -> bool {
        let Some(previous) = self.previous.as_ref().filter(|it| it.manifest.images.contains(&id)) else { return false };
        let name = Place::image_name(id, cut.generation);
        let from = previous.folder.join(&name);
        let covered = covered_by_image(&self.place, id, cut.generation, &from).unwrap_or_else(|fault| {
            self.fetched.damage.push(fault);
            None
        });
        let tail = covered.and_then(|covered| cut.length.checked_sub(covered));
        tail.is_some_and(|tail| !is_image_due(tail, cut.totals.live_records))
            && self.disk.hard_link(&from, &self.folder.join(name)).is_ok()
    }

    /// Verifies every record of a segment file, and writes an image if it needs one.
    fn verify(&mut self, id: SegmentId, cut: &SegmentCut, path: &Path, has_image: bool) -> Result<(), Fault> {
        let invalid = |fault| match fault {
            Fault::Corrupt { offset, what, .. } => Fault::InvalidPeerData(format!(
                "the server's file {} is damaged at offset {offset}: {what}; back up another replica, and check this \
                 one with skink verify",
                Place::segment_name(id, cut.generation)
            )),
            fault => fault,
        };
        let file = (path, self.disk.open(path, Open::Read).map_err(Fault::io("opening", path))?);
        let needs_image = !has_image && is_image_due(cut.length, cut.totals.live_records);
        if needs_image {
            let image = check_and_index(&self.place, id, cut, file).map_err(invalid)?;
            let path = self.folder.join(Place::image_name(id, cut.generation));
            let file = self.disk.open(&path, Open::CreateNew).map_err(Fault::io("creating", &path))?;
            file.write_all_at(&image, 0).map_err(Fault::io("writing", &path))?;
            file.sync_data().map_err(Fault::sync(&path))?;
        } else {
            check_open_file(&self.place, id, cut, file, &mut |_| Ok(())).map_err(invalid)?;
        }
        if has_image || needs_image {
            self.fetched.images.insert(id);
        }
        Ok(())
    }
}

/// Splits a range into consecutive ranges of at most `step` bytes.
pub(super) fn steps(range: Range<u64>, step: u64) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(step as usize).map(move |start| start..range.end.min(start + step))
}
