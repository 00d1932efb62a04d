//! Allocates the ports that replicas keep across restarts.
//!
//! They must lie outside the ephemeral port range. Otherwise a client that connects while a replica is down could be
//! assigned that same port, connect to itself, and prevent the replica from restarting.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::process;
use std::sync::atomic::{AtomicU32, Ordering};

/// The first port: above those of common services, and below Linux's ephemeral range (32768 to 60999).
const FIRST: u16 = 12_000;
const COUNT: u32 = 18_000;

/// Number of candidates that this process has tried. Each call continues after the previous one, whose ports may not be
/// bound yet.
static TRIED: AtomicU32 = AtomicU32::new(0);

/// Returns `count` distinct free ports.
pub(super) fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    // Concurrent processes start at different offsets.
    let begin = process::id() % COUNT * 97;
    let candidates = (0..COUNT).map(|_| FIRST + ((begin + TRIED.fetch_add(1, Ordering::Relaxed)) % COUNT) as u16);
    // Keep the listeners open until all ports are found.
    let listeners: Vec<TcpListener> =
        candidates.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()).take(count).collect();
    if listeners.len() < count {
        return Err(io::Error::other("there are not enough free ports"));
    }
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn ports_are_distinct() {
        let ports = free_ports(9).unwrap();
        assert_eq!(ports.iter().collect::<HashSet<_>>().len(), 9);
        assert!(ports.iter().all(|port| (FIRST..FIRST + COUNT as u16).contains(port)));
        assert!(free_ports(9).unwrap().iter().all(|port| !ports.contains(port)), "a second call returns other ports");
    }
}
