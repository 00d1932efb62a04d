//! A real Valkey Cluster, for differential tests.

use crate::RedisServer;
use crate::cluster::wait_until;
use crate::shards::HALVES;
use std::net::TcpListener;

/// Two primaries with the slots of [`HALVES`], and no replicas. They are killed on drop.
pub struct ValkeyCluster {
    /// The node with the slots up to 8191.
    pub low: RedisServer,
    /// The node with the other slots.
    pub high: RedisServer,
}

impl ValkeyCluster {
    /// Starts `valkey-server`, which must be on the PATH, twice. A new node takes two seconds before it serves.
    ///
    /// # Panics
    /// Panics if the cluster does not form.
    pub fn start() -> ValkeyCluster {
        let [(low, _), (high, bus_port)] = HALVES.map(|(_, slots)| {
            let (node, bus_port) = start_node();
            node.wire().exchange(&format!("CLUSTER ADDSLOTSRANGE {}", slots.replace('-', " ")), "+OK");
            (node, bus_port)
        });
        low.wire().exchange(&format!("CLUSTER MEET {} {bus_port}", high.address().replace(':', " ")), "+OK");
        for node in [&low, &high] {
            let info = || node.wire().say("CLUSTER INFO");
            wait_until("Valkey serves all slots", || info().contains("cluster_state:ok"), info);
        }
        ValkeyCluster { low, high }
    }
}

/// Starts a node, and returns it with the port of its cluster bus. The default is 10,000 above the client port, which
/// may be too high.
fn start_node() -> (RedisServer, String) {
    let mut bus_port = String::new();
    let node = RedisServer::start_each_time("valkey-server", || {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        bus_port = free.expect("there are free ports").port().to_string();
        ["--cluster-enabled", "yes", "--cluster-port", &bus_port].map(String::from).into()
    });
    (node, bus_port)
}
