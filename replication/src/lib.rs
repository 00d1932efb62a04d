//! Replication: commands are grouped into batches, ordered by consensus and executed in that order.
//!
//! ```text
//! commands -> batch (header, payload) -> consensus -> decided header -> execution -> Engine -> replies
//! ```
//!
//! A standalone server is a cluster of one, so a write takes the same path with one replica as with several. This crate
//! knows nothing about clients or their protocols.
//!
//! Each module imports only from the rows below it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`restore`] | Offline restore |
//! | [`runtime`] | The threads that drive a node, and the handle that callers use |
//! | [`log_reader`] | Reading the log back from the WAL |
//! | [`node`] | A replica as a state machine, with health, membership, flow control and the donor |
//! | [`recovery`] | Catching up while serving clients |
//! | `core` | Ordering, in-order execution, checkpoints and reads |
//! | [`parallelizer`] | Execution of commands in parallel where their keys do not conflict |
//! | [`cluster`] | Bootstrap, replica statuses, and the consensus state in checkpoints |
//! | [`batch`], [`transport`] | Payloads; peer connections |
//! | [`paxos`] | Consensus, without IO |
//! | [`types`] | Headers, addresses, alarms, metrics and the wire version |
//! | [`constants`], `thread` | Timeouts and size limits; named threads and reader threads |

pub mod batch;
pub mod cluster;
pub mod constants;
mod core;
#[cfg(test)]
mod golden;
pub mod log_reader;
pub mod node;
pub mod parallelizer;
pub mod paxos;
pub mod recovery;
pub mod restore;
pub mod runtime;
mod thread;
pub mod transport;
pub mod types;
