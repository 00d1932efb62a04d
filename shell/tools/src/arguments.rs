//! The command lines of the tools. The doc comments of the clap items are the `--help` text.

use crate::client::{ConnectArguments, RedisUrl};
use crate::dump::{Format, KeyTemplate};
use crate::members::NewMember;
use clap::{Args, Subcommand};
use skink_commands::cluster::ReplicaId;
use skink_commands::key::slot::SlotSet;
use skink_commands::redis_files::{EXPORT_ADVICE, IMPORT_ADVICE};
use std::ffi::OsString;
use std::path::PathBuf;

/// Arguments of `skink shell`.
#[derive(Debug, Args)]
pub struct ShellArguments {
    /// Start a private server on this data directory for the duration of the shell, or read this backup.
    #[arg(long, value_name = "DIR", conflicts_with = "connect")]
    pub data: Option<PathBuf>,
    /// Create a database in the --data directory if it holds none.
    #[arg(long, requires = "data", conflicts_with = "connect")]
    pub create: bool,
    /// Do not read or write the history file.
    #[arg(long, env = "SKINK_NO_HISTORY", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_history: bool,
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
    /// Run TEXT and exit with status 0, or with status 1 at the first error.
    #[arg(short = 'c', long = "command", value_name = "TEXT", allow_hyphen_values = true)]
    pub text: Option<OsString>,
}

/// Arguments of `skink status`.
#[derive(Debug, Args)]
pub struct StatusArguments {
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
    /// Print the status as a JSON object; with --watch, one per line.
    #[arg(long)]
    pub json: bool,
    /// Print only whether it is safe to stop one more replica, and exit with 0 only if it is.
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub safe_to_stop: bool,
    /// Refresh the status until Ctrl-C.
    #[arg(long)]
    pub watch: bool,
    /// Refresh interval for --watch, in milliseconds.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(50..=3_600_000))]
    pub interval_ms: u32,
}

/// Arguments of `skink export`.
#[derive(Debug, Args)]
pub struct ExportArguments {
    /// The file to create or replace once the export is complete [default: standard output]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Format of the output [default: csv, rdb or resp if that is the extension of FILE, otherwise jsonl]
    #[arg(long, value_parser = Format::parser(&[Format::Jsonl, Format::Csv, Format::Rdb, Format::Resp], EXPORT_ADVICE))]
    pub format: Option<Format>,
    /// Export only the shard with this name [default: all shards]
    #[arg(long, value_name = "NAME")]
    pub shard: Option<String>,
    /// Export a restore point instead of the present: its number or name, or last for that of the last mass change
    #[arg(long, value_name = "POINT")]
    pub at: Option<String>,
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
    /// The Redis server to write to instead of a file.
    #[command(flatten)]
    pub destination: DestinationArguments,
}

/// Arguments of `skink export --to`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Copy to Redis")]
#[group(requires = "to", conflicts_with_all = ["file", "format"])]
pub struct DestinationArguments {
    /// Copy all keys to this empty Redis or Valkey server, or to the Redis Cluster of this node, then compare both
    /// sides. Stop Skink's writers first. The URL is `redis://USER@HOST:PORT` (`rediss://` for TLS)
    #[arg(long, value_name = "URL")]
    pub to: Option<RedisUrl>,
    /// File whose first line is the destination's password.
    #[arg(long, value_name = "FILE")]
    pub to_password_file: Option<PathBuf>,
    /// Connect to the destination with TLS, trusting the certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub to_tls_ca: Option<PathBuf>,
    /// Connect to the destination with TLS, presenting the client certificate in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub to_tls_cert: Option<PathBuf>,
    /// Private key of that certificate [default: the certificate file]
    #[arg(long, value_name = "FILE", requires = "to_tls_cert")]
    pub to_tls_key: Option<PathBuf>,
}

/// Arguments of `skink import`.
#[derive(Debug, Args)]
pub struct ImportArguments {
    /// The file to read [default: standard input]
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Format of the input [default: detected from its start]
    #[arg(long, value_parser = Format::parser(&[Format::Jsonl, Format::Csv, Format::Rdb], IMPORT_ADVICE))]
    pub format: Option<Format>,
    /// Store each row of a CSV table as a hash, under a key such as 'user:{id}', where id is a column [default: from
    /// the file's name, if it has the column id but neither key nor value]
    #[arg(long, value_name = "TEMPLATE", conflicts_with_all = ["key_column", "value_column"])]
    pub key: Option<KeyTemplate>,
    /// Take the keys from this CSV column, and ignore unknown columns [default: key]
    #[arg(long, value_name = "NAME")]
    pub key_column: Option<String>,
    /// Take the values from this CSV column, and ignore unknown columns [default: value]
    #[arg(long, value_name = "NAME")]
    pub value_column: Option<String>,
    /// What to do with keys that already exist.
    #[arg(long, value_name = "ACTION", default_value = "fail")]
    pub existing: Existing,
    /// Accept an export that was edited or filtered. Truncation and corruption may then go unnoticed
    #[arg(long)]
    pub ignore_checksums: bool,
    /// Import only the keys that match this pattern, such as 'bull:*'. Can be repeated
    #[arg(long = "match", value_name = "PATTERN")]
    pub matches: Vec<String>,
    /// Leave out the keys that match this pattern, such as 'cache:*'. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// Import although the result would be stale or incomplete in this way. Can be repeated
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    pub accept: Vec<Risk>,
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
    /// The Redis server to read instead of a file.
    #[command(flatten)]
    pub migration: MigrationArguments,
}

/// Arguments of `skink import --from`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Copy from Redis")]
#[group(requires = "from")]
#[group(conflicts_with_all = ["file", "format", "key", "key_column", "value_column", "existing", "ignore_checksums"])]
pub struct MigrationArguments {
    /// Copy all keys from this Redis or Valkey server, from the master of this Sentinel, or from the Redis Cluster of
    /// this node, then compare both sides. Stop its writers first, or pass --follow. The URL is
    /// `redis://USER@HOST:PORT` (`rediss://` for TLS), and may end with a database number, such as /3
    #[arg(long, value_name = "URL")]
    pub from: Option<RedisUrl>,
    /// Copy while the source is in use, and keep copying the keys that change. When the import is ready, stop the
    /// source's writers and press Enter. Needs an empty destination, and a master as the source; neither may be sharded
    #[arg(long)]
    pub follow: bool,
    /// Accept a destination that has keys: rebuild those that the source has, and keep the others.
    #[arg(long)]
    pub replace: bool,
    /// Finish although a client of the source is still connected, if its name or address matches this pattern, such as
    /// 'dashboard' or '10.0.0.7:*'. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub ignore_client: Vec<String>,
    /// The name of the master, if --from names a Sentinel that monitors several.
    #[arg(long, value_name = "NAME")]
    pub from_master: Option<String>,
    /// File whose first line is the source's password.
    #[arg(long, value_name = "FILE")]
    pub from_password_file: Option<PathBuf>,
    /// Connect to the source with TLS, trusting the certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub from_tls_ca: Option<PathBuf>,
    /// Connect to the source with TLS, presenting the client certificate in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub from_tls_cert: Option<PathBuf>,
    /// Private key of that certificate [default: the certificate file]
    #[arg(long, value_name = "FILE", requires = "from_tls_cert")]
    pub from_tls_key: Option<PathBuf>,
}

/// A way in which the result of `skink import` can differ from what the applications had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Risk {
    /// The source may lack recent writes.
    StaleData,
    /// The source has or shows only some of the keys, or the patterns select none.
    MissingKeys,
    /// Hash fields or set members lose their expiry times.
    LostExpiries,
    /// Function libraries are not copied.
    LostFunctions,
    /// The source sends keyspace notifications or evicts keys, and the destination will not do the same.
    DifferentSettings,
    /// Keys expire earlier or later, because the clocks differ.
    ClockSkew,
}

/// What `skink import` does with a key that already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Existing {
    /// Import nothing.
    Fail,
    /// Leave the key unchanged.
    Keep,
    /// Overwrite the key's value and expiry.
    Replace,
}

/// Arguments of `skink undo`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  skink undo                            Undo the last FLUSHALL, DELETE, UPDATE or import
  skink undo 5120                       Undo all changes that share restore point 5120
  skink undo nightly --match 'user:*'   Bring back the users that were deleted since that point

skink shell -c 'SHOW RESTORE POINTS' lists the points.")]
pub struct UndoArguments {
    /// The number or name of a restore point [default: only the last mass change]
    #[arg(value_name = "POINT")]
    pub point: Option<String>,
    /// Restore only the keys that match this pattern, such as 'user:*'. Can be repeated. It is required for an hourly
    /// or a named point
    #[arg(long = "match", value_name = "PATTERN")]
    pub matches: Vec<String>,
    /// Also restore the keys that have been written since, except those of job queues.
    #[arg(long)]
    pub overwrite: bool,
    /// Replace this job queue although it has been used since; its newer jobs are deleted. Stop its clients first. Can
    /// be repeated
    #[arg(long, value_name = "NAME")]
    pub replace_queue: Vec<String>,
    /// Do not ask.
    #[arg(long, short)]
    pub yes: bool,
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
}

/// Arguments of `skink upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArguments {
    /// Raise the cluster version, if every replica supports that. The previous release can then no longer run.
    #[arg(long)]
    pub finalize: bool,
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
}

/// Arguments of `skink slots`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  skink slots assign 0-8191 --to a     Give a new shard its first slots
  skink slots move 8192-16383 --to b   Move half of all slots, with their keys, to shard b
  skink slots move --from b --to a     Empty shard b, so that it can be removed
  skink slots cancel                   Abort the running move

--connect may name servers of any one shard. skink status shows the slots of each.")]
pub struct SlotsArguments {
    /// The operation.
    #[command(subcommand)]
    pub command: SlotsCommand,
    /// The servers, and how to authenticate there and at the other shards.
    #[command(flatten)]
    pub connection: ConnectArguments,
}

/// The subcommands of `skink slots`.
#[derive(Debug, Subcommand)]
pub enum SlotsCommand {
    /// Move slots and their keys to a shard, and wait until it owns them. It is safe to interrupt and to repeat.
    Move {
        /// Slots and ranges from 0 to 16383, separated by commas, such as 0-4095,5000
        #[arg(value_name = "SLOTS", value_parser = slots, required_unless_present = "from")]
        slots: Option<SlotSet>,
        /// Move all slots of this shard.
        #[arg(long, value_name = "NAME", conflicts_with = "slots")]
        from: Option<String>,
        /// The shard that takes the slots.
        #[arg(long, value_name = "NAME")]
        to: String,
        /// Do not ask before the first move, which makes a cluster a shard for good, even if it splits job queues.
        #[arg(long, short)]
        yes: bool,
    },
    /// Give a shard slots that no shard owns: those of a new deployment, or those whose data is lost.
    Assign {
        /// Slots and ranges from 0 to 16383, separated by commas, such as 0-4095,5000
        #[arg(value_name = "SLOTS", value_parser = slots)]
        slots: SlotSet,
        /// The shard that takes the slots.
        #[arg(long, value_name = "NAME")]
        to: String,
    },
    /// Abort the running moves. Their slots stay where they were.
    Cancel,
}

fn slots(text: &str) -> Result<SlotSet, String> {
    let slots = text.parse::<SlotSet>().map_err(|error| error.to_string())?;
    if slots.is_empty() { Err("expected at least one slot, such as 0-4095".into()) } else { Ok(slots) }
}

/// Arguments of `skink replica`.
#[derive(Debug, Args)]
pub struct ReplicaArguments {
    /// The membership operation.
    #[command(subcommand)]
    pub command: ReplicaCommand,
    /// The servers, and how to authenticate.
    #[command(flatten)]
    pub connection: ConnectArguments,
}

/// The subcommands of `skink replica`.
#[derive(Debug, Subcommand)]
pub enum ReplicaCommand {
    /// Add a replica that starts with an empty data directory, and wait until it is serving.
    Add {
        /// The replica's number and the address at which its peers reach it.
        #[arg(value_name = "N=HOST:PORT")]
        member: NewMember,
        /// Exit without waiting for the replica to start serving.
        #[arg(long)]
        no_wait: bool,
    },
    /// Remove a replica from the cluster.
    Remove {
        /// The replica's number.
        #[arg(value_name = "N", value_parser = replica_number)]
        replica: ReplicaId,
    },
    /// Wait for a replica that lost its disk to rejoin with an empty data directory.
    Replace {
        /// The replica's number.
        #[arg(value_name = "N", value_parser = replica_number)]
        replica: ReplicaId,
    },
}

fn replica_number(text: &str) -> Result<ReplicaId, String> {
    let number = text.parse().ok().and_then(ReplicaId::new);
    number.ok_or_else(|| format!("expected a replica number from 1 to {}", ReplicaId::MAX))
}
