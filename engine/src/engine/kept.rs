//! The checkpoints that are kept, and what is still read of those that are not.
//!
//! ```text
//! kept --two newer ones--> given up: it has lost its name, and with it any claim on the log --nobody reads it--> removed
//! ```
//!
//! A folder that is read has whoever reads it among its holders. It is renamed under them, and is a [leftover](super::leftovers) when they
//! are gone, until the next checkpoint at the latest: a donor keeps the files of one checkpoint, and neither log files nor later checkpoints.

use super::{Background, Engine};
use crate::env::{Disk, DiskFile, Open};
use crate::error::Fault;
use crate::files::{self, Job, NO_JOB};
use crate::position::{Instance, LogPosition};
use crate::segment::SegmentCut;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A checkpoint that counts.
pub(super) struct KeptCheckpoint {
    pub(super) instance: Instance,
    pub(super) folder: Arc<CheckpointFolder>,
    pub(super) log_position: LogPosition,
    pub(super) segments: Arc<Vec<SegmentCut>>,
}

/// A checkpoint's folder, under the name that it has now.
pub(super) struct CheckpointFolder {
    path: Mutex<PathBuf>,
}

impl CheckpointFolder {
    pub(super) fn new(path: PathBuf) -> Arc<CheckpointFolder> {
        Arc::new(CheckpointFolder { path: Mutex::new(path) })
    }

    /// Where it is, for whoever keeps it from being renamed meanwhile.
    pub(super) fn path(&self) -> PathBuf {
        self.path.lock().clone()
    }

    /// Its path, to rename it: it is not opened meanwhile.
    pub(super) fn lock(&self) -> MutexGuard<'_, PathBuf> {
        self.path.lock()
    }

    /// Opens one of its files to read; also says where that is.
    pub(super) fn open(&self, disk: &dyn Disk, name: &str) -> (PathBuf, io::Result<Arc<dyn DiskFile>>) {
        let folder = self.path.lock();
        let path = folder.join(name);
        let file = disk.open(&path, Open::Read);
        (path, file)
    }
}

fn is_unread(folder: &Arc<CheckpointFolder>) -> bool {
    Arc::strong_count(folder) == 1
}

/// `n` of a folder that is named `instance.n.old`.
pub(super) fn given_up_number(folder: &Path) -> Option<u64> {
    let (_, number) = folder.file_name()?.to_str()?.strip_suffix(".old")?.rsplit_once('.')?;
    number.parse::<u32>().ok().map(u64::from)
}

impl Background {
    /// Whether a checkpoint was given up that is read no more.
    pub(super) fn has_unread(&self) -> bool {
        self.given_up.iter().any(is_unread)
    }

    /// Removes a file of such a checkpoint, or at last its folder; whether there was one.
    pub(super) fn remove_one(&mut self, disk: &dyn Disk) -> Result<bool, Fault> {
        let Some(at) = self.given_up.iter().position(is_unread) else { return Ok(false) };
        let folder = self.given_up[at].path();
        if self.to_remove.is_empty() {
            // If it can't be listed, its removal says why.
            self.to_remove = disk.list(&folder).unwrap_or_default().iter().map(|name| folder.join(name)).collect();
        }
        match self.to_remove.pop() {
            Some(file) => files::remove_gently(disk, &file)?,
            None => {
                files::remove_folder(disk, &folder)?;
                self.given_up.remove(at);
            }
        }
        Ok(true)
    }
}

impl Engine {
    /// Lets go of what no kept checkpoint needs: older checkpoints, segment files among the first `replaced` that were
    /// replaced, log files. Beside a busy log that takes seconds: `between` is called after each segment file.
    ///
    /// Beside many clients, the folders that are given up now are left to [`Engine::remove_leftover`]. They have the last names of what was replaced.
    pub(super) fn drop_old(
        &self,
        background: &mut Background,
        keep: usize,
        replaced: u64,
        between: Job<'_>,
    ) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        self.drop_unread(background, between)?;
        self.give_up_all_but(background, keep)?;
        if !self.is_removal_put_off() {
            self.drop_unread(background, between)?;
        }
        self.remove_flushed()?;
        // Nothing refers any more to files of generations that were replaced before the cut: the kept checkpoints have
        // names of their own. Not under the lock, a flush wants it.
        let garbage = self.garbage.lock().take(replaced);
        for path in garbage {
            files::remove_gently(disk, &path)?;
            between()?;
        }
        if let Some(oldest) = background.checkpoints.iter().map(|checkpoint| checkpoint.log_position).min() {
            self.log_files.drop_below(oldest)?;
        }
        Ok(())
    }

    /// Lets go of checkpoints before the newest one, and not of the log: who reads that is told only of new checkpoints. Answers
    /// whether there were any.
    pub(super) fn drop_older_checkpoints(&self) -> Result<bool, Fault> {
        let mut background = self.background.lock();
        let has_older = background.checkpoints.len() > 1 || background.has_unread();
        if has_older {
            // Those that count no more may be enough.
            if !background.has_unread() {
                self.give_up_all_but(&mut background, 1)?;
            }
            self.drop_unread(&mut background, NO_JOB)?;
        }
        Ok(has_older)
    }

    /// Bytes of the segment files that only the checkpoint before the newest one has.
    pub(super) fn bytes_of_older_checkpoint(&self) -> u64 {
        let background = self.background.lock();
        let [.., older, newest] = &background.checkpoints[..] else { return 0 };
        let cuts = older.segments.iter().zip(newest.segments.iter());
        cuts.filter(|(old, new)| old.generation != new.generation).map(|(old, _)| old.length).sum()
    }

    fn give_up_all_but(&self, background: &mut Background, keep: usize) -> Result<(), Fault> {
        while background.checkpoints.len() > keep {
            let oldest = &background.checkpoints[0];
            if !background.holds.detach(oldest.instance, &oldest.folder) {
                // It counts as long as it has its name: on some file systems a full disk fails a rename.
                self.give_up(background, Arc::clone(&oldest.folder))?;
            }
            background.checkpoints.remove(0);
        }
        Ok(())
    }

    /// Removes checkpoints that were given up and are read no more.
    pub(super) fn drop_unread_folders(&self) -> Result<(), Fault> {
        self.drop_unread(&mut self.background.lock(), NO_JOB)
    }

    pub(super) fn drop_unread(&self, background: &mut Background, between: Job<'_>) -> Result<(), Fault> {
        background.to_remove.clear();
        // Only under the lock do folders find new readers.
        for folder in std::mem::take(&mut background.given_up) {
            if !is_unread(&folder) {
                background.given_up.push(folder);
            } else {
                files::remove_folder_with(self.environment.disk.as_ref(), &folder.path(), between)?;
            }
        }
        Ok(())
    }

    /// Takes its name from a folder that counts by it, durably, before anything in it goes: a crash never leaves half of
    /// it under that name, and no start goes on from a checkpoint whose log is gone.
    pub(super) fn give_up(&self, background: &mut Background, folder: Arc<CheckpointFolder>) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        background.given_up_count += 1;
        let mut path = folder.lock();
        // Its instance may have come up twice, and both may be read.
        let old = path.with_extension(format!("{}.old", background.given_up_count));
        disk.rename(&path, &old).map_err(Fault::io("renaming", &path))?;
        *path = old;
        drop(path);
        sync_names(disk, &self.directory.checkpoints())?;
        background.given_up.push(folder);
        Ok(())
    }

    /// Gives a new checkpoint's folder the name that counts, durably. One at the same instance (nothing was ordered
    /// since) is replaced; until that is durable, the old one can come back: it may be the only one.
    pub(super) fn put_in_place(
        &self,
        background: &mut Background,
        new_folder: &Path,
        folder: &Path,
        instance: Instance,
    ) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        let replaced = folder.with_extension(REPLACED);
        let at = background.checkpoints.iter().position(|checkpoint| checkpoint.instance == instance);
        let old = at.map(|at| Arc::clone(&background.checkpoints[at].folder));
        let mut old_path = old.as_ref().map(|old| old.lock());
        let is_replacing = disk.metadata(folder).is_ok();
        if is_replacing {
            disk.rename(folder, &replaced).map_err(Fault::io("renaming", folder))?;
        }
        if let Err(error) = disk.rename(new_folder, folder) {
            if is_replacing {
                let _ = disk.rename(&replaced, folder);
            }
            return Err(Fault::io("renaming", new_folder)(error));
        }
        if let Some(path) = &mut old_path {
            path.clone_from(&replaced);
        }
        drop(old_path);
        sync_names(disk, &self.directory.checkpoints())?;
        match (at, old) {
            (Some(at), Some(old)) => {
                background.checkpoints.remove(at);
                // Somebody may have removed its folder.
                match if is_replacing { self.give_up(background, old) } else { Ok(()) } {
                    // Its folder is in the way of the next one now, until a start removes it.
                    Err(Fault::Full { action, path, source }) => Err(Fault::Io { action, path, source }),
                    Err(fault) if fault.is_permission_denied() => Err(Fault::Refused(fault.to_string())),
                    result => result,
                }
            }
            _ => files::remove_folder(disk, &replaced),
        }
    }
}

/// Extension of a checkpoint's folder while another one takes its name.
pub(super) const REPLACED: &str = "replaced";

/// A sync that fails is final: whether the names are durable is not known then.
fn sync_names(disk: &dyn Disk, folder: &Path) -> Result<(), Fault> {
    disk.sync_folder(folder).map_err(Fault::sync(folder))
}
