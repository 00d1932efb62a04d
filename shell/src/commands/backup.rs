//! `skink backup`: copies a server's checkpoint, or one of each shard, into a backup repository, once or periodically.
//!
//! For each backup, `back_up` tries one server after another (`from_any`). `fetch` copies an unsharded cluster itself.
//! For a shard, it only lists all shards, which `set` then copies together.
//!
//! The process may be killed at any point, so it handles no signals: the next run resumes.

mod remote;
mod set;
mod then;

use crate::config::cli::BackupArguments;
use remote::Remote;
use skink_engine::backup::repository::{self, Added, Repository};
use skink_engine::command::restore_point::Cause;
use skink_engine::directory::manifest::Manifest;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::key::slot::SlotSet;
use skink_engine::position::Instance;
use skink_tools::client::deployment::{self, ShardLink};
use skink_tools::client::info::Info;
use skink_tools::client::points::{self, PointError};
use skink_tools::client::show::{PointRow, ShowError};
use skink_tools::client::{Access, AccessError, Client, ClientError, Connector, ErrorCode, GenericError, Timeouts};
use skink_tools::terminal::numbers::bytes;
use skink_tools::terminal::progress::{self, Unit};
use skink_tools::terminal::report;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};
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
    /// One shard has failed, so none has a new backup.
    #[error("cannot back up shard {0}, so no shard was backed up")]
    Shard(String, #[source] Box<BackupError>),
    /// The checkpoints of the shards do not have each slot exactly once.
    #[error("no shard was backed up, because {0}; run skink status")]
    Incomplete(String),
    /// The server is a shard's, but did not list the others.
    #[error("{0} has only slots {1}, and did not list the other shards; this user needs the permission for INFO")]
    Unlisted(String, SlotSet),
    /// The folder has shards, but the server is not a shard's.
    #[error("{0} holds the backups of shards, but the server is not a shard; choose another folder")]
    HasShards(String),
    /// The backup is complete, but older ones were not removed.
    #[error("the backup is complete, but old backups cannot be removed")]
    Prune(#[source] Fault),
    /// The command of `--then` cannot be started.
    #[error("the backup is in its folder, but the command of --then cannot be started")]
    NoCommand(#[source] std::io::Error),
    /// That command has failed.
    #[error("the backup is in its folder, but does not count as done: the command of --then has failed ({0})")]
    Command(ExitStatus),
}

/// A complete backup, or a set of them.
struct Taken {
    started: Instant,
    /// What `skink verify` takes, and the paths in it that belong to this backup.
    path: PathBuf,
    parts: Vec<String>,
    /// The servers and the origin of each cluster.
    clusters: Vec<(Connector, u64)>,
    /// Whether the report was written.
    written: ExitCode,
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
            BackupError::Incomplete(_) | BackupError::Command(_) => true,
            BackupError::Shard(_, error) => error.is_outage(),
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
    let run_command = |taken: &Taken| arguments.then.iter().try_for_each(|command| then::run(command, taken));
    let Some(period) = arguments.every else {
        let repository = repository?;
        return back_up(&repository, arguments).and_then(|taken| run_command(&taken).map(|()| taken.written));
    };
    let (mut has_succeeded, mut retry) = (false, FIRST_RETRY);
    // A backup whose command has failed. Only the command is repeated, until the next backup is due.
    let mut undone: Option<Taken> = None;
    loop {
        let (held, result) = match repository {
            Ok(repository) => {
                let recent = undone.take().filter(|taken| taken.started.elapsed() < period);
                let result = recent.map_or_else(|| back_up(&repository, arguments), Ok);
                (Some(repository), result.and_then(|taken| run_command(undone.insert(taken))))
            }
            Err(error) => (None, Err(error)),
        };
        let wait = match result {
            Ok(()) => {
                (has_succeeded, retry) = (true, FIRST_RETRY);
                undone.take().map_or(period, |taken| period.saturating_sub(taken.started.elapsed()))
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

/// Adds one backup and prunes.
fn back_up(repository: &Repository, arguments: &BackupArguments) -> Result<Taken, BackupError> {
    let started = Instant::now();
    // The password file is read anew each time, so that a periodic backup follows a change of password.
    let connector = Connector::new(&arguments.from, &arguments.access)?;
    let (added, manifest) = match from_any(&connector, |server| fetch(repository, &connector, server, arguments))? {
        Fetched::Cluster(added, manifest) => (added, manifest),
        Fetched::Shards(shards) => return set::back_up(repository, &shards, arguments, started),
    };
    let written = finish(repository, &connector, (&added, &manifest), arguments, started)?;
    let clusters = vec![(connector, added.origin())];
    Ok(Taken { started, path: added.folder, parts: vec![".".into()], clusters, written })
}

/// Tries the servers in order, with a warning for each that fails before the last.
fn from_any<T>(
    connector: &Connector,
    attempt: impl Fn(&(String, Access)) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    let Some((last, others)) = connector.servers().split_last() else { unreachable!("a list has a server") };
    let from_other = others.iter().find_map(|server| {
        let warn = |error: &BackupError| {
            let cause = if let BackupError::Interrupted(cause) = error { cause.to_string() } else { error.to_string() };
            report::warn(&format!("trying the next server after {}: {cause}", server.0));
        };
        attempt(server).inspect_err(warn).ok()
    });
    from_other.map_or_else(|| attempt(last), Ok)
}

/// Returns the recent mass deletions of a cluster, each as the last instance before it and a description.
fn recent_deletions(connector: &Connector) -> Result<Vec<(Instance, String)>, PointError> {
    let describe = |row: PointRow| {
        let is_deletion = Cause::named(row.cause.as_bytes()).is_some_and(Cause::is_deletion) && row.keys != Some(0);
        Instance::new(row.point).filter(|_| is_deletion).map(|it| (it, format!("the {} at {}", row.cause, row.time)))
    };
    match points::of_cluster(&mut connector.connect(Timeouts::default())?) {
        // Release 0.6.0 has no points, and a user may have been denied all statements.
        Err(PointError::Show(ShowError::Refused(_, text)))
            if matches!(ErrorCode::of(&text), ErrorCode::Syntax | ErrorCode::NoPerm) =>
        {
            Ok(Vec::new())
        }
        rows => Ok(rows?.into_iter().filter_map(describe).collect()),
    }
}

/// Reports a backup of the cluster at `connector` and prunes its repository. The exit code says whether the report was
/// written.
fn finish(
    repository: &Repository,
    connector: &Connector,
    (added, manifest): (&Added, &Manifest),
    arguments: &BackupArguments,
    started: Instant,
) -> Result<ExitCode, BackupError> {
    for fault in &added.damage {
        report::warn(&format!("{fault}; older backups may share the corruption, but the new backup is complete"));
    }
    for fault in &added.left_out {
        report::warn(&format!("on the server, {fault}; the history in the new backup has a gap there"));
    }
    let mut text = format!(
        "backed up {} to {} in {:.1} s: fetched {} of {}, all checksums verified\n",
        progress::keys(manifest.keys()),
        added.folder.display(),
        started.elapsed().as_secs_f64(),
        bytes(added.fetched_bytes),
        bytes(added.bytes)
    );
    for folder in repository.set_aside(added)? {
        let shown = folder.display();
        text += &format!("the backups that may be from before a restore are in {shown}, and are never pruned\n");
    }
    let prune = |keep| {
        let deletions = recent_deletions(connector).map_err(Fault::refused)?;
        repository.prune(keep, &added.damage, &deletions)
    };
    let pruned = arguments.keep.map(prune).transpose();
    for pruned in pruned.iter().flatten() {
        text.extend(pruned.removed.iter().map(|folder| format!("removed {}\n", folder.display())));
        pruned.spared.iter().for_each(|(folder, why)| report::warn(&format!("keeping {}: {why}", folder.display())));
    }
    let written = report::output(&text);
    pruned.map(|_| written).map_err(|fault| BackupError::Prune(fault.into_final()))
}

/// What one server has given.
enum Fetched {
    /// A backup of its unsharded cluster, and its manifest.
    Cluster(Added, Box<Manifest>),
    /// The list of all shards.
    Shards(Vec<ShardLink>),
}

fn fetch(
    repository: &Repository,
    connector: &Connector,
    server: &(String, Access),
    arguments: &BackupArguments,
) -> Result<Fetched, BackupError> {
    let (folder, mut client) = (&arguments.to, remote::connect(server)?);
    if let Some(shards) = list_shards(connector, &mut client)? {
        return Ok(Fetched::Shards(shards));
    }
    if repository::shard_names(&Environment::real(), folder)?.is_some() {
        return Err(BackupError::HasShards(folder.display().to_string()));
    }
    let (mut remote, manifest) = Remote::begin(client)?;
    if manifest.settings.ownership.owned() != SlotSet::all() {
        return Err(BackupError::Unlisted(server.0.clone(), manifest.settings.ownership.owned()));
    }
    let bar = progress::bar("backing up", Unit::Bytes, Some(manifest.segment_bytes()));
    let added = repository.add(&manifest, &mut remote, &progress::follow(&bar))?;
    remote.end(arguments.then.is_none());
    Ok(Fetched::Cluster(added, Box::new(manifest)))
}

/// Returns all shards, if the server's data is a shard's.
fn list_shards(connector: &Connector, client: &mut Client) -> Result<Option<Vec<ShardLink>>, BackupError> {
    if !client.is_cluster() {
        return Ok(None);
    }
    let info = Info::of(&client.request(&[b"INFO", b"cluster"]).map_err(BackupError::Connect)?);
    let shards =
        info.filter(|info| info.shard().is_some()).map(|it| deployment::list(connector, client.address(), &it));
    Ok(shards.filter(|shards| !shards.is_empty()))
}
