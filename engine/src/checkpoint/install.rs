//! Installs a donor's checkpoint as this directory's newest one, and switches the in-memory state to it.
//!
//! ```text
//! move files to segments/ -> links and MANIFEST in checkpoints/<instance>.new -> durable rename -> reset all segments
//!             a restart finds the old state                                           |  a restart finds the new one
//! ```
//!
//! The in-memory state changes after the durable state, and no step in between can fail.

use super::{CheckpointInfo, Checkpoints};
use crate::directory::manifest::Manifest;
use crate::error::Fault;
use crate::files;
use crate::position::Instance;
use crate::segment::Place;
use std::path::Path;
use std::sync::atomic::Ordering;

impl Checkpoints {
    /// Checks that a donor's checkpoint is newer than the last local one.
    pub(crate) fn check_is_newer(&self, instance: Instance) -> Result<(), Fault> {
        let last = self.last_checkpoint();
        if instance > last {
            return Ok(());
        }
        Err(Fault::Superseded(format!(
            "the donor's checkpoint is refused: it is at instance {instance}, and the local one is already at {last}"
        )))
    }

    /// Installs the checkpoint whose verified files are in the folder `incoming`, and resets the store to it.
    pub(crate) fn install(&self, incoming: &Path, manifest: Manifest) -> Result<CheckpointInfo, Fault> {
        let started = self.data.now();
        let _one_at_a_time = self.writing.lock();
        let mut retention = self.retention.lock();
        self.check_is_newer(manifest.instance)?;
        if self.store.backup_backed_count() > 0 {
            return Err(Fault::Refused("an on-demand restore is still copying segments from the backup".into()));
        }
        if let Some(pending) = self.store.layout().last_cut()
            && pending >= manifest.instance
        {
            return Err(Fault::Superseded(format!(
                "the donor's checkpoint at instance {} is refused: the local state is already at {} or later",
                manifest.instance, pending
            )));
        }
        self.data.record_version(manifest.settings.version)?;
        let folder = Manifest::folder(&self.data.directory.checkpoints(), manifest.instance);
        let durable = self
            .move_into_place(incoming, &manifest)
            .and_then(|()| self.write_folder(&mut retention, &folder, &manifest, None));
        if let Err(fault) = durable {
            // After a full disk no manifest references the moved files, and they would only waste space.
            self.remove_files(&manifest);
            return Err(fault);
        }
        self.store.note_state_replaced(manifest.instance);
        // Otherwise an image being built could be removed after it is written but before it is mapped.
        let no_new_image = self.images.suspend();
        let replaced = self.store.reset_to(&manifest, &folder);
        drop(no_new_image);
        retention.insert(folder, &manifest);
        self.last_checkpoint.store(manifest.instance.get(), Ordering::Release);
        drop(retention);
        match self.apply_retention(replaced, &mut || Ok(())) {
            // `Refused` would tell the caller that the state is unchanged. The next checkpoint hits the same fault.
            Err(fault @ Fault::Refused(_)) => tracing::error!(%fault, "failed to remove the replaced state's files"),
            result => result?,
        }
        let bytes = manifest.files().map(|(_, cut)| cut.length).sum();
        Ok(CheckpointInfo::new(&manifest, bytes, self.data.now().saturating_sub(started)))
    }

    /// Moves the received files into `segments/`. Their generations are new, so their names are not in use.
    fn move_into_place(&self, incoming: &Path, manifest: &Manifest) -> Result<(), Fault> {
        // An earlier process may have received files with the same names. Sync so that the renames move these files.
        self.data.disk().sync_folder(incoming).map_err(Fault::sync(incoming))?;
        for (id, cut) in manifest.files() {
            let from = incoming.join(Place::segment_name(id, cut.generation));
            let to = self.store.place().segment_path(id, cut.generation);
            self.data.disk().rename(&from, &to).map_err(Fault::io("renaming", &from))?;
        }
        // A file of an earlier process may have had the same name. Without this sync, a power loss could bring it back
        // in place of the file that the manifest describes.
        let folder = self.data.directory.segments();
        self.data.disk().sync_folder(&folder).map_err(Fault::sync(&folder))
    }

    /// Removes the moved segment files. Best effort: they are also removed after the next startup.
    fn remove_files(&self, manifest: &Manifest) {
        for (id, cut) in manifest.files() {
            let _ = files::remove_incrementally(self.data.disk(), &self.store.place().segment_path(id, cut.generation));
        }
    }
}
