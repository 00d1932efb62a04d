//! How clients find the server for a request: through the Sentinel port, or with the Redis Cluster protocol.

pub(crate) mod failover;
pub(crate) mod sentinel;
pub(crate) mod shards;
pub(crate) mod slot_check;
pub(crate) mod topology;
