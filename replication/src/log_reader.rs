//! Reads the replicated log back from the WAL without a node, to archive, inspect or restore it.

pub(crate) mod accepted_log;
pub mod archiver;
pub mod inspect;
