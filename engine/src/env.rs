//! The environment: disk, clock and randomness behind traits.
//!
//! Everything that the engine does to files goes through [`Disk`], [`DiskFile`] and the maps of
//! [`map`], also writes through memory, growth and flushes, so that the simulated disk sees them all
//! and a simulated power cut loses exactly what was not made durable.

mod buffer;
mod limits;
pub mod map;
mod mapped;
mod owner;
mod real;
pub mod sim;

pub use buffer::BlockBuffer;
pub use limits::Limits;
pub use real::{RealDisk, SystemClock};

use map::{Appender, PrivateBytes};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// An existing file, to read.
    Read,
    /// An existing file, to read and write.
    ReadWrite,
    /// A new file, to read and write; it must not exist.
    CreateNew,
    /// An existing file whose writes are durable when they return. Offsets and lengths of its reads
    /// and writes, and the addresses of the buffers, must be multiples of [`BLOCK`]: see [`BlockBuffer`].
    Durable,
}

/// Unit of durable writes, in bytes.
pub const BLOCK: usize = 4096;

/// What is known of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Length in bytes.
    pub len: u64,
    /// Bytes that the file takes on the disk.
    pub allocated: u64,
    /// How many names the file has.
    pub links: u64,
    /// Modification time in whole seconds since 1970, if the file system keeps one.
    pub modified_s: Option<i64>,
    /// Whether it is a folder.
    pub is_folder: bool,
}

/// A file system.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>>;
    /// What is at a path; `NotFound` where nothing is.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    /// Names in a folder, sorted.
    fn list(&self, folder: &Path) -> io::Result<Vec<String>>;
    /// Creates a folder and the ones above it where they are missing.
    fn create_folder(&self, path: &Path) -> io::Result<()>;
    /// Gives a file or folder another name, in place of what had it.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Gives a file a second name.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file's name.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty folder.
    fn remove_folder(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a folder durable.
    fn sync_folder(&self, path: &Path) -> io::Result<()>;
    /// Takes a lock that one process at a time can have, for as long as the answer lives; `WouldBlock` where another has it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// Keeps other processes from taking that lock, without creating or writing anything; `WouldBlock` if one of them holds it.
    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.lock(path)
    }
    /// What tells one run of the machine from another, if that is known: what was written and not synced is there as long
    /// as it is the same.
    fn boot(&self) -> Option<u64> {
        None
    }
    /// The limits of the process on file sizes and mappings.
    fn limits(&self) -> Limits {
        Limits::NONE
    }
    /// Bytes that are free for this process where the path is.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Calls `job` with each number below `count`, at the same time where that can be: the disk then empties its cache once for the syncs of all.
    fn at_once(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        (0..count).for_each(job);
    }

    /// A whole file; refused above `max_len` bytes.
    fn read(&self, path: &Path, max_len: u64) -> io::Result<Vec<u8>> {
        let file = self.open(path, Open::Read)?;
        let len = file.len()?;
        if len > max_len {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{len} bytes, more than {max_len}")));
        }
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }
}

/// An open file.
#[allow(clippy::len_without_is_empty, reason = "a file's length is an operation that can fail")]
pub trait DiskFile: Send + Sync {
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills the buffer from an offset on; `UnexpectedEof` past the end.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes at an offset.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all that was written durable, through the file or its maps, and the length.
    fn sync_data(&self) -> io::Result<()>;
    /// Writes a part back, through the file or its maps: it shortens a later `sync_data`, and promises nothing.
    fn write_back(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Makes room up to this length, as zeros; a full disk is an error here and nowhere later (S4).
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Free bytes of the disk that it is on.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Cuts the file to this length. `ResourceBusy` where it would get shorter and this process has it mapped, under whatever
    /// name: reading what was cut off would end the process. A greater length adds a hole, which takes no disk space.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Frees the disk space of a range, which then reads as zeros; the length stays. `ResourceBusy` if this process has the
    /// file mapped, `Unsupported` if the file system has no holes.
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()>;
    /// Maps the file to append to, with `tail` as the end of what is in it, for a file that may grow to `capacity` bytes.
    fn map_append(self: Arc<Self>, capacity: u64, tail: u64) -> io::Result<Appender>;
    /// Maps the whole file so that changes stay in memory.
    fn map_private(&self) -> io::Result<PrivateBytes>;
    /// The system's file, whose pages can stand for those of another one ([`Appender::lay`]).
    fn real(&self) -> Option<&std::fs::File> {
        None
    }
}

/// The time.
pub trait Clock: Send + Sync + 'static {
    /// Milliseconds since 1970-01-01 UTC.
    fn now_ms(&self) -> u64;
    /// Time since some moment in the past. It never goes back, whatever the clock is set to: for measuring.
    fn elapsed(&self) -> Duration;
}

/// All of it.
#[derive(Clone)]
pub struct Environment {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Where random numbers (identities, seeds) come from.
    pub random: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl Environment {
    /// The real one.
    pub fn real() -> Environment {
        Environment { disk: Arc::new(RealDisk), clock: Arc::new(SystemClock), random: Arc::new(rand::random::<u64>) }
    }
}

/// Whether the error says that the disk, or the user's part of it, is full.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge)
}
