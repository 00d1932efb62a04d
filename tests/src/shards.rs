//! Shards of real server processes, and their map.

use crate::cluster::{Addresses, REPLICAS};
use crate::{Cluster, Server};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The names and slots of two equal shards. The key `b` belongs to the first, and the key `a` to the second.
pub const HALVES: [(&str, &str); 2] = [("low", "0-8191"), ("high", "8192-16383")];

/// Returns a shard's section of a map.
pub fn map_entry(name: &str, slots: &str, servers: &[String]) -> String {
    format!("[shards.{name}]\nslots = \"{slots}\"\nservers = {servers:?}\n")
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

    /// Writes the map, and calls `start` with each shard's addresses, data folder and options.
    fn begin(replicas: &[usize], options: &[&str], start: impl Fn(Addresses, &Path, &[&str]) -> T) -> Shards<T> {
        let folder = tempfile::tempdir().expect("a folder for the map");
        let map = folder.path().join("shards.toml").to_string_lossy().into_owned();
        let shards = HALVES.map(|(name, slots)| (name, slots, Addresses::free()));
        let entries = shards.map(|(name, slots, addresses)| {
            map_entry(name, slots, &replicas.iter().map(|replica| addresses.client(*replica)).collect::<Vec<_>>())
        });
        std::fs::write(&map, entries.join("\n")).expect("the map is written");
        let [low, high] = shards.map(|(name, _, addresses)| {
            start(addresses, &folder.path().join(name), &[options, &["--shard", name, "--shard-map", &map]].concat())
        });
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
