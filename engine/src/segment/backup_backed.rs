//! Backup-backed segments: those that an on-demand restore has not yet copied into the data directory.
//!
//! ```text
//! first use:  | the backup's pages, mapped read-only            | new records, appended here |
//! restored:   | the same bytes, copied and verified, local file | new records, appended here |
//! ```
//!
//! A command therefore waits only for the pages it reads, not for a copy of the whole segment. Nothing below the cut is
//! ever written (S1), so the two parts never overlap.

use super::SegmentCut;
use super::install::Place;
use crate::env::map::Appender;
use crate::env::{BLOCK, Disk, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The set of segments that are still backup-backed.
#[derive(Default)]
pub(crate) struct BackupBacked {
    folder: PathBuf,
    segments: Mutex<BTreeSet<SegmentId>>,
    /// The segments whose image the backup's manifest lists.
    images: BTreeSet<SegmentId>,
}

impl BackupBacked {
    /// Creates the set for the backup in `folder`.
    pub(crate) fn new(folder: PathBuf, segments: BTreeSet<SegmentId>, images: BTreeSet<SegmentId>) -> BackupBacked {
        BackupBacked { folder, segments: Mutex::new(segments), images }
    }

    /// Returns the backup's directory.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn has(&self, id: SegmentId) -> bool {
        self.segments.lock().contains(&id)
    }

    /// Returns the number of backup-backed segments.
    pub(crate) fn count(&self) -> usize {
        self.segments.lock().len()
    }

    /// Returns the lowest-numbered backup-backed segment.
    pub(crate) fn first(&self) -> Option<SegmentId> {
        self.segments.lock().first().copied()
    }

    /// Marks a segment as restored and returns the number of segments remaining.
    pub(crate) fn mark_restored(&self, id: SegmentId) -> usize {
        let mut segments = self.segments.lock();
        segments.remove(&id);
        segments.len()
    }
}

/// Estimates the disk space needed by a copy of a segment and its index image, in bytes.
pub(crate) fn backup_backed_len(cut: &SegmentCut) -> u64 {
    cut.length + 16 * cut.totals.live_records
}

/// Returns the length of the page-aligned prefix that can be mapped from the backup. The final partial page is copied,
/// because new records are appended to it.
pub(super) fn whole_pages(cut: &SegmentCut) -> u64 {
    // A backup page is read-only in its entirety and may be larger than a block.
    let page = rustix::param::page_size().max(BLOCK) as u64;
    cut.length / page * page
}

/// Creates the local file of a backup-backed segment, allocates its full length, and maps the backup's pages over it.
pub(super) fn borrow(place: &Place, id: SegmentId, cut: &SegmentCut, path: &Path) -> Result<Appender, Fault> {
    let disk = place.environment.disk.as_ref();
    let from = place.backup_backed.folder.join(Place::segment_name(id, cut.generation));
    let lazy_restore = disk.open(&from, Open::Read).map_err(Fault::io("opening", &from))?;
    let whole = whole_pages(cut);
    let mut rest = vec![0; (cut.length - whole) as usize];
    lazy_restore.read_exact_at(&mut rest, whole).map_err(Fault::io("reading", &from))?;
    let attempt = || -> io::Result<Appender> {
        let file = recreate(disk, path)?;
        file.allocate(cut.length)?;
        file.write_all_at(&rest, whole)?;
        file.map_append(place.capacity, cut.length)
    };
    let mut appender = attempt().map_err(Fault::io("creating", path))?;
    appender.lay(lazy_restore.as_ref(), whole).map_err(Fault::io("mapping", &from))?;
    if place.backup_backed.images.contains(&id) {
        borrow_image(place, id, cut);
    }
    Ok(appender)
}

/// Creates a file, replacing one left by an earlier attempt.
pub(super) fn recreate(disk: &dyn Disk, path: &Path) -> io::Result<std::sync::Arc<dyn crate::env::DiskFile>> {
    match disk.remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => disk.open(path, Open::CreateNew),
    }
}

/// Copies the segment's index image to where the install step looks for it and verifies it. Best effort: without an
/// image, the install reads the whole segment.
fn borrow_image(place: &Place, id: SegmentId, cut: &SegmentCut) {
    let disk = place.environment.disk.as_ref();
    let name = Place::image_name(id, cut.generation);
    let Some(to) = place.checkpoint.lock().as_ref().map(|folder| folder.join(&name)) else { return };
    let from = place.backup_backed.folder.join(name);
    let copy = || recreate(disk, &to)?.write_all_at(&disk.read(&from, u64::MAX)?, 0);
    if let Err(error) = copy() {
        let _ = disk.remove_file(&to);
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %from.display(), %error, "cannot copy index image from the backup");
        }
    }
}
