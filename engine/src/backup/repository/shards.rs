//! The backups of a sharded deployment: a repository that holds one repository per shard, and a list of their names.
//!
//! The newest backups of the listed shards form a set. A shard that was removed keeps its folder, but is not listed.

use super::Repository;
use super::names::{MARKER, ORIGINS, PARTIAL, SHARDS, read_list};
use crate::env::Environment;
use crate::error::Fault;
use crate::files;
use std::path::Path;

impl Repository {
    /// Locks the repository of a shard inside this one, and creates it if it is absent.
    ///
    /// # Errors
    /// Those of [`Repository::open`]. Also refuses a name that cannot be that of a folder here.
    pub fn open_shard(&self, name: &str) -> Result<Repository, Fault> {
        if !is_valid(name) {
            return Err(Fault::Refused(format!("a folder of backups cannot hold a shard with the name {name:?}")));
        }
        Repository::open(&self.environment, &self.root.join(name))
    }

    /// Records the shards whose newest backups form a complete set.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub fn set_shard_names<'a>(&self, names: impl Iterator<Item = &'a str>) -> Result<(), Fault> {
        let list = String::from_iter(names.flat_map(|name| [name, "\n"]));
        files::write_atomically(self.disk(), &self.root.join(SHARDS), list.as_bytes())
    }

    /// Returns the relative paths of what makes up a set, given the folders of its backups.
    pub fn parts_of_set<'a>(&self, backups: impl Iterator<Item = &'a Path>) -> Vec<String> {
        let backups = backups.filter_map(|folder| folder.strip_prefix(&self.root).ok());
        let parts = backups.flat_map(|it| [it.with_file_name(MARKER), it.into()]).map(|it| it.display().to_string());
        [MARKER.into(), SHARDS.into()].into_iter().chain(parts).collect()
    }
}

fn is_valid(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    !["", MARKER, ORIGINS, PARTIAL, SHARDS].contains(&name) && name.bytes().all(is_allowed)
}

/// Returns the shards of the newest complete set in `root`, or `None` if it holds no such set.
///
/// # Errors
/// Fails if the list is unreadable or malformed.
pub fn shard_names(environment: &Environment, root: &Path) -> Result<Option<Vec<String>>, Fault> {
    let path = root.join(SHARDS);
    let Some(list) = read_list(environment.disk.as_ref(), root, SHARDS)? else { return Ok(None) };
    let names = Vec::from_iter(list.lines().map(String::from));
    if names.is_empty() || !names.iter().all(|name| is_valid(name)) {
        return Err(Fault::Refused(format!("{} is not a list of shards; take a new backup", path.display())));
    }
    Ok(Some(names))
}
