//! The catalog: small, durable metadata entries ("facts"), stored by name. It is never used on the hot path.
//!
//! The catalog is a single file, `catalog/facts` (see `docs/reference/formats.md`), replaced atomically, so a
//! power loss leaves either the old or the new version. It is too small and changes too rarely to need an embedded
//! database.

use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::files::page;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"SKINKCAT";
/// The maximum file size accepted when reading, in bytes.
const MAX_LEN: u64 = 1 << 20;
/// The name of the entry that counts process starts.
const INCARNATION: &str = "incarnation";

type Facts = BTreeMap<String, Vec<u8>>;

/// The durable metadata of a data directory.
pub struct Catalog {
    environment: Environment,
    path: PathBuf,
    facts: Mutex<Facts>,
}

impl Catalog {
    /// Opens the catalog in `folder`, creating the folder if necessary. A missing file yields an empty catalog.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn open(environment: &Environment, folder: &Path) -> Result<Catalog, Fault> {
        files::ensure_folder(environment.disk.as_ref(), folder)?;
        Catalog::read_only(environment, folder)
    }

    /// Reads the catalog without creating its folder. Use the result only for [`Catalog::get`].
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn read_only(environment: &Environment, folder: &Path) -> Result<Catalog, Fault> {
        let path = path_in(folder);
        let facts = read(environment, &path)?;
        Ok(Catalog { environment: environment.clone(), path, facts: Mutex::new(facts) })
    }

    /// Checks that the catalog in `folder` has its file.
    ///
    /// # Errors
    /// Returns [`Fault::Corrupt`] if it is missing. Also fails on an IO error.
    pub fn check_exists(environment: &Environment, folder: &Path) -> Result<(), Fault> {
        let path = path_in(folder);
        match environment.disk.metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Fault::corrupt(&path, 0, "the file is missing"))
            }
            result => result.map(drop).map_err(Fault::io("inspecting", &path)),
        }
    }

    /// Durably creates the file if it is missing.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn ensure_file(&self) -> Result<(), Fault> {
        if self.environment.disk.metadata(&self.path).is_ok() { Ok(()) } else { self.change(|_| ()) }
    }

    /// Returns the entry called `name`, if it exists.
    pub fn get(&self, name: &str) -> Option<Vec<u8>> {
        self.facts.lock().get(name).cloned()
    }

    /// Stores an entry durably.
    ///
    /// # Errors
    /// Fails on an IO error, leaving the catalog unchanged.
    pub fn put(&self, name: &str, value: &[u8]) -> Result<(), Fault> {
        self.put_all([(name, value)])
    }

    /// Durably removes all entries except the one called `name`.
    ///
    /// # Errors
    /// Fails on an IO error, leaving the catalog unchanged.
    pub fn keep_only(&self, name: &str) -> Result<(), Fault> {
        self.change(|facts| facts.retain(|other, _| other == name))
    }

    fn put_all<'f>(&self, news: impl IntoIterator<Item = (&'f str, &'f [u8])>) -> Result<(), Fault> {
        self.change(|facts| facts.extend(news.into_iter().map(|(name, value)| (name.to_string(), value.to_vec()))))
    }

    fn change(&self, change: impl FnOnce(&mut Facts)) -> Result<(), Fault> {
        let mut facts = self.facts.lock();
        let mut changed = facts.clone();
        change(&mut changed);
        files::write_atomically(self.environment.disk.as_ref(), &self.path, &page::encode(MAGIC, &changed))?;
        *facts = changed;
        Ok(())
    }

    /// Durably increments and returns the incarnation, which is part of every batch id (O3).
    ///
    /// The result also exceeds `used`, the highest incarnation in the deduplication window. A restored directory has
    /// the old window but a new catalog, and batches with a lower incarnation would be skipped.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn next_incarnation(&self, used: u64) -> Result<u64, Fault> {
        let next = self.incarnation_after(used)?;
        self.count(next, None)?;
        Ok(next)
    }

    /// Durably records an incarnation returned by [`Catalog::incarnation_after`], and optionally another entry in the
    /// same write.
    ///
    /// # Errors
    /// Fails on an IO error, leaving the catalog unchanged.
    pub fn count(&self, incarnation: u64, fact: Option<(&str, &[u8])>) -> Result<(), Fault> {
        self.put_all([(INCARNATION, &incarnation.to_le_bytes()[..])].into_iter().chain(fact))
    }

    /// Returns the next incarnation without recording it. Using it unrecorded is safe only if the caller never exposes
    /// a batch that is not in its own WAL.
    ///
    /// # Errors
    /// Fails if the stored incarnation is corrupt.
    pub fn incarnation_after(&self, used: u64) -> Result<u64, Fault> {
        Ok(self.last_incarnation()?.unwrap_or(0).max(used).saturating_add(1))
    }

    /// Returns the last recorded incarnation.
    ///
    /// # Errors
    /// Fails if the stored incarnation is corrupt.
    pub fn last_incarnation(&self) -> Result<Option<u64>, Fault> {
        let number = |bytes: Vec<u8>| bytes.try_into().map(u64::from_le_bytes);
        let damaged = |_| Fault::corrupt(&self.path, 0, "the stored incarnation does not have 8 bytes");
        self.get(INCARNATION).map(number).transpose().map_err(damaged)
    }
}

fn path_in(folder: &Path) -> PathBuf {
    folder.join("facts")
}

fn read(environment: &Environment, path: &Path) -> Result<Facts, Fault> {
    match environment.disk.read(path, MAX_LEN) {
        Ok(bytes) => decode(&bytes).map_err(|what| Fault::corrupt(path, 0, what)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Facts::new()),
        Err(error) => Err(Fault::io("reading", path)(error)),
    }
}

/// Decodes the catalog file.
pub(crate) fn decode(bytes: &[u8]) -> Result<Facts, String> {
    Ok(page::decode(MAGIC, bytes)?)
}

#[cfg(test)]
mod tests {
    use super::Catalog;
    use crate::env::sim::{SimClock, SimDisk};
    use crate::env::{Disk, Environment, Open};
    use std::path::Path;
    use std::sync::Arc;

    const FOLDER: &str = "/catalog";

    fn environment(disk: &SimDisk) -> Environment {
        Environment {
            disk: Arc::new(disk.clone()),
            clock: Arc::new(SimClock::default()),
            random: Arc::new(|| 1),
            ..Environment::real()
        }
    }

    fn open(disk: &SimDisk) -> Catalog {
        Catalog::open(&environment(disk), Path::new(FOLDER)).unwrap()
    }

    #[test]
    fn incarnation_increases_across_restarts() {
        let disk = SimDisk::new(1, 1 << 20);
        for expected in 1..4 {
            assert_eq!(open(&disk).next_incarnation(0).unwrap(), expected);
        }
        let catalog = open(&disk);
        assert_eq!(catalog.next_incarnation(9).unwrap(), 10, "must exceed the restored state's incarnation");
        assert_eq!(catalog.next_incarnation(9).unwrap(), 11);
        assert_eq!(catalog.get("nothing"), None);
        catalog.put("incarnation", b"short").unwrap();
        assert!(open(&disk).next_incarnation(0).is_err());
    }

    #[test]
    fn incarnation_survives_power_loss() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed, 1 << 20);
            assert_eq!(open(&disk).next_incarnation(0).unwrap(), 1);
            disk.power_cut();
            assert_eq!(open(&disk).next_incarnation(0).unwrap(), 2, "seed {seed}");
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let disk = SimDisk::new(1, 1 << 20);
        open(&disk).next_incarnation(6).unwrap();
        let path = Path::new(FOLDER).join("facts");
        let file = disk.open(&path, Open::ReadWrite).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        // As specified in docs/reference/formats.md, an entry is a length-prefixed name and a length-prefixed value.
        assert_eq!(bytes, b"SKINKCAT\x09\x00\x00\x00\x16\x00\x00\x00\x01\x0bincarnation\x08\x07\x00\x00\x00\x00\x00\x00\x00z\xf0\xcaw");
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            file.write_all_at(&bytes, 0).unwrap();
            assert!(Catalog::open(&environment(&disk), Path::new(FOLDER)).is_err(), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        file.write_all_at(&bytes, 0).unwrap();
        assert_eq!(open(&disk).get("incarnation").unwrap(), 7_u64.to_le_bytes());
        file.truncate(bytes.len() as u64 - 1).unwrap();
        assert!(Catalog::open(&environment(&disk), Path::new(FOLDER)).is_err());
    }
}
