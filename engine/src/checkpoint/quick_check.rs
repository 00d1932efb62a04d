//! Makes changes between checkpoints visible to incremental copy tools.
//!
//! rsync and similar tools skip a file whose name, size and modification time (in whole seconds) match their last copy.
//! Writes through a mapping into preallocated space change none of these reliably, so each kind of file has its own
//! rule:
//!
//! | file | why skipping it is safe |
//! | --- | --- |
//! | segment | it never shrinks, and each checkpoint that needs new bytes of it extends it ([`extend_segment`]) |
//! | manifest | of two that are written in the same second, the later one is longer ([`write_manifest`]) |
//! | image | an older image of the same file stays valid, and one that the manifest does not list is ignored |

use crate::directory::manifest::Manifest;
use crate::env::{Disk, DiskFile};
use crate::error::Fault;
use crate::files;
use crate::segment::Segment;
use std::io;
use std::path::Path;

/// Extends a segment's file by one byte. Call it after the cut and before the sync that precedes publication: a copy
/// that was started before the cut is then shorter than the file in the new checkpoint.
///
/// The byte is a hole, so this succeeds on a full disk. A changed file has gained a record of at least 48 bytes, which
/// bounds the total growth.
pub(super) fn extend_segment(segment: &Segment, file: &dyn DiskFile) -> io::Result<()> {
    // The appender grows the file under this lock. Without it, setting the length could undo that growth.
    let _no_appender = segment.hold();
    file.truncate(file.len()? + 1)
}

/// Writes a checkpoint's manifest durably, padded with zeros if it could be mistaken for that of the `previous`
/// checkpoint.
pub(super) fn write_manifest(
    disk: &dyn Disk,
    folder: &Path,
    manifest: &Manifest,
    previous: Option<&Path>,
) -> Result<(), Fault> {
    let previous = previous.and_then(|previous| disk.metadata(&Manifest::path(previous)).ok());
    files::write_atomically_with(disk, &Manifest::path(folder), &manifest.encode(), |file, path| {
        let new = disk.metadata(path)?;
        match previous {
            Some(old) if old.modified_s.is_some() && old.modified_s == new.modified_s && new.len <= old.len => {
                file.truncate(old.len + 1)
            }
            _ => Ok(()),
        }
    })
}
