//! Segments: one part of the state each, by hash of the key.
//!
//! A segment is one file of [records](record), of which what a cut names never changes, and an index over it. What
//! belongs to one generation of the file stands in [`installed::Installed`]; a [`Segment`] adds the lock, the
//! counters that a cut reads without the lock, and the way from *waiting* (its file lies there, nothing was read) to
//! *installed*.
//!
//! ```text
//! waiting --install: map, check, index the tail--> installed --compact, flush--> the next generation
//!    ^------------ a donor's checkpoint takes the place of the state ------'
//! ```

mod ages;
mod check;
mod compaction;
mod delta;
mod file;
mod image;
mod install;
mod installed;
mod lent;
mod record;
mod refresh;
mod walk;

pub(crate) use walk::Reading;
#[cfg(test)]
mod tests;

/// What a version adds to its segment's digest.
#[cfg(test)]
pub(crate) fn content_digest(key: &[u8], content: &Content<'_>, key_hash: u64) -> u64 {
    record::Head::new(key, content, 0).content_digest(key_hash)
}

pub(crate) use check::{check_image_file, check_open_file, check_segment_file, too_short};
pub(crate) use compaction::{Replaced, compact};
pub(crate) use file::SegmentFile;
#[cfg(feature = "testing")]
pub(crate) use image::Image;
pub(crate) use install::Place;
pub(crate) use installed::{Installed, PREFETCH_MAX};
pub(crate) use lent::Lent;
pub(crate) use record::{Content, Kind, Record, record_len};
pub(crate) use refresh::{NextImage, refresh_at};

use crate::command::Access;
use crate::env::map::Needed;
use crate::error::Fault;
use crate::key::{Generation, KeyHash, SegmentId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// Bytes that compaction copies, at most, for each time that a range read has passed a tombstone: some 10 MB a second beside a client that
/// does nothing else. And how often that may happen in any case.
const BYTES_FOR_A_TOMBSTONE: u64 = 4;
const FEW_TOMBSTONES: u64 = 16 << 10;

/// What a segment holds, as its records say (S3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Totals {
    /// Keys, tombstones left out.
    pub live_records: u64,
    /// Bytes of their records with padding.
    pub live_bytes: u64,
    /// Keys that have an expiry.
    pub expiring_records: u64,
    /// Sum over live records of what identifies their content, in any order; equal on all replicas.
    pub digest: u64,
}

impl Totals {
    /// What one version adds.
    #[inline]
    fn of(head: &record::Head, hash: KeyHash) -> Totals {
        match head.kind {
            Kind::Tombstone => Totals::default(),
            Kind::Put => Totals {
                live_records: 1,
                live_bytes: head.record_len.into(),
                expiring_records: u64::from(head.expires_at_ms != 0),
                digest: head.content_digest(hash.get()),
            },
        }
    }

    /// Both together.
    fn plus(self, other: Totals) -> Totals {
        Totals {
            live_records: self.live_records + other.live_records,
            live_bytes: self.live_bytes + other.live_bytes,
            expiring_records: self.expiring_records + other.expiring_records,
            digest: self.digest.wrapping_add(other.digest),
        }
    }

    /// One version goes, another one comes.
    #[inline]
    fn replace(&mut self, old: &Totals, new: &Totals) {
        self.live_records = self.live_records - old.live_records + new.live_records;
        self.live_bytes = self.live_bytes - old.live_bytes + new.live_bytes;
        self.expiring_records = self.expiring_records - old.expiring_records + new.expiring_records;
        self.digest = self.digest.wrapping_sub(old.digest).wrapping_add(new.digest);
    }
}

/// One segment's part of a cut: a generation of its file, a length of it, and what is in that length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SegmentCut {
    /// The file.
    pub generation: Generation,
    /// Its length; 0 where there is no file as nothing was ever written.
    pub length: u64,
    /// What is in it.
    pub totals: Totals,
}

/// What the lock protects.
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

enum Phase {
    Waiting(SegmentCut),
    Installed(Box<Installed>),
}

/// One segment.
pub(crate) struct Segment {
    id: SegmentId,
    // What a cut reads when no command is in flight, without the lock.
    generation: AtomicU32,
    length: AtomicU64,
    live_records: AtomicU64,
    live_bytes: AtomicU64,
    expiring_records: AtomicU64,
    digest: AtomicU64,
    /// Bytes of the present generation below never change: a cut names them (S1).
    frozen: AtomicU64,
    unwritten: AtomicU64,
    /// How often range reads have passed a tombstone of the present generation.
    tombstones_passed: AtomicU64,
    is_installed: AtomicBool,
    installation_us: AtomicU64,
    /// The last one who would not wait long for the lock did not get it.
    is_held_up: AtomicBool,
    state: Mutex<State>,
}

impl Segment {
    /// A segment that waits to be installed at this cut.
    pub fn waiting(id: SegmentId, cut: SegmentCut) -> Segment {
        let segment = Segment {
            id,
            generation: AtomicU32::default(),
            length: AtomicU64::default(),
            live_records: AtomicU64::default(),
            live_bytes: AtomicU64::default(),
            expiring_records: AtomicU64::default(),
            digest: AtomicU64::default(),
            frozen: AtomicU64::new(cut.length),
            unwritten: AtomicU64::default(),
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
        self.length.store(cut.length, Ordering::Release);
        self.live_records.store(cut.totals.live_records, Ordering::Release);
        self.live_bytes.store(cut.totals.live_bytes, Ordering::Release);
        self.expiring_records.store(cut.totals.expiring_records, Ordering::Release);
        self.digest.store(cut.totals.digest, Ordering::Release);
    }

    /// Its number.
    pub fn id(&self) -> SegmentId {
        self.id
    }

    /// Where it stands. Exact as a whole when no command is in flight.
    pub fn cut(&self) -> SegmentCut {
        SegmentCut {
            generation: Generation(self.generation.load(Ordering::Acquire)),
            length: self.length.load(Ordering::Acquire),
            totals: Totals {
                live_records: self.live_records.load(Ordering::Acquire),
                live_bytes: self.live_bytes.load(Ordering::Acquire),
                expiring_records: self.expiring_records.load(Ordering::Acquire),
                digest: self.digest.load(Ordering::Acquire),
            },
        }
    }

    /// Where it stands, to be named by a cut: what lies below never changes from now on (S1). No command may be in
    /// flight, and no other generation be put in place.
    pub fn freeze(&self) -> SegmentCut {
        let cut = self.cut();
        self.frozen.store(cut.length, Ordering::Release);
        cut
    }

    /// Bytes at the end of its file that were not given to the disk yet.
    pub fn unwritten(&self) -> u64 {
        self.unwritten.load(Ordering::Relaxed)
    }

    /// A range read passes a tombstone of one of its generations.
    pub fn pass_tombstone(&self, generation: Generation) {
        if generation.0 == self.generation.load(Ordering::Relaxed) {
            self.tombstones_passed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether range reads have lost more time to its tombstones than it takes to compact it. Where keys come and go as in a queue, each
    /// read of the first one passes all that are gone, however few bytes those are.
    pub fn hinders_ranges(&self) -> bool {
        let worth = self.live_bytes.load(Ordering::Relaxed) / BYTES_FOR_A_TOMBSTONE;
        self.tombstones_passed.load(Ordering::Relaxed) > worth.max(FEW_TOMBSTONES)
    }

    /// Whether commands can be executed on it at once.
    pub fn is_installed(&self) -> bool {
        // Without the lock, which whoever installs it holds all the time.
        self.is_installed.load(Ordering::Acquire)
    }

    /// How long it took to install it, if it is installed.
    pub fn installation(&self) -> Option<Duration> {
        self.is_installed().then(|| Duration::from_micros(self.installation_us.load(Ordering::Relaxed)))
    }

    /// Locks it, installing it first where it waits.
    ///
    /// # Errors
    /// Those of installing it: the segment stays waiting.
    #[inline]
    pub fn lock(&self, place: &Place) -> Result<Guard<'_>, Fault> {
        self.install(self.state.lock(), place)
    }

    /// The same, unless somebody has it for long, as one who waits for a disk that does not answer. Only the first who asks waits for that.
    ///
    /// # Errors
    /// The same.
    pub fn lock_soon(&self, place: &Place) -> Result<Option<Guard<'_>>, Fault> {
        let patience =
            if self.is_held_up.load(Ordering::Relaxed) { Duration::ZERO } else { Duration::from_millis(250) };
        let state = self.state.try_lock_for(patience);
        self.is_held_up.store(state.is_none(), Ordering::Relaxed);
        state.map(|state| self.install(state, place)).transpose()
    }

    #[inline]
    fn install<'s>(&'s self, mut state: MutexGuard<'s, State>, place: &Place) -> Result<Guard<'s>, Fault> {
        if let Phase::Waiting(cut) = &state.phase {
            let began = place.environment.clock.elapsed();
            let installed = install::install(place, self.id, cut)?;
            let took = place.environment.clock.elapsed().saturating_sub(began);
            self.installation_us.store(took.as_micros() as u64, Ordering::Relaxed);
            state.phase = Phase::Installed(Box::new(installed));
            self.is_installed.store(true, Ordering::Release);
        }
        Ok(Guard { segment: self, state, is_changed: false })
    }

    /// Locks it only if it is installed: what waits has nothing to compact, to refresh or to verify in memory.
    pub fn lock_installed(&self) -> Option<Guard<'_>> {
        let state = self.state.lock();
        // Not `then_some`: a guard of a waiting segment must not even be made.
        matches!(state.phase, Phase::Installed(_)).then(|| Guard { segment: self, state, is_changed: false })
    }

    /// Where the index has a key, if nobody has the lock.
    pub fn slot_of(&self, hash: KeyHash) -> Option<Needed> {
        match &self.state.try_lock()?.phase {
            Phase::Installed(installed) => installed.slot_of(hash),
            Phase::Waiting(_) => None,
        }
    }

    /// Where the record is that a key seems to have, and where its next one goes if it is written, if nobody has the lock.
    pub fn records_of(&self, hash: KeyHash, access: Access, needed: &mut impl FnMut(Needed)) {
        if let Some(state) = self.state.try_lock()
            && let Phase::Installed(installed) = &state.phase
        {
            installed.records_of(hash, access, self.frozen.load(Ordering::Relaxed), needed);
        }
    }

    /// Locks it as it is, to put another state in its place.
    pub fn hold(&self) -> Held<'_> {
        Held { segment: self, state: self.state.lock() }
    }

    /// Earlier generations that are kept.
    #[cfg(test)]
    pub fn retired(&self) -> usize {
        self.state.lock().retired.len()
    }

    /// Lets go of earlier generations but those that pinned cuts need, as is asked under the lock.
    pub fn drop_retired(&self, is_needed: impl Fn(Generation) -> bool) {
        let mut state = self.state.lock();
        let retired: Vec<Installed> = state.retired.extract_if(.., |old| !is_needed(old.generation())).collect();
        // Unmapped when no lock is held.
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
    /// The segment's number.
    pub fn id(&self) -> SegmentId {
        self.segment.id
    }

    /// Where it stands.
    pub fn cut(&self) -> SegmentCut {
        self.segment.cut()
    }

    /// Lets it wait at another cut. Keeps the old generation readable where a cut is pinned, else gives it back, to be
    /// dropped when no lock is held.
    pub fn wait_at(&mut self, cut: SegmentCut, keep_old: bool) -> Option<Box<Installed>> {
        let old = std::mem::replace(&mut self.state.phase, Phase::Waiting(cut));
        self.segment.is_installed.store(false, Ordering::Release);
        self.segment.tombstones_passed.store(0, Ordering::Relaxed);
        self.segment.unwritten.store(0, Ordering::Relaxed);
        self.segment.publish(&cut);
        // A checkpoint names all of it.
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

/// A locked, installed segment. Its counters are published when it is let go.
pub(crate) struct Guard<'s> {
    segment: &'s Segment,
    state: MutexGuard<'s, State>,
    /// Whether somebody could have changed what the counters say.
    is_changed: bool,
}

impl Guard<'_> {
    /// The segment's number.
    pub fn id(&self) -> SegmentId {
        self.segment.id
    }

    /// The segment.
    pub fn segment(&self) -> &Segment {
        self.segment
    }

    /// The present generation.
    #[inline]
    pub fn installed(&self) -> &Installed {
        match &self.state.phase {
            Phase::Installed(installed) => installed,
            Phase::Waiting(_) => unreachable!("a guard is of an installed segment"),
        }
    }

    /// The present generation, to change.
    #[inline]
    pub fn installed_mut(&mut self) -> &mut Installed {
        self.is_changed = true;
        match &mut self.state.phase {
            Phase::Installed(installed) => installed,
            Phase::Waiting(_) => unreachable!("a guard is of an installed segment"),
        }
    }

    /// Writes a version, for which room was [reserved](Installed::reserve).
    ///
    /// # Errors
    /// Only damage of the version that it replaces.
    #[inline]
    pub fn append(&mut self, hash: KeyHash, key: &[u8], content: &Content<'_>) -> Result<(), Fault> {
        let frozen = self.frozen();
        self.installed_mut().append(hash, key, content, frozen)
    }

    /// Whether so much was appended since the last cut that a new file is worth it: see [`Installed::is_rewritten`].
    pub fn is_rewritten(&self) -> bool {
        self.installed().is_rewritten(self.frozen())
    }

    /// Length of the file at the last cut, pinned ones included: no cut names more of it.
    #[inline]
    pub fn frozen(&self) -> u64 {
        self.segment.frozen.load(Ordering::Acquire)
    }

    /// The generation with this number, if it is the present one or pinned.
    pub fn generation_mut(&mut self, generation: Generation) -> Option<&mut Installed> {
        if self.installed().generation() == generation {
            return Some(self.installed_mut());
        }
        self.state.retired.iter_mut().find(|retired| retired.generation() == generation)
    }

    /// Puts another generation, or another index of the present one, in place; keeps the old one readable where a cut is pinned, else gives it back, to be
    /// dropped when no lock is held.
    pub fn replace(&mut self, new: Installed, keep_old: bool) -> Option<Installed> {
        let old = std::mem::replace(self.installed_mut(), new);
        if self.installed().generation() != old.generation() {
            // No cut names a new generation yet.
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

impl Drop for Guard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_changed {
            let installed = self.installed();
            self.segment.publish(&installed.cut());
            self.segment.unwritten.store(installed.length() - installed.given(), Ordering::Relaxed);
        }
    }
}
