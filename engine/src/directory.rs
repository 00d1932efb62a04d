//! The data directory: what is in it, who has it, and whether it can be used.
//!
//! ```text
//! FORMAT        what this directory is; made first ("being made", "being restored"), made final last
//! HOLDS         which checkpoints are held for an external copy, and until when
//! LABEL         what the layer above keeps here
//! LOCK          held by the process that has the directory open
//! catalog/      small durable facts
//! segments/     segment files
//! images/       images that the running process made
//! checkpoints/  one folder each, named by instance
//! log/          the write-ahead log
//! BACKUP        where segments are that are not here yet, while a backup is restored on demand
//! incoming/     a donor's checkpoint while it is received; counts for nothing
//! ```

use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::files;
use crate::label;
use crate::manifest::Shape;
use crate::page;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"SKINKDIR";
/// Replaces [`MAGIC`] in a hard-link copy that was made while the original was in use.
pub(crate) const LINKED_IN_USE: &[u8; 8] = b"SKINKLNK";
const FOLDERS: [&str; 5] = ["catalog", "segments", "images", "checkpoints", "log"];
const OTHERS: [&str; 15] = [
    OUTLINE,
    LENDER,
    "BACKUP.new",
    "FORMAT",
    "FORMAT.new",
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
/// What can be there before `FORMAT`. Under any other name a start might remove what is somebody else's.
const BEFORE_FORMAT: [&str; 5] = ["FORMAT.new", label::NAME, "LABEL.new", "LOCK", "lost+found"];
const OUTLINE: &str = "outline";
const HOLDS: &str = "HOLDS";
const LENDER: &str = "BACKUP";
const SEGMENTS_OLD: &str = "segments.old";

/// How far a data directory was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Begun as an empty one: nothing was ever in it, the next start makes it anew.
    BeingMade,
    /// To the end: it can be opened.
    Complete,
    /// Begun from a backup: a part of the state may be in it, so it is never opened.
    BeingRestored,
}

/// What a data directory is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Format {
    /// How far it was made.
    pub stage: Stage,
    /// Random number of this directory; its log files carry it.
    pub directory: u64,
    /// What the state is made of.
    pub shape: Shape,
    /// Length of a log file, in bytes.
    pub log_file_len: u64,
}

/// A data directory that this process holds.
#[derive(Clone)]
pub struct Directory {
    root: PathBuf,
    _lock: Option<Arc<dyn Send + Sync>>,
}

fn refused(text: String) -> Fault {
    Fault::Refused(text)
}

/// A name in a data directory that Skink gives to nothing.
fn foreign(names: &[String]) -> Option<&String> {
    names.iter().find(|name| !FOLDERS.contains(&name.as_str()) && !OTHERS.contains(&name.as_str()))
}

fn refuse_foreign(path: &Path) -> Fault {
    refused(format!(
        "{} is not Skink's; move it out of the data directory, nothing else may live there",
        path.display()
    ))
}

impl Directory {
    /// Takes hold of a directory; it is created where there is none.
    ///
    /// # Errors
    /// Another process has it; it can't be written; it is not empty and not Skink's.
    pub fn take(environment: &Environment, root: &Path) -> Result<(Directory, Option<Format>), Fault> {
        let disk = &environment.disk;
        let denied = |error: io::Error| match error.kind() {
            io::ErrorKind::PermissionDenied => refused(format!(
                "{}: permission denied; the data directory must belong to the user that runs skink, with mode 0700",
                root.display()
            )),
            io::ErrorKind::ReadOnlyFilesystem => refused(format!("{} is on a read-only file system", root.display())),
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
                refused(format!("{} is not a folder; name another data directory", root.display()))
            }
            _ => Fault::io("opening the data directory", root)(error),
        };
        // What a link leads to, not the link.
        match disk.metadata(&root.join(".")) {
            Ok(metadata) if !metadata.is_folder => {
                return Err(refused(format!("{} is not a folder; name another data directory", root.display())));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && Directory::holds(disk.as_ref(), root) => {
                return Err(refused(format!(
                    "{} would be inside of another data directory, where nothing else may live: name a folder elsewhere",
                    root.display()
                )));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create_folder(root).map_err(denied)?,
            Err(error) => return Err(denied(error)),
        }
        let names = disk.list(root).map_err(denied)?;
        let is_made = names.iter().any(|name| name == "FORMAT");
        let had_parts = names.iter().any(|name| FOLDERS.contains(&name.as_str()));
        let too_early = names.iter().find(|name| !is_made && !had_parts && !BEFORE_FORMAT.contains(&name.as_str()));
        match foreign(&names).or(too_early) {
            Some(name) if is_made => return Err(refuse_foreign(&root.join(name))),
            Some(name) => {
                return Err(refused(format!(
                    "{} is not empty and no Skink data directory (it holds {name:?}); name an empty or new folder",
                    root.display()
                )));
            }
            None => {}
        }
        if !is_made && had_parts {
            return Err(refused(format!(
                "{}/FORMAT is missing, but parts of a Skink data directory are there: it was deleted in part; \
                 restore it from a backup, or remove the folder to start anew",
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
    /// A server is running on it; IO errors.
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

    /// Whether a path that does not exist yet is inside of a data directory: one that finds there what it does not know
    /// refuses to start.
    pub fn holds(disk: &dyn Disk, path: &Path) -> bool {
        let is_there = |folder: &&Path| folder.as_os_str().is_empty() || disk.metadata(folder).is_ok();
        let above = path.ancestors().skip(1).find(is_there).unwrap_or(Path::new("/"));
        let parent = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        // Up by `..`, as the path may go through links. The deepest folder is that of a checkpoint.
        ["", "..", "../.."].iter().any(|up| disk.metadata(&parent.join(up).join("FORMAT")).is_ok())
    }

    /// A directory to look at without taking hold of it, a backup for example.
    pub fn at(root: &Path) -> Directory {
        Directory { root: root.to_path_buf(), _lock: None }
    }

    /// Whether it has a `FORMAT` file.
    ///
    /// # Errors
    /// IO errors, which say nothing about whether the file exists.
    pub fn has_format(&self, environment: &Environment) -> Result<bool, Fault> {
        match environment.disk.metadata(&self.format()) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
            result => result.map(|_| true).map_err(Fault::io("looking at", &self.format())),
        }
    }

    /// Reads what the directory is.
    ///
    /// # Errors
    /// Damage, another version, faults of the disk.
    pub fn read_format(&self, environment: &Environment) -> Result<Format, Fault> {
        let path = self.format();
        let bytes = environment.disk.read(&path, 4096).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => refused(format!("{} is no Skink data directory", self.root.display())),
            _ => Fault::io("reading", &path)(error),
        })?;
        if bytes.starts_with(LINKED_IN_USE) {
            return Err(refused(format!(
                "{0} is a hard-link copy of a data directory that was in use, and shares its changing log; restore a \
                 folder in {0}/checkpoints with skink restore instead",
                self.root.display()
            )));
        }
        page::decode(MAGIC, &bytes).map_err(|what| match page::is_newer(MAGIC, page::FORMAT_VERSION, &bytes) {
            true => Fault::newer(&path, &what),
            false => Fault::corrupt(&path, 0, what),
        })
    }

    /// Why a directory can't be used whose restore did not come to its end.
    pub fn half_restored(&self) -> Fault {
        refused(format!(
            "{} is half restored: skink restore ended before it was done; run it again, or remove the folder",
            self.root.display()
        ))
    }

    /// Removes everything that a restore wrote. `FORMAT` goes last, so that a crash leaves a directory that is empty or marked as half restored.
    pub(crate) fn erase(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        if self.has_format(environment)? {
            let format = self.read_format(environment)?;
            if format.stage != Stage::BeingRestored {
                self.write_format(environment, &Format { stage: Stage::BeingRestored, ..format })?;
            }
        }
        for name in FOLDERS.iter().chain(&OTHERS).filter(|name| !["FORMAT", "LOCK", "lost+found"].contains(name)) {
            files::remove_tree(disk, &self.root.join(name))?;
        }
        disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))?;
        files::remove_tree(disk, &self.format())?;
        disk.sync_folder(&self.root).map_err(Fault::sync(&self.root))
    }

    /// Writes what the directory is, durably.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn write_format(&self, environment: &Environment, format: &Format) -> Result<(), Fault> {
        files::write_atomically(environment.disk.as_ref(), &self.format(), &page::encode(MAGIC, format))
    }

    /// Makes durable what an open relies on: that FORMAT is final, and which checkpoints there are. The process before
    /// may have ended between giving a name and syncing it.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn sync_names(&self, environment: &Environment) -> Result<(), Fault> {
        for folder in [self.root.clone(), self.checkpoints()] {
            environment.disk.sync_folder(&folder).map_err(Fault::sync(&folder))?;
        }
        Ok(())
    }

    /// Makes the directory's own name durable, and those of the folders above it, which may be new, too.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn sync_names_above(&self, environment: &Environment) -> Result<(), Fault> {
        use io::ErrorKind::{InvalidInput, PermissionDenied};
        for above in self.root.ancestors().skip(1) {
            let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
            match environment.disk.sync_folder(above) {
                // Not ours, or of a file system on which nothing can be made, as that above an automatic mount: so not made by us.
                Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput) => break,
                result => result.map_err(Fault::sync(above))?,
            }
        }
        Ok(())
    }

    /// Makes the folders, empty. What an attempt before left behind is removed.
    ///
    /// # Errors
    /// Faults of the disk.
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

    /// Checks that every folder is there, and nothing beside them.
    ///
    /// # Errors
    /// One is missing, or something is not Skink's.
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
                    return Err(Fault::io("looking at", &folder)(error));
                }
                // Made on demand.
                _ if name == "images" || name == "catalog" => {}
                Ok(_) => {
                    return Err(refused(format!(
                        "{} is a link or a file, and must be a folder; move the real folder to this place",
                        folder.display()
                    )));
                }
                Err(_) => {
                    let advice = match name {
                        "segments" => "create it as an empty folder, and the server fills it from the checkpoint",
                        _ => "put it back, or restore it from a backup",
                    };
                    let shown = folder.display();
                    return Err(refused(format!(
                        "{shown} is missing: the data directory was deleted in part; {advice}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Puts the images of the process before aside, and makes an empty folder for this one's.
    ///
    /// They may cover records that a crash took away, so they are never used again.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn renew_images(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        let (folder, old) = (self.images(), self.root.join("images.old"));
        let names = disk.list(&folder).unwrap_or_default();
        if disk.metadata(&old).is_ok() {
            // The process before did not get to remove those, and this one has no time for it now.
            for name in names {
                disk.rename(&folder.join(&name), &old.join(&name))
                    .map_err(Fault::io("renaming", &folder.join(name)))?;
            }
        } else if !names.is_empty() {
            disk.rename(&folder, &old).map_err(Fault::io("renaming", &folder))?;
        }
        disk.create_folder(&folder).map_err(Fault::io("creating", &folder))
    }

    /// Puts aside what the process before received of a donor's checkpoint.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn put_incoming_aside(&self, environment: &Environment) -> Result<(), Fault> {
        let disk = environment.disk.as_ref();
        let (folder, old) = (self.incoming(), self.incoming_aside());
        match disk.metadata(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result.map_err(Fault::io("looking at", &folder))?,
        };
        files::remove_folder(disk, &old)?;
        disk.rename(&folder, &old).map_err(Fault::io("renaming", &folder))
    }

    /// Removes what an open put aside: images, segment files, and what was received in vain.
    ///
    /// # Errors
    /// Faults of the disk.
    pub(crate) fn remove_put_aside(&self, environment: &Environment) -> Result<(), Fault> {
        for name in ["images.old", "incoming.old", SEGMENTS_OLD] {
            files::remove_folder(environment.disk.as_ref(), &self.root.join(name))?;
        }
        Ok(())
    }

    /// Where a start puts what was received of a donor's checkpoint.
    pub(crate) fn incoming_aside(&self) -> PathBuf {
        self.root.join("incoming.old")
    }

    /// The directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The file that says what the directory is.
    pub fn format(&self) -> PathBuf {
        self.root.join("FORMAT")
    }

    /// The file that a server locks.
    pub(crate) fn lock_file(&self) -> PathBuf {
        self.root.join("LOCK")
    }

    /// Folder of the catalog.
    pub fn catalog(&self) -> PathBuf {
        self.root.join("catalog")
    }

    /// Folder of the segment files.
    pub fn segments(&self) -> PathBuf {
        self.root.join("segments")
    }

    /// Folder of segment files that nobody needs.
    pub fn segments_aside(&self) -> PathBuf {
        self.root.join(SEGMENTS_OLD)
    }

    /// Folder of the running process' images.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Folder of the checkpoints.
    pub fn checkpoints(&self) -> PathBuf {
        self.root.join("checkpoints")
    }

    /// Folder in which a donor's checkpoint is received.
    pub fn incoming(&self) -> PathBuf {
        self.root.join("incoming")
    }

    /// File that lists the held checkpoints.
    pub(crate) fn holds_file(&self) -> PathBuf {
        self.root.join(HOLDS)
    }

    /// File that names the backup which lends segments.
    pub(crate) fn lender(&self) -> PathBuf {
        self.root.join(LENDER)
    }

    /// Folder in which the log's writes are noted.
    pub fn outline(&self) -> PathBuf {
        self.root.join(OUTLINE)
    }

    /// Folder of the log.
    pub fn log(&self) -> PathBuf {
        self.root.join("log")
    }
}
