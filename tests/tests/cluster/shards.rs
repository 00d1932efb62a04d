//! Shards, and the Redis Cluster protocol.

mod checks;
mod retirement;
pub mod split;
mod state;
mod tools;
mod topology;
