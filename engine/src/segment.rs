//! Segments: hash partitions of the state.
//!
//! A segment is one file of [records](record) and an index over it. Data that belongs to a cut never changes.
//! [`installed::Installed`] holds the state of one generation of the file. [`Segment`] adds the lock, the counters that
//! a cut reads without the lock, and the transition from *waiting* (the file exists but has not been read) to
//! *installed*. A compaction or a flush command replaces the file with a new one, which has a higher *generation*
//! number.
//!
//! ```text
//! waiting --install: map, check, index the tail--> installed --compact, flush--> the next generation
//!    ^------------ a donor's checkpoint replaces the state ----------------'
//! ```
//!
//! A *version* is what one write has stored under a key, and a *tombstone* is the version of a deletion.
//! `SegmentGuard::hold` sets disk space aside for records that dirty trees will write later (W2). `Segment::hold` and
//! `Held` are unrelated to that: they lock a segment without installing it.

mod backup_backed;
mod check;
mod compaction;
mod delta;
mod expiry_map;
mod file;
mod image;
mod install;
mod installed;
mod rebuild;
mod record;
mod refresh;
mod salvage;
mod scrub;
mod totals;
mod walk;
mod zone_map;

#[cfg(any(test, feature = "testing"))]
pub(crate) use record::{head_checksum, value_checksum};
pub(crate) use walk::Reading;
#[cfg(test)]
mod tests;

/// Returns a version's contribution to its segment's digest.
#[cfg(test)]
pub(crate) fn content_digest(key: Key<'_>, content: &Content<'_>, key_hash: u64) -> u64 {
    RecordHead::new(key, content).content_digest(key_hash)
}

pub(crate) use backup_backed::{BackupBacked, backup_backed_len};
pub(crate) use check::{
    ImageCheck, check_and_examine, check_and_index, check_image_against_records, check_image_file, check_open_file,
    check_segment_file, covered_by_image, too_short,
};
pub(crate) use compaction::{CompactionStep, Replaced, compact};
pub use expiry_map::ExpiredKeys;
pub(crate) use file::SegmentFile;
#[cfg(feature = "testing")]
pub(crate) use image::Image;
pub(crate) use install::Place;
pub(crate) use installed::{Installed, PREFETCH_MAX};
pub(crate) use record::{Content, Kind, Pointer, Record};
pub(crate) use refresh::{NextImage, is_image_due, refresh_at, replace_image};
pub(crate) use salvage::{Remains, SegmentSalvage, Subject};
pub use salvage::{Unnamed, Verdict};
pub use totals::{SpaceCount, SpaceCounts, Totals};

use crate::command::Access;
use crate::env::map::Needed;
use crate::error::Fault;
use crate::key::{FileId, Generation, Key, KeyHash, SegmentId, Space, record_len};
use crate::position::Revision;
pub(crate) use installed::Absent;
use parking_lot::{Mutex, MutexGuard};
use record::RecordHead;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// Maximum bytes that compaction copies per tombstone skipped by a range read: about 10 MB/s for a client that does
/// nothing else. `FEW_TOMBSTONES` skips are always tolerated.
const BYTES_FOR_A_TOMBSTONE: u64 = 4;
const FEW_TOMBSTONES: u64 = 16 << 10;

/// One segment's part of a cut: a file generation, a length, and the totals at that length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SegmentCut {
    /// Generation of the file.
    pub generation: Generation,
    /// Id of the file; the default if there is none.
    pub file: FileId,
    /// File length in bytes; 0 if nothing was ever written and no file exists.
    pub length: u64,
    /// The wrapping sum of the pointers to each key's newest record. It shows whether an index that was built from the
    /// records has met an outdated one.
    pub pointer_sum: u64,
    /// Totals of the records within `length`.
    pub totals: Totals,
}

impl SegmentCut {
    /// Returns the bytes of overwritten records and tombstones.
    pub fn dead_bytes(&self) -> u64 {
        self.length.saturating_sub(crate::files::page::PAGE_LEN as u64 + self.totals.live_bytes)
    }
}

impl fmt::Display for SegmentCut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {} bytes of generation {}", self.totals, self.length, self.generation)
    }
}

/// State protected by the segment lock.
struct State {
    phase: Phase,
    /// Earlier generations that a pinned cut still reads.
    retired: Vec<Installed>,
}

impl State {
    /// Keeps a replaced generation for pinned cuts. They read its mapping, so it holds no descriptor.
    fn retire(&mut self, mut old: Installed) {
        if let file::RecordFile::Appended(file) = &mut old.file {
            file.appender.close();
        }
        self.retired.push(old);
    }
}

#[expect(clippy::large_enum_variant, reason = "there is only one for each segment")]
enum Phase {
    Waiting(SegmentCut),
    Installed(Box<Installed>),
}

/// One segment.
pub(crate) struct Segment {
    id: SegmentId,
    // A cut reads these counters without the lock, while no command is in flight.
    generation: AtomicU32,
    file: AtomicU64,
    length: AtomicU64,
    pointer_sum: AtomicU64,
    live_records: AtomicU64,
    live_bytes: AtomicU64,
    expiring_records: AtomicU64,
    digest: AtomicU64,
    /// The bits of a [`SpaceCount`] per space. A write publishes only that of its own space.
    spaces: [AtomicU64; Space::COUNT],
    trees: AtomicU32,
    /// Bytes of the current generation below this offset belong to a cut and never change (S1).
    frozen: AtomicU64,
    unwritten: AtomicU64,
    /// See [`Segment::held`]. It changes only under the lock.
    held: AtomicU64,
    /// See [`Segment::written`].
    written: AtomicU64,
    /// Number of times range reads have skipped a tombstone of the current generation.
    tombstones_passed: AtomicU64,
    is_installed: AtomicBool,
    installation_us: AtomicU64,
    /// Whether the last `lock_soon` call timed out.
    is_held_up: AtomicBool,
    state: Mutex<State>,
}

impl Segment {
    /// Creates a segment that is waiting to be installed at `cut`.
    pub fn waiting(id: SegmentId, cut: SegmentCut) -> Segment {
        let segment = Segment {
            id,
            generation: AtomicU32::default(),
            file: AtomicU64::default(),
            length: AtomicU64::default(),
            pointer_sum: AtomicU64::default(),
            live_records: AtomicU64::default(),
            live_bytes: AtomicU64::default(),
            expiring_records: AtomicU64::default(),
            digest: AtomicU64::default(),
            spaces: Default::default(),
            trees: AtomicU32::default(),
            frozen: AtomicU64::new(cut.length),
            unwritten: AtomicU64::default(),
            held: AtomicU64::default(),
            written: AtomicU64::default(),
            tombstones_passed: AtomicU64::default(),
            is_installed: AtomicBool::default(),
            installation_us: AtomicU64::default(),
            is_held_up: AtomicBool::default(),
            state: Mutex::new(State { phase: Phase::Waiting(cut), retired: Vec::new() }),
        };
        segment.publish(&cut);
        segment
    }

    fn publish(&self, cut: &SegmentCut) {
        self.generation.store(cut.generation.0, Ordering::Release);
        for (bits, count) in self.spaces.iter().zip(cut.totals.spaces.each) {
            bits.store(count.to_bits(), Ordering::Release);
        }
        self.publish_sums(cut.file, cut.length, cut.pointer_sum, &cut.totals);
    }

    #[inline]
    fn publish_sums(&self, file: FileId, length: u64, pointer_sum: u64, totals: &Totals) {
        // The first write creates the file.
        self.file.store(file.0, Ordering::Release);
        self.length.store(length, Ordering::Release);
        self.pointer_sum.store(pointer_sum, Ordering::Release);
        self.live_records.store(totals.live_records, Ordering::Release);
        self.live_bytes.store(totals.live_bytes, Ordering::Release);
        self.expiring_records.store(totals.expiring_records, Ordering::Release);
        self.digest.store(totals.digest, Ordering::Release);
        self.trees.store(totals.spaces.trees, Ordering::Release);
    }

    /// Returns the segment's id.
    pub fn id(&self) -> SegmentId {
        self.id
    }

    /// Returns the generation of the file.
    pub fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Acquire))
    }

    /// Returns the file length in bytes.
    pub fn length(&self) -> u64 {
        self.length.load(Ordering::Acquire)
    }

    /// Returns the number of keys in the databases.
    pub fn keys(&self) -> u64 {
        Space::databases().map(|database| u64::from(self.count(database).keys)).sum()
    }

    /// Returns the number of live records, including the nodes and anchors of collections.
    pub fn live_records(&self) -> u64 {
        self.live_records.load(Ordering::Acquire)
    }

    /// Returns the size of the live records in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Acquire)
    }

    /// Returns the disk space that a compaction takes until the old file is freed, in bytes.
    pub fn copy_len(&self) -> u64 {
        // Both files have a header page and end in a partial block.
        self.live_bytes() + self.live_records() * image::MAX_BYTES_PER_KEY + 4 * crate::env::BLOCK as u64
    }

    /// Returns the number of keys with an expiry time.
    pub fn expiring_records(&self) -> u64 {
        self.expiring_records.load(Ordering::Acquire)
    }

    /// Returns the bytes of overwritten records and tombstones.
    pub fn dead_bytes(&self) -> u64 {
        self.length().saturating_sub(crate::files::page::PAGE_LEN as u64 + self.live_bytes())
    }

    /// Returns the number of heads with nodes.
    pub fn trees(&self) -> u64 {
        self.trees.load(Ordering::Acquire).into()
    }

    /// Returns the count of one space.
    pub fn count(&self, space: Space) -> SpaceCount {
        SpaceCount::from_bits(self.spaces[space.index()].load(Ordering::Acquire))
    }

    /// Returns the current position. Its fields are mutually consistent only while no command is in flight.
    pub fn cut(&self) -> SegmentCut {
        SegmentCut {
            generation: self.generation(),
            file: FileId(self.file.load(Ordering::Acquire)),
            length: self.length(),
            pointer_sum: self.pointer_sum.load(Ordering::Acquire),
            totals: Totals {
                live_records: self.live_records(),
                live_bytes: self.live_bytes(),
                expiring_records: self.expiring_records(),
                digest: self.digest.load(Ordering::Acquire),
                spaces: SpaceCounts {
                    each: self.spaces.each_ref().map(|bits| SpaceCount::from_bits(bits.load(Ordering::Acquire))),
                    trees: self.trees.load(Ordering::Acquire),
                },
            },
        }
    }

    /// Returns the current position for a cut and makes the data below it immutable (S1). The caller must ensure that
    /// no command is in flight and that the generation is not being replaced.
    pub fn freeze(&self) -> SegmentCut {
        let cut = self.cut();
        self.frozen.store(cut.length, Ordering::Release);
        cut
    }

    /// Returns the number of bytes at the end of the file not yet submitted for writeback.
    pub fn unwritten(&self) -> u64 {
        self.unwritten.load(Ordering::Relaxed)
    }

    /// Returns the bytes beyond the end of the file that are held for the records of dirty trees (W2).
    #[inline]
    pub fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// Returns the bytes of records written since startup, by appending or in place. Compaction and the write-back of
    /// trees do not count.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Counts a tombstone of `generation` that a range read skipped.
    pub fn pass_tombstone(&self, generation: Generation) {
        if generation.0 == self.generation.load(Ordering::Relaxed) {
            self.tombstones_passed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns whether range reads have spent more time skipping tombstones than compaction would take. In a queue
    /// workload, every read of the first key skips all deleted keys, however few bytes they occupy.
    pub fn slows_range_reads(&self) -> bool {
        let worth = self.live_bytes.load(Ordering::Relaxed) / BYTES_FOR_A_TOMBSTONE;
        self.tombstones_passed.load(Ordering::Relaxed) > worth.max(FEW_TOMBSTONES)
    }

    /// Returns whether the segment is ready for commands.
    pub fn is_installed(&self) -> bool {
        // Avoids the lock, which is held for the whole install.
        self.is_installed.load(Ordering::Acquire)
    }

    /// Returns how long the install took, if the segment is installed.
    pub fn installation(&self) -> Option<Duration> {
        self.is_installed().then(|| Duration::from_micros(self.installation_us.load(Ordering::Relaxed)))
    }

    /// Locks the segment, installing it first if necessary.
    ///
    /// # Errors
    /// The install failed; the segment remains waiting.
    #[inline]
    pub fn lock(&self, place: &Place) -> Result<SegmentGuard<'_>, Fault> {
        self.install(self.state.lock(), place)
    }

    /// Like [`Segment::lock`], but returns `None` after a timeout, for example if the holder is blocked on a stalled
    /// disk. After one timeout, later calls do not wait until one of them gets the lock.
    ///
    /// # Errors
    /// As [`Segment::lock`].
    pub fn lock_soon(&self, place: &Place) -> Result<Option<SegmentGuard<'_>>, Fault> {
        let timeout = if self.is_held_up.load(Ordering::Relaxed) { Duration::ZERO } else { Duration::from_millis(250) };
        let state = self.state.try_lock_for(timeout);
        self.is_held_up.store(state.is_none(), Ordering::Relaxed);
        state.map(|state| self.install(state, place)).transpose()
    }

    #[inline]
    fn install<'s>(&'s self, mut state: MutexGuard<'s, State>, place: &Place) -> Result<SegmentGuard<'s>, Fault> {
        if let Phase::Waiting(cut) = &state.phase {
            let began = place.environment.clock.elapsed();
            let installed = install::install(place, self.id, cut)?;
            let took = place.environment.clock.elapsed().saturating_sub(began);
            self.installation_us.store(took.as_micros() as u64, Ordering::Relaxed);
            state.phase = Phase::Installed(Box::new(installed));
            self.is_installed.store(true, Ordering::Release);
        }
        Ok(SegmentGuard { segment: self, state, is_changed: false })
    }

    /// Locks the segment only if it is installed. A waiting segment has nothing in memory to compact, refresh or
    /// verify.
    pub fn lock_installed(&self) -> Option<SegmentGuard<'_>> {
        let state = self.state.lock();
        // Not `then_some`: a guard must never be constructed for a waiting segment.
        matches!(state.phase, Phase::Installed(_)).then(|| SegmentGuard { segment: self, state, is_changed: false })
    }

    /// Returns the index memory to prefetch for a key, if the lock is free.
    pub fn slot_of(&self, hash: KeyHash) -> Option<Needed> {
        match &self.state.try_lock()?.phase {
            Phase::Installed(installed) => installed.slot_of(hash),
            Phase::Waiting(_) => None,
        }
    }

    /// Reports the record memory to prefetch for a key, if the lock is free. See [`Installed::records_of`].
    pub fn records_of(&self, hash: KeyHash, access: Access, needed: &mut impl FnMut(Needed)) {
        if let Some(state) = self.state.try_lock()
            && let Phase::Installed(installed) = &state.phase
        {
            installed.records_of(hash, access, self.frozen.load(Ordering::Relaxed), needed);
        }
    }

    /// Locks the segment without installing it, so that its state can be replaced. This holds no disk space.
    pub fn hold(&self) -> Held<'_> {
        Held { segment: self, state: self.state.lock() }
    }

    /// Returns the number of retired generations.
    #[cfg(test)]
    pub fn retired(&self) -> usize {
        self.state.lock().retired.len()
    }

    /// Drops the retired generations that no pinned cut needs. `is_needed` is called under the lock.
    pub fn drop_retired(&self, is_needed: impl Fn(Generation) -> bool) {
        let mut state = self.state.lock();
        let retired: Vec<Installed> = state.retired.extract_if(.., |old| !is_needed(old.generation())).collect();
        // Unmap after releasing the lock.
        drop(state);
        drop(retired);
    }
}

/// A locked segment, waiting or installed.
pub(crate) struct Held<'s> {
    segment: &'s Segment,
    state: MutexGuard<'s, State>,
}

impl Held<'_> {
    /// Returns the segment's id.
    pub fn id(&self) -> SegmentId {
        self.segment.id
    }

    /// Returns the segment's current position.
    pub fn cut(&self) -> SegmentCut {
        self.segment.cut()
    }

    /// Resets the segment to waiting at `cut`. With `keep_old`, the old generation stays readable for pinned cuts;
    /// otherwise it is returned, and the caller should drop it with no lock held.
    pub fn wait_at(&mut self, cut: SegmentCut, keep_old: bool) -> Option<Box<Installed>> {
        let old = std::mem::replace(&mut self.state.phase, Phase::Waiting(cut));
        self.segment.held.store(0, Ordering::Relaxed);
        self.segment.is_installed.store(false, Ordering::Release);
        self.segment.tombstones_passed.store(0, Ordering::Relaxed);
        self.segment.unwritten.store(0, Ordering::Relaxed);
        self.segment.publish(&cut);
        // The whole file belongs to a checkpoint.
        self.segment.frozen.store(cut.length, Ordering::Release);
        match old {
            Phase::Installed(old) if keep_old => {
                self.state.retire(*old);
                None
            }
            Phase::Installed(old) => Some(old),
            Phase::Waiting(_) => None,
        }
    }
}

/// A locked, installed segment. Dropping the guard publishes the segment's counters.
pub(crate) struct SegmentGuard<'s> {
    segment: &'s Segment,
    state: MutexGuard<'s, State>,
    /// Whether the counters may have changed.
    is_changed: bool,
}

impl SegmentGuard<'_> {
    /// Returns the segment's id.
    pub fn id(&self) -> SegmentId {
        self.segment.id
    }

    /// Returns the locked segment.
    pub fn segment(&self) -> &Segment {
        self.segment
    }

    /// Returns the current generation.
    #[inline]
    pub fn installed(&self) -> &Installed {
        match &self.state.phase {
            Phase::Installed(installed) => installed,
            Phase::Waiting(_) => unreachable!("a guard is of an installed segment"),
        }
    }

    /// Returns the current generation for modification.
    #[inline]
    pub fn installed_mut(&mut self) -> &mut Installed {
        self.is_changed = true;
        match &mut self.state.phase {
            Phase::Installed(installed) => installed,
            Phase::Waiting(_) => unreachable!("a guard is of an installed segment"),
        }
    }

    /// Returns the revision of a key's newest record, which may be a tombstone.
    pub fn revision(&self, hash: KeyHash, key: Key<'_>) -> Result<Option<Revision>, Fault> {
        Ok(self.installed().newest(hash, key)?.map(|record| record.head.revision))
    }

    /// Reserves `len` bytes for the next records, in addition to the space that is held (S4, W2).
    ///
    /// # Errors
    /// The disk is full; the segment is then unchanged.
    #[inline]
    pub fn reserve(&mut self, len: u64) -> Result<(), Fault> {
        let len = len + self.segment.held();
        let Phase::Installed(installed) = &mut self.state.phase else {
            unreachable!("a guard is of an installed segment")
        };
        // Only the creation of the file changes a counter.
        self.is_changed |= installed.length() == 0;
        installed.reserve(len)
    }

    /// Holds `len` bytes until they are [written](SegmentGuard::write_held) or [released](SegmentGuard::release).
    ///
    /// # Errors
    /// The disk is full; the segment is then unchanged.
    pub fn hold(&mut self, len: u64) -> Result<(), Fault> {
        self.reserve(len)?;
        self.segment.held.store(self.segment.held() + len, Ordering::Relaxed);
        Ok(())
    }

    /// Gives up `len` bytes that were held.
    pub fn release(&mut self, len: u64) {
        let held = self.segment.held().checked_sub(len).expect("W2: the space is held");
        self.segment.held.store(held, Ordering::Relaxed);
    }

    /// Writes a version into space that was [reserved](SegmentGuard::reserve) earlier.
    ///
    /// # Errors
    /// The replaced version is corrupt.
    #[inline]
    pub fn append(&mut self, hash: KeyHash, key: Key<'_>, content: &Content<'_>, absent: Absent) -> Result<(), Fault> {
        let len = record_len(key.name.len(), content.value.map_or(0, <[u8]>::len));
        // The lock excludes other writers, so this needs no atomic addition.
        self.segment.written.store(self.segment.written() + len, Ordering::Relaxed);
        self.write(hash, key, content, absent)
    }

    /// Writes a record of a dirty tree, for which `held` bytes were held. A tombstone is written even if the key has no
    /// record here, because a hand-off must tell other replicas to delete theirs.
    ///
    /// # Errors
    /// The replaced version is corrupt. The space then stays held.
    pub fn write_held(&mut self, hash: KeyHash, key: Key<'_>, content: &Content<'_>, held: u64) -> Result<(), Fault> {
        self.write(hash, key, content, Absent::Bury).map(|()| self.release(held))
    }

    #[inline]
    fn write(&mut self, hash: KeyHash, key: Key<'_>, content: &Content<'_>, absent: Absent) -> Result<(), Fault> {
        let (frozen, segment, installed) = (self.frozen(), self.segment, self.installed_mut());
        installed.write(hash, key, RecordHead::new(key, content), content.value.unwrap_or_default(), frozen, absent)?;
        segment.spaces[key.space.index()].store(installed.count(key.space).to_bits(), Ordering::Release);
        Ok(())
    }

    /// Returns what writing a version would add to the segment's digest, modulo 2^64 (S3).
    pub fn digest_change(&self, hash: KeyHash, key: Key<'_>, content: &Content<'_>) -> Result<u64, Fault> {
        let digest_of = |head: &RecordHead| if head.kind == Kind::Put { head.content_digest(hash.get()) } else { 0 };
        let old = self.installed().newest(hash, key)?.map_or(0, |record| digest_of(&record.head));
        Ok(digest_of(&RecordHead::new(key, content)).wrapping_sub(old))
    }

    /// Returns the file length at the latest cut, including pinned cuts. No cut extends beyond it.
    #[inline]
    pub fn frozen(&self) -> u64 {
        self.segment.frozen.load(Ordering::Acquire)
    }

    /// Returns the given generation if it is current or pinned.
    pub fn generation_mut(&mut self, generation: Generation) -> Option<&mut Installed> {
        if self.installed().generation() == generation {
            return Some(self.installed_mut());
        }
        self.state.retired.iter_mut().find(|retired| retired.generation() == generation)
    }

    /// Swaps in a new generation, or a new index for the current one. With `keep_old`, the old one stays readable for
    /// pinned cuts; otherwise it is returned, and the caller should drop it with no lock held.
    pub fn replace(&mut self, new: Installed, keep_old: bool) -> Option<Installed> {
        self.segment.publish(&new.cut());
        let old = std::mem::replace(self.installed_mut(), new);
        if self.installed().generation() != old.generation() {
            // No cut refers to the new generation yet.
            self.segment.frozen.store(0, Ordering::Release);
            self.segment.tombstones_passed.store(0, Ordering::Relaxed);
        }
        if keep_old {
            self.state.retire(old);
            return None;
        }
        Some(old)
    }
}

impl Drop for SegmentGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_changed {
            let installed = self.installed();
            self.segment.publish_sums(
                installed.file.id(),
                installed.length(),
                installed.pointer_sum,
                &installed.totals,
            );
            self.segment.unwritten.store(installed.length() - installed.given(), Ordering::Relaxed);
        }
    }
}
