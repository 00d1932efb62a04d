//! Tests of three real replica processes under kills, pauses, partitions, and lost, full or corrupt disks. Clients on
//! every replica check their acknowledged writes.
#![allow(clippy::unwrap_used, reason = "tests: a failure is a panic")]
#![cfg_attr(not(feature = "second-tier"), allow(dead_code, reason = "the tiers share their helpers"))]

mod client;
mod commands;
mod counter;
mod kills;
mod load;
mod majority;
mod partitions;
mod recovery;

#[cfg(feature = "second-tier")]
mod amplification;
#[cfg(feature = "second-tier")]
mod applications;
#[cfg(feature = "second-tier")]
mod blocking;
#[cfg(feature = "second-tier")]
mod configuration;
#[cfg(feature = "second-tier")]
mod containment;
#[cfg(feature = "second-tier")]
mod damage;
#[cfg(feature = "second-tier")]
mod deployment;
#[cfg(feature = "second-tier")]
mod disaster;
#[cfg(feature = "second-tier")]
mod disks;
#[cfg(feature = "second-tier")]
mod divergence;
#[cfg(feature = "second-tier")]
mod expiry;
#[cfg(feature = "second-tier")]
mod full_disk;
#[cfg(feature = "second-tier")]
mod group_commit;
#[cfg(feature = "second-tier")]
mod guide;
#[cfg(feature = "second-tier")]
mod hostile;
#[cfg(feature = "second-tier")]
mod large_calls;
#[cfg(feature = "second-tier")]
mod large_elements;
#[cfg(feature = "second-tier")]
mod libraries;
#[cfg(feature = "second-tier")]
mod long_commands;
#[cfg(feature = "second-tier")]
mod members;
#[cfg(feature = "second-tier")]
mod memory;
#[cfg(feature = "second-tier")]
mod namespaces;
#[cfg(feature = "second-tier")]
mod notifications;
#[cfg(feature = "second-tier")]
mod overlapping_writes;
#[cfg(feature = "second-tier")]
mod parallelizers;
#[cfg(feature = "second-tier")]
mod pauses;
#[cfg(feature = "second-tier")]
mod plans;
#[cfg(feature = "second-tier")]
mod point_in_time;
#[cfg(feature = "second-tier")]
mod pubsub;
#[cfg(feature = "second-tier")]
mod rebuild;
#[cfg(feature = "second-tier")]
mod redelivery;
#[cfg(feature = "second-tier")]
mod restarts;
#[cfg(feature = "second-tier")]
mod restored;
#[cfg(feature = "second-tier")]
mod rollback;
#[cfg(feature = "second-tier")]
mod scripts;
#[cfg(feature = "second-tier")]
mod sentinel;
#[cfg(feature = "second-tier")]
mod shards;
#[cfg(feature = "second-tier")]
mod slow_disks;
#[cfg(feature = "second-tier")]
mod stalls;
#[cfg(feature = "second-tier")]
mod tls;
#[cfg(feature = "second-tier")]
mod undo;
#[cfg(feature = "second-tier")]
mod upgrade;

/// Options for a data directory with few, small files.
const SMALL: &[&str] =
    &["--segments", "8", "--log-file-mb", "2", "--max-value-mb", "1", "--checkpoint-seconds", "3600"];
