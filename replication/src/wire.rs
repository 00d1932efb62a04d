//! The version of what replicas say to each other: one number for the handshake, heartbeats, messages and all that is in them.
//!
//! Each end of a connection says which versions it speaks. A session has the newest that both do, and everything in it is
//! encoded as that version has it. A release speaks the newest version of the release before, too, so that replicas can be
//! brought to it one after the other (`docs/decisions/0021-rolling-upgrade.md`).
//!
//! Until the first release, a change of the protocol raises both versions, and other builds are refused.

use std::fmt;

/// A version that both ends of a session speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WireVersion(u8);

impl WireVersion {
    /// The newest one that is spoken.
    pub const NEWEST: WireVersion = WireVersion(3);
    /// The oldest one that is spoken: the newest of the release before, if there is one.
    pub const OLDEST: WireVersion = WireVersion(3);

    /// Any one, for tests. What is beyond the newest one has what that has.
    #[cfg(any(test, feature = "testing"))]
    pub const fn new(number: u8) -> WireVersion {
        WireVersion(number)
    }

    /// The byte that messages begin with.
    pub fn get(self) -> u8 {
        self.0
    }
}

impl fmt::Display for WireVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The versions that a replica speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WireVersions {
    oldest: u16,
    newest: u16,
}

impl WireVersions {
    /// Those of this program.
    pub const OWN: WireVersions =
        WireVersions { oldest: WireVersion::OLDEST.0 as u16, newest: WireVersion::NEWEST.0 as u16 };

    /// Others, which only tests speak.
    #[cfg(any(test, feature = "testing"))]
    pub const fn new(oldest: u16, newest: u16) -> WireVersions {
        WireVersions { oldest, newest }
    }

    /// The newest that both speak, if there is one.
    pub(crate) fn common(self, other: WireVersions) -> Option<WireVersion> {
        let newest = self.newest.min(other.newest);
        let is_spoken = newest >= self.oldest.max(other.oldest);
        u8::try_from(newest).ok().filter(|_| is_spoken).map(WireVersion)
    }

    /// What to do where the two have none in common.
    pub(crate) fn advice(self, other: WireVersions) -> String {
        format!(
            "bring the older one to a release that speaks version {}, as no release may be left out in an upgrade",
            self.oldest.max(other.oldest)
        )
    }

    /// As they are in a handshake: newest, oldest.
    pub(crate) fn encode(self) -> [u8; 4] {
        let ([n0, n1], [o0, o1]) = (self.newest.to_le_bytes(), self.oldest.to_le_bytes());
        [n0, n1, o0, o1]
    }

    pub(crate) fn decode([n0, n1, o0, o1]: [u8; 4]) -> WireVersions {
        WireVersions { newest: u16::from_le_bytes([n0, n1]), oldest: u16::from_le_bytes([o0, o1]) }
    }
}

impl fmt::Display for WireVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WireVersions { oldest, newest } = self;
        if oldest == newest { write!(f, "version {newest}") } else { write!(f, "versions {oldest} to {newest}") }
    }
}

#[cfg(test)]
mod tests {
    use super::{WireVersion, WireVersions};

    #[test]
    fn a_session_has_the_newest_version_that_both_speak() {
        let common = |one: (u16, u16), two: (u16, u16)| {
            let (one, two) = (WireVersions::new(one.0, one.1), WireVersions::new(two.0, two.1));
            assert_eq!(one.common(two), two.common(one), "whoever asks");
            one.common(two).map(WireVersion::get)
        };
        assert_eq!(common((1, 2), (1, 1)), Some(1), "a new release and the one before");
        assert_eq!(common((1, 2), (1, 2)), Some(2));
        assert_eq!(common((1, 2), (2, 3)), Some(2));
        assert_eq!(common((1, 1), (2, 3)), None, "a release was left out");
        assert_eq!(common((1, 300), (1, 2)), Some(2), "what comes some day");
        assert_eq!(common((2, 1), (1, 2)), None, "what nobody can speak");
        assert_eq!(common((300, 300), (300, 300)), None, "what no message can say");
        assert_eq!(WireVersions::OWN.common(WireVersions::OWN), Some(WireVersion::NEWEST));
    }

    #[test]
    fn versions_are_named_and_come_back() {
        let versions = WireVersions::new(3, 700);
        assert_eq!(versions.to_string(), "versions 3 to 700");
        assert_eq!(WireVersions::new(4, 4).to_string(), "version 4");
        assert_eq!(WireVersions::decode(versions.encode()), versions);
        assert!(versions.advice(WireVersions::new(1, 2)).contains("speaks version 3,"));
    }
}
