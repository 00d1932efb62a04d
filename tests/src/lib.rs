//! Shared harness for the system tests: runs, kills and restarts the real binary, and provides byte-level clients.
//!
//! ```text
//! binary        builds and locates `skink`, also as the two releases of an upgrade
//! server        one server process: start, kill -9, stop, restart; start-up failures; `skink verify`
//! cluster       three replicas on their own addresses
//! shards        two shards and their map
//! certificates  a CA and its certificates, for TLS
//! checksum      the CRC of files and frames, for tests that forge them
//! forwarder     a network between replicas that can be partitioned, recorded and tampered with
//! guide         the users that the security guide creates
//! limited       a server under resource limits
//! cgroup        limits on memory and on disk reads
//! slow_disk     syncs that take as long as a network volume's, or stall
//! small_disk    a small file system that can fill up, stall or lose power
//! wire          a client that sends arbitrary bytes and returns the exact bytes of each reply
//! watchdog      kills a test that hangs, and its servers
//! tools         runs external programs
//! redis_server  a real Redis to compare with; `valkey_cluster` has two nodes
//! ```

pub mod binary;
pub mod browser;
pub mod certificates;
pub mod cgroup;
pub mod checksum;
pub mod cluster;
pub mod collections;
pub mod forwarder;
pub mod guide;
pub mod limited;
pub mod live_import;
pub mod redis_server;
pub mod server;
pub mod shards;
pub mod slow_disk;
pub mod small_disk;
pub mod tools;
pub mod valkey_cluster;
pub mod wal;
pub mod watchdog;
pub mod wire;

pub use binary::Release;
pub use certificates::Certificates;
pub use cluster::Cluster;
pub use live_import::LiveImport;
pub use redis_server::RedisServer;
pub use server::Server;
pub use shards::Shards;
pub use valkey_cluster::ValkeyCluster;
pub use watchdog::Watchdog;
pub use wire::Wire;

/// Picks and prints a random seed for a test. Set `SKINK_SEED` to reproduce a run.
pub fn seed(test: &str) -> u64 {
    let given = std::env::var("SKINK_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or_else(rand::random);
    eprintln!("{test}: SKINK_SEED={seed}");
    seed
}
