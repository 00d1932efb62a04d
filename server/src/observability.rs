//! What a server reports about itself: `INFO` and `SHOW`, alarms, metrics and health checks.

pub(crate) mod alarms;
pub(crate) mod http;
pub(crate) mod info;
mod metrics;
mod process;
pub(crate) mod reconfigure;
