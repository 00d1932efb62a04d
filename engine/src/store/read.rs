//! Reads of the current state outside the replicated log: commands, single keys, and sizes for estimates.
//!
//! A *version* is a key's stored value with its revision and expiry. The stored head of a dirty tree is outdated, so a
//! read of one first writes the tree back, or looks at the tree itself.

use super::Store;
use super::scan::Scanning;
use super::snapshot::DirtyTrees;
use crate::command::{
    Command, Head, MAX_WRITTEN_LEN, Order, Plan, Range, ReadTime, Reply, Size, Stored, Walk, read_local,
};
use crate::error::Fault;
use crate::key::{Key, KeyHash, Space, ValueType};
use crate::position::Revision;
use crate::segment::Reading;
use bytes::Bytes;
use std::time::Duration;

/// An estimate waits this long for a resident tree, and otherwise uses the stored head.
const SIZE_TIMEOUT: Duration = Duration::from_millis(1);

impl Store {
    /// Plans a read-only command and [executes](Store::read_plan) it locally.
    ///
    /// # Errors
    /// Those of [`Store::read_plan`].
    pub fn read_local(&self, command: &Command, time: ReadTime) -> Result<Option<Reply>, Fault> {
        self.read_plan(&self.plan(command.clone()), time)
    }

    /// Estimates the units of [work](crate::command::MAX_WORK) of a read on the current state.
    #[inline]
    pub fn read_work(&self, plan: &Plan) -> u64 {
        plan.read_work(self.data.format.shape.max_value_len as usize, |key| self.size_of(key))
    }

    /// Executes a read-only command locally, outside the replicated log. Returns `None` if only the log can answer:
    /// an expiry is [uncertain](ReadTime::doubts), or writes to a collection keep overtaking the read.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    ///
    /// # Panics
    /// Panics if the command writes.
    pub fn read_plan(&self, plan: &Plan, time: ReadTime) -> Result<Option<Reply>, Fault> {
        if let Err(error) = self.check_served(plan) {
            return Ok(Some(Reply::Failed(error)));
        }
        let reply = self.read_served(plan, time)?;
        // The keys may have moved away and been deleted meanwhile.
        Ok(self.check_served(plan).map_or_else(|error| Some(Reply::Failed(error)), |()| reply))
    }

    /// Tries the resident trees or the segments' locks, and then private trees. In the closures' results, an outer
    /// `None` means that this way does not fit, and an inner one that only the log can answer.
    #[inline(always)]
    fn read_served(&self, plan: &Plan, time: ReadTime) -> Result<Option<Reply>, Fault> {
        let max_value_len = self.data.format.shape.max_value_len as usize;
        if plan.command().is_scan() {
            // `RANDOMKEY` may take several steps. Only one state can prove that there is no key.
            match read_local(plan, &Scanning(self), time, max_value_len, None)? {
                Some(Reply::Null) => {}
                reply => return Ok(reply),
            }
        }
        let in_place = || Ok(self.read_in_place(plan, time)?.map(Some));
        let locked = || read_local(plan, &self.lock_for(plan)?, time, max_value_len, None);
        if let Some(reply) = self.without_private_trees(plan, in_place, locked)? {
            return Ok(reply);
        }
        // Writes may overtake a long read, but those in place leave the records alone.
        let read = self.with_trees(plan, DirtyTrees::WrittenBack, |view, trees| {
            read_local(plan, view, time, max_value_len, Some(trees))
        })?;
        let Some((reply, mut trees)) = read else { return Ok(None) };
        self.resident_trees.keep(&mut trees);
        self.resident_trees.keep_within_limit();
        Ok(reply)
    }

    /// Reads one key without copying, passing the version visible at `now_ms` to `f`.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    #[inline]
    pub fn read<T>(&self, key: Key<'_>, now_ms: u64, f: impl FnOnce(Option<Stored<'_>>) -> T) -> Result<T, Fault> {
        self.read_hashed(key, self.hash(key), now_ms, f)
    }

    /// Like [`Store::read`], for a key whose hash is known.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    #[inline]
    pub fn read_hashed<T>(
        &self,
        key: Key<'_>,
        hash: KeyHash,
        now_ms: u64,
        f: impl FnOnce(Option<Stored<'_>>) -> T,
    ) -> Result<T, Fault> {
        if key.space.is_database() && self.resident_trees.may_be_dirty(hash) {
            self.write_back_in(&self.resident_trees.lock(hash), hash, key)?;
        }
        let guard = self.lock_segment_of(hash)?;
        let stored = guard.installed().stored(hash, key)?;
        let visible = stored.filter(|stored| stored.is_visible_at(now_ms));
        if stored.is_some() && visible.is_none() {
            self.note_expired(key);
        }
        Ok(f(visible))
    }

    /// Returns whether a key has a version, even an expired one, without reading or verifying the value.
    pub(crate) fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        let hash = self.hash(key);
        Ok(self.lock_segment_of(hash)?.installed().live(hash, key)?.is_some())
    }

    /// Returns the size of a key's value, even if it has expired, without reading a string's value. The size is 0 if
    /// the key is absent or its record is corrupt, and the maximum value length if the segment's lock is not available
    /// promptly.
    pub fn size_of(&self, key: Key<'_>) -> Size {
        let hash = self.hash(key);
        if self.resident_trees.may_be_dirty(hash)
            && let Some(stripe) = self.resident_trees.try_lock_for(hash, SIZE_TIMEOUT)
            && let Some(resident) = stripe.find(hash, key).filter(|resident| resident.is_dirty())
        {
            return resident.tree.borrow().with_head(|head| self.size_of_version(head));
        }
        let segment = &self.segments[hash.segment(self.place.segments).index()];
        let Ok(guard) = segment.lock_soon(&self.place) else { return Size::default() };
        let Some(guard) = guard else {
            let value_len = self.data.format.shape.max_value_len as usize;
            return Size { value_len, unseen_len: MAX_WRITTEN_LEN as u64, ..Size::default() };
        };
        let stored = guard.installed().live(hash, key).ok().flatten().and_then(|record| match record.head.value_type {
            ValueType::String => record.stored_unverified(),
            _ => record.stored().ok()?,
        });
        stored.map_or_else(Size::default, |stored| self.size_of_version(stored))
    }

    fn size_of_version(&self, stored: Stored<'_>) -> Size {
        let is_chunked = stored.value_type == ValueType::ChunkedString;
        let size = Size { is_chunked, ..Size::of_string(stored.value_len()) };
        let Some(Head { tree, elements, data_len, .. }) = stored.collection() else { return size };
        let longest_leaf = tree.map_or(0, |tree| self.long_nodes.longest(tree)).into();
        Size { elements, data_len, longest_leaf, ..size }
    }

    /// Returns the revision and the [size](Stored::size) of a key, even if it has expired. It reads no string's value,
    /// and writes no tree back.
    pub(crate) fn weigh(&self, key: Key<'_>) -> Result<Option<(Revision, u64)>, Fault> {
        let (hash, weigh) = (self.hash(key), |stored: Stored<'_>| (stored.revision, stored.size(key.name)));
        if self.resident_trees.may_be_dirty(hash)
            && let Some(resident) = self.resident_trees.lock(hash).find(hash, key).filter(|it| it.is_dirty())
        {
            return Ok(Some(resident.tree.borrow().with_head(weigh)));
        }
        let guard = self.lock_segment_of(hash)?;
        Ok(guard.installed().stored_unless(hash, key, |record| record.head.value_type == ValueType::String)?.map(weigh))
    }

    /// Visits up to `limit` of a segment's records in a range, in key order, each with its revision unless it is a
    /// tombstone. Holds no lock meanwhile. Returns the last name if others may follow.
    pub(crate) fn list(
        &self,
        segment: usize,
        (space, range): (Space, &Range),
        limit: usize,
        mut visit: impl FnMut(Key<'_>, Option<Revision>) -> Result<Walk, Fault>,
    ) -> Result<Option<Bytes>, Fault> {
        let mut guard = self.lock_segment(segment)?;
        let installed = guard.installed_mut();
        installed.sort()?;
        installed.show();
        let (pointers, file) = (installed.range_pointers(space, range, Order::Ascending, limit)?, installed.share());
        drop(guard);
        let Some(file) = file else { return Ok(None) };
        pointers.iter().for_each(|pointer| Reading::Heads.prepare(&file, *pointer));
        for (count, pointer) in (1..).zip(pointers) {
            let record = file.follow(pointer)?;
            if visit(record.key, record.stored_unverified().map(|it| it.revision))? == Walk::Stop || count == limit {
                return Ok(Some(Bytes::copy_from_slice(record.key.name)));
            }
        }
        Ok(None)
    }

    /// Returns the revision of a key's newest version, even if it is expired or a tombstone. Returns `None` if there is
    /// no version or it cannot be read.
    pub fn revision_of(&self, key: Key<'_>) -> Option<Revision> {
        let hash = self.hash(key);
        if self.resident_trees.may_be_dirty(hash)
            && let Some(resident) = self.resident_trees.lock(hash).find(hash, key).filter(|it| it.is_dirty())
        {
            return resident.tree.borrow().revision();
        }
        self.lock_segment_of(hash).ok()?.revision(hash, key).ok()?
    }
}
