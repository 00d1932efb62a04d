//! Restoring on demand: the directory can be opened at once, and the backup lends what is not here yet.
//!
//! ```text
//! restore: log, MANIFEST, and BACKUP, which says where the segments are
//! opened:  a command that needs a segment reads it in the backup, and appends to its file here
//!          in the background each one is copied, checked, and linked into the checkpoint; after the last one BACKUP goes
//! ```
//!
//! Until then there is no other checkpoint: a start finds this one, the log behind it, and the segments that are linked in it.

use super::pace::Pace;
use super::source::{BackupFolder, copy_segment, open};
use super::{Engine, Environment};
use crate::directory::Directory;
use crate::env::Open;
use crate::error::Fault;
use crate::files;
use crate::manifest::Manifest;
use crate::page;
use crate::segment::{Lent, Place, Segment, SegmentCut, check_image_file};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"SKINKBAK";
/// Bytes of its file, at most.
const MAX_LEN: u64 = 64 << 10;

/// The backup that lends segments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Lender {
    /// Its folder.
    folder: String,
}

/// Notes durably that what is not here is in a backup.
pub(super) fn note(environment: &Environment, directory: &Directory, folder: &Path) -> Result<(), Fault> {
    let named = folder.to_str().filter(|_| folder.is_absolute());
    let Some(named) = named else {
        let shown = folder.display();
        return Err(Fault::Refused(format!("{shown} can't be noted: name the backup by its whole path, in UTF-8")));
    };
    let bytes = page::encode(MAGIC, &Lender { folder: named.to_string() });
    files::write_atomically(environment.disk.as_ref(), &directory.lender(), &bytes)
}

/// Refuses a checkpoint in its data directory: the server there removes it when there are newer ones.
pub(super) fn check_that_it_stays(environment: &Environment, folder: &Path) -> Result<(), Fault> {
    let above = folder.parent().and_then(Path::parent);
    if above.is_some_and(|above| environment.disk.metadata(&above.join("FORMAT")).is_ok()) {
        return Err(Fault::Refused(format!(
            "{} is in a data directory, whose server removes it when there are newer checkpoints: copy it elsewhere, or \
             restore it without --on-demand",
            folder.display()
        )));
    }
    Ok(())
}

/// The backup that lends what is not in a data directory, if one does.
pub(crate) fn lender_of(environment: &Environment, directory: &Directory) -> Result<Option<PathBuf>, Fault> {
    let path = directory.lender();
    let bytes = match environment.disk.read(&path, MAX_LEN) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(Fault::io("reading", &path))?,
    };
    let lender: Lender = page::decode(MAGIC, &bytes).map_err(|what| Fault::corrupt(&path, 0, what))?;
    Ok(Some(lender.folder.into()))
}

/// Room that a segment takes here when it is borrowed, with its image.
pub(super) fn lent_len(cut: &SegmentCut) -> u64 {
    cut.length + 16 * cut.totals.live_records
}

/// All is here.
fn forget(environment: &Environment, directory: &Directory) -> Result<(), Fault> {
    let path = directory.lender();
    environment.disk.remove_file(&path).map_err(Fault::io("removing", &path))?;
    environment.disk.sync_folder(directory.root()).map_err(Fault::sync(directory.root()))
}

/// What of the newest checkpoint is still to come from a backup, which must be there.
pub(super) fn lent(
    environment: &Environment,
    directory: &Directory,
    manifest: &Manifest,
    checkpoint: &Path,
) -> Result<Lent, Fault> {
    let Some(folder) = lender_of(environment, directory)? else { return Ok(Lent::default()) };
    let here = environment.disk.list(checkpoint).map_err(Fault::io("listing", checkpoint))?;
    let here: BTreeSet<&str> = here.iter().map(String::as_str).collect();
    let missing = manifest.files().filter(|(id, cut)| !here.contains(&*Place::segment_name(*id, cut.generation)));
    let missing: BTreeSet<_> = missing.map(|(id, _)| id).collect();
    if missing.is_empty() {
        // The process before may have ended before it had made the last name durable.
        environment.disk.sync_folder(checkpoint).map_err(Fault::sync(checkpoint))?;
        forget(environment, directory)?;
        return Ok(Lent::default());
    }
    let refused = |what: &str| {
        let (count, root, folder) = (missing.len(), directory.root().display(), folder.display());
        Fault::Refused(format!(
            "{count} segments of {root} are still in the backup {folder} alone, which it is restored from: {what}; \
             put that backup back, or restore another one into another folder"
        ))
    };
    let images = match BackupFolder::open(environment, &folder) {
        // Not by instance, which the restore has advanced.
        Ok((_, found)) if (found.shape.seed, &found.segments) == (manifest.shape.seed, &manifest.segments) => {
            found.images
        }
        Ok(_) => return Err(refused("another backup is there")),
        Err(fault @ Fault::Io { .. }) => return Err(fault),
        Err(fault) => return Err(refused(&fault.to_string())),
    };
    tracing::info!(
        backup = %folder.display(),
        segments = missing.len(),
        "segments are read from the backup until they are copied: leave it where it is"
    );
    Ok(Lent::new(folder, missing, images))
}

impl Engine {
    /// Segments that are still in the backup alone from which the directory is restored.
    pub fn lent_count(&self) -> usize {
        self.place.lent.count()
    }

    /// Bytes that the files of segments will take which are still in the backup alone, and which no command has needed yet.
    pub(super) fn lent_bytes(&self) -> u64 {
        let waits = |segment: &&Segment| !segment.is_installed() && self.place.lent.has(segment.id());
        if self.lent_count() == 0 { 0 } else { self.segments.iter().filter(waits).map(|it| lent_len(&it.cut())).sum() }
    }

    /// Copies one segment that a backup lends; answers whether there was one.
    pub(super) fn bring_lent(&self) -> Result<bool, Fault> {
        let (lent, disk) = (&self.place.lent, self.environment.disk.as_ref());
        let Some(id) = lent.first() else { return Ok(false) };
        // Makes its file, if no command has.
        drop(self.lock_segment(id.index())?);
        let newest = self.background.lock().checkpoints.last().map(|it| (it.folder.path(), it.segments[id.index()]));
        let Some((checkpoint, cut)) = newest else { unreachable!("a directory is opened at a checkpoint") };
        let name = Place::segment_name(id, cut.generation);
        let (from, to) = (lent.folder().join(&name), self.place.segment_path(id, cut.generation));
        let target = disk.open(&to, Open::ReadWrite).map_err(Fault::io("opening", &to))?;
        let mut pace = Pace::beside_the_log(self, false);
        copy_segment(&self.place, id, &cut, &open(disk, from)?, |bytes, at| {
            target.write_all_at(bytes, at).map_err(Fault::io("writing", &to))?;
            pace.write(|| self.disk_cache.write_back(target.as_ref(), &to, at, bytes.len() as u64))?;
            pace.rest();
            Ok(())
        })?;
        target.sync_data().map_err(Fault::sync(&to))?;
        // Else a power cut could leave a file there that an earlier process began.
        disk.sync_folder(&self.place.folder).map_err(Fault::sync(&self.place.folder))?;
        self.keep_borrowed_image(&checkpoint.join(Place::image_name(id, cut.generation)), |image| {
            check_image_file(&self.place, id, cut.generation, image)
        })?;
        disk.hard_link(&to, &checkpoint.join(&name)).map_err(Fault::io("linking", &to))?;
        disk.sync_folder(&checkpoint).map_err(Fault::sync(&checkpoint))?;
        // After a flush it is another file that commands use.
        if let Some(borrowed) = self.lock_segment(id.index())?.generation_mut(cut.generation) {
            borrowed.give_back(&cut)?;
        }
        if lent.is_here(id) == 0 {
            forget(&self.environment, &self.directory)?;
            tracing::info!(backup = %lent.folder().display(), "all is copied from the backup, which is not needed any more");
        }
        Ok(true)
    }

    /// Makes an image durable that was copied when its segment was borrowed, or removes it where it is damaged.
    fn keep_borrowed_image(&self, path: &Path, check: impl Fn(&Path) -> Result<(), Fault>) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        if check(path).is_err() {
            return disk.remove_file(path).map_err(Fault::io("removing", path));
        }
        match disk.open(path, Open::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.and_then(|image| image.sync_data()).map_err(Fault::sync(path)),
        }
    }
}
