//! Restoring: from a backup, a data directory again.
//!
//! ```text
//! look at the backup -> take the target -> FORMAT (being restored) -> copy and check each file -> FORMAT (complete)
//!        refused: nothing has happened     |   anything wrong: the directory says that it is half restored
//! ```
//!
//! On demand, segments are not copied here but while the directory is open: see `lender.rs`.
//!
//! The state is that of the backup's cut: its instance, time and window of ids, so that the next instance and the next
//! incarnation follow. The log is new, and the directory is one of a cluster of its own; see
//! `docs/decisions/0008-restored-directories.md`.

use super::Engine;
use super::create::{check_log_file_len, fitting_log_file_len, make};
use super::lender;
use super::source::{BackupFolder, SegmentSource};
use crate::directory::{Directory, Stage};
use crate::env::Environment;
use crate::error::Fault;
use crate::key::{KeyHash, SegmentId};
use crate::manifest::{Manifest, Shape};
use crate::position::Instance;
use crate::segment::SegmentCut;
use std::path::Path;
use thiserror::Error;

/// How a backup is restored.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreOptions {
    /// Length of a file of the new log, in bytes; without it, the usual one, or what the longest value needs.
    pub log_file_len: Option<u64>,
    /// Whether segments stay in the backup until somebody needs them, or until they are copied while the directory is open.
    pub is_on_demand: bool,
}

/// What was restored.
#[derive(Debug)]
pub struct RestoreInfo {
    /// The last instance that is in it.
    pub instance: Instance,
    /// Keys in it.
    pub live_records: u64,
    /// Segment files.
    pub segment_files: usize,
    /// Bytes of them.
    pub bytes: u64,
    /// Images of the backup that are damaged. They were left out, and nothing is lost: segments are indexed from their
    /// records where there is no image.
    pub damaged_images: Vec<Fault>,
}

/// Why a backup was not restored.
#[derive(Debug, Error)]
#[error("{fault}")]
pub struct RestoreError {
    /// What is wrong.
    pub fault: Fault,
    /// Whether anything was made in the target. It must be removed before another attempt then.
    pub is_half_restored: bool,
}

impl Engine {
    /// Makes a data directory from a backup: a checkpoint's folder, or a copy of one.
    ///
    /// # Errors
    /// The target is neither empty nor absent; the backup is none, of another version, incomplete or damaged; faults of
    /// the disk. Nothing but a restore that came to its end can be opened.
    pub fn restore(
        environment: &Environment,
        backup: &Path,
        root: &Path,
        options: RestoreOptions,
    ) -> Result<RestoreInfo, RestoreError> {
        let refused = |fault| RestoreError { fault, is_half_restored: false };
        let (source, mut manifest) = BackupFolder::open(environment, backup).map_err(refused)?;
        if options.is_on_demand {
            lender::check_that_it_stays(environment, backup).map_err(refused)?;
        }
        let max_value_len = manifest.shape.max_value_len;
        let log_file_len = options.log_file_len.unwrap_or_else(|| fitting_log_file_len(max_value_len));
        check_log_file_len(log_file_len, max_value_len).map_err(refused)?;
        let directory = take_empty(environment, root).map_err(refused)?;
        // A server needs room for the next log file as well.
        let log_files = if options.is_on_demand { 2 } else { 1 };
        check_room(environment, root, &manifest, log_files * log_file_len).map_err(refused)?;
        // The directory that the backup is of may go on: what the two are from here on must not be taken for one. Those that are
        // restored from one state are alike, so that they can become a cluster.
        manifest.shape = Shape { cluster: number_of(&manifest), ..manifest.shape };
        // Nor does it know the members of the cluster that it was of.
        manifest.ordering.clear();
        let (instance, live_records) = (manifest.instance, manifest.live_records());
        let mut info = RestoreInfo { instance, live_records, segment_files: 0, bytes: 0, damaged_images: Vec::new() };
        let files: Vec<_> = manifest.files().collect();
        let fill = |folder: &Path| match options.is_on_demand {
            true => {
                info.segment_files = files.len();
                info.bytes = files.iter().map(|(_, cut)| cut.length).sum();
                lender::note(environment, &directory, backup)
            }
            false => bring_all(&source, &files, folder, &mut info),
        };
        match make(environment, &directory, Stage::BeingRestored, log_file_len, manifest, fill) {
            Ok(_) => Ok(info),
            Err(fault) => Err(RestoreError { fault: final_fault(fault), is_half_restored: true }),
        }
    }
}

/// The number of the cluster that begins with a checkpoint's state: another one than that of before, and the same for all replicas'
/// checkpoints at one instance.
fn number_of(manifest: &Manifest) -> u64 {
    let digest = manifest.segments.iter().fold(0_u64, |sum, segment| sum.wrapping_add(segment.totals.digest));
    let parts = [manifest.shape.cluster, manifest.instance.get(), digest].map(u64::to_le_bytes);
    KeyHash::of(parts.as_flattened(), manifest.shape.seed).get()
}

/// Takes hold of a directory in which nothing is; it is created where there is none.
fn take_empty(environment: &Environment, root: &Path) -> Result<Directory, Fault> {
    let (directory, format) = Directory::take(environment, root)?;
    let shown = root.display();
    match format.map(|format| format.stage) {
        // With it, the replica would be taken for the one that it was, and have forgotten its votes.
        None if crate::label::read(environment, root)?.is_some() => Err(Fault::Refused(format!(
            "{shown} is not empty: a replica of a cluster was started there; remove it, or name another folder"
        ))),
        None => Ok(directory),
        Some(Stage::BeingRestored) => Err(directory.half_restored()),
        Some(Stage::Complete) => Err(Fault::Refused(format!(
            "{shown} is a data directory already, and nothing is restored over one; name an empty or new folder"
        ))),
        Some(Stage::BeingMade) => Err(Fault::Refused(format!(
            "{shown} is not empty: a server began to make a data directory there; remove it, or name another folder"
        ))),
    }
}

/// Whether all of it will fit, as far as one can tell: it is better known now than after hours.
fn check_room(environment: &Environment, root: &Path, manifest: &Manifest, log_len: u64) -> Result<(), Fault> {
    let free = environment.disk.free_bytes(root).map_err(Fault::io("asking for free space at", root))?;
    let needed = manifest.files().map(|(_, cut)| lender::lent_len(&cut)).sum::<u64>() + log_len;
    if free < needed {
        let shown = root.display();
        return Err(Fault::Refused(format!("{shown}: {free} bytes are free on this disk, and {needed} are needed")));
    }
    Ok(())
}

fn bring_all(
    source: &dyn SegmentSource,
    files: &[(SegmentId, SegmentCut)],
    folder: &Path,
    info: &mut RestoreInfo,
) -> Result<(), Fault> {
    for (id, cut) in files {
        source.bring_segment(*id, cut, folder)?;
        info.segment_files += 1;
        info.bytes += cut.length;
        match source.bring_image(*id, cut, folder) {
            Err(damage @ Fault::Corrupt { .. }) => info.damaged_images.push(damage),
            result => result?,
        }
    }
    Ok(())
}

/// A full disk is final here: nobody goes on by itself when there is room.
fn final_fault(fault: Fault) -> Fault {
    match fault {
        Fault::Full { action, path, source } => Fault::Io { action, path, source },
        fault => fault,
    }
}
