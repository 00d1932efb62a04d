//! The environment of the operating system.

use super::map::{Appender, Backing, MAX_POPULATE_STEP, PrivateBytes};
use super::mapped;
use super::{Clock, Disk, DiskFile, Limits, Metadata, Open, owner};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, FlockOperation};
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The file system of the operating system.
#[derive(Debug, Clone, Copy)]
pub struct RealDisk;

struct RealFile {
    file: fs::File,
    /// Present if each write must be followed by `fdatasync` (the file system refuses direct IO), and held for both.
    /// The kernel reports a failure to only one sync, which could otherwise be that of another thread.
    sync_each_write: Option<Mutex<()>>,
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = fs::OpenOptions::new();
        options.read(true);
        let mut sync_each_write = false;
        let file = match how {
            Open::Read => options.open(path),
            Open::ReadWrite => options.write(true).open(path),
            Open::CreateNew => owner::create_file(path),
            Open::Durable => {
                // Not rustix's `OFlags::DSYNC`, which has the value of `O_SYNC`. With that, each write also waits for a
                // journal commit that records the file's modification time.
                let flags = libc::O_DIRECT | libc::O_DSYNC;
                match options.write(true).custom_flags(flags).open(path) {
                    Err(error) if error.raw_os_error() == Some(rustix::io::Errno::INVAL.raw_os_error()) => {
                        sync_each_write = true;
                        options.custom_flags(0).open(path)
                    }
                    result => result,
                }
            }
        }?;
        Ok(Arc::new(RealFile { file, sync_each_write: sync_each_write.then(Mutex::default) }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let metadata = fs::symlink_metadata(path)?;
        Ok(Metadata {
            len: metadata.len(),
            allocated: metadata.blocks() * 512,
            links: metadata.nlink(),
            modified_s: Some(metadata.mtime()),
            is_folder: metadata.is_dir(),
        })
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(folder)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    fn boot(&self) -> Option<u64> {
        let id = fs::read("/proc/sys/kernel/random/boot_id").ok()?;
        Some(xxhash_rust::xxh3::xxh3_64(&id))
    }

    fn limits(&self) -> Limits {
        Limits::of_process()
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        owner::create_folder(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn at_once(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        thread::scope(|scope| {
            for number in 1..count {
                // Spawning fails if the process has reached its thread limit.
                if thread::Builder::new().name("skink-sync".into()).spawn_scoped(scope, move || job(number)).is_err() {
                    job(number);
                }
            }
            (0..count.min(1)).for_each(job);
        });
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = match owner::create_file(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs::OpenOptions::new().write(true).open(path),
            result => result,
        }?;
        lock_with_folder(Some(file), path, FlockOperation::NonBlockingLockExclusive)
    }

    fn lock_shared(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = match fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            result => Some(result?),
        };
        lock_with_folder(file, path, FlockOperation::NonBlockingLockShared)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }
}

/// Locks the lock file at `path`, and its folder.
fn lock_with_folder(file: Option<fs::File>, path: &Path, how: FlockOperation) -> io::Result<Box<dyn Send + Sync>> {
    file.iter().try_for_each(|file| rustix::fs::flock(file, how))?;
    // The lock file may be deleted and recreated while it is held. Some network file systems cannot lock directories.
    let folder = fs::File::open(path.parent().unwrap_or(Path::new("/")))?;
    match rustix::fs::flock(&folder, how) {
        Err(rustix::io::Errno::WOULDBLOCK) => Err(io::ErrorKind::WouldBlock.into()),
        _ => Ok(Box::new((file, folder))),
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let must_sync = self.sync_each_write.as_ref().map(Mutex::lock);
        self.file.write_all_at(bytes, offset)?;
        if must_sync.is_some() {
            // Never report this as a full disk, which callers retry: data lost by a failed sync is gone.
            self.file.sync_data().map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write_back(&self, offset: u64, len: u64) -> io::Result<()> {
        super::map::write_back(&self.file, offset, len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            Err(rustix::io::Errno::INTR) => self.allocate(len),
            Err(error) => Err(error.into()),
        }
    }

    fn populate(&self, range: Range<u64>) -> io::Result<()> {
        static ZEROS: [u8; MAX_POPULATE_STEP as usize] = [0; MAX_POPULATE_STEP as usize];
        self.file.write_all_at(&ZEROS[..(range.end - range.start) as usize], range.start)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.file)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        mapped::truncate(&self.file, len)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        if mapped::is_mapped(&self.file)? {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punch = || rustix::fs::fallocate(&self.file, flags, range.start, range.end - range.start);
        Ok(rustix::io::retry_on_intr(punch)?)
    }

    fn map_append(self: Arc<Self>, capacity: u64, tail: u64) -> io::Result<Appender> {
        let allocated = self.file.metadata()?.len();
        if tail > allocated {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("the file has {allocated} bytes, expected at least {tail}"),
            ));
        }
        let capacity = capacity.max(allocated);
        let backing = Backing::map(&self.file, allocated, capacity)?;
        Ok(Appender::new(backing, self, tail, allocated, capacity))
    }

    fn map_private(&self) -> io::Result<PrivateBytes> {
        PrivateBytes::map(&self.file)
    }

    fn real(&self) -> Option<&fs::File> {
        Some(&self.file)
    }
}

/// The clock of the operating system.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        self.system_ms()
    }

    fn system_time(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    fn elapsed(&self) -> Duration {
        static FIRST_ASKED: OnceLock<Instant> = OnceLock::new();
        FIRST_ASKED.get_or_init(Instant::now).elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::{DiskFile, RealFile};

    #[test]
    fn buffered_fallback_syncs_every_write() {
        // `/dev/null` accepts every write but cannot be synced.
        let null = || std::fs::OpenOptions::new().write(true).open("/dev/null").unwrap();
        assert!(RealFile { file: null(), sync_each_write: None }.write_all_at(b"bytes", 0).is_ok());
        assert!(
            RealFile { file: null(), sync_each_write: Some(super::Mutex::default()) }
                .write_all_at(b"bytes", 0)
                .is_err()
        );
    }
}
