//! The *origin* of each backup: a random id of the cluster that it was taken from.
//!
//! Replicas are restored separately, so all restores of one backup have the same cluster id. Only their origins differ.
//! The file `SKINK-ORIGINS` has a line for each backup: its number, the cluster id and the origin. Release 0.6.0 neither
//! has nor notes origins, so a line can be missing.

use super::names::{self, BackupName, ORIGINS};
use crate::backup::RESTORE_STEP;
use crate::directory::manifest::{Manifest, Shape};
use crate::env::Disk;
use crate::error::Fault;
use crate::files;
use std::collections::BTreeMap;
use std::path::Path;

/// What is known about the cluster that a backup was taken from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    pub(super) shape: Shape,
    pub(super) origin: Option<u64>,
    /// Whether the backup's instance is too low for a restored cluster. No other cluster has its id then.
    pub(super) is_original: bool,
}

impl Owner {
    /// Returns the id by which users know the cluster.
    pub(super) fn id(self) -> u64 {
        self.origin.unwrap_or(self.shape.cluster)
    }

    /// Returns whether these are provably two clusters.
    pub(super) fn differs_from(self, other: Owner) -> bool {
        self.shape != other.shape || self.origin.zip(other.origin).is_some_and(|(own, other)| own != other)
    }

    /// Returns whether an `older` backup is provably of this cluster.
    pub(super) fn owns(self, older: Owner) -> bool {
        !self.differs_from(older) && (older.is_original || self.origin.and(older.origin).is_some())
    }
}

/// The cluster id and the origin of the backups in one repository, by their numbers.
pub(super) struct Origins(BTreeMap<u64, (u64, u64)>);

impl Origins {
    pub(super) fn read(disk: &dyn Disk, root: &Path) -> Result<Origins, Fault> {
        let parse = |line: &str| {
            let [number, cluster, origin] = Vec::from_iter(line.split_whitespace()).try_into().ok()?;
            let id = |text| u64::from_str_radix(text, 16).ok();
            Some((number.parse::<u64>().ok()?, (id(cluster)?, id(origin)?)))
        };
        let lines = names::read_list(disk, root, ORIGINS)?.unwrap_or_default().lines().map(parse).collect();
        Option::map(lines, Origins).ok_or_else(|| {
            Fault::Refused(format!(
                "{} is corrupt; take further backups into a new folder",
                root.join(ORIGINS).display()
            ))
        })
    }

    pub(super) fn write(&self, disk: &dyn Disk, root: &Path) -> Result<(), Fault> {
        let lines = self.0.iter().map(|(number, (cluster, origin))| format!("{number} {cluster:016x} {origin:016x}\n"));
        files::write_atomically(disk, &root.join(ORIGINS), String::from_iter(lines).as_bytes())
    }

    pub(super) fn owner(&self, name: &BackupName, manifest: &Manifest) -> Owner {
        let line = self.0.get(&name.number).filter(|(cluster, _)| *cluster == manifest.shape.cluster);
        let is_original = manifest.instance.get() < RESTORE_STEP;
        Owner { shape: manifest.shape, origin: line.map(|(_, origin)| *origin), is_original }
    }

    /// Notes the origin of the `next` backup, if its server has one, and forgets all others but the `existing` ones.
    /// Returns whether the file must be written.
    pub(super) fn note(&mut self, existing: &[BackupName], next: &BackupName, ids: Option<(u64, u64)>) -> bool {
        let had_lines = !self.0.is_empty();
        let kept = existing.iter().filter_map(|name| self.0.remove_entry(&name.number));
        self.0 = kept.chain(ids.map(|ids| (next.number, ids))).collect();
        had_lines || ids.is_some()
    }
}
