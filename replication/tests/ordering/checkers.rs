//! The invariants of every run, one checker per file. Each keeps its own records from observed disk writes, messages
//! and executions; none queries the protocol's state.

pub mod agreement;
pub mod durable_log;
pub mod promises;
pub mod reads;
pub mod streams;
