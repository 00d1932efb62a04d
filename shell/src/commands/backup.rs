//! `skink backup`: copies a server's checkpoint into a backup repository, once or periodically.
//!
//! The process may be killed at any point, so it handles no signals: the next run resumes.

mod remote;

use crate::client::{Access, AccessError, ClientError, Connector, ErrorCode, GenericError};
use crate::commands::verify::bytes;
use crate::config::cli::BackupArguments;
use crate::terminal::progress::{self, Unit};
use crate::terminal::report;
use remote::Remote;
use skink_engine::backup::repository::{Added, Repository};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use thiserror::Error;

/// The wait after a failed periodic backup. It doubles up to the maximum, and never exceeds the period.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_secs(300);

/// Why a backup failed.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// There is no connection to the server.
    #[error(transparent)]
    Connect(ClientError),
    /// The connection failed later.
    #[error("the backup did not finish; earlier backups are intact, and the next run resumes this one")]
    Interrupted(#[source] ClientError),
    /// The server answered with an error.
    #[error("the server refused the backup: {0}")]
    Refused(String),
    /// The server's answer is not part of the protocol.
    #[error("unexpected reply to BACKUP: {0}; check that --from names a Skink server of this version")]
    Unexpected(String),
    /// The repository cannot be used, or what arrived is invalid.
    #[error(transparent)]
    Repository(Fault),
    /// The backup is complete, but older ones were not removed.
    #[error("the backup is complete, but old backups cannot be removed")]
    Prune(#[source] Fault),
}

impl From<Fault> for BackupError {
    fn from(fault: Fault) -> BackupError {
        BackupError::Repository(fault.into_final())
    }
}

impl BackupError {
    /// Returns whether the server is unavailable, as opposed to this command being set up wrongly.
    fn is_outage(&self) -> bool {
        let is_denied = |text: &str| {
            matches!(ErrorCode::of(text), ErrorCode::WrongPass | ErrorCode::NoAuth | ErrorCode::NoPerm)
                || GenericError::of(text) == Some(GenericError::UnknownCommand)
        };
        match self {
            BackupError::Connect(ClientError::NeedsPassword { .. }) => false,
            BackupError::Connect(ClientError::Refused { text, .. }) | BackupError::Refused(text) => !is_denied(text),
            BackupError::Connect(_) | BackupError::Interrupted(_) => true,
            _ => false,
        }
    }
}

/// Takes one backup or, with `--every`, one per period until the process is killed. Reports each on stdout.
///
/// # Errors
/// Fails if the backup does. With `--every`, failures are printed and retried instead, except those before the first
/// backup that waiting does not fix, such as a wrong password or folder.
pub fn run(arguments: &BackupArguments) -> Result<ExitCode, BackupError> {
    arguments.from.reject_database()?;
    let open = || Repository::open(&Environment::real(), &arguments.to).map_err(BackupError::from);
    let mut repository = open();
    let Some(period) = arguments.every else { return back_up(&repository?, arguments) };
    let (mut has_succeeded, mut retry) = (false, FIRST_RETRY);
    loop {
        let started = Instant::now();
        let (held, result) = match repository {
            Ok(repository) => {
                let result = back_up(&repository, arguments);
                (Some(repository), result)
            }
            Err(error) => (None, Err(error)),
        };
        let wait = match result {
            Ok(_) => {
                (has_succeeded, retry) = (true, FIRST_RETRY);
                period.saturating_sub(started.elapsed())
            }
            Err(error) if has_succeeded || error.is_outage() => {
                let wait = retry.min(period);
                retry = (retry * 2).min(MAX_RETRY);
                report::print(&error);
                report::warn(&format!("trying again in {}", humantime::format_duration(wait)));
                wait
            }
            Err(error) => return Err(error),
        };
        std::thread::sleep(wait);
        // The lock is held while waiting, but the folder may have been removed or remounted meanwhile.
        drop(held);
        repository = open();
    }
}

/// Adds one backup and prunes. The exit code says whether the report was written.
fn back_up(repository: &Repository, arguments: &BackupArguments) -> Result<ExitCode, BackupError> {
    let started = Instant::now();
    // The password file is read anew each time, so that a periodic backup follows a change of password.
    let connector = Connector::new(&arguments.from, &arguments.access)?;
    let Some((last, others)) = connector.servers().split_last() else { unreachable!("a list has a server") };
    let from_other = others.iter().find_map(|server| {
        let warn = |error: &BackupError| {
            let cause = if let BackupError::Interrupted(cause) = error { cause.to_string() } else { error.to_string() };
            report::warn(&format!("trying the next server after {}: {cause}", server.0));
        };
        fetch(repository, server).inspect_err(warn).ok()
    });
    let (added, keys) = from_other.map_or_else(|| fetch(repository, last), Ok)?;
    for fault in &added.damage {
        report::warn(&format!("{fault}; older backups may share the corruption, but the new backup is complete"));
    }
    for fault in &added.left_out {
        report::warn(&format!("on the server, {fault}; the history in the new backup has a gap there"));
    }
    let mut text = format!(
        "backed up {} to {} in {:.1} s: fetched {} of {}, all checksums verified\n",
        progress::keys(keys),
        added.folder.display(),
        started.elapsed().as_secs_f64(),
        bytes(added.fetched_bytes),
        bytes(added.bytes)
    );
    let pruned = arguments.keep.map(|keep| repository.prune(keep, &added.damage)).transpose();
    for pruned in pruned.iter().flatten() {
        text.extend(pruned.removed.iter().map(|folder| format!("removed {}\n", folder.display())));
        pruned.spared.iter().for_each(|(folder, why)| report::warn(&format!("keeping {}: {why}", folder.display())));
    }
    let written = report::output(&text);
    pruned.map(|_| written).map_err(|fault| BackupError::Prune(fault.into_final()))
}

/// Adds a backup from one server, and also returns its number of keys.
fn fetch(repository: &Repository, (address, access): &(String, Access)) -> Result<(Added, u64), BackupError> {
    let (mut remote, manifest) = Remote::begin(address, access)?;
    let bar = progress::bar("backing up", Unit::Bytes, Some(manifest.segment_bytes()));
    let added = repository.add(&manifest, &mut remote, &progress::follow(&bar))?;
    remote.end();
    Ok((added, manifest.keys()))
}
