//! Server settings, from flags, environment variables and the configuration file, in that order of precedence.
//!
//! ```text
//! flags and variables (clap) --.
//! file (TOML) -----------------+--> Settings, all optional --> check --> ServerConfig and warnings
//! ```
//!
//! One struct defines each setting's flag, its name in the file and its valid range.

mod cache;
mod check;
mod file;
mod sentinel;
mod value;

#[cfg(test)]
mod tests;

pub use check::{Checked, SettingsError};

use cache::CacheLimit;
use clap::{Args, ValueEnum};
use sentinel::{SentinelAuth, SentinelName};
use serde::Deserialize;
use skink_engine::command::HIGHEST_MAX_VALUE_LEN;
use skink_protocol::address::PeerAddress;
use skink_protocol::files::FileContents;
use skink_replication::constants::timeouts::MAX_SCRIPT_TIMEOUT;
use skink_tools::members::Members;
use std::path::{Path, PathBuf};
use value::{Bounded, ListenAddress, Retention};

/// The settings of a server. Fields that were not given are `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields, expecting = "server settings")]
pub struct Settings {
    /// Data directory, created if it does not exist
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub data: Option<PathBuf>,
    /// Directory in which BACKUP TO creates backups [default: DATA-backups, next to the data directory]
    #[arg(long, value_name = "DIR")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub backup_dir: Option<PathBuf>,
    /// Address to listen on for clients; port 0 picks a free port [default: 127.0.0.1:7379]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub listen: Option<ListenAddress>,
    /// Address at which clients reach this server, which sentinels and shards give them [default: --listen; if that is
    /// a wildcard, with this replica's host in --cluster]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<PeerAddress>,
    /// Address to listen on for Redis Sentinel clients, which fail over to another replica [default: none]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub sentinel_listen: Option<ListenAddress>,
    /// Master name that Sentinel clients ask for; the same on all replicas [default: skink]
    #[arg(long, value_name = "NAME")]
    pub sentinel_name: Option<SentinelName>,
    /// Address at which clients reach the Sentinel port [default: --sentinel-listen; if that is a wildcard, with the
    /// host of --advertise]
    #[arg(long, value_name = "HOST:PORT")]
    pub sentinel_advertise: Option<PeerAddress>,
    /// Whether clients must log in to the Sentinel port; data always needs the password [default: required]
    #[arg(long, value_name = "MODE")]
    pub sentinel_auth: Option<SentinelAuth>,
    /// Answer the Redis Cluster protocol and announce all slots, so that clients can switch to it before there are shards
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub redis_cluster: Option<bool>,
    /// Name of this cluster in --shard-map; a new data directory starts without slots; see skink slots
    #[arg(long, value_name = "NAME")]
    pub shard: Option<String>,
    /// File that gives the names and servers of all shards; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub shard_map: Option<PathBuf>,
    /// User as whom this server connects to the other shards; it needs
    /// `&* +cluster|myshard +cluster|messages +cluster|import` [default: default]
    #[arg(long, value_name = "NAME")]
    pub shard_user: Option<String>,
    /// File whose first line is the password for polling the other shards
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub shard_password_file: Option<PathBuf>,
    /// Poll the other shards over TLS, and trust the CAs in this PEM file; required with --tls-cert and --shard-map
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub shard_ca: Option<PathBuf>,
    /// PEM file of a client certificate and its key, for polling shards that have --tls-client-ca
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub shard_cert: Option<PathBuf>,
    /// File of users and their permissions, in Redis's ACL format; this or --password-file is required unless --listen
    /// is a loopback address
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub acl_file: Option<PathBuf>,
    /// File of passwords, one per line, for a single user with all permissions
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub password_file: Option<PathBuf>,
    /// TLS certificate file; TLS is then optional for local clients and required for remote ones
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub tls_cert: Option<PathBuf>,
    /// TLS private key file [default: the certificate file]
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub tls_key: Option<PathBuf>,
    /// Require of every client, local ones too, a TLS certificate that a CA in this file has signed
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub tls_client_ca: Option<PathBuf>,
    /// HTTP address for metrics, health checks and the web console [default: none]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub metrics_listen: Option<ListenAddress>,
    /// Number of segments, for a new data directory [default: 256]
    #[arg(long, value_name = "N")]
    pub segments: Option<Bounded<1, 4096>>,
    /// Size of each WAL file in MiB, for a new data directory [default: 64]
    #[arg(long, value_name = "N")]
    pub log_file_mb: Option<Bounded<1, 4096>>,
    /// Maximum value size in MiB, for a new data directory; at most 63 in a cluster [default: 16]
    #[arg(long, value_name = "N")]
    pub max_value_mb: Option<Bounded<1, { (HIGHEST_MAX_VALUE_LEN >> 20) as u32 }>>,
    /// Take a checkpoint after this many MiB of writes, in the WAL or uncompressed [default: 256]
    #[arg(long, value_name = "N")]
    pub checkpoint_log_mb: Option<Bounded<1, { u32::MAX }>>,
    /// Send recovering replicas at most this many MiB per second: at least 8, or 0 for no limit [default: 200]
    #[arg(long, value_name = "N")]
    pub recovery_rate_mb: Option<Bounded<0, { u32::MAX }>>,
    /// How long a Lua script may run while other writes wait [default: 30000]
    #[arg(long, value_name = "MS")]
    pub script_timeout_ms: Option<Bounded<10, { MAX_SCRIPT_TIMEOUT.as_millis() as u32 }>>,
    /// Job queues besides the recognized ones of Celery, RQ, Sidekiq and Resque: an element popped from one returns if a
    /// failure may have lost it; replaces the default patterns, or `off` for no redelivery at all [default: the usual
    /// names in those libraries, Huey, Django Q, Taskiq, Machinery and Yii]
    #[arg(long, value_name = "PATTERN,...", value_delimiter = ',')]
    pub redeliver: Option<Vec<String>>,
    /// Keys that may be evicted, least recently used first; dbN=PATTERN names them in one database; the keys of job
    /// libraries always stay [default: none]
    #[arg(long, value_name = "PATTERN,...", value_delimiter = ',')]
    pub cache: Option<Vec<String>>,
    /// Most that the keys of --cache may take together, such as 500mb or 20gb; required with it
    #[arg(long, value_name = "SIZE")]
    pub cache_limit: Option<CacheLimit>,
    /// Take a checkpoint after this many seconds, if there were writes [default: 300]
    #[arg(long, value_name = "N")]
    pub checkpoint_seconds: Option<Bounded<1, { u32::MAX }>>,
    /// Keep this much history, such as 24h or 7d, for skink restore --until; backups include it [default: off]
    #[arg(long, value_name = "DURATION")]
    pub retention: Option<Retention>,
    /// Keep the data from before mass changes, and from each hour, for a day; off also removes what is kept [default:
    /// on]
    #[arg(long, value_name = "STATE")]
    pub restore_points: Option<Switch>,
    /// Algorithm that finds non-conflicting commands to execute in parallel [default: table]
    #[arg(long, value_name = "NAME")]
    pub parallelizer: Option<Parallelizer>,
    /// Bitmap size per batch in bits, for --parallelizer bitmap [default: 1000000]
    #[arg(long, value_name = "N")]
    pub bitmap_bits: Option<Bounded<64, 100_000_000>>,
    /// Number of threads that execute commands; with 0 or 1, the consensus thread executes them [default: based on the
    /// CPU count; 0 with one or two CPUs]
    #[arg(long, value_name = "N")]
    pub workers: Option<Bounded<0, 256>>,
    /// Recovery mode: what a restarted replica must do before it answers clients [default: handoff]
    #[arg(long, value_name = "MODE")]
    #[serde(default, deserialize_with = "file::recovery")]
    pub recovery: Option<Recovery>,
    /// Number of threads that handle client connections [default: half the CPUs, at most 16]
    #[arg(long, value_name = "N")]
    pub io_threads: Option<Bounded<1, 64>>,
    /// Level of the log on stderr [default: RUST_LOG if set, otherwise info]
    #[arg(long, value_name = "LEVEL")]
    pub log: Option<LogLevel>,
    /// Format of the log on stderr [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Cluster settings.
    #[command(flatten)]
    #[serde(default)]
    pub cluster: ClusterSettings,
}

/// A replica's cluster settings: the `[cluster]` section of the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(deny_unknown_fields, expecting = "cluster settings")]
pub struct ClusterSettings {
    /// This replica's number; requires --cluster
    #[arg(long, value_name = "N")]
    pub replica: Option<Bounded<1, 15>>,
    /// Number and peer address of every replica in the cluster, including this one
    #[arg(long = "cluster", value_name = "N=HOST:PORT,...")]
    pub members: Option<Members>,
    /// Address to listen on for peers [default: this replica's address in --cluster]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_listen: Option<PeerAddress>,
    /// This replica's certificate for mutual TLS with its peers, from `skink certs`; required unless all replicas are
    /// on this machine and clients need no login
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub peer_cert: Option<PathBuf>,
    /// Private key of the peer certificate [default: the certificate file]
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub peer_key: Option<PathBuf>,
    /// Certificates of the CAs that sign peer certificates [default: ca.pem, next to the peer certificate]
    #[arg(long, value_name = "FILE")]
    #[serde(default, deserialize_with = "file::local_path")]
    pub peer_ca: Option<PathBuf>,
    /// How long a request waits for a quorum before it fails, in milliseconds [default: 5000]
    #[arg(long, value_name = "N")]
    pub request_timeout_ms: Option<Bounded<100, 3_600_000>>,
}

/// The algorithm that finds non-conflicting commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Parallelizer {
    /// Per command, using a table of the last command to access each key.
    Table,
    /// Per batch, using a bitmap of its keys.
    Bitmap,
    /// Per batch, using a dependency graph.
    Graph,
    /// No parallel execution.
    Sequential,
}

/// Whether a feature is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Switch {
    On,
    Off,
}

/// What a recovering replica must do before it answers clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Recovery {
    /// Install all segments and replay all missed commands first.
    Classic,
    /// Install all segments first; then prioritize the commands that clients are waiting for.
    Speedy,
    /// Install segments as needed; prioritize the commands that clients are waiting for.
    OnDemand,
    /// Fetch missed changes from another replica, requested keys first; fall back to on-demand.
    Handoff,
}

/// The verbosity of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// No logging.
    Off,
    /// Errors only.
    Error,
    /// Warnings and errors.
    Warn,
    /// Notable events, warnings and errors.
    Info,
    /// Detailed, frequent events.
    Debug,
    /// All events.
    Trace,
}

/// The format of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl LogLevel {
    /// Returns the level as a `tracing` filter directive.
    pub fn directive(self) -> &'static str {
        match self {
            LogLevel::Off => "off",
            LogLevel::Error => "error",
            LogLevel::Warn => "warn",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
            LogLevel::Trace => "trace",
        }
    }
}

impl Settings {
    /// Sets the address to listen on for peers, so that no host name has to be resolved for it.
    pub fn set_peer_listen(&mut self, address: std::net::SocketAddr) {
        if let Ok(address) = address.to_string().parse() {
            self.cluster.peer_listen = Some(address);
        }
    }

    /// Fills in missing settings from `file`, if given, and validates the result. Also returns the log format, which is
    /// needed to report an error. The file is read through `contents`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, or a setting is invalid or conflicts with another.
    pub fn load(self, file: Option<&Path>, contents: &mut FileContents) -> (LogFormat, Result<Checked, SettingsError>) {
        let settings = match file.map(|path| file::read(path, contents)) {
            Some(Ok(from_file)) => self.or(from_file),
            Some(Err(error)) => return (self.log_format.or(error.log_format()).unwrap_or_default(), Err(error.into())),
            None => self,
        };
        (settings.log_format.unwrap_or_default(), check::check(settings))
    }

    /// Fills in missing settings from `other`. The destructuring is exhaustive, so that no new setting is overlooked.
    fn or(self, other: Settings) -> Settings {
        let Settings {
            data,
            backup_dir,
            listen,
            advertise,
            sentinel_listen,
            sentinel_name,
            sentinel_advertise,
            sentinel_auth,
            redis_cluster,
            shard,
            shard_map,
            shard_user,
            shard_password_file,
            shard_ca,
            shard_cert,
            acl_file,
            password_file,
            tls_cert,
            tls_key,
            tls_client_ca,
            metrics_listen,
            segments,
            log_file_mb,
            max_value_mb,
            checkpoint_log_mb,
            recovery_rate_mb,
            script_timeout_ms,
            redeliver,
            cache,
            cache_limit,
            checkpoint_seconds,
            retention,
            restore_points,
            parallelizer,
            bitmap_bits,
            workers,
            recovery,
            io_threads,
            log,
            log_format,
            cluster,
        } = self;
        Settings {
            data: data.or(other.data),
            backup_dir: backup_dir.or(other.backup_dir),
            listen: listen.or(other.listen),
            advertise: advertise.or(other.advertise),
            sentinel_listen: sentinel_listen.or(other.sentinel_listen),
            sentinel_name: sentinel_name.or(other.sentinel_name),
            sentinel_advertise: sentinel_advertise.or(other.sentinel_advertise),
            sentinel_auth: sentinel_auth.or(other.sentinel_auth),
            redis_cluster: redis_cluster.or(other.redis_cluster),
            shard: shard.or(other.shard),
            shard_map: shard_map.or(other.shard_map),
            shard_user: shard_user.or(other.shard_user),
            shard_password_file: shard_password_file.or(other.shard_password_file),
            shard_ca: shard_ca.or(other.shard_ca),
            shard_cert: shard_cert.or(other.shard_cert),
            acl_file: acl_file.or(other.acl_file),
            password_file: password_file.or(other.password_file),
            tls_cert: tls_cert.or(other.tls_cert),
            tls_key: tls_key.or(other.tls_key),
            tls_client_ca: tls_client_ca.or(other.tls_client_ca),
            metrics_listen: metrics_listen.or(other.metrics_listen),
            segments: segments.or(other.segments),
            log_file_mb: log_file_mb.or(other.log_file_mb),
            max_value_mb: max_value_mb.or(other.max_value_mb),
            checkpoint_log_mb: checkpoint_log_mb.or(other.checkpoint_log_mb),
            script_timeout_ms: script_timeout_ms.or(other.script_timeout_ms),
            recovery_rate_mb: recovery_rate_mb.or(other.recovery_rate_mb),
            redeliver: redeliver.or(other.redeliver),
            cache: cache.or(other.cache),
            cache_limit: cache_limit.or(other.cache_limit),
            checkpoint_seconds: checkpoint_seconds.or(other.checkpoint_seconds),
            retention: retention.or(other.retention),
            restore_points: restore_points.or(other.restore_points),
            parallelizer: parallelizer.or(other.parallelizer),
            bitmap_bits: bitmap_bits.or(other.bitmap_bits),
            workers: workers.or(other.workers),
            recovery: recovery.or(other.recovery),
            io_threads: io_threads.or(other.io_threads),
            log: log.or(other.log),
            log_format: log_format.or(other.log_format),
            cluster: cluster.or(other.cluster),
        }
    }
}

impl ClusterSettings {
    fn or(self, other: ClusterSettings) -> ClusterSettings {
        let ClusterSettings { replica, members, peer_listen, peer_cert, peer_key, peer_ca, request_timeout_ms } = self;
        ClusterSettings {
            replica: replica.or(other.replica),
            members: members.or(other.members),
            peer_listen: peer_listen.or(other.peer_listen),
            peer_cert: peer_cert.or(other.peer_cert),
            peer_key: peer_key.or(other.peer_key),
            peer_ca: peer_ca.or(other.peer_ca),
            request_timeout_ms: request_timeout_ms.or(other.request_timeout_ms),
        }
    }

    /// Returns the flag of the first cluster setting that is given, or `None` for a standalone server.
    fn first_given(&self) -> Option<&'static str> {
        let ClusterSettings { replica, members, peer_listen, peer_cert, peer_key, peer_ca, request_timeout_ms } = self;
        [
            (replica.is_some(), "--replica"),
            (members.is_some(), "--cluster"),
            (peer_listen.is_some(), "--peer-listen"),
            (peer_cert.is_some(), "--peer-cert"),
            (peer_key.is_some(), "--peer-key"),
            (peer_ca.is_some(), "--peer-ca"),
            (request_timeout_ms.is_some(), "--request-timeout-ms"),
        ]
        .into_iter()
        .find_map(|(is_given, flag)| is_given.then_some(flag))
    }
}
