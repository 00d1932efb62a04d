//! What the process before left among the segment files, and the checkpoint does not name; and checkpoints that were given up.
//!
//! To remove gigabytes takes seconds, and even to rename hundreds of files takes a good part of a start. So they stay where they are until somebody has
//! time, and this process numbers its generations from behind theirs. Only what has a name that may be needed is put aside at once.

use super::Engine;
use super::names;
use super::open::ROOM_TO_START;
use super::pace::LogIs;
use super::source::{LocalCheckpoint, SegmentSource};
use crate::directory::Directory;
use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::key::Generation;
use crate::manifest::Manifest;
use crate::segment::Place;
use std::path::Path;
use std::sync::atomic::Ordering;

/// No process numbers its generations from behind a higher one: few would be left.
const HIGHEST: Generation = Generation(u32::MAX / 2);

/// Files in the folder of segments that nobody needs.
#[derive(Default)]
pub(super) struct Leftovers {
    names: Vec<String>,
    /// All of them are removed, and what was put aside.
    are_gone: bool,
    /// Of their generations.
    pub(super) highest: Generation,
}

impl Leftovers {
    /// Removes one of them, or at last all that was put aside; whether there is more to do.
    pub(super) fn remove_one(&mut self, environment: &Environment, directory: &Directory) -> Result<bool, Fault> {
        let Some(name) = self.names.last() else {
            if !self.are_gone {
                directory.remove_put_aside(environment)?;
                self.are_gone = true;
            }
            return Ok(false);
        };
        files::remove_gently(environment.disk.as_ref(), &directory.segments().join(name))?;
        self.names.pop();
        Ok(true)
    }
}

impl Engine {
    /// Removes some of what the process before left, and this one does not need: segment files that the checkpoint does not name, images, and what was
    /// received in vain; or a file of a checkpoint that was given up. Answers whether there is more. For a thread in the background, as it may be much.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn remove_leftover(&self) -> Result<bool, Fault> {
        let has_removed = self.background.lock().remove_one(self.environment.disk.as_ref())?;
        let has_more = has_removed || self.leftovers.lock().remove_one(&self.environment, &self.directory)?;
        self.expects_checkpoint.fetch_and(has_more, Ordering::Relaxed);
        Ok(has_more)
    }

    /// Whether that has anything to do.
    pub fn has_leftovers(&self) -> bool {
        let are_gone = self.leftovers.lock().are_gone;
        !are_gone || self.background.lock().has_unread()
    }

    /// Whether a checkpoint leaves older ones to it. A busy log would not give it the time.
    pub(super) fn is_removal_put_off(&self) -> bool {
        self.log_is() == LogIs::InDemand && !self.hurries.load(Ordering::Relaxed) && self.can_keep_leftovers()
    }

    /// Whether that can be put off: the disk has room for all that is live once more, as a hand-off or a replay may write it, and no whole checkpoint
    /// needs any.
    pub fn can_keep_leftovers(&self) -> bool {
        let has_incoming = self.environment.disk.metadata(&self.directory.incoming_aside()).is_ok();
        !has_incoming
            && !self.expects_checkpoint.load(Ordering::Relaxed)
            && self.has_room_for(self.live_bytes() + ROOM_TO_START)
    }
}

/// Gives files of a folder their names, or ones like them, in another that is removed in the background.
fn put_aside(environment: &Environment, folder: &Path, names: &[String], aside: &Path) -> Result<(), Fault> {
    if names.is_empty() {
        return Ok(());
    }
    let disk = environment.disk.as_ref();
    disk.create_folder(aside).map_err(Fault::io("creating", aside))?;
    // Those of an earlier start may not be removed yet: to write over one would be to remove it here.
    let taken = disk.list(aside).map_err(Fault::io("listing", aside))?;
    for name in names {
        let (from, mut to) = (folder.join(name), name.clone());
        while taken.binary_search(&to).is_ok() {
            to = format!("{to}.{:x}", (environment.random)());
        }
        disk.rename(&from, &aside.join(to)).map_err(Fault::io("renaming", &from))?;
    }
    Ok(())
}

/// Brings the folder of segment files in line with the checkpoint: missing files are linked from it. An empty segment has no file, and
/// what a backup lends is neither here nor in the checkpoint: a file of such a name has been begun, and is put aside.
pub(super) fn tidy(place: &Place, manifest: &Manifest, aside: &Path) -> Result<Leftovers, Fault> {
    let disk = place.environment.disk.as_ref();
    let folder = place.folder.as_ref();
    let here = || manifest.files().filter(|(id, _)| !place.lent.has(*id));
    let mut missing: hashbrown::HashSet<String, std::hash::RandomState> =
        here().map(|(id, cut)| Place::segment_name(id, cut.generation)).collect();
    let (mut leftovers, mut in_the_way) = (Leftovers::default(), Vec::new());
    for name in disk.list(folder).map_err(Fault::io("listing", folder))? {
        if missing.remove(&name) {
            continue;
        }
        let is_free = |(segment, generation): &(usize, Generation)| {
            *generation <= HIGHEST && manifest.segments.get(*segment).is_none_or(|cut| cut.generation != *generation)
        };
        match names::numbers_of_segment(&name).filter(is_free) {
            Some((_, generation)) => {
                leftovers.highest = leftovers.highest.max(generation);
                leftovers.names.push(name);
            }
            None => in_the_way.push(name),
        }
    }
    put_aside(&place.environment, folder, &in_the_way, aside)?;
    let Some(checkpoint) = place.checkpoint.lock().clone() else { return Ok(leftovers) };
    let source = LocalCheckpoint { place, folder: checkpoint };
    for (id, cut) in here() {
        if missing.contains(&Place::segment_name(id, cut.generation)) {
            source.bring_segment(id, &cut, folder)?;
        }
    }
    Ok(leftovers)
}
