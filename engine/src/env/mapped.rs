//! Which files this process has mapped. None of them is shortened: who reads a mapped page that was cut off ends with SIGBUS.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Device and inode, and how many maps there are of it.
static MAPPED: Mutex<BTreeMap<(u64, u64), usize>> = Mutex::new(BTreeMap::new());

fn identity(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

/// A file counts as mapped as long as this lives.
pub struct MappedFile((u64, u64));

impl MappedFile {
    /// To be called before it is mapped.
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

/// Whether this process has the file mapped, under any name.
pub(super) fn is_mapped(file: &File) -> io::Result<bool> {
    let identity = identity(file)?;
    Ok(MAPPED.lock().contains_key(&identity))
}

/// Gives a file another length. Refused as busy where it would get shorter and is mapped; whoever asks sees to it that nobody
/// begins to map it meanwhile.
pub(super) fn truncate(file: &File, len: u64) -> io::Result<()> {
    if is_mapped(file)? && len < file.metadata()?.len() {
        return Err(io::Error::from(io::ErrorKind::ResourceBusy));
    }
    file.set_len(len)
}
