//! Reads backups, which any program may have copied, and copies only the verified bytes of their files.
//!
//! A restore opens a `BackupFolder` and copies one segment after another. Taking a backup uses the same functions
//! (`copy_to_new`, `copy_image`), with a checkpoint as their source.

use crate::backup::archive::{Point, Points};
use crate::directory::create::MAX_SEGMENTS;
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, MAX_SEGMENT_LEN, place};
use crate::env::{Environment, Open};
use crate::error::Fault;
use crate::files::{self, OpenFile, allocate_copy, copy};
use crate::key::{HASH_VERSION, SegmentId};
use crate::pacing::writeback::MAX_UNFLUSHED;
use crate::segment::{Place, SegmentCut, check_image_file, check_open_file, too_short};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A copy of a checkpoint folder. Its contents are not trusted until they are verified.
pub(crate) struct BackupFolder {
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
    pub(crate) fn open(environment: &Environment, folder: &Path) -> Result<(BackupFolder, Manifest), Fault> {
        let (backup, manifest) = BackupFolder::open_unchecked(environment, folder, None)?;
        backup.check_lengths(&manifest)?;
        Ok((backup, manifest))
    }

    /// Reads only a backup's manifest. `fallback` is a second folder to search for segment files.
    pub(crate) fn open_unchecked(
        environment: &Environment,
        folder: &Path,
        fallback: Option<PathBuf>,
    ) -> Result<(BackupFolder, Manifest), Fault> {
        let manifest = read_manifest(environment, folder)?;
        let place = place(environment, &Directory::at(folder), &manifest.shape);
        let backup = BackupFolder { place, folder: folder.to_path_buf(), images: manifest.images.clone(), fallback };
        Ok((backup, manifest))
    }

    /// Checks that every segment file exists and is long enough.
    pub(crate) fn check_lengths(&self, manifest: &Manifest) -> Result<(), Fault> {
        for (id, cut) in manifest.files() {
            let (path, file) = self.open_segment(id, &cut)?;
            let len = file.len().map_err(Fault::reading(&path))?;
            if len < cut.length {
                return Err(too_short(&path, len, cut.length));
            }
        }
        Ok(())
    }

    fn open_segment(&self, id: SegmentId, cut: &SegmentCut) -> Result<OpenFile, Fault> {
        let path = self.locate(&Place::segment_name(id, cut.generation));
        let file = self.place.environment.disk.open(&path, Open::Read).map_err(|error| missing(&path, error))?;
        Ok((path, file))
    }

    /// Verifies a segment's file, as of `cut`.
    pub(crate) fn check_segment(&self, id: SegmentId, cut: &SegmentCut) -> Result<(), Fault> {
        copy_segment(&self.place, id, cut, &self.open_segment(id, cut)?, |_, _| Ok(()))
    }

    pub(crate) fn place(&self) -> &Place {
        &self.place
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Copies a segment's file, as of `cut`, into `folder`. The content is durable afterwards; the directory entry is
    /// not.
    pub(crate) fn restore_segment(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault> {
        let to = folder.join(Place::segment_name(id, cut.generation));
        copy_to_new(&self.place, id, cut, &self.open_segment(id, cut)?, &to)
    }

    /// Copies the segment's index image into `folder`, if the backup has one. A corrupt image returns an error and
    /// leaves nothing in the folder; the segment is usable without it.
    pub(crate) fn restore_image(&self, id: SegmentId, cut: &SegmentCut, folder: &Path) -> Result<(), Fault> {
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

    /// Returns the path of a segment file, which may not exist.
    pub(crate) fn locate(&self, name: &str) -> PathBuf {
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
        result => result.map_err(Fault::reading(&path))?,
    };
    let manifest = Manifest::read(disk, folder)?;
    check_manifest(&manifest, &path)?;
    Ok(manifest)
}

/// Checks that this program can hold the state that a manifest describes. `path` names it in the error.
pub(super) fn check_manifest(manifest: &Manifest, path: &Path) -> Result<(), Fault> {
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
    let is_possible = |cut: &SegmentCut| cut.length <= MAX_SEGMENT_LEN && cut.totals.live_records <= cut.length;
    match manifest.segments.iter().find(|cut| !is_possible(cut)) {
        Some(cut) => Err(Fault::corrupt(path, 0, format!("no segment can have {cut}"))),
        None => Ok(()),
    }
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

fn missing(path: &Path, error: io::Error) -> Fault {
    match error.kind() {
        io::ErrorKind::NotFound => {
            Fault::corrupt(path, 0, "the file is missing: the backup or checkpoint is not complete")
        }
        _ => Fault::io("opening", path)(error),
    }
}

/// Copies an index image durably and verifies it. If the source is corrupt or unreadable, removes the copy and returns
/// [`Fault::Corrupt`].
pub(super) fn copy_image(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    source: &OpenFile,
    to: &Path,
) -> Result<(), Fault> {
    let (disk, (from, _)) = (place.environment.disk.as_ref(), source);
    // Verify the copy rather than the source: the source's file system may not be safe to memory-map.
    let damage = match copy(disk, source, to).and_then(|()| check_image_file(place, id, cut.generation, to)) {
        Err(Fault::Corrupt { offset, what, .. }) => Fault::corrupt(from, offset, what),
        Err(Fault::Io { path, source, .. }) if path == *from => {
            Fault::corrupt(from, 0, format!("the file is unreadable: {source}"))
        }
        result => return result.map(drop),
    };
    files::remove_incrementally(disk, to)?;
    Err(damage)
}

impl Points {
    /// Opens a backup, to be read like a point. It may belong to any cluster, and is read as if it had all slots.
    ///
    /// # Errors
    /// Fails if the folder is not a complete backup of a supported version, or on an IO error.
    pub fn open_backup(&self, folder: &Path) -> Result<Arc<Point>, Fault> {
        self.adopt(folder, |environment| {
            let (_, mut manifest) = BackupFolder::open(environment, folder)?;
            manifest.settings.ownership = Arc::default();
            Ok(manifest)
        })
    }
}
