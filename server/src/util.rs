//! Utilities that know nothing about the rest of the server.

pub(crate) mod hot_reload;
pub(crate) mod log_limiter;
pub(crate) mod signal;
