//! The change feed: tells one reader which of the keys that it watches may have changed.
//!
//! It reports effects, so a write that changes nothing, such as a pop from an empty list, wakes nobody.

use crate::key::{KeyBuf, Space};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

/// Collects changes to watched keys. A change that a read misses is reported if the key was watched before that read.
/// Changes that arrive in a hand-off are reported at its end.
#[derive(Default)]
pub struct ChangeFeed {
    /// Whether any key is watched. Segment locks order a store before the writes that a later read misses.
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
        self.is_active.store(!state.watched.is_empty(), Ordering::Relaxed);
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

    /// Records that a key has changed. While no key is watched, this costs one load.
    #[inline]
    pub fn record(&self, key: &KeyBuf) {
        self.record_name(key.space, &key.name);
    }

    /// Like [`ChangeFeed::record`], for the parts of a key.
    #[inline]
    pub(super) fn record_name(&self, space: Space, name: &Bytes) {
        if self.is_active.load(Ordering::Relaxed) && space.is_database() {
            self.record_if_watched(&KeyBuf::new(space, name.clone()));
        }
    }

    #[inline(never)]
    fn record_if_watched(&self, key: &KeyBuf) {
        let state = &mut *self.state.lock();
        if let Some(key) = state.watched.get(key) {
            state.changed.insert(key.clone());
            state.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Records that any key may have changed.
    pub fn record_all(&self) {
        let mut state = self.state.lock();
        state.has_all_changed = true;
        state.reader.take().into_iter().for_each(Waker::wake);
    }
}
