//! Transport settings and fatal transport errors.

use super::event::Channel;
use super::tls::TlsSource;
use crate::constants::sizes::MAX_BODY_LEN;
use crate::constants::timeouts::{HANDSHAKE_TIMEOUT, SESSION_IDLE_TIMEOUT};
use crate::paxos::ReplicaId;
use crate::types::wire::WireVersions;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;

/// The limits of a channel, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelLimits {
    /// Maximum body length sent or accepted. Must be the same on all replicas.
    pub max_body_len: usize,
    /// Maximum bytes queued for one peer. Each frame takes 8 bytes more than its body.
    pub max_buffered_len: usize,
}

/// A source of random numbers.
pub type Random = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The settings of a transport.
#[derive(Clone)]
pub struct TransportOptions {
    /// This replica.
    pub own: ReplicaId,
    /// The listening address; port 0 picks any port. `None` if there are no peers.
    pub listen: Option<SocketAddr>,
    /// The peers' addresses, as `host:port`. An entry for this replica is ignored.
    pub peers: BTreeMap<ReplicaId, String>,
    /// The certificates for mutual TLS. Without them, traffic is plaintext and only loopback addresses are used.
    pub tls: Option<Arc<dyn TlsSource>>,
    /// The supported wire versions.
    pub versions: WireVersions,
    /// The source of jitter.
    pub random: Random,
    /// The idle timeout: a session ends if nothing arrives for this long. Each end sends three keepalives in this time.
    pub silence: Duration,
    /// The timeout for authenticating a connection, and for establishing all connections of a session.
    pub handshake_deadline: Duration,
    /// How long a refused peer is denied a new session.
    pub refusal_wait: Duration,
    /// The limits of the heartbeat channel.
    pub heartbeat: ChannelLimits,
    /// The limits of the control channel.
    pub control: ChannelLimits,
    /// The limits of the payload channel.
    pub payload: ChannelLimits,
}

impl TransportOptions {
    /// Returns the default settings.
    pub fn new(own: ReplicaId, listen: impl Into<Option<SocketAddr>>, random: Random) -> TransportOptions {
        let large = ChannelLimits { max_body_len: MAX_BODY_LEN, max_buffered_len: MAX_BODY_LEN + 8 };
        TransportOptions {
            own,
            listen: listen.into(),
            peers: BTreeMap::new(),
            tls: None,
            versions: WireVersions::OWN,
            random,
            silence: SESSION_IDLE_TIMEOUT,
            handshake_deadline: HANDSHAKE_TIMEOUT,
            refusal_wait: Duration::from_secs(5),
            heartbeat: ChannelLimits { max_body_len: 4 << 10, max_buffered_len: 64 << 10 },
            control: large,
            payload: large,
        }
    }

    /// Returns the limits of a channel.
    pub fn limits(&self, channel: Channel) -> ChannelLimits {
        match channel {
            Channel::Heartbeat => self.heartbeat,
            Channel::Control => self.control,
            Channel::Payload => self.payload,
        }
    }

    /// Checks that the transport may use these addresses: any other than loopback requires TLS.
    pub(super) fn check_reach(&self, addresses: &[SocketAddr]) -> Result<(), TransportError> {
        let is_far = |address: &&SocketAddr| !address.ip().to_canonical().is_loopback();
        match addresses.iter().find(is_far) {
            Some(address) if self.tls.is_none() => Err(TransportError::Refused(format!(
                "{} is not a loopback address: give every replica a certificate (--peer-cert)",
                address.ip()
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn check(&self) -> Result<(), TransportError> {
        self.check_reach(self.listen.as_slice())?;
        for channel in Channel::ALL {
            let ChannelLimits { max_body_len, max_buffered_len } = self.limits(channel);
            // A frame's length is 4 bytes.
            if max_buffered_len > u32::MAX as usize || max_body_len.saturating_add(8) > max_buffered_len {
                return Err(TransportError::Refused(format!(
                    "a body of {max_body_len} bytes does not fit a buffer of {max_buffered_len}"
                )));
            }
        }
        Ok(())
    }
}

impl fmt::Debug for TransportOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TransportOptions { own, listen, peers, tls, .. } = self;
        f.debug_struct("TransportOptions")
            .field("own", own)
            .field("listen", listen)
            .field("peers", peers)
            .field("has_tls", &tls.is_some())
            .finish_non_exhaustive()
    }
}

/// An error that makes the whole transport unusable.
#[derive(Debug, Error)]
pub enum TransportError {
    /// The settings are invalid; the text says what to do.
    #[error("{0}")]
    Refused(String),
    /// The address cannot be bound: choose another, or stop the process that holds it.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The error from the operating system.
        source: io::Error,
    },
    /// Polling the sockets failed. The caller must stop, because nothing more can be received.
    #[error("cannot wait for sockets: {0}")]
    Poll(#[from] io::Error),
}
