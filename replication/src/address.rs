//! The addresses at which clients reach a replica. They are settings, not replicated state: each replica sends its own
//! at the start of a session.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum length of a host name, in bytes.
const MAX_HOST_LEN: usize = 253;

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// A host name or an IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Endpoint { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// The addresses that a replica advertises.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advertised {
    /// Its client port.
    pub client: Endpoint,
    /// Its Sentinel port, if it has one.
    pub sentinel: Option<Endpoint>,
}

impl Advertised {
    /// Returns whether the hosts are safe to quote in replies, whose fields are separated by spaces, commas or lines.
    pub(crate) fn is_valid(&self) -> bool {
        std::iter::once(&self.client).chain(&self.sentinel).all(|Endpoint { host, .. }| {
            (1..=MAX_HOST_LEN).contains(&host.len())
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte))
        })
    }
}
