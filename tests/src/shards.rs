//! Shards of real server processes, and their map.

use crate::cluster::{Addresses, REPLICAS, wait_until};
use crate::{Cluster, Server, Wire};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The names and slots of two equal shards. The key `b` belongs to the first, and the key `a` to the second.
pub const HALVES: [(&str, &str); 2] = [("low", "0-8191"), ("high", "8192-16383")];

/// Returns a shard's section of a map.
pub fn map_entry(name: &str, servers: &[String]) -> String {
    format!("[shards.{name}]\nservers = {servers:?}\n")
}

/// Returns a field of a server's `INFO cluster`, or `None` if it has none.
///
/// # Panics
/// Panics if the server does not answer.
pub fn cluster_info(server: &str, field: &str) -> Option<String> {
    let info = Wire::connect(server).call(&[b"INFO", b"cluster"]);
    String::from_utf8_lossy(&info).lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix(':')?.into()))
}

/// Waits until a field of a server's `INFO cluster` has a value.
///
/// # Panics
/// Panics if that takes too long.
#[track_caller]
pub fn wait_for_cluster_info(server: &str, field: &str, value: &str) {
    let has_value = || cluster_info(server, field).as_deref() == Some(value);
    wait_until(&format!("{field}:{value} at {server}"), has_value, || Wire::connect(server).say("INFO cluster"));
}

/// Gives a range of slots, such as `0-99`, to a server's shard, once all shards answer.
///
/// # Panics
/// Panics if that takes too long.
pub fn assign(server: &str, slots: &str) {
    let request = || Wire::connect(server).say(&format!("CLUSTER ADDSLOTSRANGE {}", slots.replace('-', " ")));
    let is_assigned = || request().starts_with("+OK") || cluster_info(server, "shard_slots").as_deref() == Some(slots);
    wait_until("the assignment", is_assigned, request);
}

/// The running shards of [`HALVES`]: single servers or clusters. They are killed on drop.
pub struct Shards<T> {
    /// The shard with the slots up to 8191.
    pub low: T,
    /// The shard with the other slots.
    pub high: T,
    folder: TempDir,
}

impl<T> Shards<T> {
    /// Returns the path of the map.
    pub fn map(&self) -> PathBuf {
        self.folder.path().join("shards.toml")
    }

    /// Writes the map, calls `start` with each shard's addresses, data folder and options, and assigns the slots.
    fn begin(replicas: &[usize], options: &[&str], start: impl Fn(Addresses, &Path, &[&str]) -> T) -> Shards<T> {
        let folder = tempfile::tempdir().expect("a folder for the map");
        let map = folder.path().join("shards.toml").to_string_lossy().into_owned();
        let shards = HALVES.map(|(name, slots)| (name, slots, Addresses::free()));
        let servers = |addresses: Addresses| Vec::from_iter(replicas.iter().map(|replica| addresses.client(*replica)));
        let entries = shards.map(|(name, _, addresses)| map_entry(name, &servers(addresses)));
        std::fs::write(&map, entries.join("\n")).expect("the map is written");
        let [low, high] = shards.map(|(name, _, addresses)| {
            start(addresses, &folder.path().join(name), &[options, &["--shard", name, "--shard-map", &map]].concat())
        });
        shards.iter().for_each(|(_, slots, addresses)| assign(&addresses.client(1), slots));
        for (_, slots, addresses) in shards {
            for server in servers(addresses) {
                for (field, value) in [("shard_slots", slots), ("shards_unreachable", ""), ("slots_unassigned", "")] {
                    wait_for_cluster_info(&server, field, value);
                }
            }
        }
        Shards { low, high, folder }
    }
}

impl Shards<Server> {
    /// Starts two shards of one server each.
    ///
    /// # Panics
    /// Panics if a server does not start.
    pub fn of_servers(options: &[&str]) -> Shards<Server> {
        Shards::begin(&[1], options, |addresses, data, options| {
            Server::on(data, &[options, &["--listen", &addresses.client(1)]].concat())
        })
    }
}

impl Shards<Cluster> {
    /// Starts two shards of three replicas each, on networks that can be partitioned.
    ///
    /// # Panics
    /// Panics if a replica does not start.
    pub fn of_clusters(options: &[&str]) -> Shards<Cluster> {
        Shards::begin(&REPLICAS, options, |addresses, _, options| Cluster::start_at(addresses, options))
    }
}
