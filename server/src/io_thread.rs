//! IO threads: each runs its connections and its proxy on an event loop of its own.

use crate::admission::{Admission, Slot};
use crate::config::ServerConfig;
use crate::connection::Connection;
use crate::encryption::Encryption;
use crate::log_limiter::LogLimiter;
use crate::metrics::Commands;
use crate::passwords::Passwords;
use crate::proxy::Proxy;
use crate::socket::Socket;
use skink_replication::runtime::Replica;
use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};

/// Time for the last replies to be written when the server stops.
const LAST_REPLIES: Duration = Duration::from_millis(50);
/// Maximum number of concurrent range reads. Each uses a thread, builds a reply of up to tens of megabytes, and may
/// keep one file of every segment mapped.
pub const MAX_RANGE_READS: usize = 4;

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
    /// The connection limit and its counters.
    pub admission: Arc<Admission>,
    /// Number of connections accepted since the start.
    pub connections_total: AtomicU64,
    /// Number of requests received, including invalid ones.
    pub requests: AtomicU64,
    /// Metrics for commands that go through the replicated log.
    pub commands: Arc<Commands>,
    /// Passwords of clients, if they need one.
    pub passwords: Option<Passwords>,
    /// TLS, if there is a certificate.
    pub encryption: Option<Encryption>,
    /// Rate limiter for log lines about failed client connections.
    pub warning_limiter: LogLimiter,
    /// Whether the last `BGSAVE` failed. Each pending `BGSAVE` holds a clone, so the reference count tracks them.
    pub saving: Arc<AtomicBool>,
    /// Permits for range reads.
    pub range_reads: Arc<Semaphore>,
    /// Permits for running backups.
    pub backups: Arc<Semaphore>,
}

impl ServerContext {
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

/// How long shutdown waits for blocking tasks. A backup can take many minutes, and its client is gone by then.
const LAST_WORK: Duration = Duration::from_secs(2);

/// State shared by the connections of one IO thread.
pub struct ThreadContext {
    /// The server-wide state.
    pub server: Arc<ServerContext>,
    /// The thread's proxy.
    pub proxy: Rc<Proxy>,
    /// Bytes held by large incomplete requests.
    pub long_input: Cell<usize>,
    /// Bytes held by large unread replies.
    pub long_output: Cell<usize>,
    /// Connections that are waiting for reply memory.
    pub without_room: RefCell<Vec<Waker>>,
}

/// Runs one IO thread until no more connections can come and the proxy's work is done.
pub fn run(proxy: u32, server: Arc<ServerContext>, mut sockets: mpsc::UnboundedReceiver<(TcpStream, Slot)>) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot start an event loop");
            return;
        }
    };
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async move {
        // One thread does this for the whole server.
        if proxy == 1 {
            tokio::task::spawn_local(crate::alarms::watch(Arc::clone(&server)));
        }
        let proxies = server.config.effective_io_threads();
        let (proxy, outcomes) = Proxy::new(proxy, proxies, Arc::clone(&server.replica), Arc::clone(&server.commands));
        tokio::task::spawn_local(Rc::clone(&proxy).run(outcomes));
        let context = Rc::new(ThreadContext {
            server,
            proxy,
            long_input: Cell::new(0),
            long_output: Cell::new(0),
            without_room: RefCell::default(),
        });
        while let Some((socket, slot)) = sockets.recv().await {
            let id = context.server.connections_total.fetch_add(1, Ordering::Relaxed) + 1;
            let context = Rc::clone(&context);
            tokio::task::spawn_local(async move {
                let slot = Rc::new(slot);
                tokio::select! {
                    biased;
                    () = slot.evicted() => {}
                    () = serve(context, socket, Rc::clone(&slot), id) => {}
                }
            });
        }
        // The server is stopping; give in-flight replies time to be sent.
        tokio::time::sleep(LAST_REPLIES).await;
    });
    drop(local);
    runtime.shutdown_timeout(LAST_WORK);
}

/// Serves one client, from the TLS handshake to the end of its connection.
async fn serve(context: Rc<ThreadContext>, socket: TcpStream, slot: Rc<Slot>, id: u64) {
    let client = socket.peer_addr();
    match Socket::open(socket, &context.server).await {
        Ok(socket) => Connection::new(context, socket, slot, id).run().await,
        // A port probe, such as a TCP health check.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
        Err(error) if context.server.warning_limiter.may_log() => {
            let client = client.map_or_else(|_| "a client".to_string(), |client| client.to_string());
            tracing::info!("{client} can't be served: {error}");
        }
        Err(_) => {}
    }
}
