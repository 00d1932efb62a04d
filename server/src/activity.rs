//! What clients do: the open connections, blocked clients, subscriptions, tracked keys, request counters and the
//! slow log.
//!
//! IO threads record here on the request path, so a fast request touches nothing that another thread writes.

pub(crate) mod blocking;
pub(crate) mod cache;
pub(crate) mod clients;
pub(crate) mod counters;
pub(crate) mod feed;
pub(crate) mod health;
pub(crate) mod pubsub;
pub(crate) mod reports;
pub(crate) mod samples;
pub(crate) mod scripts;
pub(crate) mod slow_log;
pub(crate) mod tracking;
pub(crate) mod trouble;
