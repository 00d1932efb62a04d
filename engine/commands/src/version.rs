//! The cluster version: which commands, records, files and messages the replicas may use.
//!
//! The version is part of the replicated state. At an older version, a release writes exactly what the release of that
//! version writes, so the two can run side by side and open each other's directories.
//! [`Action::Finalize`](crate::command::Action::Finalize) raises the version for good. That command conflicts with all
//! others, so every replica changes its version at the same point of the log.
//!
//! Test builds also have the version of a fictitious next release, so that the upgrade to it can be tested too.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering};
use thiserror::Error;

/// A test build acts as the next release if this environment variable is set.
#[cfg(any(test, feature = "testing"))]
pub const NEXT_RELEASE_VARIABLE: &str = "SKINK_TEST_NEXT_RELEASE";

/// In test builds, `APPEND` to a key with this prefix is a command that only the next version has.
#[cfg(any(test, feature = "testing"))]
pub const NEXT_VERSION_KEY_PREFIX: &str = "next-version:";

/// A cluster version that this build knows. It is encoded as its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "u16", try_from = "u16")]
pub enum ClusterVersion {
    /// The version of release 0.6.0.
    V9 = 9,
    /// The version of release 0.7.0.
    V10 = 10,
    /// The version of the fictitious next release. It differs as a real one would: it has a new command (see
    /// [`NEXT_VERSION_KEY_PREFIX`]), and writes other records for an old one, because it never splits a string into
    /// chunks.
    #[cfg(any(test, feature = "testing"))]
    Next = 11,
}

impl ClusterVersion {
    /// The oldest version that this release can run at.
    pub const OLDEST: ClusterVersion = ClusterVersion::V9;
    /// The newest version of this release.
    pub const NEWEST: ClusterVersion = ClusterVersion::V10;

    /// Returns the newest version that this process supports: [`ClusterVersion::NEWEST`], unless a test build acts as
    /// the next release. Code that runs in the simulator uses
    /// `Environment::supported_version` instead.
    pub fn supported() -> ClusterVersion {
        #[cfg(any(test, feature = "testing"))]
        if std::env::var_os(NEXT_RELEASE_VARIABLE).is_some() {
            return ClusterVersion::Next;
        }
        ClusterVersion::NEWEST
    }

    /// Checks that a cluster at this version can execute a command that exists since `needed`.
    ///
    /// # Errors
    /// The upgrade must be finalized first.
    #[inline]
    pub fn allow(self, needed: Since) -> Result<(), NotFinalized> {
        if needed <= self.into() { Ok(()) } else { Err(NotFinalized { needed, current: self }) }
    }

    /// Returns whether this build has no command that needs a later version.
    #[inline]
    pub fn has_all_commands(self) -> bool {
        ClusterVersion::try_from(u16::from(self) + 1).is_err()
    }

    /// Checks that a release whose newest version is `supported` can run at this version.
    ///
    /// # Errors
    /// This version is newer.
    pub fn within(self, supported: ClusterVersion) -> Result<ClusterVersion, UnsupportedVersion> {
        if self <= supported { Ok(self) } else { Err(UnsupportedVersion::Newer(self.into())) }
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
            ..9 => Err(UnsupportedVersion::Older),
            9 => Ok(ClusterVersion::V9),
            10 => Ok(ClusterVersion::V10),
            #[cfg(any(test, feature = "testing"))]
            11 => Ok(ClusterVersion::Next),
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
    /// Every supported version has the command.
    Always = ClusterVersion::OLDEST as isize,
    /// [`ClusterVersion::V10`].
    V10 = ClusterVersion::V10 as isize,
    /// [`ClusterVersion::Next`].
    #[cfg(any(test, feature = "testing"))]
    Next = ClusterVersion::Next as isize,
}

impl From<ClusterVersion> for Since {
    fn from(version: ClusterVersion) -> Since {
        match version {
            ClusterVersion::V9 => Since::Always,
            ClusterVersion::V10 => Since::V10,
            #[cfg(any(test, feature = "testing"))]
            ClusterVersion::Next => Since::Next,
        }
    }
}

/// A cluster version that this release does not support. It is displayed as the releases that use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum UnsupportedVersion {
    /// A version before [`ClusterVersion::OLDEST`].
    #[error("skink 0.5.0 or older")]
    Older,
    /// The number of a version after the newest supported one.
    #[error("a newer version of skink, at cluster version {0}")]
    Newer(u16),
}

impl UnsupportedVersion {
    /// Returns what the operator can do with a directory, a backup or a server of that version.
    pub fn advice(self) -> &'static str {
        match self {
            UnsupportedVersion::Older => {
                "this release needs a new, empty data directory. To move data there, run that release's \
                 `skink export`, and load the result with `skink import`: see docs/guide/upgrade.md"
            }
            UnsupportedVersion::Newer(_) => "use that release",
        }
    }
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
pub struct AtomicVersion(AtomicU16);

impl AtomicVersion {
    /// Begins with this version.
    pub fn new(version: ClusterVersion) -> AtomicVersion {
        AtomicVersion(AtomicU16::new(version.into()))
    }

    /// Returns the current version.
    #[inline]
    pub fn get(&self) -> ClusterVersion {
        self.0.load(Ordering::Acquire).try_into().expect("only supported versions are stored")
    }

    /// Replaces the version.
    pub fn set(&self, version: ClusterVersion) {
        self.0.store(version.into(), Ordering::Release);
    }
}
