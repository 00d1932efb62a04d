//! Creates files and folders so that a command run as root leaves nothing that the service's user cannot write.
//!
//! What root creates in another user's folder is given to that user. That user controls the folder and may plant links
//! in it, so ownership changes only through the descriptor of something that was just created, and the parent is looked
//! up only once.

use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Denies access to other users, but allows the server's group to read, for backup tools.
const FOLDER_MODE: u32 = 0o750;

/// Creates a file for reading and writing; fails with `AlreadyExists` if the name is taken.
pub(super) fn create_file(path: &Path) -> io::Result<File> {
    let (parent, name) = open_parent(path)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = rustix::fs::openat(&parent, name, flags, Mode::from_raw_mode(0o666))?;
    if let Some(owner) = inherited_owner(&parent)? {
        give(&file, owner)?;
    }
    Ok(file.into())
}

/// Creates a folder and its missing ancestors.
pub(super) fn create_folder(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|folder| !folder.as_os_str().is_empty() && !folder.is_dir());
    for folder in missing.collect::<Vec<_>>().into_iter().rev() {
        match create_one_folder(folder) {
            Err(_) if folder.is_dir() => {}
            result => result?,
        }
    }
    Ok(())
}

fn create_one_folder(path: &Path) -> io::Result<()> {
    let (parent, name) = open_parent(path)?;
    rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(FOLDER_MODE))?;
    let Some(owner) = inherited_owner(&parent)? else { return Ok(()) };
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    give(&rustix::fs::openat(&parent, name, flags, Mode::empty())?, owner)
}

fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok((rustix::fs::open(parent, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?, name))
}

/// Returns the owner to give a new entry in `parent`, if it differs from this process. A sticky folder such as `/tmp`
/// is shared, regardless of its owner.
fn inherited_owner(parent: &OwnedFd) -> io::Result<Option<(Uid, Gid)>> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let stat = rustix::fs::fstat(parent)?;
    let is_shared = Mode::from_raw_mode(stat.st_mode).contains(Mode::SVTX);
    Ok((stat.st_uid != 0 && !is_shared).then(|| (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid))))
}

fn give(created: &OwnedFd, (user, group): (Uid, Gid)) -> io::Result<()> {
    match rustix::fs::fchown(created, Some(user), Some(group)) {
        // Root may not do this in some containers and on some network file systems; a server must still run there.
        Err(Errno::PERM | Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
        result => Ok(result?),
    }
}
