//! Directory entries of the simulated disk, and changes to them that are not yet durable.

use super::FileId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    Folder,
    File(FileId),
}

impl Node {
    pub(super) fn file(&self) -> Option<FileId> {
        if let Node::File(id) = self { Some(*id) } else { None }
    }
}

/// A directory operation that has not been synced yet.
pub(super) enum NameChange {
    Set(PathBuf, Node),
    Remove(PathBuf),
    /// Renaming a directory moves its contents too.
    Rename(PathBuf, PathBuf),
}

impl NameChange {
    /// Returns the directory whose sync makes this change durable.
    pub(super) fn folder(&self) -> PathBuf {
        let (NameChange::Set(path, _) | NameChange::Remove(path) | NameChange::Rename(_, path)) = self;
        path.parent().unwrap_or(Path::new("/")).to_path_buf()
    }
}

pub(super) fn apply_name_change(names: &mut BTreeMap<PathBuf, Node>, change: NameChange) {
    match change {
        NameChange::Set(path, node) => names.insert(path, node),
        NameChange::Remove(path) => names.remove(&path),
        NameChange::Rename(from, to) => {
            let moved: Vec<PathBuf> = names.keys().filter(|path| path.starts_with(&from)).cloned().collect();
            for path in moved {
                if let (Some(node), Ok(inside)) = (names.remove(&path), path.strip_prefix(&from)) {
                    let new = if inside.as_os_str().is_empty() { to.clone() } else { to.join(inside) };
                    names.insert(new, node);
                }
            }
            None
        }
    };
}
