//! Checkpoint retention.
//!
//! ```text
//! retained --two newer checkpoints--> retired ("given up"): renamed, no longer keeps the WAL --no readers--> removed
//! ```
//!
//! Readers hold a reference to a checkpoint's folder, which may be renamed while they read. After the last reader is
//! gone, a retired folder is [obsolete](super::obsolete_files) and is removed by the next checkpoint at the latest. A
//! donor therefore pins the files of one checkpoint, but neither WAL files nor later checkpoints.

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

/// A retained checkpoint, from which a restart can recover.
pub(super) struct RetainedCheckpoint {
    pub(super) instance: Instance,
    pub(super) folder: Arc<CheckpointFolder>,
    pub(super) log_position: LogPosition,
    pub(super) segments: Arc<Vec<SegmentCut>>,
}

/// Tracks the path of a checkpoint's folder across renames.
pub(super) struct CheckpointFolder {
    path: Mutex<PathBuf>,
}

impl CheckpointFolder {
    pub(super) fn new(path: PathBuf) -> Arc<CheckpointFolder> {
        Arc::new(CheckpointFolder { path: Mutex::new(path) })
    }

    /// Returns the current path. The caller must prevent a concurrent rename.
    pub(super) fn path(&self) -> PathBuf {
        self.path.lock().clone()
    }

    /// Locks the path for a rename, blocking [`Self::open`] meanwhile.
    pub(super) fn lock(&self) -> MutexGuard<'_, PathBuf> {
        self.path.lock()
    }

    /// Opens a file of the checkpoint for reading, and also returns its path.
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

/// Parses `n` from a folder named `<instance>.<n>.old`.
pub(super) fn retired_number(folder: &Path) -> Option<u64> {
    let (_, number) = folder.file_name()?.to_str()?.strip_suffix(".old")?.rsplit_once('.')?;
    number.parse::<u32>().ok().map(u64::from)
}

impl Background {
    /// Returns whether any retired checkpoint has no readers.
    pub(super) fn has_unread(&self) -> bool {
        self.given_up.iter().any(is_unread)
    }

    /// Removes one file of a retired checkpoint without readers, or finally its folder. Returns whether it removed
    /// anything.
    pub(super) fn remove_one(&mut self, disk: &dyn Disk) -> Result<bool, Fault> {
        let Some(at) = self.given_up.iter().position(is_unread) else { return Ok(false) };
        let folder = self.given_up[at].path();
        if self.to_remove.is_empty() {
            // If listing fails, removing the folder below reports the error.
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
    /// Retains the newest `keep` checkpoints and removes what they do not need: older checkpoints, the first `replaced`
    /// garbage files, and old WAL files. This takes seconds when the WAL is busy, so `between` is called after each
    /// segment file.
    ///
    /// Under heavy client load, newly retired folders are left to [`Engine::remove_obsolete_file`]. They hold the last
    /// links to the replaced files, so removing them is the expensive part.
    pub(super) fn drop_old(
        &self,
        background: &mut Background,
        keep: usize,
        replaced: u64,
        between: Job<'_>,
    ) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        self.drop_unread(background, between)?;
        self.retire_all_but(background, keep)?;
        if !self.is_removal_deferred() {
            self.drop_unread(background, between)?;
        }
        self.remove_flushed()?;
        // Files replaced before the cut can be unlinked, because retained checkpoints have their own hard links.
        // Release the lock first: a flush command needs it.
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

    /// Removes checkpoints older than the newest one and returns whether there were any. Leaves the WAL intact, because
    /// its readers are only notified of new checkpoints.
    pub(super) fn drop_older_checkpoints(&self) -> Result<bool, Fault> {
        let mut background = self.background.lock();
        let has_older = background.checkpoints.len() > 1 || background.has_unread();
        if has_older {
            // Removing already retired checkpoints may free enough space.
            if !background.has_unread() {
                self.retire_all_but(&mut background, 1)?;
            }
            self.drop_unread(&mut background, NO_JOB)?;
        }
        Ok(has_older)
    }

    /// Returns the size of the segment files that the previous checkpoint has and the newest one does not, in bytes.
    pub(super) fn bytes_of_older_checkpoint(&self) -> u64 {
        let background = self.background.lock();
        let [.., older, newest] = &background.checkpoints[..] else { return 0 };
        let cuts = older.segments.iter().zip(newest.segments.iter());
        cuts.filter(|(old, new)| old.generation != new.generation).map(|(old, _)| old.length).sum()
    }

    fn retire_all_but(&self, background: &mut Background, keep: usize) -> Result<(), Fault> {
        while background.checkpoints.len() > keep {
            let oldest = &background.checkpoints[0];
            if !background.holds.detach(oldest.instance, &oldest.folder) {
                // Keep it in the list until the rename succeeds: on some file systems a rename fails on a full disk.
                self.give_up(background, Arc::clone(&oldest.folder))?;
            }
            background.checkpoints.remove(0);
        }
        Ok(())
    }

    /// Removes retired checkpoints that have no readers.
    pub(super) fn drop_unread_folders(&self) -> Result<(), Fault> {
        self.drop_unread(&mut self.background.lock(), NO_JOB)
    }

    pub(super) fn drop_unread(&self, background: &mut Background, between: Job<'_>) -> Result<(), Fault> {
        background.to_remove.clear();
        // Folders gain readers only under the `background` lock.
        for folder in std::mem::take(&mut background.given_up) {
            if !is_unread(&folder) {
                background.given_up.push(folder);
            } else {
                files::remove_folder_with(self.environment.disk.as_ref(), &folder.path(), between)?;
            }
        }
        Ok(())
    }

    /// Retires a checkpoint by durably renaming its folder before any of its files is removed. A crash therefore never
    /// leaves a partial checkpoint under a valid name, and startup never uses a checkpoint whose WAL is gone.
    pub(super) fn give_up(&self, background: &mut Background, folder: Arc<CheckpointFolder>) -> Result<(), Fault> {
        let disk = self.environment.disk.as_ref();
        background.retired_count += 1;
        let mut path = folder.lock();
        // Two checkpoints can have the same instance, and both may have readers, so number the name.
        let old = path.with_extension(format!("{}.old", background.retired_count));
        disk.rename(&path, &old).map_err(Fault::io("renaming", &path))?;
        *path = old;
        drop(path);
        sync_names(disk, &self.directory.checkpoints())?;
        background.given_up.push(folder);
        Ok(())
    }

    /// Commits a new checkpoint by durably renaming its folder. An existing checkpoint at the same instance is
    /// replaced. It stays recoverable until the rename is durable, because it may be the only one.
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
                // An operator may have removed the old folder.
                match if is_replacing { self.give_up(background, old) } else { Ok(()) } {
                    // Retrying cannot help: the old folder blocks the next replacement until a restart removes it.
                    Err(Fault::Full { action, path, source }) => Err(Fault::Io { action, path, source }),
                    Err(fault) if fault.is_permission_denied() => Err(Fault::Refused(fault.to_string())),
                    result => result,
                }
            }
            _ => files::remove_folder(disk, &replaced),
        }
    }
}

/// The extension of a checkpoint folder while a new checkpoint takes over its name.
pub(super) const REPLACED: &str = "replaced";

/// Syncs a folder. A failure is fatal, because it leaves the durability of the entries unknown.
fn sync_names(disk: &dyn Disk, folder: &Path) -> Result<(), Fault> {
    disk.sync_folder(folder).map_err(Fault::sync(folder))
}
