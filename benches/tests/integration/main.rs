//! Tests of the scenarios and the load generator. They share one executable, to save build time.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod cluster;
mod load;
