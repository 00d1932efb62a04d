//! The files of `skink export` and `skink import`: one row per key, as JSON lines or CSV.
//!
//! `docs/guide/export.md` specifies the fields. Every row has the same shape, so that other tools need not skip a
//! trailer. Instead, each row carries a running checksum, and the last one is marked. That locates corruption, and
//! reveals a file that was cut between two rows.

mod csv;
mod json;
mod lines;
mod reader;
mod row;
mod writer;

pub use lines::ReadError;
pub use reader::{ReadOptions, Reader};
pub use writer::Writer;

use clap::ValueEnum;
use skink_engine::key::Space;

/// The syntax of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One JSON object per line.
    #[value(alias = "json")]
    Jsonl,
    /// Comma-separated values with a header line.
    Csv,
}

/// A key with its value and expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The database, if one is named.
    pub database: Option<Space>,
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
    /// The expiry in milliseconds since the Unix epoch, from 1 to `i64::MAX`.
    pub expires_at_ms: Option<u64>,
}

#[cfg(test)]
mod tests;
