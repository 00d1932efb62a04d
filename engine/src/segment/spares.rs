//! Segment files that nobody needs any more, kept to be written over (`docs/decisions/0039-spare-segment-files.md`).
//!
//! ```text
//! compaction --> replaced --no checkpoint names it--> spare --> the file of the next compaction
//!                                                       '--none is taken for a second, or room is short--> removed
//! ```
//!
//! To free blocks and to write new ones takes a disk nearly twice as long as to write over old ones, and the system need not find new pages for them.

use super::Place;
use crate::env::{BLOCK, is_disk_full};
use crate::error::Fault;
use crate::files;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// So many are kept as they are, and for good.
const FEW: usize = 8;
/// Files longer than this are not worth keeping: they may wait long for a segment that needs so much.
const MAX_LEN: u64 = 64 << 20;
/// Time without one being kept or taken after which there are too many.
const IDLE: Duration = Duration::from_secs(1);

/// The files, in the folder of segments.
#[derive(Default)]
pub(crate) struct Spares {
    paths: Vec<PathBuf>,
    /// When one was last kept or taken, by [`Clock::elapsed`](crate::env::Clock::elapsed).
    used: Duration,
}

impl Place {
    /// Keeps a file as it is, where there are few; answers whether it did. Nobody may read it any more.
    pub(crate) fn keep_spare(&self, path: &Path) -> Result<bool, Fault> {
        let is_fit = self.len_if_only_name(path)?.is_some_and(|len| len <= MAX_LEN);
        if is_fit && self.spares.lock().paths.len() < FEW { self.add_spare(path) } else { Ok(false) }
    }

    /// Keeps as much of a file as a compaction fills, where all segments have so many bytes of live records; answers whether it did. All spare
    /// files together get no more than half of that. One that is still mapped is not kept.
    pub(crate) fn keep_start_of(&self, path: &Path, live_bytes: u64) -> Result<bool, Fault> {
        let wanted = live_bytes / u64::from(self.segments) / 16 * 17;
        let has_room = wanted <= MAX_LEN && self.spares.lock().paths.len() < usize::from(self.segments) * 7 / 15;
        let Some(len) = self.len_if_only_name(path)?.filter(|_| has_room) else { return Ok(false) };
        // It gets shorter in any case, which is refused as long as it is mapped.
        let len = wanted.min(len.saturating_sub(1)) / BLOCK as u64 * BLOCK as u64;
        Ok(len > 0 && files::shorten_gently(self.environment.disk.as_ref(), path, len)? && self.add_spare(path)?)
    }

    /// A checkpoint, or somebody's backup, may have another name of it.
    fn len_if_only_name(&self, path: &Path) -> Result<Option<u64>, Fault> {
        match self.environment.disk.metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(|it| (it.links == 1).then_some(it.len)).map_err(Fault::io("looking at", path)),
        }
    }

    fn add_spare(&self, path: &Path) -> Result<bool, Fault> {
        let disk = &self.environment.disk;
        // The end of a name says what becomes of it at the next start.
        let spare = self.folder.join(format!("spare-{}", path.file_name().unwrap_or_default().to_string_lossy()));
        let mut spares = self.spares.lock();
        // A directory that was copied file by file has two of a name.
        if disk.metadata(&spare).is_ok() {
            return Ok(false);
        }
        match disk.rename(path, &spare) {
            Err(error) if is_disk_full(&error) => return Ok(false),
            result => result.map_err(Fault::io("keeping", path))?,
        }
        spares.paths.push(spare);
        spares.used = self.environment.clock.elapsed();
        Ok(true)
    }

    /// One to write over, or to remove.
    pub(crate) fn take_spare(&self) -> Option<PathBuf> {
        let mut spares = self.spares.lock();
        spares.used = self.environment.clock.elapsed();
        spares.paths.pop()
    }

    /// One of many, which were kept for a load that is over, or when there was more room.
    pub(crate) fn take_surplus(&self, is_room_short: impl FnOnce() -> bool) -> Option<PathBuf> {
        let mut spares = self.spares.lock();
        let is_idle = self.environment.clock.elapsed() >= spares.used + IDLE;
        if spares.paths.len() > FEW && (is_idle || is_room_short()) { spares.paths.pop() } else { None }
    }
}
