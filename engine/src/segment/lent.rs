//! Segments that a backup lends: a directory that is restored on demand has no files of its own for them yet.
//!
//! ```text
//! first use:  | the backup's pages, to be read                  | what is new, appended here |
//! brought:    | the same bytes, copied and checked, in our file | what is new, appended here |
//! ```
//!
//! So a command waits for the pages that it reads, and not for a copy of the segment. Nothing below the cut is ever written
//! (S1), so that the two parts never meet.

use super::install::Place;
use super::{Installed, SegmentCut};
use crate::env::map::Appender;
use crate::env::{BLOCK, Disk, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// What a backup lends.
#[derive(Default)]
pub(crate) struct Lent {
    folder: PathBuf,
    segments: Mutex<BTreeSet<SegmentId>>,
    /// The segments whose image the backup's manifest lists.
    images: BTreeSet<SegmentId>,
}

impl Lent {
    /// These segments, from the backup in this folder.
    pub(crate) fn new(folder: PathBuf, segments: BTreeSet<SegmentId>, images: BTreeSet<SegmentId>) -> Lent {
        Lent { folder, segments: Mutex::new(segments), images }
    }

    /// The backup.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn has(&self, id: SegmentId) -> bool {
        self.segments.lock().contains(&id)
    }

    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        self.segments.lock().len()
    }

    /// One of them.
    pub(crate) fn first(&self) -> Option<SegmentId> {
        self.segments.lock().first().copied()
    }

    /// This one is here now; how many are left.
    pub(crate) fn is_here(&self, id: SegmentId) -> usize {
        let mut segments = self.segments.lock();
        segments.remove(&id);
        segments.len()
    }
}

/// Length of the part of a cut whose pages a backup can lend. The rest of the last one is copied, as new records follow on it.
fn whole_pages(cut: &SegmentCut) -> u64 {
    // A page that is lent is read-only as a whole, and may be longer than a block.
    let page = rustix::param::page_size().max(BLOCK) as u64;
    cut.length / page * page
}

/// Makes the file of a segment that a backup lends: with room for all of it, and with what is in the backup to be read there.
pub(super) fn borrow(place: &Place, id: SegmentId, cut: &SegmentCut, path: &Path) -> Result<Appender, Fault> {
    let disk = place.environment.disk.as_ref();
    let from = place.lent.folder.join(Place::segment_name(id, cut.generation));
    let lender = disk.open(&from, Open::Read).map_err(Fault::io("opening", &from))?;
    let whole = whole_pages(cut);
    let mut rest = vec![0; (cut.length - whole) as usize];
    lender.read_exact_at(&mut rest, whole).map_err(Fault::io("reading", &from))?;
    let attempt = || -> io::Result<Appender> {
        let file = create_anew(disk, path)?;
        file.allocate(cut.length)?;
        file.write_all_at(&rest, whole)?;
        file.map_append(place.capacity, cut.length)
    };
    let mut appender = attempt().map_err(Fault::io("creating", path))?;
    appender.lay(lender.as_ref(), whole).map_err(Fault::io("mapping", &from))?;
    if place.lent.images.contains(&id) {
        borrow_image(place, id, cut);
    }
    Ok(appender)
}

/// Makes a file; one that an attempt before left there goes.
fn create_anew(disk: &dyn Disk, path: &Path) -> io::Result<std::sync::Arc<dyn crate::env::DiskFile>> {
    match disk.remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => disk.open(path, Open::CreateNew),
    }
}

/// Copies the segment's image to where an installation looks for it, which also checks it. It is a help: without one, all of
/// the segment is read.
fn borrow_image(place: &Place, id: SegmentId, cut: &SegmentCut) {
    let disk = place.environment.disk.as_ref();
    let name = Place::image_name(id, cut.generation);
    let Some(to) = place.checkpoint.lock().as_ref().map(|folder| folder.join(&name)) else { return };
    let from = place.lent.folder.join(name);
    let copy = || create_anew(disk, &to)?.write_all_at(&disk.read(&from, u64::MAX)?, 0);
    if let Err(error) = copy() {
        let _ = disk.remove_file(&to);
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %from.display(), %error, "an image can't be copied from the backup");
        }
    }
}

impl Installed {
    /// From now on the segment's own file is read, which has all that was borrowed.
    ///
    /// # Errors
    /// Those of mapping it; nothing has changed then.
    pub(crate) fn give_back(&mut self, cut: &SegmentCut) -> Result<(), Fault> {
        let path = self.place.segment_path(self.id, cut.generation);
        let super::file::RecordFile::Appended(file) = &mut self.file else { return Ok(()) };
        let own = self.place.environment.disk.open(&path, Open::ReadWrite).map_err(Fault::io("opening", &path))?;
        file.appender.lay(own.as_ref(), whole_pages(cut)).map_err(Fault::io("mapping", &path))
    }
}
