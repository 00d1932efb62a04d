//! Transport tests over loopback, with all transports driven by the test thread.

mod breaks;
mod cluster;
mod refusals;
mod sessions;
mod tap;
mod turns;
mod unauthenticated;
