//! The simulated disk: seeded, in memory, with power cuts and faults.
//!
//! Every file has a live image, which the program sees, and a durable one, which a power cut leaves.
//! [`SimDisk::power_cut`] builds the new state of each file from its durable image and a random
//! subset of the sectors that were written since the last sync: unsynced writes are lost, reordered and
//! torn. Names behave likewise: of the operations on a folder since its last sync, a random prefix
//! survives. Handles from before a power cut fail with an error ever after.

mod cache;
mod clock;
mod faults;
mod file;
pub mod lost_syncs;
mod names;
#[cfg(test)]
mod tests;

pub use clock::SimClock;
pub use faults::Faults;

use super::map::SharedMemory;
use super::{BLOCK, Disk, DiskFile, Environment, Metadata, Open};
use crate::version::ClusterVersion;
use cache::Cache;
use file::SimFile;
use names::{NameChange, Node, apply_name_change};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// Unit in which unsynced writes survive or do not, in bytes.
const SECTOR: usize = 512;

type FileId = u64;

struct FileData {
    memory: SharedMemory,
    len: u64,
    /// Bytes that take disk space. The rest of the file is a hole.
    allocated: u64,
    durable: Vec<u8>,
    /// Ranges that failed durable writes left only in memory. Later syncs treat them as clean and skip them.
    forgotten: Vec<Range<usize>>,
    /// The copy-on-write mappings of the file.
    copies: Vec<Weak<SharedMemory>>,
    /// The ranges that were populated, each in one call.
    populated: Vec<Range<u64>>,
    /// The offsets of the blocks that cannot be read until they are written again.
    unreadable: Vec<u64>,
}

impl FileData {
    fn new(memory: SharedMemory, durable: Vec<u8>) -> FileData {
        let len = durable.len() as u64;
        FileData {
            memory,
            len,
            allocated: len,
            durable,
            forgotten: Vec::new(),
            copies: Vec::new(),
            populated: Vec::new(),
            unreadable: Vec::new(),
        }
    }

    /// Changes the live image and the copy-on-write mappings. A real mapping would keep the pages that it has changed.
    fn write(&self, offset: usize, bytes: &[u8]) {
        self.memory.write(offset, bytes);
        for copy in self.copies.iter().filter_map(Weak::upgrade).filter(|copy| offset < copy.map.len()) {
            copy.write(offset, &bytes[..bytes.len().min(copy.map.len() - offset)]);
        }
    }

    /// Returns whether the file is mapped. A dead program's mapping must not see later changes, so a crash gives such a
    /// file new memory.
    fn is_mapped(&self) -> bool {
        Arc::strong_count(&self.memory.map) > 1
    }
}

struct World {
    random: StdRng,
    /// Incremented by each power cut and kill, which invalidates older handles.
    age: u64,
    /// Incremented by each power cut.
    boot: u64,
    powered: bool,
    max_file_len: usize,
    /// See [`SimDisk::set_size`].
    size: u64,
    next_file: FileId,
    files: BTreeMap<FileId, FileData>,
    names: BTreeMap<PathBuf, Node>,
    durable_names: BTreeMap<PathBuf, Node>,
    name_changes: Vec<NameChange>,
    faults: Faults,
    cache: Cache,
    /// Covers every write and sync so far.
    activity: crc32fast::Hasher,
}

/// A simulated file system.
#[derive(Clone)]
pub struct SimDisk {
    world: Arc<Mutex<World>>,
}

/// Creates a simulated environment, and returns it with the disk and clock that control it.
pub fn environment(seed: u64, max_file_len: usize) -> (Environment, SimDisk, SimClock) {
    let disk = SimDisk::new(seed, max_file_len);
    let clock = SimClock::default();
    clock.advance(1_700_000_000_000);
    let random = Mutex::new(StdRng::seed_from_u64(seed ^ 0x5eed));
    let environment = Environment {
        disk: Arc::new(disk.clone()),
        clock: Arc::new(clock.clone()),
        random: Arc::new(move || random.lock().random()),
        supported_version: ClusterVersion::NEWEST,
    };
    (environment, disk, clock)
}

fn power_is_off() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "simulated power cut")
}

impl SimDisk {
    /// Creates an empty disk whose files are limited to `max_file_len` bytes.
    pub fn new(seed: u64, max_file_len: usize) -> SimDisk {
        let world = World {
            random: StdRng::seed_from_u64(seed),
            age: 0,
            boot: 0,
            powered: true,
            max_file_len,
            size: u64::MAX,
            next_file: 0,
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            name_changes: Vec::new(),
            faults: Faults::default(),
            cache: Cache::default(),
            activity: crc32fast::Hasher::new(),
        };
        SimDisk { world: Arc::new(Mutex::new(world)) }
    }

    /// Returns a checksum of all writes and syncs so far, in order. Writes through a mapping are not included.
    pub fn activity_hash(&self) -> u32 {
        self.world.lock().activity.clone().finalize()
    }

    /// Sets the faults to inject.
    pub fn set_faults(&self, faults: Faults) {
        self.world.lock().faults = faults;
    }

    /// Sets the disk's size in bytes. Unlike [`Faults::capacity`], it outlasts a power cut.
    pub fn set_size(&self, bytes: u64) {
        self.world.lock().size = bytes;
    }

    /// Returns `false` after an injected power cut, until [`SimDisk::power_cut`] restores power.
    pub fn is_powered(&self) -> bool {
        self.world.lock().powered
    }

    /// Simulates a power cut and reboot: unsynced data survives only in part, and existing handles become invalid.
    pub fn power_cut(&self) {
        let mut world = self.world.lock();
        world.boot += 1;
        let World { random, names, durable_names, name_changes, .. } = &mut *world;
        // A random prefix of each directory's unsynced changes survives.
        let mut lost: Vec<PathBuf> = Vec::new();
        for change in name_changes.drain(..) {
            let folder = change.folder();
            if lost.contains(&folder) {
                continue;
            }
            if random.random_bool(0.3) {
                lost.push(folder);
                continue;
            }
            apply_name_change(durable_names, change);
        }
        // Drop entries whose parent directory did not survive.
        loop {
            let orphan = durable_names
                .keys()
                .find(|path| {
                    path.parent().is_some_and(|parent| parent != Path::new("/") && !durable_names.contains_key(parent))
                })
                .cloned();
            match orphan {
                Some(path) => durable_names.remove(&path),
                None => break,
            };
        }
        *names = durable_names.clone();
        let World { random, files, names, max_file_len, .. } = &mut *world;
        files.retain(|id, _| names.values().any(|node| *node == Node::File(*id)));
        let mut live = Vec::new();
        for content in files.values_mut() {
            live.resize(content.len as usize, 0);
            content.memory.read(0, &mut live);
            // The length is either the durable or the live one.
            let len = if random.random_bool(0.5) { live.len() } else { content.durable.len() };
            let mut survived = std::mem::take(&mut content.durable);
            survived.resize(len, 0);
            let survival = [0.0, 0.2, 0.8, 1.0][random.random_range(0..4)];
            for (sector, bytes) in survived.chunks_mut(SECTOR).enumerate() {
                let start = sector * SECTOR;
                if let Some(new) = live.get(start..(start + bytes.len()).min(live.len()))
                    && new != &bytes[..new.len()]
                    && random.random_bool(survival)
                {
                    bytes[..new.len()].copy_from_slice(new);
                }
            }
            if !content.is_mapped() {
                content.memory.write(len, &vec![0; live.len().saturating_sub(len)]);
                content.memory.write(0, &survived);
            } else if let Ok(memory) = SharedMemory::new(*max_file_len) {
                memory.write(0, &survived);
                content.memory = memory;
            }
            content.len = survived.len() as u64;
            content.allocated = content.allocated.min(content.len);
            content.forgotten.clear();
            content.durable = survived;
        }
        world.age += 1;
        world.powered = true;
        world.faults = Faults::default();
    }

    /// Simulates `kill -9`: all writes survive, and existing handles become invalid.
    pub fn kill(&self) {
        let mut world = self.world.lock();
        let max_file_len = world.max_file_len;
        for content in world.files.values_mut().filter(|content| content.is_mapped()) {
            let mut live = vec![0; content.len as usize];
            content.memory.read(0, &mut live);
            if let Ok(memory) = SharedMemory::new(max_file_len) {
                memory.write(0, &live);
                content.memory = memory;
            }
        }
        world.age += 1;
    }

    /// Returns the paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        let world = self.world.lock();
        world.names.iter().filter(|(_, node)| **node != Node::Folder).map(|(path, _)| path.clone()).collect()
    }

    /// Flips one bit of a file, in both the live and the durable image.
    ///
    /// # Errors
    /// If there is no such file or byte.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let mut world = self.world.lock();
        let content = world.content(path)?;
        if offset >= content.len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        let mut byte = [0];
        content.memory.read(offset as usize, &mut byte);
        content.write(offset as usize, &[byte[0] ^ (1 << bit)]);
        if let Some(durable) = content.durable.get_mut(offset as usize) {
            *durable ^= 1 << bit;
        }
        Ok(())
    }

    /// Replaces bytes of a file in both the live and the durable image, as a misdirected or lost write does. Bytes
    /// beyond its end are ignored.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn replace_bytes(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut world = self.world.lock();
        let content = world.content(path)?;
        let bytes = &bytes[..bytes.len().min(content.len.saturating_sub(offset) as usize)];
        content.write(offset.min(content.len) as usize, bytes);
        content.durable.iter_mut().skip(offset as usize).zip(bytes).for_each(|(durable, byte)| *durable = *byte);
        Ok(())
    }

    /// Makes reads of the block at an offset fail with `EIO` until it is overwritten. Existing mappings still show it,
    /// as if it were cached.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn make_unreadable(&self, path: &Path, offset: u64) -> io::Result<()> {
        self.world.lock().content(path)?.unreadable.push(offset / BLOCK as u64 * BLOCK as u64);
        Ok(())
    }

    fn with<T>(&self, age: u64, f: impl FnOnce(&mut World) -> io::Result<T>) -> io::Result<T> {
        let mut world = self.world.lock();
        if world.age != age || !world.powered {
            return Err(power_is_off());
        }
        f(&mut world)
    }

    fn age(&self) -> u64 {
        self.world.lock().age
    }
}

impl World {
    fn content(&mut self, path: &Path) -> io::Result<&mut FileData> {
        match self.names.get(path) {
            Some(Node::File(id)) => self.files.get_mut(id).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound)),
            Some(Node::Folder) => Err(io::Error::from(io::ErrorKind::IsADirectory)),
            None => Err(io::Error::from(io::ErrorKind::NotFound)),
        }
    }

    fn file(&mut self, id: FileId) -> io::Result<&mut FileData> {
        self.files.get_mut(&id).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }

    /// Counts a mutating operation, which may trigger the injected power cut.
    fn change(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.faults.changes_until_power_cut {
            if *left == 0 {
                self.powered = false;
                return Err(power_is_off());
            }
            *left -= 1;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.write_durably()?;
        if let Some(left) = &mut self.faults.syncs_until_full {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::from(io::ErrorKind::StorageFull))?;
        }
        Ok(())
    }

    fn write_durably(&mut self) -> io::Result<()> {
        self.change()?;
        if let Some(left) = &mut self.faults.syncs_until_failure {
            if *left == 0 {
                return Err(io::Error::other("simulated failure of a sync"));
            }
            *left -= 1;
        }
        self.cache.flush();
        Ok(())
    }

    fn set_name(&mut self, path: &Path, node: Node) {
        self.names.insert(path.to_path_buf(), node);
        self.name_changes.push(NameChange::Set(path.to_path_buf(), node));
    }

    fn remove_name(&mut self, path: &Path) {
        self.names.remove(path);
        self.name_changes.push(NameChange::Remove(path.to_path_buf()));
    }

    fn used(&self) -> u64 {
        let named: BTreeSet<FileId> = self.names.values().filter_map(Node::file).collect();
        named.iter().filter_map(|id| self.files.get(id)).map(|content| content.allocated).sum()
    }

    fn free(&self) -> u64 {
        self.size.min(self.faults.capacity).saturating_sub(self.used())
    }

    /// Grows a file; fails if the disk is full.
    fn grow(&mut self, id: FileId, len: u64) -> io::Result<()> {
        let more = len.saturating_sub(self.file(id)?.allocated);
        if more == 0 {
            return Ok(());
        }
        if len > self.max_file_len as u64 {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge));
        }
        if more > self.free() {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        let content = self.file(id)?;
        (content.len, content.allocated) = (content.len.max(len), len);
        Ok(())
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let age = self.age();
        self.with(age, |world| {
            let id = match (world.names.get(path).copied(), how) {
                (Some(Node::Folder), _) => return Err(io::Error::from(io::ErrorKind::IsADirectory)),
                (Some(_), Open::CreateNew) => return Err(io::Error::from(io::ErrorKind::AlreadyExists)),
                (Some(Node::File(id)), _) => id,
                (None, Open::CreateNew) => {
                    world.change()?;
                    if path.parent().and_then(|parent| world.names.get(parent)) != Some(&Node::Folder) {
                        return Err(io::Error::from(io::ErrorKind::NotFound));
                    }
                    let id = world.next_file;
                    world.next_file += 1;
                    let memory = SharedMemory::new(world.max_file_len)?;
                    world.files.insert(id, FileData::new(memory, Vec::new()));
                    world.set_name(path, Node::File(id));
                    id
                }
                (None, _) => return Err(io::Error::from(io::ErrorKind::NotFound)),
            };
            Ok(Arc::new(SimFile { disk: self.clone(), id, age, durable: how == Open::Durable }) as Arc<dyn DiskFile>)
        })
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.with(self.age(), |world| match world.names.get(path).copied() {
            None => Err(io::Error::from(io::ErrorKind::NotFound)),
            Some(Node::Folder) => Ok(Metadata { len: 0, allocated: 0, links: 1, modified_s: None, is_folder: true }),
            Some(Node::File(id)) => {
                let links = world.names.values().filter(|node| **node == Node::File(id)).count() as u64;
                let FileData { len, allocated, .. } = *world.file(id)?;
                Ok(Metadata { len, allocated, links, modified_s: None, is_folder: false })
            }
        })
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.with(self.age(), |world| {
            if world.names.get(folder) != Some(&Node::Folder) {
                return Err(io::Error::from(io::ErrorKind::NotFound));
            }
            let (prefix, after) = (folder.join(""), world.names.range(folder.to_path_buf()..).skip(1));
            let prefix = prefix.to_string_lossy();
            let below = after.map_while(|(path, _)| path.to_str()?.strip_prefix(&*prefix));
            Ok(below.filter(|name| !name.contains('/')).map(String::from).collect())
        })
    }

    fn boot(&self) -> Option<u64> {
        Some(self.world.lock().boot)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.with(self.age(), |world| {
            let mut missing: Vec<&Path> =
                path.ancestors().take_while(|above| !world.names.contains_key(*above)).collect();
            while let Some(folder) = missing.pop() {
                world.change()?;
                world.set_name(folder, Node::Folder);
            }
            Ok(())
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.with(self.age(), |world| {
            world.change()?;
            if !world.names.contains_key(from) {
                return Err(io::Error::from(io::ErrorKind::NotFound));
            }
            let change = || NameChange::Rename(from.to_path_buf(), to.to_path_buf());
            apply_name_change(&mut world.names, change());
            world.name_changes.push(change());
            Ok(())
        })
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.with(self.age(), |world| {
            world.change()?;
            let node = *world.names.get(from).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            if world.names.contains_key(to) {
                return Err(io::Error::from(io::ErrorKind::AlreadyExists));
            }
            world.set_name(to, node);
            Ok(())
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.with(self.age(), |world| {
            world.change()?;
            world.content(path)?;
            world.remove_name(path);
            let World { files, names, durable_names, name_changes, .. } = world;
            let set =
                name_changes.iter().filter_map(|it| if let NameChange::Set(_, node) = it { Some(node) } else { None });
            let named = names.values().chain(durable_names.values()).chain(set);
            let named: BTreeSet<FileId> = named.filter_map(Node::file).collect();
            files.retain(|id, _| named.contains(id));
            Ok(())
        })
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.with(self.age(), |world| {
            world.change()?;
            if world.names.keys().any(|inside| inside.parent() == Some(path)) {
                return Err(io::Error::from(io::ErrorKind::DirectoryNotEmpty));
            }
            world.remove_name(path);
            Ok(())
        })
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.with(self.age(), |world| {
            world.sync()?;
            let (synced, rest): (Vec<_>, Vec<_>) =
                std::mem::take(&mut world.name_changes).into_iter().partition(|change| change.folder() == path);
            world.name_changes = rest;
            for change in synced {
                apply_name_change(&mut world.durable_names, change);
            }
            Ok(())
        })
    }

    fn lock(&self, _path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        // One program at a time runs on a simulated disk.
        self.with(self.age(), |_| Ok(Box::new(()) as Box<dyn Send + Sync>))
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        self.with(self.age(), |world| Ok(world.free()))
    }

    fn total_bytes(&self, _path: &Path) -> io::Result<u64> {
        self.with(self.age(), |world| Ok(world.size))
    }
}
