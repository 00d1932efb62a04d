//! Backs up all shards as a set, in which exactly one shard owns each slot.
//!
//! ```text
//! pin a checkpoint of each shard -> check their slots -> fetch and verify all -> name all -> prune
//!              ^---- slots were changing hands ---'
//! ```
//!
//! No backup gets its name before all are durable, so a failed run leaves the previous set as the newest one. Only a
//! crash between the renames can mix two sets, and `skink verify` then checks whether the mixture is complete.

use super::remote::{self, Remote};
use super::{BackupError, Taken, finish, from_any};
use crate::config::cli::BackupArguments;
use skink_engine::backup::repository::Repository;
use skink_engine::directory::manifest::Manifest;
use skink_tools::client::deployment::{ShardLink, check_owners};
use skink_tools::terminal::progress::{self, Unit};
use skink_tools::terminal::report;
use std::cell::Cell;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How often the checkpoints are taken before a set that is incomplete counts as a failure.
const MAX_ATTEMPTS: u32 = 10;
/// The pause before the second attempt. Each later one is longer by as much.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Adds a backup to the repository of each shard, and prunes them.
pub(super) fn back_up(
    root: &Repository,
    shards: &[ShardLink],
    arguments: &BackupArguments,
    started: Instant,
) -> Result<Taken, BackupError> {
    let repositories = in_parallel(shards, shards.iter().map(|shard| &shard.name), |name| Ok(root.open_shard(name)?))?;
    let pinned = pin_all(shards)?;
    let bar = progress::bar("backing up", Unit::Bytes, Some(0));
    // A server drops a pin that is not read for a while, so no shard may wait for another.
    let staged = in_parallel(shards, repositories.iter().zip(pinned), |(repository, (mut remote, manifest))| {
        let counted = Cell::new((0, 0));
        let progress = |done: u64, total: u64| {
            let (was_done, was_total) = counted.replace((done, total));
            bar.update(|state| {
                state.set_len((state.len().unwrap_or(0) + total).saturating_sub(was_total));
                state.set_pos((state.pos() + done).saturating_sub(was_done));
            });
        };
        let added = repository.stage(&manifest, &mut remote, &progress)?;
        remote.end(arguments.then.is_none());
        Ok((added, manifest))
    })?;
    drop(bar);
    repositories.iter().zip(&staged).try_for_each(|(repository, (added, _))| repository.commit(added))?;
    root.set_shard_names(shards.iter().map(|shard| shard.name.as_str()))?;
    let (mut written, mut clusters) = (Vec::new(), Vec::new());
    for ((repository, shard), (added, manifest)) in repositories.iter().zip(shards).zip(&staged) {
        written.push(finish(repository, &shard.connector, (added, manifest), arguments, started)?);
        clusters.push((shard.connector.clone(), added.origin()));
    }
    written.push(report::output("the set is complete: exactly one shard owns each slot\n"));
    let written = written.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS);
    let parts = root.parts_of_set(staged.iter().map(|(added, _)| added.folder.as_path()));
    clusters.sort_by_key(|(_, id)| *id);
    Ok(Taken { started, path: arguments.to.clone(), parts, clusters, written })
}

/// Pins a checkpoint of each shard, until they form a set.
fn pin_all(shards: &[ShardLink]) -> Result<Vec<(Remote, Manifest)>, BackupError> {
    let (mut attempts, mut previous) = (0, Vec::new());
    loop {
        let pin = |connector| from_any(connector, |server| Remote::begin(remote::connect(server)?));
        let pinned = in_parallel(shards, shards.iter().map(|shard| &shard.connector), pin)?;
        let states = Vec::from_iter(pinned.iter().map(|(_, manifest)| manifest.settings.ownership.clone()));
        let Err(problem) =
            check_owners(shards.iter().zip(&states).map(|(shard, it)| (shard.name.as_str(), it.owned())))
        else {
            return Ok(pinned);
        };
        attempts += 1;
        // Another attempt cannot help if nothing has changed since the last one, and no slots are moving.
        let is_settled = states == previous && states.iter().all(|it| it.current_move().is_none());
        if is_settled || attempts == MAX_ATTEMPTS {
            return Err(BackupError::Incomplete(problem));
        }
        previous = states;
        drop(pinned);
        std::thread::sleep(RETRY_PAUSE * attempts);
    }
}

/// Runs `work` on a thread for each shard, with that shard's item.
fn in_parallel<I: Send, T: Send>(
    shards: &[ShardLink],
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T, BackupError> + Sync,
) -> Result<Vec<T>, BackupError> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(|| work(item))));
        let results = threads.into_iter().map(|thread| thread.join().expect("a backup does not panic"));
        let named = |(result, shard): (Result<T, _>, &ShardLink)| {
            result.map_err(|error| BackupError::Shard(shard.name.clone(), Box::new(error)))
        };
        results.zip(shards).map(named).collect()
    })
}
