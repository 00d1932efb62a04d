//! The change feed: tells one reader which of the keys that it watches may have changed. Another reader can get a log
//! of all changes.
//!
//! It reports effects, so a write that changes nothing, such as a pop from an empty list, wakes nobody.

use crate::key::{KeyBuf, Space};
use crate::position::Revision;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

/// The bytes of unread changes beyond which the log only says that everything may have changed.
const MAX_LOG_LEN: usize = 16 << 20;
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
}

impl State {
    fn is_active(&self) -> bool {
        !self.watched.is_empty() || self.log.is_some()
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
        if let Some(key) = state.watched.get(key) {
            state.changed.insert(key.clone());
            state.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Records that any key may have changed.
    pub fn record_all(&self) {
        let mut state = self.state.lock();
        state.has_all_changed = true;
        state.log(None);
        state.reader.take().into_iter().for_each(Waker::wake);
    }
}
