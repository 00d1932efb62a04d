//! The write-ahead log (WAL): typed frames that become durable in append order.
//!
//! ```text
//! append, append, ... -> one buffer -> submit -> any thread performs the write -> complete -> durable position
//! ```
//!
//! Files have a fixed length, are preallocated, initially read as zeros, and are recycled. A position is a byte offset
//! across all files. Each *write* starts at a block boundary and never touches a block of an earlier one.
//!
//! Several writes can be in flight, so a crash can leave a *hole*: a torn or missing write before a complete one. Each
//! write therefore records how far the WAL was durable when it was submitted. Invalid data that a later write proves
//! durable is corruption, which is reported and never truncated away. So is an end below the *watermark*, a durable
//! position that is recorded in another file. Any other invalid data ends the WAL, and the writes after it are dropped
//! for good.
//!
//! A failed write poisons the WAL: the state of the disk is unknown, so nothing is retried.

mod file;
mod flaw;
mod frame;
mod index;
mod reader;
mod scan;
mod tail;
mod watermark;
mod write;
mod writer;

#[cfg(test)]
mod tests;

pub use file::{LogFiles, LogOptions};
#[cfg(feature = "testing")]
pub use flaw::Flaw;
#[cfg(feature = "testing")]
pub(crate) use frame::{FrameHead, HEAD_LEN};
pub use frame::{FrameKind, MAX_FRAME_OVERHEAD};
pub use index::WalIndex;
#[cfg(feature = "testing")]
pub(crate) use index::around as index_around;
pub use reader::{BodyReader, damaged};
pub use scan::{Frame, LogScan, salvage, salvage_live, scan, scan_with};
pub use watermark::WatermarkWriter;
pub use write::{CompletedWrite, PendingWrite, WriteSummary};
pub use writer::{LogWriter, MAX_WRITES_IN_FLIGHT};
