//! Installs a donor's checkpoint as this directory's newest one, and switches the in-memory state to it.
//!
//! ```text
//! move files to segments/ -> links and MANIFEST in checkpoints/<instance>.new -> durable rename -> reset all segments
//!             a restart finds the old state                                           |  a restart finds the new one
//! ```
//!
//! The in-memory state changes after the durable state, and no step in between can fail.

use super::incoming::CheckedIncoming;
use super::retention::{CheckpointFolder, RetainedCheckpoint};
use super::{CheckpointInfo, Engine};
use crate::error::Fault;
use crate::files;
use crate::manifest::{MAX_ORDERING_LEN, Manifest};
use crate::position::LogPosition;
use crate::segment::{Place, Segment};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Engine {
    /// Installs a donor's checkpoint as the newest one and replaces the state with its contents.
    ///
    /// No command may be in flight. Waits for a checkpoint in progress and abandons any pending cuts. No segment is
    /// read here; each is installed by the first command that needs it.
    ///
    /// After a restart, replay resumes at `log_position`, up to which the WAL must be durable. `ordering` is the
    /// consensus state to store with the checkpoint in place of the donor's.
    ///
    /// # Errors
    /// Returns [`Fault::Refused`] if a local checkpoint or cut is at least as new. On a full disk, the state is
    /// unchanged and the checkpoint must be received again. Other IO errors are fatal; a restart finds either the old
    /// or the new state.
    ///
    /// # Panics
    /// Panics if the checkpoint was received for another engine, or if `ordering` is too long.
    pub fn install(
        &self,
        incoming: CheckedIncoming,
        log_position: LogPosition,
        ordering: Vec<u8>,
    ) -> Result<CheckpointInfo, Fault> {
        let started = self.environment.clock.elapsed();
        assert_eq!(incoming.folder.path, self.directory.incoming(), "checkpoint was received for another directory");
        assert!(ordering.len() <= MAX_ORDERING_LEN, "consensus state exceeds MAX_ORDERING_LEN");
        let _one_at_a_time = self.checkpointing.lock();
        let mut background = self.background.lock();
        let manifest = Manifest { log_position, is_clean_stop: false, ordering, ..incoming.manifest.clone() };
        self.check_is_newer(manifest.instance)?;
        if self.backup_backed_count() > 0 {
            return Err(Fault::Refused("an on-demand restore is still copying segments from the backup".into()));
        }
        if let Some(pending) = self.pending_cuts.lock().last()
            && pending.instance >= manifest.instance
        {
            return Err(Fault::Refused(format!(
                "the donor's checkpoint at instance {} is refused: the local state is already at {} or later",
                manifest.instance, pending.instance
            )));
        }
        let folder = Manifest::folder(&self.directory.checkpoints(), manifest.instance);
        let durable = self
            .move_into_place(&incoming.folder.path, &manifest)
            .and_then(|()| self.write_folder(&mut background, &folder, &manifest, None));
        if let Err(fault) = durable {
            // After a full disk no manifest references the moved files, and they would only waste space.
            self.remove_files(&manifest);
            return Err(fault);
        }
        self.begins_at(manifest.instance);
        let replaced = self.wait_at(&manifest, &folder);
        background.checkpoints.push(RetainedCheckpoint {
            instance: manifest.instance,
            folder: CheckpointFolder::new(folder),
            log_position,
            segments: Arc::new(manifest.segments.clone()),
        });
        self.last_checkpoint.store(manifest.instance.get(), Ordering::Release);
        match self.drop_old_checkpoints(&mut background, replaced, crate::files::NO_JOB) {
            // `Refused` would tell the caller that the state is unchanged. The next checkpoint hits the same fault.
            Err(fault @ Fault::Refused(_)) => tracing::error!(%fault, "failed to remove the replaced state's files"),
            result => result?,
        }
        Ok(CheckpointInfo {
            instance: manifest.instance,
            new_bytes: manifest.files().map(|(_, cut)| cut.length).sum(),
            live_records: manifest.live_records(),
            digest: manifest.digest(),
            duration: self.environment.clock.elapsed().saturating_sub(started),
        })
    }

    /// Moves the received files into `segments/`. Their generations are new, so their names are not in use.
    fn move_into_place(&self, incoming: &Path, manifest: &Manifest) -> Result<(), Fault> {
        // An earlier process may have received files with the same names. Sync so that the renames move these files.
        self.environment.disk.sync_folder(incoming).map_err(Fault::sync(incoming))?;
        for (id, cut) in manifest.files() {
            let from = incoming.join(Place::segment_name(id, cut.generation));
            let to = self.place.segment_path(id, cut.generation);
            self.environment.disk.rename(&from, &to).map_err(Fault::io("renaming", &from))?;
        }
        // A file of an earlier process may have had the same name. Without this sync, a power loss could bring it back
        // in place of the file that the manifest describes.
        let folder = self.directory.segments();
        self.environment.disk.sync_folder(&folder).map_err(Fault::sync(&folder))
    }

    /// Removes the moved segment files. Best effort: they are also removed after the next startup.
    fn remove_files(&self, manifest: &Manifest) {
        for (id, cut) in manifest.files() {
            let _ = files::remove_gently(self.environment.disk.as_ref(), &self.place.segment_path(id, cut.generation));
        }
    }

    /// Resets every segment to the checkpoint's cut and returns the number of files ever queued as garbage.
    fn wait_at(&self, manifest: &Manifest, folder: &Path) -> u64 {
        // Otherwise an image being built could be removed after it is written but before it is mapped.
        let _no_new_image = self.imaging.lock();
        if self.pins.are_there() {
            self.install_for_pins();
        }
        let mut held: Vec<_> = self.segments.iter().map(Segment::hold).collect();
        let no_cut = self.layout.lock();
        self.name_generations();
        let mut garbage = self.garbage.lock();
        let mut old_generations = Vec::with_capacity(held.len());
        for (held, cut) in held.iter_mut().zip(&manifest.segments) {
            let (id, old) = (held.id(), held.cut());
            if old.length > 0 {
                garbage.push(self.place.segment_path(id, old.generation), old.length);
                garbage.push(self.place.image_path(id, old.generation), 0);
            }
            let is_pinned = self.pins.need(id.index(), old.generation);
            old_generations.push(held.wait_at(*cut, is_pinned));
        }
        let replaced = garbage.pushed();
        self.pending_cuts.lock().clear();
        *self.place.checkpoint.lock() = Some(folder.to_path_buf());
        drop((garbage, no_cut, held));
        // Unmap the old files without holding the locks.
        drop(old_generations);
        replaced
    }

    /// Installs all segments, because pinned cuts can only read installed generations. If one fails, the pinned cut
    /// loses that segment, but the checkpoint is still installed: it may be what repairs the segment.
    fn install_for_pins(&self) {
        for index in 0..self.segments.len() {
            if let Err(fault) = self.lock_segment(index) {
                tracing::warn!(%fault, "installing a checkpoint makes a segment of a pinned cut unreadable");
            }
        }
    }
}
