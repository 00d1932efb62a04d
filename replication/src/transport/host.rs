//! The local endpoint's state that all connections share.

use super::agreement::Agreement;
use super::dial::Dial;
use super::encryption::Encryption;
use super::event::TransportEvent;
use super::handshake::{Answer, Hello, Purpose, Terms};
use super::options::TransportOptions;
use super::resolve::Resolver;
use super::stream::Stream;
use super::tls::PeerTls;
use super::warnings::{About, Warnings};
use crate::paxos::{ReplicaId, SessionNumber};
use crate::types::wire::WireVersion;
use bytes::Bytes;
use mio::net::TcpStream;
use mio::{Registry, Token};
use rustls::Connection;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Bytes read per system call: small enough to stay in the CPU cache until the frames are decoded.
const SCRATCH_LEN: usize = 128 << 10;

/// The fingerprint and incarnation that sessions are opened with.
#[derive(Debug)]
pub(super) struct Agreed {
    pub(super) agreement: Agreement,
    pub(super) incarnation: u64,
}

/// The local endpoint.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) options: TransportOptions,
    /// `None` until sessions may be opened.
    pub(super) agreed: Option<Agreed>,
    /// The announcement sent during discovery.
    pub(super) blob: Vec<u8>,
    /// Sent with the announcement.
    pub(super) is_reliable: bool,
    pub(super) resolver: Resolver,
    /// Events to return from the next poll.
    pub(super) events: Vec<TransportEvent>,
    pub(super) scratch: Box<[u8]>,
    pub(super) bodies: Vec<Bytes>,
    registry: Registry,
    next_token: usize,
    warnings: Warnings,
}

impl Host {
    pub(super) fn new(options: TransportOptions, registry: Registry, resolver: Resolver, first_token: usize) -> Host {
        Host {
            options,
            agreed: None,
            blob: Vec::new(),
            is_reliable: false,
            resolver,
            events: Vec::new(),
            scratch: vec![0; SCRATCH_LEN].into(),
            bodies: Vec::new(),
            registry,
            next_token: first_token,
            warnings: Warnings::default(),
        }
    }

    pub(super) fn own(&self) -> ReplicaId {
        self.options.own
    }

    /// Returns a poll token that has never been used.
    fn token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token)
    }

    /// Starts one side of a TLS connection with the current certificate, if this replica has one.
    fn encryption(&self, side: fn(PeerTls) -> Result<Connection, rustls::Error>) -> io::Result<Option<Encryption>> {
        let connection = self.options.tls.as_ref().map(|tls| side(tls.current()));
        Ok(connection.transpose().map_err(io::Error::other)?.map(Encryption::new))
    }

    /// Returns a random duration between `time / 2` and `time`, so that simultaneous failures are not retried
    /// simultaneously.
    pub(super) fn jittered(&self, time: Duration) -> Duration {
        let half = time / 2;
        half + half.mul_f64((((self.options.random)() >> 11) as f64) / (1_u64 << 53) as f64)
    }

    /// Dials a peer.
    pub(super) fn dial(
        &mut self,
        to: ReplicaId,
        address: SocketAddr,
        purpose: Purpose,
        session: SessionNumber,
        now: Instant,
    ) -> io::Result<Dial> {
        self.options.check_reach(&[address]).map_err(io::Error::other)?;
        let agreed = self.agreed.as_ref();
        let hello = Hello {
            purpose,
            from: self.own(),
            to,
            incarnation: agreed.map_or(0, |agreed| agreed.incarnation),
            session,
            agreement: agreed.filter(|_| purpose != Purpose::Discovery).map(|agreed| agreed.agreement.claim()),
        };
        let token = self.token();
        let mut stream = Stream::dial(&self.registry, token, address, self.encryption(PeerTls::dial)?)?;
        stream.push(&[&hello.encode(self.options.versions)]);
        Ok(Dial::new(stream, now + self.options.handshake_deadline))
    }

    /// Takes over a connection from `address` that the listener has accepted.
    pub(super) fn accepted(&mut self, socket: TcpStream, address: SocketAddr) -> io::Result<Stream> {
        self.options.check_reach(&[address, socket.local_addr()?]).map_err(io::Error::other)?;
        let token = self.token();
        Stream::accepted(&self.registry, token, address, socket, self.encryption(PeerTls::accept)?)
    }

    /// Returns the message that admits a dialer to a session.
    pub(super) fn welcome(&self, session: SessionNumber) -> Vec<u8> {
        let terms = Terms { incarnation: self.agreed.as_ref().map_or(0, |agreed| agreed.incarnation), session };
        Answer::Welcome(self.options.versions, terms).encode()
    }

    /// Reports a warning, unless it is a duplicate.
    pub(super) fn warning(&mut self, peer: Option<ReplicaId>, text: String, now: Instant) {
        if self.warnings.is_news(peer.map_or(About::Own, About::Peer), &text, now) {
            self.events.push(TransportEvent::Warning { peer, text });
        }
    }

    /// Like `warning`, for an unauthenticated connection.
    pub(super) fn warn_unauthenticated(&mut self, address: IpAddr, what: &str, now: Instant) {
        if self.warnings.is_news(About::PendingHandshake(address), what, now) {
            let text = format!("a connection from {address}: {what}");
            self.events.push(TransportEvent::Warning { peer: None, text });
        }
    }

    /// Reports that a session has opened.
    pub(super) fn connected(
        &mut self,
        peer: ReplicaId,
        session: SessionNumber,
        incarnation: u64,
        version: WireVersion,
    ) {
        self.events.push(TransportEvent::Connected { peer, session, incarnation, version });
    }

    /// Resets warning deduplication for a peer after a stable session. A session that is refused right after opening
    /// does not count.
    pub(super) fn was_well(&mut self, peer: ReplicaId) {
        self.warnings.forget(peer);
    }
}
