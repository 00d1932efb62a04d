//! Backups: copies of a checkpoint outside the data directory.
//!
//! Any program can copy a checkpoint folder. This module copies less: each segment file only up to its length in the
//! cut. It also copies the archive's history before the checkpoint, into the subfolder `archive/`. That history
//! consists of *bases*, which are older checkpoints, and *spans*, which are files of the batches executed after a base.
//! [`repository`] keeps a series of backups that are fetched from a server.

pub mod archive;
pub(crate) mod lazy_restore;
mod outgoing;
pub mod repository;
mod source;
pub mod verify;

pub use outgoing::Outgoing;
pub(crate) use source::BackupFolder;

use crate::backup::archive::{Archive, Base, Span};
use crate::checkpoint::{Checkpoints, PinnedCheckpoint};
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, OpenDirectory};
use crate::env::{Disk, DiskFile, Open};
use crate::error::Fault;
use crate::files;
use crate::pacing::disk_space::DiskSpace;
use crate::pacing::writeback::Writeback;
use crate::position::Instance;
use crate::segment::{Place, SegmentCut, backup_backed_len};
use crate::store::Store;
use source::{copy_image, copy_to_new};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The instances by which a restore advances a cluster. At 10,000 batches a second it needs 4.6 days to use as many.
pub const RESTORE_STEP: u64 = 4_000_000_000;

/// Summary of a completed backup.
#[derive(Debug)]
pub struct BackupInfo {
    /// The last instance included.
    pub instance: Instance,
    /// The number of keys.
    pub keys: u64,
    /// The total size of the segment files, in bytes.
    pub bytes: u64,
    /// Corrupt parts of the archive, which leave gaps in the history.
    pub left_out: Vec<Fault>,
}

/// Copies checkpoints to backups and, during an on-demand restore, segments from a backup.
pub struct Backups {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    writeback: Arc<Writeback>,
    checkpoints: Arc<Checkpoints>,
    archive: Arc<Archive>,
}

impl Backups {
    pub(crate) fn new(
        data: Arc<OpenDirectory>,
        store: Arc<Store>,
        space: Arc<DiskSpace>,
        writeback: Arc<Writeback>,
        checkpoints: Arc<Checkpoints>,
        archive: Arc<Archive>,
    ) -> Backups {
        Backups { data, store, space, writeback, checkpoints, archive }
    }

    /// Pins the newest checkpoint and the archive, for a remote backup.
    pub fn outgoing_backup(&self) -> Result<Outgoing, Fault> {
        Ok(Outgoing::new(&self.data.environment, self.checkpoints.newest_checkpoint()?, Arc::clone(&self.archive)))
    }

    /// Copies the newest checkpoint into a new folder, verifying every record. The manifest is written last, so an
    /// interrupted copy is never mistaken for a backup.
    ///
    /// # Errors
    /// Those of [`Backups::backup_after`].
    pub fn backup(&self, folder: &Path) -> Result<BackupInfo, Fault> {
        self.backup_after(folder, || Ok(()))
    }

    /// Like [`Backups::backup`], but first calls `take_checkpoint`. The call happens only after the folder is created
    /// and the free space is checked, so a refused backup does not rotate the retained checkpoints.
    ///
    /// # Errors
    /// Fails if the folder exists or is inside a data directory, if its disk lacks space, on corruption, or on an IO
    /// error. The partial copy is then removed; newly created parent folders and files added by other programs remain.
    pub fn backup_after(
        &self,
        folder: &Path,
        take_checkpoint: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<BackupInfo, Fault> {
        let disk = self.data.disk();
        if disk.metadata(folder).is_ok() {
            return Err(exists(folder));
        }
        // The checks cannot tell where such a path leads until the missing folders exist.
        if folder.ancestors().any(|above| above.ends_with("..") && disk.metadata(above).is_err()) {
            let shown = folder.display();
            return Err(Fault::Refused(format!(
                "{shown} has \"..\" after a folder that does not exist; use a path without \"..\""
            )));
        }
        if Directory::holds(disk, folder) {
            let shown = folder.display();
            return Err(Fault::Refused(format!("{shown} is inside a data directory; choose a folder outside it")));
        }
        let mut claim = Claim::make(disk, folder, (self.data.environment.random)())?;
        let copied = self.check_disk_space_for_backup(folder, &self.store.segment_cuts(), 0).and_then(|()| {
            take_checkpoint()?;
            // The pin keeps the checkpoint during the copy, which can take minutes, without blocking later checkpoints.
            self.copy_checkpoint(&self.checkpoints.newest_checkpoint()?, &mut claim)
        });
        // A partial copy is useless and may be taking space on the data directory's disk.
        if copied.is_err()
            && let Err(fault) = claim.remove()
        {
            tracing::warn!(%fault, "failed to remove an incomplete backup");
        }
        if let Err(fault) = self.checkpoints.remove_retired_checkpoints() {
            // The backup is still valid, and the next checkpoint retries the removal.
            tracing::warn!(%fault, "failed to remove a retired checkpoint after the backup");
        }
        copied
    }

    /// Refuses a backup of these segments and `more` other bytes unless it leaves the space that writes need, since the
    /// folder may be on the disk of the data directory.
    fn check_disk_space_for_backup(&self, folder: &Path, cuts: &[SegmentCut], more: u64) -> Result<(), Fault> {
        let free = self.data.disk().free_bytes(folder).map_err(Fault::io("checking free space at", folder))?;
        let needed = cuts.iter().map(backup_backed_len).sum::<u64>() + more + self.space.min_free_for_writes();
        if free < needed {
            return Err(Fault::Refused(format!(
                "the disk of {} has {} MiB free, and the backup needs {} MiB; free some space or use another disk",
                folder.display(),
                free >> 20,
                needed.div_ceil(1 << 20)
            )));
        }
        Ok(())
    }

    fn copy_checkpoint(&self, source: &PinnedCheckpoint, claim: &mut Claim<'_>) -> Result<BackupInfo, Fault> {
        let (folder, manifest) = (claim.folder, source.manifest());
        let bytes = manifest.segment_bytes();
        let archive = self.archive.pin();
        let history = archive.timeline.before(manifest.instance);
        let len = |(base, spans): &(&Base, Vec<&Span>)| base.len + spans.iter().map(|span| span.len).sum::<u64>();
        self.check_disk_space_for_backup(folder, &manifest.segments, history.iter().map(len).sum())?;
        let mut images = BTreeSet::new();
        for (id, cut) in manifest.files() {
            let name = Place::segment_name(id, cut.generation);
            copy_to_new(self.store.place(), id, &cut, &source.open(&name)?, &claim.next(&name)?)?;
            // The image is optional, but without it a reader of the backup must scan the whole segment.
            let image = Place::image_name(id, cut.generation);
            if let Ok(source) = source.open(&image) {
                match copy_image(self.store.place(), id, &cut, &source, &claim.next(&image)?) {
                    Err(fault @ Fault::Corrupt { .. }) => tracing::warn!(%fault, "backup skips a corrupt index image"),
                    result => result.map(|()| images.extend(manifest.images.get(&id)))?,
                }
            }
        }
        let left_out = self.copy_history(manifest.instance, claim)?;
        claim.finish(encode_manifest(self.data.disk(), folder, &Manifest { images, ..manifest.clone() })?)?;
        Directory::at(folder).sync_names_above(&self.data.environment)?;
        Ok(BackupInfo { instance: manifest.instance, keys: manifest.keys(), bytes, left_out })
    }

    /// Copies the history before `instance`, and returns the corruption that it met. A backup of the current state
    /// matters more than its history, so that continues at the next base.
    fn copy_history(&self, instance: Instance, claim: &mut Claim<'_>) -> Result<Vec<Fault>, Fault> {
        let (disk, archive) = (self.data.disk(), Directory::at(claim.folder).archive());
        let (mut left_out, mut last_base) = (Vec::new(), None);
        loop {
            // Setting a part aside splits its range.
            let timeline = self.archive.timeline();
            let mut ranges = timeline.before(instance).into_iter();
            let Some((base, spans)) = ranges.find(|(base, _)| Some(base.mark.instance) > last_base) else { break };
            last_base = Some(base.mark.instance);
            claim.check()?;
            claim.has_archive = true;
            let folder = Manifest::folder(&archive, base.mark.instance);
            disk.create_folder(&folder).map_err(Fault::io("creating", &folder))?;
            if let Err(fault) = self.copy_base(base, &folder) {
                left_out.push(self.archive.set_aside(&base.folder, fault)?);
                files::remove_tree(disk, &folder)?;
                continue;
            }
            for span in spans {
                claim.check()?;
                let to = archive.join(span.name());
                if let Err(fault) = span.copy(disk, &to) {
                    left_out.push(self.archive.set_aside(&span.path, fault)?);
                    files::remove_tree(disk, &to)?;
                    break;
                }
            }
        }
        if claim.has_archive {
            disk.sync_folder(&archive).map_err(Fault::sync(&archive))?;
        }
        Ok(left_out)
    }

    fn copy_base(&self, base: &Base, folder: &Path) -> Result<(), Fault> {
        let source = PinnedCheckpoint::of_base(&self.data.environment, &base.folder)?;
        for (id, cut) in source.manifest().files() {
            let name = Place::segment_name(id, cut.generation);
            copy_to_new(self.store.place(), id, &cut, &source.open(&name)?, &folder.join(name))?;
        }
        files::write_atomically(self.data.disk(), &Manifest::path(folder), &source.manifest().encode())
    }
}

/// Encodes the manifest that completes the backup in `folder`. It lists the archive, whose history may have gaps:
/// nothing else would show that a copy has lost a part.
fn encode_manifest(disk: &dyn Disk, folder: &Path, manifest: &Manifest) -> Result<Vec<u8>, Fault> {
    let archive = Directory::at(folder).archive();
    let parts = match disk.list(&archive) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        result => result.map_err(Fault::io("listing", &archive))?,
    };
    Ok(manifest.encode_with_parts(&parts))
}

fn exists(folder: &Path) -> Fault {
    Fault::Refused(format!("{} already exists; choose a new folder", folder.display()))
}

/// An exclusive claim on a backup folder, and the files written to it.
///
/// The folder is identified only by its path. During a long copy an operator may remove it and another backup may
/// recreate it. To detect that, the marker file (`marker`), which later becomes the manifest, holds a random number
/// that is checked before each step.
struct Claim<'a> {
    disk: &'a dyn Disk,
    folder: &'a Path,
    /// The marker file. `mark` is its expected content.
    file: Arc<dyn DiskFile>,
    mark: Vec<u8>,
    /// Whether a write to the marker file failed, leaving its content unknown.
    is_torn: bool,
    files: Vec<PathBuf>,
    /// Whether the subfolder `archive/` was created.
    has_archive: bool,
}

impl<'a> Claim<'a> {
    /// Creates and claims the folder. A concurrent backup may be using the same path.
    fn make(disk: &'a dyn Disk, folder: &'a Path, number: u64) -> Result<Claim<'a>, Fault> {
        disk.create_folder(folder).map_err(Fault::io("creating", folder))?;
        let has_more_than = |count| Ok(disk.list(folder).map_err(Fault::io("listing", folder))?.len() > count);
        let marker = Self::marker(folder);
        if has_more_than(0)? {
            return Err(exists(folder));
        }
        let file = match disk.open(&marker, Open::CreateNew) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Err(exists(folder)),
            // `remove_folder` only removes an empty folder.
            made => made.inspect_err(|_| drop(disk.remove_folder(folder))).map_err(Fault::io("creating", &marker))?,
        };
        let mark = number.to_le_bytes().to_vec();
        let written = file.write_all_at(&mark, 0).map_err(Fault::io("writing", &marker));
        if let Err(fault) = written.and_then(|()| file.sync_data().map_err(Fault::sync(&marker))) {
            drop(file);
            let _ = disk.remove_file(&marker).and_then(|()| disk.remove_folder(folder));
            return Err(fault);
        }
        // A concurrent backup may have completed since the first listing.
        if has_more_than(1)? {
            disk.remove_file(&marker).map_err(Fault::io("removing", &marker))?;
            return Err(exists(folder));
        }
        Ok(Claim { disk, folder, file, mark, is_torn: false, files: vec![marker], has_archive: false })
    }

    fn marker(folder: &Path) -> PathBuf {
        Manifest::path(folder).with_extension("new")
    }

    /// Returns whether `file` exists and has exactly these contents.
    fn holds(&self, file: &Path, bytes: &[u8]) -> Result<bool, Fault> {
        match self.disk.read(file, bytes.len() as u64) {
            Ok(found) => Ok(found == bytes),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(false),
            Err(error) => Err(Fault::reading(file)(error)),
        }
    }

    fn lost(&self) -> Fault {
        let shown = self.folder.display();
        Fault::Refused(format!("{shown} was removed or replaced during the backup; run the backup again"))
    }

    fn check(&self) -> Result<(), Fault> {
        if self.holds(&Self::marker(self.folder), &self.mark)? { Ok(()) } else { Err(self.lost()) }
    }

    /// Checks the claim, then registers and returns the path for a new file called `name`.
    fn next(&mut self, name: &str) -> Result<PathBuf, Fault> {
        self.check()?;
        let path = self.folder.join(name);
        self.files.push(path.clone());
        Ok(path)
    }

    /// Writes the manifest through the original marker file handle, so that it cannot end up in a replaced folder.
    fn finish(&mut self, manifest: Vec<u8>) -> Result<(), Fault> {
        let (marker, path) = (Self::marker(self.folder), Manifest::path(self.folder));
        self.check()?;
        self.is_torn = true;
        self.file.write_all_at(&manifest, 0).map_err(Fault::io("writing", &marker))?;
        (self.mark, self.is_torn) = (manifest, false);
        self.file.sync_data().map_err(Fault::sync(&marker))?;
        // The data files' directory entries must be durable before the manifest's.
        self.disk.sync_folder(self.folder).map_err(Fault::sync(self.folder))?;
        self.check()?;
        self.disk.rename(&marker, &path).map_err(Fault::io("renaming", &marker))?;
        self.files.push(path);
        self.disk.sync_folder(self.folder).map_err(Fault::sync(self.folder))
    }

    /// Removes the backup's files, manifest first, and then the folder unless it contains foreign files.
    fn remove(self) -> Result<(), Fault> {
        let is_others = |file: PathBuf| matches!(self.holds(&file, &self.mark), Ok(false));
        if !self.is_torn && is_others(Self::marker(self.folder)) && is_others(Manifest::path(self.folder)) {
            return Err(self.lost());
        }
        // On a network file system, an open file keeps a directory entry after it is unlinked.
        drop(self.file);
        self.files.iter().rev().try_for_each(|file| files::remove_incrementally(self.disk, file))?;
        if self.has_archive {
            files::remove_tree(self.disk, &Directory::at(self.folder).archive())?;
        }
        self.disk.remove_folder(self.folder).map_err(Fault::io("removing", self.folder))
    }
}
