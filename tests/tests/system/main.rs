//! Tests of the real binary, mostly as a standalone server. They share one executable, because each executable takes
//! seconds to link. A test that changes process-wide state, such as a resource limit, does not belong here.
#![allow(clippy::unwrap_used, reason = "tests: a failure is a panic")]
#![cfg_attr(not(feature = "second-tier"), allow(dead_code, reason = "the tiers share their helpers"))]

mod commands;
mod crash;
mod eviction;
mod pubsub;
mod scripts;
mod shell;

#[cfg(feature = "second-tier")]
mod access;
#[cfg(feature = "second-tier")]
mod backup;
#[cfg(feature = "second-tier")]
mod demo;
#[cfg(feature = "second-tier")]
mod export;
#[cfg(feature = "second-tier")]
mod faults;
#[cfg(feature = "second-tier")]
mod history;
#[cfg(feature = "second-tier")]
mod hostile;
#[cfg(feature = "second-tier")]
mod introspection;
#[cfg(feature = "second-tier")]
mod larger_than_memory;
#[cfg(feature = "second-tier")]
mod notifications;
#[cfg(feature = "second-tier")]
mod old_release;
#[cfg(feature = "second-tier")]
mod pace;
#[cfg(feature = "second-tier")]
mod packaging;
#[cfg(feature = "second-tier")]
mod redis_tools;
#[cfg(feature = "second-tier")]
mod remote_paths;
#[cfg(feature = "second-tier")]
mod saved_files;
#[cfg(feature = "second-tier")]
mod sentinel;
#[cfg(feature = "second-tier")]
mod shutdown;
#[cfg(feature = "second-tier")]
mod space;
#[cfg(feature = "second-tier")]
mod status;
#[cfg(feature = "second-tier")]
mod stored_data;
