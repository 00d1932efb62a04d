//! The files of `skink export` and `skink import`: JSON lines or CSV, with one row per key, or several for a large
//! collection. Both also take RDB files, and an export can be a list of Redis commands.
//!
//! `docs/reference/import-export.md` specifies the fields. Every row has the same shape, so that other tools need not
//! skip a trailer. Instead, each row has a running checksum, and the last one is marked. That locates corruption, and
//! reveals a file that was cut between two rows.

mod columns;
mod csv;
mod elements;
mod formula;
mod json;
mod lines;
pub mod pages;
pub mod payload;
mod rdb;
mod rdb_writer;
mod reader;
mod rebuild;
mod resp;
mod row;
mod table;
mod template;
mod writer;

pub use elements::{CHUNK_WEIGHT, Element, weight};
pub use formula::{is_formula, needs_quotes};
pub use lines::{Place, ReadError, is_redis_data};
pub use rdb::{Found, RdbReader, describe_key};
pub use rdb_writer::RdbWriter;
pub use reader::{ReadOptions, Reader};
pub use rebuild::{Rebuild, Request, field_expiry, owned};
pub use row::check_lengths;
pub use template::KeyTemplate;
pub use writer::Writer;

use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use skink_commands::key::{Space, ValueType};

/// The syntax of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One JSON object per line.
    #[value(alias = "json")]
    Jsonl,
    /// Comma-separated values with a header line.
    Csv,
    /// Commands for `redis-cli --pipe`.
    Resp,
    /// A snapshot of Redis or Valkey, such as dump.rdb.
    Rdb,
}

impl Format {
    /// Parses a `--format` option that accepts `offered`, and answers the name of another known format with `advice`.
    pub fn parser(offered: &'static [Format], advice: &'static str) -> impl TypedValueParser<Value = Format> {
        let others = ["resp", "rdb", "aof"].map(|name| PossibleValue::new(name).hide(true));
        PossibleValuesParser::new(offered.iter().filter_map(Format::to_possible_value).chain(others)).try_map(
            move |name| Format::from_str(&name, true).ok().filter(|format| offered.contains(format)).ok_or(advice),
        )
    }
}

/// A key with its value and expiry, or a function library.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The database, if one is named.
    pub database: Option<Space>,
    /// The key, or the name of the library.
    pub key: Vec<u8>,
    /// The value.
    pub value: Value,
    /// The expiry in milliseconds since the Unix epoch, from 1 to `i64::MAX`.
    pub expires_at_ms: Option<u64>,
}

impl Record {
    /// Returns whether the key has expired at a time in milliseconds since the Unix epoch.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }
}

/// What one row holds of a key's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A whole string.
    String(Vec<u8>),
    /// Some or all of a collection.
    Part(Part),
    /// The source of a function library, which belongs to no database.
    Library(Vec<u8>),
}

/// Consecutive elements of a collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The collection's type.
    pub value_type: ValueType,
    /// The part's position, counted from 1.
    pub number: u64,
    /// Whether the collection ends here.
    pub is_last: bool,
    /// At least one element.
    pub elements: Vec<Element>,
}

/// Divides the elements of a collection into parts of about [`CHUNK_WEIGHT`].
pub struct Parts {
    open: Part,
    weight: usize,
}

impl Parts {
    /// Starts the first part.
    pub fn new(value_type: ValueType) -> Parts {
        Parts { open: Part { value_type, number: 1, is_last: false, elements: Vec::new() }, weight: 0 }
    }

    /// Adds an element. Returns the part before it, if it does not fit in that.
    pub fn add(&mut self, element: Element) -> Option<Part> {
        let full = (self.weight > 0 && self.weight + weight(&element) > CHUNK_WEIGHT).then(|| {
            self.weight = 0;
            let next = Part { number: self.open.number + 1, elements: Vec::new(), ..self.open };
            std::mem::replace(&mut self.open, next)
        });
        self.weight += weight(&element);
        self.open.elements.push(element);
        full
    }

    /// Returns the last part, which is empty if no element was added.
    pub fn finish(self) -> Part {
        Part { is_last: true, ..self.open }
    }
}

impl Value {
    /// Returns whether this is its key's first row.
    pub fn is_first(&self) -> bool {
        matches!(self, Value::String(_) | Value::Library(_) | Value::Part(Part { number: 1, .. }))
    }

    /// Returns whether this is its key's last row.
    pub fn is_last(&self) -> bool {
        matches!(self, Value::String(_) | Value::Library(_) | Value::Part(Part { is_last: true, .. }))
    }

    /// Returns about how many bytes of memory it takes.
    pub fn weight(&self) -> usize {
        match self {
            Value::String(bytes) | Value::Library(bytes) => bytes.len(),
            Value::Part(part) => part.elements.iter().map(weight).sum(),
        }
    }
}

#[cfg(test)]
mod tests;
