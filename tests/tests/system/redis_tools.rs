//! Compatibility with Redis tools and client libraries, and differential tests against Redis itself.

mod benchmark;
mod cli;
mod collections;
mod equality;
mod field_expiry;
mod functions;
mod libraries;
mod newer_commands;
mod notifications;
mod pubsub;
mod random;
mod random_bits;
mod scripts;
mod tracking;
mod twins;
