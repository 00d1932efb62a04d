//! Notifications to systemd, if it started the server and set `NOTIFY_SOCKET`.
//!
//! Ready means that the client port answers, not that the cluster is healthy. A replica that waits for its peers is
//! ready too: otherwise a script that starts the replicas one after another would never get past the first.

use sd_notify::NotifyState::{self, Ready, Status, Stopping};
use std::net::SocketAddr;

/// Reports that the replica has no cluster yet, and waits for the other members.
pub fn waiting_for_peers() {
    notify(&[Ready, Status("Waiting for the other replicas; see the log")]);
}

/// Reports that the server accepts clients.
pub fn listening(address: SocketAddr) {
    notify(&[Ready, Status(&format!("Listening on {address}"))]);
}

/// Reports that a graceful shutdown has begun.
pub fn stopping() {
    notify(&[Stopping, Status("Stopping")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify systemd through NOTIFY_SOCKET");
    }
}
