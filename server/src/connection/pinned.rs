//! The pinned cuts and checkpoints that exports, cursors, snapshots, searches and `BACKUP` read in several steps.
//!
//! A connection keeps the pin in a [lease]. The reads block, so it moves the pin to another thread for each, and gets it
//! back with the result.

pub(super) mod lease;
pub(super) mod rows;
pub(super) mod scan;
pub(super) mod snapshot;
pub(super) mod state;
pub(super) mod transfer;
