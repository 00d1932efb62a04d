//! What a server reports about itself: `INFO` and `SHOW`, alarms, metrics, health checks and the console.

pub(crate) mod alarms;
mod console;
pub(crate) mod http;
pub(crate) mod info;
mod metrics;
pub(crate) mod points;
mod process;
pub(crate) mod queries;
pub(crate) mod queues;
mod verdict;
pub(crate) mod vitals;
