//! Deferred versions: new versions of heads and nodes that stay in memory until they are *written back* to the file.
//!
//! Every change to a collection rewrites the path to its head (T2), so most of these versions are replaced within
//! microseconds. A segment keeps only the latest one of each key, and readers get it from the [`SegmentGuard`].
//!
//! - **W1.** A deferred version replaces a stored one with the same type and expiry, and names a tree if that one does.
//!   Creation, deletion and any other change are written through, so the index, the counts and the tombstones are
//!   exact.
//! - **W2.** The file has space reserved for all deferred versions (S4), so a write-back cannot find the disk full.
//! - **W3.** Whatever reads revisions or values from the file begins with a write-back: a cut, a pin, a walk over the
//!   keys, and a hand-off's receiver. At any other time, a write-back changes nothing that a command can observe.

use super::SegmentGuard;
use super::record::{Content, Kind, RecordHead};
use crate::command::{self, Stored};
use crate::error::Fault;
use crate::key::{Key, KeyHash, Space, ValueType, record_len};
use crate::position::Revision;
use hashbrown::HashTable;
use smallvec::SmallVec;
use std::sync::atomic::Ordering;

struct Version {
    hash: KeyHash,
    space: Space,
    /// The name of a node fits inline.
    name: SmallVec<[u8; 24]>,
    value: Vec<u8>,
    value_type: ValueType,
    revision: Revision,
    expires_at_ms: u64,
    /// What the stored version contributes to the segment's digest.
    stored_digest: u64,
}

impl Version {
    fn key(&self) -> Key<'_> {
        Key::new(self.space, &self.name)
    }

    fn content(&self) -> Content<'_> {
        let &Version { value_type, revision, expires_at_ms, .. } = self;
        Content { value: Some(&self.value), value_type, revision, expires_at_ms }
    }

    fn record_len(&self) -> u64 {
        record_len(self.name.len(), self.value.len())
    }
}

/// The properties of a version that the counts depend on (W1).
fn counted(content: &Content<'_>) -> (ValueType, u64, bool) {
    let has_nodes = command::Head::has_nodes(content.value_type, content.value.unwrap_or_default());
    (content.value_type, content.expires_at_ms, has_nodes)
}

/// Returns a hash for the table. The high bits of a key's hash select the segment, so they are the same for all.
#[inline]
fn table_hash(hash: KeyHash) -> u64 {
    u64::from(hash.digest()).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The deferred versions of one segment.
#[derive(Default)]
pub(super) struct Deferred {
    versions: HashTable<Version>,
    /// The bytes that they will take in the file.
    len: u64,
}

impl Deferred {
    #[inline]
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Forgets a key's version, because a newer one has been stored.
    #[inline]
    pub(super) fn remove(&mut self, hash: KeyHash, key: Key<'_>) {
        if self.len > 0
            && let Ok(entry) = self.versions.find_entry(table_hash(hash), |it| it.key() == key)
        {
            self.len -= entry.remove().0.record_len();
        }
    }
}

impl SegmentGuard<'_> {
    /// Returns a key's version if that is deferred.
    #[inline]
    pub fn deferred(&self, hash: KeyHash, key: Key<'_>) -> Option<Stored<'_>> {
        let Deferred { versions, len: 1.. } = &self.state.deferred else { return None };
        let version = versions.find(table_hash(hash), |it| it.key() == key)?;
        let &Version { value_type, revision, expires_at_ms, .. } = version;
        Some(Stored { value_type, value: &version.value, revision, expires_at_ms })
    }

    /// Like [`SegmentGuard::append`], but defers the version if it is of a collection and W1 allows that. The segment
    /// then writes back its older versions until it has at most `limit` deferred bytes.
    ///
    /// # Errors
    /// A replaced version is corrupt.
    #[inline]
    pub fn write(&mut self, hash: KeyHash, key: Key<'_>, content: &Content<'_>, limit: u64) -> Result<(), Fault> {
        let is_of_collection = key.space == Space::NODES || content.value_type != ValueType::String;
        if is_of_collection && self.defer(hash, key, content, limit)? {
            self.write_back_beyond(limit)
        } else {
            self.append(hash, key, content)
        }
    }

    /// Returns whether it has deferred the version.
    fn defer(&mut self, hash: KeyHash, key: Key<'_>, content: &Content<'_>, limit: u64) -> Result<bool, Fault> {
        let Some(value) = content.value else { return Ok(false) };
        let len = record_len(key.name.len(), value.len());
        if len > limit {
            return Ok(false);
        }
        let replaced_len = match self.state.deferred.versions.find_mut(table_hash(hash), |it| it.key() == key) {
            Some(version) if counted(&version.content()) != counted(content) => return Ok(false),
            Some(version) => {
                let replaced_len = version.record_len();
                version.value.clear();
                version.value.shrink_to(2 * value.len());
                version.value.reserve_exact(value.len());
                version.value.extend_from_slice(value);
                version.revision = content.revision;
                replaced_len
            }
            None => {
                let is_alike =
                    |old: &RecordHead| (old.value_type, old.expires_at_ms, old.has_nodes) == counted(content);
                // A head that is rarely written would only be copied once more.
                let is_hot =
                    |old: &RecordHead| key.space == Space::NODES || old.revision.is_shortly_before(content.revision);
                let stored = self.installed().newest(hash, key)?.map(|record| record.head).filter(is_hot);
                let Some(stored) = stored.filter(|old| old.kind == Kind::Put && is_alike(old)) else {
                    return Ok(false);
                };
                let version = Version {
                    hash,
                    space: key.space,
                    name: key.name.into(),
                    value: value.to_vec(),
                    value_type: content.value_type,
                    revision: content.revision,
                    expires_at_ms: content.expires_at_ms,
                    stored_digest: stored.content_digest(hash.get()),
                };
                self.state.deferred.versions.insert_unique(table_hash(hash), version, |it| table_hash(it.hash));
                0
            }
        };
        if len != replaced_len {
            self.state.deferred.len = self.state.deferred.len + len - replaced_len;
            self.is_changed = true;
            self.count_written(len.saturating_sub(replaced_len));
        }
        Ok(true)
    }

    /// Writes back the older half of the versions, repeatedly, until at most `limit` bytes are deferred.
    ///
    /// # Errors
    /// Those of [`SegmentGuard::write_back_where`].
    #[inline]
    pub fn write_back_beyond(&mut self, limit: u64) -> Result<(), Fault> {
        while self.state.deferred.len > limit {
            let mut revisions: Vec<Revision> = self.state.deferred.versions.iter().map(|it| it.revision).collect();
            let middle = (revisions.len() - 1) / 2;
            let median =
                if limit == 0 { Revision::from_raw(u64::MAX) } else { *revisions.select_nth_unstable(middle).1 };
            self.write_back_where(|_, revision| revision <= median)?;
        }
        Ok(())
    }

    /// Writes back the versions that `select` picks by their space and revision.
    ///
    /// # Errors
    /// A stored version is corrupt. The version that should replace it stays deferred.
    pub fn write_back_where(&mut self, select: impl Fn(Space, Revision) -> bool) -> Result<(), Fault> {
        if self.state.deferred.len == 0 {
            return Ok(());
        }
        let (mut deferred, frozen, mut result) = (std::mem::take(&mut self.state.deferred), self.frozen(), Ok(()));
        let installed = self.installed_mut();
        deferred.versions.retain(|version| {
            if result.is_err() || !select(version.space, version.revision) {
                return true;
            }
            result = installed.append(version.hash, version.key(), &version.content(), frozen);
            if result.is_ok() {
                deferred.len -= version.record_len();
            }
            result.is_err()
        });
        self.state.deferred = deferred;
        result
    }

    /// Forgets all deferred versions, because the segment is being emptied.
    pub fn discard_deferred(&mut self) {
        self.state.deferred = Deferred::default();
        self.is_changed = true;
    }

    /// Returns the digest that the segment would have after a write-back (S3).
    pub fn digest(&self) -> u64 {
        self.state.deferred.versions.iter().fold(self.installed().cut().totals.digest, |digest, version| {
            let new = RecordHead::new(version.key(), &version.content()).content_digest(version.hash.get());
            digest.wrapping_sub(version.stored_digest).wrapping_add(new)
        })
    }

    /// Adds to [`Segment::written`](super::Segment::written).
    #[inline]
    pub(super) fn count_written(&self, len: u64) {
        // The lock excludes other writers, so this needs no atomic addition.
        self.segment.written.store(self.segment.written() + len, Ordering::Relaxed);
    }
}
