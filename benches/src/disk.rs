//! The disk space and the page cache that a server's data directory occupies.

use rustix::fs::{Advice, fadvise};
use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Lists the files below `folder`, skipping what a running server removes meanwhile.
fn files(folder: &Path) -> Vec<(PathBuf, Metadata)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let entries = entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)));
    entries.flat_map(|(path, metadata)| if metadata.is_dir() { files(&path) } else { vec![(path, metadata)] }).collect()
}

/// Returns the bytes allocated to the files below `folder`. Holes do not count, and hard links count once.
pub fn allocated_bytes(folder: &Path) -> u64 {
    let mut seen = HashSet::new();
    files(folder).iter().filter(|(_, file)| seen.insert(file.ino())).map(|(_, file)| 512 * file.blocks()).sum()
}

/// Drops the files below `folder` from the page cache. No process may have them mapped.
pub fn evict(folder: &Path) -> io::Result<()> {
    for (path, _) in files(folder).iter().filter(|(_, metadata)| metadata.is_file()) {
        let file = File::open(path)?;
        // The kernel keeps dirty pages.
        file.sync_data()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Random;

    #[test]
    fn hard_links_count_once_and_holes_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let (path, mut random) = (|name| folder.path().join(name), Random::new(1));
        fs::create_dir_all(path("a/b")).unwrap();
        fs::write(path("a/file"), (0..1 << 20).map(|_| random.next_u64() as u8).collect::<Vec<_>>()).unwrap();
        fs::hard_link(path("a/file"), path("a/b/link")).unwrap();
        File::create(path("hole")).unwrap().set_len(8 << 20).unwrap();
        evict(folder.path()).unwrap();
        let bytes = allocated_bytes(folder.path());
        assert!((1 << 20..2 << 20).contains(&bytes), "{bytes}");
    }
}
