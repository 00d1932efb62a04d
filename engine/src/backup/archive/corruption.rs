//! Sets aside the bases and spans that a backup finds corrupt, so that the archive offers only what it can restore.

use super::Archive;
use crate::error::Fault;
use std::io::ErrorKind;
use std::path::Path;

/// The suffix of a corrupt span. It stays for inspection until its history expires.
pub(super) const SET_ASIDE: &str = ".damaged";

impl Archive {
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
            let before = self.timeline();
            self.change(|timeline| {
                timeline.bases.retain(|base| base.folder != part);
                timeline.spans.retain(|span| span.path != part);
            });
            upkeep.considered = None;
            let disk = self.data.disk();
            if before.bases.iter().any(|base| base.folder == part) {
                self.retire(part)?;
            } else if let Some(span) = before.spans.iter().find(|span| span.path == part && disk.metadata(part).is_ok())
            {
                disk.rename(part, &self.folder.join(span.name() + SET_ASIDE)).map_err(Fault::io("renaming", part))?;
                self.sync(&self.folder)?;
            }
            self.retention().map_or(Ok(()), |retention| self.consider_base(upkeep, retention))
        });
        if let Err(fault) = done {
            tracing::warn!(%fault, "failed to maintain the archive");
        }
        Ok(fault)
    }
}
