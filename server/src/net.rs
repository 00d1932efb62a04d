//! Client sockets: the connection limit, TLS, and the listener that answers until the replica has started.

pub(crate) mod admission;
pub(crate) mod bootstrap_listener;
pub(crate) mod origin;
pub(crate) mod peer_tls;
mod send_queue;
pub(crate) mod socket;
pub(crate) mod tls;
pub(crate) mod trust;

/// The listen backlog; the system may cap it.
pub(crate) const BACKLOG: i32 = 1024;

/// The two ports that clients connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Data,
    Sentinel,
}
