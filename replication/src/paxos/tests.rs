//! Tests of the rules, each on a small cluster whose messages and WAL writes are driven by hand.

mod checkpoints;
mod cluster;
mod encoding;
mod gates;
mod liveness;
mod membership;
mod sessions;
mod standalone;
