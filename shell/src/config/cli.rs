//! Command-line definition. The doc comments of the clap items are the `--help` text.

use crate::certs::CertsArguments;
use crate::config::environment::{self, Variables};
use crate::config::settings::{Parallelizer, Recovery, Settings};
use crate::config::{overview, paths, point_in_time};
use crate::init::InitArguments;
use clap::error::{ContextKind, ContextValue};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use skink_replication::restore::Target;
use skink_tools::arguments::{
    ExportArguments, ImportArguments, ReplicaArguments, ShellArguments, SlotsArguments, StatusArguments, UndoArguments,
    UpgradeArguments,
};
use skink_tools::client::{AccessArguments, DEFAULT_ADDRESS, ServerList};
use std::ffi::OsString;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

/// Skink, a durable, replicated key-value database that speaks the Redis protocol.
#[derive(Debug, Parser)]
#[command(name = "skink", version, propagate_version = true, max_term_width = 100)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Returns the command line's definition, with its environment variables.
pub fn definition() -> clap::Command {
    let command = overview::add(environment::bind(paths::refuse_remote(Cli::command())));
    // Only a package build sets the commit, so that a new commit causes no rebuild during development.
    match option_env!("SKINK_BUILD_COMMIT") {
        Some(commit) => command.version(&*format!("{} ({commit})", env!("CARGO_PKG_VERSION")).leak()),
        None => command,
    }
}

/// Parses the process's arguments, starting with the program's name, and its environment variables.
///
/// # Errors
/// Fails if they are invalid, or if help or the version was requested.
pub fn parse(arguments: &[OsString]) -> Result<(Command, Variables), clap::Error> {
    let (matches, variables) = environment::parse(definition(), arguments).map_err(without_urls)?;
    Ok((Cli::from_arg_matches(&matches)?.command, variables))
}

/// The subcommands of `skink`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a server on a data directory until SIGINT or SIGTERM.
    Serve(Box<ServeArguments>),
    /// Run statements and Redis commands, interactively or from a script.
    Shell(ShellArguments),
    /// Bring back the keys of a wrong FLUSHALL, DELETE, UPDATE or import.
    ///
    /// While the cluster serves, it reads them from a restore point, shows what it would restore, and asks. It is safe
    /// to interrupt and to repeat.
    Undo(UndoArguments),
    /// Verify every checksum in a data directory or backup.
    Verify(VerifyArguments),
    /// Inspect the contents of a data directory.
    Inspect(InspectArguments),
    /// Add a verified, incremental backup of a cluster or of all shards to a folder.
    Backup(BackupArguments),
    /// Create a data directory from a backup, a surviving replica or a point in time.
    Restore(RestoreArguments),
    /// Write the keys of one consistent state as JSON lines, CSV or Redis commands.
    ///
    /// It writes the keys of all databases, or of the one in the URL.
    Export(ExportArguments),
    /// Load keys from JSON lines, CSV, an RDB file, or a running Redis or Valkey.
    ///
    /// A file is checked as a whole before any key is written.
    Import(Box<ImportArguments>),
    /// Show the health, the last backup, and each replica's disk, memory and load.
    Status(StatusArguments),
    /// Add, remove or replace a replica of a cluster.
    Replica(ReplicaArguments),
    /// Show the cluster version, or finalize a rolling upgrade.
    Upgrade(UpgradeArguments),
    /// Move hash slots between shards while they serve, or assign slots that no shard owns.
    Slots(SlotsArguments),
    /// Prepare the settings, certificates and users of a new cluster's machines.
    ///
    /// It writes one folder for each machine, and prints the remaining steps and the settings for applications.
    Init(InitArguments),
    /// Create a CA, and TLS certificates for replicas, servers and clients.
    Certs(CertsArguments),
    /// Kill and corrupt three replicas under load, and check that no write is lost.
    Demo(DemoArguments),
    /// Print a completion script for a command shell.
    Completions {
        /// The shell that will load the script.
        shell: clap_complete::Shell,
    },
    /// Write the man pages to a directory.
    ManPages {
        /// The directory, created if it does not exist.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

/// Arguments of `skink serve`.
#[derive(Debug, Args)]
pub struct ServeArguments {
    /// TOML configuration file; flags and environment variables override its settings
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Exit when stdin is closed, which means that the parent process has exited
    #[arg(long, hide = true)]
    pub end_with_stdin: bool,
    /// Settings that can also be given in the configuration file.
    #[command(flatten)]
    pub settings: Settings,
}

/// Arguments of `skink verify`.
#[derive(Debug, Args)]
pub struct VerifyArguments {
    /// A data directory, a backup, or a folder of skink backup, whose newest backup of each shard is verified.
    #[arg(value_name = "DIR")]
    pub folder: PathBuf,
}

/// Arguments of `skink inspect`.
#[derive(Debug, Args)]
pub struct InspectArguments {
    /// The structure to inspect.
    #[command(subcommand)]
    pub command: InspectCommand,
}

/// The subcommands of `skink inspect`.
#[derive(Debug, Subcommand)]
pub enum InspectCommand {
    /// Show the dependency log: the keys accessed by each batch after the latest checkpoint.
    Deplog {
        /// The data directory to inspect.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        /// Number of batches to list, oldest first; 0 prints only the summary.
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: usize,
    },
}

/// Arguments of `skink backup`.
#[derive(Debug, Args)]
pub struct BackupArguments {
    /// Servers to try in order, separated by commas: HOST:PORT, or a URL such as `redis://USER:PASSWORD@HOST:PORT`
    /// (`rediss://` for TLS)
    #[arg(long, visible_alias = "connect", value_name = "SERVERS", default_value = DEFAULT_ADDRESS)]
    #[arg(env = "SKINK_CONNECT")]
    pub from: ServerList,
    /// The folder for the backups, with a subfolder for each shard if there are shards. It must be new, empty, or
    /// filled by this command
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Keep running, also through server outages, and take a backup this often, such as 15m or 6h.
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub every: Option<Duration>,
    /// After each backup, remove all but the newest N [default: keep all]
    #[arg(long, value_name = "N")]
    pub keep: Option<NonZeroUsize>,
    /// After each backup, run this shell command, which finds it in `$SKINK_BACKUP_PATH`. The backup counts as done
    /// only if the command succeeds
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub then: Option<String>,
    /// User, password and TLS options.
    #[command(flatten)]
    pub access: AccessArguments,
}

fn period(text: &str) -> Result<Duration, String> {
    let period = humantime::parse_duration(text).ok().filter(|period| !period.is_zero());
    period.ok_or_else(|| "expected a positive duration with a unit, such as 90s, 15m, 6h or 1d".into())
}

/// Arguments of `skink restore`.
#[derive(Debug, Args)]
pub struct RestoreArguments {
    /// A backup, a folder of skink backup (its newest backup), a checkpoint, the output of another restore or, with
    /// --force-new-cluster or --accept-data-loss, a stopped server's data directory. With --until or --before: a
    /// backup, a folder of backups or a stopped replica's data directory
    #[arg(value_name = "SOURCE")]
    pub source: PathBuf,
    /// The data directory to create; it must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Size of each WAL file, in MiB [default: that of the source data directory; otherwise 64, or enough for the
    /// largest value]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub log_file_mb: Option<u32>,
    /// Restore lazily: the server reads from the backup and copies it in the background. Keep the backup until the copy
    /// is complete
    #[arg(long, conflicts_with_all = ["force_new_cluster", "reset_clock"])]
    pub on_demand: bool,
    /// Restore every write up to and including this revision or RFC 3339 time; see serve --retention
    #[arg(long, value_name = "POINT", value_parser = point_in_time::parse)]
    #[arg(conflicts_with_all = ["before", "on_demand", "force_new_cluster"])]
    pub until: Option<Target>,
    /// Like --until, but leave out the write at this revision or time: use it to undo a FLUSHALL
    #[arg(long, value_name = "POINT", value_parser = point_in_time::parse)]
    #[arg(conflicts_with_all = ["on_demand", "force_new_cluster"])]
    pub before: Option<Target>,
    /// Recover a stopped replica or standalone server from its checkpoint and every later write in its WAL. Run this on
    /// one surviving replica, then restore the others from the result
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Salvage a corrupt data directory or backup: keep every intact key and the writes before the first gap in the
    /// WAL, and list the keys that are lost or doubtful. For a data directory, this implies --force-new-cluster
    #[arg(long, conflicts_with_all = ["on_demand", "until", "before"])]
    pub accept_data_loss: bool,
    /// Advance revisions by N steps of 4,000,000,000 batches, so that they exceed all those of an old cluster that has
    /// run for long after its backup. Use the same N for all replicas [default: 1]
    #[arg(long, value_name = "N")]
    pub revision_steps: Option<NonZeroU32>,
    /// Repair the effects of a clock that was ahead: drop expired keys, reset the ordered time, and report the
    /// surviving deadlines
    #[arg(long)]
    pub reset_clock: bool,
    /// Move the surviving deadlines by SECONDS (negative: earlier). Without a value, move them back by as much as the
    /// old clock was ahead
    #[arg(long, value_name = "SECONDS", requires = "reset_clock", allow_negative_numbers = true)]
    pub shift_deadlines: Option<Option<i64>>,
}

/// Arguments of `skink demo`.
#[derive(Debug, Args)]
pub struct DemoArguments {
    /// Leave the cluster running at the end, until Ctrl-C.
    #[arg(long)]
    pub keep: bool,
    /// Run this many shards of three replicas each, and move slots from the first to the others under load.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(2..=4))]
    pub shards: Option<u16>,
    /// Number of keys to write.
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(16..=10_000_000))]
    pub keys: u32,
    /// Seconds of load before each kill.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub seconds: u32,
    /// Execute commands on two worker threads with this parallelizer [default: as for `skink serve`]
    #[arg(long, value_name = "NAME")]
    pub parallelizer: Option<Parallelizer>,
    /// Recovery mode of the servers [default: handoff]
    #[arg(long, value_name = "MODE")]
    pub recovery: Option<Recovery>,
}

/// Removes URLs from a usage error, which would otherwise quote them with their passwords.
fn without_urls(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if matches!(error.get(kind), Some(ContextValue::String(text)) if text.contains("://") || text.contains('@')) {
            error.insert(kind, ContextValue::String("<URL>".into()));
        }
    }
    error
}

#[cfg(test)]
mod tests {
    use super::{Cli, Command};
    use crate::config::settings::LogLevel;
    use clap::Parser;
    use clap::error::ErrorKind;
    use skink_tools::arguments::ReplicaCommand;
    use skink_tools::client::ConnectArguments;

    fn parsed(line: &str) -> Result<Command, clap::Error> {
        Cli::try_parse_from(line.split(' ')).map(|cli| cli.command)
    }

    fn addresses(arguments: &ConnectArguments) -> Vec<String> {
        arguments.connector().unwrap().servers().iter().map(|(address, _)| address.clone()).collect()
    }

    #[test]
    fn clap_definition_is_valid() {
        super::definition().debug_assert();
    }

    #[test]
    fn serve_parses_options() {
        let line = "skink serve --data d --listen localhost:0 --segments 16 --log-file-mb 8 --max-value-mb 1 \
                    --checkpoint-log-mb 32 --checkpoint-seconds 9 --io-threads 2 --log debug";
        let Ok(Command::Serve(serve)) = parsed(line) else { panic!("not parsed") };
        let settings = serve.settings;
        assert_eq!(settings.listen.map(|listen| listen.get().to_string()).as_deref(), Some("127.0.0.1:0"));
        assert_eq!(settings.segments.map(|segments| segments.get()), Some(16));
        assert_eq!((settings.log, serve.config), (Some(LogLevel::Debug), None));
    }

    #[test]
    fn serve_requires_data_or_config() {
        assert_eq!(parsed("skink serve").unwrap_err().kind(), ErrorKind::MissingRequiredArgument);
        assert!(matches!(parsed("skink serve --config f"), Ok(Command::Serve(_))));
    }

    #[test]
    fn invalid_member_is_usage_error() {
        let error = parsed("skink serve --data d --replica 1 --cluster 1=a:1,2=b").unwrap_err();
        assert!(error.to_string().contains("replica 2: `b` has no port"), "{error}");
        assert_eq!(error.exit_code(), 2);
    }

    #[test]
    fn shell_data_conflicts_with_connect() {
        assert!(matches!(parsed("skink shell -c PING"), Ok(Command::Shell(_))));
        let error = parsed("skink shell --data d --connect h:1").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ArgumentConflict);
    }

    #[test]
    fn status_accepts_multiple_addresses() {
        let Ok(Command::Status(status)) = parsed("skink status") else { panic!("not parsed") };
        assert_eq!(
            (addresses(&status.connection), status.watch, status.interval_ms),
            (vec!["127.0.0.1:7379".to_string()], false, 1000)
        );
        let Ok(Command::Status(status)) = parsed("skink status --connect a:1,b:2 --watch --interval-ms 50") else {
            panic!("not parsed")
        };
        assert_eq!((addresses(&status.connection), status.watch), (vec!["a:1".to_string(), "b:2".to_string()], true));
        for line in ["skink status --connect a:1,b", "skink status --connect a:1,", "skink status --interval-ms 49"] {
            assert_eq!(parsed(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn restore_requires_source_and_target() {
        let Ok(Command::Restore(restore)) = parsed("skink restore b --data d --log-file-mb 8") else {
            panic!("not parsed")
        };
        assert_eq!((restore.source.to_str(), restore.data.to_str()), (Some("b"), Some("d")));
        assert_eq!(restore.log_file_mb, Some(8));
        for line in ["skink restore b", "skink restore --data d", "skink restore b --data d --shift-deadlines -5"] {
            assert_eq!(parsed(line).unwrap_err().kind(), ErrorKind::MissingRequiredArgument, "{line}");
        }
    }

    #[test]
    fn replica_subcommands_validate_arguments() {
        let Ok(Command::Replica(replica)) = parsed("skink replica add 4=h:7380 --connect i:1") else {
            panic!("not parsed")
        };
        let ReplicaCommand::Add { member, no_wait: false } = replica.command else { panic!("not an addition") };
        assert_eq!((member.replica.get(), member.address.to_string().as_str()), (4, "h:7380"));
        assert_eq!(addresses(&replica.connection), ["i:1"]);
        assert!(matches!(parsed("skink replica remove 4"), Ok(Command::Replica(_))));
        for line in ["replica add 4", "replica add 0=h:1", "replica add 4=h", "replica remove 16", "replica replace x"]
        {
            assert_eq!(parsed(&format!("skink {line}")).unwrap_err().kind(), ErrorKind::ValueValidation, "{line}");
        }
    }

    #[test]
    fn move_needs_either_slots_or_a_source() {
        for (line, is_valid) in [
            ("move 0-9,20 --to a --connect h:1", true),
            ("move --from b --to a", true),
            ("move --to a", false),
            ("move 1 --from b --to a", false),
            ("move  --to a", false),
            ("assign 16384 --to a", false),
        ] {
            assert_eq!(parsed(&format!("skink slots {line}")).is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn out_of_range_numbers_are_rejected() {
        for line in
            ["serve --data d --segments 0", "serve --data d --max-value-mb 4096", "demo --keys 3", "demo --seconds 0"]
        {
            assert_eq!(parsed(&format!("skink {line}")).unwrap_err().kind(), ErrorKind::ValueValidation, "{line}");
        }
    }
}
