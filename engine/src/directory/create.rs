//! Creates a data directory, either empty or from an existing checkpoint.
//!
//! ```text
//! FORMAT (being made, being restored) -> folders -> log -> segment files -> MANIFEST -> FORMAT (complete)
//! ```
//!
//! Each step is durable before the next one starts, so FORMAT always tells whether the directory is complete.

use super::{Directory, Format, Stage};
use crate::command::{DEFAULT_MAX_VALUE_LEN, Ownership, Settings};
use crate::directory::manifest::{Manifest, Shape};
use crate::env::{BLOCK, Environment};
use crate::error::Fault;
use crate::files;
use crate::key::HASH_VERSION;
use crate::key::slot::SlotSet;
use crate::position::{Instance, LogPosition};
use crate::segment::SegmentCut;
use crate::version::ClusterVersion;
use crate::wal::{LogFiles, LogWriter};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// Bytes that a WAL file needs in addition to the longest value, for the command's other arguments and for framing.
const LOG_FILE_SPARE: u64 = (1 << 16) + 4 * BLOCK as u64;

/// The maximum number of segments in a data directory.
pub(crate) const MAX_SEGMENTS: u16 = 4096;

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
    /// The cluster version of the empty state: the one that the cluster was founded with.
    pub version: ClusterVersion,
    /// Whether the cluster starts as a shard without slots, instead of unsharded.
    pub is_shard: bool,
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
            version: ClusterVersion::supported(),
            is_shard: false,
        }
    }
}

impl EngineOptions {
    /// Validates the options for a new data directory.
    ///
    /// # Errors
    /// Returns [`Fault::Refused`], naming the option to change.
    pub fn check(&self) -> Result<(), Fault> {
        if !(1..=MAX_SEGMENTS).contains(&self.segments) {
            return Err(Fault::Refused("the number of segments must be 1 to 4096".into()));
        }
        check_log_file_len(self.log_file_len, self.max_value_len)
    }
}

/// Creates a data directory with a checkpoint of the empty state. All users of the WAL must share the returned
/// [`LogFiles`], which tracks the files that are being created or are in use.
pub(super) fn create(
    environment: &Environment,
    directory: &Directory,
    options: EngineOptions,
) -> Result<(Format, Arc<LogFiles>, LogWriter), Fault> {
    options.check()?;
    let identity =
        options.identity.unwrap_or_else(|| Identity { cluster: (environment.random)(), seed: (environment.random)() });
    let shape = Shape {
        cluster: identity.cluster,
        segments: options.segments,
        seed: identity.seed,
        hash_version: HASH_VERSION,
        max_value_len: options.max_value_len,
    };
    let ownership =
        Arc::new(if options.is_shard { Ownership::of_shard(SlotSet::default()) } else { Ownership::default() });
    let manifest = Manifest {
        shape,
        instance: Instance::ZERO,
        time_ms: 0,
        log_position: LogPosition::ZERO,
        is_clean_stop: true,
        is_shared: false,
        proxies: Vec::new(),
        segments: vec![SegmentCut::default(); usize::from(options.segments)],
        ordering: Vec::new(),
        images: BTreeSet::new(),
        settings: Settings { ownership, ..Settings::at(options.version) },
        last_message: Instance::ZERO,
    };
    let (format, log_files, writer) =
        make(environment, directory, Stage::BeingMade, options.log_file_len, manifest, |_, _| Ok(()))?;
    Ok((complete(environment, directory, format)?, log_files, writer))
}

/// Checks that `log_file_len` is a valid WAL file length and fits the longest value.
pub(crate) fn check_log_file_len(log_file_len: u64, max_value_len: u32) -> Result<(), Fault> {
    let refuse = |what: String| Err(Fault::Refused(what));
    if !log_file_len.is_multiple_of(BLOCK as u64) || log_file_len < 8 * BLOCK as u64 {
        return refuse("the WAL file length must be a multiple of 4096 and at least 32768".into());
    }
    if u64::from(max_value_len) + LOG_FILE_SPARE > log_file_len {
        return refuse(format!(
            "values of up to {} MiB do not fit WAL files of {} MiB with 80 KiB to spare: increase --log-file-mb or \
             decrease --max-value-mb",
            max_value_len >> 20,
            log_file_len >> 20
        ));
    }
    Ok(())
}

/// Returns the default WAL file length, or a larger one if the longest value requires it.
pub(crate) fn fitting_log_file_len(max_value_len: u32) -> u64 {
    let needed = (u64::from(max_value_len) + LOG_FILE_SPARE).next_multiple_of(1 << 20);
    needed.max(EngineOptions::default().log_file_len)
}

/// Creates a data directory with one checkpoint and an empty WAL. `fill` must write the checkpoint's files durably into
/// the folder it is given, and may change their cuts. The directory cannot be opened until it is marked [`complete`].
pub(crate) fn make(
    environment: &Environment,
    directory: &Directory,
    stage: Stage,
    log_file_len: u64,
    mut manifest: Manifest,
    fill: impl FnOnce(&Path, &mut Manifest) -> Result<(), Fault>,
) -> Result<(Format, Arc<LogFiles>, LogWriter), Fault> {
    let disk = environment.disk.as_ref();
    let format = Format {
        stage,
        directory: (environment.random)(),
        shape: manifest.shape,
        log_file_len,
        version: manifest.settings.version,
    };
    directory.write_format(environment, &format)?;
    directory.sync_names_above(environment)?;
    directory.make_folders(environment)?;
    let log_files = Arc::new(directory.log_files(environment, &format));
    let mut writer = LogWriter::create(Arc::clone(&log_files))?;
    let folder = Manifest::folder(&directory.checkpoints(), manifest.instance);
    disk.create_folder(&folder).map_err(Fault::io("creating", &folder))?;
    disk.sync_folder(&directory.checkpoints()).map_err(Fault::sync(&directory.checkpoints()))?;
    fill(&folder, &mut manifest)?;
    // The new WAL is empty, whatever position the source checkpoint had.
    let manifest = Manifest { log_position: writer.durable(), is_clean_stop: true, is_shared: false, ..manifest };
    files::write_atomically(disk, &Manifest::path(&folder), &manifest.encode())?;
    if stage == Stage::BeingRestored {
        // This adds an entry to the WAL's sidecar index, so the first startup need not scan the whole file.
        writer.reserve(0)?;
        writer.flush()?;
    }
    Ok((format, log_files, writer))
}

/// Durably marks a new directory as ready to be opened.
pub(crate) fn complete(environment: &Environment, directory: &Directory, format: Format) -> Result<Format, Fault> {
    let format = Format { stage: Stage::Complete, ..format };
    directory.write_format(environment, &format)?;
    Ok(format)
}
