//! Shards, and the Redis Cluster protocol.

mod checks;
mod state;
mod tools;
mod topology;
