//! The *origin* of each backup: a random id of the cluster that it was taken from.
//!
//! Replicas are restored separately, so all restores of one backup have the same cluster id. Only their origins differ.
//! The file `SKINK-ORIGINS` has a line for each change of origin: the number of the first backup, the cluster id and the
//! origin.

use super::names::{self, BackupName, ORIGINS};
use crate::directory::manifest::{Manifest, Shape};
use crate::env::Disk;
use crate::error::Fault;
use crate::files;
use crate::version::ClusterVersion;
use std::path::Path;

/// What all backups of one cluster have in common, and no others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) shape: Shape,
    pub(super) origin: u64,
}

struct Change {
    first: u64,
    cluster: u64,
    origin: u64,
}

/// The origins in one repository.
pub(super) struct Origins(Vec<Change>);

impl Origins {
    pub(super) fn read(disk: &dyn Disk, root: &Path) -> Result<Origins, Fault> {
        let parse = |line: &str| {
            let [first, cluster, origin] = Vec::from_iter(line.split_whitespace()).try_into().ok()?;
            let id = |text| u64::from_str_radix(text, 16).ok();
            Some(Change { first: first.parse().ok()?, cluster: id(cluster)?, origin: id(origin)? })
        };
        let changes = names::read_list(disk, root, ORIGINS)?.unwrap_or_default().lines().map(parse).collect();
        Option::map(changes, Origins).ok_or_else(|| {
            Fault::Refused(format!(
                "{} is corrupt; take further backups into a new folder",
                root.join(ORIGINS).display()
            ))
        })
    }

    pub(super) fn write(&self, disk: &dyn Disk, root: &Path) -> Result<(), Fault> {
        let line = |it: &Change| format!("{} {:016x} {:016x}\n", it.first, it.cluster, it.origin);
        files::write_atomically(disk, &root.join(ORIGINS), String::from_iter(self.0.iter().map(line)).as_bytes())
    }

    /// Returns the owner of a backup. Release 0.6.0 has no origins, so its backups belong to the first origin with
    /// their cluster id. Any other backup without an origin has that id instead, and so belongs to no running cluster.
    pub(super) fn owner(&self, name: &BackupName, manifest: &Manifest) -> Owner {
        let (shape, may_lack_origin) = (manifest.shape, manifest.settings.version == ClusterVersion::V9);
        let changes = || self.0.iter().filter(|it| it.cluster == shape.cluster);
        let change = changes().rfind(|it| it.first <= name.number).or_else(|| changes().find(|_| may_lack_origin));
        Owner { shape, origin: change.map_or(shape.cluster, |it| it.origin) }
    }

    /// Notes the origin of the next backup, if its server has one. Returns whether the file must be written.
    pub(super) fn note(&mut self, next: &BackupName, manifest: &Manifest, origin: Option<u64>) -> bool {
        // These backups were never completed, or have been deleted.
        let mut has_changed = self.0.extract_if(.., |it| it.first >= next.number).count() > 0;
        if let Some(origin) = origin.filter(|origin| *origin != self.owner(next, manifest).origin) {
            self.0.push(Change { first: next.number, cluster: manifest.shape.cluster, origin });
            has_changed = true;
        }
        has_changed
    }
}
