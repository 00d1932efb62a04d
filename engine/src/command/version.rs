//! The cluster version: which commands, records, files and messages the replicas may use.
//!
//! The version is part of the replicated state. At an older version, a release writes exactly what the release of that
//! version writes, so the two can run side by side and open each other's directories.
//! [`Action::Finalize`](super::Action::Finalize) raises the version for good. That command conflicts with all others,
//! so every replica changes its version at the same point of the log.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering};
use thiserror::Error;

/// A cluster version that this release supports. It is encoded as its number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "u16", try_from = "u16")]
pub enum ClusterVersion {
    /// The version of release 0.3.0. It is the default for files and messages that do not state a version.
    #[default]
    V6 = 6,
    /// The version of release 0.4.0.
    V7 = 7,
    /// The version of release 0.5.0.
    V8 = 8,
}

impl ClusterVersion {
    /// The oldest version that this release can run at.
    pub const OLDEST: ClusterVersion = ClusterVersion::V6;
    /// The version of a new cluster, and of one whose upgrade is finalized.
    pub const NEWEST: ClusterVersion = ClusterVersion::V8;

    /// Checks that a cluster at this version can execute a command that needs the version `needed`.
    ///
    /// # Errors
    /// The upgrade must be finalized first.
    #[inline]
    pub fn allow(self, needed: ClusterVersion) -> Result<(), NotFinalized> {
        if needed <= self { Ok(()) } else { Err(NotFinalized { needed, current: self }) }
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
            ..6 => Err(UnsupportedVersion::Older),
            6 => Ok(ClusterVersion::V6),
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

/// A cluster version that this release does not support. Its text names the release that does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum UnsupportedVersion {
    /// A version before [`ClusterVersion::OLDEST`].
    #[error("skink 0.2.0")]
    Older,
    /// The number of a version after [`ClusterVersion::NEWEST`].
    #[error("a newer version of skink, at cluster version {0}")]
    Newer(u16),
}

/// A command needs a higher cluster version than the cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "this command needs cluster version {needed}, and the cluster is at version {current}; upgrade every replica, and \
     then run `skink upgrade --finalize`"
)]
pub struct NotFinalized {
    needed: ClusterVersion,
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
