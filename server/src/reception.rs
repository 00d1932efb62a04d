//! Before a replica with an empty data directory can serve: it waits for the other members of its cluster, and clients that
//! come earlier are told so, in place of waiting for an answer.

use crate::socket::HANDSHAKE;
use parking_lot::{Condvar, Mutex};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// A start that takes no longer makes clients wait, as its answer is worth more to them.
const HEAD_START: Duration = Duration::from_millis(500);
/// Between two looks at whether somebody has come.
const STEP: Duration = Duration::from_millis(20);
/// How long a client may take to send its request and to read the answer.
const PATIENCE: Duration = Duration::from_millis(200);
const ANSWER: &[u8] =
    b"-CLUSTERDOWN this replica waits for the other members of its cluster, and its log says for which; the \
    request was not executed, try again later\r\n";

#[derive(Default)]
struct Door {
    is_closed: Mutex<bool>,
    closes: Condvar,
}

impl Door {
    /// Waits for so long at most; whether it is closed.
    fn wait(&self, time: Duration) -> bool {
        let mut is_closed = self.is_closed.lock();
        if !*is_closed && time > Duration::ZERO {
            self.closes.wait_for(&mut is_closed, time);
        }
        *is_closed
    }
}

/// Answers who connects, until it is closed.
pub(crate) struct Reception {
    door: Arc<Door>,
    thread: JoinHandle<()>,
}

impl Reception {
    pub(crate) fn open(listener: &TcpListener) -> io::Result<Reception> {
        let (listener, door) = (listener.try_clone()?, Arc::new(Door::default()));
        let theirs = Arc::clone(&door);
        let builder = std::thread::Builder::new().name("skink-reception".into());
        Ok(Reception { door, thread: builder.spawn(move || receive(&listener, &theirs))? })
    }

    /// From now on, who connects is served.
    pub(crate) fn close(self) {
        *self.door.is_closed.lock() = true;
        self.door.closes.notify_all();
        // A client that is being answered has its time.
        if self.thread.join().is_err() {
            tracing::error!("the thread that answers clients before the start panicked");
        }
    }
}

fn receive(listener: &TcpListener, door: &Door) {
    // Both descriptors share this.
    if door.wait(HEAD_START) || listener.set_nonblocking(true).is_err() {
        return;
    }
    // One client at a time, so that the start waits for no more than that.
    let mut pause = Duration::ZERO;
    while !door.wait(pause) {
        pause = match listener.accept() {
            Ok((client, _)) => {
                let _ = answer(client);
                Duration::ZERO
            }
            Err(_) => STEP,
        };
    }
    let _ = listener.set_nonblocking(false);
}

fn answer(mut client: TcpStream) -> io::Result<()> {
    client.set_nonblocking(false)?;
    client.set_read_timeout(Some(PATIENCE))?;
    client.set_write_timeout(Some(PATIENCE))?;
    // A connection that is closed with something unread loses the answer; one that says nothing gets it, too.
    let mut request = [0; 4096];
    let len = client.read(&mut request).unwrap_or(0);
    // Who wants TLS can't read it.
    if len == 0 || request.first() != Some(&HANDSHAKE) {
        client.write_all(ANSWER)?;
    }
    client.shutdown(Shutdown::Write)?;
    client.read(&mut request).map(drop)
}

#[cfg(test)]
mod tests {
    use super::{ANSWER, Reception};
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn who_comes_too_early_is_told_so_and_then_others_are_served() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let reception = Reception::open(&listener).unwrap();
        for _ in 0..3 {
            let mut client = connect();
            client.write_all(b"PING\r\n").unwrap();
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).unwrap();
            assert_eq!(answer, ANSWER);
        }
        reception.close();
        let _client = connect();
        // It waits for clients as it did before.
        listener.accept().unwrap();
        // Closed at once, it answers nobody.
        Reception::open(&listener).unwrap().close();
    }
}
