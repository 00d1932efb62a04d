//! Inspects a data directory that has not joined a cluster yet. One that holds a restored backup can seed a new
//! cluster.

use super::joining::is_of_a_cluster;
use crate::cluster::bootstrap::{Restored, Wish};
use crate::log_reader::inspect::{DependencyLogReport, newest_checkpoint};
use crate::types::encoding::extend;
use skink_engine::directory::{Directory, Stage};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::key::{Key, KeyHash, Space};
use skink_engine::position::Instance;
use std::path::Path;

/// Returns whether a directory is as a restore left it: it has joined no cluster, and nothing was written to it.
///
/// # Errors
/// The directory is corrupt, or an IO operation failed.
pub(crate) fn is_unused_restore(environment: &Environment, directory: &Directory) -> Result<bool, Fault> {
    let manifest = newest_checkpoint(environment, directory)?;
    Ok(manifest.instance > Instance::ZERO
        && manifest.ordering.is_empty()
        && !is_of_a_cluster(environment, directory.root())
        && DependencyLogReport::read(environment, directory.root())?.batches.is_empty())
}

/// Describes the state in a restored directory that has not been used since.
///
/// # Errors
/// The directory has been used or is only partly restored, or an IO operation failed.
pub(super) fn restored_in(environment: &Environment, root: &Path) -> Result<Restored, Fault> {
    let directory = Directory::at(root);
    if directory.read_format(environment)?.stage != Stage::Complete {
        return Err(directory.half_restored());
    }
    let shown = root.display();
    if !is_unused_restore(environment, &directory)? {
        return Err(Fault::Refused(format!(
            "{shown} holds the data of a single replica: start it without --cluster, or name an empty folder. \
             To begin a cluster with its state, take a backup, and restore that for each replica; or use skink restore --force-new-cluster"
        )));
    }
    let manifest = newest_checkpoint(environment, &directory)?;
    let shape = manifest.shape;
    // The ordered time, the deduplication window and the settings decide what later commands do, so replicas
    // must start with the same ones.
    let state = extend(Vec::new(), &(manifest.digest(), manifest.time_ms, &manifest.proxies, &manifest.settings));
    Ok(Restored {
        instance: manifest.instance,
        digest: KeyHash::of(Key::new(Space::DEFAULT, &state), shape.seed).get(),
        version: manifest.settings.version,
        wish: Wish {
            cluster: shape.cluster,
            seed: shape.seed,
            segments: shape.segments,
            max_value_len: shape.max_value_len,
        },
    })
}
