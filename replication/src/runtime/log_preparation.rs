//! The thread that preallocates the next WAL file.
//!
//! This needs its own thread: under load the WAL fills about one file per second, while a checkpoint or a compaction
//! can occupy the background thread for longer. Writes to an unprepared file also wait for the file system.

use crate::runtime::Shared;
use crate::thread::spawn;
use skink_engine::error::Fault;
use skink_engine::position::LogPosition;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

/// Maximum time to wait for a wake-up; also the retry interval on a full disk.
const PREPARATION_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks for the end of replay.
const OLD_STEP: Duration = Duration::from_millis(20);

/// A handle for waking and joining the preallocation thread.
pub(crate) struct LogPreparation {
    thread: JoinHandle<Result<(), Fault>>,
}

impl LogPreparation {
    pub(crate) fn start(shared: Arc<Shared>) -> Result<LogPreparation, Fault> {
        let thread = spawn("skink-log-files", move || {
            let result = run(&shared);
            if let Err(fault) = &result {
                tracing::error!(%fault, "cannot create the next WAL file");
                shared.must_stop.store(true, Ordering::Release);
                shared.jobs.wake_up();
            }
            result
        })?;
        Ok(LogPreparation { thread })
    }

    /// Wakes the thread because the WAL has moved to another file or the replica is stopping.
    pub(crate) fn wake(&self) {
        self.thread.thread().unpark();
    }

    /// Waits for the thread to exit, which it does once `must_stop` is set.
    pub(crate) fn join(self) -> Result<(), Fault> {
        self.wake();
        self.thread
            .join()
            .unwrap_or_else(|_| Err(Fault::Bug("the WAL preallocation thread panicked on a broken invariant".into())))
    }
}

fn run(shared: &Shared) -> Result<(), Fault> {
    while !shared.must_stop.load(Ordering::Acquire) {
        // A standalone server leaves the free space to the old commands until replay is complete.
        if shared.options.cluster.is_none() && !shared.is_current.load(Ordering::Acquire) {
            std::thread::park_timeout(OLD_STEP);
            continue;
        }
        let next = LogPosition::new(shared.next_wal_file.load(Ordering::Acquire));
        let engine = &shared.engine;
        let files = engine.log_files();
        let room = if files.needs_space(next) { engine.disk_space().check_disk_space_for_log_file() } else { Ok(()) };
        match room.and_then(|()| files.prepare(next)) {
            // A nearly full disk only postpones preallocation: the writer creates the file itself, or rejects what does
            // not fit. Creating it here would take the space needed by accepted writes that are not yet executed.
            Err(fault) if !fault.is_transient() => return Err(fault),
            _ => {}
        }
        std::thread::park_timeout(PREPARATION_INTERVAL);
    }
    Ok(())
}
