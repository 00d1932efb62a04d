//! Selects a backup to read, and keeps it from being pruned meanwhile.
//!
//! A running command holds a shared lock on the backup. An on-demand restore outlives its command, and its server may
//! be stopped or run on another machine, so it leaves a file beside the backup until every segment is copied.

use super::names::{self, BackupName};
use crate::directory::manifest::Manifest;
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::files;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

type Lock = Box<dyn Send + Sync>;

/// What follows a backup's name in the name of an on-demand restore's file, before the data directory's id.
const IN_USE: &str = ".in-use-";

/// The most backups that one command locks.
const MAX_LOCKS: usize = 256;

/// A folder to verify or restore. If it is a backup in a repository, it is not pruned while this value exists.
pub struct Selected {
    folder: PathBuf,
    _locks: Vec<Lock>,
}

impl Selected {
    /// Returns the folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }
}

/// Selects the newest backup if `path` is a repository, even if that backup is damaged. Otherwise selects `path`.
///
/// # Errors
/// Fails if the repository holds no complete backup or cannot be listed, or if the backup is being pruned.
pub fn select(environment: &Environment, path: &Path) -> Result<Selected, Fault> {
    let disk = environment.disk.as_ref();
    let folder = match names::is_repository(disk, path) {
        true => names::backups(disk, path)?.last().map(|newest| newest.path(path)).ok_or_else(|| {
            Fault::Refused(format!("{} holds no complete backup yet; run skink backup to finish one", path.display()))
        })?,
        false => path.to_path_buf(),
    };
    let lock = match has_backup_name(&folder).then(|| disk.lock_shared(&Manifest::path(&folder))) {
        Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => {
            return Err(Fault::Refused(format!("{} is being pruned; use a newer backup", folder.display())));
        }
        // Storage without locks is still readable, and the reader reports a missing folder.
        lock => lock.and_then(Result::ok),
    };
    Ok(Selected { folder, _locks: lock.into_iter().collect() })
}

/// Selects `path` itself. If it is a repository, its oldest backups and its newest one are not pruned.
///
/// # Errors
/// Those of [`select`].
pub fn select_all(environment: &Environment, path: &Path) -> Result<Selected, Fault> {
    let (disk, Selected { _locks: mut locks, .. }) = (environment.disk.as_ref(), select(environment, path)?);
    if names::is_repository(disk, path) {
        let manifests = names::backups(disk, path)?.into_iter().map(|backup| Manifest::path(&backup.path(path)));
        // Pruning removes the oldest first. The limit on open files rules out locking thousands.
        locks.extend(manifests.take(MAX_LOCKS).filter_map(|manifest| disk.lock_shared(&manifest).ok()));
    }
    Ok(Selected { folder: path.to_path_buf(), _locks: locks })
}

fn has_backup_name(folder: &Path) -> bool {
    folder.file_name().and_then(|name| BackupName::parse(name.to_str()?)).is_some()
}

/// Returns the file that marks `backup` as in use by the data directory with this id, if the backup is in a repository.
fn in_use_file(disk: &dyn Disk, backup: &Path, directory_id: u64) -> Option<PathBuf> {
    let root = backup.parent().filter(|root| has_backup_name(backup) && names::is_repository(disk, root))?;
    Some(root.join(format!("{}{IN_USE}{directory_id:016x}", backup.file_name()?.to_str()?)))
}

/// Durably protects a backup from pruning until [`unmark_in_use`]. The file's content tells an operator which data
/// directory needs it. Does nothing for a backup outside a repository.
pub(crate) fn mark_in_use(disk: &dyn Disk, backup: &Path, directory_id: u64, data: &Path) -> Result<(), Fault> {
    let Some(path) = in_use_file(disk, backup, directory_id) else { return Ok(()) };
    let file = disk.open(&path, crate::env::Open::CreateNew).map_err(Fault::io("creating", &path))?;
    let content = format!("{}\n", std::path::absolute(data).as_deref().unwrap_or(data).display());
    file.write_all_at(content.as_bytes(), 0).map_err(Fault::io("writing", &path))?;
    file.sync_data().map_err(Fault::sync(&path))?;
    let root = path.parent().unwrap_or(backup);
    disk.sync_folder(root).map_err(Fault::sync(root))
}

/// Lets a backup be pruned again. A failure only keeps the backup longer, so it is logged.
pub(crate) fn unmark_in_use(disk: &dyn Disk, backup: &Path, directory_id: u64) {
    if let Some(Err(fault)) = in_use_file(disk, backup, directory_id).map(|path| files::remove_tree(disk, &path)) {
        tracing::warn!(%fault, "the backup is not pruned until this file is removed");
    }
}

/// Who is reading a backup.
#[derive(Debug, thiserror::Error)]
pub(super) enum InUse {
    #[error("it is being verified or restored")]
    Locked,
    #[error("an on-demand restore still reads it; if that restore has finished or was abandoned, remove {0}")]
    Marked(PathBuf),
}

/// Locks out readers of a backup, unless it has one.
pub(super) fn exclude(disk: &dyn Disk, backup: &Path) -> Result<Result<Lock, InUse>, Fault> {
    let lock = match disk.lock(&Manifest::path(backup)) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Err(InUse::Locked)),
        lock => lock.map_err(Fault::io("locking", backup))?,
    };
    // A restore marks the backup while it holds its lock, so this listing is final.
    let root = backup.parent().unwrap_or(backup);
    let prefix = format!("{}{IN_USE}", backup.file_name().unwrap_or_default().display());
    Ok(match disk.list(root).map_err(Fault::io("listing", root))?.iter().find(|name| name.starts_with(&prefix)) {
        Some(name) => Err(InUse::Marked(root.join(name))),
        None => Ok(lock),
    })
}
