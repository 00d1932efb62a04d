//! Upgrades the data directory of a release with older commands, which this one cannot execute.
//!
//! The newest checkpoint must cover every command that the replica has accepted: an undecided one is a vote, and may
//! have been acknowledged. `FORMAT` then records that checkpoint ([`Format::upgraded_at`]), and nothing replays the log
//! up to it: not a restart, a lagging peer or a point-in-time restore.

use crate::log_reader::accepted_log::{
    AcceptedLog, Break, Effect, fast_forward_target, membership, newest_usable_checkpoint,
};
use skink_engine::directory::manifest::Manifest;
use skink_engine::directory::{Directory, Format};
use skink_engine::env::Environment;
use skink_engine::error::{Fault, release_with};
use skink_engine::position::Instance;
use skink_engine::wal;
use std::io::ErrorKind;
use std::path::Path;

/// Returns whether `root` is a data directory that the next start upgrades. Writes nothing.
///
/// # Errors
/// Returns [`Fault::Incompatible`], with the remedy, if it needs an upgrade but is not ready for one. Also fails if
/// such a directory is in use, corrupt or unreadable.
pub fn check(environment: &Environment, root: &Path) -> Result<bool, Fault> {
    // Opening or verifying the directory reports an unreadable `FORMAT`.
    let format = Directory::at(root).read_format(environment).ok();
    let Some(format) = format.filter(Format::needs_upgrade) else { return Ok(false) };
    final_checkpoint(environment, &Directory::take_read_only(environment, root)?, &format).map(|_| true)
}

/// Repeats [`check`] under the directory's lock, and upgrades it.
pub(crate) fn apply(environment: &Environment, root: &Path) -> Result<(), Fault> {
    let (directory, format) = Directory::take(environment, root)?;
    let Some(format) = format.filter(Format::needs_upgrade) else { return Ok(()) };
    let checkpoint = final_checkpoint(environment, &directory, &format)?;
    directory.upgrade(environment, checkpoint)?;
    tracing::info!(%checkpoint, from = release_with(format.commands_version), "upgraded the data directory");
    Ok(())
}

/// Returns the instance of the newest checkpoint, provided that it holds the replica's whole state.
fn final_checkpoint(environment: &Environment, directory: &Directory, format: &Format) -> Result<Instance, Fault> {
    let refuse = |why: &str| {
        let (shown, release) = (directory.root().display(), release_with(format.commands_version));
        Err(Fault::Incompatible(format!(
            "{shown} cannot be upgraded, and is unchanged: {why}; run all replicas with {release} and without clients \
             until they have caught up, take a backup, and stop them all at once with SIGTERM. If expiring keys cause \
             this again, restore that backup with this release (see Upgrade in the deployment guide)"
        )))
    };
    match environment.disk.metadata(&directory.lazy_restore()) {
        Ok(_) => return refuse("an on-demand restore is unfinished"),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(Fault::io("inspecting", &directory.lazy_restore())(error)),
    }
    let (folder, skipped) = newest_usable_checkpoint(environment, directory, format)?;
    if let Some((_, fault)) = skipped.first() {
        return refuse(&fault.without_advice());
    }
    let manifest = Manifest::read(environment.disk.as_ref(), &folder)?;
    if fast_forward_target(environment, directory, manifest.instance)?.is_some() {
        return refuse("a hand-off is unfinished");
    }
    let (files, from) = (directory.log_files(environment, format), manifest.log_position);
    let scan = wal::scan_with(&files, from, false, &files.index_from(from))?;
    let log = AcceptedLog::read(&files, &scan, &manifest, membership(environment, directory, &manifest)?.0);
    let has_commands = log.deliveries.iter().any(|delivery| !matches!(delivery.effect, Effect::None));
    match log.end {
        Some(Break::Corruption(fault)) => Err(fault),
        None if !has_commands && !log.has_gap => Ok(manifest.instance),
        _ => refuse(&format!("commands follow its checkpoint at instance {}", manifest.instance)),
    }
}
