//! Verification of client passwords, shared by all connections.

pub(crate) mod passwords;
mod throttle;
