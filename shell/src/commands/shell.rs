//! `skink shell`, and the private server that it starts for `--data`, on a data directory or a backup.

use crate::config::settings::{LogFormat, LogLevel};
use crate::process::logging;
use skink_commands::redis_files;
use skink_engine::backup::repository;
use skink_engine::directory::manifest::Manifest;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_server::{RunningServer, ServerConfig, StartError, start};
use skink_tools::arguments::ShellArguments;
use skink_tools::client::{AccessArguments, Connector, ServerList};
use skink_tools::repl::{self, ShellError};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;
use tempfile::{NamedTempFile, TempDir};
use thiserror::Error;

/// The address of a private server, with any free port.
const PRIVATE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// The length of the WAL files of a server that only shows a backup, in bytes.
const SCRATCH_LOG_LEN: u64 = 8 << 20;

/// Why `skink shell` failed.
#[derive(Debug, Error)]
pub enum Failure {
    /// The shell itself failed.
    #[error(transparent)]
    Shell(#[from] ShellError),
    /// The shell's private server failed to start.
    #[error("cannot start the server on {data}")]
    Start {
        /// The data directory.
        data: String,
        /// The cause.
        source: StartError,
    },
    /// The data directory holds no database, and `--create` was not given.
    #[error("{0} holds no database; check the path, or pass --create to create one")]
    NoDatabase(String),
    /// This user must not write to the data directory.
    #[error(transparent)]
    Directory(Fault),
    /// The private server's password file or its empty data directory cannot be created.
    #[error("cannot create a temporary file for the shell's private server; set TMPDIR to a writable directory")]
    Temporary(#[source] io::Error),
    /// The shell's private server failed.
    #[error("the server stopped because of a fault")]
    Fault(#[source] Fault),
}

/// Runs the shell.
///
/// # Errors
/// Fails on an I/O error with the server, the terminal, or the input or output.
pub fn run(arguments: &ShellArguments) -> Result<ExitCode, Failure> {
    let Some(data) = &arguments.data else {
        return Ok(repl::run(arguments, arguments.connection.connector().map_err(ShellError::Access)?, "")?);
    };
    if lacks_database(data) && is_backup(data) {
        return read_backup(arguments, data);
    }
    crate::process::ownership::check_user(data).map_err(Failure::Directory)?;
    if lacks_database(data) && skink_tools::dump::is_redis_data(data) {
        return Err(Failure::Directory(Fault::Refused(redis_files::IMPORT_ADVICE.into())));
    }
    if !arguments.create && lacks_database(data) {
        return Err(Failure::NoDatabase(data.display().to_string()));
    }
    with_server(arguments, data, ServerConfig::new(data.clone(), PRIVATE), "a private server on ")
}

/// Returns whether a folder is a backup, or holds some.
fn is_backup(folder: &Path) -> bool {
    Manifest::path(folder).exists() || repository::is_repository(Environment::real().disk.as_ref(), folder)
}

/// Shows a backup, or the newest of a repository, through a server whose own data is empty and temporary.
fn read_backup(arguments: &ShellArguments, folder: &Path) -> Result<ExitCode, Failure> {
    if let Some(shards) = repository::shard_names(&Environment::real(), folder).map_err(Failure::Directory)? {
        let (folder, shards) = (folder.display(), Vec::from_iter(shards).join(", "));
        let advice = format!("{folder} holds the backups of several shards; name the folder of one of them: {shards}");
        return Err(Failure::Directory(Fault::Refused(advice)));
    }
    let backup = repository::select(&Environment::real(), folder).map_err(Failure::Directory)?;
    let scratch = TempDir::with_prefix("skink-shell-").map_err(Failure::Temporary)?;
    let mut config = ServerConfig::new(scratch.path().join("data"), PRIVATE);
    config.backup_to_read = Some(backup.folder().into());
    (config.engine.segments, config.engine.log_file_len) = (1, SCRATCH_LOG_LEN);
    config.engine.max_value_len = (SCRATCH_LOG_LEN / 8) as u32;
    with_server(arguments, folder, config, &format!("the backup {}, read-only, on ", backup.folder().display()))
}

/// Runs the shell with a private server for `data`. `whose` precedes its address in the greeting.
fn with_server(
    arguments: &ShellArguments,
    data: &Path,
    config: ServerConfig,
    whose: &str,
) -> Result<ExitCode, Failure> {
    // Every local user can reach the private server's port, so it needs a password.
    let password = password_file().map_err(Failure::Temporary)?;
    let password_file = Some(password.path().to_path_buf());
    let access = AccessArguments { password_file: password_file.clone(), ..AccessArguments::default() };
    let config = ServerConfig { users: password_file.map(skink_server::UserFile::Passwords), ..config };
    // Log only warnings and errors, to keep the session readable.
    logging::subscribe(std::env::var_os("RUST_LOG").is_none().then_some(LogLevel::Warn), LogFormat::Text, io::stderr);
    let server = start(config).map_err(|source| Failure::Start { data: data.display().to_string(), source })?;
    let outcome = Connector::new(&ServerList::of(server.address().to_string()), &access)
        .map_err(ShellError::Access)
        .and_then(|connector| repl::run(arguments, connector, whose));
    stop(server)?;
    Ok(outcome?)
}

/// Returns whether `data` certainly holds no database. The server explains every other problem when it starts.
fn lacks_database(data: &Path) -> bool {
    matches!(data.join("FORMAT").try_exists(), Ok(false))
}

/// Creates a temporary file with a random password that only this user can read.
fn password_file() -> io::Result<NamedTempFile> {
    let mut random = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let mut file = NamedTempFile::with_prefix("skink-shell-")?;
    writeln!(file, "{:032x}", u128::from_le_bytes(random))?;
    Ok(file)
}

fn stop(server: RunningServer) -> Result<(), Failure> {
    server.stopper().stop();
    server.wait().map_err(Failure::Fault)
}
