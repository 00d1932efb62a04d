//! Lets a restored cluster continue in the repository of its predecessor, whose backups are then *set aside*.
//!
//! A restore changes a cluster's id, and keeps its random seed. The predecessor's backups move to a repository of their
//! own, `earlier.ID/`, which nothing prunes. They move only once the successor has a complete backup.

use super::{Repository, names, readers};
use crate::directory::manifest::Manifest;
use crate::error::Fault;
use std::path::PathBuf;

const PREFIX: &str = "earlier.";

impl Repository {
    fn earlier(&self, cluster: u64) -> PathBuf {
        self.root.join(format!("{PREFIX}{cluster:016x}"))
    }

    /// Checks that the cluster of `new` was restored from this repository, whose newest backup is `newest`.
    pub(super) fn check_successor(&self, newest: &Manifest, new: &Manifest) -> Result<(), Fault> {
        let names = self.disk().list(&self.root).map_err(Fault::io("listing", &self.root))?;
        // A second restore of one backup can have lower instances than the first.
        let is_later = new.instance > newest.instance || names.iter().any(|name| name.starts_with(PREFIX));
        let reason = if names::is_repository(self.disk(), &self.earlier(new.shape.cluster)) {
            "whose backups were set aside when the restored cluster continued here"
        } else if new.shape.seed == newest.shape.seed && new.shape.cluster != newest.shape.cluster && is_later {
            return Ok(());
        } else {
            "which was not restored from them"
        };
        Err(Fault::Refused(format!(
            "{} holds backups of cluster {:016x}, but the server belongs to cluster {:016x}, {reason}; use another \
             folder for each cluster",
            self.root.display(),
            newest.shape.cluster,
            new.shape.cluster
        )))
    }

    /// Sets aside the backups of the predecessors of the cluster of `newest`, and returns their new repositories. A
    /// backup that is being read moves in a later call.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn set_aside(&self, newest: &Manifest) -> Result<Vec<PathBuf>, Fault> {
        let (disk, mut targets) = (self.disk(), Vec::new());
        for name in names::backups(disk, &self.root)? {
            let folder = name.path(&self.root);
            let Ok(Manifest { shape, .. }) = Manifest::read(disk, &folder) else { continue };
            if shape.cluster == newest.shape.cluster {
                break;
            }
            if shape.seed == newest.shape.seed
                && let Ok(_no_readers) = readers::exclude(disk, &folder)?
            {
                let target = Repository::open(&self.environment, &self.earlier(shape.cluster))?;
                disk.rename(&folder, &name.path(&target.root)).map_err(Fault::io("renaming", &folder))?;
                [&target.root, &self.root].iter().try_for_each(|it| disk.sync_folder(it).map_err(Fault::sync(it)))?;
                targets.push(target.root);
            }
        }
        targets.dedup();
        Ok(targets)
    }
}
