//! The catalog: small durable facts by name. Nothing on the hot path touches it.
//!
//! It is one small file, `catalog/facts`, that is replaced as a whole with every fact (`docs/formats.md`): a power cut
//! leaves the old one or the new one. `docs/decisions/0011-a-file-for-the-catalog.md` says why it is no database.

use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use crate::page;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"SKINKCAT";
/// Longest file that is read, in bytes.
const MAX_LEN: u64 = 1 << 20;
/// Name of the counter of process starts.
const INCARNATION: &str = "incarnation";

type Facts = BTreeMap<String, Vec<u8>>;

/// Small durable facts of a data directory.
pub struct Catalog {
    environment: Environment,
    path: PathBuf,
    facts: Mutex<Facts>,
}

impl Catalog {
    /// Opens the one in this folder, empty where there is none.
    ///
    /// # Errors
    /// Faults of the disk, and damage.
    pub fn open(environment: &Environment, folder: &Path) -> Result<Catalog, Fault> {
        let disk = &environment.disk;
        if let Err(error) = disk.metadata(folder) {
            if error.kind() != io::ErrorKind::NotFound {
                return Err(Fault::io("looking at", folder)(error));
            }
            let created = disk.create_folder(folder).map_err(Fault::io("creating", folder));
            // A folder whose name is lost takes along what is durable in it.
            let parent = folder.parent().unwrap_or(Path::new("/"));
            created.and_then(|()| disk.sync_folder(parent).map_err(Fault::sync(parent)))?;
        }
        Catalog::read_only(environment, folder)
    }

    /// Reads the one in this folder without creating the folder. The result is for [`Catalog::get`].
    ///
    /// # Errors
    /// IO errors, and corruption.
    pub fn read_only(environment: &Environment, folder: &Path) -> Result<Catalog, Fault> {
        let path = path_in(folder);
        let facts = read(environment, &path)?;
        Ok(Catalog { environment: environment.clone(), path, facts: Mutex::new(facts) })
    }

    /// A fact, if it was ever put.
    pub fn get(&self, name: &str) -> Option<Vec<u8>> {
        self.facts.lock().get(name).cloned()
    }

    /// Puts a fact, durably when it returns.
    ///
    /// # Errors
    /// Faults of the disk; the catalog is then as it was.
    pub fn put(&self, name: &str, value: &[u8]) -> Result<(), Fault> {
        self.put_all([(name, value)])
    }

    fn put_all<'f>(&self, news: impl IntoIterator<Item = (&'f str, &'f [u8])>) -> Result<(), Fault> {
        let mut facts = self.facts.lock();
        let mut changed = facts.clone();
        changed.extend(news.into_iter().map(|(name, value)| (name.to_string(), value.to_vec())));
        files::write_atomically(self.environment.disk.as_ref(), &self.path, &page::encode(MAGIC, &changed))?;
        *facts = changed;
        Ok(())
    }

    /// Counts this start of the process; durable when it returns. Batch ids carry it (O3).
    ///
    /// It is above `used`, the last one in the state's window of ids, too: a restored directory has the window and a
    /// new catalog, and batches of an older incarnation would be skipped.
    ///
    /// # Errors
    /// Faults of the disk, and damage.
    pub fn next_incarnation(&self, used: u64) -> Result<u64, Fault> {
        let next = self.incarnation_after(used)?;
        self.count(next, None)?;
        Ok(next)
    }

    /// Counts the start whose number [`Catalog::incarnation_after`] has told, and puts another fact in the same write; durable when it
    /// returns.
    ///
    /// # Errors
    /// Faults of the disk; the catalog is then as it was.
    pub fn count(&self, incarnation: u64, fact: Option<(&str, &[u8])>) -> Result<(), Fault> {
        self.put_all([(INCARNATION, &incarnation.to_le_bytes()[..])].into_iter().chain(fact))
    }

    /// The number that the next start has, which is not counted: for those who tell nobody of a batch that is not in their log.
    ///
    /// # Errors
    /// Damage.
    pub fn incarnation_after(&self, used: u64) -> Result<u64, Fault> {
        Ok(self.last_incarnation()?.unwrap_or(0).max(used).saturating_add(1))
    }

    /// The number of the last start that was counted.
    ///
    /// # Errors
    /// Damage.
    pub fn last_incarnation(&self) -> Result<Option<u64>, Fault> {
        let number = |bytes: Vec<u8>| bytes.try_into().map(u64::from_le_bytes);
        let damaged = |_| Fault::corrupt(&self.path, 0, "the incarnation in it does not have 8 bytes");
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

/// Decodes the file.
pub(crate) fn decode(bytes: &[u8]) -> Result<Facts, String> {
    page::decode(MAGIC, bytes)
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
        Environment { disk: Arc::new(disk.clone()), clock: Arc::new(SimClock::default()), random: Arc::new(|| 1) }
    }

    fn open(disk: &SimDisk) -> Catalog {
        Catalog::open(&environment(disk), Path::new(FOLDER)).unwrap()
    }

    #[test]
    fn incarnations_go_up_over_restarts() {
        let disk = SimDisk::new(1, 1 << 20);
        for expected in 1..4 {
            assert_eq!(open(&disk).next_incarnation(0).unwrap(), expected);
        }
        let catalog = open(&disk);
        assert_eq!(catalog.next_incarnation(9).unwrap(), 10, "above what a restored state has seen");
        assert_eq!(catalog.next_incarnation(9).unwrap(), 11);
        assert_eq!(catalog.get("nothing"), None);
        catalog.put("incarnation", b"short").unwrap();
        assert!(open(&disk).next_incarnation(0).is_err());
    }

    #[test]
    fn a_power_cut_takes_no_count_back() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed, 1 << 20);
            assert_eq!(open(&disk).next_incarnation(0).unwrap(), 1);
            disk.power_cut();
            assert_eq!(open(&disk).next_incarnation(0).unwrap(), 2, "seed {seed}");
        }
    }

    #[test]
    fn every_flipped_bit_and_every_missing_end_is_found() {
        let disk = SimDisk::new(1, 1 << 20);
        open(&disk).next_incarnation(6).unwrap();
        let path = Path::new(FOLDER).join("facts");
        let file = disk.open(&path, Open::ReadWrite).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        // As docs/formats.md has it: a fact is its name and its bytes, each with its length before.
        assert_eq!(bytes, b"SKINKCAT\x01\x00\x00\x00\x16\x00\x00\x00\x01\x0bincarnation\x08\x07\x00\x00\x00\x00\x00\x00\x00{\xee\xbcO");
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
