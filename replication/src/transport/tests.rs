//! Transport tests over loopback, with all transports driven by the test thread.

mod broken_connections;
mod certificates;
mod cluster;
mod fairness;
mod refusals;
mod sessions;
mod tap;
mod tls;
mod unauthenticated;
