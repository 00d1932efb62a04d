//! A client socket, plain or TLS. The first byte received selects the mode.
//!
//! ```text
//! 0x16, a TLS record ---------------------> handshake -> Encrypted
//! any other byte, from this machine ------> Plain
//!                 from another machine ---> error and close if there is a certificate; else Plain
//! ```
//!
//! A server that requires client certificates makes no exception for this machine. A port that
//! [admits anyone](Admits::Anyone) accepts plain text from everywhere.

use super::send_queue;
use super::tls::Tls;
use bytes::{Buf, BytesMut};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// The first byte of a TLS record with a handshake (RFC 8446, section 5.1); no request begins with it.
pub(crate) const HANDSHAKE: u8 = 0x16;
/// How long a handshake may take.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// Limits on the bytes and the time spent discarding input after a rejected request.
const LINGER_LEN: u64 = 1 << 30;
const LINGER_TIME: Duration = Duration::from_secs(2);
/// Silence after which a client that has received every reply is taken to be idle.
const QUIET_TIME: Duration = Duration::from_millis(50);
const NEEDS_TLS: &[u8] = b"-ERR this server requires TLS for remote clients\r\n";
const NEEDS_CERTIFICATE: &[u8] = b"-ERR this server requires TLS with a client certificate\r\n";

/// Whom a port serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admits {
    /// Clients that meet the server's requirements for TLS, and then log in.
    Users,
    /// Clients that meet those requirements; no login is needed.
    Anonymous,
    /// All clients, because it has nothing to protect.
    Anyone,
}

enum Stream {
    Plain(TcpStream),
    Encrypted(Box<TlsStream<TcpStream>>),
}

/// How far a socket's output has got.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Progress {
    sent_len: u64,
    unacknowledged_len: Option<u64>,
}

/// A client's socket.
pub(crate) struct Socket {
    stream: Stream,
    /// The client's IP address.
    pub(crate) client: Option<IpAddr>,
    /// The address at which the client reached this machine.
    pub(crate) local: Option<IpAddr>,
    /// Whether the client uses plain text although the server requires TLS of it.
    pub(crate) lacks_tls: bool,
    /// The bytes that [`Socket::poll_send`] has taken, and how many of them are known to have left the TLS buffer.
    sent_len: u64,
    flushed_len: u64,
}

impl Socket {
    /// Wraps an accepted socket. With a certificate, waits for the client's first byte to select the mode.
    ///
    /// # Errors
    /// The client disconnects first, the handshake fails, or the client does not use TLS where it is required.
    pub(crate) async fn open(socket: std::net::TcpStream, tls: Option<&Tls>, admits: Admits) -> io::Result<Socket> {
        let client = socket.peer_addr().ok().map(|address| address.ip().to_canonical());
        // A local client that connects by host name has the machine's own address, not a loopback one.
        let local = socket.local_addr().ok().map(|address| address.ip().to_canonical());
        let is_local = client.is_some_and(|client| client.is_loopback() || Some(client) == local);
        let socket = TcpStream::from_std(socket)?;
        let mut plain =
            Socket { stream: Stream::Plain(socket), client, local, lacks_tls: false, sent_len: 0, flushed_len: 0 };
        let (Some(tls), Stream::Plain(socket)) = (tls, &plain.stream) else { return Ok(plain) };
        let mut first = [0];
        let begins = socket.peek(&mut first);
        let may_be_plain = is_local && !tls.verifies_clients;
        let may_be_silent = may_be_plain && admits == Admits::Anonymous;
        let begun = if may_be_silent { begins.await } else { tokio::time::timeout(HANDSHAKE_TIME, begins).await? };
        if begun? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first == [HANDSHAKE] {
            let Stream::Plain(socket) = plain.stream else { unreachable!("it is not encrypted yet") };
            let handshake = TlsAcceptor::from(tls.get()).accept(socket);
            let stream = tokio::time::timeout(HANDSHAKE_TIME, handshake).await??;
            return Ok(Socket { stream: Stream::Encrypted(Box::new(stream)), ..plain });
        }
        if may_be_plain || admits == Admits::Anyone {
            return Ok(Socket { lacks_tls: !may_be_plain, ..plain });
        }
        plain.write_all(if tls.verifies_clients { NEEDS_CERTIFICATE } else { NEEDS_TLS }).await?;
        plain.linger().await;
        Err(io::Error::other("the client must use TLS"))
    }

    /// Sends as much of `bytes` as possible. Returns `Ready` if any were sent or buffered data was fully flushed.
    pub(crate) fn poll_send(&mut self, context: &mut Context<'_>, bytes: &mut BytesMut) -> Poll<io::Result<()>> {
        let mut has_moved = false;
        while !bytes.is_empty() {
            match Pin::new(&mut *self).poll_write(context, bytes) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(written)) => {
                    bytes.advance(written);
                    self.sent_len += written as u64;
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => break,
            }
            has_moved = true;
        }
        if self.needs_flush()
            && let Poll::Ready(result) = Pin::new(&mut *self).poll_flush(context)
        {
            result?;
            (self.flushed_len, has_moved) = (self.sent_len, true);
        }
        if has_moved { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Returns whether buffered data must still be flushed by [`Socket::poll_send`].
    pub(crate) fn needs_flush(&self) -> bool {
        self.flushed_len < self.sent_len
    }

    /// Returns a lower bound on the bytes of [`Socket::poll_send`] that the client's kernel has acknowledged.
    pub(crate) fn acknowledged_len(&self) -> u64 {
        // With TLS, the queue is longer than its plain text.
        self.unacknowledged_len().map_or(0, |queued| self.flushed_len.saturating_sub(queued))
    }

    /// Returns a value that changes whenever the client's kernel accepts more of the output.
    pub(crate) fn progress(&self) -> Progress {
        Progress { sent_len: self.sent_len, unacknowledged_len: self.unacknowledged_len() }
    }

    /// Returns `Ready` when a read would not wait, with whether there is input rather than its end. Consumes nothing,
    /// and ignores the little that TLS has buffered.
    pub(crate) fn poll_has_input(&self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        self.tcp().poll_peek(context, &mut ReadBuf::new(&mut [0])).map_ok(|len| len > 0)
    }

    fn unacknowledged_len(&self) -> Option<u64> {
        send_queue::len(self.tcp().as_fd())
    }

    fn tcp(&self) -> &TcpStream {
        match &self.stream {
            Stream::Plain(stream) => stream,
            Stream::Encrypted(stream) => stream.get_ref().0,
        }
    }

    /// Completes when the connection fails, as it does if the client has closed it before a reply came.
    pub(crate) async fn failure(&self) {
        let _ = self.tcp().ready(Interest::ERROR).await;
    }

    /// Closes the connection, with a TLS close notification if it is encrypted.
    pub(crate) async fn close(&mut self) {
        if let Stream::Encrypted(stream) = &mut self.stream {
            // The connection closes even if this fails.
            let _ = tokio::time::timeout(LINGER_TIME, stream.shutdown()).await;
        }
    }

    /// Discards all available input. Returns `Ready` once no more can arrive.
    pub(crate) fn poll_discard(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while ready!(self.poll_discard_some(context)) {}
        Poll::Ready(())
    }

    /// Discards one read's worth of input. Returns whether more can arrive.
    fn poll_discard_some(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        let mut room = [MaybeUninit::uninit(); 16 << 10];
        let mut dropped = ReadBuf::uninit(&mut room);
        Pin::new(self).poll_read(context, &mut dropped).map(|result| result.is_ok() && !dropped.filled().is_empty())
    }

    /// Ends the output, and returns when closing can lose none of it: the client has closed its side, or has received
    /// everything and is silent. Input to a closed socket causes a reset, which discards the replies still in transit.
    /// The caller must limit the time.
    pub(crate) async fn close_after_delivery(&mut self) {
        // A TLS close notification may have to wait for a client that reads only after it has sent everything.
        let shutdown = poll_fn(|context| {
            let _ = self.poll_discard(context);
            Pin::new(&mut *self).poll_shutdown(context)
        });
        if shutdown.await.is_err() {
            return;
        }
        loop {
            let was_delivered = self.unacknowledged_len() == Some(0);
            match tokio::time::timeout(QUIET_TIME, poll_fn(|context| self.poll_discard_some(context))).await {
                Ok(false) => return,
                Err(_) if was_delivered => return,
                Ok(true) | Err(_) => {}
            }
        }
    }

    /// Lets the client read why it was refused: closing on unread bytes resets the connection, and the error is lost.
    pub(crate) async fn linger(&mut self) {
        let mut dropped = vec![0; 16 << 10];
        let drain = async {
            let mut left = LINGER_LEN;
            self.shutdown().await?;
            while left > 0 {
                match self.read(&mut dropped).await? {
                    0 => break,
                    len => left = left.saturating_sub(len as u64),
                }
            }
            io::Result::Ok(())
        };
        let _ = tokio::time::timeout(LINGER_TIME, drain).await;
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, room: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_read(context, room),
            Stream::Encrypted(stream) => Pin::new(stream).poll_read(context, room),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Stream::Encrypted(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(context),
            Stream::Encrypted(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::Encrypted(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
