//! Backup: a checkpoint, copied elsewhere.
//!
//! A checkpoint's folder can be copied by any program. This copies less: each segment file up to the length that counts.

use super::lender::lent_len;
use super::source::{OpenFile, allocate_copy, copy_to_new};
use super::{Engine, PinnedCheckpoint};
use crate::directory::Directory;
use crate::env::{Disk, DiskFile, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::manifest::Manifest;
use crate::position::Instance;
use crate::segment::{Place, SegmentCut, check_image_file};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes that are copied at a time.
const COPY_STEP: usize = 1 << 20;

/// What a backup holds.
#[derive(Debug, Clone, Copy)]
pub struct BackupInfo {
    /// The last instance that is in it.
    pub instance: Instance,
    /// Keys in it.
    pub live_records: u64,
    /// Bytes of its segment files.
    pub bytes: u64,
}

impl Engine {
    /// Copies the newest checkpoint into a folder that does not exist yet, and checks every record on the way. The manifest
    /// comes last, so that a copy that was cut short is no backup.
    ///
    /// # Errors
    /// The folder exists, or would be inside of a data directory; its disk has no room; damage; faults of the disk. Nothing is left then, but folders that were made above it, and what others have put there.
    pub fn backup(&self, folder: &Path) -> Result<BackupInfo, Fault> {
        self.backup_after(folder, || Ok(()))
    }

    /// The same, after calling `take_checkpoint`. That happens only once the folder is created and its disk is known to have
    /// room, so a refused backup does not rotate the kept checkpoints.
    ///
    /// # Errors
    /// Those of [`Engine::backup`] and of `take_checkpoint`.
    pub fn backup_after(
        &self,
        folder: &Path,
        take_checkpoint: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<BackupInfo, Fault> {
        let disk = self.environment.disk.as_ref();
        if disk.metadata(folder).is_ok() {
            return Err(exists(folder));
        }
        // Once its folders are made, it could lead anywhere.
        if folder.ancestors().any(|above| above.ends_with("..") && disk.metadata(above).is_err()) {
            let shown = folder.display();
            return Err(Fault::Refused(format!(
                "{shown} goes up from a folder that does not exist; name it without \"..\""
            )));
        }
        if Directory::holds(disk, folder) {
            let shown = folder.display();
            return Err(Fault::Refused(format!(
                "{shown} would be inside of a data directory; name a folder elsewhere"
            )));
        }
        let mut claim = Claim::make(disk, folder, (self.environment.random)())?;
        let copied = self.check_room_for_backup(folder, &self.segment_cuts()).and_then(|()| {
            take_checkpoint()?;
            // It stays while it is copied, which takes minutes where the state is large; later checkpoints don't wait for that.
            self.copy_checkpoint(&self.newest_checkpoint()?, &mut claim)
        });
        // It may be on the disk of the data directory, and is of no use.
        if copied.is_err()
            && let Err(fault) = claim.remove()
        {
            tracing::warn!(%fault, "what there is of a backup that failed can't be removed");
        }
        if let Err(fault) = self.drop_unread_folders() {
            // The backup is good all the same, and the next checkpoint tries again.
            tracing::warn!(%fault, "the checkpoint that was copied can't be removed");
        }
        copied
    }

    fn check_room_for_backup(&self, folder: &Path, cuts: &[SegmentCut]) -> Result<(), Fault> {
        let free = self.environment.disk.free_bytes(folder).map_err(Fault::io("looking at", folder))?;
        let needed = cuts.iter().map(lent_len).sum::<u64>() + self.room_for_writes();
        if free < needed {
            return Err(Fault::Refused(format!(
                "the disk of {} has {} MiB free, and the backup needs {} MiB; make room, or name a folder on another one",
                folder.display(),
                free >> 20,
                needed.div_ceil(1 << 20)
            )));
        }
        Ok(())
    }

    fn copy_checkpoint(&self, source: &PinnedCheckpoint, claim: &mut Claim<'_>) -> Result<BackupInfo, Fault> {
        let (folder, manifest) = (claim.folder, source.manifest());
        let bytes: u64 = manifest.files().map(|(_, cut)| cut.length).sum();
        self.check_room_for_backup(folder, &manifest.segments)?;
        for (id, cut) in manifest.files() {
            let name = Place::segment_name(id, cut.generation);
            copy_to_new(&self.place, id, &cut, &source.open(&name)?, &claim.next(&name)?)?;
            // Whoever reads from the backup needs it, or all of the segment. There need not be one.
            let image = Place::image_name(id, cut.generation);
            if let Ok(source) = source.open(&image) {
                match copy_image(&self.place, id, &cut, &source, &claim.next(&image)?) {
                    Err(fault @ Fault::Corrupt { .. }) => tracing::warn!(%fault, "the backup does without this image"),
                    result => result?,
                }
            }
        }
        claim.finish(manifest.encode())?;
        Directory::at(folder).sync_names_above(&self.environment)?;
        Ok(BackupInfo { instance: manifest.instance, live_records: manifest.live_records(), bytes })
    }
}

fn exists(folder: &Path) -> Fault {
    Fault::Refused(format!("{} exists already; name a new folder", folder.display()))
}

/// A backup's folder, and what it has put there. It is known by its path alone, and a copy takes minutes: somebody may remove it meanwhile, and
/// another backup may make it again. So its *sign*, the file that becomes the manifest, holds a number until then, which is looked at before each step.
struct Claim<'a> {
    disk: &'a dyn Disk,
    folder: &'a Path,
    /// The sign, and what it holds.
    file: Arc<dyn DiskFile>,
    mark: Vec<u8>,
    /// A write to it has failed: what it holds is not known.
    is_torn: bool,
    files: Vec<PathBuf>,
}

impl<'a> Claim<'a> {
    /// Makes the folder. Another backup may have the same name.
    fn make(disk: &'a dyn Disk, folder: &'a Path, number: u64) -> Result<Claim<'a>, Fault> {
        disk.create_folder(folder).map_err(Fault::io("creating", folder))?;
        let has_more_than = |count| Ok(disk.list(folder).map_err(Fault::io("listing", folder))?.len() > count);
        let sign = Self::sign(folder);
        if has_more_than(0)? {
            return Err(exists(folder));
        }
        let file = match disk.open(&sign, Open::CreateNew) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Err(exists(folder)),
            // Only an empty one goes so.
            made => made.inspect_err(|_| drop(disk.remove_folder(folder))).map_err(Fault::io("creating", &sign))?,
        };
        let mark = number.to_le_bytes().to_vec();
        let written = file.write_all_at(&mark, 0).map_err(Fault::io("writing", &sign));
        if let Err(fault) = written.and_then(|()| file.sync_data().map_err(Fault::sync(&sign))) {
            drop(file);
            let _ = disk.remove_file(&sign).and_then(|()| disk.remove_folder(folder));
            return Err(fault);
        }
        // The other one may have come to its end meanwhile.
        if has_more_than(1)? {
            disk.remove_file(&sign).map_err(Fault::io("removing", &sign))?;
            return Err(exists(folder));
        }
        Ok(Claim { disk, folder, file, mark, is_torn: false, files: vec![sign] })
    }

    fn sign(folder: &Path) -> PathBuf {
        Manifest::path(folder).with_extension("new")
    }

    fn holds(&self, file: &Path, bytes: &[u8]) -> Result<bool, Fault> {
        match self.disk.read(file, bytes.len() as u64) {
            Ok(found) => Ok(found == bytes),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(false),
            Err(error) => Err(Fault::io("reading", file)(error)),
        }
    }

    fn lost(&self) -> Fault {
        let shown = self.folder.display();
        Fault::Refused(format!("{shown} was removed or replaced while the backup was made; take it again"))
    }

    fn check(&self) -> Result<(), Fault> {
        if self.holds(&Self::sign(self.folder), &self.mark)? { Ok(()) } else { Err(self.lost()) }
    }

    /// Where a file of this name is to be made.
    fn next(&mut self, name: &str) -> Result<PathBuf, Fault> {
        self.check()?;
        let path = self.folder.join(name);
        self.files.push(path.clone());
        Ok(path)
    }

    /// Writes the manifest. Through the file that was made at the beginning: in a folder that was replaced, that reaches nobody.
    fn finish(&mut self, manifest: Vec<u8>) -> Result<(), Fault> {
        let (sign, path) = (Self::sign(self.folder), Manifest::path(self.folder));
        self.check()?;
        self.is_torn = true;
        self.file.write_all_at(&manifest, 0).map_err(Fault::io("writing", &sign))?;
        (self.mark, self.is_torn) = (manifest, false);
        self.file.sync_data().map_err(Fault::sync(&sign))?;
        // The names of all files, before the one that says that they are there.
        self.disk.sync_folder(self.folder).map_err(Fault::sync(self.folder))?;
        self.check()?;
        self.disk.rename(&sign, &path).map_err(Fault::io("renaming", &sign))?;
        self.files.push(path);
        self.disk.sync_folder(self.folder).map_err(Fault::sync(self.folder))
    }

    /// Removes its files, the manifest first, and the folder unless others have put something there.
    fn remove(self) -> Result<(), Fault> {
        let is_others = |file: PathBuf| matches!(self.holds(&file, &self.mark), Ok(false));
        if !self.is_torn && is_others(Self::sign(self.folder)) && is_others(Manifest::path(self.folder)) {
            return Err(self.lost());
        }
        // Over a network, a file that is open keeps a name.
        drop(self.file);
        self.files.iter().rev().try_for_each(|file| crate::files::remove_gently(self.disk, file))?;
        self.disk.remove_folder(self.folder).map_err(Fault::io("removing", self.folder))
    }
}

/// Copies a segment's image, durably, and checks it. One that is damaged or can't be read is [`Fault::Corrupt`], and leaves nothing behind.
pub(super) fn copy_image(
    place: &Place,
    id: SegmentId,
    cut: &SegmentCut,
    source: &OpenFile,
    to: &Path,
) -> Result<(), Fault> {
    let (disk, (from, _)) = (place.environment.disk.as_ref(), source);
    // Checked where it was copied to: there, the disk is one to map files of.
    let damage = match copy(disk, source, to).and_then(|()| check_image_file(place, id, cut.generation, to)) {
        Err(Fault::Corrupt { offset, what, .. }) => Fault::corrupt(from, offset, what),
        Err(Fault::Io { path, source, .. }) if path == *from => {
            Fault::corrupt(from, 0, format!("it can't be read: {source}"))
        }
        result => return result.map(drop),
    };
    crate::files::remove_gently(disk, to)?;
    Err(damage)
}

/// Copies a file, durably.
pub(super) fn copy(disk: &dyn Disk, (from, source): &OpenFile, to: &Path) -> Result<(), Fault> {
    let len = source.len().map_err(Fault::io("reading", from))?;
    let target = disk.open(to, Open::CreateNew).map_err(Fault::io("creating", to))?;
    allocate_copy(target.as_ref(), len, to)?;
    let mut buffer = vec![0; COPY_STEP.min(usize::try_from(len).unwrap_or(COPY_STEP))];
    let mut at = 0;
    while at < len {
        let step = (len - at).min(buffer.len() as u64) as usize;
        source.read_exact_at(&mut buffer[..step], at).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => Fault::corrupt(from, at, format!("it ends before its length of {len}")),
            _ => Fault::io("reading", from)(error),
        })?;
        target.write_all_at(&buffer[..step], at).map_err(Fault::io("writing", to))?;
        at += step as u64;
    }
    target.sync_data().map_err(Fault::sync(to))
}
