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
use crate::position::Instance;
use crate::version::ClusterVersion;
use std::fmt;
use std::path::Path;

/// What tells a running cluster from another restore of the same backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// A random id that all of its replicas share.
    pub id: u64,
    /// None of its backups has a lower instance. A restored cluster draws it at random.
    pub start: Instance,
}

impl Origin {
    /// Parses what [`Origin`] displays.
    pub fn parse(text: &str) -> Option<Origin> {
        let (id, start) = text.split_once(' ')?;
        Some(Origin { id: u64::from_str_radix(id, 16).ok()?, start: Instance::new(start.parse().ok()?)? })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x} {}", self.id, self.start.get())
    }
}

type Backup<'b> = (&'b BackupName, &'b Manifest);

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

    /// Returns the owner of a backup. One without an origin has its cluster id instead.
    pub(super) fn owner(&self, name: &BackupName, shape: Shape) -> Owner {
        let change = self.0.iter().rfind(|it| it.cluster == shape.cluster && it.first <= name.number);
        Owner { shape, origin: change.map_or(shape.cluster, |it| it.origin) }
    }

    /// Notes the origin of the `next` backup, which follows `newest`. Returns whether the file must be written.
    ///
    /// Release 0.6.0 neither has nor notes origins. Where one is missing, two backups with one cluster id belong to one
    /// cluster if its instances have passed through both.
    pub(super) fn note(&mut self, next: Backup<'_>, origin: Option<Origin>, newest: Option<Backup<'_>>) -> bool {
        let ((name, manifest), cluster) = (next, next.1.shape.cluster);
        // These backups were never completed, or have been deleted.
        let has_changed = self.0.extract_if(.., |it| it.first >= name.number).count() > 0;
        let newest = newest.filter(|(_, newest)| newest.shape == manifest.shape);
        let instances = origin.map_or(Instance::ZERO, |it| it.start)..=manifest.instance;
        let id = match (origin, newest) {
            (Some(origin), Some((name, newest)))
                if self.owner(name, newest.shape).origin == cluster
                    && newest.settings.version == ClusterVersion::V9
                    && instances.contains(&newest.instance) =>
            {
                self.0.insert(0, Change { first: 0, cluster, origin: origin.id });
                return true;
            }
            (Some(origin), _) => origin.id,
            // Another restore of the same backup. Any id will do that no other has.
            (None, Some((_, newest))) if !instances.contains(&newest.instance) => cluster.wrapping_add(name.number),
            (None, _) => return has_changed,
        };
        let is_new = id != self.owner(name, manifest.shape).origin;
        self.0.extend(is_new.then_some(Change { first: name.number, cluster, origin: id }));
        has_changed || is_new
    }
}
