//! The bootstrap listener. A replica with an empty or corrupt data directory waits for the other cluster members
//! before it can serve; clients that connect during that time get an error instead of hanging.

use crate::net::socket::HANDSHAKE;
use parking_lot::{Condvar, Mutex};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long clients are left waiting first, so that a quick start serves them instead of rejecting them.
const GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Interval at which the listener is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for reading a client's request and writing the reply.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(200);
const ANSWER: &[u8] = b"-CLUSTERDOWN this replica is waiting for the other members of its cluster (see its log); the \
    request was not executed, try again later\r\n";

#[derive(Default)]
struct StopSignal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

impl StopSignal {
    /// Waits up to `time` for the signal, and returns whether it is set.
    fn wait(&self, time: Duration) -> bool {
        let mut is_set = self.is_set.lock();
        if !*is_set && time > Duration::ZERO {
            self.changed.wait_for(&mut is_set, time);
        }
        *is_set
    }
}

/// A thread that rejects clients with an error until it is closed.
pub(crate) struct BootstrapListener {
    stop: Arc<StopSignal>,
    thread: JoinHandle<()>,
}

impl BootstrapListener {
    pub(crate) fn open(listener: &TcpListener) -> io::Result<BootstrapListener> {
        let (listener, stop) = (listener.try_clone()?, Arc::new(StopSignal::default()));
        let shared = Arc::clone(&stop);
        let builder = std::thread::Builder::new().name("skink-starting".into());
        Ok(BootstrapListener { stop, thread: builder.spawn(move || reject_clients(&listener, &shared))? })
    }

    /// Stops rejecting clients, so that the server can accept them.
    pub(crate) fn close(self) {
        *self.stop.is_set.lock() = true;
        self.stop.changed.notify_all();
        // Let the reply in progress finish.
        if self.thread.join().is_err() {
            tracing::error!("bootstrap listener thread panicked");
        }
    }
}

fn reject_clients(listener: &TcpListener, stop: &StopSignal) {
    // The non-blocking flag is shared with the server's descriptor, so it is restored below.
    if stop.wait(GRACE_PERIOD) || listener.set_nonblocking(true).is_err() {
        return;
    }
    // Handle one client at a time, so that startup waits for at most one.
    let mut pause = Duration::ZERO;
    while !stop.wait(pause) {
        pause = match listener.accept() {
            Ok((client, _)) => {
                let _ = answer(client);
                Duration::ZERO
            }
            Err(_) => POLL_INTERVAL,
        };
    }
    let _ = listener.set_nonblocking(false);
}

fn answer(mut client: TcpStream) -> io::Result<()> {
    client.set_nonblocking(false)?;
    client.set_read_timeout(Some(REJECTION_TIMEOUT))?;
    client.set_write_timeout(Some(REJECTION_TIMEOUT))?;
    // Read first: closing with unread input resets the connection and loses the reply. Silent clients get it too.
    let mut request = [0; 4096];
    let len = client.read(&mut request).unwrap_or(0);
    // A TLS client cannot read a plaintext reply.
    if len == 0 || request.first() != Some(&HANDSHAKE) {
        client.write_all(ANSWER)?;
    }
    client.shutdown(Shutdown::Write)?;
    client.read(&mut request).map(drop)
}

#[cfg(test)]
mod tests {
    use super::{ANSWER, BootstrapListener};
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn rejects_early_clients_until_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let bootstrap_listener = BootstrapListener::open(&listener).unwrap();
        for _ in 0..3 {
            let mut client = connect();
            client.write_all(b"PING\r\n").unwrap();
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).unwrap();
            assert_eq!(answer, ANSWER);
        }
        bootstrap_listener.close();
        let _client = connect();
        // The listener is blocking again.
        listener.accept().unwrap();
        // If closed immediately, it rejects no client.
        BootstrapListener::open(&listener).unwrap().close();
    }
}
