//! Faults of the engine, grouped by what the caller must do about them.
//!
//! A fault is local to this replica. A deterministic error that every replica computes, such as an unmet condition, is
//! a reply instead ([`CommandError`](crate::command::CommandError)).

use crate::key::KeyBuf;
use crate::version::UnsupportedVersion;
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// A storage error that is local to this replica.
#[derive(Debug, Error)]
pub enum Fault {
    /// The disk is full and the operation had no effect. Retry once space is available.
    #[error("the disk is full: {action} {}: {source}; {}, and writes will resume automatically", .path.display(), disk_space_advice(source))]
    Full {
        /// The operation that failed.
        action: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// An IO operation failed and the file's contents are unknown. The caller must stop.
    #[error("{action} {}: {source}{}", .path.display(), advice(source))]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// Whether it was a sync, whose data may be lost.
        is_sync: bool,
        /// The affected file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file is corrupt. The caller must not serve data from it.
    #[error("{} is damaged at offset {offset}: {what}", .path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// A hand-off has not yet delivered these nodes or anchors of a collection, and the command had no effect. The
    /// caller requests them from the donor and retries. The command needs the first, and probably the others.
    #[error("a part of the collection has not been recovered yet")]
    Missing(Vec<KeyBuf>),
    /// The request or the data directory was rejected. The caller shows the message, which tells the operator what to
    /// do.
    #[error("{0}")]
    Refused(String),
    /// Another server sent invalid or incomplete data. The caller must discard it, and may try another source.
    #[error("{0}")]
    InvalidPeerData(String),
    /// A newer state has replaced the cut or checkpoint in use. The caller drops it, and may retry on the new state.
    #[error("{0}")]
    Superseded(String),
    /// A thread panicked on a broken invariant. The caller must stop.
    #[error("{0}")]
    Bug(String),
    /// The data is intact, but needs another version of Skink. The caller must neither retry nor discard it.
    #[error("{0}")]
    Incompatible(String),
    /// The in-memory state cannot make progress, but the state on disk can. The caller must restart from the data
    /// directory.
    #[error("{0}")]
    StartAgain(String),
}

/// Returns advice to append to an operating system error, or an empty string.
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

/// Returns advice on how to resolve an out-of-space error.
pub fn disk_space_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::FileTooLarge => "raise the file size limit (ulimit -f, or LimitFSIZE in a systemd unit)",
        io::ErrorKind::OutOfMemory => "delete keys (a new data directory with more --segments holds more)",
        _ => "free some space",
    }
}

impl Fault {
    /// Returns a `map_err` adapter for a failed `action` on `path`. Out-of-space errors become [`Fault::Full`].
    pub fn io<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Fault + 'a {
        move |source| {
            let path = path.to_path_buf();
            if crate::env::is_disk_full(&source) {
                Fault::Full { action, path, source }
            } else {
                Fault::Io { action, is_sync: false, path, source }
            }
        }
    }

    /// Returns a `map_err` adapter for a failed read of `path`. Data that the disk cannot read counts as corrupt.
    pub fn reading(path: &Path) -> impl FnOnce(io::Error) -> Fault + '_ {
        move |error| Fault::io("reading", path)(error).unreadable_as_corrupt()
    }

    /// Returns [`Fault::Corrupt`] if the disk cannot read a file, and any other fault as it is.
    pub(crate) fn unreadable_as_corrupt(self) -> Fault {
        match &self {
            Fault::Io { path, source, .. } if self.is_lost_data() => {
                Fault::corrupt(path, 0, format!("the disk cannot read it: {source}"))
            }
            _ => self,
        }
    }

    /// Returns a `map_err` adapter for a failed sync of `path`. The fault is fatal even on a full disk: the data may be
    /// lost, and a later sync would not report that.
    pub fn sync(path: &Path) -> impl FnOnce(io::Error) -> Fault + '_ {
        move |source| Fault::Io { action: "syncing", is_sync: true, path: path.to_path_buf(), source }
    }

    /// Creates a [`Fault::Corrupt`].
    pub fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> Fault {
        Fault::Corrupt { path: path.to_path_buf(), offset, what: what.into() }
    }

    /// Creates the fault for a directory or file that another release wrote.
    pub fn unsupported(path: &Path, release: UnsupportedVersion) -> Fault {
        let (path, advice) = (path.display(), release.advice());
        Fault::Incompatible(format!("{path} was written by {release}, and is unchanged; {advice}"))
    }

    /// Returns the message without the advice that follows its first semicolon, for callers that give their own.
    pub fn without_advice(&self) -> String {
        let mut text = self.to_string();
        text.truncate(text.find("; ").unwrap_or(text.len()));
        text
    }

    /// Returns whether the operation was denied permission and so changed nothing. Always `false` for a sync, whose
    /// data may be lost.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Fault::Io { is_sync: false, source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Returns whether stored data is corrupt or the disk cannot read it, as opposed to data that this process merely
    /// cannot access.
    pub fn is_lost_data(&self) -> bool {
        match self {
            Fault::Corrupt { .. } => true,
            // File systems with checksums also report corruption as `EBADMSG`, or as `EUCLEAN` if it is in their
            // metadata.
            Fault::Io { is_sync: false, source, .. } => {
                matches!(source.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
            }
            _ => false,
        }
    }

    /// Returns whether this is corruption of a segment file or of the WAL, which a salvage can overcome.
    pub fn is_salvageable(&self) -> bool {
        matches!(self, Fault::Corrupt { path, .. } if path.extension().is_some_and(|it| it == "seg" || it == "log"))
    }

    /// Makes a full disk an ordinary IO error, for work that does not resume when space becomes available.
    pub fn into_final(self) -> Fault {
        match self {
            Fault::Full { action, path, source } => Fault::Io { action, is_sync: false, path, source },
            fault => fault,
        }
    }

    /// Returns whether the same operation may succeed later without a repair.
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
    fn permission_error_includes_advice() {
        let denied = Fault::io("opening", Path::new("/data/log/x"))(Error::from(ErrorKind::PermissionDenied));
        let text = denied.to_string();
        assert!(text.starts_with("opening /data/log/x: permission denied; "), "{text}");
        assert!(text.ends_with("must belong to the user that runs skink"), "{text}");
        let other = Fault::io("opening", Path::new("/data/log/x"))(Error::from(ErrorKind::NotFound));
        assert_eq!(other.to_string(), "opening /data/log/x: entity not found");
    }

    #[test]
    fn full_disk_is_transient_except_in_sync() {
        for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
            assert!(Fault::io("writing", Path::new("/x"))(Error::from(kind)).is_transient());
            assert!(!Fault::sync(Path::new("/x"))(Error::from(kind)).is_transient());
        }
    }
}
