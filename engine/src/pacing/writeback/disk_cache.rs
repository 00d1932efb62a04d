//! Bounds the unflushed data in the disk's volatile write cache.
//!
//! ```text
//! dirty pages --writeback--> disk write cache --durable write to any file--> stable storage
//! ```
//!
//! A durable write waits for the whole cache to be flushed, unless the disk lets it bypass the cache (FUA). An active
//! WAL thus either flushes the cache continuously or does not wait for it. While the WAL is idle, writeback must flush
//! the cache itself, or the next commit could stall.

use crate::env::{Disk, DiskFile, Open};
use crate::error::Fault;
use crate::wal::LogFiles;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The most bytes written back between flushes. Flushing this much delays the next durable write by a few milliseconds.
pub(crate) const MAX_UNFLUSHED: u64 = 4 << 20;

/// Flush accounting shared by all writeback to the data directory's disk.
pub(crate) struct DiskCache {
    disk: Arc<dyn Disk>,
    log_files: Arc<LogFiles>,
    /// A file that never changes, so syncing it does nothing but flush the disk cache.
    unchanged: PathBuf,
    unflushed: Mutex<Unflushed>,
}

#[derive(Default)]
struct Unflushed {
    bytes: u64,
    /// The WAL's write counter when `bytes` was last updated.
    log_writes: u64,
}

impl DiskCache {
    pub(super) fn new(disk: Arc<dyn Disk>, log_files: Arc<LogFiles>, unchanged: PathBuf) -> DiskCache {
        DiskCache { disk, log_files, unchanged, unflushed: Mutex::default() }
    }

    /// Writes back a range of a file. This does not guarantee durability.
    ///
    /// # Errors
    /// A failed write or flush is fatal, like a failed sync: the kernel may report lost data only once.
    pub(crate) fn write_back(&self, file: &dyn DiskFile, path: &Path, offset: u64, len: u64) -> Result<(), Fault> {
        file.write_back(offset, len).map_err(Fault::sync(path))?;
        if !self.is_full_with(len) {
            return Ok(());
        }
        // Skipping the flush, for example when out of file descriptors, only costs latency.
        let Ok(unchanged) = self.disk.open(&self.unchanged, Open::Read) else { return Ok(()) };
        // Attribute a failure to the file that was written, since its data is what may be lost.
        unchanged.sync_data().map_err(Fault::sync(path))
    }

    /// Adds `len` unflushed bytes and returns whether a flush is due. If it is, resets the count.
    fn is_full_with(&self, len: u64) -> bool {
        let (log_writes, mut unflushed) = (self.log_files.writes().0, self.unflushed.lock());
        let bytes = len + if log_writes == unflushed.log_writes { unflushed.bytes } else { 0 };
        let is_full = bytes >= MAX_UNFLUSHED;
        *unflushed = Unflushed { bytes: if is_full { 0 } else { bytes }, log_writes };
        is_full
    }
}

#[cfg(test)]
mod tests {
    use super::MAX_UNFLUSHED;
    use crate::engine::tests::{put, writeback};
    use crate::engine::{Engine, EngineOptions, Identity, Opened};
    use crate::env::Open;
    use crate::env::sim::{Faults, SimDisk, environment};
    use crate::key::SegmentId;
    use crate::pacing::writeback::MAX_STEP;
    use crate::position::{Instance, LogPosition};
    use std::path::Path;

    const KEYS: u64 = 200;
    const VALUE_LEN: usize = 100_000;

    fn open(keys: u64) -> (Engine, Opened, SimDisk) {
        let (environment, disk, _) = environment(1, 32 << 20);
        let identity = Some(Identity { cluster: 1, seed: 1 });
        let options = EngineOptions {
            segments: 1,
            log_file_len: 1 << 20,
            max_value_len: VALUE_LEN as u32,
            identity,
            ..Default::default()
        };
        let (engine, opened) = Engine::open(environment, Path::new("/data"), options).unwrap();
        engine.debt().set_unit(1);
        (1..=keys).for_each(|key| put(&engine, key, &format!("k{key}"), vec![1; VALUE_LEN]));
        (engine, opened, disk)
    }

    fn checkpoint(engine: &Engine) {
        let cut = engine
            .checkpoints()
            .cut(Instance::new(KEYS).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new())
            .unwrap();
        engine.checkpoint(&cut, false).unwrap();
    }

    fn assert_is_flushed_in_steps(disk: &SimDisk) {
        let (all, most) = (disk.written_back(), disk.most_unflushed());
        assert!(all > 4 * MAX_UNFLUSHED && most < MAX_UNFLUSHED + MAX_STEP, "{most} of {all} bytes");
    }

    #[test]
    fn write_behind_flushes_in_steps() {
        let (engine, _, disk) = open(KEYS);
        while writeback(&engine).write_behind(1).unwrap() {}
        assert_is_flushed_in_steps(&disk);
    }

    #[test]
    fn checkpoint_flushes_in_steps() {
        let (engine, _, disk) = open(KEYS);
        checkpoint(&engine);
        assert_is_flushed_in_steps(&disk);
    }

    #[test]
    fn incoming_checkpoint_flushes_in_steps() {
        let ((donor, ..), (engine, _, disk)) = (open(KEYS), open(0));
        checkpoint(&donor);
        let manifest = donor.checkpoints().newest_checkpoint().unwrap().manifest().clone();
        let cut = manifest.segments[0];
        let file = donor
            .environment()
            .disk
            .open(&donor.store().place().segment_path(SegmentId(0), cut.generation), Open::Read);
        let mut bytes = vec![0; cut.length as usize];
        file.unwrap().read_exact_at(&mut bytes, 0).unwrap();
        let mut incoming = engine.checkpoint_receiver().begin_incoming(manifest).unwrap();
        for (number, part) in (0..).zip(bytes.chunks(1 << 20)) {
            incoming.write(SegmentId(0), number << 20, part).unwrap();
        }
        assert_is_flushed_in_steps(&disk);
    }

    #[test]
    fn backup_syncs_in_steps() {
        let (engine, _, disk) = open(KEYS);
        checkpoint(&engine);
        disk.set_faults(Faults { syncs_until_failure: Some(3), ..Faults::default() });
        let fault = engine.backups().backup(Path::new("/backup")).unwrap_err().to_string();
        assert!(fault.starts_with("syncing /backup/") && fault.contains(".seg"), "the fourth sync: {fault}");
    }

    #[test]
    fn active_wal_makes_flush_unnecessary() {
        let (engine, mut opened, _) = open(0);
        let mut are_due = |has_log_write: bool| {
            [(); 4].map(|()| {
                let _ = has_log_write.then(|| opened.writer.seal().unwrap());
                writeback(&engine).disk_cache.is_full_with(MAX_UNFLUSHED / 2)
            })
        };
        assert_eq!([are_due(false), are_due(true)], [[false, true, false, true], [false; 4]]);
    }

    #[test]
    fn failed_flush_is_fatal() {
        let (engine, _, disk) = open(KEYS);
        disk.set_faults(Faults { syncs_until_failure: Some(0), ..Faults::default() });
        let fault = writeback(&engine).write_behind(100).unwrap_err();
        assert!(!fault.is_transient() && fault.to_string().contains("syncing"), "{fault}");
    }
}
