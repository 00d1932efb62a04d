//! The environment: disk, clock and randomness behind traits.
//!
//! All of the engine's file operations go through [`Disk`], [`DiskFile`] and the mappings in [`map`], including writes
//! through memory, file growth and flushes. The simulated disk therefore sees all of them, and a simulated power cut
//! can lose exactly the data that was not made durable.

mod buffer;
mod limits;
pub mod map;
mod mapped;
mod owner;
pub mod read_errors;
mod real;
pub mod sim;

pub use buffer::BlockBuffer;
pub use limits::Limits;
pub use real::{RealDisk, SystemClock};
pub use skink_commands::error::is_disk_full;
pub use skink_commands::memory;

use crate::version::ClusterVersion;
use map::{Appender, PrivateBytes};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// An existing file, read-only.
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

/// File or directory metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Length in bytes.
    pub len: u64,
    /// Disk space used, in bytes.
    pub allocated: u64,
    /// Number of hard links.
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
    /// Returns the metadata of a path, or `NotFound`.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    /// Returns the sorted names in a folder.
    fn list(&self, folder: &Path) -> io::Result<Vec<String>>;
    /// Creates a folder and any missing ancestors.
    fn create_folder(&self, path: &Path) -> io::Result<()>;
    /// Renames a file or folder, replacing any existing target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Unlinks a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty folder.
    fn remove_folder(&self, path: &Path) -> io::Result<()>;
    /// Makes a folder's entries durable.
    fn sync_folder(&self, path: &Path) -> io::Result<()>;
    /// Takes an exclusive inter-process lock, held until the returned guard is dropped. Fails with `WouldBlock` if
    /// another process holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// Keeps other processes from taking that lock, without creating or writing anything; `WouldBlock` if one of them
    /// holds it.
    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.lock(path)
    }
    /// Returns the boot id, if known. Unsynced writes are preserved as long as it stays the same.
    fn boot(&self) -> Option<u64> {
        None
    }
    /// Returns the process's limits on file sizes and mappings.
    fn limits(&self) -> Limits {
        Limits::NONE
    }
    /// Returns the bytes available to this process on the file system of `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Returns the size of that file system, in bytes.
    fn total_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Calls `job` for each number below `count`, concurrently if possible, so that their syncs can share one disk
    /// cache flush.
    fn at_once(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        (0..count).for_each(job);
    }

    /// Reads a whole file. Fails if it is longer than `max_len` bytes.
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
    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills the buffer from `offset`. Fails with `UnexpectedEof` past the end.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes at an offset.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the file's length and all writes durable, including writes through mappings.
    fn sync_data(&self) -> io::Result<()>;
    /// Writes back a range's dirty pages. This shortens a later `sync_data` but guarantees no durability.
    fn write_back(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Allocates zeroed space up to `len`. A full disk is reported here rather than on a later write (S4).
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Brings an allocated range without data into the page cache, where it may become one unit of writeback. Its
    /// contents are unspecified afterwards. It must not be longer than 64 KiB.
    fn populate(&self, range: Range<u64>) -> io::Result<()>;
    /// Returns the free bytes on the file's disk.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Sets the file's length. Shrinking fails with `ResourceBusy` if this process has the file mapped under any name,
    /// because reading the truncated part would kill the process. Growing adds a hole, which takes no disk space.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Frees the disk space of a range, which then reads as zeros; the length stays. `ResourceBusy` if this process has
    /// the file mapped, `Unsupported` if the file system has no holes.
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()>;
    /// Maps the file for appending. `tail` is the end of its data, and it may grow to `capacity` bytes.
    fn map_append(self: Arc<Self>, capacity: u64, tail: u64) -> io::Result<Appender>;
    /// Maps the whole file copy-on-write.
    fn map_private(&self) -> io::Result<PrivateBytes>;
    /// Returns the underlying OS file, if any, for use in a mapping ([`Appender::lay`]).
    fn real(&self) -> Option<&std::fs::File> {
        None
    }
}

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// Returns the milliseconds since 1970-01-01 UTC.
    fn now_ms(&self) -> u64;
    /// Returns monotonic time since an arbitrary point, for measuring durations.
    fn elapsed(&self) -> Duration;

    /// Returns the machine's own time since 1970-01-01 UTC. In a cluster, [`Clock::now_ms`] may differ from it.
    fn system_time(&self) -> Duration {
        Duration::from_millis(self.now_ms())
    }

    /// Returns [`Clock::system_time`] in milliseconds.
    fn system_ms(&self) -> u64 {
        u64::try_from(self.system_time().as_millis()).unwrap_or(0)
    }

    /// Returns whether data may be deleted because of [`Clock::now_ms`]. A replica first compares it with its peers'.
    fn is_trusted(&self) -> bool {
        true
    }
}

/// The disk, clock and random source that the engine uses, and the release that it acts as.
#[derive(Clone)]
pub struct Environment {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Source of random numbers for identities and seeds.
    pub random: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The newest supported cluster version. In tests, replicas of different releases share a process.
    pub supported_version: ClusterVersion,
}

impl Environment {
    /// Returns the operating system's environment.
    pub fn real() -> Environment {
        Environment {
            disk: Arc::new(RealDisk),
            clock: Arc::new(SystemClock),
            random: Arc::new(rand::random::<u64>),
            supported_version: ClusterVersion::supported(),
        }
    }
}
