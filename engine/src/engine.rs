//! The engine: the state of one replica, on one data directory.
//!
//! ```text
//! open -> execute(command) ... cut -> checkpoint (in the background) -> maintain (compaction, images, garbage)
//! ```
//!
//! The engine starts no threads. The caller runs [`Store::execute`] on any number of threads, [`Checkpoints::cut`] when
//! no command is in flight, and [`Engine::checkpoint`] and [`Maintenance::maintain`] on a single background thread. A
//! replica that is far behind fetches a donor's checkpoint: the donor calls [`Checkpoints::newest_checkpoint`], and the
//! receiver calls [`CheckpointReceiver::begin_incoming`] and [`CheckpointReceiver::install`].
//!
//! # Parts
//!
//! [`Engine`] creates the parts and hands them out. Each part owns its state and uses only parts listed above it. Their
//! methods document the errors of each operation; [`Fault`] says what a caller must do about each kind.
//!
//! | part | owns |
//! | --- | --- |
//! | `OpenDirectory` (internal) | the lock on the data directory, its format and the WAL files |
//! | [`Store`] | segments, pins, pending cuts and replaced files |
//! | [`DiskSpace`] | the reserves of free space, and a transfer's request for more |
//! | [`Debt`] | how far background work has fallen behind |
//! | `WriteLoad` (internal) | whether clients are writing, and so how much reclaimable space is tolerated |
//! | `Writeback` (internal) | the IO budget of background work |
//! | [`Checkpoints`] | retained, held and retired checkpoints; index images |
//! | [`CheckpointReceiver`] | the checkpoint that is being received |
//! | [`Archive`] | the history that is kept for point-in-time restore |
//! | [`Backups`] | copies to and from backups |
//! | [`Maintenance`] | the choice of the next compaction, corruption reports and obsolete files |
//!
//! # Lock order
//!
//! No public method of a part returns a lock or a guard, so only this crate has to keep the order.
//!
//! 1. The checkpoint lock, while a checkpoint is written, installed or held.
//! 2. The archive lock, while the archive's folder is read or changed.
//! 3. The retention lock, on the list of checkpoints.
//! 4. The image lock, while an index image is rewritten.
//! 5. The stripes of the resident trees, and then segment locks, each in ascending order.
//! 6. The layout lock, while a cut is taken or a segment switches to another file.
//!
//! `Store::large_write` precedes the stripes. All other locks guard one list, path or counter, and none of the above is
//! taken while one of them is held.

mod draft;
mod open;
mod restore;

#[cfg(test)]
pub(crate) mod tests;

pub use crate::backup::{BackupInfo, Backups, Outgoing};
pub use crate::checkpoint::transfer::{CheckedIncoming, CheckpointReceiver, Incoming};
pub use crate::checkpoint::{CheckpointInfo, Checkpoints, Cut, Images, MAX_HOLD, PinnedCheckpoint};
pub use crate::directory::create::{EngineOptions, Identity};
pub use crate::maintenance::{Compaction, CompactionStatus, ExpiryCursor, Maintenance};
pub use crate::pacing::debt::{Debt, Gauges};
pub use crate::pacing::disk_space::{DiskSpace, Headroom, Measurement};
pub use crate::segment::{ExpiredKeys, Unnamed, Verdict};
pub use crate::store::{
    Among, ChangeFeed, ChangeLog, Found, HandoffReceiver, OpenDelivery, OrphanCursor, PinnedCut, Pinning, Published,
    SlotWatch, Store, Version,
};
pub use draft::{Draft, DraftError, Drafted, DraftedChanges, InFlight};
pub use open::Opened;
pub use restore::{
    Interrupt, Lineage, RestoreError, RestoreInfo, RestoreOptions, RestoreSource, Rewrite, Salvage, SalvageReport,
};

use crate::backup::archive::Archive;
use crate::command::Plan;
use crate::directory::catalog::Catalog;
use crate::directory::{Directory, Format, OpenDirectory};
use crate::env::Environment;
use crate::error::Fault;
use crate::version::{ClusterVersion, NotFinalized};
use crate::wal::LogFiles;
use std::sync::{Arc, OnceLock};

/// The state of one replica.
pub struct Engine {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    debt: Arc<Debt>,
    checkpoints: Arc<Checkpoints>,
    receiver: CheckpointReceiver,
    archive: Arc<Archive>,
    backups: Arc<Backups>,
    maintenance: Maintenance,
    catalog: OnceLock<Catalog>,
}

impl Engine {
    // The parts

    /// Returns the live state, which executes commands and serves reads.
    #[inline]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns the catalog. It is read only once, so a write after damage to its file restores every entry.
    ///
    /// # Errors
    /// Those of [`Catalog::open`].
    pub fn catalog(&self) -> Result<&Catalog, Fault> {
        if let Some(catalog) = self.catalog.get() {
            return Ok(catalog);
        }
        let catalog = Catalog::open(self.environment(), &self.directory().catalog())?;
        Ok(self.catalog.get_or_init(|| catalog))
    }

    /// Returns the account of the disk's free space.
    pub fn disk_space(&self) -> &DiskSpace {
        &self.space
    }

    /// Returns the storage debt: how far background work has fallen behind.
    pub fn debt(&self) -> &Debt {
        &self.debt
    }

    /// Returns the checkpoints. [`Engine::checkpoint`] writes a new one.
    pub fn checkpoints(&self) -> &Checkpoints {
        &self.checkpoints
    }

    /// Returns the receiver of a donor's checkpoint.
    pub fn checkpoint_receiver(&self) -> &CheckpointReceiver {
        &self.receiver
    }

    /// Returns the history that is kept for point-in-time restore.
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns the part that copies checkpoints to backups.
    pub fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Returns the background work: compaction, expiry, reaping and the removal of obsolete files.
    pub fn maintenance(&self) -> &Maintenance {
        &self.maintenance
    }

    // The data directory

    /// Returns the data directory's format, as it was at startup.
    pub fn format(&self) -> &Format {
        &self.data.format
    }

    /// Returns the data directory.
    pub fn directory(&self) -> &Directory {
        &self.data.directory
    }

    /// Returns the engine's environment.
    pub fn environment(&self) -> &Environment {
        &self.data.environment
    }

    /// Returns the WAL files of the data directory.
    pub fn log_files(&self) -> &Arc<LogFiles> {
        &self.data.log_files
    }

    // The cluster version

    /// Returns the cluster version of the state. It trails the decided version while older commands are replayed.
    pub fn version(&self) -> ClusterVersion {
        self.store.evaluation_settings().version
    }

    /// Returns the highest cluster version known to be decided. A command that is ordered from now on executes at this
    /// version or a later one.
    #[inline]
    pub fn decided_version(&self) -> ClusterVersion {
        self.data.decided_version()
    }

    /// Returns the newest cluster version that this release supports.
    #[inline]
    pub fn supported_version(&self) -> ClusterVersion {
        self.data.environment.supported_version
    }

    /// Returns whether the cluster has decided on the newest version that this release supports.
    #[inline]
    pub fn is_finalized(&self) -> bool {
        self.decided_version() >= self.supported_version()
    }

    /// Checks that the decided version has a client's command.
    #[inline]
    pub fn check_version(&self, plan: &Plan) -> Result<(), NotFinalized> {
        let version = self.decided_version();
        if version.has_all_commands() { Ok(()) } else { version.allow(plan.since()) }
    }

    /// Durably records that a cluster version is decided, so that releases without it refuse the data directory.
    pub fn record_version(&self, version: ClusterVersion) -> Result<(), Fault> {
        self.data.record_version(version)
    }

    // Checkpoints

    /// Makes a [cut](Checkpoints::cut) durable as a checkpoint, then removes older checkpoints and the segment and WAL
    /// files that no retained checkpoint needs. Maintenance takes turns with it, so call both from a single background
    /// thread. `is_clean_stop` records that the WAL ends at the cut's position.
    ///
    /// If a donor's newer checkpoint was installed after the cut was taken, it already covers the cut, and the result
    /// describes that checkpoint.
    ///
    /// # Errors
    /// On a full disk, earlier checkpoints stay intact and the caller can retry later. Any other fault is fatal.
    pub fn checkpoint(&self, cut: &Cut, is_clean_stop: bool) -> Result<CheckpointInfo, Fault> {
        self.archive
            .points()
            .around_checkpoint(cut, || self.checkpoints.checkpoint(cut, is_clean_stop, &self.maintenance))
    }
}

/// Marks hard-link copies of the data directory made since the engine was opened, so that they refuse to start.
pub fn disown_linked_copies(engine: &Engine) -> Result<(), Fault> {
    engine.data.disown_linked_copies()
}
