//! Requests that read or write keys: commands, blocking commands, scripts, statements and transactions.

pub(super) mod blocking;
mod flush;
pub(super) mod points;
pub(super) mod queues;
pub(super) mod router;
pub(super) mod scripts;
pub(super) mod search;
pub(super) mod statements;
pub(super) mod transaction;
pub(super) mod watch;
