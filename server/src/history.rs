//! The event history: what happened to this replica, and who ran which administrative command.
//!
//! ```text
//! connections, Monitor --record--> Events (in memory, bounded) --skink-history--> Store (sled)
//!                                     '--> SHOW HISTORY, the console
//! ```
//!
//! Recording and reading touch only memory, so a slow, full or failing disk delays nobody. Nothing that safety depends
//! on is kept here: a crash loses the last moments, and a corrupt store is set aside.

mod event;
mod monitor;
mod store;

pub(crate) use event::{Actor, Event, Kind};
pub(crate) use monitor::Monitor;

use event::Events;
use parking_lot::{Condvar, Mutex};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use store::Store;

/// Delay before the store is opened, which keeps its reads and syncs away from the first requests.
const OPEN_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval between saves, which bounds the syncs that a flood of events causes.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between attempts while the disk is full or failing.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a reader waits for the stored events, and shutdown for the last save.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    /// The stored events have not been read yet.
    #[default]
    Loading,
    Running,
    /// The server is stopping, and waits for the last save.
    Closing,
    /// Nothing more is saved.
    Closed,
}

#[derive(Default)]
struct State {
    events: Events,
    phase: Phase,
    has_unsaved: bool,
}

/// The recent events of this replica.
#[derive(Default)]
pub(crate) struct History {
    state: Mutex<State>,
    changed: Condvar,
}

impl History {
    /// Starts the thread that loads and saves the history in `folder`. Does not touch the disk.
    pub(crate) fn open(folder: PathBuf) -> Arc<History> {
        let history = Arc::new(History::default());
        let saved = Arc::clone(&history);
        if let Err(error) = std::thread::Builder::new().name("skink-history".into()).spawn(move || saved.run(&folder)) {
            tracing::warn!(%error, "cannot start a thread; the event history is kept only in memory");
            history.state.lock().phase = Phase::Closed;
        }
        history
    }

    /// Adds an event. Never waits for the disk.
    pub(crate) fn record(&self, event: Event) {
        let mut state = self.state.lock();
        state.events.push(event);
        if !std::mem::replace(&mut state.has_unsaved, true) {
            self.changed.notify_all();
        }
    }

    /// Adds those of `events` that neither this process nor an earlier one has recorded. Returns `false`, and adds
    /// none, while that is not known yet.
    fn record_once(&self, events: impl Iterator<Item = Event>) -> bool {
        let state = self.state.lock();
        if state.phase == Phase::Loading {
            return false;
        }
        let new: Vec<Event> = events.filter(|event| !state.events.has_had(event)).collect();
        drop(state);
        new.into_iter().for_each(|event| self.record(event));
        true
    }

    /// Returns the latest `limit` events, newest first.
    pub(crate) fn latest(&self, limit: usize) -> Vec<Arc<Event>> {
        let events = self.state.lock().events.newest_of_each_series(limit);
        events.into_values().rev().take(limit).collect()
    }

    /// Returns when the latest event of a kind and without a user happened, in milliseconds since 1970.
    pub(crate) fn latest_time_ms(&self, kind: Kind) -> Option<u64> {
        self.state.lock().events.latest_time_ms(kind)
    }

    /// Returns whether the stored events have been read.
    pub(crate) fn is_loaded(&self) -> bool {
        self.state.lock().phase != Phase::Loading
    }

    /// Waits until the stored events have been read. Returns `false` on a timeout.
    pub(crate) async fn loaded(&self) -> bool {
        let began = Instant::now();
        while !self.is_loaded() {
            if began.elapsed() > DISK_TIMEOUT {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        true
    }

    /// Saves the remaining events, unless the disk is too slow.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        if state.phase != Phase::Closed {
            state.phase = Phase::Closing;
            self.changed.notify_all();
            self.changed.wait_while_for(&mut state, |state| state.phase != Phase::Closed, DISK_TIMEOUT);
        }
    }

    fn run(&self, folder: &Path) {
        store::act_as_owner(folder);
        self.pause(OPEN_DELAY);
        let (mut store, mut is_failing) = (None, false);
        loop {
            let is_last = self.state.lock().phase == Phase::Closing;
            let result = self.save(&mut store, folder);
            match &result {
                Ok(()) if is_failing => tracing::info!("the event history is being saved again"),
                Err(error) if !is_failing => {
                    tracing::warn!(%error, folder = %folder.display(), "the event history is kept only in memory");
                    self.record(Event::new(Kind::Server, format_args!("the history cannot use the disk: {error}")));
                }
                _ => {}
            }
            is_failing = result.is_err();
            if is_last {
                break;
            }
            self.pause(if is_failing { RETRY_INTERVAL } else { SAVE_INTERVAL });
            let is_idle = |state: &mut State| !is_failing && !state.has_unsaved && state.phase != Phase::Closing;
            self.changed.wait_while(&mut self.state.lock(), is_idle);
        }
        drop(store);
        self.state.lock().phase = Phase::Closed;
        self.changed.notify_all();
    }

    /// Saves the events, after loading the stored ones if that has not succeeded yet.
    fn save(&self, store: &mut Option<Store>, folder: &Path) -> Result<(), store::Error> {
        let store = match store {
            Some(store) => store,
            None => {
                let opened = Store::open(folder);
                let mut state = self.state.lock();
                if state.phase == Phase::Loading {
                    state.phase = Phase::Running;
                }
                let (opened, stored) = opened?;
                state.events.prepend(stored);
                store.insert(opened)
            }
        };
        let mut state = self.state.lock();
        state.has_unsaved = false;
        let events = state.events.newest_of_each_series(usize::MAX);
        drop(state);
        store.save(&events)
    }

    /// Sleeps, unless the history is being closed.
    fn pause(&self, duration: Duration) {
        self.changed.wait_while_for(&mut self.state.lock(), |state| state.phase != Phase::Closing, duration);
    }
}
