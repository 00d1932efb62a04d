//! Backup: a checkpoint, copied elsewhere.
//!
//! A checkpoint's folder can be copied by any program. This copies less: each segment file up to the length that counts.

use super::lender::lent_len;
use super::source::{OpenFile, copy_to_new};
use super::{Engine, PinnedCheckpoint};
use crate::directory::Directory;
use crate::env::{Disk, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::manifest::Manifest;
use crate::position::Instance;
use crate::segment::{Place, SegmentCut, check_image_file};
use std::path::Path;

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
    /// The folder exists, or would be inside of a data directory; its disk has no room; damage; faults of the disk. Nothing is left then, but folders that were made above it.
    pub fn backup(&self, folder: &Path) -> Result<BackupInfo, Fault> {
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
        // It stays while it is copied, which takes minutes where the state is large; later checkpoints don't wait for that.
        let source = self.newest_checkpoint()?;
        claim(disk, folder)?;
        let copied = self.copy_checkpoint(&source, folder);
        // It may be on the disk of the data directory, and is of no use.
        if copied.is_err()
            && let Err(fault) = crate::files::remove_folder(disk, folder)
        {
            tracing::warn!(%fault, "what there is of a backup that failed can't be removed");
        }
        drop(source);
        if let Err(fault) = self.drop_unread_folders() {
            // The backup is good all the same, and the next checkpoint tries again.
            tracing::warn!(%fault, "the checkpoint that was copied can't be removed");
        }
        copied
    }

    fn copy_checkpoint(&self, source: &PinnedCheckpoint, folder: &Path) -> Result<BackupInfo, Fault> {
        let (disk, manifest) = (self.environment.disk.as_ref(), source.manifest());
        let bytes: u64 = manifest.files().map(|(_, cut)| cut.length).sum();
        let free = disk.free_bytes(folder).map_err(Fault::io("looking at", folder))?;
        let needed = manifest.files().map(|(_, cut)| lent_len(&cut)).sum::<u64>() + self.room_for_writes();
        if free < needed {
            return Err(Fault::Refused(format!(
                "the disk of {} has {} MiB free, and the backup needs {} MiB; make room, or name a folder on another one",
                folder.display(),
                free >> 20,
                needed.div_ceil(1 << 20)
            )));
        }
        for (id, cut) in manifest.files() {
            let name = Place::segment_name(id, cut.generation);
            copy_to_new(&self.place, id, &cut, &source.open(&name)?, &folder.join(&name))?;
            // Whoever reads from the backup needs it, or all of the segment. There need not be one.
            let image = Place::image_name(id, cut.generation);
            if let Ok(source) = source.open(&image) {
                match copy_image(&self.place, id, &cut, &source, &folder.join(&image)) {
                    Err(fault @ Fault::Corrupt { .. }) => tracing::warn!(%fault, "the backup does without this image"),
                    result => result?,
                }
            }
        }
        crate::files::write_atomically(disk, &Manifest::path(folder), &manifest.encode())?;
        Directory::at(folder).sync_names_above(&self.environment)?;
        Ok(BackupInfo { instance: manifest.instance, live_records: manifest.live_records(), bytes })
    }
}

fn exists(folder: &Path) -> Fault {
    Fault::Refused(format!("{} exists already; name a new folder", folder.display()))
}

/// Makes a folder in which nothing is anybody else's, so that all may go if the backup fails. Another backup may have the same name.
/// The sign of it is the file that becomes the manifest.
fn claim(disk: &dyn Disk, folder: &Path) -> Result<(), Fault> {
    disk.create_folder(folder).map_err(Fault::io("creating", folder))?;
    let has_more_than = |count| Ok(disk.list(folder).map_err(Fault::io("listing", folder))?.len() > count);
    let sign = Manifest::path(folder).with_extension("new");
    if has_more_than(0)? {
        return Err(exists(folder));
    }
    match disk.open(&sign, Open::CreateNew) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return Err(exists(folder)),
        Err(error) => {
            // Only an empty one goes so.
            let _ = disk.remove_folder(folder);
            return Err(Fault::io("creating", &sign)(error));
        }
        Ok(_) => {}
    }
    // The other one may have come to its end meanwhile.
    if has_more_than(1)? {
        disk.remove_file(&sign).map_err(Fault::io("removing", &sign))?;
        return Err(exists(folder));
    }
    Ok(())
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
fn copy(disk: &dyn Disk, (from, source): &OpenFile, to: &Path) -> Result<(), Fault> {
    let len = source.len().map_err(Fault::io("reading", from))?;
    let target = disk.open(to, Open::CreateNew).map_err(Fault::io("creating", to))?;
    target.allocate(len).map_err(Fault::io("extending", to))?;
    let mut buffer = vec![0; COPY_STEP.min(usize::try_from(len).unwrap_or(COPY_STEP))];
    let mut at = 0;
    while at < len {
        let step = (len - at).min(buffer.len() as u64) as usize;
        source.read_exact_at(&mut buffer[..step], at).map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => {
                Fault::corrupt(from, at, format!("it ends before its length of {len}"))
            }
            _ => Fault::io("reading", from)(error),
        })?;
        target.write_all_at(&buffer[..step], at).map_err(Fault::io("writing", to))?;
        at += step as u64;
    }
    target.sync_data().map_err(Fault::sync(to))
}
