//! Locks and validates a data directory, or creates it.
//!
//! The resulting `OpenDirectory` also rewrites `FORMAT`, the file that describes the directory, while the engine runs:
//! to record a new cluster version, and to disown a *hard-link copy* (`cp -al`), which shares this directory's files.

use super::create::{EngineOptions, Identity, create};
use super::{Directory, Format, Stage, hard_links, names};
use crate::directory::manifest::Shape;
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::files;
use crate::segment::Place;
use crate::version::{AtomicVersion, ClusterVersion};
use crate::wal::{LogFiles, LogWriter};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The capacity of all segments together, in bytes. A small [address space](crate::env::Limits) holds less.
const ADDRESS_BUDGET: u64 = 16 << 40;

/// The largest length addressable by 32-bit offsets in units of 8 bytes.
pub(crate) const MAX_SEGMENT_LEN: u64 = 32 << 30;

/// A locked and validated data directory: the context that all components of an engine share.
pub(crate) struct OpenDirectory {
    pub(crate) environment: Environment,
    pub(crate) directory: Directory,
    /// The contents of `FORMAT` at startup.
    pub(crate) format: Format,
    pub(crate) log_files: Arc<LogFiles>,
    /// The cluster version that `FORMAT` has now.
    decided_version: AtomicVersion,
    /// Held while `FORMAT` is replaced.
    format_lock: Mutex<()>,
}

impl OpenDirectory {
    pub(crate) fn new(
        environment: Environment,
        directory: Directory,
        format: Format,
        log_files: Arc<LogFiles>,
    ) -> Self {
        let decided_version = AtomicVersion::new(format.version);
        OpenDirectory { environment, directory, format, log_files, decided_version, format_lock: Mutex::default() }
    }

    /// Opens the directory at `root`. If it has to be created, also returns the writer of its new WAL.
    pub(crate) fn open(
        environment: Environment,
        root: &Path,
        options: EngineOptions,
    ) -> Result<(OpenDirectory, Option<LogWriter>), Fault> {
        let (directory, format) = Directory::take(&environment, root)?;
        let limits = environment.disk.limits();
        match &format {
            Some(Format { shape, log_file_len, .. }) => {
                limits.check_shape(shape.segments, *log_file_len, shape.max_value_len)
            }
            None => limits.check_shape(options.segments, options.log_file_len, options.max_value_len),
        }
        .map_err(Fault::refused)?;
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
                let log_files = directory.log_files(&environment, &format);
                // Detect foreign files now rather than when WAL files are removed.
                log_files.list()?;
                // If a hard-link copy shares files that are written in place, replace them with private ones.
                hard_links::unshare(&environment, &directory, &format)?;
                directory.repair_format(&environment, &format)?;
                (format, Arc::new(log_files), None)
            }
            _ => {
                // The directory is new, or its creation was interrupted before it held any data.
                if format.is_some() {
                    check_names()?;
                }
                let (format, log_files, writer) = create(&environment, &directory, options)?;
                (format, log_files, Some(writer))
            }
        };
        Ok((OpenDirectory::new(environment, directory, format, log_files), writer))
    }

    /// Returns the highest cluster version known to be decided.
    #[inline]
    pub(crate) fn decided_version(&self) -> ClusterVersion {
        self.decided_version.get()
    }

    /// Durably records that a cluster version is decided. This must precede any write of state at that version.
    pub(crate) fn record_version(&self, version: ClusterVersion) -> Result<(), Fault> {
        let _one_at_a_time = self.format_lock.lock();
        if version > self.decided_version() {
            version.within(self.environment.supported_version).map_err(|release| Fault::Incompatible {
                cause: format!("the cluster has been upgraded to {release}"),
                advice: release.advice(),
            })?;
            hard_links::replace_format(&self.environment, &self.directory, &Format { version, ..self.format })?;
            self.decided_version.set(version);
            tracing::info!(%version, "cluster version raised; earlier releases can no longer open this data directory");
        }
        Ok(())
    }

    /// Marks hard-link copies made since startup as unusable. Costs one `stat` if there is no copy.
    pub(crate) fn disown_linked_copies(&self) -> Result<(), Fault> {
        if !hard_links::is_linked(self.disk(), &self.directory.format()) {
            return Ok(());
        }
        let _one_at_a_time = self.format_lock.lock();
        let format = Format { version: self.decided_version(), ..self.format };
        hard_links::replace_format(&self.environment, &self.directory, &format)
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        self.environment.disk.as_ref()
    }

    /// Reads the monotonic clock.
    pub(crate) fn now(&self) -> Duration {
        self.environment.clock.elapsed()
    }

    /// Returns the paths and settings of this directory's segments.
    pub(crate) fn place(&self) -> Place {
        place(&self.environment, &self.directory, &self.format.shape)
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

/// Returns the paths and settings of the segments in `directory`, which need not be open.
pub(crate) fn place(environment: &Environment, directory: &Directory, shape: &Shape) -> Place {
    Place {
        environment: environment.clone(),
        folder: Arc::new(directory.segments()),
        images: Arc::new(directory.images()),
        checkpoint: Arc::default(),
        image_repairs: Arc::default(),
        reserved_bytes: Arc::default(),
        backup_backed: Arc::default(),
        listed_images: None,
        seed: shape.seed,
        segments: shape.segments,
        capacity: (ADDRESS_BUDGET / u64::from(shape.segments)).min(MAX_SEGMENT_LEN),
    }
}
