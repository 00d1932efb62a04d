//! Sources of segment files that are not in place yet.
//!
//! | source | description | method |
//! | --- | --- | --- |
//! | [`LocalCheckpoint`] | the data directory's own checkpoint | hard link |
//! | [`BackupFolder`] | a checkpoint folder, copied by any program | copy of the verified bytes only |

use super::backup::copy_image;
use super::disk_cache::MAX_UNFLUSHED;
use super::open::MAX_SEGMENTS;
use crate::directory::Directory;
use crate::env::{Disk, DiskFile, Environment, Open};
use crate::error::Fault;
use crate::key::{HASH_VERSION, SegmentId};
use crate::manifest::Manifest;
use crate::segment::{Place, SegmentCut, check_open_file, too_short};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A source of segment files and index images.
pub(super) trait SegmentSource {
    /// Puts a segment's file, as of `cut`, into `folder`. The content is durable afterwards; the directory entry is
    /// not.
    fn bring_segment(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault>;

    /// Puts the segment's index image into `folder`, if the source has one. A corrupt image returns an error and leaves
    /// nothing in the folder; the segment is usable without it.
    fn bring_image(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault>;
}

/// A checkpoint of the data directory itself.
pub(super) struct LocalCheckpoint<'p> {
    pub(super) place: &'p Place,
    pub(super) folder: PathBuf,
}

impl SegmentSource for LocalCheckpoint<'_> {
    fn bring_segment(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault> {
        let name = Place::segment_name(id, cut.generation);
        let (from, to) = (self.folder.join(&name), folder.join(&name));
        self.place.environment.disk.hard_link(&from, &to).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Fault::Refused(format!(
                "{} is missing, and so is {}: the data directory was partly deleted; restore it from a backup",
                to.display(),
                from.display()
            )),
            _ => Fault::io("linking", &from)(error),
        })
    }

    /// Does nothing: a local checkpoint's images are used in place.
    fn bring_image(&self, _: SegmentId, _: &SegmentCut, _: &Path) -> Result<(), Fault> {
        Ok(())
    }
}

/// A copy of a checkpoint folder. Its contents are not trusted until they are verified.
pub(super) struct BackupFolder {
    place: Place,
    folder: PathBuf,
    /// The segments whose image the manifest lists.
    images: BTreeSet<SegmentId>,
    /// Where to look for segment files that `folder` lacks.
    fallback: Option<PathBuf>,
}

impl BackupFolder {
    /// Reads a backup's manifest and checks that every segment file exists and is long enough. Reads no records.
    ///
    /// # Errors
    /// Fails if the folder is not a backup, is incomplete or has another version, on corruption, or on an IO error.
    pub(super) fn open(environment: &Environment, folder: &Path) -> Result<(BackupFolder, Manifest), Fault> {
        BackupFolder::open_with(environment, folder, None)
    }

    /// Like [`BackupFolder::open`], with a second folder to search for segment files.
    pub(super) fn open_with(
        environment: &Environment,
        folder: &Path,
        fallback: Option<PathBuf>,
    ) -> Result<(BackupFolder, Manifest), Fault> {
        let manifest = read_manifest(environment, folder)?;
        let place = super::place(environment, &Directory::at(folder), &manifest.shape, None);
        let backup = BackupFolder { place, folder: folder.to_path_buf(), images: manifest.images.clone(), fallback };
        for (id, cut) in manifest.files() {
            let path = backup.locate(&Place::segment_name(id, cut.generation));
            let file = environment.disk.open(&path, Open::Read).map_err(|error| missing(&path, error))?;
            let len = file.len().map_err(Fault::io("reading", &path))?;
            if len < cut.length {
                return Err(too_short(&path, len, cut.length));
            }
        }
        Ok((backup, manifest))
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    fn locate(&self, name: &str) -> PathBuf {
        let exists = |path: &PathBuf| self.place.environment.disk.metadata(path).is_ok();
        let (own, fallback) = (self.folder.join(name), self.fallback.as_ref().map(|folder| folder.join(name)));
        fallback.filter(|fallback| !exists(&own) && exists(fallback)).unwrap_or(own)
    }
}

fn read_manifest(environment: &Environment, folder: &Path) -> Result<Manifest, Fault> {
    let disk = environment.disk.as_ref();
    let (path, shown) = (Manifest::path(folder), folder.display());
    match disk.metadata(&path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Err(Fault::Refused(match disk.list(folder) {
                Err(_) => format!("there is no folder {shown}"),
                Ok(names) if names.iter().any(|name| name == "FORMAT") => format!(
                    "{shown} is a data directory, not a backup: serve it, add --force-new-cluster to recover its \
                     checkpoint and WAL, or choose a folder in {shown}/checkpoints"
                ),
                Ok(_) => format!("{shown} holds no MANIFEST: it is not a backup, or the copy is incomplete"),
            }));
        }
        result => result.map_err(Fault::io("reading", &path))?,
    };
    let manifest = Manifest::read(disk, folder)?;
    let shape = &manifest.shape;
    if shape.hash_version != HASH_VERSION || !(1..=MAX_SEGMENTS).contains(&shape.segments) {
        return Err(Fault::Refused(format!(
            "{}: the backup has {} segments and hash version {}, but this program has hash version {HASH_VERSION}: \
             use the program that wrote it",
            path.display(),
            shape.segments,
            shape.hash_version
        )));
    }
    Ok(manifest)
}

/// An open file and its path at the time it was opened.
pub(super) type OpenFile = (PathBuf, Arc<dyn DiskFile>);

pub(super) fn open(disk: &dyn Disk, path: PathBuf) -> Result<OpenFile, Fault> {
    let file = disk.open(&path, Open::Read).map_err(Fault::io("opening", &path))?;
    Ok((path, file))
}

/// Reads a segment file and passes each verified chunk and its offset to `write`.
pub(super) fn copy_segment(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    (path, file): &OpenFile,
    mut write: impl FnMut(&[u8], u64) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut at = 0;
    check_open_file(place, id, cut, (path, Arc::clone(file)), &mut |bytes| {
        write(bytes, at)?;
        at += bytes.len() as u64;
        Ok(())
    })?;
    assert_eq!(at, cut.length, "the verified length must equal the cut's length");
    Ok(())
}

/// Verifies and durably copies a segment into a new file. Syncs in steps, so that a WAL on the same disk waits for one
/// step rather than the whole segment.
pub(super) fn copy_to_new(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    from: &OpenFile,
    to: &Path,
) -> Result<(), Fault> {
    let target = place.environment.disk.open(to, Open::CreateNew).map_err(Fault::io("creating", to))?;
    allocate_copy(target.as_ref(), cut.length, to)?;
    let mut synced = 0;
    copy_segment(place, id, cut, from, |bytes, at| {
        if at - synced >= MAX_UNFLUSHED {
            target.sync_data().map_err(Fault::sync(to))?;
            synced = at;
        }
        target.write_all_at(bytes, at).map_err(Fault::io("writing", to))
    })?;
    target.sync_data().map_err(Fault::sync(to))
}

/// Preallocates a copy if the file system supports it. Some backup targets do not, which is safe because the copy is
/// not written through a memory map.
pub(super) fn allocate_copy(file: &dyn DiskFile, len: u64, path: &Path) -> Result<(), Fault> {
    match file.allocate(len) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
        result => result.map_err(Fault::io("extending", path)),
    }
}

fn missing(path: &Path, error: io::Error) -> Fault {
    match error.kind() {
        io::ErrorKind::NotFound => Fault::corrupt(path, 0, "the file is missing: the backup is not complete"),
        _ => Fault::io("opening", path)(error),
    }
}

impl SegmentSource for BackupFolder {
    fn bring_segment(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault> {
        let name = Place::segment_name(id, cut.generation);
        let (from, to) = (self.locate(&name), folder.join(&name));
        copy_to_new(&self.place, id, cut, &open(self.place.environment.disk.as_ref(), from)?, &to)
    }

    fn bring_image(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault> {
        if !self.images.contains(&id) {
            return Ok(());
        }
        let disk = self.place.environment.disk.as_ref();
        let name = Place::image_name(id, cut.generation);
        let (from, to) = (self.folder.join(&name), folder.join(&name));
        let file = match disk.open(&from, Open::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result.map_err(Fault::io("opening", &from))?,
        };
        copy_image(&self.place, id, cut, &(from, file), &to)
    }
}
