//! Tests of three real replica processes under kills, pauses, partitions, and lost, full or corrupt disks. Clients on
//! every replica check their acknowledged writes.
#![allow(clippy::unwrap_used, reason = "tests: a failure is a panic")]

mod amplification;
mod applications;
mod blocking;
mod client;
mod commands;
mod configuration;
mod counter;
mod damage;
mod deployment;
mod disaster;
mod disks;
mod divergence;
mod expiry;
mod full_disk;
mod group_commit;
mod guide;
mod hostile;
mod kills;
mod libraries;
mod load;
mod long_commands;
mod majority;
mod members;
mod memory;
mod namespaces;
mod parallelizers;
mod partitions;
mod pauses;
mod point_in_time;
mod pubsub;
mod recovery;
mod restarts;
mod restored;
mod scripts;
mod sentinel;
mod slow_reads;
mod stalls;
mod tls;
mod upgrade;

/// Options for a data directory with few, small files.
const SMALL: &[&str] =
    &["--segments", "8", "--log-file-mb", "2", "--max-value-mb", "1", "--checkpoint-seconds", "3600"];
