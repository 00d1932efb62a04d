//! Starting and stopping a server.

mod io_thread;
pub(crate) mod limits;

use crate::activity::counters::Counters;
use crate::activity::slow_log::SlowLog;
use crate::auth::control::AccessControl;
use crate::auth::file::UserFileError;
use crate::config::ServerConfig;
use crate::context::ServerContext;
use crate::history::{Event, History, Kind, Monitor};
use crate::log_limiter::LogLimiter;
use crate::net::BACKLOG;
use crate::net::admission::{Admission, Slot};
use crate::net::bootstrap_listener::BootstrapListener;
use crate::net::origin::Origin;
use crate::net::peer_tls::PeerTlsFiles;
use crate::net::tls::{CertificateError, Tls};
use crate::observability::http::HttpServer;
use limits::{check_server_memory, room_for_connections};
use skink_engine::directory::Directory;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_replication::runtime::Replica;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use thiserror::Error;
use tokio::sync::mpsc;

/// Maximum number of concurrent range reads. Each uses a thread, builds a reply of up to tens of megabytes, and may
/// keep one file of every segment mapped.
const MAX_RANGE_READS: usize = 4;
/// Maximum number of exports, and of cursors. Each may keep one replaced file of every segment on disk.
const MAX_EXPORTS: usize = 4;
/// Idle time before TCP keepalive probes start.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);

/// Why a server could not be started.
#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Data(#[from] Fault),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}; {}", hint(.source))]
    Listen {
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

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "another process listens there: stop it, or choose another --listen address",
        io::ErrorKind::PermissionDenied => "ports below 1024 need privileges: choose a higher one",
        io::ErrorKind::AddrNotAvailable => "this machine does not have that address",
        _ => "choose another --listen address",
    }
}

/// A running server.
pub struct RunningServer {
    address: SocketAddr,
    listener: Arc<TcpListener>,
    context: Arc<ServerContext>,
    must_stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    http: Option<HttpServer>,
}

/// A handle that requests a graceful shutdown.
#[derive(Clone)]
pub struct Stopper {
    replica: Arc<Replica>,
}

impl Stopper {
    /// Starts a graceful shutdown: submitted commands are executed and answered, and a final checkpoint is taken.
    pub fn stop(&self) {
        self.replica.stop();
    }
}

/// Makes a server read its users and certificate again.
#[derive(Clone)]
pub struct Reloader {
    context: Arc<ServerContext>,
}

impl Reloader {
    /// Reloads the files and logs the outcome. If one is invalid, its previous contents stay in use.
    pub fn reload(&self) {
        let ServerContext { access, config, tls, peer_tls, .. } = self.context.as_ref();
        if config.users.is_none() && tls.is_none() && peer_tls.is_none() {
            tracing::info!("nothing to reload: no ACL file, password file or certificate is configured");
        }
        drop(access.reload());
        tls.iter().for_each(Tls::reload);
        peer_tls.iter().for_each(|tls| tls.reload());
    }
}

/// Starts a server. When it returns, clients can connect.
///
/// # Errors
/// The address or the data directory cannot be used.
pub fn start(config: ServerConfig) -> Result<RunningServer, StartError> {
    start_reporting(config, || {})
}

/// Like [`start`], but calls `on_waiting` before a replica that has no cluster yet waits, without a time limit, for
/// the other members. The client port is then open, and answers with errors.
///
/// # Errors
/// The address or the data directory cannot be used.
pub fn start_reporting(config: ServerConfig, on_waiting: fn()) -> Result<RunningServer, StartError> {
    let started = Instant::now();
    let access = AccessControl::open(&config)?;
    let tls = config.certificate.clone().map(|files| Tls::open(files, config.client_ca.clone()));
    let tls = tls.transpose().map_err(Box::new)?;
    let peer_tls = config.peer_certificate.clone().map(PeerTlsFiles::open).transpose().map_err(Box::new)?.map(Arc::new);
    if !config.listen.ip().is_loopback() && !access.requires_login() {
        return Err(StartError::NotLoopback(config.listen));
    }
    let listen_error = |source| StartError::Listen { address: config.listen, source };
    let listener = TcpListener::bind(config.listen).map_err(listen_error)?;
    // Raise the backlog from the standard library's 128.
    rustix::net::listen(&listener, BACKLOG).map_err(|error| listen_error(error.into()))?;
    let address = listener.local_addr().map_err(listen_error)?;
    let http = config
        .metrics_listen
        .map(|address| HttpServer::open(address).map_err(|source| StartError::Metrics { address, source }));
    let http = http.transpose()?;
    let mut replica_options = config.replica.clone();
    replica_options.engine = config.engine;
    if let (Some(cluster), Some(peer_tls)) = (&mut replica_options.cluster, &peer_tls) {
        cluster.tls = Some(Arc::clone(peer_tls) as _);
    }
    let environment = Environment::real();
    check_server_memory(&config)?;
    let format = Directory::at(&config.data).read_format(&environment);
    room_for_connections(&config, format.map_or(config.engine.segments, |format| format.shape.segments).into())?;
    let may_wait = Replica::waits_for_others(&environment, &config.data, &replica_options);
    let bootstrap_listener =
        may_wait.then(|| BootstrapListener::open(&listener)).transpose().map_err(StartError::Thread)?;
    if may_wait {
        on_waiting();
    }
    let replica = Replica::start(environment, &config.data, replica_options);
    bootstrap_listener.into_iter().for_each(BootstrapListener::close);
    let replica = Arc::new(replica?);
    // A replica that has just joined a cluster has that cluster's number of segments.
    let room_for_connections = room_for_connections(&config, replica.engine().segment_count())?;
    let max_connections = config.max_connections.min(room_for_connections);
    if max_connections < config.max_connections {
        tracing::warn!(
            "the open file limit allows {max_connections} clients at a time instead of {}: raise it with ulimit -n, or LimitNOFILE in a \
             systemd unit",
            config.max_connections
        );
    }
    let config = ServerConfig { max_connections, ..config };
    let io_threads = config.effective_io_threads();
    let admission = Admission::new(max_connections, config.users.is_some());
    let history = History::open(replica.engine().directory().history());
    let (version, process) = (env!("CARGO_PKG_VERSION"), std::process::id());
    history.record(Event::new(Kind::Server, format_args!("started: version {version}, process {process}")));
    let context = Arc::new(ServerContext {
        replica: Arc::clone(&replica),
        config,
        address,
        started,
        admission,
        history,
        monitor: Monitor::new(&replica).into(),
        room_for_connections,
        clients: Arc::default(),
        counters: Counters::new(io_threads),
        slow_log: SlowLog::default(),
        warning_limiter: LogLimiter::default(),
        access,
        range_reads: Arc::new(tokio::sync::Semaphore::new(MAX_RANGE_READS)),
        exports: Arc::new(tokio::sync::Semaphore::new(MAX_EXPORTS)),
        cursors: Arc::new(tokio::sync::Semaphore::new(MAX_EXPORTS)),
        backups: Arc::new(tokio::sync::Semaphore::new(limits::MAX_BACKUPS)),
        tls,
        peer_tls,
        saving: Arc::default(),
    });
    http.iter().for_each(|http| http.attach(&context));
    let must_stop = Arc::new(AtomicBool::new(false));
    let mut threads = Vec::new();
    let mut senders = Vec::new();
    for number in 0..io_threads {
        let (sender, receiver) = mpsc::unbounded_channel();
        senders.push(sender);
        let context = Arc::clone(&context);
        // Proxy 0 is the replica itself.
        let run = move || io_thread::run(number as u32 + 1, context, receiver);
        let builder = std::thread::Builder::new().name(format!("skink-io-{number}"));
        threads.push(builder.spawn(run).map_err(StartError::Thread)?);
    }
    let listener = Arc::new(listener);
    let acceptor = {
        let (listener, context, must_stop) = (Arc::clone(&listener), Arc::clone(&context), Arc::clone(&must_stop));
        move || accept(&listener, &context, &must_stop, &senders)
    };
    let builder = std::thread::Builder::new().name("skink-accept".into());
    // The acceptor is not joined: it ends with the process, or when it is woken after a stop.
    builder.spawn(acceptor).map_err(StartError::Thread)?;
    Ok(RunningServer { address, listener, context, must_stop, threads, http })
}

fn accept(
    listener: &TcpListener,
    context: &ServerContext,
    must_stop: &AtomicBool,
    senders: &[mpsc::UnboundedSender<(TcpStream, Slot)>],
) {
    let mut next = 0;
    loop {
        let accepted = listener.accept();
        if must_stop.load(Ordering::Acquire) {
            return;
        }
        match accepted {
            Ok((mut socket, peer)) => {
                let Some(slot) = context.admission.admit(Origin::of(peer.ip())) else {
                    let _ = socket.write_all(b"-ERR max number of clients reached\r\n");
                    continue;
                };
                if let Err(error) = prepare(&socket) {
                    tracing::debug!(%error, %peer, "cannot set up an accepted connection");
                    continue;
                }
                let _ = senders[next % senders.len()].send((socket, slot));
                next += 1;
            }
            Err(error) => {
                // Usually too many open files; back off so that other connections can close.
                tracing::warn!(%error, "cannot accept a connection");
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
        }
    }
}

/// Sets socket options. TCP keepalive detects clients whose machine has vanished, which frees their slots.
fn prepare(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    socket.set_nonblocking(true)?;
    SockRef::from(socket).set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 4).with_retries(3),
    )
}

impl RunningServer {
    /// Returns the address that the server listens on for clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a shutdown handle, which can be sent to other threads.
    pub fn stopper(&self) -> Stopper {
        Stopper { replica: Arc::clone(&self.context.replica) }
    }

    /// A handle that reloads its files from another thread.
    pub fn reloader(&self) -> Reloader {
        Reloader { context: Arc::clone(&self.context) }
    }

    /// Returns the replica.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.context.replica
    }

    /// Blocks until the server has stopped.
    ///
    /// # Errors
    /// Returns the fault that stopped the server, if any.
    pub fn wait(self) -> Result<(), Fault> {
        let result = self.context.replica.wait();
        self.must_stop.store(true, Ordering::Release);
        // Wake the acceptor so that it lets the IO threads end. Connecting is only the fallback, because the machine
        // may have lost the address.
        if SockRef::from(self.listener.as_ref()).shutdown(Shutdown::Read).is_err() {
            let _ = TcpStream::connect(self.address);
        }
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
