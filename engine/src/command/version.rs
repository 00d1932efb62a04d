//! The cluster version: which commands, records, files and messages the replicas may use.
//!
//! The version is part of the replicated state. At an older version, a release writes exactly what the release of that
//! version writes, so the two can run side by side and open each other's directories.
//! [`Action::Finalize`](super::Action::Finalize) raises the version for good. That command conflicts with all others,
//! so every replica changes its version at the same point of the log.

use super::{CommandError, MAX_KEY_LEN, MAX_V7_KEY_LEN};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering};
use thiserror::Error;

/// Why something is refused that the previous release has not finalized. It follows the name of that thing.
pub const NEEDS_VERSION_6: &str = "needs cluster version 6, which this release does not support";
/// What to do about a running cluster at version 6.
pub const FINALIZE_ADVICE: &str = "with skink 0.4.0 on every replica, run `skink upgrade --finalize` of that release";
/// What to do about a backup at version 6.
pub const RESTORE_ADVICE: &str = "restore it with skink 0.4.0, start the result with that release, run its \
    `skink upgrade --finalize`, and send each server CHECKPOINT";

/// A cluster version that this release supports. It is encoded as its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "u16", try_from = "u16")]
pub enum ClusterVersion {
    /// The version of release 0.4.0.
    V7 = 7,
    /// The version of release 0.5.0.
    V8 = 8,
}

impl ClusterVersion {
    /// The oldest version that this release can run at.
    pub const OLDEST: ClusterVersion = ClusterVersion::V7;
    /// The version of a new cluster, and of one whose upgrade is finalized.
    pub const NEWEST: ClusterVersion = ClusterVersion::V8;

    /// Checks that a cluster at this version can execute a command that exists since `needed`.
    ///
    /// # Errors
    /// The upgrade must be finalized first.
    #[inline]
    pub fn allow(self, needed: Since) -> Result<(), NotFinalized> {
        if needed <= self.into() { Ok(()) } else { Err(NotFinalized { needed, current: self }) }
    }

    /// Returns the most bytes in a stored key.
    pub const fn max_key_len(self) -> usize {
        match self {
            ClusterVersion::V7 => MAX_V7_KEY_LEN,
            ClusterVersion::V8 => MAX_KEY_LEN,
        }
    }

    /// Checks that a command may name a key of `len` bytes.
    ///
    /// # Errors
    /// Version 7 refuses a key that it cannot store. Later versions find nothing under it.
    pub fn check_named_key(self, len: usize) -> Result<(), CommandError> {
        if self == ClusterVersion::V7 && len > MAX_V7_KEY_LEN {
            return Err(CommandError::KeyTooLong { len, max: MAX_V7_KEY_LEN });
        }
        Ok(())
    }
}

impl From<ClusterVersion> for u16 {
    fn from(version: ClusterVersion) -> u16 {
        version as u16
    }
}

impl TryFrom<u16> for ClusterVersion {
    type Error = UnsupportedVersion;

    fn try_from(number: u16) -> Result<ClusterVersion, UnsupportedVersion> {
        match number {
            ..7 => Err(UnsupportedVersion::Older(number)),
            7 => Ok(ClusterVersion::V7),
            8 => Ok(ClusterVersion::V8),
            _ => Err(UnsupportedVersion::Newer(number)),
        }
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        u16::from(*self).fmt(f)
    }
}

/// The first cluster version that has a command. Payloads are marked with its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Since {
    /// The command is older than version 7. That version is frozen with this mark in its payloads.
    Always = 6,
    /// [`ClusterVersion::V7`].
    V7 = 7,
    /// [`ClusterVersion::V8`].
    V8 = 8,
}

impl From<ClusterVersion> for Since {
    fn from(version: ClusterVersion) -> Since {
        match version {
            ClusterVersion::V7 => Since::V7,
            ClusterVersion::V8 => Since::V8,
        }
    }
}

/// A cluster version that this release does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum UnsupportedVersion {
    /// The number of a version before [`ClusterVersion::OLDEST`].
    #[error("an older version of skink, at cluster version {0}")]
    Older(u16),
    /// The number of a version after [`ClusterVersion::NEWEST`].
    #[error("a newer version of skink, at cluster version {0}")]
    Newer(u16),
}

/// A command needs a higher cluster version than the cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "this command needs cluster version {}, and the cluster is at version {current}; upgrade every replica, and \
     then run `skink upgrade --finalize`",
    *.needed as u16
)]
pub struct NotFinalized {
    needed: Since,
    current: ClusterVersion,
}

/// A cluster version that threads share.
pub(crate) struct AtomicVersion(AtomicU16);

impl AtomicVersion {
    pub(crate) fn new(version: ClusterVersion) -> AtomicVersion {
        AtomicVersion(AtomicU16::new(version.into()))
    }

    #[inline]
    pub(crate) fn get(&self) -> ClusterVersion {
        self.0.load(Ordering::Acquire).try_into().expect("only supported versions are stored")
    }

    pub(crate) fn set(&self, version: ClusterVersion) {
        self.0.store(version.into(), Ordering::Release);
    }
}
