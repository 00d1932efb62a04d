//! The write-ahead log (WAL): typed frames that become durable in append order.
//!
//! ```text
//! append, append, ... -> one buffer -> flush: one durable write -> durable position
//! ```
//!
//! Files have a fixed length, are preallocated, initially read as zeros, and are recycled. A position is a byte offset
//! across all files. Every flush is one *write* that starts at a block boundary and never touches a block of an earlier
//! write. A write starts only when everything before it is durable, so only the last write can be torn. Invalid data
//! followed by a later write is corruption, which is reported and never truncated away. So is an end below the
//! *watermark*, a durable position that is recorded in another file.
//!
//! A failed write poisons the WAL: the state of the disk is unknown, so nothing is retried.

mod file;
mod frame;
mod index;
mod reader;
mod tail;
mod watermark;
mod writer;

#[cfg(test)]
mod tests;

pub use file::{LogFiles, LogOptions};
#[cfg(feature = "testing")]
pub(crate) use frame::{FrameHead, HEAD_LEN};
pub use frame::{FrameKind, MAX_FRAME_OVERHEAD};
pub use index::WalIndex;
#[cfg(feature = "testing")]
pub(crate) use index::around as index_around;
pub use reader::{BodyReader, Frame, LogScan, damaged, salvage, salvage_live, scan, scan_with};
pub use watermark::WatermarkWriter;
pub use writer::LogWriter;
