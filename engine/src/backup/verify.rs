//! Verifies every checksum, collection and index in a data directory or a backup, without relying on any index.
//!
//! `look` makes one attempt. In a data directory, it checks the names and small files, the archive, each checkpoint,
//! the files in `segments/`, and the WAL, in that order. A backup has only one checkpoint and an archive. An archive
//! consists of *bases* (older checkpoints) and *spans* (files of executed batches).

mod collections;

use crate::backup::archive::{Span, Timeline};
use crate::backup::lazy_restore::lazy_restore_of;
use crate::checkpoint::held_instances;
use crate::command::Ownership;
use crate::directory::catalog::Catalog;
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, Format, Stage, names, place};
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::position::Instance;
use crate::segment::{ImageCheck, Place, check_segment_file};
use crate::wal::{self, LogFiles, LogOptions};
use collections::Collections;
use std::path::Path;
use std::sync::Arc;

/// The result of a verification.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// The instances of the checkpoints that were verified.
    pub checkpoints: Vec<Instance>,
    /// The number of segment files read.
    pub segment_files: usize,
    /// The total size of those files, in bytes.
    pub segment_bytes: u64,
    /// How many of those files are still only in the backup of an on-demand restore.
    pub backup_backed_files: usize,
    /// The number of keys in the newest checkpoint.
    pub keys: u64,
    /// Its slots.
    pub ownership: Arc<Ownership>,
    /// The number of WAL frames after the oldest checkpoint.
    pub log_frames: usize,
    /// The number of batches in the archive.
    pub archived_batches: usize,
    /// Bytes of a torn final WAL write. It was never acknowledged, so it is not corruption.
    pub torn: u64,
    /// Bytes of a partially received checkpoint. It is not part of the state, and is verified before it is installed.
    pub incoming: u64,
    /// The problems found, each with its file and offset.
    pub damage: Vec<Fault>,
}

impl VerifyReport {
    /// Returns whether no problem was found.
    pub fn is_clean(&self) -> bool {
        self.damage.is_empty()
    }

    fn describe(&mut self, newest: &Manifest) {
        (self.keys, self.ownership) = (newest.keys(), Arc::clone(&newest.settings.ownership));
    }
}

/// The most attempts to verify a directory whose checkpoints keep being replaced.
const MAX_LOOKS: usize = 5;

/// Verifies a data directory, or a checkpoint folder such as a backup.
///
/// The directory may be in use, because checkpoints are immutable. If an attempt finds problems while the set of
/// checkpoints changed, the verification starts over.
///
/// # Errors
/// Fails if the folder is neither of these, cannot be read, or has its checkpoints replaced too quickly. Corruption is
/// listed in the report rather than returned as an error.
pub fn verify(environment: &Environment, root: &Path) -> Result<VerifyReport, Fault> {
    verify_with_progress(environment, root, &|_, _| ())
}

/// Like [`verify`], but calls `progress` with the bytes verified and their total, for each checkpoint in turn.
///
/// # Errors
/// Those of [`verify`].
pub fn verify_with_progress(
    environment: &Environment,
    root: &Path,
    progress: &dyn Fn(u64, u64),
) -> Result<VerifyReport, Fault> {
    let folders = [Directory::at(root).checkpoints(), Directory::at(root).archive()];
    let checkpoints = || folders.each_ref().map(|folder| environment.disk.list(folder).unwrap_or_default());
    for _ in 0..MAX_LOOKS {
        let before = checkpoints();
        let result = look(environment, root, progress);
        if result.as_ref().is_ok_and(VerifyReport::is_clean) || checkpoints() == before {
            return result;
        }
    }
    Err(Fault::Refused(format!(
        "{} is in use, and its checkpoints are replaced faster than they can be read: verify a backup, or try again with less load",
        root.display()
    )))
}

/// Makes one attempt to verify `root`.
fn look(environment: &Environment, root: &Path, progress: &dyn Fn(u64, u64)) -> Result<VerifyReport, Fault> {
    let mut report = VerifyReport::default();
    let disk = environment.disk.as_ref();
    if disk.metadata(&Manifest::path(root)).is_ok() {
        if let Some(manifest) = verify_checkpoint(environment, root, None, &mut report, progress)? {
            report.describe(&manifest);
            verify_complete(disk, root, &manifest, &mut report)?;
        }
        verify_archive(environment, &Directory::at(root).archive(), &mut report)?;
        return Ok(report);
    }
    let directory = Directory::at(root);
    let format = match directory.read_format(environment) {
        Ok(format) => format,
        Err(fault @ Fault::Corrupt { .. }) => {
            report.damage.push(fault);
            return Ok(report);
        }
        Err(Fault::Refused(what)) if disk.metadata(&root.join("FORMAT")).is_err() => {
            return Err(Fault::Refused(format!(
                "{what} or a complete backup: it has no FORMAT, MANIFEST or SKINK-BACKUPS file"
            )));
        }
        Err(fault) => return Err(fault),
    };
    if format.stage == Stage::BeingRestored {
        return Err(directory.half_restored());
    }
    // Report anything that startup would refuse.
    note(directory.check_folders(environment), &mut report)?;
    note(names::check(environment, &directory), &mut report)?;
    report.incoming = incoming_bytes(environment, &directory);
    note(directory.verify_format(environment), &mut report)?;
    note(Catalog::verify(environment, &directory.catalog()), &mut report)?;
    let lazy_restore = note(lazy_restore_of(environment, &directory), &mut report)?.flatten();
    verify_archive(environment, &directory.archive(), &mut report)?;
    let checkpoints = directory.checkpoints();
    let mut manifests: Vec<Manifest> = Vec::new();
    for name in disk.list(&checkpoints).map_err(Fault::io("listing", &checkpoints))? {
        if Manifest::instance_of_name(&name).is_some()
            && let Some(manifest) =
                verify_checkpoint(environment, &checkpoints.join(name), lazy_restore.as_deref(), &mut report, progress)?
        {
            report.describe(&manifest);
            manifests.push(manifest);
        }
    }
    match manifests.last() {
        Some(newest) => {
            // A checkpoint that is held for an external copy keeps its folder, but not the log that follows it.
            let held = held_instances(environment, &directory);
            let oldest = manifests.iter().find(|manifest| !held.contains(&manifest.instance)).unwrap_or(newest);
            verify_live(environment, &directory, newest, &mut report)?;
            verify_log(environment, &directory, &format, (oldest, newest), &mut report)?;
        }
        _ if report.damage.is_empty() => {
            return Err(Fault::Refused(format!("{} holds no checkpoint", checkpoints.display())));
        }
        _ => {}
    }
    Ok(report)
}

/// Returns the size of a partially received checkpoint. Its files may disappear at any time.
fn incoming_bytes(environment: &Environment, directory: &Directory) -> u64 {
    let (disk, folder) = (&environment.disk, directory.incoming());
    let names = disk.list(&folder).unwrap_or_default();
    names.iter().filter_map(|name| disk.metadata(&folder.join(name)).ok()).map(|metadata| metadata.len).sum()
}

/// Adds corruption and refusals to the report. Any other fault ends the verification.
fn note<T>(result: Result<T, Fault>, report: &mut VerifyReport) -> Result<Option<T>, Fault> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(fault @ (Fault::Corrupt { .. } | Fault::Refused(_) | Fault::Incompatible { .. })) => {
            report.damage.push(fault);
            Ok(None)
        }
        Err(fault) => Err(fault),
    }
}

/// Verifies the files and the collections of a checkpoint, and returns its manifest unless that is unusable.
/// `lazy_restore` is the backup of an unfinished on-demand restore, which has the files that `folder` lacks.
fn verify_checkpoint(
    environment: &Environment,
    folder: &Path,
    lazy_restore: Option<&Path>,
    report: &mut VerifyReport,
    progress: &dyn Fn(u64, u64),
) -> Result<Option<Manifest>, Fault> {
    let Some(manifest) = note(Manifest::read(environment.disk.as_ref(), folder), report)? else { return Ok(None) };
    report.checkpoints.push(manifest.instance);
    let place: Place = place(environment, &Directory::at(folder), &manifest.shape);
    let (before, total) = (report.segment_bytes, manifest.segment_bytes());
    let (mut collections, mut is_whole) = (Collections::new(&place, &manifest), true);
    for (id, cut) in manifest.files() {
        let name = Place::segment_name(id, cut.generation);
        let lazy_restore = lazy_restore.filter(|_| environment.disk.metadata(&folder.join(&name)).is_err());
        report.backup_backed_files += usize::from(lazy_restore.is_some());
        let folder = lazy_restore.unwrap_or(folder);
        let path = folder.join(name);
        let mut image = match manifest.images.contains(&id) {
            true => ImageCheck::open(&place, id, &cut, &folder.join(Place::image_name(id, cut.generation))),
            false => Ok(None),
        };
        let added = collections.add_file(id, cut, &path, image.as_mut().ok().and_then(Option::as_mut));
        let is_intact = note(readable(added, &path), report)?.is_some();
        is_whole &= is_intact;
        report.segment_files += 1;
        report.segment_bytes += cut.length;
        progress(report.segment_bytes - before, total);
        // Damaged records say nothing about their image.
        note(image.and_then(|image| image.filter(|_| is_intact).map_or(Ok(()), ImageCheck::finish)), report)?;
    }
    if is_whole {
        note(collections.check_trees(), report)?;
    }
    Ok(Some(manifest))
}

/// Checks that a backup or a base has the files that its readers can do without: index images and the archive's parts.
fn verify_complete(
    disk: &dyn Disk,
    folder: &Path,
    manifest: &Manifest,
    report: &mut VerifyReport,
) -> Result<(), Fault> {
    let images = manifest.files().filter(|(id, _)| manifest.images.contains(id));
    let images = images.map(|(id, cut)| folder.join(Place::image_name(id, cut.generation)));
    let archive = Directory::at(folder).archive();
    let parts = Manifest::read_parts(disk, folder)?.into_iter().filter_map(|name| {
        let base = Manifest::instance_of_name(&name).map(|_| Manifest::path(&archive.join(&name)));
        base.or_else(|| Span::instances_of_name(&name).map(|_| archive.join(&name)))
    });
    for path in images.chain(parts) {
        note(readable(disk.metadata(&path).map(drop).map_err(Fault::io("inspecting", &path)), &path), report)?;
    }
    Ok(())
}

/// Verifies the bases and spans of an archive, if there is one.
fn verify_archive(environment: &Environment, folder: &Path, report: &mut VerifyReport) -> Result<(), Fault> {
    let disk = environment.disk.as_ref();
    let (timeline, damage) = Timeline::read(disk, folder)?;
    report.damage.extend(damage);
    for base in &timeline.bases {
        let mut own = VerifyReport::default();
        if let Some(manifest) = verify_checkpoint(environment, &base.folder, None, &mut own, &|_, _| ())? {
            verify_complete(disk, &base.folder, &manifest, &mut own)?;
        }
        report.segment_files += own.segment_files;
        report.segment_bytes += own.segment_bytes;
        report.damage.extend(own.damage);
    }
    for span in &timeline.spans {
        report.archived_batches += note(span.verify(disk), report)?.unwrap_or(0);
    }
    Ok(())
}

/// Verifies the files in `segments/`, which a server would use. They are normally hard links to the newest checkpoint's
/// files and are skipped, but they are separate copies if the directory was copied file by file.
fn verify_live(
    environment: &Environment,
    directory: &Directory,
    newest: &Manifest,
    report: &mut VerifyReport,
) -> Result<(), Fault> {
    let disk = environment.disk.as_ref();
    let checkpoint = Manifest::folder(&directory.checkpoints(), newest.instance);
    let place = place(environment, directory, &newest.shape);
    for (id, cut) in newest.files() {
        let name = Place::segment_name(id, cut.generation);
        let path = directory.segments().join(&name);
        let (Ok(kept), Ok(live)) = (disk.metadata(&checkpoint.join(name)), disk.metadata(&path)) else { continue };
        // Two names of one file have the same number of links, which is at least 2.
        if live.links == 1 || live.links != kept.links {
            note(check_segment_file(&place, id, &cut, &path, &mut |_| Ok(())), report)?;
            report.segment_files += 1;
            report.segment_bytes += cut.length;
        }
    }
    Ok(())
}

/// Reports a missing file as corruption.
fn readable(result: Result<(), Fault>, path: &Path) -> Result<(), Fault> {
    match result {
        Err(Fault::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Err(Fault::corrupt(path, 0, "the file is missing"))
        }
        result => result,
    }
}

/// Verifies every WAL frame from the position of the oldest checkpoint that a restart could use.
fn verify_log(
    environment: &Environment,
    directory: &Directory,
    format: &Format,
    (oldest, newest): (&Manifest, &Manifest),
    report: &mut VerifyReport,
) -> Result<(), Fault> {
    let options = LogOptions { file_len: format.log_file_len, ..LogOptions::default() };
    let files = LogFiles::new(environment, &directory.log(), options, format.directory);
    // The end of a running or crashed server's WAL is unknown, so scan the whole last file.
    let scanned = wal::scan(&files, oldest.log_position, false).map_err(|fault| {
        let is_newest_whole =
            oldest.instance < newest.instance && wal::scan(&files, newest.log_position, false).is_ok();
        match fault {
            Fault::Corrupt { .. } | Fault::Refused(_) if is_newest_whole => Fault::Refused(format!(
                "the older checkpoint, of instance {}, is unusable, but is needed only if the newest one is damaged: \
                 {}; no data is lost, and the next checkpoint replaces it",
                oldest.instance,
                fault.without_advice()
            )),
            fault => fault,
        }
    });
    let Some(scan) = note(scanned, report)? else { return Ok(()) };
    report.torn = scan.torn;
    // Also read the frames that the sidecar index lists: the WAL may have been truncated at a frame boundary.
    let files = files.with_index(&directory.wal_index()).with_watermark(&directory.watermark());
    let from = newest.log_position;
    let noted = note(wal::scan_with(&files, from, false, &files.index_from(from)), report)?;
    let noted = noted.iter().flat_map(|noted| &noted.frames).filter(|frame| frame.position >= scan.end);
    let mut reader = wal::BodyReader::new(&files);
    for frame in scan.frames.iter().chain(noted) {
        note(reader.read(frame.position), report)?;
        report.log_frames += 1;
    }
    Ok(())
}
