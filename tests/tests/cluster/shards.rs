//! Shards, and the Redis Cluster protocol.

mod checks;
mod messages;
mod retirement;
mod roles;
pub mod split;
mod state;
mod tools;
mod topology;
