//! Tests of the crate's public interface. They share one executable, to save build time.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod golden;
mod single;
