//! `PinnedCut`, a cut that serves any read while commands go on. It keeps the segment files of its moment, and follows
//! each key's chain of *versions* (its records, newest first) back to the newest one within the cut's length.

use super::Store;
use super::loaded_pages::LoadedPages;
use super::merge::{Merge, Segments};
use super::view;
use crate::command::Ownership;
use crate::command::{Command, EvaluationSettings, Order, Plan, Range, Reply};
use crate::command::{Context, RangeView, ReadTime, Stored, View, Walk};
use crate::command::{evaluate, read_large, read_local, read_scanned};
use crate::env::map::take_loaded_bytes;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, SegmentId, Space};
use crate::position::Instance;
use crate::segment::{Pointer, Reading, SegmentCut, SegmentFile, Totals};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};

/// The most merges that a cut keeps between pages. Each has at most 2 KiB for each segment.
const MAX_STOPPED: usize = 4;
/// A walk in key order [spares the page cache](PinnedCut::spare_cache) after this many keys.
const KEYS_PER_STEP: u64 = 64;
/// The most keys whose pinned versions a cut remembers, and the most bytes in each.
const MAX_REMEMBERED: usize = 4096;
const MAX_REMEMBERED_LEN: usize = 4096;

/// What a cut is pinned for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pinning {
    /// Any read.
    Everything,
    /// Only the names, types and expiries of keys, which need no write-back (W1).
    Names,
    /// Serving the whole state to a recovering replica. The engine compacts less meanwhile, since that would free
    /// nothing. Client reads must not use this, because they may keep some cut pinned at all times.
    Recovery,
}

/// A consistent snapshot of the state that can be read while commands execute.
pub struct PinnedCut {
    store: Arc<Store>,
    instance: Instance,
    now_ms: u64,
    segments: Arc<[SegmentCut]>,
    ownership: Arc<Ownership>,
    pinning: Pinning,
    /// Whether it was pinned during a hand-off, so that nodes may be missing.
    is_partial: bool,
    /// The segments that cannot be read, because their write-back has failed.
    corrupt: Vec<(SegmentId, Fault)>,
    /// The files that have been read. These handles keep the records from being updated in place.
    files: Vec<OnceLock<Option<SegmentFile>>>,
    /// The pointers of pinned versions that have been overwritten. Each page of a busy collection starts at the same
    /// records, and would otherwise pass all their later versions again.
    remembered: Mutex<HashMap<KeyBuf, Pointer>>,
    /// The latest merges that have stopped early. The next page of a range continues its merge.
    stopped: Mutex<VecDeque<(Space, Merge)>>,
    loaded: Mutex<LoadedPages>,
}

impl Drop for PinnedCut {
    fn drop(&mut self) {
        self.loaded.get_mut().finish(|segment| self.files[segment].get()?.as_ref());
        self.files.clear();
        self.store.generations().unpin(&self.segments, self.pinning == Pinning::Recovery);
    }
}

impl PinnedCut {
    pub(super) fn new(store: &Arc<Store>, instance: Instance, now_ms: u64, pinning: Pinning) -> PinnedCut {
        let corrupt = if pinning == Pinning::Names { Vec::new() } else { store.write_back_for_pin() };
        let (segments, files) =
            (store.generations().add_pin(pinning == Pinning::Recovery), vec![OnceLock::new(); store.segments.len()]);
        PinnedCut {
            store: Arc::clone(store),
            instance,
            now_ms,
            segments,
            ownership: store.ownership(),
            pinning,
            is_partial: store.is_adopting(),
            corrupt,
            files,
            remembered: Mutex::default(),
            stopped: Mutex::default(),
            loaded: Mutex::default(),
        }
    }

    /// Turns a missing node into corruption, unless a hand-off explains it.
    fn classify(&self, fault: Fault) -> Fault {
        if self.is_partial { fault } else { self.store.as_corruption(fault) }
    }

    /// Keeps what this thread has read from the disk from displacing the pages of other clients. A long read calls it
    /// after each step.
    pub fn spare_cache(&self) {
        if self.store.may_exceed_memory()
            && let bytes @ 1.. = take_loaded_bytes()
        {
            let file_of = |segment: usize| self.files[segment].get()?.as_ref();
            self.loaded.lock().add(bytes, (self.files.len(), self.store.cache_share), file_of);
        }
    }

    /// Returns the last instance included.
    pub fn instance(&self) -> Instance {
        self.instance
    }

    /// Returns the cluster's slots at the cut. Code that shows a client the result of [`PinnedCut::read_key`] or of a
    /// [`View`] method must check them itself.
    pub fn ownership(&self) -> &Arc<Ownership> {
        &self.ownership
    }

    /// Executes a read-only command on the pinned state.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    ///
    /// # Panics
    /// Panics if the command writes.
    pub fn read(&self, command: &Command) -> Result<Reply, Fault> {
        let context = Context {
            revision: self.instance.revision(0),
            now_ms: self.now_ms,
            max_value_len: self.store.data.format.shape.max_value_len as usize,
        };
        let plan = self.store.plan(command.clone());
        if let Err(error) = self.ownership.check(&plan) {
            return Ok(Reply::Failed(error));
        }
        let outcome = evaluate(&plan, self, context).map_err(|fault| self.classify(fault))?;
        assert!(outcome.effects.is_empty(), "a pinned cut is read-only");
        Ok(outcome.reply)
    }

    /// Like [`PinnedCut::read`], but evaluates expiry at a later time. Returns `None` if it reads a version whose
    /// expiry is [uncertain](ReadTime::doubts).
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    ///
    /// # Panics
    /// Panics if the command writes.
    pub fn read_local(&self, command: &Command, time: ReadTime) -> Result<Option<Reply>, Fault> {
        let plan = self.store.plan(command.clone());
        if let Err(error) = self.ownership.check(&plan) {
            return Ok(Some(Reply::Failed(error)));
        }
        read_local(&plan, self, time, self.store.data.format.shape.max_value_len as usize, None)
            .map_err(|fault| self.classify(fault))
    }

    /// Like [`PinnedCut::read_local`], but the reply may have as many bytes as the
    /// [memory budget](crate::env::memory::MemoryBudget::max_read_reply) allows, and any number of keys. It can take
    /// seconds.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    ///
    /// # Panics
    /// Panics if the command writes.
    pub fn read_large(&self, plan: &Plan, time: ReadTime) -> Result<Option<Reply>, Fault> {
        if let Err(error) = self.ownership.check(plan) {
            return Ok(Some(Reply::Failed(error)));
        }
        read_large(plan, self, time, self.store.data.format.shape.max_value_len as usize)
            .map_err(|fault| self.classify(fault))
    }

    /// Executes a read-only command on a key that a walk has visited, without looking it up again. Expiry is evaluated
    /// at `now_ms`.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn read_scanned(&self, command: &Command, found: (&[u8], Stored<'_>), now_ms: u64) -> Result<Reply, Fault> {
        read_scanned(command, self, found, now_ms, self.store.data.format.shape.max_value_len as usize)
            .map_err(|fault| self.classify(fault))
    }

    /// Visits the keys of a range one segment after the other, from the key `after` on. That order is the same for all
    /// cuts of a cluster. Unlike key order, it reads only one file at a time.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn walk_unsorted(
        &self,
        space: Space,
        range: &Range,
        after: Option<&Bytes>,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        InSpace(self, space).walk_unsorted(range, after, Reading::Records, visit)
    }

    /// Returns the time of the cut, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the number of keys in a space, including expired keys that have not been swept.
    pub fn key_count_in(&self, space: Space) -> u64 {
        self.segments.iter().map(|cut| u64::from(cut.totals.spaces.of(space).keys)).sum()
    }

    /// Returns the store that the cut was pinned from.
    pub fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn segment_count(&self) -> u16 {
        self.store.place.segments
    }

    /// Returns a segment's totals in the cut.
    pub(super) fn totals(&self, segment: SegmentId) -> Totals {
        self.segments.get(segment.index()).map_or_else(Totals::default, |cut| cut.totals)
    }

    /// Runs `f` on a segment's pinned generation, under the segment's lock.
    pub(super) fn with<T>(
        &self,
        segment: usize,
        f: impl FnOnce(&mut crate::segment::Installed) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        match self.corrupt.iter().find(|(id, _)| id.index() == segment) {
            Some((_, Fault::Corrupt { path, offset, what, .. })) => {
                return Err(Fault::corrupt(path, *offset, what));
            }
            Some((_, fault)) => return Err(Fault::Refused(fault.to_string())),
            None => {}
        }
        let mut guard = self.store.lock_segment(segment)?;
        let generation = self.segments[segment].generation;
        match guard.generation_mut(generation) {
            Some(installed) => {
                // The records that `f` locates are read after the lock is released, through shared file handles.
                // `show` makes everything written so far visible to those.
                installed.show();
                f(installed)
            }
            None => Err(Fault::Superseded(format!(
                "segment {segment} of the snapshot is gone because a checkpoint was installed; retry the read"
            ))),
        }
    }

    /// Returns a handle to the pinned file of a segment, or `None` if it is empty, and its length in the cut.
    pub(super) fn file(&self, segment: usize) -> Result<(Option<SegmentFile>, u64), Fault> {
        let length = self.segments[segment].length;
        if length == 0 {
            return Ok((None, 0));
        }
        Ok((self.with(segment, |installed| Ok(installed.share()))?, length))
    }
}

/// The keys of one space in a cut.
struct InSpace<'c>(&'c PinnedCut, Space);

impl InSpace<'_> {
    fn walk_unsorted(
        &self,
        range: &Range,
        after: Option<&Bytes>,
        reading: Reading,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        let &InSpace(cut, space) = self;
        let first = after.map_or(0, |key| cut.store.hash(Key::new(space, key)).segment(cut.segment_count()).index());
        for segment in first..cut.segments.len() {
            let rest = match after {
                Some(key) if segment == first => range.after(key.clone(), Order::Ascending),
                _ => range.clone(),
            };
            let Some((file, _)) = self.file(segment)? else { continue };
            cut.loaded.lock().note(segment, file);
            let _read_around = cut.with(segment, |installed| installed.prepare_range(space, &rest))?;
            if Merge::new(segment..segment + 1, rest, Order::Ascending).run(self, reading, visit)? == Walk::Stop {
                break;
            }
            cut.loaded.lock().leave(segment, file);
        }
        // Its disk reads must not cause a check, which could evict the file that it is in.
        if cut.store.may_exceed_memory() {
            take_loaded_bytes();
        }
        Ok(())
    }
}

impl Segments for InSpace<'_> {
    fn file(&self, segment: usize) -> Result<Option<(&SegmentFile, u64)>, Fault> {
        let cut = self.0;
        let file = match cut.files[segment].get() {
            Some(file) => file,
            None => cut.file(segment).map(|(file, _)| cut.files[segment].get_or_init(|| file))?,
        };
        Ok(file.as_ref().map(|file| (file, cut.segments[segment].length)))
    }

    fn chunk(&self, segment: usize, range: &Range, order: Order, limit: usize) -> Result<Vec<Pointer>, Fault> {
        self.0.with(segment, |installed| {
            installed.sort()?;
            installed.range_pointers(self.1, range, order, limit)
        })
    }

    fn pass_tombstone(&self, segment: usize) {
        self.0.store.segments[segment].pass_tombstone(self.0.segments[segment].generation);
    }
}

impl View for PinnedCut {
    fn settings(&self) -> EvaluationSettings {
        self.store.evaluation_settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.ownership.is_shard().then(|| Arc::clone(&self.ownership))
    }

    fn note_expired(&self, key: Key<'_>) {
        self.store.note_expired(key);
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        let hash = self.store.hash(key);
        let segment = hash.segment(self.segment_count()).index();
        let length = self.segments[segment].length;
        if length == 0 {
            return Ok(None);
        }
        let newest = self.with(segment, |installed| {
            let file = self.files[segment].get_or_init(|| installed.share());
            Ok(file.as_ref().zip(installed.newest(hash, key)?.map(|record| record.pointer)))
        })?;
        let Some((file, pointer)) = newest else { return Ok(None) };
        // `None` if the key was written after the cut, and its pinned version has yet to be found.
        let known =
            if pointer.offset() < length { Some(pointer) } else { self.remembered.lock().get(&key.to_buf()).copied() };
        let Some(record) = file.version_at(file.follow(known.unwrap_or(pointer))?, length)? else { return Ok(None) };
        if known.is_none() && key.name.len() <= MAX_REMEMBERED_LEN {
            let mut remembered = self.remembered.lock();
            if remembered.len() == MAX_REMEMBERED {
                remembered.clear();
            }
            remembered.insert(key.to_buf(), record.pointer);
        }
        file.stored(&record)
    }

    fn ranges(&self) -> Option<&dyn RangeView> {
        Some(self)
    }
}

impl RangeView for PinnedCut {
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        let mut stopped = self.stopped.lock();
        let found = stopped.iter().position(|(other, it)| (*other, it.order, &it.rest) == (space, order, range));
        let mut merge = match found.and_then(|at| stopped.remove(at)) {
            Some((_, merge)) => merge,
            None => Merge::new(0..self.segments.len(), range.clone(), order),
        };
        drop(stopped);
        let mut visited = 0_u64;
        let mut visit = |key: &[u8], stored: Stored<'_>| {
            visited += 1;
            if visited.is_multiple_of(KEYS_PER_STEP) {
                self.spare_cache();
            }
            visit(key, stored)
        };
        if merge.run(&InSpace(self, space), Reading::Records, &mut visit)? == Walk::Stop {
            let mut stopped = self.stopped.lock();
            stopped.truncate(MAX_STOPPED - 1);
            stopped.push_front((space, merge));
        }
        Ok(())
    }

    fn walk_names(
        &self,
        space: Space,
        range: &Range,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        InSpace(self, space).walk_unsorted(range, None, Reading::Heads, visit)
    }

    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        // The closure scans one segment in the order of the keys' 32-bit digests, from `digest` on. It returns the next
        // digest, or 2^32 at the end of the segment.
        view::scan_space(cursor, limit, self.segments.len(), |segment, digest, limit, tally| {
            if self.segments[segment].totals.spaces.of(space).keys == 0 {
                return Ok(1 << 32);
            }
            let (file, length) = self.file(segment)?;
            let Some(file) = file else { return Ok(1 << 32) };
            let step = self.with(segment, |installed| installed.scan_step(digest.into()..1 << 32, limit))?;
            step.read(&file, Reading::Records, &mut |_, record| {
                if record.key.space != space {
                    tally.passed += 1;
                } else if let Some(record) = file.version_at(*record, length)?
                    && let Some(stored) = file.stored(&record)?
                {
                    tally.add(record.key);
                    visit(record.key.name, stored);
                }
                Ok(())
            })
        })
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        view::random_cursor(seed, self.segment_count())
    }

    fn count(&self, space: Space) -> Result<u64, Fault> {
        Ok(self.key_count_in(space))
    }
}

impl PinnedCut {
    /// Passes a key's visible version in the pinned state to `f`.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn read_key<T>(&self, key: Key<'_>, f: impl FnOnce(Option<Stored<'_>>) -> T) -> Result<T, Fault> {
        Ok(f(self.stored(key)?.filter(|stored| stored.is_visible_at(self.now_ms))))
    }
}
