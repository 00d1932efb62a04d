//! Configuration of a server.

mod advertised;
pub(crate) mod backup_dir;
pub(crate) mod job_libraries;
mod queue_pattern;
mod shard_map;
pub(crate) mod sizes;
pub(crate) mod timeouts;

pub use queue_pattern::{InvalidPattern, QueuePattern};
pub(crate) use shard_map::MAX_SHARDS;
pub use shard_map::{Shard, ShardMap, ShardMapError};

use crate::net::peer_tls::PeerCertificate;
use crate::net::tls::Certificate;
use skink_engine::command::cache::Cache;
use skink_engine::engine::EngineOptions;
use skink_replication::runtime::ReplicaOptions;
use skink_replication::types::address::Endpoint;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use tracing::level_filters::LevelFilter;

/// Lets `CONFIG` read and change the log level of the process.
pub trait LogControl: std::fmt::Debug + Send + Sync {
    /// Returns the level or filter in effect.
    fn level(&self) -> String;
    /// Logs at this level from now on.
    fn set_level(&self, level: LevelFilter);
}

/// The file that defines a server's users. It is reloaded when it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserFile {
    /// An ACL file in Redis's format.
    Acl(PathBuf),
    /// The passwords of a `default` user with all permissions, one per line.
    Passwords(PathBuf),
}

impl UserFile {
    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        let (UserFile::Acl(path) | UserFile::Passwords(path)) = self;
        path
    }
}

/// Whether the clients of the Sentinel port must authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SentinelAuth {
    /// They need the same password, TLS and certificate as on the client port.
    Required,
    /// Anyone may ask for addresses and subscribe to events, also without TLS.
    Optional,
}

impl std::fmt::Display for SentinelAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            SentinelAuth::Required => "required",
            SentinelAuth::Optional => "optional",
        })
    }
}

/// The settings of the Sentinel port, which has the same users and TLS as the client port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentinelConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The master's name, which clients ask for: visible ASCII without commas.
    pub name: String,
    /// The address at which clients reach this port; by default derived from `listen`.
    pub advertise: Option<Endpoint>,
    /// Whether clients must authenticate.
    pub auth: SentinelAuth,
}

/// How a server takes part in the Redis Cluster protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sharding {
    /// The cluster is not a shard: it announces all slots, and refuses nothing.
    AllSlots,
    /// The cluster is a shard. If it has unsharded data, it becomes one with its first move.
    Shard {
        /// Its name in the map.
        name: String,
        /// The file of the [`ShardMap`].
        map: PathBuf,
    },
}

impl Sharding {
    /// Returns the shard's name.
    pub fn name(&self) -> Option<&str> {
        match self {
            Sharding::AllSlots => None,
            Sharding::Shard { name, .. } => Some(name),
        }
    }

    /// Returns the path of the map.
    pub fn map(&self) -> Option<&Path> {
        match self {
            Sharding::AllSlots => None,
            Sharding::Shard { map, .. } => Some(map),
        }
    }
}

/// How a server connects to the client ports of other shards, to poll them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardAccess {
    /// The user to log in as, if it is not `default`.
    pub user: Option<String>,
    /// The file whose first line is the password. Without it, there is no login.
    pub password_file: Option<PathBuf>,
    /// The PEM file of the CAs that sign the other shards' certificates. Without it, there is no TLS.
    pub ca: Option<PathBuf>,
    /// With `ca`, the PEM file of a client certificate and its private key.
    pub certificate: Option<PathBuf>,
}

/// The settings that a server starts with.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// The data directory; created if it does not exist.
    pub data: PathBuf,
    /// The absolute path of the configuration file, for `INFO`.
    pub config_file: Option<PathBuf>,
    /// The folder below which `BACKUP TO` writes; see [`ServerConfig::effective_backup_dir`].
    pub backup_dir: Option<PathBuf>,
    /// A backup that all connections read instead of the data. They then cannot write.
    pub backup_to_read: Option<PathBuf>,
    /// The address to listen on for clients.
    pub listen: SocketAddr,
    /// The address at which clients reach this server, which sentinels name; by default derived from `listen`.
    pub advertise: Option<Endpoint>,
    /// Enables the Sentinel port. A replica that is cut off from its cluster then closes its client connections.
    pub sentinel: Option<SentinelConfig>,
    /// Enables the Redis Cluster protocol, which has the same effect on a replica that is cut off.
    pub sharding: Option<Sharding>,
    /// The login and TLS for polling the other shards of the map.
    pub shard_access: ShardAccess,
    /// Engine options, used when creating a data directory.
    pub engine: EngineOptions,
    /// Replica options; the server overrides their `engine` and `advertised` fields.
    pub replica: ReplicaOptions,
    /// Number of threads that serve connections; 0 derives it from the CPU count.
    pub io_threads: usize,
    /// Maximum number of concurrent client connections, until `CONFIG SET` changes it.
    pub max_connections: usize,
    /// The lists whose popped elements return unless they are confirmed, besides the job queues that are recognized.
    /// Without any pattern, redelivery is off.
    pub redeliver: Vec<QueuePattern>,
    /// The keys that this server asks the cluster to evict, and their limit.
    pub cache: Option<Arc<Cache>>,
    /// The file of users. Without it, only local clients are accepted, and they may do everything without a password.
    pub users: Option<UserFile>,
    /// Enables TLS, which is then optional for local clients and required for remote ones.
    pub certificate: Option<Certificate>,
    /// With `certificate`, requires of every client a certificate that a CA in this PEM file has signed.
    pub client_ca: Option<PathBuf>,
    /// Enables mutual TLS between the replicas of a cluster; overrides the `tls` field of the cluster options.
    pub peer_certificate: Option<PeerCertificate>,
    /// The address of the HTTP endpoint for metrics and health checks.
    pub metrics_listen: Option<SocketAddr>,
    /// The number of log lines that the process has dropped, for `INFO` and metrics.
    pub log_lines_dropped: Arc<AtomicU64>,
    /// Without it, there is no `loglevel` setting.
    pub log_control: Option<Arc<dyn LogControl>>,
}

impl ServerConfig {
    /// Returns the default configuration for this data directory and address.
    pub fn new(data: PathBuf, listen: SocketAddr) -> ServerConfig {
        ServerConfig {
            data,
            config_file: None,
            backup_dir: None,
            backup_to_read: None,
            listen,
            advertise: None,
            sentinel: None,
            sharding: None,
            shard_access: ShardAccess::default(),
            engine: EngineOptions::default(),
            replica: ReplicaOptions::default(),
            io_threads: 0,
            max_connections: 10_000,
            redeliver: QueuePattern::defaults(),
            cache: None,
            users: None,
            certificate: None,
            client_ca: None,
            peer_certificate: None,
            metrics_listen: None,
            log_lines_dropped: Arc::default(),
            log_control: None,
        }
    }

    /// The absolute path of the backup directory: by default `DATA-backups`, beside the data directory.
    pub fn effective_backup_dir(&self) -> PathBuf {
        self.backup_dir.as_deref().map_or_else(|| backup_dir::default_for(&self.data), backup_dir::absolute)
    }

    /// Returns the default number of execution threads, including the ordering thread: the cores not used by IO
    /// threads, or 0 if fewer than two remain.
    pub fn default_workers(&self) -> usize {
        let cores = *CORES;
        workers_for(cores, self.effective_io_threads())
    }

    /// Returns the number of IO threads. The default is half of the cores, leaving the rest for ordering and execution.
    pub fn effective_io_threads(&self) -> usize {
        match self.io_threads {
            0 => (*CORES / 2).clamp(1, 16),
            threads => threads.min(64),
        }
    }
}

/// The cores that the process may use at its start.
static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

fn workers_for(cores: usize, io_threads: usize) -> usize {
    match cores.saturating_sub(io_threads) {
        0 | 1 => 0,
        left => left.min(64),
    }
}

#[cfg(test)]
mod tests {
    use super::workers_for;

    #[test]
    fn workers_need_at_least_two_spare_cores() {
        let workers =
            [(1, 1), (2, 1), (3, 1), (4, 2), (8, 4), (8, 7), (128, 16)].map(|(cores, io)| workers_for(cores, io));
        assert_eq!(workers, [0, 0, 2, 2, 4, 0, 64]);
    }
}
