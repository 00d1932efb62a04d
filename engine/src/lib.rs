//! The storage engine of Skink: the state of one replica on one data directory.
//!
//! [`command`] defines the operations and their semantics. Segment files hold the state, and the
//! write-ahead log ([`wal`]) holds the commands since the last checkpoint. [`engine`] combines them in a data
//! [`directory`]. All disk access goes through [`env`](mod@env). This crate knows nothing about networking or
//! replication protocols.
//!
//! Each module imports only from the rows below it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `testing` | Test support and fuzz targets (feature `testing`) |
//! | [`engine`] | The parts of an open data directory and their lock order; startup; restore |
//! | `maintenance` | Compaction, the expiry scan and the removal of obsolete files |
//! | [`eviction`] | The size of the cache, and the choice of the keys to evict |
//! | [`backup`] | Backups, the archive for point-in-time restore, and verification |
//! | `checkpoint` | Writing, retaining, receiving and installing checkpoints |
//! | `pacing` | Storage debt, reserves of free space and writeback |
//! | `store` | The live state: command execution, cuts and pinned reads |
//! | [`directory`] | The data directory, with its catalog, label and manifests |
//! | `segment`, [`wal`] | Hash partitions of the state; the write-ahead log |
//! | `files` | Atomic writes, grouped syncs and header pages |
//! | [`env`](mod@env) | Real and simulated disks and clocks |
//! | [`command`], [`error`], [`key`], [`position`], [`version`] | The modules of [`skink_commands`] |
//!
//! # Example
//!
//! ```
//! use skink_engine::command::{Command, Context, DEFAULT_MAX_VALUE_LEN, Put, PutMode, Reply};
//! use skink_engine::engine::{Engine, EngineOptions};
//! use skink_engine::env::Environment;
//! use skink_engine::key::{Key, Space};
//! use skink_engine::position::Instance;
//!
//! let directory = tempfile::tempdir()?;
//! let options = EngineOptions { segments: 4, ..EngineOptions::default() };
//! let (engine, _opened) = Engine::open(Environment::real(), &directory.path().join("data"), options)?;
//!
//! // The caller orders the commands, and gives each a revision and a time.
//! let (revision, now_ms) = (Instance::ZERO.next().revision(0), 1_700_000_000_000);
//! let context = Context { revision, now_ms, max_value_len: DEFAULT_MAX_VALUE_LEN };
//! let put = Command::new(Space::DEFAULT, Put::new(PutMode::Upsert, "greeting", "hello"));
//! assert_eq!(engine.store().execute(&put, context)?, Reply::Written(revision));
//!
//! let key = Key::new(Space::DEFAULT, b"greeting");
//! let value = engine.store().read(key, now_ms, |stored| stored.map(|stored| stored.value.to_vec()))?;
//! assert_eq!(value, Some(b"hello".to_vec()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Executing a command does not make it durable: the caller appends it to the WAL first, or takes a checkpoint later.

pub mod backup;
mod checkpoint;
pub mod directory;
pub mod engine;
pub mod env;
pub mod eviction;
mod files;
mod maintenance;
mod pacing;
mod segment;
mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod wal;

pub use segment::{SegmentCut, SpaceCount, SpaceCounts, Totals};
pub use skink_commands::{command, error, key, position, version};
