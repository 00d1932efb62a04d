//! The server's side of a remote backup: a pinned checkpoint, and the archive's history before it.

use crate::archive::{PinnedArchive, Span};
use crate::checkpoint::{BLOCK_LEN, PinnedCheckpoint};
use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::key::SegmentId;
use crate::manifest::Manifest;
use std::path::PathBuf;

/// A base or a span of the archive.
enum Part {
    Base(PathBuf),
    Span(Span),
}

/// What reads refer to.
enum Opened {
    Checkpoint,
    Base(Box<PinnedCheckpoint>),
    Span(Span),
}

/// Everything that a remote backup copies. It stays on disk until this value is dropped, except that a full disk takes
/// the archive away.
pub struct Outgoing {
    environment: Environment,
    checkpoint: PinnedCheckpoint,
    parts: Vec<Part>,
    opened: Opened,
    _archive: PinnedArchive,
}

impl Outgoing {
    pub(crate) fn new(environment: &Environment, checkpoint: PinnedCheckpoint, archive: PinnedArchive) -> Outgoing {
        let mut parts = Vec::new();
        for (base, spans) in archive.timeline.before(checkpoint.manifest().instance) {
            parts.push(Part::Base(base.folder.clone()));
            parts.extend(spans.into_iter().cloned().map(Part::Span));
        }
        Outgoing { environment: environment.clone(), checkpoint, parts, opened: Opened::Checkpoint, _archive: archive }
    }

    /// Returns the checkpoint's manifest.
    pub fn manifest(&self) -> &Manifest {
        self.checkpoint.manifest()
    }

    /// Lists the parts of the archive, one per line: the name and, for a span, a space and its length in bytes.
    pub fn list(&self) -> Vec<u8> {
        let line = |part: &Part| match part {
            Part::Base(folder) => format!("{}\n", folder.file_name().unwrap_or_default().display()),
            Part::Span(span) => format!("{} {}\n", span.name(), span.len),
        };
        self.parts.iter().map(line).collect::<String>().into_bytes()
    }

    /// Makes later reads refer to the part with this index in the list. Returns the manifest file of a base, and
    /// nothing for a span.
    ///
    /// # Errors
    /// Fails if there is no such part, on corruption, or on an IO error.
    pub fn open(&mut self, index: usize) -> Result<Vec<u8>, Fault> {
        match self.parts.get(index).ok_or_else(|| Fault::Refused(format!("the archive has no part {index}")))? {
            Part::Base(folder) => {
                let base = PinnedCheckpoint::of_base(&self.environment, folder)?;
                let manifest = base.manifest().encode();
                self.opened = Opened::Base(Box::new(base));
                Ok(manifest)
            }
            Part::Span(span) => {
                self.opened = Opened::Span(span.clone());
                Ok(Vec::new())
            }
        }
    }

    /// Like [`PinnedCheckpoint::hashes`], for the checkpoint or the opened base.
    ///
    /// # Errors
    /// Those of [`PinnedCheckpoint::hashes`]. Also fails if a span is open.
    pub fn hashes(&self, segment: SegmentId, offset: u64, len: u64) -> Result<Vec<u8>, Fault> {
        match &self.opened {
            Opened::Checkpoint => self.checkpoint.hashes(segment, offset, len),
            Opened::Base(base) => base.hashes(segment, offset, len),
            Opened::Span(span) => Err(Fault::Refused(format!("{} is read whole, not compared", span.name()))),
        }
    }

    /// Like [`PinnedCheckpoint::read`], for the checkpoint or the opened part. A span ignores `segment`.
    ///
    /// # Errors
    /// Those of [`PinnedCheckpoint::read`].
    pub fn read(&self, segment: SegmentId, offset: u64, len: usize) -> Result<Vec<u8>, Fault> {
        match &self.opened {
            Opened::Checkpoint => self.checkpoint.read(segment, offset, len),
            Opened::Base(base) => base.read(segment, offset, len),
            Opened::Span(span) if offset < span.len => {
                let (path, file) = files::open(self.environment.disk.as_ref(), span.path.clone())?;
                let mut bytes = vec![0; (span.len - offset).min(BLOCK_LEN).min(len as u64) as usize];
                file.read_exact_at(&mut bytes, offset).map_err(Fault::io("reading", &path))?;
                Ok(bytes)
            }
            Opened::Span(span) => Err(Fault::Refused(format!("{} has no byte {offset}", span.name()))),
        }
    }
}
