//! The constants that depend on each other, with the reasons for their values. The compiler checks their relations.
//!
//! A constant that concerns only one module stays in that module.

pub mod sizes;
pub mod timeouts;
