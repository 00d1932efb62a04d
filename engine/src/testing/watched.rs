//! A simulated disk that calls a hook before selected operations.

use crate::env::sim::SimDisk;
use crate::env::{Disk, DiskFile, Metadata, Open};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The operation about to be performed on a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Touch {
    /// Opening the file in this mode.
    Open(Open),
    /// Removing the file.
    Remove,
    /// Renaming something to this path.
    Rename,
    /// Creating a hard link at this path.
    Link,
    /// Listing the folder.
    List,
    /// Syncing the folder.
    SyncFolder,
}

/// Wraps `disk` so that `look` is called before each [`Touch`] operation, which fails if `look` returns an error. The
/// hook may block and may use the disk itself.
pub fn watched(disk: SimDisk, look: impl Fn(&Path, Touch) -> io::Result<()> + Send + Sync + 'static) -> Arc<dyn Disk> {
    Arc::new(WatchedDisk { disk, look })
}

struct WatchedDisk<F> {
    disk: SimDisk,
    look: F,
}

impl<F: Fn(&Path, Touch) -> io::Result<()> + Send + Sync + 'static> Disk for WatchedDisk<F> {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        (self.look)(path, Touch::Open(how))?;
        self.disk.open(path, how)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        (self.look)(folder, Touch::List)?;
        self.disk.list(folder)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.disk.create_folder(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        (self.look)(to, Touch::Rename)?;
        self.disk.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        (self.look)(to, Touch::Link)?;
        self.disk.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        (self.look)(path, Touch::Remove)?;
        self.disk.remove_file(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_folder(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        (self.look)(path, Touch::SyncFolder)?;
        self.disk.sync_folder(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.disk.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.total_bytes(path)
    }
}
