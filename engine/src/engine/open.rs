//! Opens a data directory at its newest valid checkpoint, without reading any segment.

use super::create::{create, log_files};
use super::disk_cache::DiskCache;
use super::holds::Holds;
use super::lazy_restore::backup_backed_len;
use super::pins::Pins;
use super::retention::{CheckpointFolder, REPLACED, RetainedCheckpoint, retired_number};
use super::write_behind::{ALLOWANCE, Unwritten};
use super::{Background, Engine, hard_links, lazy_restore, names, obsolete_files};
use crate::command::DEFAULT_MAX_VALUE_LEN;
use crate::directory::{Directory, Format, Stage};
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::files;
use crate::key::SegmentId;
use crate::manifest::{Manifest, Shape};
use crate::segment::{BackupBacked, Place, Segment};
use crate::wal::{LogFiles, LogScan, LogWriter};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

/// Parameters for creating a data directory.
#[derive(Debug, Clone, Copy)]
pub struct EngineOptions {
    /// Number of segments, 1 to 4096.
    pub segments: u16,
    /// Length of a WAL file, in bytes.
    pub log_file_len: u64,
    /// Maximum value length, in bytes.
    pub max_value_len: u32,
    /// The cluster that the directory belongs to. If `None`, a new directory gets a random identity.
    pub identity: Option<Identity>,
}

/// Identifies a cluster. All its replicas share these values, which are part of their common [`Shape`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: u64,
    /// Seed of the key hash.
    pub seed: u64,
}

impl Default for EngineOptions {
    fn default() -> Self {
        EngineOptions {
            segments: 256,
            log_file_len: 64 << 20,
            max_value_len: DEFAULT_MAX_VALUE_LEN as u32,
            identity: None,
        }
    }
}

/// The maximum number of segments in a data directory.
pub const MAX_SEGMENTS: u16 = 4096;
/// The capacity of all segments together, in bytes: 16 of the 128 TiB that a process can map.
const ADDRESS_BUDGET: u64 = 16 << 40;
/// The largest length addressable by 32-bit offsets in units of 8 bytes.
const MAX_SEGMENT_LEN: u64 = 32 << 30;
/// With fewer free bytes than this, startup removes obsolete files before it continues.
pub(super) const MIN_FREE_AT_STARTUP: u64 = 256 << 20;

/// The checkpoint and WAL found when opening a data directory.
pub struct Opened {
    /// The manifest of the checkpoint that was loaded.
    pub manifest: Manifest,
    /// The WAL after that checkpoint, or only its tail ([`Engine::open_at_tail`]).
    pub log: LogScan,
    /// A writer positioned at the end of the WAL.
    pub writer: LogWriter,
}

impl Engine {
    /// Opens a data directory, creating it if necessary.
    ///
    /// No segment is read; each is installed by the first command that needs it. The caller must replay the WAL after
    /// the checkpoint.
    ///
    /// # Errors
    /// Fails if the directory is unusable or corrupt, or on an IO error.
    pub fn open(environment: Environment, root: &Path, options: EngineOptions) -> Result<(Engine, Opened), Fault> {
        let (engine, opened) = Engine::open_at_tail(environment, root, options, None)?;
        engine.retire_unreadable()?;
        Ok((engine, opened))
    }

    /// Like [`Engine::open`], but if `writes` is set, scans only about that many of the last WAL writes, provided they
    /// can be located. A caller that needs the rest [extends](LogScan::extend_back) the scan back to the manifest's
    /// position.
    ///
    /// The caller must call [`Engine::retire_unreadable`] before writing anything.
    ///
    /// # Errors
    /// Those of [`Engine::open`].
    pub fn open_at_tail(
        environment: Environment,
        root: &Path,
        options: EngineOptions,
        writes: Option<usize>,
    ) -> Result<(Engine, Opened), Fault> {
        let (directory, format) = Directory::take(&environment, root)?;
        let limits = environment.disk.limits();
        match &format {
            Some(Format { shape, log_file_len, .. }) => {
                limits.check_shape(shape.segments, *log_file_len, shape.max_value_len)
            }
            None => limits.check_shape(options.segments, options.log_file_len, options.max_value_len),
        }
        .map_err(Fault::Refused)?;
        let check_names = || names::check(&environment, &directory);
        let (format, log_files, writer) = match format {
            Some(format) if format.stage == Stage::BeingRestored => return Err(directory.half_restored()),
            Some(format) if format.stage == Stage::Complete => {
                let check = || {
                    check_names()?;
                    check_identity(&format, root, options)?;
                    directory.check_folders(&environment)
                };
                files::all_at_once(environment.disk.as_ref(), &[&check, &|| directory.sync_names(&environment)])?;
                let log_files = log_files(&environment, &directory, &format);
                // Detect foreign files now rather than when WAL files are removed.
                log_files.list()?;
                hard_links::unshare(&environment, &directory, &format)?;
                (format, Arc::new(log_files), None)
            }
            _ => {
                if format.is_some() {
                    check_names()?;
                }
                let (format, log_files, writer) = create(&environment, &directory, options)?;
                (format, log_files, Some(writer))
            }
        };
        Engine::load(environment, directory, format, log_files, writer, writes)
    }

    /// Loads the newest checkpoint and the log of a directory that is locked and checked. `writer` is that of a log that was just created.
    pub(super) fn load(
        environment: Environment,
        directory: Directory,
        format: Format,
        log_files: Arc<LogFiles>,
        writer: Option<LogWriter>,
        writes: Option<usize>,
    ) -> Result<(Engine, Opened), Fault> {
        directory.renew_images(&environment)?;
        directory.put_incoming_aside(&environment)?;
        let Checkpoints { kept: mut checkpoints, manifest, unreadable, mut given_up } =
            checkpoints(&environment, &directory, &format)?;
        let mut holds = Holds::load(&environment, &directory);
        checkpoints.retain(|kept| kept.instance == manifest.instance || !holds.detach(kept.instance, &kept.folder));
        let newest = checkpoints.last().map(|checkpoint| checkpoint.folder.path());
        let backup_backed = match &newest {
            Some(newest) => lazy_restore::backup_backed(&environment, &directory, &manifest, newest)?,
            None => BackupBacked::default(),
        };
        let limits = environment.disk.limits();
        limits.check_segments(manifest.segments.iter().map(|cut| cut.length)).map_err(Fault::Refused)?;
        let place =
            Place { backup_backed: Arc::new(backup_backed), ..place(&environment, &directory, &format.shape, newest) };
        let mut obsolete_files = obsolete_files::tidy(&place, &manifest, &directory.segments_aside())?;
        let free = environment.disk.free_bytes(directory.root()).map_err(Fault::io("inspecting", directory.root()))?;
        let borrowed: u64 = manifest
            .files()
            .filter(|(id, _)| place.backup_backed.has(*id))
            .map(|(_, cut)| backup_backed_len(&cut))
            .sum();
        if free < MIN_FREE_AT_STARTUP + borrowed {
            // Replay needs this space and cannot wait for background removal.
            while obsolete_files.remove_one(&environment, &directory)? {}
            given_up.drain(..).try_for_each(|folder| files::remove_folder(environment.disk.as_ref(), &folder))?;
        }
        let from = manifest.log_position;
        // Before retiring an unreadable checkpoint, scan the whole WAL to confirm that it covers the gap.
        let writes = writes.filter(|_| unreadable.is_empty());
        let log = match writes.and_then(|writes| LogScan::of_tail(&log_files, from, writes)) {
            Some(tail) => tail,
            // Ignore the manifest's clean-stop flag: the WAL may have grown since it was written.
            None => crate::wal::scan_with(&log_files, from, writer.is_some(), &log_files.outline_from(from))?,
        };
        if log.torn > 0 {
            tracing::warn!(
                position = log.end.get(),
                "discarded a torn write at the end of the WAL; it was never acknowledged"
            );
        }
        let writer = match writer {
            Some(writer) => writer,
            None => LogWriter::resume(Arc::clone(&log_files), &log)?,
        };
        let segments = manifest.segments.iter().enumerate();
        let highest = manifest.segments.iter().map(|cut| cut.generation).fold(obsolete_files.highest, Ord::max);
        let disk_cache = DiskCache::new(Arc::clone(&environment.disk), Arc::clone(&log_files), directory.format());
        let engine = Engine {
            segments: segments.map(|(number, cut)| Segment::waiting(SegmentId(number as u16), *cut)).collect(),
            place,
            format,
            directory,
            layout: Arc::new(Mutex::new(())),
            pins: Pins::default(),
            next_generation: AtomicU32::new(highest.next().0),
            log_files,
            checkpointing: Mutex::default(),
            imaging: Mutex::default(),
            background: Mutex::new(Background {
                checkpoints,
                holds,
                unreadable,
                retired_count: given_up.iter().filter_map(|folder| retired_number(folder)).max().unwrap_or(0),
                given_up: given_up.into_iter().map(CheckpointFolder::new).collect(),
                to_remove: Vec::new(),
                next_segment: 0,
                damaged: Vec::new(),
                untold: None,
            }),
            last_checkpoint: AtomicU64::new(manifest.instance.get()),
            garbage: Mutex::default(),
            flushed: Mutex::default(),
            first_unnamed: AtomicU32::new(highest.next().0),
            obsolete_files: Mutex::new(obsolete_files),
            pending_cuts: Mutex::default(),
            is_receiving: Arc::default(),
            expects_checkpoint: AtomicBool::new(false),
            room_wanted: AtomicU64::new(0),
            is_catching_up: AtomicBool::new(false),
            ahead: AtomicU64::new(0),
            unwritten: Mutex::new(Unwritten::new(format.shape.segments, ALLOWANCE)),
            disk_cache: Arc::new(disk_cache),
            hurries: AtomicBool::new(false),
            is_adopting: AtomicBool::new(false),
            tombstone_horizon: AtomicU64::new(manifest.instance.get()),
            environment,
        };
        Ok((engine, Opened { manifest, log, writer }))
    }

    /// Retires the checkpoints that were unreadable at startup. Call it once startup is certain to succeed without
    /// them.
    ///
    /// The data they reference is overwritten from now on (S1), so they must not be used even if they become readable
    /// again. They are kept until this point because a failed startup may be followed by one that can read them.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn retire_unreadable(&self) -> Result<(), Fault> {
        let mut background = self.background.lock();
        for folder in std::mem::take(&mut background.unreadable) {
            self.give_up(&mut background, CheckpointFolder::new(folder))?;
        }
        Ok(())
    }
}

/// Refuses a directory of another cluster. Replicas that exchange data must share the cluster id and the hash seed.
fn check_identity(format: &Format, root: &Path, options: EngineOptions) -> Result<(), Fault> {
    let Shape { cluster, seed, .. } = format.shape;
    match options.identity {
        Some(identity) if identity != (Identity { cluster, seed }) => Err(Fault::Refused(format!(
            "{} holds the data of another cluster: use this cluster's data directory or an empty one",
            root.display()
        ))),
        _ => Ok(()),
    }
}

pub(crate) fn place(
    environment: &Environment,
    directory: &Directory,
    shape: &Shape,
    checkpoint: Option<PathBuf>,
) -> Place {
    Place {
        environment: environment.clone(),
        folder: Arc::new(directory.segments()),
        images: Arc::new(directory.images()),
        checkpoint: Arc::new(Mutex::new(checkpoint)),
        spares: Arc::default(),
        backup_backed: Arc::default(),
        seed: shape.seed,
        segments: shape.segments,
        capacity: (ADDRESS_BUDGET / u64::from(shape.segments)).min(MAX_SEGMENT_LEN),
    }
}

/// The checkpoints found at startup.
struct Checkpoints {
    /// The valid checkpoints, oldest first.
    kept: Vec<RetainedCheckpoint>,
    /// The manifest of the newest valid checkpoint.
    manifest: Manifest,
    /// Folders whose manifest is corrupt.
    unreadable: Vec<PathBuf>,
    /// Folders retired by an earlier process. Removing them can be slow: they may hold the last links to gigabytes.
    given_up: Vec<PathBuf>,
}

fn checkpoints(environment: &Environment, directory: &Directory, format: &Format) -> Result<Checkpoints, Fault> {
    let disk = environment.disk.as_ref();
    let folder = directory.checkpoints();
    restore_replaced(disk, &folder)?;
    let (mut instances, mut given_up) = (Vec::new(), Vec::new());
    for name in disk.list(&folder).map_err(Fault::io("listing", &folder))? {
        match Manifest::instance_of_name(&name) {
            Some(instance) => instances.push(instance),
            None if retired_number(Path::new(&name)).is_some() => given_up.push(folder.join(name)),
            // An unfinished checkpoint of the previous process.
            None => files::remove_folder(disk, &folder.join(name))?,
        }
    }
    let (mut kept, mut newest): (Vec<RetainedCheckpoint>, Option<Manifest>) = (Vec::new(), None);
    let (mut damage, mut unreadable) = (None, Vec::new());
    for instance in instances {
        let path = Manifest::folder(&folder, instance);
        match Manifest::read(disk, &path) {
            Ok(manifest) if manifest.shape == format.shape && manifest.instance == instance => {
                kept.push(RetainedCheckpoint {
                    instance,
                    folder: CheckpointFolder::new(path),
                    log_position: manifest.log_position,
                    segments: Arc::new(manifest.segments.clone()),
                });
                newest = Some(manifest);
            }
            Ok(_) => {
                damage = Some(Fault::corrupt(&Manifest::path(&path), 0, "it belongs to another data directory"));
            }
            Err(fault @ Fault::Corrupt { .. }) => {
                damage = Some(fault);
                unreadable.push(path);
            }
            Err(fault) => return Err(fault),
        }
    }
    match (newest, damage) {
        (Some(manifest), Some(fault)) => {
            tracing::error!(%fault, instance = manifest.instance.get(), "a checkpoint is damaged; recovering from another one and the WAL");
            Ok(Checkpoints { kept, manifest, unreadable, given_up })
        }
        (Some(manifest), None) => Ok(Checkpoints { kept, manifest, unreadable, given_up }),
        (None, Some(fault)) => Err(fault),
        (None, None) => Err(Fault::Refused(format!(
            "{} holds no checkpoint: the data directory was partly deleted; restore it from a backup",
            folder.display()
        ))),
    }
}

/// Restores the names of checkpoints whose replacement was interrupted before it was committed.
fn restore_replaced(disk: &dyn Disk, folder: &Path) -> Result<(), Fault> {
    for name in disk.list(folder).map_err(Fault::io("listing", folder))? {
        let replaced = folder.join(name);
        if replaced.extension().is_none_or(|extension| extension != REPLACED) {
            continue;
        }
        let restored = replaced.with_extension("");
        if disk.metadata(&restored).is_ok() {
            files::remove_folder(disk, &replaced)?;
        } else {
            disk.rename(&replaced, &restored).map_err(Fault::io("renaming", &replaced))?;
            disk.sync_folder(folder).map_err(Fault::sync(folder))?;
        }
    }
    Ok(())
}
