//! The storage engine of Skink: the state of one replica on one data directory.
//!
//! [`command`] defines the operations and [`evaluate`] their semantics. Segment files hold the state, and the
//! write-ahead log ([`wal`]) holds the commands since the last checkpoint. [`engine`] combines them in a data
//! [`directory`]. All disk access goes through [`env`](mod@env). This crate knows nothing about networking or
//! replication protocols.

pub mod archive;
mod backup;
pub mod catalog;
mod checkpoint;
pub mod command;
mod debt;
pub mod directory;
mod disk_space;
pub mod engine;
pub mod env;
pub mod error;
mod files;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod key;
pub mod label;
mod maintenance;
pub mod manifest;
mod page;
pub mod position;
mod segment;
mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod transfer;
pub mod verify;
pub mod wal;
mod writeback;

pub use backup::repository;
pub use segment::{SegmentCut, SpaceCount, SpaceCounts, Totals};
