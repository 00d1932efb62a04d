//! Test support for this crate and those above it: a reference model of command semantics, an in-memory state, and
//! proptest strategies for commands.
//!
//! ```text
//! strategies::history  ->  steps  ->  Model             -> reply, entries
//!                                 \->  code under test  -> reply, entries   -> equal?
//! ```
//!
//! [`model`] is the readable specification: it mutates a map and is independent of `evaluate`.
//! [`state`] applies the effects of `evaluate` to a map. [`model::agree`] compares replies: scans must satisfy their
//! guarantee, and all other replies must be equal.

pub mod fuzzing;
pub mod model;
pub mod payloads;
pub mod state;
pub mod strategies;

/// The seed of the key hashes in a [`plan`].
pub const SEED: u64 = 1;

/// Plans a copy of a command, for a test without a store.
pub fn plan(command: &crate::command::Command) -> crate::command::Plan {
    crate::command::Plan::new(command.clone(), SEED)
}

/// Returns whether `just golden` is running, and may rewrite the golden files of `version`. Those of a released version
/// never change. Only a development build has another.
pub fn regenerates_golden_files(version: crate::version::ClusterVersion) -> bool {
    let is_open = version == crate::version::ClusterVersion::NEWEST && env!("CARGO_PKG_VERSION").ends_with("-dev");
    is_open && std::env::var_os("SKINK_REGENERATE_GOLDEN").is_some_and(|value| value == "1")
}
