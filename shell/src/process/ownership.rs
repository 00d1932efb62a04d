//! Keeps offline commands from leaving a data directory that the service's user cannot use.
//!
//! The engine gives whatever root creates to the owner of the enclosing folder. This module covers the rest: other
//! users, a target that does not exist yet, and a backup that the server has to read later.

use rustix::fs::{Gid, Uid};
use rustix::process::geteuid;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use skink_engine::error::Fault;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// Refuses to write to another user's data directory: only root can hand new files over to that user.
///
/// # Errors
/// The directory belongs to an ordinary user other than this one.
pub fn check_user(data: &Path) -> Result<(), Fault> {
    match fs::metadata(data).map(|metadata| metadata.uid()) {
        Ok(owner) if owner != 0 && !geteuid().is_root() && owner != geteuid().as_raw() => Err(Fault::Refused(format!(
            "{} belongs to uid {owner}, who could not use the files that this command creates; run it as that user or as root",
            data.display()
        ))),
        _ => Ok(()),
    }
}

/// A target folder that was created for a restore. It is removed again unless it is kept.
pub struct PreparedTarget<'a>(Option<&'a Path>);

impl PreparedTarget<'_> {
    /// Keeps the folder. Call it after a successful restore.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for PreparedTarget<'_> {
    fn drop(&mut self) {
        // This fails only if a partial copy could not be erased, which the restore reports.
        let _ = self.0.map(fs::remove_dir);
    }
}

/// When root restores to a new folder that would belong to root, creates it for the owner of the source, as `cp -a`
/// would.
///
/// # Errors
/// The folder cannot be created.
pub fn prepare_target<'a>(source: &Path, target: &'a Path) -> Result<PreparedTarget<'a>, Fault> {
    let is_new = geteuid().is_root() && fs::symlink_metadata(target).is_err() && future_owner(target).is_none();
    let Some(owner) = fs::metadata(source).ok().filter(|source| is_new && source.uid() != 0) else {
        return Ok(PreparedTarget(None));
    };
    // The owner must be able to reach the folder, whatever root's umask is.
    let missing = target.ancestors().skip(1).take_while(|folder| !folder.as_os_str().is_empty() && !folder.exists());
    for folder in missing.collect::<Vec<_>>().into_iter().rev() {
        let mode = fs::Permissions::from_mode(0o755);
        fs::create_dir(folder)
            .and_then(|()| fs::set_permissions(folder, mode))
            .map_err(Fault::io("creating", folder))?;
    }
    DirBuilder::new().mode(0o750).create(target).map_err(Fault::io("creating", target))?;
    // Where root may not change owners, the report says that the directory is root's.
    let _ = File::open(target).and_then(|folder| fchown(folder, Some(owner.uid()), Some(owner.gid())));
    Ok(PreparedTarget(Some(target)))
}

/// Returns the metadata of the folder whose owner gets what root creates at `path`, unless that owner is root.
fn future_owner(path: &Path) -> Option<Metadata> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|folder| fs::metadata(folder).ok()).filter(|folder| folder.uid() != 0)
}

/// When root restores on demand for another user, checks that this user can read the backup: the server does not start
/// otherwise.
///
/// # Errors
/// That user cannot read it.
pub fn check_owner_can_read(data: &Path, backup: &Path) -> Result<(), Fault> {
    let Some(owner) = future_owner(data).filter(|_| geteuid().is_root()) else { return Ok(()) };
    let (user, group) = (Uid::from_raw(owner.uid()), Gid::from_raw(owner.gid()));
    // On Linux, credentials belong to a thread.
    let read_as_owner = || -> io::Result<()> {
        let switched = set_thread_groups(&[group])
            .and_then(|()| set_thread_res_gid(group, group, group))
            .and_then(|()| set_thread_res_uid(user, user, user));
        if switched.is_err() {
            return Ok(());
        }
        fs::read_dir(backup)?.try_for_each(|entry| File::open(entry?.path()).map(drop))
    };
    match std::thread::scope(|scope| scope.spawn(read_as_owner).join()) {
        Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => Err(Fault::Refused(format!(
            "{} is for uid {}, who has no permission to read {}, and the server needs that with --on-demand; \
             grant it, run the restore as that user, or leave out --on-demand",
            data.display(),
            owner.uid(),
            backup.display()
        ))),
        _ => Ok(()),
    }
}

/// Describes the owner of a new data directory when running as root, which may create files for any user.
pub fn describe(data: &Path) -> Option<String> {
    let owner = fs::metadata(data).ok().filter(|_| geteuid().is_root())?.uid();
    let name = if owner == 0 { "root".to_string() } else { format!("uid {owner}") };
    Some(format!("{name}; if the server runs as another user: chown -R USER: {}", data.display()))
}
