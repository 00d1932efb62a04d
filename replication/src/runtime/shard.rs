//! Compares the shard settings with the data directory at startup. A directory's own slots always decide (P1); the map
//! gives them only to a new one.

use super::joining::intact_label;
use super::{ReplicaOptions, ShardOptions};
use skink_engine::command::ShardState;
use skink_engine::directory::{Directory, Format, Stage};
use skink_engine::engine::Engine;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::key::slot::SlotSet;
use std::path::Path;

/// Returns the slots that a data directory has or will get; `None` if it is not a shard's. It writes nothing.
///
/// # Errors
/// The settings contradict the directory, or cannot found a shard.
pub(super) fn check(
    environment: &Environment,
    root: &Path,
    options: &ReplicaOptions,
) -> Result<Option<SlotSet>, Fault> {
    let directory = Directory::at(root);
    let existing = match (directory.has_format(environment), directory.read_format(environment)) {
        (_, Ok(Format { stage: Stage::Complete, shape, .. })) => Some(shape.slots),
        // A member's label is written before its other files.
        (Ok(false), _) | (_, Ok(Format { stage: Stage::BeingMade, .. })) => {
            intact_label(environment, root).and_then(|label| label.founding).map(|founding| founding.slots)
        }
        // Opening the directory reports the problem, with better advice.
        _ => return Ok(options.shard.as_ref().and_then(|shard| Some(shard.entry?.slots))),
    };
    match (existing, &options.shard) {
        (Some(slots), shard) => check_existing(root, slots, shard.as_ref()).map(|()| slots),
        (None, Some(shard)) => check_new(root, shard, options.cluster.is_some()).map(Some),
        (None, None) => Ok(None),
    }
}

fn refusal(root: &Path, problem: &str) -> Fault {
    Fault::Refused(format!("{} {problem}", root.display()))
}

fn check_existing(root: &Path, slots: Option<SlotSet>, shard: Option<&ShardOptions>) -> Result<(), Fault> {
    let problem = match (slots, shard) {
        (Some(slots), None) => {
            format!("holds the shard with slots {slots}: start it with --shard NAME and --shard-map FILE")
        }
        (None, Some(ShardOptions { name, .. })) => format!(
            "holds data that is not a shard's: start it with --redis-cluster instead of --shard, or found shard \
             {name} in an empty directory. To divide this data, run `skink split retire`, and create each part from a \
             backup with `skink restore --shard`"
        ),
        (Some(slots), Some(ShardOptions { name, entry: Some(entry) })) if entry.slots != slots => format!(
            "holds the shard with slots {slots}, but the shard map gives slots {} to shard {name}: correct --shard, \
             the map or the data directory. A shard's slots never change; the parts of a split need new names, and \
             `skink restore --shard`",
            entry.slots
        ),
        _ => return Ok(()),
    };
    Err(refusal(root, &problem))
}

fn check_new(root: &Path, ShardOptions { name, entry }: &ShardOptions, is_member: bool) -> Result<SlotSet, Fault> {
    let problem = match entry {
        None => format!("holds no data, and the shard map has no shard {name}: correct --shard or the map"),
        // A member may be a replacement, which only its peers can tell.
        Some(entry) if entry.is_from_split && !is_member => format!(
            "holds no data, but shard {name} comes from a split and must not be founded empty: create the directory \
             with `skink restore BACKUP --data DIR --shard {name} --shard-map FILE`"
        ),
        Some(entry) => return Ok(entry.slots),
    };
    Err(refusal(root, &problem))
}

/// Repeats the check now that the directory is locked, and warns if the map does not name a shard that still serves.
///
/// # Errors
/// The settings contradict the directory.
pub(super) fn confirm(engine: &Engine, options: &ReplicaOptions) -> Result<(), Fault> {
    check_existing(engine.directory().root(), engine.slots().copied(), options.shard.as_ref())?;
    if let Some(ShardOptions { name, entry: None }) = &options.shard
        && engine.store().settings().shard_state == ShardState::Active
    {
        tracing::warn!(
            "the shard map has no shard {name}, which is active as of its last checkpoint: unless it has been retired \
             since, correct --shard or the map"
        );
    }
    Ok(())
}
