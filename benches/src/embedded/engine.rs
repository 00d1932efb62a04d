//! The interface of the embedded engines. All but Skink need the `competitors` feature.
//!
//! Every contender is configured fairly: uncompressed values, an equally large cache if the engine has its own, and the
//! cheapest durable write that the engine documents.
//!
//! | engine | a write without sync | a durable write |
//! | --- | --- | --- |
//! | Skink | a command on the engine | a batch of one command through the log |
//! | sled | `insert` (synced in the background every 500 ms) | `insert`, `flush` |
//! | redb | a transaction with `Durability::None` | a transaction with `Durability::Immediate` |
//! | fjall | `insert` | `insert`, `persist(SyncAll)` |
//! | LMDB | a transaction under `NO_SYNC` and `WRITE_MAP` | a transaction with default flags |
//!
//! To add an engine, write a file with an `open` function and an implementation of [`Embedded`], and list it in
//! [`ENGINES`].

use super::skink;
#[cfg(feature = "competitors")]
use super::{fjall, lmdb, redb, sled};
use std::error::Error;
use std::path::Path;
use thiserror::Error as ThisError;

/// A call to an engine failed.
#[derive(Debug, ThisError)]
#[error("{engine}: {source}")]
pub struct EngineError {
    engine: &'static str,
    source: Box<dyn Error + Send + Sync>,
}

impl EngineError {
    /// Returns a function for `map_err` that adds the engine's name.
    pub fn of<E: Into<Box<dyn Error + Send + Sync>>>(engine: &'static str) -> impl Fn(E) -> Self {
        move |source| Self { engine, source: source.into() }
    }
}

/// How an engine is opened.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Whether `put` returns only when the update survives a power failure.
    pub durable: bool,
    /// Total size of the keys and values, for engines that must reserve space.
    pub live_bytes: u64,
    /// The engine's own cache, where it has one.
    pub cache_bytes: u64,
}

impl Options {
    /// Options for this much data, with a cache that holds 1 GiB.
    pub fn new(live_bytes: u64, durable: bool) -> Self {
        Self { durable, live_bytes, cache_bytes: 1 << 30 }
    }
}

/// An engine within this process, used from several threads. Dropping it closes it cleanly.
pub trait Embedded: Send + Sync {
    /// Writes one key, with the durability that the engine was opened with.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), EngineError>;

    /// Bulk-loads keys in whatever way suits the engine. The writes need not be durable.
    fn put_many(&self, pairs: &[([u8; 8], Vec<u8>)]) -> Result<(), EngineError> {
        pairs.iter().try_for_each(|(key, value)| self.put(key, value))
    }

    /// Replaces the content of `value` by that of the key. Returns false if there is no such key.
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, EngineError>;

    /// Makes everything written so far durable.
    fn flush(&self) -> Result<(), EngineError>;
}

/// Opens or creates an engine's data in an existing folder.
pub type Open = fn(&Path, &Options) -> Result<Box<dyn Embedded>, EngineError>;

/// An embedded contender.
#[derive(Debug)]
pub struct Engine {
    /// Its name in arguments and reports.
    pub name: &'static str,
    /// How to open it.
    pub open: Open,
}

/// The engines that are compiled in.
pub const ENGINES: &[Engine] = &[
    Engine { name: "skink", open: skink::open },
    #[cfg(feature = "competitors")]
    Engine { name: "sled", open: sled::open },
    #[cfg(feature = "competitors")]
    Engine { name: "redb", open: redb::open },
    #[cfg(feature = "competitors")]
    Engine { name: "fjall", open: fjall::open },
    #[cfg(feature = "competitors")]
    Engine { name: "lmdb", open: lmdb::open },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_engine_persists_its_writes() {
        for engine in ENGINES {
            let folder = tempfile::tempdir().unwrap();
            let mut value = vec![9; 3];
            for durable in [false, true] {
                let open = (engine.open)(folder.path(), &Options::new(1 << 20, durable)).unwrap();
                let number = u8::from(durable);
                assert!(!open.get(&[number; 8], &mut value).unwrap(), "{}", engine.name);
                open.put(&[number; 8], &[number; 1024]).unwrap();
                open.put_many(&[([number + 10; 8], vec![number; 10]), ([number + 20; 8], vec![])]).unwrap();
                assert!(open.get(&[number; 8], &mut value).unwrap());
                assert_eq!(value, [number; 1024], "{}", engine.name);
                open.flush().unwrap();
            }
            let open = (engine.open)(folder.path(), &Options::new(1 << 20, false)).unwrap();
            for (key, expected) in
                [(0, vec![0; 1024]), (1, vec![1; 1024]), (10, vec![0; 10]), (11, vec![1; 10]), (21, vec![])]
            {
                assert!(open.get(&[key; 8], &mut value).unwrap(), "{}, key {key}", engine.name);
                assert_eq!(value, expected, "{}, key {key}", engine.name);
            }
        }
    }
}
