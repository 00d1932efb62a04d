//! A byte-level client: sends arbitrary bytes and returns the exact bytes of each reply.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

/// Timeout for a reply on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// A raw RESP connection.
pub struct Wire {
    stream: TcpStream,
    /// Received bytes. Those from `at` on have not been returned yet.
    buffer: Vec<u8>,
    at: usize,
}

impl Wire {
    /// Connects to `address`.
    ///
    /// # Panics
    /// Panics if the connection fails.
    pub fn connect(address: &str) -> Wire {
        Wire::try_connect(address).expect("a server listens")
    }

    /// Tries to connect to `address`.
    ///
    /// # Errors
    /// Fails if no server is listening.
    pub fn try_connect(address: &str) -> io::Result<Wire> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        Ok(Wire { stream, buffer: Vec::new(), at: 0 })
    }

    /// Returns the socket.
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Sets the read timeout.
    ///
    /// # Panics
    /// Panics if the timeout cannot be set.
    pub fn set_patience(&self, patience: Duration) {
        self.stream.set_read_timeout(Some(patience)).expect("a socket has timeouts");
    }

    /// Sends raw bytes.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn try_send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Sends raw bytes.
    ///
    /// # Panics
    /// Panics if the connection is broken.
    pub fn send(&mut self, bytes: &[u8]) {
        self.try_send(bytes).expect("the server accepts the request");
    }

    /// Shuts down the write half of the connection.
    ///
    /// # Panics
    /// Panics if the connection is broken.
    pub fn finish(&mut self) {
        self.stream.shutdown(Shutdown::Write).expect("a connection can be shut down");
    }

    /// Reads the bytes of the next reply, including its nested values.
    ///
    /// # Errors
    /// Fails if the connection is closed or broken.
    pub fn try_reply(&mut self) -> io::Result<Vec<u8>> {
        loop {
            if let Some(len) = frame_len(&self.buffer[self.at..]) {
                let frame = self.buffer[self.at..self.at + len].to_vec();
                self.at += len;
                if self.at == self.buffer.len() {
                    self.buffer.clear();
                    self.at = 0;
                }
                return Ok(frame);
            }
            self.buffer.drain(..self.at);
            self.at = 0;
            // Double the buffer with each read, so that a long reply is rescanned only a few times.
            let start = self.buffer.len();
            let mut chunk = vec![0; start.clamp(16 << 10, 8 << 20)];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.buffer.extend_from_slice(&chunk[..read]),
                // This can happen when the machine is suspended.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the bytes of the next reply.
    ///
    /// # Panics
    /// Panics if the connection is closed or broken.
    pub fn reply(&mut self) -> Vec<u8> {
        self.try_reply().expect("the server answers")
    }

    /// Sends a command and returns the bytes of its reply.
    ///
    /// # Panics
    /// Panics if the connection is closed or broken.
    pub fn call(&mut self, arguments: &[&[u8]]) -> Vec<u8> {
        self.send(&request(arguments));
        self.reply()
    }

    /// Sends a command of space-separated words, and returns its reply as escaped text.
    ///
    /// # Panics
    /// Panics if the connection is closed or broken.
    pub fn say(&mut self, words: &str) -> String {
        let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        self.call(&words).escape_ascii().to_string()
    }

    /// Reads the next reply, and returns its lines joined by spaces, without the lengths of strings.
    ///
    /// # Panics
    /// Panics if the connection is closed or broken.
    pub fn words(&mut self) -> String {
        let reply = String::from_utf8_lossy(&self.reply()).into_owned();
        reply.lines().filter(|line| !line.starts_with('$')).collect::<Vec<_>>().join(" ")
    }

    /// Sends requests, and checks how the [words](Wire::words) of the next replies start. Both lists are separated by
    /// `; `, and may be empty.
    ///
    /// # Panics
    /// Panics on any other reply.
    #[track_caller]
    pub fn exchange(&mut self, requests: &str, replies: &str) {
        self.send(&pipeline(&requests.split_terminator("; ").collect::<Vec<_>>()));
        for expected in replies.split_terminator("; ") {
            let reply = self.words();
            assert!(reply.starts_with(expected), "{requests}: {reply}, not {expected}");
        }
    }

    /// Like [`Wire::call`], but retries after the transient errors that a busy machine causes. The command must be safe
    /// to execute twice.
    ///
    /// # Panics
    /// Panics if the connection is closed or broken.
    pub fn insist(&mut self, arguments: &[&[u8]]) -> Vec<u8> {
        for _ in 0..300 {
            let reply = self.call(arguments);
            if ![&b"-UNCERTAIN "[..], b"-CLUSTERDOWN ", b"-TRYAGAIN "].iter().any(|code| reply.starts_with(code)) {
                return reply;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        self.call(arguments)
    }

    /// Like [`Wire::insist`], with the argument and result of [`Wire::say`].
    ///
    /// # Panics
    /// Panics if the connection is closed or broken.
    pub fn insist_on(&mut self, words: &str) -> String {
        let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        self.insist(&words).escape_ascii().to_string()
    }

    /// Reads until the server closes the connection.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn rest(&mut self) -> Vec<u8> {
        let mut rest = self.buffer.split_off(self.at);
        self.buffer.clear();
        self.at = 0;
        match self.stream.read_to_end(&mut rest) {
            // The server closes without reading the input after a protocol error, which can cause a reset.
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => {
                panic!("the connection was not closed: {error}")
            }
            _ => rest,
        }
    }
}

/// Returns whether `error` shows that the server has closed the connection. A timeout does not.
pub fn is_disconnect(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

/// Encodes a request as a RESP array.
pub fn request(arguments: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Encodes several requests, each given as space-separated words.
pub fn pipeline(lines: &[&str]) -> Vec<u8> {
    let encode = |line: &&str| request(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    lines.iter().flat_map(encode).collect()
}

/// Returns the length of the first frame in `bytes`, or `None` if it is incomplete.
///
/// # Panics
/// Panics if the bytes are not RESP.
fn frame_len(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    // Count the outstanding frames instead of recursing.
    let mut missing = 1_u64;
    while missing > 0 {
        missing -= 1;
        let rest = &bytes[at..];
        let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
        let number = || {
            let text = std::str::from_utf8(&rest[1..end]).expect("a header is text");
            text.parse::<i64>().unwrap_or_else(|_| panic!("no number: {text:?}"))
        };
        at += end + 2;
        match rest[0] {
            b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => {}
            b'$' | b'=' | b'!' => {
                if let Ok(len) = usize::try_from(number()) {
                    let ends = bytes.get(at + len..at + len + 2)?;
                    assert_eq!(ends, b"\r\n", "a string does not end where it should");
                    at += len + 2;
                }
            }
            b'*' | b'~' | b'>' => missing += u64::try_from(number()).unwrap_or(0),
            b'%' => missing += 2 * u64::try_from(number()).unwrap_or(0),
            other => panic!("{:?} starts no frame", char::from(other)),
        }
    }
    Some(at)
}
