//! Lets a restored cluster continue in the repository of its predecessor, whose backups are then *set aside*.
//!
//! A restore changes a cluster's [origin](super::origins), and keeps its random seed. The predecessor's backups move to
//! a repository of their own, `earlier.ORIGIN/`, which nothing prunes. They move only once the successor has a complete
//! backup.

use super::origins::{Origins, Owner};
use super::{Added, Repository, names, readers};
use crate::directory::manifest::Manifest;
use crate::error::Fault;
use std::path::PathBuf;

const PREFIX: &str = "earlier.";

impl Repository {
    fn earlier(&self, origin: u64) -> PathBuf {
        self.root.join(format!("{PREFIX}{origin:016x}"))
    }

    /// Checks that the cluster `new` was restored from this repository, whose newest backup belongs to `old`.
    /// `is_ahead` says whether it has a higher instance than that backup.
    pub(super) fn check_successor(&self, old: Owner, new: Owner, is_ahead: bool) -> Result<(), Fault> {
        let names = self.disk().list(&self.root).map_err(Fault::io("listing", &self.root))?;
        // A second restore can have lower instances than the first.
        let is_later = is_ahead || new.shape == old.shape || names.iter().any(|name| name.starts_with(PREFIX));
        let is_set_aside = |id| names::is_repository(self.disk(), &self.earlier(id));
        let reason = if is_set_aside(new.id()) || new.is_original && is_set_aside(new.shape.cluster) {
            "whose backups were set aside when the restored cluster continued here"
        } else if new.shape.seed == old.shape.seed && new.id() != old.id() && is_later {
            return Ok(());
        } else {
            "which was not restored from them"
        };
        Err(Fault::Refused(format!(
            "{} holds backups of cluster {:016x}, but the server belongs to cluster {:016x}, {reason}; use another \
             folder for each cluster",
            self.root.display(),
            old.id(),
            new.id()
        )))
    }

    /// Sets aside the backups that are, or may be, of the predecessors of the cluster of `newest`, and returns their new
    /// repositories. A backup that is being read moves in a later call.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn set_aside(&self, newest: &Added) -> Result<Vec<PathBuf>, Fault> {
        let (disk, mut targets) = (self.disk(), Vec::new());
        let origins = Origins::read(disk, &self.root)?;
        for name in names::backups(disk, &self.root)? {
            let folder = name.path(&self.root);
            let Ok(owner) = Manifest::read(disk, &folder).map(|it| origins.owner(&name, &it)) else { continue };
            // Without an origin of its own, the cluster would move its own backups too.
            let may_be_own = newest.owner.origin.is_none() && !newest.owner.differs_from(owner);
            if may_be_own || newest.owner.owns(owner) {
                continue;
            }
            if owner.shape.seed == newest.owner.shape.seed
                && let Ok(_no_readers) = readers::exclude(disk, &folder)?
            {
                let target = Repository::open(&self.environment, &self.earlier(owner.id()))?;
                disk.rename(&folder, &name.path(&target.root)).map_err(Fault::io("renaming", &folder))?;
                [&target.root, &self.root].iter().try_for_each(|it| disk.sync_folder(it).map_err(Fault::sync(it)))?;
                targets.push(target.root);
            }
        }
        targets.dedup();
        Ok(targets)
    }
}
