//! The TLS layer of one connection, between its frames and its non-blocking socket.
//!
//! ```text
//! socket -> ciphertext buffer -> rustls -> read           send queue -> write -> rustls -> socket
//! ```
//!
//! Both directions hold a bounded amount: the socket is read only when all earlier data has been consumed, and the next
//! piece is encrypted only when the previous one has been sent. Data can wait here without any readiness event, so the
//! caller must keep reading until it gets `WouldBlock`.

use super::output::Output;
use super::tls::explain;
use rustls::Connection;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;

/// Bytes read per system call. By itself, rustls reads only 4 KiB.
const READ_LEN: usize = 64 << 10;
/// Plaintext bytes encrypted per system call.
const WRITE_LEN: usize = 128 << 10;
/// Maximum bytes that an unauthenticated peer may send. A handshake takes about 1 KiB, or 10 with a long RSA chain.
const MAX_HANDSHAKE_LEN: usize = 32 << 10;

/// The TLS state of a connection.
#[derive(Debug)]
pub(super) struct Encryption {
    connection: Connection,
    ciphertext: Box<[u8]>,
    /// The part of `ciphertext` that rustls has not taken yet.
    unread: Range<usize>,
    /// Bytes that rustls has taken before the end of the handshake.
    handshake_len: usize,
    /// Plaintext bytes whose records are not completely sent.
    unsent_len: usize,
}

impl Encryption {
    pub(super) fn new(mut connection: Connection) -> Encryption {
        connection.set_buffer_limit(None);
        Encryption { connection, ciphertext: Box::default(), unread: 0..0, handshake_len: 0, unsent_len: 0 }
    }

    /// Returns whether the peer has sent anything.
    pub(super) fn has_received(&self) -> bool {
        self.handshake_len > 0
    }

    /// Returns the plaintext bytes that have left the send queue but not reached the socket.
    pub(super) fn unsent_len(&self) -> usize {
        self.unsent_len
    }

    /// Returns whether [`Encryption::write`] has anything to send.
    pub(super) fn wants_write(&self, output: &Output) -> bool {
        self.connection.wants_write() || !(output.is_empty() || self.connection.is_handshaking())
    }

    /// Reads plaintext like [`Read::read`], advancing the handshake on the way. Only authenticated data is returned.
    ///
    /// # Errors
    /// The socket's errors, including `WouldBlock`. A TLS failure is `InvalidData`, with a text for the operator.
    pub(super) fn read(&mut self, socket: &mut (impl Read + Write), plaintext: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.connection.reader().read(plaintext) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if self.unread.is_empty() {
                if self.ciphertext.is_empty() {
                    self.ciphertext = vec![0; READ_LEN].into();
                }
                self.unread = 0..socket.read(&mut self.ciphertext)?;
                if self.unread.is_empty() {
                    // Frames carry their length, so a missing close notification cannot truncate a message.
                    return Ok(0);
                }
            }
            self.decrypt(socket)?;
        }
    }

    /// Hands the next part of the buffered ciphertext to rustls.
    fn decrypt(&mut self, socket: &mut impl Write) -> io::Result<()> {
        let len = self.connection.read_tls(&mut &self.ciphertext[self.unread.clone()])?;
        self.unread.start += len;
        if self.connection.is_handshaking() {
            self.handshake_len += len;
            if self.handshake_len > MAX_HANDSHAKE_LEN {
                return Err(io::Error::new(ErrorKind::InvalidData, "its TLS handshake is too long"));
            }
        }
        let Err(error) = self.connection.process_new_packets() else { return Ok(()) };
        // The alert tells the peer why. Best effort: the connection is closed either way.
        let _ = self.connection.write_tls(socket);
        Err(io::Error::new(ErrorKind::InvalidData, explain(&error, self.connection.is_handshaking())))
    }

    /// Writes once to the socket, first encrypting up to `max_len` bytes of `output` if the previous ones have been
    /// sent. Returns the number of bytes written.
    ///
    /// # Errors
    /// The socket's errors, including `WouldBlock`.
    pub(super) fn write(&mut self, socket: &mut impl Write, output: &mut Output, max_len: usize) -> io::Result<usize> {
        // The dialer's first frame joins the last flight of its handshake.
        if self.unsent_len == 0 && !output.is_empty() && !self.connection.is_handshaking() {
            self.unsent_len = self.connection.writer().write(output.front(max_len.min(WRITE_LEN)))?;
            output.advance(self.unsent_len);
        }
        let len = self.connection.write_tls(socket)?;
        if !self.connection.wants_write() {
            self.unsent_len = 0;
        }
        if len == 0 { Err(ErrorKind::WriteZero.into()) } else { Ok(len) }
    }
}
