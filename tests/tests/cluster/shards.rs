//! Shards, and the Redis Cluster protocol.

mod checks;
mod retirement;
mod state;
mod tools;
mod topology;
