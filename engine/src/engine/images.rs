//! The images that a checkpoint gets (`docs/decisions/0037-images-at-the-cut.md`).
//!
//! ```text
//! 0              covered                 cut
//! |-- the image ---|-- tail: read, checked and indexed by the first command on the segment after a start --|
//! ```
//!
//! So a long tail gets an image as of the cut, and the image of a cut stays until that is a checkpoint, also where the segment is compacted meanwhile.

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
    /// Images that the checkpoint is the first to have: of which segment and cut.
    pub(super) new: Vec<(SegmentId, SegmentCut)>,
}

impl Engine {
    /// Makes images where installing would have to index more than `tail` bytes, however little that saves.
    ///
    /// # Errors
    /// Faults of the disk, damage.
    pub fn refresh_images(&self, tail: u64) -> Result<(), Fault> {
        for (index, segment) in self.segments.iter().enumerate() {
            let wants = segment.lock_installed().is_some_and(|guard| guard.installed().tail_after_image() > tail);
            if wants {
                self.refresh(index, None)?;
            }
        }
        Ok(())
    }

    /// Makes an image of a segment, as of a cut or of now.
    pub(super) fn refresh(&self, index: usize, cut: Option<&SegmentCut>) -> Result<(), Fault> {
        let _one_at_a_time = self.imaging.lock();
        refresh_at(&self.segments[index], cut).map(drop)
    }

    /// A segment's part of the oldest cut that is no checkpoint yet and names its present file. An image that covers more is of no use to that.
    pub(super) fn awaited_cut(&self, index: usize) -> Option<SegmentCut> {
        let generation = self.segments[index].cut().generation;
        let pending = self.pending_cuts.lock();
        pending.iter().map(|it| it.segments[index]).find(|cut| cut.generation == generation && cut.length > 0)
    }

    /// Makes an image as of a segment's cut, where that is worth it and there is room.
    pub(super) fn image_cut(&self, index: usize, cut: &SegmentCut) -> Result<(), Fault> {
        let (_one_at_a_time, segment) = (self.imaging.lock(), &self.segments[index]);
        let wants = segment.lock_installed().is_some_and(|guard| guard.installed().wants_image_for(cut));
        if !wants || self.is_disk_full() {
            return Ok(());
        }
        match NextImage::of(segment, Some(cut)) {
            // The checkpoint does not need that record. What becomes of damage is for reads and the scrubber to say.
            Err(fault @ Fault::Corrupt { .. }) => tracing::warn!(%fault, "a checkpoint gets no new image of a segment"),
            next => _ = next?.map(|next| next.put_in_place(segment)).transpose()?,
        }
        Ok(())
    }

    /// The same before a segment is compacted, after which nothing can be done about the image of its old file.
    pub(super) fn prepare_image_of_old(&self, index: usize) -> Result<(), Fault> {
        let Some(cut) = self.awaited_cut(index) else { return Ok(()) };
        self.image_cut(index, &cut)?;
        self.has_image_for(index, &cut).map(drop)
    }

    /// Tells the cuts that can use the image of a generation that was replaced. It stays where it is for as long as the file does.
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

    /// Links, of each segment, the image that covers the most of its cut and no more, and makes them durable: a backup must not hold half of one.
    /// An image is a help: without one, installing the segment takes longer.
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

    /// The newest checkpoint has these: the next one takes them from there, and need not sync them.
    pub(super) fn images_are_kept(&self, images: &[(SegmentId, SegmentCut)]) {
        for (id, cut) in images {
            if let Some(mut guard) = self.segments[id.index()].lock_installed() {
                guard.installed_mut().image_is_kept(cut);
            }
        }
    }
}
