//! Handing over versions: from a pinned cut at one replica to the present state of another that is behind.
//!
//! A donor reads versions of single keys by their hash, or of a segment's keys in the order of their digests. The receiver
//! puts them in place of what it has, and removes what the donor did not have. Revisions come with them, so that both states
//! add up to the same digest (S3).

use super::Engine;
use super::range::PinnedCut;
use crate::error::Fault;
use crate::evaluate::Stored;
use crate::key::{KeyHash, SegmentId};
use crate::position::{Instance, Revision};
use crate::segment::{Content, Kind, PREFETCH_MAX, Reading, Record, record_len};
use bytes::Bytes;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// A version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Its value.
    pub value: &'a [u8],
    /// Who wrote it.
    pub revision: Revision,
    /// When it expires, in milliseconds since 1970; 0 for never.
    pub expires_at_ms: u64,
}

impl<'a> Version<'a> {
    fn new(key: &'a [u8], stored: Stored<'a>) -> Version<'a> {
        Version { key, value: stored.value, revision: stored.revision, expires_at_ms: stored.expires_at_ms }
    }
}

/// What a walk over a cut finds of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found<'a> {
    /// It was removed: this key.
    Removed(&'a [u8]),
    /// It has a version, which is not needed and was not read.
    Unread,
    /// Its version, expired or not.
    Version(Version<'a>),
}

/// Which keys a walk over a cut visits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Among {
    /// All of them.
    All,
    /// Those that were written or removed after an instance, and some whose records lie next to theirs; the others' records are not read. The
    /// instance must not be before the segment's [`untraced`](PinnedCut::untraced), or some are missing.
    ChangedSince(Instance),
}

impl PinnedCut {
    /// Visits the versions of all keys that have a hash, expired ones too.
    ///
    /// # Errors
    /// Damage, or a failed disk.
    pub fn versions_with(&self, hash: KeyHash, visit: &mut dyn FnMut(KeyHash, Version<'_>)) -> Result<(), Fault> {
        let segment = hash.segment(self.segment_count());
        let (file, length) = self.file(segment.index())?;
        let Some(file) = file else { return Ok(()) };
        let offsets = self.with(segment.index(), |installed| installed.offsets_with(hash))?;
        for offset in offsets {
            if let Some(record) = file.version_at(file.record(offset)?, length)?
                && let Some(stored) = record.stored().map_err(|what| file.damaged(record.offset, what))?
            {
                visit(hash, Version::new(record.key, stored));
            }
        }
        Ok(())
    }

    /// Visits a segment's keys from a digest on, in the order of digests: who wrote each one last, and what is known of it.
    /// It ends after about `limit` keys, or `max_bytes` of what was read, but not within a digest. Answers with the digest, up to
    /// 2^32, before which all were visited.
    ///
    /// # Errors
    /// Damage, or a failed disk.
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
            Among::All => Ok(installed.scan_step(from.into()..1 << 32, limit)),
            Among::ChangedSince(instance) => Ok(installed.changes_step(from, instance, limit)),
        })?;
        let covered = step.read(&file, Reading::Heads, &mut |hash, record| {
            if let Some(record) = file.version_at(*record, length)? {
                if !is_unneeded(record.head.revision) {
                    file.ask(record.offset, PREFETCH_MAX.min(record.head.record_len.into()));
                }
                found.push((hash, record.offset));
            }
            Ok(())
        })?;
        found.sort_unstable_by_key(|(hash, _)| hash.digest());
        let (mut bytes, mut last) = (0, None);
        for (hash, offset) in found {
            if bytes >= max_bytes && last != Some(hash.digest()) {
                return Ok(hash.digest().into());
            }
            last = Some(hash.digest());
            let record = file.record(offset)?;
            let revision = record.head.revision;
            let what = match record.head.kind {
                Kind::Tombstone => Found::Removed(record.key),
                Kind::Put if is_unneeded(revision) => Found::Unread,
                Kind::Put => {
                    let stored = record.stored().map_err(|what| file.damaged(offset, what))?;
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

    /// The last instance in which a key of a segment may have been removed without a trace of it in the cut.
    ///
    /// # Errors
    /// The segment is gone, as a checkpoint was installed.
    pub fn untraced(&self, segment: SegmentId) -> Result<Instance, Fault> {
        let since_start = self.with(segment.index(), |installed| Ok(installed.untraced().instance()))?;
        Ok(since_start.max(self.engine().untraced()))
    }

    /// Keys of a segment, expired ones too.
    pub fn key_count(&self, segment: SegmentId) -> u64 {
        self.totals(segment).live_records
    }

    /// Bytes that a version of a segment takes on average, 0 where there is none.
    pub fn mean_version_len(&self, segment: SegmentId) -> u64 {
        let totals = self.totals(segment);
        totals.live_bytes / totals.live_records.max(1)
    }
}

impl Engine {
    /// Puts a version in the place of what there is of its key, unless that is as new: for that, tombstones must be
    /// [kept](Engine::set_adopting).
    ///
    /// # Errors
    /// A full disk: nothing has changed. Damage, or a failed disk.
    pub fn adopt(&self, version: &Version<'_>) -> Result<(), Fault> {
        let hash = self.hash(version.key);
        let mut guard = self.lock_segment(hash.segment(self.place.segments).index())?;
        let newest = guard.installed().newest(hash, version.key)?;
        if newest.is_some_and(|it| it.head.revision >= version.revision) {
            return Ok(());
        }
        guard.installed_mut().reserve(record_len(version.key.len(), version.value.len()))?;
        let content =
            Content { value: Some(version.value), revision: version.revision, expires_at_ms: version.expires_at_ms };
        guard.append(hash, version.key, &content)
    }

    /// Removes keys, as of a revision.
    ///
    /// # Errors
    /// A full disk: the rest is still there. Damage, or a failed disk.
    pub fn disown(&self, keys: &[Bytes], revision: Revision) -> Result<(), Fault> {
        for key in keys {
            let hash = self.hash(key);
            let mut guard = self.lock_segment(hash.segment(self.place.segments).index())?;
            guard.installed_mut().reserve(record_len(key.len(), 0))?;
            guard.append(hash, key, &Content { value: None, revision, expires_at_ms: 0 })?;
        }
        Ok(())
    }

    /// The keys that have a hash and were written up to an instance, expired ones too.
    ///
    /// # Errors
    /// Damage, or a failed disk.
    pub fn keys_with(&self, hash: KeyHash, upto: Instance) -> Result<Vec<Bytes>, Fault> {
        let guard = self.lock_segment(hash.segment(self.place.segments).index())?;
        let installed = guard.installed();
        let mut keys = Vec::new();
        for offset in installed.offsets_with(hash)? {
            let record = installed.record(offset)?;
            if is_live(&record, upto) {
                keys.push(Bytes::copy_from_slice(record.key));
            }
        }
        Ok(keys)
    }

    /// Visits the keys of a segment with digests in a range, expired ones too. Of those that were written or removed behind an instance it
    /// tells the hash alone. It ends after about `limit` keys, and answers with the digest before which all were visited.
    ///
    /// # Errors
    /// Damage, or a failed disk.
    pub fn keys_between(
        &self,
        segment: SegmentId,
        digests: Range<u64>,
        limit: usize,
        upto: Instance,
        visit: &mut dyn FnMut(KeyHash, Option<&[u8]>),
    ) -> Result<u64, Fault> {
        let guard = self.lock_segment(segment.index())?;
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

    /// The last instance in which keys may have been removed without a trace in any segment: that of the checkpoint at which
    /// the state began, or of what was put in its place.
    fn untraced(&self) -> Instance {
        Instance::new(self.untraced.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// The state as of an instance came from elsewhere: of keys that were removed up to there is no trace.
    pub fn begins_at(&self, instance: Instance) {
        self.untraced.fetch_max(instance.get(), Ordering::AcqRel);
    }

    /// From now on a state is handed over to this engine; or no longer. Meanwhile nothing is compacted, so that tombstones stay and nothing
    /// older takes their place, and nothing is written behind.
    pub fn set_adopting(&self, is_adopting: bool) {
        self.is_adopting.store(is_adopting, Ordering::Release);
    }
}

fn is_live(record: &Record<'_>, upto: Instance) -> bool {
    record.head.kind == Kind::Put && record.head.revision.instance() <= upto
}
