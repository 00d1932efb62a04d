//! The change feed: tells its readers which keys may have changed. It serves them in four independent ways:
//!
//! - One reader names keys with `watch`, and waits for their changes with `poll_changed`.
//! - One reader turns on a list of all changes with `set_logging`, and empties it with `take_log`.
//! - Each move of slots collects the changed keys of those slots with `watch_slots`.
//! - One reader collects the changed keys of the cache with `watch_cache`.
//!
//! It reports effects, so a write that changes nothing, such as a pop from an empty list, wakes nobody.
//!
//! It also wakes the tasks that wait for a change of the *ownership*: which slots this shard owns or is moving.

use crate::command::cache::CacheKeys;
use crate::command::family::migration::ChangedKeys;
use crate::key::slot::{Slot, SlotSet};
use crate::key::{KeyBuf, Space};
use crate::position::{Instance, Revision};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

/// The bytes of unread changes beyond which the log only says that everything may have changed.
const MAX_LOG_LEN: usize = 16 << 20;
/// The same for the changes in moving slots. The move then compares all keys.
const MAX_SLOT_CHANGES_LEN: usize = 32 << 20;
/// The bytes that a change takes in the log besides its name.
const CHANGE_OVERHEAD: usize = 64;

/// The changes since the log was last read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangeLog {
    /// The name of each changed key, in whichever database, with the revision of the change. Of a key's changes in one
    /// batch, all but the last may be missing.
    pub changes: Vec<(Bytes, Revision)>,
    /// Whether any other key may have changed too.
    pub has_all_changed: bool,
}

/// Collects changes to watched keys. A change that a read misses is reported if the key was watched before that read.
/// Changes that arrive in a hand-off are reported at its end.
#[derive(Default)]
pub struct ChangeFeed {
    /// Whether any key is watched, or the log is on. Segment locks order a store before the writes that a later read
    /// misses.
    is_active: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    watched: HashSet<KeyBuf>,
    /// A subset of `watched`.
    changed: HashSet<KeyBuf>,
    has_all_changed: bool,
    reader: Option<Waker>,
    /// `None` while the log is off.
    log: Option<ChangeLog>,
    log_len: usize,
    log_reader: Option<Waker>,
    /// One for each [`SlotWatch`], by its number.
    slot_changes: BTreeMap<u64, SlotChanges>,
    /// Those who wait for the next change of the ownership.
    ownership_readers: Vec<Waker>,
    cache: Option<CacheChanges>,
    cache_reader: Option<Waker>,
}

/// The keys of the cache that have changed.
struct CacheChanges {
    keys: CacheKeys,
    /// `None` if any may have changed.
    changed: Option<Vec<KeyBuf>>,
    len: usize,
}

/// The keys of some slots that have changed.
struct SlotChanges {
    slots: SlotSet,
    /// The instance of each key's last change.
    keys: BTreeMap<Bytes, Instance>,
    len: usize,
    /// The highest instance at which a key may have changed without being listed.
    unlisted_until: Option<Instance>,
}

impl SlotChanges {
    fn record(&mut self, name: &[u8], instance: Instance) {
        if !self.slots.contains(Slot::of(name)) {
            return;
        }
        if let Some(last) = self.keys.get_mut(name) {
            *last = instance.max(*last);
        } else if self.len < MAX_SLOT_CHANGES_LEN {
            self.len += name.len() + CHANGE_OVERHEAD;
            self.keys.insert(Bytes::copy_from_slice(name), instance);
        } else {
            self.unlisted_until = self.unlisted_until.max(Some(instance));
        }
    }
}

/// Collects the changes to the keys of some slots, until it is dropped.
pub struct SlotWatch {
    feed: Arc<ChangeFeed>,
    number: u64,
}

impl SlotWatch {
    /// Returns the keys that may differ between the state at `instance` and that at the instance of the previous call.
    /// This replica must have executed `instance`. The first call needs a state from after the start of the watch.
    pub fn take_until(&self, instance: Instance) -> ChangedKeys {
        let mut state = self.feed.state.lock();
        let Some(changes) = state.slot_changes.get_mut(&self.number) else { unreachable!("only dropping removes it") };
        let (keys, unlisted_until) = (std::mem::take(&mut changes.keys), changes.unlisted_until);
        changes.len = 0;
        // What has changed after the instance may differ in the next state too.
        changes.unlisted_until = unlisted_until.filter(|until| *until > instance);
        keys.iter().filter(|(_, last)| **last > instance).for_each(|(name, last)| changes.record(name, *last));
        if unlisted_until.is_some() { ChangedKeys::All } else { ChangedKeys::Listed(keys.into_keys().collect()) }
    }
}

impl Drop for SlotWatch {
    fn drop(&mut self) {
        let mut state = self.feed.state.lock();
        let changes = state.slot_changes.remove(&self.number);
        self.feed.is_active.store(state.is_active(), Ordering::Relaxed);
        drop((state, changes));
    }
}

impl State {
    fn is_active(&self) -> bool {
        !self.watched.is_empty() || self.log.is_some() || !self.slot_changes.is_empty() || self.cache.is_some()
    }

    fn invalidate_readers(&mut self) {
        self.has_all_changed = true;
        self.log(None);
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Adds the change of a key to the log, or with `None`, that of all keys.
    fn log(&mut self, change: Option<(&[u8], Revision)>) {
        let Some(log) = self.log.as_mut().filter(|log| !log.has_all_changed) else { return };
        match change.filter(|_| self.log_len < MAX_LOG_LEN) {
            Some((name, revision)) => {
                self.log_len += name.len() + CHANGE_OVERHEAD;
                // The name may be part of a long request, which the log must not keep alive.
                log.changes.push((Bytes::copy_from_slice(name), revision));
            }
            None => *log = ChangeLog { changes: Vec::new(), has_all_changed: true },
        }
        self.log_reader.take().into_iter().for_each(Waker::wake);
    }
}

impl ChangeFeed {
    /// Starts reporting changes to a key.
    pub fn watch(&self, key: KeyBuf) {
        let mut state = self.state.lock();
        state.watched.insert(key);
        self.is_active.store(true, Ordering::Relaxed);
    }

    /// Stops reporting changes to a key.
    pub fn unwatch(&self, key: &KeyBuf) {
        let mut state = self.state.lock();
        state.watched.remove(key);
        state.changed.remove(key);
        self.is_active.store(state.is_active(), Ordering::Relaxed);
    }

    /// Takes the keys that may have changed since the last call, once there are any.
    pub fn poll_changed(&self, cx: &Context<'_>) -> Poll<HashSet<KeyBuf>> {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.has_all_changed) {
            state.changed = state.watched.clone();
        }
        if state.changed.is_empty() {
            state.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(std::mem::take(&mut state.changed))
    }

    /// Turns the log on or off. While it is on, it has every change that an earlier read has missed. Changes that arrive
    /// in a hand-off are reported at its end.
    pub fn set_logging(&self, is_on: bool) {
        let mut state = self.state.lock();
        state.log = is_on.then(|| state.log.take().unwrap_or_default());
        self.is_active.store(state.is_active(), Ordering::Relaxed);
    }

    /// Takes the contents of the log.
    pub fn take_log(&self) -> ChangeLog {
        let mut state = self.state.lock();
        state.log_len = 0;
        state.log.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Completes once the log is not empty.
    pub fn poll_logged(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.log.as_ref().is_some_and(|log| *log != ChangeLog::default()) {
            return Poll::Ready(());
        }
        state.log_reader = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Starts collecting the changes in some slots.
    pub fn watch_slots(self: &Arc<Self>, slots: SlotSet) -> SlotWatch {
        let mut state = self.state.lock();
        let number = state.slot_changes.last_key_value().map_or(0, |(number, _)| number + 1);
        state.slot_changes.insert(number, SlotChanges { slots, keys: BTreeMap::new(), len: 0, unlisted_until: None });
        self.is_active.store(true, Ordering::Relaxed);
        SlotWatch { feed: Arc::clone(self), number }
    }

    /// Starts collecting the changes to the keys of a cache, or with `None`, stops that.
    pub fn watch_cache(&self, keys: Option<CacheKeys>) {
        let mut state = self.state.lock();
        state.cache = keys.map(|keys| CacheChanges { keys, changed: Some(Vec::new()), len: 0 });
        self.is_active.store(state.is_active(), Ordering::Relaxed);
    }

    /// Takes the keys of the cache that have changed since the last call. Returns `None` if they are unknown.
    pub(crate) fn take_cache_changes(&self) -> Option<Vec<KeyBuf>> {
        let mut state = self.state.lock();
        let cache = state.cache.as_mut()?;
        cache.len = 0;
        cache.changed.replace(Vec::new())
    }

    /// Completes once keys of the cache have changed. A change of its setting only wakes the task.
    pub fn poll_cache(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        state.cache_reader = Some(cx.waker().clone());
        let has_changes =
            state.cache.as_ref().is_some_and(|it| it.changed.as_ref().is_none_or(|keys| !keys.is_empty()));
        if has_changes { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn record_cache_setting(&self) {
        self.state.lock().cache_reader.take().into_iter().for_each(Waker::wake);
    }

    /// Wakes a task at the next change of the ownership. Read the ownership after this call.
    pub fn wake_at_ownership_change(&self, cx: &Context<'_>) {
        let readers = &mut self.state.lock().ownership_readers;
        if !readers.iter().any(|reader| reader.will_wake(cx.waker())) {
            readers.push(cx.waker().clone());
        }
    }

    /// Records that a key has changed. While nobody reads the feed, this costs one load.
    #[inline]
    pub fn record(&self, key: &KeyBuf, revision: Revision) {
        self.record_name(key.space, &key.name, revision);
    }

    /// Like [`ChangeFeed::record`], for the parts of a key.
    #[inline]
    pub(super) fn record_name(&self, space: Space, name: &Bytes, revision: Revision) {
        if self.is_active.load(Ordering::Relaxed) && space.is_database() {
            self.record_for_readers(&KeyBuf::new(space, name.clone()), revision);
        }
    }

    #[inline(never)]
    fn record_for_readers(&self, key: &KeyBuf, revision: Revision) {
        let state = &mut *self.state.lock();
        state.log(Some((&key.name, revision)));
        state.slot_changes.values_mut().for_each(|changes| changes.record(&key.name, revision.instance()));
        if let Some(cache) = state.cache.as_mut().filter(|cache| cache.keys.contains(key.as_key())) {
            cache.len += key.name.len() + CHANGE_OVERHEAD;
            cache.changed.take_if(|_| cache.len > MAX_LOG_LEN);
            cache.changed.iter_mut().for_each(|changed| changed.push(key.as_key().to_buf()));
            state.cache_reader.take().into_iter().for_each(Waker::wake);
        }
        if let Some(key) = state.watched.get(key) {
            state.changed.insert(key.clone());
            state.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Records that any key may have changed.
    pub fn record_all(&self) {
        let mut state = self.state.lock();
        state.slot_changes.values_mut().for_each(|changes| changes.unlisted_until = Some(Instance::MAX));
        state.cache.iter_mut().for_each(|cache| cache.changed = None);
        state.invalidate_readers();
    }

    /// Records that the ownership has changed. Blocked clients then examine their keys again, and caches are dropped.
    pub(super) fn record_ownership(&self) {
        let mut state = self.state.lock();
        state.ownership_readers.drain(..).for_each(Waker::wake);
        state.invalidate_readers();
    }
}
