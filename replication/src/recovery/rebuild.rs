//! The rebuild of a member that has lost votes to corruption: its WAL, its manifests or its label. A member
//! whose old state leaves no space to catch up takes the same way, but does not keep its files. One whose directory was
//! rolled back keeps them until the operator removes them.
//!
//! ```text
//! found while serving: note it in the catalog, start again
//!                              v
//! found at startup ------> wait for a reliable quorum --> set the files aside --> new label --> start empty (rule 14)
//!                              ^----------- interrupted ----------'-------------------'              |
//!                                                                      reliable itself: remove the old files
//! ```
//!
//! The replica cannot know what it has promised or accepted, so it returns as a new incarnation (O4). Until then it
//! opens no session. This module performs no network IO; its caller asks the peers.
//!
//! The *label* is the file with a directory's identity and cluster. At startup, the caller passes a fault to
//! `Rebuild::prepare`, and then repeats `heard` and `attempt` until the directory is replaced.
//!
//! The *catalog* is the directory's small store of metadata. An *incarnation* numbers a replica's data directory. A
//! replica is *reliable* if it is ready, is in contact with a quorum, and knows of no corruption or divergence.
//! The `Survey` collects the peers' answers, and `Found` is what they say about the cluster. The files that are set
//! aside form an *old copy*, which is *pending* until the directory has started over.

mod survey;
#[cfg(test)]
mod tests;

pub use survey::Report;

use crate::cluster::bootstrap::{Found, Label};
use crate::core::ordering::divergence::check_not_diverged;
use crate::core::ordering::rollback_detection;
use crate::paxos::{Configuration, ReplicaId};
use crate::repair_log::{self, RepairKind, RepairLog};
use crate::types::encoding::extend;
use serde::{Deserialize, Serialize};
use skink_engine::directory::catalog::Catalog;
use skink_engine::directory::manifest::{self, Manifest};
use skink_engine::directory::{Directory, Format, Stage, label};
use skink_engine::engine::Engine;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use std::io;
use std::path::{Path, PathBuf};
use survey::Survey;

/// The catalog entry for a [`Reason`].
const CATALOG_KEY: &str = "rebuild";

/// A reason for a rebuild that was found while serving, and that startup may not notice.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
enum Reason {
    /// A WAL file is corrupt.
    Corrupt { file: String, offset: u64, what: String },
    /// Reading a WAL file has failed, which may not happen again.
    Unreadable { file: String },
    /// The disk cannot hold the old state and what is needed to catch up.
    NoSpace,
    /// The directory is an older copy. This reason has a catalog entry of its own.
    RolledBack,
}

impl Reason {
    fn load(environment: &Environment, directory: &Directory) -> Option<Reason> {
        let catalog = Catalog::read_only(environment, &directory.catalog()).ok()?;
        if rollback_detection::is_marked(&catalog) {
            return Some(Reason::RolledBack);
        }
        postcard::from_bytes(&catalog.get(CATALOG_KEY)?).ok()
    }

    fn store(&self, engine: &Engine) -> Result<(), Fault> {
        engine.catalog()?.put(CATALOG_KEY, &extend(Vec::new(), self))
    }

    fn into_fault(self, directory: &Directory) -> Fault {
        match self {
            Reason::Corrupt { file, offset, what } => Fault::corrupt(&directory.log().join(file), offset, what),
            Reason::Unreadable { file } => Fault::corrupt(&directory.log().join(file), 0, "the disk cannot read it"),
            Reason::RolledBack => rollback_detection::refusal(),
            Reason::NoSpace => Fault::Full {
                action: "catching up in",
                path: directory.root().to_path_buf(),
                source: io::Error::new(io::ErrorKind::StorageFull, "the old state leaves no space for the new one"),
            },
        }
    }
}

/// Returns the file of a fault, if it is corrupt or unreadable, and only a rebuild can replace it.
fn lost_file<'f>(fault: &'f Fault, directory: &Directory) -> Option<&'f Path> {
    let path = match fault {
        Fault::Corrupt { path, .. } => path,
        Fault::Io { action: "reading", path, .. } if fault.is_lost_data() => path,
        _ => return None,
    };
    let checkpoints = directory.checkpoints();
    let is_manifest = path.starts_with(&checkpoints) && path.ends_with(manifest::NAME);
    let is_lost = path.starts_with(directory.log()) || is_manifest || *path == checkpoints;
    (is_lost || *path == label::path_in(directory.root())).then_some(path)
}

/// Checks, before a member opens its data directory, that no earlier process has decided to rebuild it. Any other
/// problem is left for startup to report.
///
/// # Errors
/// Returns the fault to pass to [`Rebuild::prepare`].
pub fn check_not_due(environment: &Environment, root: &Path) -> Result<(), Fault> {
    let directory = Directory::at(root);
    if let Some(reason) = Reason::load(environment, &directory) {
        return Err(reason.into_fault(&directory));
    }
    match directory.pending_copy(environment) {
        Ok(Some(_)) => Err(Fault::corrupt(&directory.checkpoints(), 0, "an interrupted rebuild has set it aside")),
        _ => Ok(()),
    }
}

/// Handles the fault that has stopped a running member of `configuration`. Returns [`Fault::StartAgain`] if the next
/// start can resolve it, and otherwise the fault itself.
pub fn after_fault(engine: &Engine, configuration: &Configuration, fault: Fault) -> Fault {
    let directory = engine.directory();
    let Some(path) = lost_file(&fault, directory).filter(|_| configuration.can_spare_a_member()) else { return fault };
    // Startup reads all manifests, but may skip most of the WAL.
    if let Ok(file) = path.strip_prefix(directory.log()) {
        let file = file.to_string_lossy().into_owned();
        let reason = match &fault {
            Fault::Corrupt { offset, what, .. } => Reason::Corrupt { file, offset: *offset, what: what.to_string() },
            _ => Reason::Unreadable { file },
        };
        if let Err(error) = reason.store(engine) {
            tracing::error!(%error, "cannot record that this replica must be rebuilt");
            return fault;
        }
    }
    Fault::StartAgain(fault.without_advice())
}

/// Records that a member which is [stuck](crate::node::Node::is_stuck_for_space) must discard its state.
///
/// # Errors
/// Returns [`Fault::StartAgain`] once that is durable, or else an IO error. If the catalog has no space, nothing
/// happens.
pub fn request_for_space(engine: &Engine) -> Result<(), Fault> {
    match Reason::NoSpace.store(engine) {
        Ok(()) => Err(Fault::StartAgain(
            "the disk has no space to catch up beside the old state; restarting to replace it by the peers' state"
                .into(),
        )),
        Err(fault) if fault.is_transient() => Ok(()),
        Err(fault) => Err(fault),
    }
}

/// Moves the old copies of rolled-back directories to where nothing removes them, and returns the last new path. Their
/// files are intact, and someone may have put them back for the sake of their data.
///
/// # Errors
/// Fails on a full disk or an IO error.
pub(crate) fn keep_rolled_back_copies(
    environment: &Environment,
    directory: &Directory,
) -> Result<Option<PathBuf>, Fault> {
    let mut kept = None;
    for copy in directory.old_copies(environment)? {
        match Catalog::read_only(environment, &Directory::at(&copy).catalog()) {
            Ok(catalog) if rollback_detection::is_marked(&catalog) => {
                let path = directory.keep_old_copy(environment, &copy)?;
                tracing::warn!(old_files = %path.display(), "the older copy is kept; delete it if you do not need it");
                kept = Some(path);
            }
            Err(fault) if !fault.is_lost_data() => return Err(fault),
            _ => {}
        }
    }
    Ok(kept)
}

/// The result of an attempt to rebuild.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attempt {
    /// The next start joins the cluster as a new incarnation. The old files are in this folder, if they are kept.
    Replaced(Option<PathBuf>),
    /// It is not possible yet, for this reason.
    Postponed(String),
}

/// A member that waits for its rebuild. It holds the lock of its data directory.
pub struct Rebuild {
    environment: Environment,
    directory: Directory,
    format: Format,
    catalog: Catalog,
    own: ReplicaId,
    /// The incarnation in the label, unless that is lost.
    incarnation: Option<u64>,
    fault: Fault,
    /// What an earlier process has recorded, if anything.
    reason: Option<Reason>,
    /// The free bytes without which the new state cannot fit.
    needed_space: u64,
    survey: Survey,
}

impl Rebuild {
    /// Begins to resolve the fault that has prevented the start of member `own`.
    ///
    /// # Errors
    /// Returns `fault` if a rebuild is not its remedy. Also fails if the replica has diverged, if `FORMAT` or the
    /// catalog is unreadable, or on an IO error.
    pub fn prepare(environment: &Environment, root: &Path, own: ReplicaId, fault: Fault) -> Result<Rebuild, Fault> {
        let reason = Reason::load(environment, &Directory::at(root));
        if reason.is_none() && lost_file(&fault, &Directory::at(root)).is_none() {
            return Err(fault);
        }
        let (directory, Some(format @ Format { stage: Stage::Complete, .. })) = Directory::take(environment, root)?
        else {
            return Err(fault);
        };
        let catalog = Catalog::open(environment, &directory.catalog())?;
        check_not_diverged(&catalog)?;
        let label = match label::read(environment, root) {
            Err(unreadable) if lost_file(&unreadable, &directory).is_some() => None,
            result => result?.map(|bytes| Label::decode(&bytes)).transpose().map_err(Fault::refused)?,
        };
        let is_member = match &label {
            Some(label) => label.own == own && label.founding.is_some(),
            None => was_member(environment, &directory, &catalog)?,
        };
        if !is_member {
            return Err(fault);
        }
        let pending = directory.pending_copy(environment)?;
        if pending.is_some() {
            // The peers may never return, and a restore needs all files in one place.
            directory.set_aside(environment)?;
        }
        let old = pending.map_or_else(|| directory.clone(), |copy| Directory::at(&copy));
        Ok(Rebuild {
            environment: environment.clone(),
            needed_space: live_bytes(environment, &old).saturating_add(format.log_file_len.saturating_mul(2)),
            survey: Survey::new(own, format.shape, label.as_ref().and_then(Label::first_configuration)),
            incarnation: label.map(|label| label.incarnation),
            directory,
            format,
            catalog,
            own,
            fault,
            reason,
        })
    }

    /// Returns the reason for the rebuild.
    pub fn fault(&self) -> &Fault {
        &self.fault
    }

    /// Returns whether the directory is an older copy.
    pub fn is_rolled_back(&self) -> bool {
        self.reason == Some(Reason::RolledBack)
    }

    /// Returns the contents of the old `FORMAT` file.
    pub fn format(&self) -> &Format {
        &self.format
    }

    /// Returns the newest configuration that is known. Its members must be asked.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.survey.configuration()
    }

    /// Records a peer's answer.
    pub fn heard(&mut self, peer: ReplicaId, report: Report) {
        self.survey.heard(peer, report);
    }

    /// Gives up waiting, so that the replica tries its own files again. If they are corrupt or rolled back, the reason
    /// stays in the catalog, and the next start waits for the rebuild again.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn postpone(self) -> Result<(), Fault> {
        match self.reason {
            Some(Reason::Unreadable { .. } | Reason::NoSpace) => self.catalog.remove(CATALOG_KEY),
            Some(Reason::Corrupt { .. } | Reason::RolledBack) | None => Ok(()),
        }
    }

    fn keeps_old_files(&self) -> bool {
        self.reason != Some(Reason::NoSpace)
    }

    /// Replaces the data directory with an empty one, if the peers and the disk allow that now.
    ///
    /// # Errors
    /// Fails if the disk has been corrupted too often, if the directory is an outdated one, or on an IO error.
    pub fn attempt(&self) -> Result<Attempt, Fault> {
        let found = match self.survey.permission(self.environment.clock.elapsed()) {
            Ok(found) => found,
            Err(risk) => return Ok(Attempt::Postponed(risk.0)),
        };
        let root = self.directory.root();
        if self.incarnation.is_some_and(|own| own < found.last_incarnation) {
            return Err(Fault::Refused(format!(
                "{}, and the cluster knows a later data directory of replica {}; start the replica on that one, or on \
                 an empty one",
                self.fault.without_advice(),
                self.own
            )));
        }
        let free = self.environment.disk.free_bytes(root).map_err(Fault::io("checking free space at", root))?;
        if !self.keeps_old_files() {
            self.directory.discard_segments(&self.environment)?;
        } else if free < self.needed_space {
            return Ok(Attempt::Postponed(format!(
                "the new state needs at least {} MiB beside the old files, but only {} MiB are free; free some space",
                self.needed_space.div_ceil(1 << 20),
                free >> 20
            )));
        }
        match self.replace(found) {
            Err(fault) if fault.is_transient() => Ok(Attempt::Postponed(fault.without_advice())),
            result => result,
        }
    }

    /// Sets the old files aside, writes a label with a higher incarnation, and leaves the directory to be created
    /// again.
    fn replace(&self, found: Found) -> Result<Attempt, Fault> {
        let Rebuild { environment, directory, catalog, .. } = self;
        let now_ms = environment.clock.system_ms();
        if self.keeps_old_files() && directory.pending_copy(environment)?.is_none() {
            let mut log = RepairLog::load(catalog);
            log.begin(RepairKind::Replica, &self.fault, now_ms);
            log.store(catalog)?;
            log.check_disk(now_ms)?;
        }
        let Some(copy) = directory.set_aside(environment)? else {
            return Err(Fault::Refused(format!(
                "{}, and two earlier rebuilds have not completed; replace the disk, and start this replica with an \
                 empty data directory",
                self.fault.without_advice()
            )));
        };
        // The batch ids of the old directory must not be used again either (O3).
        let used = self.incarnation.max(catalog.last_incarnation()?).unwrap_or(0);
        let found = Found { last_incarnation: found.last_incarnation.max(used), ..found };
        let label = Label {
            own: self.own,
            disk: (environment.random)(),
            incarnation: found.next_incarnation(now_ms, (environment.random)() as u32),
            founding: Some(found.founding),
            is_made: false,
            joined: Some(found.configuration),
            log_file_len: Some(self.format.log_file_len),
        };
        label::write(environment, directory.root(), &label.encode())?;
        catalog.keep_only(repair_log::CATALOG_KEY)?;
        directory.start_over(environment)?;
        // After a failure or a crash, the end of the rebuild does this. So an error matters only before a removal.
        let kept = keep_rolled_back_copies(environment, directory);
        if !self.keeps_old_files() {
            kept.and_then(|_| directory.remove_old_copies(environment))?;
            return Ok(Attempt::Replaced(None));
        }
        // The copy of a rolled-back directory has just been renamed, so its new path is reported.
        Ok(Attempt::Replaced(Some(kept.ok().flatten().filter(|_| self.is_rolled_back()).unwrap_or(copy))))
    }
}

/// Returns whether a directory without a label has belonged to a cluster: a standalone server does not count its
/// starts. Just after a rebuild, no start has been counted yet either, but only a member has old copies.
pub(crate) fn was_member(environment: &Environment, directory: &Directory, catalog: &Catalog) -> Result<bool, Fault> {
    Ok(catalog.last_incarnation()?.is_some() || !directory.old_copies(environment)?.is_empty())
}

/// Returns the size of the live records in the newest checkpoint with a readable manifest, or 0 if there is none or
/// the segments have been discarded.
fn live_bytes(environment: &Environment, directory: &Directory) -> u64 {
    let (disk, folder) = (environment.disk.as_ref(), directory.checkpoints());
    if disk.list(&directory.segments()).is_ok_and(|names| names.is_empty()) {
        return 0;
    }
    let names = disk.list(&folder).unwrap_or_default();
    let newest = names.iter().rev().find_map(|name| Manifest::read(disk, &folder.join(name)).ok());
    newest.iter().flat_map(|it| &it.segments).fold(0, |sum, cut| sum.saturating_add(cut.totals.live_bytes))
}
