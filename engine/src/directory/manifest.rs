//! Manifests, which describe checkpoints.
//!
//! A checkpoint is a folder `checkpoints/<instance>/` with a `MANIFEST` file and hard links to the segment files and
//! index images. Bytes of a segment file beyond the length in the manifest are not part of the checkpoint.

use crate::command::Settings;
use crate::env::Disk;
use crate::error::{DecodeError, Fault};
use crate::files::page;
use crate::key::SegmentId;
use crate::position::{Instance, LogPosition};
use crate::segment::SegmentCut;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"SKINKMAN";
/// The name of the file in a checkpoint's folder.
pub const NAME: &str = "MANIFEST";
/// The manifest's temporary name while it is being written.
pub(crate) const NEW_NAME: &str = "MANIFEST.new";
/// The maximum manifest size, in bytes. It is enough for 65,536 segments and as many proxies.
const MAX_LEN: u64 = 16 << 20;
/// The most parts of its archive that a backup's manifest lists. At 38 bytes each, they fill under half of [`MAX_LEN`].
const MAX_PARTS: usize = 200_000;

/// The maximum size of the consensus state stored with a checkpoint, in bytes.
pub const MAX_ORDERING_LEN: usize = 1 << 20;

/// The last batch delivered from a proxy: one entry of the deduplication window (O3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProxyPosition {
    /// The proxy.
    pub proxy: u32,
    /// The incarnation of the proxy's process.
    pub incarnation: u64,
    /// The sequence number of the batch.
    pub sequence: u64,
}

/// The fixed parameters of the state, which all checkpoints of a data directory share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    /// The cluster's id.
    pub cluster: u64,
    /// Number of segments.
    pub segments: u16,
    /// Seed of the key hash.
    pub seed: u64,
    /// Version of the key hash.
    pub hash_version: u16,
    /// The maximum value length, in bytes. It affects command results, so all replicas must agree on it.
    pub max_value_len: u32,
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shape { cluster, segments, seed, hash_version, max_value_len } = self;
        write!(f, "cluster {cluster:016x}, {segments} segments, hash version {hash_version}, seed {seed:016x}, ")?;
        write!(f, "values up to {max_value_len} bytes")
    }
}

/// Describes a checkpoint, a consistent point of the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The fixed parameters of the state.
    pub shape: Shape,
    /// The last instance included.
    pub instance: Instance,
    /// The time of that instance's header, made monotonic, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The position in this replica's WAL of the first write that is not included.
    pub log_position: LogPosition,
    /// Whether a graceful shutdown wrote this checkpoint, so that the WAL ended at `log_position`. The WAL may have
    /// grown since, so startup does not rely on this.
    pub is_clean_stop: bool,
    /// Whether the other replicas have taken a checkpoint at this instance too, so that they can repair it.
    pub is_shared: bool,
    /// The deduplication window.
    pub proxies: Vec<ProxyPosition>,
    /// The cut of each segment, indexed by segment number.
    pub segments: Vec<SegmentCut>,
    /// Opaque consensus state of at most [`MAX_ORDERING_LEN`] bytes. Empty for a standalone replica.
    pub ordering: Vec<u8>,
    /// The segments whose image belongs to this checkpoint. A folder that checkpoints are copied into repeatedly may
    /// hold other images under the same names, left by another data directory; they would index the wrong records.
    pub images: BTreeSet<SegmentId>,
    /// The replicated settings after `instance`.
    pub settings: Settings,
    /// No instance after this one, up to `instance`, has published a message.
    pub last_message: Instance,
}

impl Manifest {
    /// Returns the folder of the checkpoint at `instance`. Folder names sort in instance order.
    pub fn folder(checkpoints: &Path, instance: Instance) -> PathBuf {
        checkpoints.join(format!("{:016}", instance.get()))
    }

    /// Parses the instance from a checkpoint folder's name.
    pub fn instance_of_name(name: &str) -> Option<Instance> {
        (name.len() == 16).then(|| name.parse().ok().and_then(Instance::new)).flatten()
    }

    /// Returns the path of the manifest in a checkpoint folder.
    pub fn path(folder: &Path) -> PathBuf {
        folder.join(NAME)
    }

    /// Encodes the manifest file.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with_tail(())
    }

    fn encode_with_tail(&self, tail: impl Serialize) -> Vec<u8> {
        page::encode_at(MAGIC, self.settings.version, &(self, tail))
    }

    /// Encodes the manifest file of a backup whose archive has the bases and spans named `parts`. The names follow the
    /// fields, where the checksum covers them and [`Manifest::decode`] ignores them.
    pub(crate) fn encode_with_parts(&self, parts: &[String]) -> Vec<u8> {
        match parts.rchunks(MAX_PARTS).next() {
            Some(newest) => self.encode_with_tail(newest),
            None => self.encode(),
        }
    }

    /// Returns the names that [`Manifest::encode_with_parts`] put in a folder's manifest, if it is intact and has any.
    pub(crate) fn read_parts(disk: &dyn Disk, folder: &Path) -> Result<Vec<String>, Fault> {
        let path = Manifest::path(folder);
        let bytes = disk.read(&path, MAX_LEN).map_err(Fault::reading(&path))?;
        Ok(Manifest::decode_with_tail(&bytes).map(|(_, parts)| parts).unwrap_or_default())
    }

    /// Reads a checkpoint's manifest.
    ///
    /// # Errors
    /// Fails if another version wrote the manifest, on corruption, or on an IO error.
    pub fn read(disk: &dyn Disk, folder: &Path) -> Result<Manifest, Fault> {
        let path = Manifest::path(folder);
        let bytes = disk.read(&path, MAX_LEN).map_err(|error| match error.kind() {
            // A checkpoint folder gets its final name only after the manifest is written, so this is corruption.
            std::io::ErrorKind::NotFound => Fault::corrupt(&path, 0, "the file is missing"),
            _ => Fault::reading(&path)(error),
        })?;
        Manifest::decode_with_tail(&bytes).map(|(manifest, ())| manifest).map_err(|error| error.into_fault(&path))
    }

    /// Decodes a manifest file.
    ///
    /// # Errors
    /// The file is invalid, or another release wrote it.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, DecodeError> {
        Ok(Manifest::decode_with_tail::<()>(bytes)?.0)
    }

    fn decode_with_tail<T: DeserializeOwned>(bytes: &[u8]) -> Result<(Manifest, T), DecodeError> {
        let ((manifest, tail), padding) = page::decode_with_padding::<(Manifest, T)>(MAGIC, bytes)?;
        let problem = if padding.iter().any(|&byte| byte != 0) {
            "its padding is not zero".into()
        } else if manifest.segments.len() != usize::from(manifest.shape.segments) {
            "its list of segments does not match its segment count".into()
        } else if manifest.ordering.len() > MAX_ORDERING_LEN {
            format!("its consensus state has {} bytes, more than the limit", manifest.ordering.len())
        } else {
            return Ok((manifest, tail));
        };
        Err(DecodeError::Invalid(problem))
    }

    /// Returns the segments that have a file, each with its cut.
    pub fn files(&self) -> impl Iterator<Item = (SegmentId, SegmentCut)> + '_ {
        let segments = self.segments.iter().enumerate().filter(|(_, cut)| cut.length > 0);
        segments.map(|(number, cut)| (SegmentId(number as u16), *cut))
    }

    /// Returns the total length of the segment files, in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.segments.iter().fold(0, |sum, cut| sum.saturating_add(cut.length))
    }

    /// Returns the number of keys in the checkpoint.
    pub fn keys(&self) -> u64 {
        self.segments.iter().map(|cut| cut.totals.spaces.keys()).sum()
    }

    /// Returns the sum of the segments' digests, which is equal on all replicas at the same instance.
    pub fn digest(&self) -> u64 {
        self.segments.iter().fold(0, |sum, cut| sum.wrapping_add(cut.totals.digest))
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_ORDERING_LEN, Manifest, Settings, Shape};
    use crate::command::Ownership;
    use crate::position::{Instance, LogPosition};
    use crate::segment::SegmentCut;
    use crate::version::ClusterVersion;

    fn manifest(segments: u16, ordering: Vec<u8>) -> Manifest {
        Manifest {
            shape: Shape { cluster: 1, segments: 2, seed: 3, hash_version: 1, max_value_len: 4 },
            instance: Instance::ZERO,
            time_ms: 5,
            log_position: LogPosition::new(6),
            is_clean_stop: false,
            is_shared: false,
            proxies: Vec::new(),
            segments: vec![SegmentCut::default(); usize::from(segments)],
            ordering,
            images: [crate::key::SegmentId(1)].into(),
            last_message: Instance::ZERO,
            settings: Settings { notifications: "KEA".parse().unwrap(), ..Settings::at(ClusterVersion::NEWEST) },
        }
    }

    #[test]
    fn list_of_parts_is_optional_and_follows_the_fields() {
        let plain = manifest(2, Vec::new());
        let ownership = Ownership::of_shard("0-9".parse().unwrap()).into();
        check_list_of_parts(Manifest { settings: Settings { ownership, ..plain.settings.clone() }, ..plain.clone() });
        check_list_of_parts(plain);
    }

    #[test]
    fn format_version_is_the_cluster_version() {
        for version in [ClusterVersion::V9, ClusterVersion::Next] {
            let manifest = Manifest { settings: Settings::at(version), ..manifest(2, Vec::new()) };
            assert_eq!(manifest.encode()[8], version as u8);
        }
    }

    fn check_list_of_parts(manifest: Manifest) {
        let folder = tempfile::tempdir().unwrap();
        let (disk, folder) = (crate::env::Environment::real().disk, folder.path());
        let body = |file: Vec<u8>| file[16..file.len() - 4].to_vec();
        for (parts, tail) in [(vec![], &b""[..]), (vec!["ab".to_string()], &b"\x01\x02ab"[..])] {
            let file = manifest.encode_with_parts(&parts);
            std::fs::write(Manifest::path(folder), &file).unwrap();
            assert_eq!(body(file), [body(manifest.encode()), tail.to_vec()].concat());
            assert_eq!(Manifest::read(disk.as_ref(), folder).unwrap(), manifest);
            assert_eq!(Manifest::read_parts(disk.as_ref(), folder).unwrap(), parts);
        }
    }

    #[test]
    fn decode_checks_segment_count_and_ordering_length() {
        for good in [manifest(2, Vec::new()), manifest(2, vec![7; MAX_ORDERING_LEN])] {
            assert_eq!(Manifest::decode(&good.encode()), Ok(good));
        }
        assert!(Manifest::decode(&manifest(3, Vec::new()).encode()).unwrap_err().to_string().contains("segments"));
        let long = manifest(2, vec![7; MAX_ORDERING_LEN + 1]);
        assert!(Manifest::decode(&long.encode()).unwrap_err().to_string().contains("1048577 bytes"));
    }
}
