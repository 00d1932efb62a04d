//! The data directory: its layout, locking and validation.
//!
//! ```text
//! FORMAT        identifies the directory; written first ("being made", "being restored") and finalized last
//! FORMAT.copy   the same, once the directory is complete; used if FORMAT is missing or corrupt
//! HOLDS         which checkpoints are held for an external copy, and until when
//! LABEL         opaque data of the replication layer
//! LOCK          held by the process that has the directory open
//! catalog/      small durable metadata, the WAL's watermark, and old files that were set aside
//! segments/     segment files
//! images/       index images built by the running process
//! checkpoints/  one folder each, named by instance
//! log/          the write-ahead log (WAL)
//! outline/      the WAL's sidecar index
//! history/      the server's event history; not part of the state
//! archive/      restore points; checkpoints and executed batches, for point-in-time restore
//! BACKUP        the backup's path, during an on-demand restore
//! incoming/     a donor's checkpoint while it is being received; not part of the state
//! lost+found/   the list of the keys that a salvage has lost; not part of the state
//! ```

pub mod catalog;
pub(crate) mod create;
mod hard_links;
pub mod label;
pub mod manifest;
pub(crate) mod names;
mod open;
mod renumber;
mod set_aside;

pub(crate) use open::{MAX_SEGMENT_LEN, OpenDirectory, place};

use crate::directory::manifest::Shape;
use crate::env::{Disk, Environment};
use crate::error::{DecodeError, Fault};
use crate::files;
use crate::files::page;
use crate::version::ClusterVersion;
use crate::wal::{LogFiles, LogOptions};
use serde::{Deserialize, Serialize};
use skink_commands::redis_files;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"SKINKDIR";
/// Replaces [`MAGIC`] in a hard-link copy that was made while the original was in use.
pub(crate) const LINKED_IN_USE: &[u8; 8] = b"SKINKLNK";
const FOLDERS: [&str; 5] = ["catalog", "segments", "images", "checkpoints", "log"];
const OTHERS: &[&str] = &[
    HISTORY,
    ARCHIVE,
    WAL_INDEX,
    LAZY_RESTORE,
    "BACKUP.new",
    "FORMAT",
    "FORMAT.new",
    FORMAT_COPY,
    HOLDS,
    "HOLDS.new",
    label::NAME,
    "LABEL.new",
    "LOCK",
    "images.old",
    "incoming",
    "incoming.old",
    "lost+found",
    SEGMENTS_OLD,
];
/// The names allowed before `FORMAT` exists. Any other entry could be a foreign file that startup would remove.
const BEFORE_FORMAT: [&str; 5] = ["FORMAT.new", label::NAME, "LABEL.new", "LOCK", "lost+found"];
const FORMAT_COPY: &str = "FORMAT.copy";
/// With fewer free bytes than this, startup empties a folder instead of replacing it.
const MIN_FREE_FOR_FOLDER: u64 = 1 << 20;
const ARCHIVE: &str = "archive";
const WAL_INDEX: &str = "outline";
const HISTORY: &str = "history";
const HOLDS: &str = "HOLDS";
const LAZY_RESTORE: &str = "BACKUP";
const SEGMENTS_OLD: &str = "segments.old";

/// How far the creation of a data directory has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Being created empty. It has never held data, so the next startup recreates it.
    BeingMade,
    /// Ready to be opened.
    Complete,
    /// Being restored from a backup. It may hold partial state, so it is never opened.
    BeingRestored,
}

/// The contents of the `FORMAT` file, which describes a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Format {
    /// How far creation has progressed.
    pub stage: Stage,
    /// A random id of this directory, also stored in its WAL files.
    pub directory: u64,
    /// The fixed parameters of the state.
    pub shape: Shape,
    /// Length of a WAL file, in bytes.
    pub log_file_len: u64,
    /// The highest cluster version known to be decided. A release that lacks it refuses the directory.
    pub version: ClusterVersion,
}

impl Format {
    fn encode(&self) -> Vec<u8> {
        page::encode_at(MAGIC, self.version, self)
    }
}

/// A handle to a data directory, usually holding its lock.
#[derive(Clone)]
pub struct Directory {
    root: PathBuf,
    _lock: Option<Arc<dyn Send + Sync>>,
}

fn refused(text: String) -> Fault {
    Fault::Refused(text)
}

/// Returns the first name that Skink does not use in a data directory.
fn foreign(names: &[String]) -> Option<&String> {
    names.iter().find(|name| !FOLDERS.contains(&name.as_str()) && !OTHERS.contains(&name.as_str()))
}

fn refuse_foreign(path: &Path) -> Fault {
    refused(format!(
        "{} does not belong to Skink; move it out of the data directory, which must contain only Skink's files",
        path.display()
    ))
}

impl Directory {
    /// Locks a data directory, creating the folder if necessary. Also returns its format, unless the directory is new.
    ///
    /// # Errors
    /// Fails if another process holds the lock, if the folder is not writable, if it contains foreign files, or if
    /// it needs another release.
    pub fn take(environment: &Environment, root: &Path) -> Result<(Directory, Option<Format>), Fault> {
        let disk = &environment.disk;
        let denied = |error: io::Error| match error.kind() {
            io::ErrorKind::PermissionDenied => refused(format!(
                "{}: permission denied; the data directory must belong to the user that runs skink, with mode 0700",
                root.display()
            )),
            io::ErrorKind::ReadOnlyFilesystem => refused(format!("{} is on a read-only file system", root.display())),
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
                refused(format!("{} is not a folder; choose another data directory", root.display()))
            }
            _ => Fault::io("opening the data directory", root)(error),
        };
        // Appending "." follows a symbolic link.
        match disk.metadata(&root.join(".")) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory && redis_files::has_redis_name(root) => {
                return Err(refused(redis_files::IMPORT_ADVICE.into()));
            }
            Ok(metadata) if !metadata.is_folder => {
                return Err(refused(format!("{} is not a folder; choose another data directory", root.display())));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && Directory::holds(disk.as_ref(), root) => {
                return Err(refused(format!(
                    "{} is inside another data directory; choose a folder outside it",
                    root.display()
                )));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create_folder(root).map_err(denied)?,
            Err(error) => return Err(denied(error)),
        }
        let names = disk.list(root).map_err(denied)?;
        Directory::at(root).check_release(environment)?;
        if let Some(path) = names.iter().map(|name| root.join(name)).find(|path| redis_files::has_redis_name(path)) {
            return Err(refused(format!("{}. {}", refuse_foreign(&path), redis_files::IMPORT_ADVICE)));
        }
        // `is_made`: the directory has a format. `had_parts`: it has a subfolder, which is created only after that.
        // `too_early`: in a directory with neither, a name that Skink cannot have written yet.
        let is_made = names.iter().any(|name| name == "FORMAT" || name == FORMAT_COPY);
        let had_parts = names.iter().any(|name| FOLDERS.contains(&name.as_str()));
        let too_early = names.iter().find(|name| !is_made && !had_parts && !BEFORE_FORMAT.contains(&name.as_str()));
        match foreign(&names).or(too_early) {
            Some(name) if is_made => return Err(refuse_foreign(&root.join(name))),
            Some(name) => {
                return Err(refused(format!(
                    "{} is not empty and not a Skink data directory (it holds {name:?}); choose an empty or new folder",
                    root.display()
                )));
            }
            None => {}
        }
        if !is_made && had_parts {
            return Err(refused(format!(
                "{}/FORMAT is missing, but other Skink files exist: the data directory was partly deleted; \
                 move the folder aside. A member of a cluster then copies the state from its peers, if a quorum of \
                 them is ready. For a single server, restore it from a backup",
                root.display()
            )));
        }
        let lock_file = root.join("LOCK");
        let take_lock = || {
            disk.lock(&lock_file).map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock if disk.metadata(&lock_file).is_ok_and(|file| file.links > 1) => refused(format!(
                    "{} is in use by another skink process, or is a hard-link copy of a directory that is; stop that \
                     process first, or connect to it",
                    root.display()
                )),
                io::ErrorKind::WouldBlock => refused(format!(
                    "{} is in use by another skink process; stop that one first, or connect to it",
                    root.display()
                )),
                io::ErrorKind::PermissionDenied => Fault::io("locking", &lock_file)(error),
                _ => denied(error),
            })
        };
        let mut lock = take_lock()?;
        // A hard-link copy must not be locked out by this process.
        if disk.metadata(&lock_file).is_ok_and(|file| file.links > 1) {
            disk.remove_file(&lock_file).map_err(denied)?;
            drop(lock);
            lock = take_lock()?;
        }
        let directory = Directory { root: root.to_path_buf(), _lock: Some(lock.into()) };
        let format = if is_made { Some(directory.read_format(environment)?) } else { None };
        Ok((directory, format))
    }

    /// Opens a directory for reading only. No server can start on it while the result lives.
    ///
    /// # Errors
    /// Fails if a server is running on the directory, or on an IO error.
    pub fn take_read_only(environment: &Environment, root: &Path) -> Result<Directory, Fault> {
        let path = Directory::at(root).lock_file();
        let lock = environment.disk.lock_shared(&path).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                refused(format!("{} is in use by another skink process; stop that one first", root.display()))
            }
            _ => Fault::io("locking", &path)(error),
        })?;
        Ok(Directory { root: root.to_path_buf(), _lock: Some(lock.into()) })
    }

    /// Returns whether a path that does not exist yet is inside a data directory. Creating it there would keep that
    /// directory's server from starting.
    pub fn holds(disk: &dyn Disk, path: &Path) -> bool {
        let is_there = |folder: &&Path| folder.as_os_str().is_empty() || disk.metadata(folder).is_ok();
        let above = path.ancestors().skip(1).find(is_there).unwrap_or(Path::new("/"));
        let parent = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        // Go up with `..`, because the path may contain symbolic links. Checkpoint folders, two levels down, are the
        // deepest.
        ["", "..", "../.."].iter().any(|up| disk.metadata(&parent.join(up).join("FORMAT")).is_ok())
    }

    /// Returns a handle without locking the directory, for example to inspect a backup.
    pub fn at(root: &Path) -> Directory {
        Directory { root: root.to_path_buf(), _lock: None }
    }

    /// Returns whether the directory has a `FORMAT` file, or its copy.
    ///
    /// # Errors
    /// Fails on an IO error, in which case the file may or may not exist.
    pub fn has_format(&self, environment: &Environment) -> Result<bool, Fault> {
        for path in [self.format(), self.format_copy()] {
            match environment.disk.metadata(&path) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
                result => return result.map(|_| true).map_err(Fault::io("inspecting", &path)),
            }
        }
        Ok(false)
    }

    /// Reads the `FORMAT` file, or its copy if it is missing, corrupt or unreadable.
    ///
    /// # Errors
    /// Fails if neither is intact, if the directory is of another version, or on an IO error.
    pub fn read_format(&self, environment: &Environment) -> Result<Format, Fault> {
        let lost = match self.read_format_file(environment, &self.format()) {
            Ok(Some(format)) => return Ok(format),
            Ok(None) => None,
            Err(fault) if fault.is_lost_data() => Some(fault),
            Err(fault) => return Err(fault),
        };
        match (self.read_format_file(environment, &self.format_copy()), lost) {
            (Ok(Some(format)), _) => Ok(format),
            (_, Some(fault)) | (Err(fault), None) => Err(fault),
            (Ok(None), None) => Err(refused(format!("{} is not a Skink data directory", self.root.display()))),
        }
    }

    /// Verifies the `FORMAT` file and its copy, although either is enough for a start.
    ///
    /// # Errors
    /// Fails if a file is corrupt, or on an IO error.
    pub(crate) fn verify_format(&self, environment: &Environment) -> Result<(), Fault> {
        [self.format(), self.format_copy()]
            .iter()
            .try_for_each(|path| self.read_format_file(environment, path).map(drop))
    }

    /// Writes the `FORMAT` file or its copy again if it does not have `format`. On a full disk, a later start does.
    fn repair_format(&self, environment: &Environment, format: &Format) -> Result<(), Fault> {
        for path in [self.format_copy(), self.format()] {
            if self.read_format_file(environment, &path).ok().flatten() != Some(*format) {
                tracing::warn!(file = %path.display(), "the file is missing or damaged; writing it again from the other copy");
                match files::write_atomically(environment.disk.as_ref(), &path, &format.encode()) {
                    Err(fault) if fault.is_transient() => {}
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Returns `None` if the file is missing.
    fn read_format_file(&self, environment: &Environment, path: &Path) -> Result<Option<Format>, Fault> {
        let bytes = match environment.disk.read(path, 4096) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(Fault::io("reading", path))?,
        };
        if bytes.starts_with(LINKED_IN_USE) {
            return Err(refused(format!(
                "{0} is a hard-link copy of a data directory that was in use, and shares its changing log; restore a \
                 folder in {0}/checkpoints with skink restore instead",
                self.root.display()
            )));
        }
        let unsupported = |release| Fault::unsupported(&self.root, release);
        let format: Format = page::decode(MAGIC, &bytes).map_err(|error| match error {
            DecodeError::Unsupported(release) => unsupported(release),
            DecodeError::Invalid(what) => Fault::corrupt(path, 0, what),
        })?;
        format.version.within(environment.supported_version).map_err(unsupported)?;
        Ok(Some(format))
    }

    /// Refuses a directory that needs another release. It writes nothing, so that release can still open the directory.
    /// Any other problem is left for a later step to report.
    ///
    /// # Errors
    /// Returns [`Fault::Incompatible`].
    pub fn check_release(&self, environment: &Environment) -> Result<(), Fault> {
        // A replica that waits for its peers has only a label.
        let read = self.read_format(environment).map(drop).or_else(|fault| match fault {
            Fault::Incompatible { .. } => Err(fault),
            _ => label::read(environment, &self.root).map(drop),
        });
        match read {
            Err(fault @ Fault::Incompatible { .. }) => Err(fault),
            _ => Ok(()),
        }
    }

    /// Returns the error for a directory whose restore did not finish.
    pub fn half_restored(&self) -> Fault {
        refused(format!(
            "{} is half restored: skink restore did not finish; run it again, or remove the folder",
            self.root.display()
        ))
    }

    /// Removes everything that a restore wrote. `FORMAT` goes last, so that a crash leaves a directory that is empty or
    /// marked as half restored.
    pub(crate) fn erase(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        if self.has_format(environment)? {
            let format = self.read_format(environment)?;
            if format.stage != Stage::BeingRestored {
                self.write_format(environment, &Format { stage: Stage::BeingRestored, ..format })?;
            }
        }
        for name in FOLDERS.iter().chain(OTHERS).filter(|name| !["FORMAT", "LOCK", "lost+found"].contains(name)) {
            files::remove_tree(disk, &self.root.join(name))?;
        }
        // The folder may be the file system's own, which only root can open.
        for list in [self.salvage_list().with_extension("new"), self.salvage_list()] {
            let _ = disk.remove_file(&list);
        }
        disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))?;
        files::remove_tree(disk, &self.format())?;
        disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))
    }

    /// Writes the `FORMAT` file durably. Its copy is changed first, so that it is never the older one, and exists only
    /// for a complete directory.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn write_format(&self, environment: &Environment, format: &Format) -> Result<(), Fault> {
        let (disk, bytes, copy) = (environment.disk.as_ref(), format.encode(), self.format_copy());
        if format.stage == Stage::Complete {
            files::write_atomically(disk, &copy, &bytes)?;
        } else if disk.metadata(&copy).is_ok() {
            // The copy may be the only intact one.
            self.repair_format(environment, &self.read_format(environment)?)?;
            files::remove_tree(disk, &copy)?;
            disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))?;
        }
        files::write_atomically(disk, &self.format(), &bytes)
    }

    /// Syncs the directory entries that startup relies on: the final `FORMAT` file and the checkpoint folders. The
    /// previous process may have died between a rename and its sync.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn sync_names(&self, environment: &Environment) -> Result<(), Fault> {
        for folder in [self.root.clone(), self.checkpoints()] {
            environment.disk.sync_folder(&folder).map_err(Fault::sync(&folder))?;
        }
        Ok(())
    }

    /// Syncs the directory's ancestors, since the directory and any of them may be newly created.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn sync_names_above(&self, environment: &Environment) -> Result<(), Fault> {
        use io::ErrorKind::{InvalidInput, PermissionDenied};
        for above in self.root.ancestors().skip(1) {
            let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
            match environment.disk.sync_folder(above) {
                // This ancestor belongs to another user or cannot be written (an automount parent, for example), so
                // Skink created nothing in it.
                Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput) => break,
                result => result.map_err(Fault::sync(above))?,
            }
        }
        Ok(())
    }

    /// Creates the empty subfolders, removing anything left by an earlier attempt.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn make_folders(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        for name in FOLDERS {
            let folder = self.root.join(name);
            if name == "checkpoints" {
                for inside in disk.list(&folder).unwrap_or_default() {
                    files::remove_folder(disk, &folder.join(inside))?;
                }
            }
            if name != "catalog" {
                files::remove_folder(disk, &folder)?;
                disk.create_folder(&folder).map_err(Fault::io("creating", &folder))?;
            }
        }
        disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))
    }

    /// Checks that all required subfolders exist and that there are no foreign entries.
    ///
    /// # Errors
    /// Fails if a subfolder is missing or an entry does not belong to Skink.
    pub fn check_folders(&self, environment: &Environment) -> Result<(), Fault> {
        let names = environment.disk.list(&self.root).map_err(Fault::io("listing", &self.root))?;
        if let Some(name) = foreign(&names) {
            return Err(refuse_foreign(&self.root.join(name)));
        }
        for name in FOLDERS {
            let folder = self.root.join(name);
            match environment.disk.metadata(&folder) {
                Ok(metadata) if metadata.is_folder => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(Fault::io("inspecting", &folder)(error));
                }
                // These are created on demand.
                _ if name == "images" || name == "catalog" => {}
                // Startup fills it from the checkpoint.
                Err(_) if name == "segments" => {}
                Ok(_) => {
                    return Err(refused(format!(
                        "{} is a link or a file, and must be a folder; replace it with the folder itself",
                        folder.display()
                    )));
                }
                Err(_) => {
                    let what = "the folder is missing: the data directory was partly deleted";
                    return Err(Fault::corrupt(&folder, 0, what));
                }
            }
        }
        Ok(())
    }

    /// Moves the previous process's index images aside and creates an empty `images/` folder.
    ///
    /// The old images may cover records that were lost in a crash, so they are never reused.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn renew_images(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        let (folder, old) = (self.images(), self.root.join("images.old"));
        let names = disk.list(&folder).unwrap_or_default();
        if disk.free_bytes(&self.root).is_ok_and(|free| free < MIN_FREE_FOR_FOLDER) {
            for name in names {
                files::remove_incrementally(disk, &folder.join(name))?;
            }
        } else if disk.metadata(&old).is_ok() {
            // The previous process did not get to remove `images.old`, and removing it now would delay startup.
            for name in names {
                disk.rename(&folder.join(&name), &old.join(&name))
                    .map_err(Fault::io("renaming", &folder.join(name)))?;
            }
        } else if !names.is_empty() {
            disk.rename(&folder, &old).map_err(Fault::io("renaming", &folder))?;
        }
        disk.create_folder(&folder).map_err(Fault::io("creating", &folder))
    }

    /// Moves aside the previous process's partially received checkpoint.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn put_incoming_aside(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        let (folder, old) = (self.incoming(), self.incoming_aside());
        match disk.metadata(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result.map_err(Fault::io("inspecting", &folder))?,
        };
        files::remove_folder(disk, &old)?;
        disk.rename(&folder, &old).map_err(Fault::io("renaming", &folder))
    }

    /// Removes what startup moved aside: index images, segment files and a partially received checkpoint.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub(crate) fn remove_put_aside(&self, environment: &Environment) -> Result<(), Fault> {
        for name in ["images.old", "incoming.old", SEGMENTS_OLD] {
            files::remove_folder(environment.disk.as_ref(), &self.root.join(name))?;
        }
        Ok(())
    }

    /// Returns the folder to which startup moves a partially received checkpoint.
    pub(crate) fn incoming_aside(&self) -> PathBuf {
        self.root.join("incoming.old")
    }

    /// Returns the path of the data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the `FORMAT` file.
    pub fn format(&self) -> PathBuf {
        self.root.join("FORMAT")
    }

    fn format_copy(&self) -> PathBuf {
        self.root.join(FORMAT_COPY)
    }

    /// Returns the path of the lock file.
    pub(crate) fn lock_file(&self) -> PathBuf {
        self.root.join("LOCK")
    }

    /// Returns the catalog's folder.
    pub fn catalog(&self) -> PathBuf {
        self.root.join("catalog")
    }

    /// Returns the folder in which the server keeps its event history. The engine never reads or copies it.
    pub fn history(&self) -> PathBuf {
        self.root.join(HISTORY)
    }

    /// Returns the folder of the segment files.
    pub fn segments(&self) -> PathBuf {
        self.root.join("segments")
    }

    /// Returns the folder of obsolete segment files that startup moved aside.
    pub fn segments_aside(&self) -> PathBuf {
        self.root.join(SEGMENTS_OLD)
    }

    /// Returns the folder of the running process's index images.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the folder of the checkpoints.
    pub fn checkpoints(&self) -> PathBuf {
        self.root.join("checkpoints")
    }

    /// Returns the staging folder for a donor's checkpoint.
    pub fn incoming(&self) -> PathBuf {
        self.root.join("incoming")
    }

    /// Returns the path of the file that lists the held checkpoints.
    pub(crate) fn holds_file(&self) -> PathBuf {
        self.root.join(HOLDS)
    }

    /// Returns the path of the file that records the backup of an on-demand restore.
    pub fn lazy_restore(&self) -> PathBuf {
        self.root.join(LAZY_RESTORE)
    }

    /// Returns the path of the list of keys that a salvage has lost. No server reads or changes its folder.
    pub fn salvage_list(&self) -> PathBuf {
        self.root.join("lost+found").join("salvage.txt")
    }

    /// Returns the folder of the archive. A backup has one under the same name.
    pub fn archive(&self) -> PathBuf {
        self.root.join(ARCHIVE)
    }

    /// Returns the folder of the WAL's sidecar index.
    pub fn wal_index(&self) -> PathBuf {
        self.root.join(WAL_INDEX)
    }

    /// Returns the path of the WAL's watermark.
    pub fn watermark(&self) -> PathBuf {
        self.catalog().join("watermark")
    }

    /// Returns a handle to the WAL's files, their sidecar index and their watermark, without IO.
    pub fn log_files(&self, environment: &Environment, format: &Format) -> LogFiles {
        let options = LogOptions { file_len: format.log_file_len, ..LogOptions::default() };
        let files = LogFiles::new(environment, &self.log(), options, format.directory);
        files.with_index(&self.wal_index()).with_watermark(&self.watermark())
    }

    /// Returns the folder of the WAL.
    pub fn log(&self) -> PathBuf {
        self.root.join("log")
    }
}
