//! Replica and cluster settings.

use crate::constants::timeouts::DEFAULT_SCRIPT_TIMEOUT;
use crate::core::options::DEFAULT_CHECKPOINT_LOG_BYTES;
use crate::parallelizer::Kind;
use crate::paxos::ReplicaId;
use crate::recovery::RecoveryMode;
use crate::transport::TlsSource;
use crate::types::address::Advertised;
use skink_engine::engine::EngineOptions;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The settings of a replica.
#[derive(Debug, Clone)]
pub struct ReplicaOptions {
    /// The options for creating a new data directory.
    pub engine: EngineOptions,
    /// Work, in bytes of WAL or of records written, after which a checkpoint is taken.
    pub checkpoint_log_bytes: u64,
    /// Time after which a checkpoint is taken if anything was written.
    pub checkpoint_interval: Duration,
    /// How far back a point-in-time restore must reach; `None` to archive nothing.
    pub retention: Option<Duration>,
    /// Whether to keep restore points. Otherwise the existing ones are removed.
    pub has_restore_points: bool,
    /// The parallelizer, which finds commands that do not conflict.
    pub parallelizer: Kind,
    /// The number of executing threads, including the replica thread. With 0 or 1, the replica thread executes
    /// sequentially.
    pub workers: usize,
    /// The recovery mode.
    pub recovery: RecoveryMode,
    /// The rate at which this replica sends data to recovering peers, in bytes per second; `None` for no limit.
    pub recovery_rate: Option<u64>,
    /// The scrubber's read rate in bytes per second; 0 disables it.
    pub scrub_bytes_per_second: u64,
    /// How long a script may run, or `None` for the default; see [`ReplicaOptions::effective_script_timeout`].
    pub script_timeout: Option<Duration>,
    /// The cluster settings; `None` for a standalone server.
    pub cluster: Option<ClusterOptions>,
    /// The addresses at which clients reach this replica; `None` if it serves none over the network.
    pub advertised: Option<Advertised>,
}

impl ReplicaOptions {
    /// Returns the time limit of a script.
    pub fn effective_script_timeout(&self) -> Duration {
        self.script_timeout.unwrap_or(DEFAULT_SCRIPT_TIMEOUT)
    }
}

/// The settings of a cluster member.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// This replica's id.
    pub own: ReplicaId,
    /// The address to listen on for peers.
    pub listen: SocketAddr,
    /// The peers' addresses, as `HOST:PORT`. For a new cluster, this also defines the membership.
    pub peers: BTreeMap<ReplicaId, String>,
    /// The certificates that authenticate members. Without them, only loopback addresses are allowed.
    pub tls: Option<Arc<dyn TlsSource>>,
    /// How long a client waits for a quorum before it gets an error.
    pub request_timeout: Duration,
}

impl Default for ReplicaOptions {
    fn default() -> Self {
        ReplicaOptions {
            engine: EngineOptions::default(),
            checkpoint_log_bytes: DEFAULT_CHECKPOINT_LOG_BYTES,
            checkpoint_interval: Duration::from_secs(300),
            retention: None,
            has_restore_points: true,
            parallelizer: Kind::Table,
            workers: 0,
            recovery: RecoveryMode::default(),
            recovery_rate: Some(200 << 20),
            scrub_bytes_per_second: 4 << 20,
            script_timeout: None,
            cluster: None,
            advertised: None,
        }
    }
}
