//! Replication: commands are grouped into batches, ordered by consensus and executed in that order.
//!
//! ```text
//! commands -> batch (header, payload) -> consensus -> decided header -> execution -> Engine -> replies
//! ```
//!
//! A standalone server is a cluster of one, so a write takes the same path with one replica as with several. This crate
//! knows nothing about clients or their protocols.

pub mod address;
pub mod alarm;
pub mod archiver;
pub mod batch;
pub mod bootstrap;
pub mod deduplication;
pub mod executor;
#[cfg(test)]
mod golden;
pub mod header;
pub mod inspect;
pub mod metrics;
pub mod node;
pub mod parallelizer;
pub mod paxos;
pub mod recovery;
pub mod restore;
pub mod runtime;
pub mod status;
pub mod transport;
pub mod upgrade;
pub mod wire;

mod accepted_log;
mod checkpoint;
mod context;
mod core;
mod donor;
mod encoding;
mod execution;
mod flow_control;
mod health;
mod membership;
mod metadata;
mod options;
mod ordering;
mod peers;
mod progress;
mod reads;
mod requests;
mod thread;
