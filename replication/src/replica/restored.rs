//! What a data directory holds that is not part of a cluster yet: with the state of a backup it can become one.

use crate::formation::{Restored, Wish};
use crate::inspect::{DependencyLog, newest_checkpoint};
use skink_engine::directory::{Directory, Stage};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::path::Path;

/// The state in a directory that was restored, and that nobody has used since.
///
/// # Errors
/// Somebody has, or it is half restored; faults of the disk.
pub(super) fn restored_in(environment: &Environment, root: &Path) -> Result<Restored, Fault> {
    let directory = Directory::at(root);
    if directory.read_format(environment)?.stage != Stage::Complete {
        return Err(directory.half_restored());
    }
    let shown = root.display();
    let manifest = newest_checkpoint(environment, &directory)?;
    let is_used = || Ok(!DependencyLog::read(environment, root)?.batches.is_empty());
    if manifest.instance == Instance::ZERO || !manifest.ordering.is_empty() || is_used()? {
        return Err(Fault::Refused(format!(
            "{shown} holds the data of a single replica: start it without --cluster, or name an empty folder. To begin a cluster \
             with its state, take a backup, and restore that for each replica"
        )));
    }
    let shape = manifest.shape;
    Ok(Restored {
        instance: manifest.instance,
        digest: manifest.segments.iter().fold(0, |sum, segment| sum.wrapping_add(segment.totals.digest)),
        wish: Wish {
            cluster: shape.cluster,
            seed: shape.seed,
            segments: shape.segments,
            max_value_len: shape.max_value_len,
        },
    })
}
