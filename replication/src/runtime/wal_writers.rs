//! Chooses who performs a WAL write: the thread that runs the node, or one of the writer threads.
//!
//! Passing a write to another thread and back takes two wake-ups, which cost throughput on a disk whose syncs take
//! little longer than those. On any slower disk, the node has better things to do than to wait.

use crate::thread::spawn;
use parking_lot::{Condvar, Mutex};
use skink_engine::env::Clock;
use skink_engine::wal::{CompletedWrite, MAX_WRITES_IN_FLIGHT, PendingWrite};
use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// A write that takes this long is slow.
const SLOW_WRITE: Duration = Duration::from_micros(400);
/// A write of more bytes than this is slow on any disk.
const MAX_FAST_LEN: usize = 1 << 20;
/// `slowness` counts up to this. The disk is slow in the upper half.
const MAX_SLOWNESS: u8 = 16;
/// One write that takes this long makes the disk slow, because a hiccup is often followed by others.
const HICCUP: Duration = Duration::from_millis(20);

/// A performed write, and the time that it has taken.
pub(super) type Completion = (CompletedWrite, Duration);

/// Makes the node take a completion. It runs on a writer thread.
pub(super) type Wake = Arc<dyn Fn() + Send + Sync>;

/// The writer threads, which start with the first write that they get.
pub(super) struct WalWriters {
    queues: Arc<Queues>,
    threads: Vec<JoinHandle<()>>,
    pub(super) wake: Wake,
    /// The writes that the threads have been given, and whose completions have not been taken.
    delegated: usize,
    /// Rises with each slow write, and falls with each fast one.
    slowness: u8,
}

struct Queues {
    clock: Arc<dyn Clock>,
    /// `None` tells the threads to exit.
    waiting: Mutex<Option<VecDeque<PendingWrite>>>,
    has_waiting: Condvar,
    completed: Mutex<VecDeque<Completion>>,
    has_completed: Condvar,
}

impl WalWriters {
    pub(super) fn new(clock: Arc<dyn Clock>, wake: Wake) -> WalWriters {
        let (waiting, completed) = (Mutex::new(Some(VecDeque::new())), Mutex::default());
        let queues = Queues { clock, waiting, has_waiting: Condvar::new(), completed, has_completed: Condvar::new() };
        WalWriters { queues: Arc::new(queues), threads: Vec::new(), wake, delegated: 0, slowness: 0 }
    }

    /// Passes a write to a writer thread, unless the caller `may_block` and had better perform it. Returns the write in
    /// that case, and if no thread can be started.
    pub(super) fn delegate(&mut self, write: PendingWrite, may_block: bool) -> Option<PendingWrite> {
        let is_fast = self.slowness <= MAX_SLOWNESS / 2 && write.summary().len <= MAX_FAST_LEN;
        if may_block && is_fast && self.delegated == 0 {
            return Some(write);
        }
        if self.threads.len() <= self.delegated && self.threads.len() < MAX_WRITES_IN_FLIGHT {
            let (queues, wake) = (Arc::clone(&self.queues), Arc::clone(&self.wake));
            self.threads.extend(spawn("skink-wal", move || queues.serve(&*wake)));
        }
        if self.threads.is_empty() {
            return Some(write);
        }
        self.delegated += 1;
        if let Some(waiting) = &mut *self.queues.waiting.lock() {
            waiting.push_back(write);
        }
        self.queues.has_waiting.notify_one();
        None
    }

    /// Performs a write on this thread.
    pub(super) fn perform(&mut self, write: PendingWrite) -> Completion {
        let completion = self.queues.perform(write);
        self.note_duration(completion.1);
        completion
    }

    /// Returns whether a thread has a write whose completion has not been taken.
    pub(super) fn is_busy(&self) -> bool {
        self.delegated > 0
    }

    pub(super) fn has_completion(&self) -> bool {
        self.is_busy() && !self.queues.completed.lock().is_empty()
    }

    /// Returns a write that a thread has performed. With `waits`, it blocks for one unless no thread has any.
    pub(super) fn take_completion(&mut self, waits: bool) -> Option<Completion> {
        let mut completed = self.is_busy().then(|| self.queues.completed.lock())?;
        self.queues.has_completed.wait_while(&mut completed, |completed| waits && completed.is_empty());
        let completion = completed.pop_front()?;
        drop(completed);
        self.delegated -= 1;
        self.note_duration(completion.1);
        Some(completion)
    }

    fn note_duration(&mut self, duration: Duration) {
        self.slowness = match duration {
            _ if duration >= HICCUP => MAX_SLOWNESS,
            _ if duration >= SLOW_WRITE => (self.slowness + 1).min(MAX_SLOWNESS),
            _ => self.slowness.saturating_sub(1),
        };
    }
}

impl Drop for WalWriters {
    /// Waits for the writes that have begun. One that landed after a restart in this process would damage the WAL.
    fn drop(&mut self) {
        *self.queues.waiting.lock() = None;
        self.queues.has_waiting.notify_all();
        for thread in self.threads.drain(..) {
            // A panic has already been printed.
            let _ = thread.join();
        }
    }
}

impl Queues {
    fn perform(&self, write: PendingWrite) -> Completion {
        let began = self.clock.elapsed();
        (write.perform(), self.clock.elapsed().saturating_sub(began))
    }

    fn serve(&self, wake: &dyn Fn()) {
        while let Some(write) = self.next_write() {
            let completion = self.perform(write);
            self.completed.lock().push_back(completion);
            self.has_completed.notify_one();
            wake();
        }
    }

    fn next_write(&self) -> Option<PendingWrite> {
        let mut waiting = self.waiting.lock();
        self.has_waiting.wait_while(&mut waiting, |waiting| waiting.as_ref().is_some_and(VecDeque::is_empty));
        waiting.as_mut()?.pop_front()
    }
}
