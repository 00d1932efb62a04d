//! Donors: the newest checkpoint, read piece by piece while it is sent to another replica.
//!
//! What is read are the files of segments, up to where they count, and the manifest. Images stay: a receiver indexes
//! what it got.

use super::kept::CheckpointFolder;
use super::source::OpenFile;
use super::{Background, Engine};
use crate::env::Environment;
use crate::error::Fault;
use crate::key::SegmentId;
use crate::manifest::Manifest;
use crate::segment::{Place, too_short};
use std::io;
use std::sync::Arc;

/// Most bytes that one read gives.
const MAX_READ: usize = 1 << 20;

/// A checkpoint whose files stay as long as this lives. Later checkpoints are taken, and let go of log files and of
/// older checkpoints, as if it were not there; its own folder goes with the first one after it was dropped.
pub struct PinnedCheckpoint {
    environment: Environment,
    folder: Arc<CheckpointFolder>,
    manifest: Manifest,
}

impl Engine {
    /// Pins the newest checkpoint.
    ///
    /// # Errors
    /// Its manifest is damaged, or the disk fails.
    pub fn newest_checkpoint(&self) -> Result<PinnedCheckpoint, Fault> {
        self.pin_newest(&self.background.lock())
    }

    /// The same, for a thread that must not wait: `None` while a checkpoint is put in place and older files go, which can take seconds.
    ///
    /// # Errors
    /// Those of [`Engine::newest_checkpoint`].
    pub fn newest_checkpoint_at_once(&self) -> Result<Option<PinnedCheckpoint>, Fault> {
        self.background.try_lock().map(|background| self.pin_newest(&background)).transpose()
    }

    /// Under the lock it is neither replaced nor given up.
    fn pin_newest(&self, background: &Background) -> Result<PinnedCheckpoint, Fault> {
        let Some(newest) = background.checkpoints.last() else {
            return Err(Fault::Refused("there is no checkpoint yet".into()));
        };
        let manifest = Manifest::read(self.environment.disk.as_ref(), &newest.folder.path())?;
        let folder = Arc::clone(&newest.folder);
        Ok(PinnedCheckpoint { environment: self.environment.clone(), folder, manifest })
    }
}

impl PinnedCheckpoint {
    /// What it says of itself.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Opens one of its files.
    pub(super) fn open(&self, name: &str) -> Result<OpenFile, Fault> {
        let (path, file) = self.folder.open(self.environment.disk.as_ref(), name);
        let file = file.map_err(Fault::io("opening", &path))?;
        Ok((path, file))
    }

    /// The segments that have a file, with the length that counts of each.
    pub fn files(&self) -> Vec<(SegmentId, u64)> {
        self.manifest.files().map(|(id, cut)| (id, cut.length)).collect()
    }

    /// Bytes of a segment's file: `len` of them, fewer at the end of what counts, and 1 MiB at most. They are not checked
    /// here; a receiver checks every record.
    ///
    /// # Errors
    /// Refused: there is nothing at that offset. The file is shorter than it must be, or the disk fails.
    pub fn read(&self, segment: SegmentId, offset: u64, len: usize) -> Result<Vec<u8>, Fault> {
        let cut = self.manifest.segments.get(segment.index()).filter(|cut| offset < cut.length);
        let Some(cut) = cut else {
            let instance = self.manifest.instance;
            return Err(Fault::Refused(format!(
                "the checkpoint at instance {instance} has no byte {offset} of segment {segment}"
            )));
        };
        let len = (cut.length - offset).min(len.min(MAX_READ) as u64) as usize;
        let (path, file) = self.open(&Place::segment_name(segment, cut.generation))?;
        let mut bytes = vec![0; len];
        match file.read_exact_at(&mut bytes, offset) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(too_short(&path, file.len().map_err(Fault::io("reading", &path))?, cut.length))
            }
            Err(error) => Err(Fault::io("reading", &path)(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::engine::{Engine, EngineOptions};
    use crate::env::sim::environment;
    use std::path::Path;

    #[test]
    fn who_must_not_wait_gets_no_checkpoint_while_another_one_is_put_in_place() {
        let (environment, ..) = environment(1, 4 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 1000, identity: None };
        let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
        let is_given = || engine.newest_checkpoint_at_once().unwrap().is_some();
        let held = engine.background.lock();
        assert!(!is_given());
        drop(held);
        assert!(is_given());
    }
}
