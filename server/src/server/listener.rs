//! The listening sockets, each with a thread that accepts clients and hands them to the IO threads.

use crate::discovery::sentinel::Sentinel;
use crate::net::BACKLOG;
use crate::net::admission::{Admission, ConnectionSlot};
use crate::net::origin::Origin;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// Idle time before TCP keepalive probes start.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);

/// A new connection.
pub(super) struct Accepted {
    pub(super) socket: TcpStream,
    pub(super) slot: ConnectionSlot,
    /// Set for a client of the Sentinel port.
    pub(super) sentinel: Option<Arc<Sentinel>>,
}

/// A listening socket.
pub(super) struct Listener {
    pub(super) socket: TcpListener,
    pub(super) address: SocketAddr,
    must_stop: AtomicBool,
}

impl Listener {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Arc<Listener>> {
        let socket = TcpListener::bind(address)?;
        // Raise the backlog from the standard library's 128.
        rustix::net::listen(&socket, BACKLOG)?;
        Ok(Arc::new(Listener { address: socket.local_addr()?, socket, must_stop: AtomicBool::new(false) }))
    }

    /// Starts the accepting thread. It is not joined: it ends with the process, or after [`Listener::close`].
    pub(super) fn start(
        self: &Arc<Self>,
        admission: Arc<Admission>,
        sentinel: Option<Arc<Sentinel>>,
        io_threads: Vec<mpsc::UnboundedSender<Accepted>>,
    ) -> io::Result<()> {
        let listener = Arc::clone(self);
        let builder = std::thread::Builder::new().name("skink-accept".into());
        builder.spawn(move || listener.accept(&admission, sentinel.as_ref(), &io_threads)).map(drop)
    }

    /// Ends the accepting thread. The IO threads end when no such thread is left.
    pub(super) fn close(&self) {
        self.must_stop.store(true, Ordering::Release);
        // Connecting is only the fallback, because the machine may have lost the address.
        if SockRef::from(&self.socket).shutdown(Shutdown::Read).is_err() {
            let _ = TcpStream::connect(self.address);
        }
    }

    fn accept(
        &self,
        admission: &Arc<Admission>,
        sentinel: Option<&Arc<Sentinel>>,
        io_threads: &[mpsc::UnboundedSender<Accepted>],
    ) {
        let mut next = 0;
        loop {
            let accepted = self.socket.accept();
            if self.must_stop.load(Ordering::Acquire) {
                return;
            }
            match accepted {
                Ok((mut socket, peer)) => {
                    let Some(slot) = admission.admit(Origin::of(peer.ip())) else {
                        let _ = socket.write_all(b"-ERR max number of clients reached\r\n");
                        continue;
                    };
                    if let Err(error) = prepare(&socket) {
                        tracing::debug!(%error, %peer, "cannot set up an accepted connection");
                        continue;
                    }
                    let accepted = Accepted { socket, slot, sentinel: sentinel.cloned() };
                    let _ = io_threads[next % io_threads.len()].send(accepted);
                    next += 1;
                }
                Err(error) => {
                    // Usually too many open files; back off so that other connections can close.
                    tracing::warn!(%error, "cannot accept a connection");
                    std::thread::sleep(Duration::from_millis(50));
                }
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
