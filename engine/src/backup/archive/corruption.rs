//! Sets aside the bases (checkpoints) and spans (files of batches) that startup, the scrubber or a backup finds
//! corrupt, so that the archive offers only what it can restore. No peer repairs them: each replica has its own
//! history.

use super::{Archive, Base, retire};
use crate::directory::manifest::Manifest;
use crate::error::Fault;
use crate::key::SegmentId;
use crate::segment::{Place, check_segment_file};
use std::io::ErrorKind;
use std::path::Path;

/// The suffix of a corrupt span. It stays for inspection until its history expires.
pub(super) const SET_ASIDE: &str = ".damaged";
/// The most gaps that wait to be taken. The log has all of them.
const MAX_GAPS: usize = 64;

impl Archive {
    /// Asks maintenance to verify a segment in the bases soon. They may share the file that a repair has replaced.
    pub fn suspect(&self, id: SegmentId) {
        self.suspects.lock().insert(id);
    }

    /// Takes the corruption that startup and the scrubber have set aside since the previous call. Backups report their
    /// own.
    pub fn take_gaps(&self) -> Vec<Fault> {
        std::mem::take(&mut self.gaps.lock())
    }

    pub(super) fn note_gap(&self, fault: Fault) {
        let mut gaps = self.gaps.lock();
        if gaps.len() < MAX_GAPS {
            gaps.push(fault);
        }
    }

    /// Verifies one segment's share of the archive: its file in each restore point and base, and some of the spans.
    pub fn scrub(&self, id: SegmentId) {
        self.points.scrub(id);
        self.ensure_read();
        let (timeline, segments) = (self.timeline(), self.store.segments().len() as u64);
        let bases = timeline.bases.iter().map(|base| (&base.folder, self.verify_segment(base, id)));
        let spans = timeline.spans.iter().filter(|span| span.extent.to.instance.get() % segments == id.index() as u64);
        for (part, result) in bases.chain(spans.map(|span| (&span.path, span.verify(self.data.disk()).map(drop)))) {
            if let Err(fault) = result.or_else(|fault| self.set_aside(part, fault).map(|fault| self.note_gap(fault))) {
                tracing::warn!(%fault, "failed to verify the archive");
            }
        }
    }

    fn verify_segment(&self, base: &Base, id: SegmentId) -> Result<(), Fault> {
        let manifest = Manifest::read(self.data.disk(), &base.folder)?;
        let Some((_, cut)) = manifest.files().find(|(other, _)| *other == id) else { return Ok(()) };
        let path = base.folder.join(Place::segment_name(id, cut.generation));
        check_segment_file(self.store.place(), id, &cut, &path, &mut |_| Ok(())).map(drop)
    }

    /// Handles a failure to read the base or span at `part`. If the part is corrupt, missing or unreadable, takes it
    /// out of the timeline, makes sure that the history continues at the newest checkpoint, and returns the fault.
    ///
    /// # Errors
    /// Fails with `fault` if that is not the part's fault.
    pub(crate) fn set_aside(&self, part: &Path, fault: Fault) -> Result<Fault, Fault> {
        let is_corruption = match &fault {
            Fault::Corrupt { path, .. } => path.starts_with(part),
            Fault::Io { path, source, .. } => {
                path.starts_with(part)
                    && (source.kind() == ErrorKind::NotFound || source.raw_os_error() == Some(libc::EIO))
            }
            _ => false,
        };
        if !is_corruption {
            return Err(fault);
        }
        tracing::warn!(%fault, "setting aside part of the archive, which leaves a gap in the restorable history");
        let done = self.locked(|upkeep| {
            self.change(|timeline| {
                timeline.bases.retain(|base| base.folder != part);
                timeline.spans.retain(|span| span.path != part);
            });
            upkeep.considered = None;
            self.rename_corrupt(part)?;
            self.retention().map_or(Ok(()), |retention| self.consider_base(upkeep, retention))
        });
        if let Err(fault) = done {
            tracing::warn!(%fault, "failed to maintain the archive");
        }
        Ok(fault)
    }

    /// Durably renames the base or span that `path` is or lies in, unless it is gone.
    pub(super) fn rename_corrupt(&self, path: &Path) -> Result<(), Fault> {
        let Some(part) = path.ancestors().find(|part| part.parent() == Some(&self.folder)) else { return Ok(()) };
        let disk = self.data.disk();
        match disk.metadata(part) {
            Err(_) => Ok(()),
            Ok(metadata) if metadata.is_folder => retire(disk, part),
            Ok(_) => {
                let mut renamed = part.as_os_str().to_owned();
                renamed.push(SET_ASIDE);
                disk.rename(part, renamed.as_ref()).map_err(Fault::io("renaming", part))?;
                self.sync(&self.folder)
            }
        }
    }
}
