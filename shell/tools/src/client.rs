//! A blocking RESP client: one connection to one server, with timeouts and detection of a hung server.
//!
//! After a connection error the client knows neither the framing state nor whether the server executed the request, so
//! it never reuses the connection. Error replies from the server are ordinary [`Reply`] values.

mod access;
pub(crate) mod all_shards;
mod collection;
mod connector;
mod decode;
pub mod deployment;
mod error;
mod error_reply;
pub mod info;
pub(crate) mod merge;
mod pager;
mod past;
pub mod points;
mod read_ahead;
mod recorder;
pub mod recovery;
mod reply;
pub mod secret;
mod servers;
pub mod shards;
pub mod show;
mod socket;
mod stream;

pub use access::{Access, AccessArguments, AccessError};
pub use collection::{Collection, elements_of};
pub use connector::{ConnectArguments, Connector};
pub use decode::{Budget, DecodeError};
pub use error::ClientError;
pub use error_reply::{ErrorCode, GenericError, is_transient_for_slots, without_code};
pub use pager::Pager;
pub use read_ahead::ReadAhead;
pub use recorder::Recorder;
pub use reply::Reply;
pub use servers::{RedisUrl, ServerList, parse_database};

use core::fmt::NumBuffer;
use decode::{Decoder, ReplyLimits};
use skink_commands::key::Space;
use socket::{Probe, Socket};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};
use stream::Stream;

/// The default listen address of a server.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7379";
/// The port of a URL that names none.
const DEFAULT_PORT: u16 = 7379;

/// Maximum number of push messages to skip before a reply; more count as a protocol error.
const MAX_PUSHES: usize = 10_000;

/// Timeouts of a client.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Timeout for establishing the TCP connection.
    pub connect: Duration,
    /// Timeout for each socket read or write, even if the server answers `PING` on a second connection.
    pub silence: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        // A checkpoint, or the first page of an export, can take minutes. The wait still needs a limit: a connection
        // can be lost without notice, and a load balancer can send the `PING` to another server.
        Timeouts { connect: Duration::from_secs(5), silence: Duration::from_secs(600) }
    }
}

/// A RESP3 connection to a server.
#[derive(Debug)]
pub struct Client {
    address: String,
    stream: BufReader<Stream>,
    /// Set during each request, so that it stays set if the request fails.
    broken: bool,
    is_cluster: bool,
}

impl Client {
    /// Connects to `HOST:PORT` without a password or TLS, and negotiates RESP3.
    ///
    /// # Errors
    /// Fails if the address is unreachable or the peer does not speak RESP3.
    pub fn connect(address: &str, timeouts: Timeouts) -> Result<Client, ClientError> {
        Client::connect_as(&Access::default(), address, timeouts)
    }

    /// Connects like [`Client::connect`], using the password, TLS settings and database in `access`.
    ///
    /// # Errors
    /// Also fails if the server rejects the password or the database, or its certificate is not trusted.
    pub fn connect_as(access: &Access, address: &str, timeouts: Timeouts) -> Result<Client, ClientError> {
        let (tcp, peer) = open(address, timeouts.connect)?;
        let unusable = |source| ClientError::Unreachable { address: address.to_string(), source };
        let socket = Socket::new(tcp, timeouts.silence, Some(ping_probe(access, address, peer))).map_err(unusable)?;
        let stream = Stream::open(socket, address, access.encryption.as_ref()).map_err(|what| match what.kind() {
            ErrorKind::TimedOut => ClientError::NoGreeting { address: address.to_string() },
            ErrorKind::ConnectionRefused => {
                ClientError::Refused { address: address.to_string(), text: what.to_string() }
            }
            _ => ClientError::Handshake { address: address.to_string(), what },
        })?;
        let stream = BufReader::with_capacity(64 << 10, stream);
        let mut client = Client { address: address.to_string(), stream, broken: false, is_cluster: false };
        let greeting = client.greet(&access.hello_request())?;
        let cluster_mode = (Reply::Bulk("mode".into()), Reply::Bulk("cluster".into()));
        client.is_cluster = matches!(&greeting, Reply::Map(fields) if fields.contains(&cluster_mode));
        let client = match greeting {
            Reply::Error(text)
                if !access.has_password()
                    && matches!(ErrorCode::of(&text), ErrorCode::NoAuth | ErrorCode::WrongPass) =>
            {
                Err(ClientError::NeedsPassword { address: client.address })
            }
            // This error quotes the arguments, and with them the password.
            Reply::Error(text) if GenericError::of(&text) == Some(GenericError::UnknownCommand) => {
                let text = "it lacks the command HELLO; use Skink, or Redis 7 or newer".into();
                Err(ClientError::Refused { address: client.address, text })
            }
            Reply::Error(text) => Err(ClientError::Refused { address: client.address, text }),
            // Database 0 must not need the permission for `SELECT`.
            _ if access.database == Space::DEFAULT => Ok(client),
            _ => match client.greet(&[b"SELECT", access.database.to_string().as_bytes()])? {
                Reply::Status(_) => Ok(client),
                reply => {
                    let text = format!("cannot select database {}: {reply}", access.database);
                    Err(ClientError::Refused { address: client.address, text })
                }
            },
        };
        client?.enter_past(access)
    }

    /// Makes a new connection read the restore point of `access`, if it has one.
    fn enter_past(mut self, access: &Access) -> Result<Client, ClientError> {
        let Some(past) = &access.past else { return Ok(self) };
        match self.greet(&past.request())? {
            Reply::Error(text) => Err(ClientError::Refused { address: self.address, text }),
            _ => Ok(self),
        }
    }

    /// Sends a request that sets up the connection.
    fn greet(&mut self, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        self.request(arguments).map_err(|error| match error {
            ClientError::Silent { address, .. } | ClientError::Hung { address } => ClientError::NoGreeting { address },
            error => error,
        })
    }

    /// Sends all requests at once, and returns their replies in order. The replies must be small, because none is read
    /// until all requests are sent.
    ///
    /// # Errors
    /// Fails like [`Client::request`].
    pub fn pipeline<'a>(&mut self, requests: impl Iterator<Item = Vec<&'a [u8]>>) -> Result<Vec<Reply>, ClientError> {
        self.pipeline_within(requests, &mut Budget::default())
    }

    /// Like [`Client::pipeline`], but keeps only as much of the replies as `budget` allows.
    ///
    /// # Errors
    /// Fails like [`Client::request`].
    pub fn pipeline_within<'a>(
        &mut self,
        requests: impl Iterator<Item = Vec<&'a [u8]>>,
        budget: &mut Budget,
    ) -> Result<Vec<Reply>, ClientError> {
        if std::mem::replace(&mut self.broken, true) {
            return Err(ClientError::Closed { address: self.address.clone() });
        }
        let mut bytes = Vec::new();
        let count = requests.inspect(|arguments| append_request(&mut bytes, arguments)).count();
        let stream = self.stream.get_mut();
        stream.write_all(&bytes).and_then(|()| stream.flush()).map_err(|source| self.lost(source))?;
        let replies = (0..count).map(|_| self.exchange(budget)).collect::<Result<_, _>>()?;
        self.broken = false;
        Ok(replies)
    }

    /// Sends a request and waits for its reply.
    ///
    /// # Errors
    /// Fails if the connection does, which makes the client unusable. A server error is returned as a reply.
    pub fn request(&mut self, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        if self.broken {
            return Err(ClientError::Closed { address: self.address.clone() });
        }
        self.broken = true;
        let request = encode(arguments);
        let stream = self.stream.get_mut();
        if let Err(source) = stream.write_all(&request).and_then(|()| stream.flush()) {
            return self.final_error().ok_or_else(|| self.lost(source));
        }
        let reply = self.exchange(&mut Budget::default())?;
        self.broken = false;
        Ok(reply)
    }

    /// Returns the next line after `MONITOR`, or `None` if none has begun to arrive.
    ///
    /// # Errors
    /// Fails if the connection has ended.
    pub fn try_receive(&mut self) -> Result<Option<Reply>, ClientError> {
        if self.stream.buffer().is_empty() && self.is_closed() {
            return Err(ClientError::Closed { address: self.address.clone() });
        }
        if self.stream.buffer().is_empty() { Ok(None) } else { self.exchange(&mut Budget::default()).map(Some) }
    }

    /// Sends a request whose reply the caller gets from [`Client::receive`].
    ///
    /// # Errors
    /// Fails if the connection does. The client must then be dropped.
    pub fn send(&mut self, arguments: &[&[u8]]) -> Result<(), ClientError> {
        let stream = self.stream.get_mut();
        stream.write_all(&encode(arguments)).and_then(|()| stream.flush()).map_err(|source| self.lost(source))
    }

    /// Waits for the next reply or push message, and keeps as much of it as `budget` allows.
    ///
    /// # Errors
    /// Fails if the connection does. The client must then be dropped.
    pub fn receive(&mut self, budget: &mut Budget) -> Result<Reply, ClientError> {
        Decoder::new(&mut self.stream, ReplyLimits::default()).reply_within(budget).map_err(|error| match error {
            DecodeError::Io(source) => self.lost(source),
            source => ClientError::Garbled { address: self.address.clone(), source },
        })
    }

    /// Returns the server's `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns whether the server speaks the Redis Cluster protocol, and so may be part of a shard.
    pub fn is_cluster(&self) -> bool {
        self.is_cluster
    }

    /// Changes the timeouts of later requests.
    ///
    /// # Errors
    /// Fails if the socket rejects them.
    pub fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), ClientError> {
        self.stream.get_mut().socket_mut().set_silence(timeouts.silence).map_err(|source| self.lost(source))
    }

    /// Returns whether the connection is known to have ended, without waiting. Call it only between requests.
    pub fn is_closed(&mut self) -> bool {
        if self.broken || self.stream.get_mut().socket_mut().set_nonblocking(true).is_err() {
            return true;
        }
        let is_open = match self.stream.fill_buf() {
            Ok(unread) => !unread.is_empty(),
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        };
        self.broken = !is_open || self.stream.get_mut().socket_mut().set_nonblocking(false).is_err();
        self.broken
    }

    /// Returns a second handle to the socket. Shutting it down ends a request that is waiting in another thread.
    ///
    /// # Errors
    /// Fails if the process has no free file descriptor.
    pub fn clone_socket(&self) -> Result<TcpStream, ClientError> {
        self.stream.get_ref().socket().try_clone().map_err(|source| self.lost(source))
    }

    /// Reads the error reply, if any, that the server sent before closing the connection in the middle of a request.
    fn final_error(&mut self) -> Option<Reply> {
        self.stream.get_mut().socket_mut().set_nonblocking(true).ok()?;
        let reply = Decoder::new(&mut self.stream, ReplyLimits::default()).reply().ok()?;
        matches!(reply, Reply::Error(_)).then_some(reply)
    }

    /// Reads the next reply, and skips any push messages before it.
    fn exchange(&mut self, budget: &mut Budget) -> Result<Reply, ClientError> {
        for _ in 0..MAX_PUSHES {
            match self.receive(budget)? {
                Reply::Push(_) => {}
                reply => return Ok(reply),
            }
        }
        let source = DecodeError::Malformed("only push messages");
        Err(ClientError::Garbled { address: self.address.clone(), source })
    }

    /// Classifies a send or receive error.
    fn lost(&self, source: std::io::Error) -> ClientError {
        let (address, socket) = (self.address.clone(), self.stream.get_ref().socket());
        match source.kind() {
            _ if socket.is_hung() => ClientError::Hung { address },
            ErrorKind::TimedOut => ClientError::Silent { address, seconds: socket.silence().as_secs() },
            ErrorKind::UnexpectedEof
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe => ClientError::Closed { address },
            _ if error::client_certificate_advice(&source).is_some() => {
                ClientError::Handshake { address, what: source }
            }
            _ => ClientError::Lost { address, source },
        }
    }
}

/// Returns a probe that sends `PING` to `peer` on a new connection. Any answer counts, so it does not authenticate.
fn ping_probe(access: &Access, address: &str, peer: SocketAddr) -> Probe {
    let (encryption, address) = (access.encryption.clone(), address.to_string());
    Box::new(move |timeout| {
        let started = Instant::now();
        let Ok(tcp) = TcpStream::connect_timeout(&peer, timeout) else { return false };
        let answer = Socket::new(tcp, timeout.saturating_sub(started.elapsed()), None).and_then(|socket| {
            let mut stream = Stream::open(socket, &address, encryption.as_ref())?;
            stream.write_all(&encode(&[b"PING"]))?;
            stream.read_exact(&mut [0])
        });
        // A refusal in place of the TLS handshake is an answer too, and so is a TLS alert.
        matches!(answer.map_err(|it| it.kind()), Ok(()) | Err(ErrorKind::ConnectionRefused | ErrorKind::InvalidData))
    })
}

/// Resolves `address` and connects to the first result that accepts the connection.
fn open(address: &str, timeout: Duration) -> Result<(TcpStream, SocketAddr), ClientError> {
    let unknown = |source| ClientError::UnknownHost { address: address.to_string(), source };
    let mut failure = std::io::Error::new(ErrorKind::NotFound, "the host name resolves to no address");
    for candidate in address.to_socket_addrs().map_err(unknown)? {
        match TcpStream::connect_timeout(&candidate, timeout) {
            Ok(stream) => return Ok((stream, candidate)),
            Err(source) => failure = source,
        }
    }
    Err(match failure.kind() {
        ErrorKind::ConnectionRefused => ClientError::NothingListens { address: address.to_string() },
        ErrorKind::NotFound => unknown(failure),
        _ => ClientError::Unreachable { address: address.to_string(), source: failure },
    })
}

/// Encodes a request as a RESP array of bulk strings.
pub fn encode(arguments: &[&[u8]]) -> Vec<u8> {
    let mut request = Vec::new();
    append_request(&mut request, arguments);
    request
}

fn append_request(bytes: &mut Vec<u8>, arguments: &[&[u8]]) {
    bytes.reserve(32 + arguments.iter().map(|argument| argument.len() + 32).sum::<usize>());
    let header = |bytes: &mut Vec<u8>, sigil, len: usize| {
        bytes.push(sigil);
        bytes.extend_from_slice(len.format_into(&mut NumBuffer::new()).as_bytes());
        bytes.extend_from_slice(b"\r\n");
    };
    header(bytes, b'*', arguments.len());
    for argument in arguments {
        header(bytes, b'$', argument.len());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::{Client, ClientError, Reply, Timeouts, encode};
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread::JoinHandle;
    use std::time::Duration;

    const SHORT: Timeouts = Timeouts { connect: Duration::from_secs(5), silence: Duration::from_millis(200) };

    /// Starts a server that responds to each read with the next of `answers`, then closes after `silence`.
    fn scripted(answers: &'static [&'static [u8]], silence: Duration) -> (String, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let thread = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut buffer = [0; 1024];
            for answer in answers {
                let _ = stream.read(&mut buffer).unwrap();
                stream.write_all(answer).unwrap();
            }
            std::thread::sleep(silence);
        });
        (address, thread)
    }

    #[test]
    fn requests_are_arrays_of_strings() {
        assert_eq!(encode(&[b"GET", b"a\r\nb", b""]), b"*3\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n$0\r\n\r\n");
    }

    #[test]
    fn push_messages_are_skipped() {
        let (address, server) = scripted(&[b"%0\r\n", b">1\r\n+x\r\n+PONG\r\n"], Duration::ZERO);
        let mut client = Client::connect(&address, SHORT).unwrap();
        assert_eq!(client.request(&[b"PING"]).unwrap(), Reply::Status("PONG".to_string()));
        server.join().unwrap();
    }

    #[test]
    fn failed_connection_is_not_reused() {
        let (address, server) = scripted(&[b"%0\r\n", b"$3\r\nab"], Duration::ZERO);
        let mut client = Client::connect(&address, SHORT).unwrap();
        assert!(matches!(client.request(&[b"GET", b"k"]), Err(ClientError::Closed { .. })));
        assert!(matches!(client.request(&[b"GET", b"k"]), Err(ClientError::Closed { .. })));
        server.join().unwrap();
    }

    #[test]
    fn error_reply_to_oversized_request_is_returned() {
        let (address, server) = scripted(&[b"%0\r\n", b"-ERR too long\r\n"], Duration::ZERO);
        let mut client = Client::connect(&address, SHORT).unwrap();
        let reply = client.request(&[b"SET", b"k", &vec![b'x'; 32 << 20]]).unwrap();
        assert_eq!(reply, Reply::Error("ERR too long".to_string()));
        assert!(matches!(client.request(&[b"GET", b"k"]), Err(ClientError::Closed { .. })));
        server.join().unwrap();
    }

    #[test]
    fn timeout_garbage_and_refusal_are_distinct_errors() {
        let (address, server) = scripted(&[b"%0\r\n", b""], Duration::from_millis(600));
        let mut client = Client::connect(&address, SHORT).unwrap();
        assert!(matches!(client.request(&[b"GET", b"k"]), Err(ClientError::Silent { .. })));
        server.join().unwrap();

        let (address, server) = scripted(&[b"HTTP/1.1 400 Bad Request\r\n"], Duration::ZERO);
        assert!(matches!(Client::connect(&address, SHORT), Err(ClientError::Garbled { .. })));
        server.join().unwrap();

        let (address, server) = scripted(&[b"-NOPROTO no\r\n"], Duration::ZERO);
        assert!(matches!(Client::connect(&address, SHORT), Err(ClientError::Refused { .. })));
        server.join().unwrap();
    }

    #[test]
    fn refused_connection_suggests_starting_server() {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let error = Client::connect(&free, SHORT).unwrap_err();
        let expected =
            format!("no server is listening on {free}; start one with: skink serve --data DIR --listen {free}");
        assert_eq!(error.to_string(), expected);
    }
}
