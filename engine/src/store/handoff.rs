//! Both sides of a hand-off, which copies versions from a donor's pinned cut into a lagging replica's live state.
//!
//! The donor reads single keys by hash, or a segment's keys in digest order. The receiver replaces its own versions
//! with them and deletes the keys that the donor does not have. Versions keep their revisions, so both states end up
//! with the same totals (S3).
//!
//! A *version* is a key's value with its revision and expiry, and a *tombstone* is the record of a deletion. A digest
//! is that of a key here, and has 32 bits. The donor's methods are those of `PinnedCut`.

use super::Store;
use super::pinned::PinnedCut;
use crate::command::Stored;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, KeyHash, SegmentId, ValueType, record_len};
use crate::position::{Instance, Revision};
use crate::segment::{Absent, Content, Kind, PREFETCH_MAX, Reading, Record, SegmentGuard};
use std::ops::Range;

/// A version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The value's type.
    pub value_type: ValueType,
    /// The value.
    pub value: &'a [u8],
    /// The revision of the command that wrote it.
    pub revision: Revision,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub expires_at_ms: u64,
}

impl<'a> Version<'a> {
    fn new(key: Key<'a>, stored: Stored<'a>) -> Version<'a> {
        let Stored { value_type, value, revision, expires_at_ms } = stored;
        Version { key, value_type, value, revision, expires_at_ms }
    }
}

/// The result for one key in a scan of a cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found<'a> {
    /// The given key was deleted.
    Removed(Key<'a>),
    /// The key has a version that the caller does not need, so it was not read.
    Unread,
    /// The key's version, which may have expired.
    Version(Version<'a>),
}

/// Selects the keys that a scan of a cut visits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Among {
    /// All keys.
    All,
    /// Keys written or deleted after the instance, plus some whose records are adjacent to theirs. Other records are
    /// not read. The instance must not precede the segment's [tombstone horizon](PinnedCut::tombstone_horizon), or
    /// deletions will be missed.
    ChangedSince(Instance),
}

impl PinnedCut {
    /// Visits the version of every key with the given hash, including expired keys.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn versions_with(&self, hash: KeyHash, visit: &mut dyn FnMut(KeyHash, Version<'_>)) -> Result<(), Fault> {
        let segment = hash.segment(self.segment_count());
        let (file, length) = self.file(segment.index())?;
        let Some(file) = file else { return Ok(()) };
        let pointers = self.with(segment.index(), |installed| installed.pointers_with(hash))?;
        for pointer in pointers {
            if let Some(record) = file.version_at(file.follow(pointer)?, length)?
                && let Some(stored) = file.stored(&record)?
            {
                visit(hash, Version::new(record.key, stored));
            }
        }
        Ok(())
    }

    /// Visits a segment's keys in digest order, starting at digest `from`, passing each key's last revision and state.
    ///
    /// Stops after about `limit` keys or `max_bytes` bytes read, but never between keys with the same digest. Returns
    /// the exclusive end of the digests visited, which is 2^32 at the end of the segment.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn versions(
        &self,
        segment: SegmentId,
        from: u32,
        among: Among,
        (limit, max_bytes): (usize, usize),
        is_unneeded: &dyn Fn(Revision) -> bool,
        visit: &mut dyn FnMut(KeyHash, Revision, Found<'_>),
    ) -> Result<u64, Fault> {
        let (file, length) = self.file(segment.index())?;
        let Some(file) = file else { return Ok(1 << 32) };
        let mut found = Vec::new();
        let step = self.with(segment.index(), |installed| match among {
            Among::All => installed.scan_step(from.into()..1 << 32, limit),
            Among::ChangedSince(instance) => installed.changes_step(from, instance, limit),
        })?;
        let covered = step.read(&file, Reading::Heads, &mut |hash, record| {
            if let Some(record) = file.version_at(*record, length)? {
                if !is_unneeded(record.head.revision) {
                    file.ask(record.offset(), PREFETCH_MAX.min(record.head.record_len.into()));
                }
                found.push((hash, record.pointer));
            }
            Ok(())
        })?;
        found.sort_unstable_by_key(|(hash, _)| hash.digest());
        let (mut bytes, mut last) = (0, None);
        for (hash, pointer) in found {
            if bytes >= max_bytes && last != Some(hash.digest()) {
                return Ok(hash.digest().into());
            }
            last = Some(hash.digest());
            let record = file.follow(pointer)?;
            let revision = record.head.revision;
            let what = match record.head.kind {
                Kind::Tombstone => Found::Removed(record.key),
                Kind::Put if is_unneeded(revision) => Found::Unread,
                Kind::Put => {
                    let stored = file.stored(&record)?;
                    stored.map_or(Found::Removed(record.key), |stored| Found::Version(Version::new(record.key, stored)))
                }
            };
            if what != Found::Unread && !is_unneeded(revision) {
                bytes += record.head.record_len as usize;
            }
            visit(hash, revision, what);
        }
        Ok(covered)
    }

    /// Returns the segment's tombstone horizon: the last instance whose deletions may have no tombstone in the cut.
    ///
    /// # Errors
    /// Fails if installing a checkpoint has replaced the pinned segment.
    pub fn tombstone_horizon(&self, segment: SegmentId) -> Result<Instance, Fault> {
        let since_start = self.with(segment.index(), |installed| Ok(installed.tombstone_horizon().instance()))?;
        Ok(since_start.max(self.store().tombstone_horizon()))
    }

    /// Returns the number of keys in a segment, including expired keys and those of nodes and anchors.
    pub fn key_count(&self, segment: SegmentId) -> u64 {
        self.totals(segment).live_records
    }

    /// Returns the mean size of a segment's live records in bytes, or 0 if it has none.
    pub fn mean_version_len(&self, segment: SegmentId) -> u64 {
        let totals = self.totals(segment);
        totals.live_bytes / totals.live_records.max(1)
    }
}

/// The receiving side of a hand-off, which changes segments without executing commands.
pub struct HandoffReceiver<'s> {
    pub(super) store: &'s Store,
}

impl HandoffReceiver<'_> {
    fn lock(&self, segment: SegmentId) -> Result<SegmentGuard<'_>, Fault> {
        // W3: the receiver compares the revisions in the files, and any segment may have nodes of a dirty tree.
        self.store.write_back_all()?;
        self.store.lock_segment(segment.index())
    }

    /// Stores a donor's version unless the local version is at least as new. The comparison relies on tombstones being
    /// [retained](super::Store::set_adopting).
    ///
    /// # Errors
    /// On a full disk, nothing is changed. Also fails on corruption or an IO error.
    pub fn adopt(&self, version: &Version<'_>) -> Result<(), Fault> {
        let hash = self.store.hash(version.key);
        let mut guard = self.lock(hash.segment(self.store.place.segments))?;
        let newest = guard.installed().newest(hash, version.key)?;
        if newest.is_some_and(|record| record.head.revision >= version.revision) {
            return Ok(());
        }
        guard.reserve(record_len(version.key.name.len(), version.value.len()))?;
        let content = Content {
            value: Some(version.value),
            value_type: version.value_type,
            revision: version.revision,
            expires_at_ms: version.expires_at_ms,
        };
        guard.append(hash, version.key, &content, Absent::Skip)
    }

    /// Deletes keys by writing tombstones with the given revision.
    ///
    /// # Errors
    /// On a full disk, the remaining keys are not deleted. Also fails on corruption or an IO error.
    pub fn disown(&self, keys: &[KeyBuf], revision: Revision) -> Result<(), Fault> {
        for key in keys.iter().map(KeyBuf::as_key) {
            let hash = self.store.hash(key);
            let mut guard = self.lock(hash.segment(self.store.place.segments))?;
            guard.reserve(record_len(key.name.len(), 0))?;
            guard.append(hash, key, &Content::tombstone(revision), Absent::Skip)?;
        }
        Ok(())
    }

    /// Returns the keys with the given hash that were last written at or before `upto`, including expired keys.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn keys_with(&self, hash: KeyHash, upto: Instance) -> Result<Vec<KeyBuf>, Fault> {
        let guard = self.lock(hash.segment(self.store.place.segments))?;
        let installed = guard.installed();
        let mut keys = Vec::new();
        for pointer in installed.pointers_with(hash)? {
            let record = installed.follow(pointer)?;
            if is_live(&record, upto) {
                keys.push(record.key.to_buf());
            }
        }
        Ok(keys)
    }

    /// Visits the keys of a segment whose digests are in a range, including expired keys. For keys written or deleted
    /// after `upto`, passes only the hash. Stops after about `limit` keys and returns the exclusive end of the digests
    /// visited.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn keys_between(
        &self,
        segment: SegmentId,
        digests: Range<u64>,
        limit: usize,
        upto: Instance,
        visit: &mut dyn FnMut(KeyHash, Option<Key<'_>>),
    ) -> Result<u64, Fault> {
        let guard = self.lock(segment)?;
        let found = &mut |hash, record: &Record<'_>| {
            if record.head.revision.instance() > upto {
                visit(hash, None);
            } else if record.head.kind == Kind::Put {
                visit(hash, Some(record.key));
            }
            Ok(())
        };
        guard.installed().scan_between(digests, limit, Reading::Heads, found)
    }
}

fn is_live(record: &Record<'_>, upto: Instance) -> bool {
    record.head.kind == Kind::Put && record.head.revision.instance() <= upto
}
