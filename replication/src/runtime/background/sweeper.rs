//! The thread that searches for expired keys, and on the leader proposes to sweep them.
//!
//! It is a thread of its own because a checkpoint or a compaction takes longer the more data there is, and must not
//! delay `expired` events. Followers search too, which keeps their expiry maps exact for when they lead.

use crate::runtime::{Job, Shared};
use crate::thread::spawn;
use skink_engine::engine::{ExpiredKeys, ExpiryCursor};
use skink_engine::error::Fault;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The shortest pause between two searches.
const PAUSE: Duration = Duration::from_millis(50);
/// A search ends after this time. With its pause, it takes at most a third of the thread's time, or of the disk's.
const SEARCH_TIME: Duration = Duration::from_millis(25);
const PAUSE_FACTOR: u32 = 2;
/// A search also ends once it has found this many keys.
const SEARCH_KEYS: usize = 16_000;
/// Maximum keys in one batch of sweeps.
const SWEEP_KEYS: usize = 500;

/// A handle for stopping the thread.
pub(super) struct Sweeper {
    /// The thread exits when this is dropped.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Sweeper {
    pub(super) fn start(shared: Arc<Shared>) -> Result<Sweeper, Fault> {
        let (running, stop) = channel();
        Ok(Sweeper { running, thread: spawn("skink-expiry", move || run(&shared, &stop))? })
    }

    /// Fails if the thread has died.
    pub(super) fn check(&self) -> Result<(), Fault> {
        match self.thread.is_finished() {
            true => Err(Fault::Bug("the expiry thread panicked on a broken invariant; see the message above".into())),
            false => Ok(()),
        }
    }

    pub(super) fn stop(self) {
        drop(self.running);
        // A panic has already been printed.
        let _ = self.thread.join();
    }
}

fn run(shared: &Shared, stop: &Receiver<()>) {
    let (mut cursor, mut pause) = (ExpiryCursor::default(), PAUSE);
    while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let (begun, leads) = (Instant::now(), shared.leads.load(Ordering::Relaxed));
        // A follower that recovers needs its disk for that.
        if leads || shared.statistics.is_ready.load(Ordering::Relaxed) {
            // The sweep rechecks each key at its ordered time; the local clock only selects candidates.
            let now_ms = shared.engine.environment().clock.now_ms();
            let continues = |found: &ExpiredKeys| found.count() < SEARCH_KEYS && begun.elapsed() < SEARCH_TIME;
            let found = shared.engine.maintenance().expired_keys(&mut cursor, now_ms, continues);
            if leads {
                propose(shared, found);
            }
        }
        pause = PAUSE.max(PAUSE_FACTOR * begun.elapsed());
        sleep_through_lull(shared);
    }
}

/// Sleeps for as long as no write comes and no key is about to expire.
fn sleep_through_lull(shared: &Shared) {
    if shared.lull.is_on() {
        let due_ms = shared.engine.maintenance().next_expiry_ms();
        let left = || Duration::from_millis(due_ms.saturating_sub(shared.engine.environment().clock.now_ms()));
        while left() > PAUSE && shared.lull.sleep(left().saturating_sub(PAUSE)) {}
    }
}

/// Proposes to remove those of the keys and fields that have expired.
pub(super) fn propose(shared: &Shared, found: ExpiredKeys) {
    for sweeps in found.into_sweeps().chunks(SWEEP_KEYS) {
        shared.jobs.push(Job::Sweep(sweeps.to_vec()));
    }
}
