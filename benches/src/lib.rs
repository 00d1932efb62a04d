//! Benchmarks of Skink and of the systems that it is compared with. `benches/README.md` explains how to run them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`report`] | Runs the suite and writes the measurement pages |
//! | [`suite`] | The sections of the suite: which scenarios run on which contenders |
//! | [`scenario`] | Experiments on servers: throughput, lasting load, job queues, failover, restart and recovery |
//! | [`parallelizers`] | Experiments within this process |
//! | [`cluster`] | Starts, kills and queries server processes |
//! | [`cgroup`], [`disk`] | The memory limit of servers; the space and page cache that their files take |
//! | [`load`], [`workload`], [`histogram`] | The load generator, its keys and values, and its latencies |
//! | [`resp`], `etcd` | Clients for the Redis protocol and for etcd (feature `etcd`) |
//! | [`results`], [`machine`] | Measured values, and the machine that they come from |

pub mod cgroup;
pub mod cluster;
pub mod disk;
#[cfg(feature = "etcd")]
pub mod etcd;
pub mod histogram;
pub mod load;
pub mod machine;
pub mod parallelizers;
pub mod report;
pub mod resp;
pub mod results;
pub mod scenario;
pub mod suite;
pub mod workload;

/// The result of a benchmark step. Errors are only ever printed, so their types are erased.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
