//! Replication: how commands become batches, get an order, and are executed in it.
//!
//! ```text
//! commands -> batch (header, payload) -> order -> decided header -> execution -> Engine -> replies
//! ```
//!
//! A write takes the same way with one replica as with several, which is a cluster of one. Nothing
//! here knows of clients or their protocols.

pub mod alarm;
pub mod batch;
mod compression;
pub mod crew;
pub mod executor;
pub mod formation;
#[cfg(test)]
mod golden;
pub mod header;
pub mod identity;
pub mod inspect;
mod log_preparation;
pub mod node;
pub mod paxos;
mod payload_reader;
pub mod read_ahead;
pub mod recovery;
pub mod replica;
pub mod restore;
pub mod scheduler;
pub mod status;
pub mod transport;
pub mod wire;
pub mod workers;

mod background;
mod encoding;
mod progress;
