//! What a replica that comes back and its donor say to each other, and its encoding.
//!
//! Versions are one after the other, in bytes that are not copied again:
//!
//! | bytes | field |
//! | --- | --- |
//! | 2 | length of the key |
//! | 4 | length of the value |
//! | 8 | revision |
//! | 8 | when it expires, in milliseconds since 1970; 0 for never |
//! | | key, value |
//!
//! All integers are little-endian.

use super::jump::Jump;
use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use skink_engine::engine::Version;
use skink_engine::position::{Instance, Revision};

/// Bytes before a version's key.
const HEAD_LEN: usize = 22;

/// A step of a hand-off. Each answer names what it answers, so that one that is lost is asked for again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Handoff {
    /// The sender has executed up to here, and asks for a cut that is not below another instance.
    Ask {
        /// The last instance that it has executed.
        executed: Instance,
        /// The lowest instance that is any good.
        at_least: Instance,
        /// The last instance that its log has.
        log_end: Instance,
    },
    /// The donor holds a cut.
    Pinned {
        /// The last instance that is in it.
        instance: Instance,
        /// The order's time there, in milliseconds since 1970.
        time_ms: u64,
        /// Where the order and execution are there, if the asker may jump to it.
        jump: Option<Box<Jump>>,
    },
    /// The sender can't give anything.
    Refused,
    /// So little was missed that it is not worth it.
    Little,
    /// Asks for the versions of all keys that have these hashes.
    PullKeys {
        /// Of which cut.
        instance: Instance,
        /// The hashes.
        hashes: Vec<u64>,
    },
    /// The versions of keys; without any hash, it says that a part is being read.
    Keys {
        /// Of which cut.
        instance: Instance,
        /// The hashes that were asked for.
        hashes: Vec<u64>,
        /// The versions that there are.
        #[serde(skip)]
        versions: Versions,
    },
    /// Asks for what has changed of the keys of a segment.
    PullRange {
        /// Of which cut.
        instance: Instance,
        /// Since this instance.
        base: Instance,
        /// The segment.
        segment: u16,
        /// From this digest on.
        from: u32,
    },
    /// What has changed of the keys of a segment, and which have not.
    Range {
        /// Of which cut.
        instance: Instance,
        /// That.
        part: Part,
    },
    /// The sender needs the cut no more.
    Done {
        /// Which cut.
        instance: Instance,
    },
    /// Asks for help with what another replica hands over.
    AskHelp {
        /// The last instance in that one's cut.
        floor: Instance,
    },
    /// The sender helps: it has a cut, and gives what was written up to the other one.
    Helps {
        /// The last instance in the other cut.
        floor: Instance,
        /// The last one in this cut.
        instance: Instance,
    },
    /// In place of [`Handoff::Range`]: what is not named is as it was.
    Changes {
        /// Of which cut.
        instance: Instance,
        /// What was written; no key is named as kept.
        part: Part,
        /// What is gone, and how much is left.
        removals: Removals,
    },
}

impl Handoff {
    /// The bytes of its versions, if it is of a kind that has some. They follow all else, behind their length.
    pub(in crate::node) fn versions(&self) -> Option<&Bytes> {
        match self {
            Handoff::Keys { versions, .. } => Some(&versions.0),
            Handoff::Range { part, .. } | Handoff::Changes { part, .. } => Some(&part.versions.0),
            _ => None,
        }
    }

    /// Where they go.
    pub(in crate::node) fn versions_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Handoff::Keys { versions, .. } => Some(&mut versions.0),
            Handoff::Range { part, .. } | Handoff::Changes { part, .. } => Some(&mut part.versions.0),
            _ => None,
        }
    }
}

/// A part of a segment, up to a digest that is higher than where it begins; else the sender can't give anything of the segment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The segment.
    pub(super) segment: u16,
    /// From this digest on.
    pub(super) from: u32,
    /// Before this digest, up to 2^32.
    pub(super) to: u64,
    /// Hashes of the keys that are as they were.
    pub(super) kept: Vec<u64>,
    /// Hashes of keys that were written behind the cut that is handed over: the donor has to be asked for them.
    pub(super) left_out: Vec<u64>,
    /// Versions that are newer than the base.
    #[serde(skip)]
    pub(super) versions: Versions,
}

/// What a part that names only changes says in place of the keys that it has kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals {
    /// Keys that were removed after the base.
    pub(super) removed: Vec<Bytes>,
    /// How many keys the part has, changed or not, about.
    pub(super) keys: u64,
}

/// Versions, encoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Versions(Bytes);

/// Gathers versions.
#[derive(Debug, Default)]
pub(in crate::node) struct VersionsWriter(Vec<u8>);

impl VersionsWriter {
    pub(super) fn with_capacity(bytes: usize) -> VersionsWriter {
        VersionsWriter(Vec::with_capacity(bytes))
    }

    pub(in crate::node) fn add(&mut self, version: &Version<'_>) {
        let (key_len, value_len) = (version.key.len() as u16, version.value.len() as u32);
        self.0.extend_from_slice(&key_len.to_le_bytes());
        self.0.extend_from_slice(&value_len.to_le_bytes());
        self.0.extend_from_slice(&version.revision.get().to_le_bytes());
        self.0.extend_from_slice(&version.expires_at_ms.to_le_bytes());
        self.0.extend_from_slice(version.key);
        self.0.extend_from_slice(version.value);
    }

    /// Their bytes.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in crate::node) fn finish(self) -> Versions {
        Versions(self.0.into())
    }
}

impl Versions {
    /// Reads them one after the other; `None` where the bytes are none.
    pub(super) fn iter(&self) -> impl Iterator<Item = Option<Version<'_>>> {
        let mut rest: &[u8] = &self.0;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let version = take(&mut rest);
            if version.is_none() {
                rest = &[];
            }
            Some(version)
        })
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

fn take<'b>(rest: &mut &'b [u8]) -> Option<Version<'b>> {
    let (mut head, after) = rest.split_at_checked(HEAD_LEN)?;
    let (key_len, value_len) = (usize::from(head.get_u16_le()), head.get_u32_le() as usize);
    let (revision, expires_at_ms) = (Revision::from_raw(head.get_u64_le()), head.get_u64_le());
    let (key, after) = after.split_at_checked(key_len)?;
    let (value, after) = after.split_at_checked(value_len)?;
    *rest = after;
    Some(Version { key, value, revision, expires_at_ms })
}

/// Every step, for golden files.
#[cfg(test)]
pub(in crate::node) fn samples() -> Vec<Handoff> {
    use skink_engine::manifest::ProxyPosition;
    let [instance, earlier] = [70_000, 300].map(|number| Instance::new(number).unwrap_or_default());
    let mut versions = VersionsWriter::default();
    versions.add(&Version { key: b"key", value: b"value", revision: Revision::from_raw(1 << 20), expires_at_ms: 300 });
    versions.add(&Version { key: b"k", value: b"", revision: Revision::from_raw(7), expires_at_ms: 0 });
    let versions = versions.finish();
    let proxies = vec![ProxyPosition { proxy: 65_537, incarnation: 3, sequence: 300 }];
    let jump = Jump { instance, time_ms: 1 << 40, proxies, ordering: vec![2, 3] };
    let hashes = vec![u64::MAX, 300];
    vec![
        Handoff::Ask { executed: earlier, at_least: instance, log_end: instance },
        Handoff::Pinned { instance, time_ms: jump.time_ms, jump: Some(Box::new(jump)) },
        Handoff::Pinned { instance, time_ms: 300, jump: None },
        Handoff::Refused,
        Handoff::Little,
        Handoff::PullKeys { instance, hashes: hashes.clone() },
        Handoff::Keys { instance, hashes: hashes.clone(), versions: versions.clone() },
        Handoff::PullRange { instance, base: earlier, segment: 255, from: 1 << 31 },
        Handoff::Range {
            instance,
            part: Part { segment: 255, from: 0, to: 1 << 32, kept: hashes, left_out: vec![5], versions },
        },
        Handoff::Done { instance },
        Handoff::AskHelp { floor: earlier },
        Handoff::Helps { floor: earlier, instance },
    ]
}

/// A part that names only changes.
#[cfg(test)]
pub(in crate::node) fn sample_of_changes() -> Handoff {
    let mut versions = VersionsWriter::default();
    versions.add(&Version { key: b"key", value: b"value", revision: Revision::from_raw(1 << 20), expires_at_ms: 300 });
    let (instance, versions) = (Instance::new(70_000).unwrap_or_default(), versions.finish());
    let part = Part { segment: 255, from: 0, to: 1 << 32, kept: Vec::new(), left_out: vec![5], versions };
    Handoff::Changes { instance, part, removals: Removals { removed: vec!["gone".into(), Bytes::new()], keys: 300 } }
}

/// All of a segment is as it was, but for these keys.
#[cfg(test)]
pub(in crate::node) fn changes_removing(instance: Instance, segment: u16, removed: Vec<Bytes>) -> Handoff {
    let part = Part { segment, to: 1 << 32, ..Part::default() };
    Handoff::Changes { instance, part, removals: Removals { removed, keys: 0 } }
}

#[cfg(test)]
mod tests {
    use super::{Revision, Version, Versions, VersionsWriter};
    use bytes::Bytes;
    use proptest::prelude::*;

    type Owned = (Vec<u8>, Vec<u8>, u64, u64);

    fn written(versions: &[Owned]) -> Versions {
        let mut writer = VersionsWriter::default();
        for (key, value, revision, expires_at_ms) in versions {
            let revision = Revision::from_raw(*revision);
            writer.add(&Version { key, value, revision, expires_at_ms: *expires_at_ms });
        }
        writer.finish()
    }

    fn read(versions: &Versions) -> Option<Vec<Owned>> {
        versions
            .iter()
            .map(|it| it.map(|it| (it.key.to_vec(), it.value.to_vec(), it.revision.get(), it.expires_at_ms)))
            .collect()
    }

    proptest! {
        #[test]
        fn versions_come_back(versions in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 0..40), proptest::collection::vec(any::<u8>(), 0..300), any::<u64>(), any::<u64>()), 0..5)) {
            let bytes = written(&versions);
            prop_assert_eq!(read(&bytes), Some(versions));
            for len in 0..bytes.0.len() {
                if let Some(fewer) = read(&Versions(bytes.0.slice(..len))) {
                    prop_assert_eq!(written(&fewer).0.len(), len, "cut between two of them");
                }
            }
        }

        #[test]
        fn garbage_ends(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let versions = Versions(Bytes::from(bytes));
            prop_assert!(versions.iter().count() <= versions.len());
        }
    }
}
