//! Helpers for the bytes of commands, replies and records.

mod command;
pub(super) mod shared;
pub(super) mod varint;
