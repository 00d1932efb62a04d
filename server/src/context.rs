//! State shared by all threads of a server.

pub(crate) mod reconfigure;

use crate::activity::blocking::registry::Registry;
use crate::activity::clients::Clients;
use crate::activity::counters::Counters;
use crate::activity::feed::Feed;
use crate::activity::pubsub::Broker;
use crate::activity::samples::Samples;
use crate::activity::scripts::ScriptStatistics;
use crate::activity::slow_log::SlowLog;
use crate::activity::tracking::Tracker;
use crate::activity::trouble::Trouble;
use crate::auth::control::AccessControl;
use crate::config::ServerConfig;
use crate::discovery::failover::Failover;
use crate::discovery::sentinel::Sentinel;
use crate::discovery::sentinel::clients::MasterClients;
use crate::discovery::shards::Shards;
use crate::discovery::slot_check::SlotCheck;
use crate::discovery::topology::RedisRole;
use crate::history::{History, Monitor};
use crate::net::admission::Admission;
use crate::net::peer_tls::PeerTlsFiles;
use crate::net::tls::{NotAfter, Tls};
use crate::proxy::errors::command_error_text;
use crate::proxy::mass_changes::MassChanges;
use crate::proxy::redelivery::Redelivery;
use crate::proxy::throttle::Throttle;
use crate::util::log_limiter::LogLimiter;
use parking_lot::Mutex;
use skink_engine::backup::archive::Point;
use skink_engine::command::CommandError;
use skink_engine::key::slot::Slot;
use skink_replication::runtime::Replica;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;
use tokio::sync::Semaphore;

/// State shared by all connections of the server.
pub struct ServerContext {
    /// The replica.
    pub replica: Arc<Replica>,
    /// The server's configuration.
    pub config: ServerConfig,
    /// The address that the server listens on for clients.
    pub address: std::net::SocketAddr,
    /// When the process started to serve.
    pub started: Instant,
    /// The event history.
    pub history: Arc<History>,
    /// The source of the events about the replica.
    pub monitor: Mutex<Monitor>,
    /// The connection limit and its counters.
    pub admission: Arc<Admission>,
    /// The highest connection limit that the open file limit allows.
    pub connection_capacity: usize,
    /// The open client connections.
    pub clients: Arc<Clients>,
    /// The Sentinel port, if it is enabled.
    pub(crate) sentinel: Option<Arc<Sentinel>>,
    /// The shards, if the Redis Cluster protocol is enabled.
    pub(crate) shards: Option<Arc<Shards>>,
    /// The check of requests against them, under the same condition.
    pub(crate) slot_check: Option<SlotCheck>,
    /// Whether clients should use another replica, if Sentinel or the Redis Cluster protocol lets them find one.
    pub(crate) failover: Option<Arc<Failover>>,
    /// Publish and subscribe.
    pub(crate) broker: Arc<Broker>,
    /// The keys that clients cache.
    pub(crate) tracker: Tracker,
    /// The clients that wait in blocking commands.
    pub(crate) waiters: Arc<Mutex<Registry>>,
    /// The lists that are job queues, and the counts of returned jobs.
    pub(crate) redelivery: Redelivery,
    /// The restore points before mass changes.
    pub(crate) mass_changes: Arc<MassChanges>,
    /// The backup that all connections read instead of the state.
    pub(crate) backup: Option<Arc<Point>>,
    /// Statistics of client requests.
    pub counters: Counters,
    /// Their current rates, and the peak of memory.
    pub(crate) samples: Mutex<Samples>,
    /// The recent signs of trouble.
    pub(crate) trouble: Mutex<Trouble>,
    /// The latest slow requests.
    pub slow_log: SlowLog,
    /// The commands that `MONITOR` shows.
    pub(crate) feed: Arc<Feed>,
    /// The statistics of the scripts that have run here.
    pub(crate) scripts: Arc<ScriptStatistics>,
    /// The users, and the record of what they were denied.
    pub access: AccessControl,
    /// TLS, if there is a certificate.
    pub tls: Option<Tls>,
    /// TLS between replicas, if there is a peer certificate.
    pub peer_tls: Option<Arc<PeerTlsFiles>>,
    /// Rate limiter for log lines about failed client connections.
    pub warning_limiter: LogLimiter,
    /// Rate limiter for log lines about requests that fail on a size limit or for lack of memory.
    pub(crate) refusal_limiter: LogLimiter,
    /// The number of scripts and large requests of this replica's clients that exceeded a limit or were killed.
    pub(crate) aborted_calls: AtomicU64,
    /// The bytes of the Lua heap after the last round at this replica.
    pub(crate) lua_memory: AtomicU64,
    /// Rate limiter for log lines about the requests that `aborted_calls` counts.
    pub(crate) abort_limiter: LogLimiter,
    /// Whether the last `BGSAVE` failed. Each pending `BGSAVE` holds a clone, so the reference count tracks them.
    pub saving: Arc<AtomicBool>,
    /// Permits for heavy writes.
    pub(crate) throttle: Throttle,
    /// Permits for range reads and large reads.
    pub range_reads: Arc<Semaphore>,
    /// Permits for exports in progress.
    pub exports: Arc<Semaphore>,
    /// Permits for open cursors. Users with few rights can open those, and must not be able to block exports.
    pub cursors: Arc<Semaphore>,
    /// Permits for the time slices of searches. A slice can last seconds, so they do not share those of range reads.
    pub search_slices: Arc<Semaphore>,
    /// Permits for searches without a cursor that take more than one time slice.
    pub long_searches: Arc<Semaphore>,
    /// Permits for running backups.
    pub backups: Arc<Semaphore>,
}

impl ServerContext {
    /// Records in the history what has happened to the replica since the last call.
    pub fn update_history(&self) {
        self.monitor.lock().poll(&self.replica, &self.history);
    }

    /// Returns whether clients can find another replica, and must use one.
    pub fn sends_clients_elsewhere(&self) -> bool {
        self.failover.as_ref().is_some_and(|failover| failover.is_cut_off(&self.replica))
    }

    /// Returns the role in `HELLO` and `INFO replication`. Only the Redis Cluster protocol has replicas there.
    pub(crate) fn role(&self) -> RedisRole {
        self.shards.as_ref().map_or(RedisRole::WRITABLE, |shards| shards.role())
    }

    /// Returns the role in `ROLE` and in `INFO` without arguments, which Sentinel clients check.
    pub(crate) fn checked_role(&self) -> RedisRole {
        let sentinel = self.sentinel.as_ref().filter(|_| self.shards.is_none());
        sentinel.and_then(|it| it.followed_master(&self.replica)).map_or_else(|| self.role(), RedisRole::Replica)
    }

    /// Returns the error reply for a request that has passed the gate, but whose slot the shard has not served.
    #[cold]
    pub(crate) fn not_served(&self, slot: Slot) -> String {
        match self.shards.as_ref().filter(|shards| shards.name().is_some()) {
            Some(shards) => shards.repeat(slot).to_string(),
            None => command_error_text(&CommandError::NotServed(slot)),
        }
    }

    /// Returns the mode in `HELLO` and `INFO`.
    pub(crate) fn mode(&self) -> &'static str {
        if self.shards.is_some() { "cluster" } else { "standalone" }
    }

    pub(crate) fn master_clients(&self) -> MasterClients<'_> {
        let ServerContext { replica, clients, waiters, broker, tracker, .. } = self;
        MasterClients { replica, clients, waiters, broker, tracker }
    }

    /// Returns the connection limit of each port.
    pub(crate) fn admissions(&self) -> impl Iterator<Item = &Arc<Admission>> {
        std::iter::once(&self.admission).chain(self.sentinel.iter().map(|sentinel| &sentinel.admission))
    }

    /// Returns the storage debt of the cluster, in percent.
    pub(crate) fn cluster_debt(&self) -> u64 {
        self.replica.statistics().cluster_debt.load(Ordering::Relaxed)
    }

    /// Returns the maximum size of a value, in bytes.
    pub fn max_value_len(&self) -> usize {
        self.replica.engine().format().shape.max_value_len as usize
    }

    /// Returns when the first of this server's certificates expires, and its file.
    pub fn certificate_expiry(&self) -> Option<(NotAfter, &Path)> {
        let clients = self.tls.as_ref().and_then(Tls::not_after).zip(self.config.certificate.as_ref());
        let own = self.config.peer_certificate.as_ref().map(|files| &files.own);
        let peers = self.peer_tls.as_deref().and_then(PeerTlsFiles::not_after).zip(own);
        clients.into_iter().chain(peers).map(|(not_after, files)| (not_after, files.chain.as_path())).min()
    }

    /// Starts a background checkpoint. Returns `false` if 100 are already pending, since each uses memory.
    pub fn save_in_background(&self) -> bool {
        if Arc::strong_count(&self.saving) > 100 {
            return false;
        }
        let saving = Arc::clone(&self.saving);
        self.replica.checkpoint(Box::new(move |result| {
            saving.store(result.is_err(), Ordering::Relaxed);
            if let Err(why) = result {
                tracing::warn!("BGSAVE checkpoint failed: {why}");
            }
        }));
        true
    }
}
