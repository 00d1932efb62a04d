//! IO threads: each runs its connections and its proxy on an event loop of its own.

use crate::admission::{Admission, Slot};
use crate::config::ServerConfig;
use crate::connection::Connection;
use crate::encryption::Encryption;
use crate::metrics::Commands;
use crate::passwords::Passwords;
use crate::proxy::Proxy;
use crate::seldom::Seldom;
use crate::socket::Socket;
use skink_replication::replica::Replica;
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
/// Reads over many keys that go on at a time. Each has a thread and makes a reply of up to tens of megabytes; and it may keep a file of
/// every segment mapped.
pub const MAX_RANGE_READS: usize = 4;

/// What all connections of the server share.
pub struct ServerContext {
    /// The replica.
    pub replica: Arc<Replica>,
    /// What the server was started with.
    pub config: ServerConfig,
    /// Where clients connect.
    pub address: std::net::SocketAddr,
    /// When the process started to serve.
    pub started: Instant,
    /// The connection limit and its counters.
    pub admission: Arc<Admission>,
    /// Connections ever.
    pub connections_total: AtomicU64,
    /// Requests, errors of the protocol included.
    pub requests: AtomicU64,
    /// What became of commands that go through the order.
    pub commands: Arc<Commands>,
    /// Passwords of clients, if they need one.
    pub passwords: Option<Passwords>,
    /// TLS, if there is a certificate.
    pub encryption: Option<Encryption>,
    /// When it was last told that a client could not be served.
    pub troubles: Seldom,
    /// Whoever asks for a checkpoint with `BGSAVE` holds it until that is done. It says whether the last one failed.
    pub saving: Arc<AtomicBool>,
    /// Places for reads over many keys.
    pub range_reads: Arc<Semaphore>,
    /// Permits for running backups.
    pub backups: Arc<Semaphore>,
}

impl ServerContext {
    /// Begins a checkpoint that nobody waits for, unless a hundred such requests are open: each takes memory. Whether it did.
    pub fn save_in_background(&self) -> bool {
        if Arc::strong_count(&self.saving) > 100 {
            return false;
        }
        let saving = Arc::clone(&self.saving);
        self.replica.checkpoint(Box::new(move |result| {
            saving.store(result.is_err(), Ordering::Relaxed);
            if let Err(why) = result {
                tracing::warn!("the checkpoint that BGSAVE began failed: {why}");
            }
        }));
        true
    }
}

/// How long a stop waits for what connections have begun on other threads. A backup can take many minutes, and nobody would hear of its end.
const LAST_WORK: Duration = Duration::from_secs(2);

/// What the connections of one IO thread share.
pub struct ThreadContext {
    /// What all share.
    pub server: Arc<ServerContext>,
    /// The thread's proxy.
    pub proxy: Rc<Proxy>,
    /// Bytes of buffers for requests that are longer than usual, and not complete.
    pub long_input: Cell<usize>,
    /// The same of replies that clients have not read.
    pub long_output: Cell<usize>,
    /// Connections that wait until there is room for more of them.
    pub without_room: RefCell<Vec<Waker>>,
}

/// Runs one IO thread until no more connections can come and the proxy's work is done.
pub fn run(proxy: u32, server: Arc<ServerContext>, mut sockets: mpsc::UnboundedReceiver<(TcpStream, Slot)>) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "an event loop can't be started");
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
        // The server stops: replies that are on their way get out.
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
        // Whoever only looks whether the port is open.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
        Err(error) if context.server.troubles.may_tell() => {
            let client = client.map_or_else(|_| "a client".to_string(), |client| client.to_string());
            tracing::info!("{client} can't be served: {error}");
        }
        Err(_) => {}
    }
}
