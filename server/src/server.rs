//! Starting and stopping a server.
//!
//! ```text
//! start:    read users and certificates -> bind the ports -> start the replica -> build the shared context
//!           -> start the IO threads -> accept clients
//! shutdown: confirm deliveries -> hand over leadership -> announce the new master -> stop accepting
//!           -> drain -> stop the replica, checkpoint
//! ```

mod io_thread;
pub(crate) mod limits;
mod listener;

use crate::activity::blocking::registry::Registry;
use crate::activity::clients::Clients;
use crate::activity::counters::Counters;
use crate::activity::pubsub::Broker;
use crate::activity::slow_log::SlowLog;
use crate::activity::tracking::Tracker;
use crate::auth::control::AccessControl;
use crate::auth::file::UserFileError;
use crate::config::timeouts::DRAIN_TIMEOUT;
use crate::config::{ServerConfig, Sharding};
use crate::context::{ServerContext, reconfigure};
use crate::discovery::sentinel::Sentinel;
use crate::discovery::shards::Shards;
use crate::discovery::shards::files::{ShardFileContents, ShardFileError, ShardFiles};
use crate::discovery::slot_check::SlotCheck;
use crate::discovery::topology::Topology;
use crate::history::{Event, History, Kind, Monitor};
use crate::net::admission::Admission;
use crate::net::bootstrap_listener::BootstrapListener;
use crate::net::peer_tls::PeerTlsFiles;
use crate::net::tls::{CertificateError, Tls};
use crate::observability::http::HttpServer;
use crate::proxy::mass_changes::MassChanges;
use crate::proxy::redelivery::Redelivery;
use crate::proxy::throttle::Throttle;
use crate::redis::CLIENT_IDS_PER_REPLICA;
use crate::util::log_limiter::LogLimiter;
use io_thread::ShutdownSignals;
use limits::{check_server_memory, connection_capacity};
use listener::Listener;
use serde::{Deserialize, Serialize};
use skink_engine::directory::Directory;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_protocol::files::FileContents;
use skink_replication::runtime::{Replica, RequestClock};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;
use thiserror::Error;
use tokio::sync::{mpsc, watch};

/// Maximum number of concurrent range reads and large reads, and of slices of searches. Each uses a thread, builds a
/// long reply, and may keep one file of every segment mapped.
const MAX_RANGE_READS: usize = 4;
/// Maximum number of exports, of cursors and of long searches. Each may keep one replaced file of every segment on
/// disk.
const MAX_EXPORTS: usize = 4;

/// Why a server could not be started.
#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Data(#[from] Fault),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}; {}", hint(.source, .flag))]
    Listen {
        /// The flag that sets the address.
        flag: &'static str,
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The address is reachable from other machines.
    #[error(
        "{0} is reachable from other machines, but no client passwords are set: configure an ACL file or a password file, or listen on 127.0.0.1 or [::1]"
    )]
    NotLoopback(SocketAddr),
    /// The ACL file or the password file cannot be used.
    #[error(transparent)]
    Users(#[from] UserFileError),
    /// The data directory is a shard's, but the server was not started as one.
    #[error("{0} holds a shard: start it with --shard NAME and --shard-map FILE")]
    IsShard(std::path::PathBuf),
    /// The shard map, or a file for polling other shards, cannot be used.
    #[error(transparent)]
    ShardFile(#[from] ShardFileError),
    /// The certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] Box<CertificateError>),
    /// The metrics address cannot be listened on.
    #[error("cannot listen on {address} for metrics: {source}")]
    Metrics {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// A thread cannot be started.
    #[error("a thread cannot be started: {0}")]
    Thread(io::Error),
}

fn hint(error: &io::Error, flag: &str) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => format!("another process listens there: stop it, or choose another {flag} address"),
        io::ErrorKind::PermissionDenied => "ports below 1024 need privileges: choose a higher one".into(),
        io::ErrorKind::AddrNotAvailable => "this machine does not have that address".into(),
        _ => format!("choose another {flag} address"),
    }
}

/// A running server.
pub struct RunningServer {
    listeners: Vec<Arc<Listener>>,
    context: Arc<ServerContext>,
    request_clock: RequestClock,
    threads: Vec<JoinHandle<()>>,
    /// The other ends of the IO threads' [`ShutdownSignals`].
    drained: std::sync::mpsc::Receiver<()>,
    replica_stopped: watch::Sender<()>,
    http: Option<HttpServer>,
}

/// A handle that requests a graceful shutdown.
#[derive(Clone)]
pub struct Stopper {
    replica: Arc<Replica>,
}

impl Stopper {
    /// Starts a graceful shutdown, which [`RunningServer::wait`] carries out: another replica takes the lead, every
    /// request that has started is answered, and a final checkpoint is taken.
    pub fn stop(&self) {
        self.replica.request_shutdown();
    }
}

/// The settings that can change while a server runs, as they are in effect. They include passwords and private keys.
#[derive(Default, Serialize, Deserialize)]
pub struct LiveSettings {
    users: Option<FileContents>,
    tls: Option<FileContents>,
    peer_tls: Option<FileContents>,
    /// The names and values of what `CONFIG SET` can change.
    values: Vec<(String, String)>,
    shards: ShardFileContents,
}

/// Makes a server read its users, certificates and shard map again.
#[derive(Clone)]
pub struct Reloader {
    context: Arc<ServerContext>,
}

impl Reloader {
    /// Reloads the files and logs the outcome. If one is invalid, its previous contents stay in use.
    pub fn reload(&self) {
        let ServerContext { access, config, tls, peer_tls, shards, .. } = self.context.as_ref();
        if config.users.is_none() && tls.is_none() && peer_tls.is_none() && shards.is_none() {
            tracing::info!("nothing to reload: no ACL file, password file or certificate is configured");
        }
        drop(access.reload());
        tls.iter().for_each(Tls::reload);
        peer_tls.iter().for_each(|tls| tls.reload());
        shards.iter().for_each(|shards| shards.files.reload());
    }

    /// Returns the settings that are in effect, or were when the server stopped.
    pub fn live_settings(&self) -> LiveSettings {
        let ServerContext { access, tls, peer_tls, shards, .. } = self.context.as_ref();
        LiveSettings {
            users: access.contents(),
            tls: tls.as_ref().map(Tls::contents),
            peer_tls: peer_tls.as_deref().map(PeerTlsFiles::contents),
            values: reconfigure::settings(&self.context).map(|(name, value)| (name.into(), value)).collect(),
            shards: shards.as_ref().map(|shards| shards.files.contents()).unwrap_or_default(),
        }
    }
}

/// Starts a server. When it returns, clients can connect.
///
/// # Errors
/// The address or the data directory cannot be used.
pub fn start(config: ServerConfig) -> Result<RunningServer, StartError> {
    start_reporting(config, LiveSettings::default(), || {})
}

/// Like [`start`], but calls `on_waiting` before a replica that has no cluster yet, or must rebuild itself, waits
/// without a time limit for the other members. The client port is then open, and answers with errors.
///
/// A server that restarts itself passes its `previous` settings. They stay in effect where a file has become invalid.
///
/// # Errors
/// The address or the data directory cannot be used.
pub fn start_reporting(
    config: ServerConfig,
    previous: LiveSettings,
    on_waiting: fn(),
) -> Result<RunningServer, StartError> {
    let started = Instant::now();
    let access = AccessControl::open(&config, previous.users)?;
    let tls = config.certificate.clone().map(|files| Tls::open(files, config.client_ca.clone(), previous.tls));
    let tls = tls.transpose().map_err(Box::new)?;
    let peer_tls = config.peer_certificate.clone().map(|files| PeerTlsFiles::open(files, previous.peer_tls));
    let peer_tls = peer_tls.transpose().map_err(Box::new)?.map(Arc::new);
    let shard_files = ShardFiles::open(&config, previous.shards)?;
    let listen = |flag, address: SocketAddr| {
        if !address.ip().is_loopback() && !access.requires_login() {
            return Err(StartError::NotLoopback(address));
        }
        Listener::bind(address).map_err(|source| StartError::Listen { flag, address, source })
    };
    let listener = listen("--listen", config.listen)?;
    let sentinel_listener = config.sentinel.as_ref().map(|it| listen("--sentinel-listen", it.listen)).transpose()?;
    let (address, sentinel_address) = (listener.address, sentinel_listener.as_ref().map(|it| it.address));
    let listeners: Vec<_> = std::iter::once(&listener).chain(&sentinel_listener).cloned().collect();
    let http = config
        .metrics_listen
        .map(|address| HttpServer::open(address).map_err(|source| StartError::Metrics { address, source }));
    let http = http.transpose()?;
    let mut replica_options = config.replica.clone();
    replica_options.engine = config.engine;
    let shard_name = config.sharding.as_ref().and_then(Sharding::name);
    replica_options.engine.is_shard = shard_name.is_some();
    let advertised = config.advertised(address, sentinel_address);
    let has_failover = config.sentinel.is_some() || config.sharding.is_some();
    if let Some(tls) = tls.as_ref().filter(|_| has_failover) {
        std::iter::once(&advertised.client).chain(&advertised.sentinel).for_each(|it| tls.warn_unless_valid_for(it));
    }
    replica_options.advertised = Some(advertised);
    if let (Some(cluster), Some(peer_tls)) = (&mut replica_options.cluster, &peer_tls) {
        cluster.tls = Some(Arc::clone(peer_tls) as _);
    }
    let environment = Environment::real();
    check_server_memory(&config)?;
    let format = Directory::at(&config.data).read_format(&environment);
    // Raise the open file limit before the replica opens its files, and fail early if it is too low.
    connection_capacity(&config, format.map_or(config.engine.segments, |format| format.shape.segments).into())?;
    // While the replica waits for other members, temporary listeners answer clients with errors.
    let mut bootstrap_listeners = None;
    let replica = Replica::start_reporting(environment, &config.data, replica_options, &mut || {
        if bootstrap_listeners.is_none() {
            bootstrap_listeners =
                Some(listeners.iter().map(|it| BootstrapListener::open(&it.socket)).collect::<Vec<_>>());
            on_waiting();
        }
    });
    for listener in bootstrap_listeners.into_iter().flatten() {
        listener.map_err(StartError::Thread)?.close();
    }
    let mut replica = replica?;
    if shard_name.is_none() && replica.engine().store().shard().is_some() {
        return Err(StartError::IsShard(config.data));
    }
    let request_clock = replica.request_clock();
    let replica = Arc::new(replica);
    // A replica that has just joined a cluster has that cluster's number of segments.
    let connection_capacity = connection_capacity(&config, replica.engine().store().segment_count())?;
    let max_connections = config.max_connections.min(connection_capacity);
    if max_connections < config.max_connections {
        tracing::warn!(
            "the open file limit allows {max_connections} clients at a time instead of {}: raise it with ulimit \
             -n, or LimitNOFILE in a systemd unit",
            config.max_connections
        );
    }
    let config = ServerConfig { max_connections, ..config };
    let io_threads = config.effective_io_threads();
    let admission = || Admission::new(max_connections, config.users.is_some());
    let sentinel = config.sentinel.as_ref().zip(sentinel_address).map(|(settings, address)| {
        tracing::info!(%address, name = settings.name, "Sentinel port open");
        Arc::new(Sentinel::new(settings, address, admission()))
    });
    let admission = admission();
    let shards = config.sharding.as_ref().map(|it| Arc::new(Shards::new(it, shard_files, Arc::clone(&replica))));
    // The master's clients see each other across replicas, so their IDs must differ.
    let own = config.replica.cluster.as_ref().filter(|_| sentinel.is_some()).map_or(0, |cluster| cluster.own.get());
    let clients = Arc::new(Clients::after(u64::from(own) * CLIENT_IDS_PER_REPLICA));
    let history = History::open(replica.engine().directory().history());
    let (version, process) = (env!("CARGO_PKG_VERSION"), std::process::id());
    history.record(Event::new(Kind::Server, format_args!("started: version {version}, process {process}")));
    let broker = Broker::attach(&replica, shards.is_some());
    let throttle = Throttle::new(config.replica.workers);
    let open = |folder| replica.engine().archive().points().open_backup(folder);
    let context = Arc::new(ServerContext {
        backup: config.backup_to_read.as_deref().map(open).transpose()?,
        mass_changes: MassChanges::new(&replica),
        replica: Arc::clone(&replica),
        redelivery: Redelivery::new(Arc::clone(&replica), &config.redeliver),
        config,
        address,
        started,
        admission,
        history,
        monitor: Monitor::new(&replica).into(),
        connection_capacity,
        clients,
        sentinel,
        slot_check: shards.clone().map(SlotCheck::new),
        shards,
        failover: has_failover.then(Arc::default),
        broker,
        tracker: Tracker::new(Arc::clone(replica.engine().store().changes())),
        waiters: Registry::shared(Arc::clone(replica.engine().store().changes())),
        counters: Counters::new(io_threads),
        samples: Default::default(),
        trouble: Default::default(),
        slow_log: SlowLog::default(),
        feed: Arc::default(),
        scripts: Arc::default(),
        warning_limiter: LogLimiter::default(),
        refusal_limiter: LogLimiter::default(),
        aborted_calls: 0.into(),
        lua_memory: 0.into(),
        abort_limiter: LogLimiter::default(),
        access,
        throttle,
        range_reads: Arc::new(tokio::sync::Semaphore::new(MAX_RANGE_READS)),
        exports: Arc::new(tokio::sync::Semaphore::new(MAX_EXPORTS)),
        search_slices: Arc::new(tokio::sync::Semaphore::new(MAX_RANGE_READS)),
        long_searches: Arc::new(tokio::sync::Semaphore::new(MAX_EXPORTS)),
        cursors: Arc::new(tokio::sync::Semaphore::new(MAX_EXPORTS)),
        backups: Arc::new(tokio::sync::Semaphore::new(limits::MAX_BACKUPS)),
        tls,
        peer_tls,
        saving: Arc::default(),
    });
    reconfigure::restore(&context, &previous.values);
    crate::script::interpreter::attach(&context);
    http.iter().for_each(|http| http.attach(&context));
    let mut threads = Vec::new();
    let mut senders = Vec::new();
    let ((drained_sender, drained), replica_stopped) = (std::sync::mpsc::channel(), watch::Sender::new(()));
    for number in 0..io_threads {
        let (sender, receiver) = mpsc::unbounded_channel();
        senders.push(sender);
        let context = Arc::clone(&context);
        let signals = ShutdownSignals { drained: drained_sender.clone(), replica_stopped: replica_stopped.subscribe() };
        let request_clock = request_clock.clone();
        // Proxy 0 is the replica itself.
        let run = move || io_thread::run(number as u32 + 1, context, request_clock, receiver, signals);
        let builder = std::thread::Builder::new().name(format!("skink-io-{number}"));
        threads.push(builder.spawn(run).map_err(StartError::Thread)?);
    }
    if let Some((listener, sentinel)) = sentinel_listener.zip(context.sentinel.clone()) {
        listener.start(Arc::clone(&sentinel.admission), Some(sentinel), senders.clone()).map_err(StartError::Thread)?;
    }
    listener.start(Arc::clone(&context.admission), None, senders).map_err(StartError::Thread)?;
    Ok(RunningServer { listeners, context, request_clock, threads, drained, replica_stopped, http })
}

impl RunningServer {
    /// Returns the address that the server listens on for clients.
    pub fn address(&self) -> SocketAddr {
        self.context.address
    }

    /// Returns a shutdown handle, which can be sent to other threads.
    pub fn stopper(&self) -> Stopper {
        Stopper { replica: Arc::clone(&self.context.replica) }
    }

    /// A handle that reloads its files from another thread.
    pub fn reloader(&self) -> Reloader {
        Reloader { context: Arc::clone(&self.context) }
    }

    /// Blocks until the server has stopped.
    ///
    /// # Errors
    /// Returns the fault that stopped the server, if any.
    pub fn wait(self) -> Result<(), Fault> {
        let ServerContext { replica, sentinel, redelivery, .. } = self.context.as_ref();
        replica.wait_for_shutdown_request();
        // Until workers have recorded their jobs, they need all their connections, and may open new ones.
        redelivery.finish(&self.request_clock);
        replica.transfer_leadership();
        sentinel.iter().for_each(|sentinel| sentinel.announce_master(&Topology::of(replica)));
        // The IO threads begin to drain when no more connections can come.
        self.listeners.iter().for_each(|listener| listener.close());
        let _ = self.drained.recv_timeout(DRAIN_TIMEOUT);
        replica.stop();
        let result = replica.wait();
        drop(self.replica_stopped);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("an IO thread panicked");
            }
        }
        self.http.into_iter().for_each(HttpServer::close);
        self.context.update_history();
        let stopped = result.as_ref().map_or_else(|fault| format!("stopped: {fault}"), |()| "stopped".into());
        self.context.history.record(Event::new(Kind::Server, stopped));
        self.context.history.close();
        result
    }
}
