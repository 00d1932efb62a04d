//! Backup repositories: folders that `skink backup` fills with the backups of one cluster, or of all shards.
//!
//! ```text
//! SKINK-BACKUPS                      marks the folder as a repository; locked by the process that writes to it
//! 000007-20270101T030000Z/           a backup: a checkpoint folder and its archive; shares files with its neighbours
//! 000007-20270101T030000Z.in-use-ID  an on-demand restore still reads that backup
//! SKINK-SHARDS, NAME/                the shards of the newest complete set, and a repository for each shard
//! SKINK-ORIGINS                      which cluster each backup belongs to
//! earlier.ID/                        a repository with the backups of a cluster from which this one was restored
//! partial/                           the backup in progress; the next run resumes it
//! ```
//!
//! A backup gets its name by one rename, after all of it is verified and durable. Bytes that a backup uses are never
//! written again, so an interrupted run damages nothing. Only names that Skink gives are ever removed.
//!
//! `add` fetches a backup with its *history*: the older checkpoints and the batches that a point-in-time restore needs.
//! `prune` removes old backups.

mod earlier;
mod fetch;
mod fetch_archive;
mod names;
mod origins;
mod readers;
mod shards;

#[cfg(test)]
mod tests;

pub use crate::checkpoint::{BLOCK_HASH_LEN, BLOCK_LEN, MAX_HASHED};
pub use fetch::{Part, Source};
pub use names::is_repository;
pub use readers::{Selected, select, select_all};
pub(crate) use readers::{mark_in_use, unmark_in_use};
pub use shards::shard_names;

use super::encode_manifest;
use super::source::check_manifest;
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, names::is_checkpoint_file};
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::files;
use crate::position::Instance;
use fetch::{Fetch, Previous};
use fetch_archive::{HistoryFetch, KeptHistory};
use names::{BackupName, MARKER, PARTIAL, PRUNED};
use origins::{Origins, Owner};
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

/// A backup that was added to a repository.
#[derive(Debug)]
pub struct Added {
    /// Its folder.
    pub folder: PathBuf,
    /// The total size of its segment files and its history, in bytes.
    pub bytes: u64,
    /// How many of those bytes were read from the source.
    pub fetched_bytes: u64,
    /// Corruption found in earlier backups. The new one does not depend on the damaged bytes.
    pub damage: Vec<Fault>,
    /// Corrupt parts of the source's archive, which leave gaps in the new backup's history.
    pub left_out: Vec<Fault>,
    owner: Owner,
}

impl Added {
    /// Returns an id of its cluster, which every restore changes.
    pub fn origin(&self) -> u64 {
        self.owner.id()
    }
}

/// The result of pruning.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The folders of the removed backups.
    pub removed: Vec<PathBuf>,
    /// The backups that were due for removal but stay, each with the reason.
    pub spared: Vec<(PathBuf, String)>,
}

/// A repository that this process has locked for writing.
pub struct Repository {
    environment: Environment,
    root: PathBuf,
    _lock: Box<dyn Send + Sync>,
}

impl Repository {
    /// Locks the repository at `root`, and creates it if the folder is absent or empty.
    ///
    /// # Errors
    /// Returns [`Fault::Refused`] if the folder holds something else, lies in a data directory, or is locked by another
    /// process. Also fails on an IO error.
    pub fn open(environment: &Environment, root: &Path) -> Result<Repository, Fault> {
        let (disk, shown, marker) = (environment.disk.as_ref(), root.display(), root.join(MARKER));
        if Directory::holds(disk, root) {
            return Err(Fault::Refused(format!("{shown} is inside a data directory; choose a folder outside it")));
        }
        disk.create_folder(root).map_err(Fault::io("creating", root))?;
        let names = disk.list(root).map_err(Fault::io("listing", root))?;
        if !names.iter().any(|name| name == MARKER) {
            if let Some(name) = names.iter().find(|name| *name != "lost+found") {
                return Err(Fault::Refused(format!(
                    "{shown} holds {name:?} and was not created by skink backup; choose a new or empty folder"
                )));
            }
            match disk.open(&marker, crate::env::Open::CreateNew) {
                // A concurrent first run created it, and the lock decides.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => drop(created.map_err(Fault::io("creating", &marker))?),
            }
        }
        let lock = disk.lock(&marker).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => {
                Fault::Refused(format!("another skink backup is writing to {shown}; wait for it, or stop it"))
            }
            _ => Fault::io("locking", &marker)(error),
        })?;
        disk.sync_folder(root).map_err(Fault::sync(root))?;
        Directory::at(root).sync_names_above(environment)?;
        Ok(Repository { environment: environment.clone(), root: root.to_path_buf(), _lock: lock })
    }

    fn disk(&self) -> &dyn Disk {
        self.environment.disk.as_ref()
    }

    /// Adds the checkpoint that `manifest` describes as the newest backup, with the source's history, and verifies
    /// every record. Reads from `source` only what earlier backups or an interrupted run lack. `progress` gets the
    /// bytes done and their total, for each part in turn.
    ///
    /// # Errors
    /// Returns [`Fault::Refused`] if the cluster may not use this repository or its disk lacks space, and
    /// [`Fault::InvalidPeerData`] if the source sends invalid data. Also fails if the source does, or on an IO error.
    /// Earlier backups stay usable.
    pub fn add<S: Source>(
        &self,
        manifest: &Manifest,
        source: &mut S,
        progress: &dyn Fn(u64, u64),
    ) -> Result<Added, S::Error> {
        let added = self.stage(manifest, source, progress)?;
        self.commit(&added)?;
        Ok(added)
    }

    /// Does all of [`Repository::add`], except that the backup gets its name only from [`Repository::commit`].
    ///
    /// # Errors
    /// Those of [`Repository::add`].
    pub fn stage<S: Source>(
        &self,
        manifest: &Manifest,
        source: &mut S,
        progress: &dyn Fn(u64, u64),
    ) -> Result<Added, S::Error> {
        check_manifest(manifest, Path::new("the server's checkpoint"))?;
        let (disk, partial) = (self.disk(), self.root.join(PARTIAL));
        let (backups, mut damage) = (names::backups(disk, &self.root)?, Vec::new());
        let name = BackupName::after(backups.last(), self.environment.clock.now_ms());
        let mut origins = Origins::read(disk, &self.root)?;
        let ids = source.origin().map(|origin| (manifest.shape.cluster, origin));
        let has_origins = origins.note(&backups, &name, ids);
        let owner = origins.owner(&name, manifest);
        let mut previous = self.newest_readable(&backups, &origins, &mut damage)?;
        let predecessor = previous.take_if(|(old, _)| old.differs_from(owner));
        if let Some((old, newest)) = &predecessor {
            self.check_successor(*old, owner, manifest.instance > newest.manifest.instance)?;
        }
        let previous = previous.map(|(_, previous)| previous);
        let fetched = Fetch::new(&self.environment, &partial, manifest, previous, progress).run(source)?;
        damage.extend(fetched.damage);
        let manifest = Manifest { images: fetched.images, ..manifest.clone() };
        let (folder, bytes, left_out) = (name.path(&self.root), manifest.segment_bytes(), Vec::new());
        let mut added = Added { folder, bytes, fetched_bytes: fetched.bytes, damage, left_out, owner };
        let is_own = |name: &&BackupName| predecessor.is_none() && owner.owns(origins.owner(name, &manifest));
        let backups: Vec<PathBuf> = backups.iter().filter(is_own).map(|it| it.path(&self.root)).collect();
        HistoryFetch {
            environment: &self.environment,
            partial: &partial,
            manifest: &manifest,
            backups: &backups,
            progress,
        }
        .run(source, &mut added)?;

        // The data files' directory entries must be durable before the manifest's.
        disk.sync_folder(&partial).map_err(Fault::sync(&partial))?;
        files::write_atomically(disk, &Manifest::path(&partial), &encode_manifest(disk, &partial, &manifest)?)?;
        if has_origins {
            origins.write(disk, &self.root)?;
        }
        Ok(added)
    }

    /// Makes the backup that was staged last the newest one.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn commit(&self, staged: &Added) -> Result<(), Fault> {
        let partial = self.root.join(PARTIAL);
        self.disk().rename(&partial, &staged.folder).map_err(Fault::io("renaming", &partial))?;
        self.disk().sync_folder(&self.root).map_err(Fault::sync(&self.root))
    }

    /// Returns the newest backup with an intact manifest, and adds the corruption of newer ones to `damage`.
    fn newest_readable(
        &self,
        backups: &[BackupName],
        origins: &Origins,
        damage: &mut Vec<Fault>,
    ) -> Result<Option<(Owner, Previous)>, Fault> {
        for (name, folder) in backups.iter().rev().map(|name| (name, name.path(&self.root))) {
            match Manifest::read(self.disk(), &folder) {
                Ok(manifest) => return Ok(Some((origins.owner(name, &manifest), Previous { folder, manifest }))),
                Err(fault @ Fault::Corrupt { .. }) => damage.push(fault),
                Err(Fault::Incompatible { cause, .. }) => {
                    return Err(Fault::Incompatible { cause, advice: "take this release's backups into a new folder" });
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(None)
    }

    /// Removes all but the newest `keep` backups. A backup stays if it is being read, holds foreign files, fills a gap
    /// in the history of those that stay, is the last one before one of the `deletions`, or does not provably belong to
    /// the cluster of the newest one. The last kind does not count towards `keep`, nor does a backup with a file that
    /// `damage` names. A deletion is given as the last instance before it, and its description.
    ///
    /// # Errors
    /// Fails on an IO error. The next call finishes an interrupted removal.
    pub fn prune(
        &self,
        keep: NonZeroUsize,
        damage: &[Fault],
        deletions: &[(Instance, String)],
    ) -> Result<Pruned, Fault> {
        let (disk, root, mut pruned) = (self.disk(), &self.root, Pruned::default());
        let (mut owner, mut kept, mut history) = (None, 0, KeptHistory::default());
        let origins = Origins::read(disk, root)?;
        // The instance of the backup that was visited last.
        let mut newer = Instance::ZERO;
        for (newer_backups, name) in names::backups(disk, root)?.iter().rev().enumerate() {
            let folder = name.path(root);
            let (read, later) = (Manifest::read(disk, &folder), newer);
            newer = read.as_ref().map_or(newer, |manifest| manifest.instance);
            let reason = match read {
                Err(fault) => Some(format!("{}; remove it by hand", fault.without_advice())),
                Ok(manifest)
                    if let own = origins.owner(name, &manifest)
                        && let newest = *owner.get_or_insert(own)
                        && !newest.owns(own) =>
                {
                    if newest.differs_from(own) {
                        Some("it belongs to another cluster".into())
                    } else if newer_backups >= keep.get() {
                        Some("release 0.6.0 cannot say whether it is of another restore; remove it by hand".into())
                    } else {
                        continue;
                    }
                }
                Ok(manifest) if kept < keep.get() => {
                    history.add(disk, &folder, &manifest);
                    let is_here = |it: &Fault| matches!(it, Fault::Corrupt { path, .. } if path.starts_with(&folder));
                    kept += usize::from(!damage.iter().any(is_here));
                    continue;
                }
                Ok(manifest)
                    if let Some((_, what)) = deletions.iter().find(|it| (manifest.instance..later).contains(&it.0)) =>
                {
                    Some(format!("it is the last one from before {what}, and stays for a day after that"))
                }
                Ok(manifest) if history.fill_gap(disk, &folder, &manifest) => {
                    Some("it fills a gap in the history of the newer backups".into())
                }
                Ok(_) => self.retire(&folder)?,
            };
            match reason {
                Some(reason) => pruned.spared.push((folder, reason)),
                None => pruned.removed.push(folder),
            }
        }
        for name in disk.list(root).map_err(Fault::io("listing", root))?.iter().filter(|name| names::is_pruned(name)) {
            let folder = root.join(name);
            fetch_archive::remove_archive(disk, &folder, |_| true)?;
            remove_files(disk, &folder, |_| true)?;
            disk.remove_folder(&folder).map_err(Fault::io("removing", &folder))?;
        }
        Ok(pruned)
    }

    /// Durably takes a backup's name away, so that a partly removed one is never selected. Returns the reason if the
    /// backup must stay.
    fn retire(&self, folder: &Path) -> Result<Option<String>, Fault> {
        let disk = self.disk();
        let names = disk.list(folder).map_err(Fault::io("listing", folder))?;
        if let Some(name) =
            names.iter().find(|name| !is_checkpoint_file(name) && !fetch_archive::is_own_archive(disk, folder, name))
        {
            return Ok(Some(format!("it holds {name:?}, which skink did not put there")));
        }
        let _no_readers = match readers::exclude(disk, folder)? {
            Ok(lock) => lock,
            Err(reader) => return Ok(Some(reader.to_string())),
        };
        disk.rename(folder, &folder.with_extension(PRUNED)).map_err(Fault::io("renaming", folder))?;
        disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))?;
        Ok(None)
    }
}

/// Unlinks the checkpoint files in a folder that `is_unwanted` selects. Nothing is truncated first, because another
/// process may have the file mapped.
fn remove_files(disk: &dyn Disk, folder: &Path, is_unwanted: impl Fn(&str) -> bool) -> Result<(), Fault> {
    let names = disk.list(folder).map_err(Fault::io("listing", folder))?;
    let unwanted = names.iter().filter(|name| is_checkpoint_file(name) && is_unwanted(name));
    unwanted
        .map(|name| folder.join(name))
        .try_for_each(|path| disk.remove_file(&path).map_err(Fault::io("removing", &path)))
}
