//! Tests of the real binary, mostly as a standalone server. They share one executable, because each executable takes
//! seconds to link. A test that changes process-wide state, such as a resource limit, does not belong here.
#![allow(clippy::unwrap_used, reason = "tests: a failure is a panic")]

mod access;
mod backup;
mod commands;
mod crash;
mod demo;
mod export;
mod faults;
mod history;
mod hostile;
mod introspection;
mod larger_than_memory;
mod pace;
mod packaging;
mod pubsub;
mod redis_tools;
mod scripts;
mod sentinel;
mod shell;
mod shutdown;
mod space;
mod status;
