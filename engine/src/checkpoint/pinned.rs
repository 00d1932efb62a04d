//! Pinned checkpoints, which a donor or a backup reads while newer checkpoints are taken.
//!
//! The donor sends the manifest and each segment file up to its length in the cut. Index images are not sent; the
//! receiver builds its own.

use super::lost_as_corrupt;
use super::retention::{CheckpointFolder, RetainedCheckpoint, Retention};
use crate::directory::manifest::Manifest;
use crate::env::Environment;
use crate::error::Fault;
use crate::files::OpenFile;
use crate::key::SegmentId;
use crate::segment::{Place, too_short};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The length of a block, in bytes: the most that one read returns, and the unit in which files are compared.
pub const BLOCK_LEN: u64 = 1 << 20;
/// The length of a block's hash, in bytes.
pub const BLOCK_HASH_LEN: usize = 16;
/// The most bytes that one call hashes.
pub const MAX_HASHED: u64 = 64 * BLOCK_LEN;

/// Hashes a block with the seed of the key hash, which clients who write values do not know.
pub(crate) fn block_hash(block: &[u8], seed: u64) -> [u8; BLOCK_HASH_LEN] {
    xxhash_rust::xxh3::xxh3_128_with_seed(block, seed).to_le_bytes()
}

/// A checkpoint whose files stay on disk until this value is dropped.
///
/// The pin does not block later checkpoints, nor the removal of WAL files and other checkpoints. Once unpinned, a
/// retired checkpoint's folder is removed by the next checkpoint at the latest.
pub struct PinnedCheckpoint {
    environment: Environment,
    folder: Arc<CheckpointFolder>,
    manifest: Manifest,
}

impl PinnedCheckpoint {
    /// Pins the newest checkpoint. The retention lock keeps it from being replaced or retired meanwhile.
    pub(super) fn of_newest(environment: &Environment, retention: &Retention) -> Result<PinnedCheckpoint, Fault> {
        let Some(newest) = retention.newest() else { return Err(Fault::Refused("there is no checkpoint yet".into())) };
        PinnedCheckpoint::of(environment, newest)
    }

    /// Pins a retained checkpoint.
    pub(super) fn of(environment: &Environment, checkpoint: &RetainedCheckpoint) -> Result<PinnedCheckpoint, Fault> {
        let manifest = Manifest::read(environment.disk.as_ref(), &checkpoint.folder.path())?;
        Ok(PinnedCheckpoint { environment: environment.clone(), folder: Arc::clone(&checkpoint.folder), manifest })
    }

    /// Opens a base, which a pin on its archive keeps.
    pub(crate) fn of_base(environment: &Environment, folder: &Path) -> Result<PinnedCheckpoint, Fault> {
        let (manifest, folder) = (Manifest::read(environment.disk.as_ref(), folder)?, folder.to_path_buf());
        Ok(PinnedCheckpoint { environment: environment.clone(), folder: CheckpointFolder::new(folder), manifest })
    }

    /// Returns the checkpoint's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Opens a file of the checkpoint.
    pub(crate) fn open(&self, name: &str) -> Result<OpenFile, Fault> {
        let (path, file) = self.folder.open(self.environment.disk.as_ref(), name);
        let file = file.map_err(Fault::io("opening", &path))?;
        Ok((path, file))
    }

    /// Creates a hard link to a file of the checkpoint.
    pub(crate) fn link(&self, name: &str, to: &Path) -> Result<(), Fault> {
        self.folder.link(self.environment.disk.as_ref(), name, to)
    }

    /// Returns the segments that have a file, each with its length in the cut, in bytes.
    pub fn files(&self) -> Vec<(SegmentId, u64)> {
        self.manifest.files().map(|(id, cut)| (id, cut.length)).collect()
    }

    /// Reads up to `len` bytes of a segment file, limited to 1 MiB and to the end of the cut. The bytes are not
    /// verified here; the receiver verifies every record.
    ///
    /// # Errors
    /// Returns [`Fault::Refused`] if `offset` is outside the cut. Also fails if the file is truncated, or on an IO
    /// error.
    pub fn read(&self, segment: SegmentId, offset: u64, len: usize) -> Result<Vec<u8>, Fault> {
        let cut = self.manifest.segments.get(segment.index()).filter(|cut| offset < cut.length);
        let Some(cut) = cut else {
            let instance = self.manifest.instance;
            return Err(Fault::Refused(format!(
                "the checkpoint at instance {instance} has no byte {offset} of segment {segment}"
            )));
        };
        let len = (cut.length - offset).min(BLOCK_LEN).min(len as u64) as usize;
        let (path, file) = self.open(&Place::segment_name(segment, cut.generation)).map_err(lost_as_corrupt)?;
        let mut bytes = vec![0; len];
        match file.read_exact_at(&mut bytes, offset) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(too_short(&path, file.len().map_err(Fault::reading(&path))?, cut.length))
            }
            Err(error) => Err(Fault::reading(&path)(error)),
        }
    }

    /// Splits `len` bytes of a segment file, at most [`MAX_HASHED`], into blocks of [`BLOCK_LEN`] from `offset` on, and
    /// returns their hashes one after another. The last block may be shorter.
    ///
    /// # Errors
    /// Those of [`PinnedCheckpoint::read`], for any block.
    pub fn hashes(&self, segment: SegmentId, offset: u64, len: u64) -> Result<Vec<u8>, Fault> {
        let (end, mut hashes) = (offset.saturating_add(len.min(MAX_HASHED)), Vec::new());
        for start in (offset..end).step_by(BLOCK_LEN as usize) {
            hashes.extend(block_hash(&self.read(segment, start, (end - start) as usize)?, self.manifest.shape.seed));
        }
        Ok(hashes)
    }
}

#[cfg(test)]
mod tests {
    use crate::engine::{Engine, EngineOptions};
    use crate::env::sim::environment;
    use std::path::Path;

    #[test]
    fn nonblocking_pin_yields_during_checkpoint_commit() {
        let (environment, ..) = environment(1, 4 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 1000, ..Default::default() };
        let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
        let is_given = || engine.checkpoints().newest_checkpoint_at_once().unwrap().is_some();
        let held = engine.checkpoints().retention.lock();
        assert!(!is_given());
        drop(held);
        assert!(is_given());
    }
}
