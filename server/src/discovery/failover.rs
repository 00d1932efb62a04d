//! Makes the clients of a replica that cannot serve them look for another one.
//!
//! Client libraries ask the sentinels or the other shards again only when a connection ends. With Sentinel or the Redis
//! Cluster protocol, a replica that is cut off therefore fails the requests in flight and closes its connections.
//!
//! Some Redis Cluster clients only reconnect to the same address, and need a `MOVED` to look further.

use super::topology::Topology;
use crate::activity::clients::Clients;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::runtime::Replica;
use skink_replication::types::address::Endpoint;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Interval at which the replica's status is checked for changes. It equals the replica's tick.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const CUT_OFF: &str = "this replica is cut off from the cluster";

/// Whether this replica's clients should use another one.
#[derive(Default)]
pub(crate) struct Failover {
    /// Whether the replica was cut off at the last check.
    was_cut_off: AtomicBool,
    /// Whether, at the last check, the disk was full and another replica accepted writes.
    was_full_alone: AtomicBool,
    outage: Notify,
}

impl Failover {
    /// Returns whether clients must use another replica. While the replica works, this costs one atomic load.
    pub(crate) fn is_cut_off(&self, replica: &Replica) -> bool {
        self.was_cut_off.load(Ordering::Relaxed) && Topology::of(replica).is_cut_off()
    }

    /// Returns whether this replica's disk is full while the master accepts writes.
    pub(crate) fn is_full_alone(&self) -> bool {
        self.was_full_alone.load(Ordering::Relaxed)
    }

    /// Returns the member to redirect a Redis Cluster client's request to, if this replica cannot serve it.
    pub(crate) fn alternative(&self, replica: &Replica, is_read: bool) -> Option<Endpoint> {
        let must_leave = self.is_cut_off(replica) || !is_read && self.is_full_alone();
        must_leave.then(|| Topology::of(replica).alternative().cloned())?
    }

    /// Completes when the replica is next cut off.
    pub(crate) async fn next_outage(&self) {
        self.outage.notified().await;
    }

    /// Dismisses `clients` when the replica is cut off, and passes the result of each check to `observe`. Runs until
    /// the event loop ends.
    pub(crate) async fn watch(&self, replica: &Replica, clients: &Clients, mut observe: impl FnMut(&Topology)) {
        loop {
            let topology = Topology::of(replica);
            observe(&topology);
            self.was_full_alone.store(topology.is_full_alone(), Ordering::Relaxed);
            let is_cut_off = topology.is_cut_off();
            if !self.was_cut_off.swap(is_cut_off, Ordering::Relaxed) && is_cut_off {
                tracing::warn!("{CUT_OFF}: closing client connections, so that clients use another replica");
                self.outage.notify_waiters();
                clients.dismiss_all();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns the error for a request that a replica does not execute because it is cut off.
pub(crate) fn cut_off_refusal() -> Refusal {
    Refusal::NoMajority(format!("{CUT_OFF}; the request was not executed: use another replica"))
}

/// Returns the error for a write that was in flight when the replica was cut off.
pub(crate) fn cut_off_uncertainty() -> WriteError {
    WriteError::Uncertain(CUT_OFF.into())
}
