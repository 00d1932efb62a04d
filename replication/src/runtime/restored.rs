//! Inspects a data directory that has not joined a cluster yet. One that holds a restored backup can seed a new
//! cluster, which first adds a random [offset](crate::cluster::revisions) to its instances.

use super::joining::is_of_a_cluster;
use crate::cluster::bootstrap::{Label, Restored, Wish};
use crate::cluster::revisions;
use crate::log_reader::inspect::{DependencyLogReport, newest_checkpoint};
use crate::types::encoding::extend;
use skink_engine::directory::catalog::Catalog;
use skink_engine::directory::{Directory, Stage};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::key::{Key, KeyHash, Space};
use skink_engine::position::Instance;
use std::path::Path;

/// The catalog entry of a standalone server that has drawn its offset.
const HAS_OFFSET: &str = "revision-offset";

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

/// Draws the instances that a cluster skips if it begins with this restored directory.
///
/// # Errors
/// The manifest is corrupt, or an IO operation failed.
pub(super) fn draw_offset(environment: &Environment, root: &Path) -> Result<u64, Fault> {
    let manifest = newest_checkpoint(environment, &Directory::at(root))?;
    Ok(revisions::offset(manifest.instance, &manifest.settings.ownership, (environment.random)()))
}

/// Moves a restored directory to the instance after which its new cluster begins. Does nothing to any other. `label` is
/// `None` for a standalone server.
///
/// # Errors
/// The directory cannot be changed.
pub(super) fn apply_offset(environment: &Environment, root: &Path, label: Option<&Label>) -> Result<(), Fault> {
    // The engine reports what is wrong with a directory.
    let is_complete = || Directory::at(root).read_format(environment).is_ok_and(|it| it.stage == Stage::Complete);
    let Some(label) = label else {
        let is_unused = |directory: &Directory| is_unused_restore(environment, directory).unwrap_or(false);
        if !is_complete() || !is_unused(&Directory::at(root)) {
            return Ok(());
        }
        let (directory, _) = Directory::take(environment, root)?;
        let catalog = Catalog::open(environment, &directory.catalog())?;
        // Another server may have written before the lock was taken.
        if catalog.get(HAS_OFFSET).is_none() && is_unused(&directory) {
            let start = newest_checkpoint(environment, &directory)?.instance.get() + draw_offset(environment, root)?;
            directory.renumber_checkpoint(environment, Instance::new(start).unwrap_or(Instance::MAX))?;
            catalog.put(HAS_OFFSET, &[])?;
        }
        return Ok(());
    };
    // A founder that has slept through a change of membership cannot tell where the cluster began. It fetches the state.
    match label.joined.as_ref().filter(|first| first.id() == 1) {
        Some(first) if label.is_founder() && !label.is_made && is_complete() => {
            Directory::take(environment, root)?.0.renumber_checkpoint(environment, first.start())
        }
        _ => Ok(()),
    }
}
