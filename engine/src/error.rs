//! Faults of the engine, grouped by what the caller must do about them.
//!
//! A fault concerns this replica alone. What every replica computes alike, an unmet condition for
//! example, is no fault but a reply ([`CommandError`](crate::command::CommandError)).

use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;

const SYNCING: &str = "syncing";

/// A fault.
#[derive(Debug, Error)]
pub enum Fault {
    /// The disk is full. Nothing of the operation has happened: try again when there is room.
    #[error("the disk is full: {action} {}: {source}; {}, writes go on by themselves then", .path.display(), room_advice(source))]
    Full {
        /// What was being done.
        action: &'static str,
        /// To which file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The disk failed. Stop: what the file holds now is not known.
    #[error("{action} {}: {source}{}", .path.display(), advice(source))]
    Io {
        /// What was being done.
        action: &'static str,
        /// To which file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A file does not hold what was written to it. Don't answer from it.
    #[error("{} is damaged at offset {offset}: {what}", .path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Where in it, in bytes.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// The data directory can't be used as it is; the text says what to do.
    #[error("{0}")]
    Refused(String),
    /// What is in memory leads nowhere, and what is on the disk does: stop, and start again from the data directory.
    #[error("{0}")]
    StartAgain(String),
}

/// What to do about an error of the system, where that is known.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::FileTooLarge => "; raise the file size limit (ulimit -f, or LimitFSIZE in a systemd unit)",
        io::ErrorKind::PermissionDenied => "; it and its folder must belong to the user that runs skink",
        _ if error.raw_os_error() == Some(libc::EMFILE) => {
            "; raise the open file limit (ulimit -n, or LimitNOFILE in a systemd unit)"
        }
        _ => "",
    }
}

/// How somebody makes room, by what the system said.
pub fn room_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::FileTooLarge => {
            "let the process have longer files (ulimit -f, or LimitFSIZE in a unit of systemd)"
        }
        io::ErrorKind::OutOfMemory => "delete keys (a new data directory with more --segments holds more)",
        _ => "free some space",
    }
}

impl Fault {
    /// For `map_err`: what was being done to which file.
    pub fn io<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Fault + 'a {
        move |source| {
            let path = path.to_path_buf();
            if crate::env::is_disk_full(&source) {
                Fault::Full { action, path, source }
            } else {
                Fault::Io { action, path, source }
            }
        }
    }

    /// For `map_err` of a sync of this file or folder. It is final, also where the system says that the disk is full: what
    /// was to be durable may be lost, and the next sync would not say so.
    pub fn sync(path: &Path) -> impl FnOnce(io::Error) -> Fault + '_ {
        move |source| Fault::Io { action: SYNCING, path: path.to_path_buf(), source }
    }

    /// A damaged file.
    pub fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> Fault {
        Fault::Corrupt { path: path.to_path_buf(), offset, what: what.into() }
    }

    /// A file that is whole, and of a version after the one that is read: to go on without it would be to go back.
    pub(crate) fn newer(path: &Path, what: &str) -> Fault {
        Fault::Refused(format!("{} was written by a newer version of skink: {what}", path.display()))
    }

    /// The message without the advice that follows its first semicolon, for callers that know better what to do.
    pub fn without_advice(&self) -> String {
        let mut text = self.to_string();
        text.truncate(text.find("; ").unwrap_or(text.len()));
        text
    }

    /// Whether the operation was denied permission, and so changed nothing. A sync never counts: what it covers may be lost.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Fault::Io { action, source, .. } if *action != SYNCING && source.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Whether the same operation may succeed later without anybody repairing something.
    pub fn is_transient(&self) -> bool {
        matches!(self, Fault::Full { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::Fault;
    use std::io::{Error, ErrorKind};
    use std::path::Path;

    #[test]
    fn a_file_that_is_not_ours_is_told_with_what_to_do() {
        let denied = Fault::io("opening", Path::new("/data/log/x"))(Error::from(ErrorKind::PermissionDenied));
        let text = denied.to_string();
        assert!(text.starts_with("opening /data/log/x: permission denied; "), "{text}");
        assert!(text.ends_with("must belong to the user that runs skink"), "{text}");
        let other = Fault::io("opening", Path::new("/data/log/x"))(Error::from(ErrorKind::NotFound));
        assert_eq!(other.to_string(), "opening /data/log/x: entity not found");
    }

    #[test]
    fn a_full_disk_passes_and_a_failed_sync_does_not() {
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
            assert!(Fault::io("writing", Path::new("/x"))(Error::from(kind)).is_transient());
            assert!(!Fault::sync(Path::new("/x"))(Error::from(kind)).is_transient());
        }
    }
}
