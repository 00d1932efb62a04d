//! Removes obsolete files: retired checkpoints, and segment files of the previous process that the
//! checkpoint does not reference.
//!
//! Removing gigabytes takes seconds, and even renaming hundreds of files slows startup noticeably. Obsolete files
//! therefore stay in place until a background thread removes them, and this process numbers its generations above
//! theirs. Startup moves a file aside only if its name may be needed.

use super::Engine;
use super::names;
use super::open::MIN_FREE_AT_STARTUP;
use super::source::{LocalCheckpoint, SegmentSource};
use super::writeback_throttle::WalLoad;
use crate::directory::Directory;
use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::key::Generation;
use crate::manifest::Manifest;
use crate::segment::Place;
use std::path::Path;
use std::sync::atomic::Ordering;

/// Obsolete files with a higher generation are moved aside: numbering above them would leave too few generations.
const HIGHEST: Generation = Generation(u32::MAX / 2);

/// The obsolete files in `segments/`.
#[derive(Default)]
pub(super) struct ObsoleteFiles {
    names: Vec<String>,
    /// Whether all of them, and everything that was moved aside, have been removed.
    are_gone: bool,
    /// The highest generation among them.
    pub(super) highest: Generation,
}

impl ObsoleteFiles {
    /// Removes one file or, when none is left, everything that was moved aside. Returns whether work remains.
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
    /// Performs one step of removing obsolete files and returns whether work remains. Call it from a background thread.
    ///
    /// Obsolete files are those of retired checkpoints, and what the previous process left behind: unreferenced segment
    /// files, index images and unfinished checkpoint transfers.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn remove_obsolete_file(&self) -> Result<bool, Fault> {
        let has_removed = self.background.lock().remove_one(self.environment.disk.as_ref())?;
        let has_more = has_removed || self.obsolete_files.lock().remove_one(&self.environment, &self.directory)?;
        self.expects_checkpoint.fetch_and(has_more, Ordering::Relaxed);
        Ok(has_more)
    }

    /// Returns whether [`Engine::remove_obsolete_file`] has work to do.
    pub fn has_obsolete_files(&self) -> bool {
        let are_gone = self.obsolete_files.lock().are_gone;
        !are_gone || self.background.lock().has_unread()
    }

    /// Returns whether a checkpoint leaves retired folders to [`Engine::remove_obsolete_file`]. Not when the WAL
    /// saturates the disk, since background removal would then get too little time.
    pub(super) fn is_removal_deferred(&self) -> bool {
        self.log_is() == WalLoad::InDemand && !self.hurries.load(Ordering::Relaxed) && self.can_keep_obsolete_files()
    }

    /// Returns whether removing obsolete files can be deferred. That requires space for a second copy of the live data,
    /// which a hand-off or a replay may write, and that no checkpoint transfer needs the space.
    pub fn can_keep_obsolete_files(&self) -> bool {
        let has_incoming = self.environment.disk.metadata(&self.directory.incoming_aside()).is_ok();
        !has_incoming
            && !self.expects_checkpoint.load(Ordering::Relaxed)
            && self.has_room_for(self.live_bytes() + MIN_FREE_AT_STARTUP)
    }
}

/// Moves files into `aside`, a folder that is removed in the background. Adds a random suffix to names that are taken.
fn put_aside(environment: &Environment, folder: &Path, names: &[String], aside: &Path) -> Result<(), Fault> {
    if names.is_empty() {
        return Ok(());
    }
    let disk = environment.disk.as_ref();
    disk.create_folder(aside).map_err(Fault::io("creating", aside))?;
    // Files from an earlier startup may still be there. Overwriting one would incur the cost of removing it now.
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

/// Reconciles `segments/` with the checkpoint, linking missing files from it, and returns the obsolete files.
///
/// Empty segments and those still in an on-demand restore's backup have no file here or in the checkpoint. A file with
/// such a segment's name is incomplete and is moved aside.
pub(super) fn tidy(place: &Place, manifest: &Manifest, aside: &Path) -> Result<ObsoleteFiles, Fault> {
    let disk = place.environment.disk.as_ref();
    let folder = place.folder.as_ref();
    let here = || manifest.files().filter(|(id, _)| !place.backup_backed.has(*id));
    let mut missing: hashbrown::HashSet<String, std::hash::RandomState> =
        here().map(|(id, cut)| Place::segment_name(id, cut.generation)).collect();
    let (mut obsolete_files, mut in_the_way) = (ObsoleteFiles::default(), Vec::new());
    for name in disk.list(folder).map_err(Fault::io("listing", folder))? {
        if missing.remove(&name) {
            continue;
        }
        let is_free = |(segment, generation): &(usize, Generation)| {
            *generation <= HIGHEST && manifest.segments.get(*segment).is_none_or(|cut| cut.generation != *generation)
        };
        match names::numbers_of_segment(&name).filter(is_free) {
            Some((_, generation)) => {
                obsolete_files.highest = obsolete_files.highest.max(generation);
                obsolete_files.names.push(name);
            }
            None => in_the_way.push(name),
        }
    }
    put_aside(&place.environment, folder, &in_the_way, aside)?;
    let Some(checkpoint) = place.checkpoint.lock().clone() else { return Ok(obsolete_files) };
    let source = LocalCheckpoint { place, folder: checkpoint };
    for (id, cut) in here() {
        if missing.contains(&Place::segment_name(id, cut.generation)) {
            source.bring_segment(id, &cut, folder)?;
        }
    }
    Ok(obsolete_files)
}
