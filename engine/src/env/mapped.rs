//! Tracks the files that this process has mapped, so that none is truncated: reading a truncated page raises SIGBUS.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Number of mappings per (device, inode).
static MAPPED: Mutex<BTreeMap<(u64, u64), usize>> = Mutex::new(BTreeMap::new());

fn identity(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Marks a file as mapped until dropped.
pub struct MappedFile((u64, u64));

impl MappedFile {
    /// Registers a file. Call this before mapping it.
    pub(super) fn note(file: &File) -> io::Result<MappedFile> {
        let identity = identity(file)?;
        *MAPPED.lock().entry(identity).or_default() += 1;
        Ok(MappedFile(identity))
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        let mut mapped = MAPPED.lock();
        if let Some(count) = mapped.get_mut(&self.0) {
            *count -= 1;
            if *count == 0 {
                mapped.remove(&self.0);
            }
        }
    }
}

/// Returns whether this process has the file mapped, under any name.
pub(super) fn is_mapped(file: &File) -> io::Result<bool> {
    let identity = identity(file)?;
    Ok(MAPPED.lock().contains_key(&identity))
}

/// Sets a file's length. Shrinking a mapped file fails with `ResourceBusy`. The caller must ensure that the file is not
/// mapped concurrently.
pub(super) fn truncate(file: &File, len: u64) -> io::Result<()> {
    if is_mapped(file)? && len < file.metadata()?.len() {
        return Err(io::Error::from(io::ErrorKind::ResourceBusy));
    }
    file.set_len(len)
}
