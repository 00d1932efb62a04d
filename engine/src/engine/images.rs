//! Index images for checkpoints.
//!
//! ```text
//! 0              covered                 cut
//! |-- index image --|-- tail: verified and indexed on first use after a restart --|
//! ```
//!
//! To keep restarts fast, a segment with a long tail gets a new image as of the cut. That image is kept until the cut
//! becomes a checkpoint, even if the segment is compacted meanwhile.

use super::Engine;
use crate::env::Open;
use crate::error::Fault;
use crate::files::SyncGroup;
use crate::key::SegmentId;
use crate::manifest::Manifest;
use crate::segment::{NextImage, Place, Replaced, SegmentCut, refresh_at};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

/// The images that were linked into a checkpoint.
#[derive(Default)]
pub(super) struct LinkedImages {
    /// The segments that have one.
    pub(super) all: BTreeSet<SegmentId>,
    /// The segment and cut of each image that no earlier checkpoint has.
    pub(super) new: Vec<(SegmentId, SegmentCut)>,
}

impl Engine {
    /// Rebuilds the index image of every installed segment with more than `tail` unindexed bytes, however small the
    /// benefit.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn refresh_images(&self, tail: u64) -> Result<(), Fault> {
        for (index, segment) in self.segments.iter().enumerate() {
            let wants = segment.lock_installed().is_some_and(|guard| guard.installed().tail_after_image() > tail);
            if wants {
                self.refresh(index, None)?;
            }
        }
        Ok(())
    }

    /// Builds a segment's index image as of `cut`, or of the current state if there is none.
    pub(super) fn refresh(&self, index: usize, cut: Option<&SegmentCut>) -> Result<(), Fault> {
        let _one_at_a_time = self.imaging.lock();
        refresh_at(&self.segments[index], cut).map(drop)
    }

    /// Returns the segment's part of the oldest pending cut that references its current file. That cut cannot use an
    /// image that extends beyond it.
    pub(super) fn awaited_cut(&self, index: usize) -> Option<SegmentCut> {
        let generation = self.segments[index].cut().generation;
        let pending = self.pending_cuts.lock();
        pending.iter().map(|it| it.segments[index]).find(|cut| cut.generation == generation && cut.length > 0)
    }

    /// Builds a segment's index image as of `cut`, if that is worthwhile and the disk is not full.
    pub(super) fn image_cut(&self, index: usize, cut: &SegmentCut) -> Result<(), Fault> {
        let (_one_at_a_time, segment) = (self.imaging.lock(), &self.segments[index]);
        let wants = segment.lock_installed().is_some_and(|guard| guard.installed().wants_image_for(cut));
        if !wants || self.is_disk_full() {
            return Ok(());
        }
        match NextImage::of(segment, Some(cut)) {
            // The checkpoint can proceed without the image. Reads and the scrubber handle the corruption.
            Err(fault @ Fault::Corrupt { .. }) => tracing::warn!(%fault, "checkpoint skips a segment's index image"),
            next => _ = next?.map(|next| next.put_in_place(segment)).transpose()?,
        }
        Ok(())
    }

    /// Prepares the image for a pending cut before the segment is compacted, after which its old file cannot be
    /// indexed.
    pub(super) fn prepare_image_of_old(&self, index: usize) -> Result<(), Fault> {
        let Some(cut) = self.awaited_cut(index) else { return Ok(()) };
        self.image_cut(index, &cut)?;
        self.has_image_for(index, &cut).map(drop)
    }

    /// Marks the pending cuts that can use a replaced generation's image. The image stays as long as its segment file.
    pub(super) fn leave_image(&self, index: usize, replaced: &Replaced) {
        for pending in self.pending_cuts.lock().iter_mut() {
            let cut = pending.segments[index];
            if cut.generation == replaced.generation && replaced.covered.is_some_and(|covered| covered <= cut.length) {
                pending.left_images.insert(index);
            }
        }
    }

    fn has_image_for(&self, index: usize, cut: &SegmentCut) -> Result<bool, Fault> {
        let _one_at_a_time = self.imaging.lock();
        let is_left =
            self.pending_cuts.lock().iter().any(|it| it.segments[index] == *cut && it.left_images.contains(&index));
        Ok(is_left || self.segments[index].has_image_for(cut)?)
    }

    /// Links each segment's best image that does not extend beyond the cut, and syncs the new ones so that a backup
    /// never contains a partial image. Images are optional: a segment without one only takes longer to install.
    pub(super) fn link_images(
        &self,
        manifest: &Manifest,
        folder: &Path,
        previous: Option<&Path>,
    ) -> Result<LinkedImages, Fault> {
        let disk = self.environment.disk.as_ref();
        let (mut group, mut linked) = (SyncGroup::new(disk), LinkedImages::default());
        for (id, cut) in manifest.files() {
            let name = Place::image_name(id, cut.generation);
            let link = |from: &Path| match disk.hard_link(&from.join(&name), &folder.join(&name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                result => result.map(|()| true).map_err(Fault::io("linking", &from.join(&name))),
            };
            if self.has_image_for(id.index(), &cut)? && link(&self.place.images)? {
                group.open(folder.join(&name), Open::Read)?;
                linked.new.push((id, cut));
                linked.all.insert(id);
            } else if let Some(previous) = previous
                && link(previous)?
            {
                linked.all.insert(id);
            }
            if group.is_full() {
                group.sync()?;
            }
        }
        group.sync()?;
        Ok(linked)
    }

    /// Records that the newest checkpoint contains these images. The next one links them from there without syncing
    /// them.
    pub(super) fn images_are_kept(&self, images: &[(SegmentId, SegmentCut)]) {
        for (id, cut) in images {
            if let Some(mut guard) = self.segments[id.index()].lock_installed() {
                guard.installed_mut().image_is_kept(cut);
            }
        }
    }
}
