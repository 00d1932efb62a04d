//! File system helpers: grouped syncs, atomic writes, copies and incremental removal.

pub(crate) mod page;

use crate::env::{BLOCK, Disk, DiskFile, Open};
use crate::error::Fault;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes freed per step. Freeing gigabytes at once stalls all syncs on the file system for tens of milliseconds.
const REMOVE_STEP: u64 = 4 << 20;

/// The size of the copy buffer, in bytes.
const COPY_STEP: usize = 1 << 20;

/// The most files synced concurrently.
const SYNC_GROUP: usize = 16;

/// A group of files that are synced concurrently. Each sync waits for a disk cache flush, and thus for the WAL's
/// writes: 1 to 2 ms under load, however little it writes. The files of a group share that wait.
pub(crate) struct SyncGroup<'d> {
    disk: &'d dyn Disk,
    files: Vec<(PathBuf, Arc<dyn DiskFile>)>,
}

impl<'d> SyncGroup<'d> {
    pub(crate) fn new(disk: &'d dyn Disk) -> SyncGroup<'d> {
        SyncGroup { disk, files: Vec::new() }
    }

    /// Opens a file and adds it to the group.
    pub(crate) fn open(&mut self, path: PathBuf, how: Open) -> Result<Arc<dyn DiskFile>, Fault> {
        let file = self.disk.open(&path, how).map_err(Fault::io("opening", &path))?;
        self.files.push((path, Arc::clone(&file)));
        Ok(file)
    }

    /// Returns whether the group is full and should be synced.
    pub(crate) fn is_full(&self) -> bool {
        self.files.len() >= SYNC_GROUP
    }

    /// Syncs all files and empties the group.
    pub(crate) fn sync(&mut self) -> Result<(), Fault> {
        let group = std::mem::take(&mut self.files);
        each_at_once(self.disk, &group, |(path, file)| file.sync_data().map_err(Fault::sync(path)))
    }
}

/// Runs a blocking IO job on each item, concurrently if the disk supports that. Waits for all of them and returns the
/// fault of the first item that failed.
pub(crate) fn each_at_once<T: Sync>(
    disk: &dyn Disk,
    items: &[T],
    job: impl Fn(&T) -> Result<(), Fault> + Sync,
) -> Result<(), Fault> {
    let faults = Mutex::new(BTreeMap::new());
    disk.at_once(items.len(), &|number| {
        if let Err(fault) = job(&items[number]) {
            faults.lock().insert(number, fault);
        }
    });
    faults.into_inner().into_values().next().map_or(Ok(()), Err)
}

/// A fallible IO task.
pub(crate) type Job<'j> = &'j (dyn Fn() -> Result<(), Fault> + Sync);

/// Runs independent jobs with [`each_at_once`].
pub(crate) fn all_at_once(disk: &dyn Disk, jobs: &[Job<'_>]) -> Result<(), Fault> {
    each_at_once(disk, jobs, |job| job())
}

/// Removes a file. If this is its last link and it is not mapped, truncates it in steps first to avoid stalling syncs.
///
/// # Errors
/// Fails on an IO error. A missing file is not an error.
pub fn remove_incrementally(disk: &dyn Disk, path: &Path) -> Result<(), Fault> {
    let attempt = || -> io::Result<()> {
        let metadata = disk.metadata(path)?;
        if metadata.links == 1 && metadata.len > REMOVE_STEP {
            shorten(disk, path, metadata.len % REMOVE_STEP)?;
        }
        disk.remove_file(path)
    };
    match attempt() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(Fault::io("removing", path)),
    }
}

/// Deallocates a file from `offset` to its end, in steps. The length is kept, so a program that is copying the file
/// does not see it shrink. Returns `false` if the file is mapped or the file system does not support holes.
///
/// # Errors
/// Fails on an IO error.
pub fn free_tail(disk: &dyn Disk, path: &Path, offset: u64) -> Result<bool, Fault> {
    let attempt = || -> io::Result<()> {
        let file = disk.open(path, Open::ReadWrite)?;
        let (first, mut end) = (offset.next_multiple_of(BLOCK as u64), file.len()?);
        while end > first {
            let start = ((end - 1) / REMOVE_STEP * REMOVE_STEP).max(first);
            file.punch_hole(start..end)?;
            end = start;
        }
        Ok(())
    };
    match attempt() {
        Err(error) if matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::Unsupported) => Ok(false),
        result => result.map(|()| true).map_err(Fault::io("freeing the end of", path)),
    }
}

fn shorten(disk: &dyn Disk, path: &Path, len: u64) -> io::Result<()> {
    let file = disk.open(path, Open::ReadWrite)?;
    let mut present = file.len()?;
    while present > len {
        present = present.saturating_sub(REMOVE_STEP).max(len);
        match file.truncate(present) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => break,
            result => result?,
        }
    }
    Ok(())
}

/// Replaces a small file atomically and durably, by writing and syncing a temporary file and renaming it.
///
/// # Errors
/// Fails on an IO error. On a full disk, the previous file stays in place.
pub fn write_atomically(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<(), Fault> {
    write_atomically_with(disk, path, bytes, |_, _| Ok(()))
}

/// Like [`write_atomically`], but calls `adjust` with the temporary file and its path before syncing it.
pub(crate) fn write_atomically_with(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    adjust: impl Fn(&dyn DiskFile, &Path) -> io::Result<()>,
) -> Result<(), Fault> {
    let new_path = path.with_extension("new");
    let write = || -> io::Result<Arc<dyn DiskFile>> {
        match disk.remove_file(&new_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = disk.open(&new_path, Open::CreateNew)?;
        file.write_all_at(bytes, 0)?;
        adjust(file.as_ref(), &new_path)?;
        Ok(file)
    };
    let file = write().map_err(Fault::io("writing", path))?;
    file.sync_data().map_err(Fault::sync(&new_path))?;
    disk.rename(&new_path, path).map_err(Fault::io("renaming", &new_path))?;
    let folder = path.parent().unwrap_or(Path::new("/"));
    disk.sync_folder(folder).map_err(Fault::sync(folder))
}

/// Creates a folder durably, unless it exists.
pub(crate) fn ensure_folder(disk: &dyn Disk, folder: &Path) -> Result<(), Fault> {
    match disk.metadata(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => return result.map(drop).map_err(Fault::io("inspecting", folder)),
    }
    disk.create_folder(folder).map_err(Fault::io("creating", folder))?;
    // Sync the parent: losing the folder's entry would also lose the synced files in it.
    let parent = folder.parent().unwrap_or(Path::new("/"));
    disk.sync_folder(parent).map_err(Fault::sync(parent))
}

/// Removes a folder and the files in it, if it exists.
///
/// # Errors
/// Fails on an IO error.
pub fn remove_folder(disk: &dyn Disk, folder: &Path) -> Result<(), Fault> {
    let names = match disk.list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result.map_err(Fault::io("listing", folder))?,
    };
    names.iter().try_for_each(|name| remove_incrementally(disk, &folder.join(name)))?;
    disk.remove_folder(folder).map_err(Fault::io("removing", folder))
}

/// Removes a file, or a folder with everything below it, if it exists. Links are not followed.
pub(crate) fn remove_tree(disk: &dyn Disk, path: &Path) -> Result<(), Fault> {
    match disk.metadata(path) {
        Ok(metadata) if metadata.is_folder => {
            let names = disk.list(path).map_err(Fault::io("listing", path))?;
            names.iter().try_for_each(|name| remove_tree(disk, &path.join(name)))?;
            disk.remove_folder(path)
        }
        Ok(_) => disk.remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
    .map_err(Fault::io("removing", path))
}

/// An open file and its path at the time it was opened.
pub(crate) type OpenFile = (PathBuf, Arc<dyn DiskFile>);

/// Opens a file for reading.
pub(crate) fn open(disk: &dyn Disk, path: PathBuf) -> Result<OpenFile, Fault> {
    let file = disk.open(&path, Open::Read).map_err(Fault::io("opening", &path))?;
    Ok((path, file))
}

/// Copies a file and syncs the copy.
pub(crate) fn copy(disk: &dyn Disk, (from, source): &OpenFile, to: &Path) -> Result<(), Fault> {
    let len = source.len().map_err(Fault::reading(from))?;
    let target = disk.open(to, Open::CreateNew).map_err(Fault::io("creating", to))?;
    allocate_copy(target.as_ref(), len, to)?;
    let mut buffer = vec![0; COPY_STEP.min(usize::try_from(len).unwrap_or(COPY_STEP))];
    let mut at = 0;
    while at < len {
        let step = (len - at).min(buffer.len() as u64) as usize;
        source.read_exact_at(&mut buffer[..step], at).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Fault::corrupt(from, at, format!("the file is shorter than {len} bytes")),
            _ => Fault::reading(from)(error),
        })?;
        target.write_all_at(&buffer[..step], at).map_err(Fault::io("writing", to))?;
        at += step as u64;
    }
    target.sync_data().map_err(Fault::sync(to))
}

/// Preallocates a copy if the file system supports it. Some backup targets do not, which is safe because the copy is
/// not written through a memory map.
pub(crate) fn allocate_copy(file: &dyn DiskFile, len: u64, path: &Path) -> Result<(), Fault> {
    match file.allocate(len) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
        result => result.map_err(Fault::io("extending", path)),
    }
}

#[cfg(test)]
mod tests {
    use super::{REMOVE_STEP, SyncGroup, free_tail, remove_incrementally};
    use crate::env::sim::SimDisk;
    use crate::env::{Disk, Open, RealDisk};
    use std::path::Path;

    /// A range read may still be running after its file was replaced and the last checkpoint referencing it was
    /// removed.
    #[test]
    fn mapped_file_stays_readable_after_removal() {
        let folder = tempfile::tempdir().unwrap();
        let sim = SimDisk::new(1, 4 * REMOVE_STEP as usize);
        sim.create_folder(folder.path()).unwrap();
        what_is_mapped_stays(&RealDisk, folder.path());
        what_is_mapped_stays(&sim, folder.path());
    }

    fn what_is_mapped_stays(disk: &dyn Disk, folder: &Path) {
        let path = folder.join("file");
        let file = disk.open(&path, Open::CreateNew).unwrap();
        let len = 2 * REMOVE_STEP + 4096;
        file.allocate(len).unwrap();
        file.write_all_at(b"last", len - 4).unwrap();
        let reader = file.map_append(len, len).unwrap().reader();
        assert!(!free_tail(disk, &path, 4096).unwrap());
        disk.hard_link(&path, &folder.join("other")).unwrap();
        remove_incrementally(disk, &path).unwrap();
        remove_incrementally(disk, &folder.join("other")).unwrap();
        assert_eq!(reader.get(len - 4, 4), Some(&b"last"[..]));
        assert!(disk.list(folder).unwrap().is_empty());
    }

    #[test]
    fn sync_group_reports_failing_file() {
        let folder = tempfile::tempdir().unwrap();
        let mut group = SyncGroup::new(&RealDisk);
        group.open(folder.path().join("before"), Open::CreateNew).unwrap();
        group.open("/dev/null".into(), Open::ReadWrite).unwrap();
        group.open(folder.path().join("after"), Open::CreateNew).unwrap();
        let fault = group.sync().unwrap_err();
        assert!(!fault.is_transient() && fault.to_string().contains("syncing /dev/null"), "{fault}");
    }

    #[test]
    fn free_tail_keeps_file_length() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let file = RealDisk.open(&path, Open::CreateNew).unwrap();
        file.allocate(3 * REMOVE_STEP).unwrap();
        drop(file.clone().map_append(3 * REMOVE_STEP, 0).unwrap());
        assert!(free_tail(&RealDisk, &path, 5).unwrap());
        let metadata = RealDisk.metadata(&path).unwrap();
        assert!(metadata.len == 3 * REMOVE_STEP && metadata.allocated < REMOVE_STEP, "{metadata:?}");
    }
}
