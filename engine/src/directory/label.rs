//! The label: opaque data that the replication layer stores in a data directory, even before the directory is
//! initialized.
//!
//! The file `LABEL` is replaced atomically, so a power loss leaves either the old or the new version. A directory that
//! contains only a label counts as empty, except as the target of a restore.

use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::files::page;
use std::io;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"SKINKLAB";
/// The label's file name.
pub(crate) const NAME: &str = "LABEL";
/// The maximum size of the label file, in bytes.
const MAX_LEN: u64 = 64 << 10;

/// Returns the path of a directory's label.
pub fn path_in(root: &Path) -> PathBuf {
    root.join(NAME)
}

/// Reads a directory's label, or returns `None` if it has none.
///
/// # Errors
/// Fails if another release wrote the label, on corruption, or on an IO error.
pub fn read(environment: &Environment, root: &Path) -> Result<Option<Vec<u8>>, Fault> {
    let path = path_in(root);
    match environment.disk.read(&path, MAX_LEN) {
        Ok(bytes) => page::decode(MAGIC, &bytes).map(Some).map_err(|error| error.into_fault(&path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Fault::reading(&path)(error)),
    }
}

/// Writes a directory's label durably, creating the directory if necessary.
///
/// # Errors
/// Fails on an IO error, leaving the previous label in place.
pub fn write(environment: &Environment, root: &Path, label: &[u8]) -> Result<(), Fault> {
    let disk = environment.disk.as_ref();
    if disk.metadata(root).is_err() {
        disk.create_folder(root).map_err(Fault::io("creating", root))?;
    }
    files::write_atomically(disk, &path_in(root), &page::encode(MAGIC, &label.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::{path_in, read, write};
    use crate::engine::{Engine, EngineOptions};
    use crate::env::sim::{SimClock, SimDisk};
    use crate::env::{Disk, Environment, Open};
    use std::path::Path;
    use std::sync::Arc;

    #[test]
    fn label_survives_creation_and_detects_corruption() {
        let disk = SimDisk::new(1, 1 << 30);
        let environment = Environment {
            disk: Arc::new(disk.clone()),
            clock: Arc::new(SimClock::default()),
            random: Arc::new(|| 1),
            ..Environment::real()
        };
        let root = Path::new("/data");
        assert_eq!(read(&environment, root).unwrap(), None);
        write(&environment, root, b"first").unwrap();
        write(&environment, root, b"second").unwrap();
        assert_eq!(read(&environment, root).unwrap().unwrap(), b"second");
        let options =
            EngineOptions { segments: 2, log_file_len: 1 << 20, max_value_len: 1 << 10, ..Default::default() };
        drop(Engine::open(environment.clone(), root, options).unwrap());
        drop(Engine::open(environment.clone(), root, options).unwrap());
        assert_eq!(read(&environment, root).unwrap().unwrap(), b"second");
        let file = disk.open(&path_in(root), Open::ReadWrite).unwrap();
        file.write_all_at(b"x", 20).unwrap();
        assert!(read(&environment, root).unwrap_err().to_string().contains("LABEL"));
    }
}
