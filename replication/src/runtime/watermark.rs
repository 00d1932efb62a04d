//! The thread that records the WAL's watermark, by which startup recognizes a WAL that has lost its end.
//!
//! In a cluster, it also notices a WAL file that is deleted or truncated while it is written. It has no other work,
//! because any delay widens the window in which such a loss goes unnoticed.

use crate::runtime::Shared;
use crate::thread::spawn;
use skink_engine::error::Fault;
use skink_engine::wal::WatermarkWriter;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The shortest pause between two writes.
const INTERVAL: Duration = Duration::from_millis(200);
/// A pause lasts this many times as long as the write before it, so that a slow disk remains the WAL's.
const PAUSE_FACTOR: u32 = 10;
/// The longest pause: one stalled write says little about the next.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// A handle for joining the thread.
pub(super) struct WatermarkThread(JoinHandle<Result<(), Fault>>);

impl WatermarkThread {
    pub(super) fn start(shared: Arc<Shared>) -> Result<WatermarkThread, Fault> {
        let thread = spawn("skink-watermark", move || {
            run(&shared).inspect_err(|_| {
                shared.must_stop.store(true, Ordering::Release);
                shared.jobs.wake_up();
            })
        });
        thread.map(WatermarkThread)
    }

    /// Waits for the thread, which records the watermark once more and exits when `must_stop` is set.
    pub(super) fn join(self) -> Result<(), Fault> {
        self.0.thread().unpark();
        self.0.join().unwrap_or_else(|_| Err(Fault::Bug("the watermark thread panicked on a broken invariant".into())))
    }
}

fn run(shared: &Shared) -> Result<(), Fault> {
    let files = shared.engine.log_files();
    let mut writer = WatermarkWriter::new(Arc::clone(files));
    let (mut pause, mut is_failing) = (INTERVAL, false);
    loop {
        std::thread::park_timeout(pause);
        let (is_last, began) = (shared.must_stop.load(Ordering::Acquire), Instant::now());
        // Without peers to rebuild from, it is better to go on: the next checkpoint may make the file obsolete.
        let can_rebuild = || shared.cluster_status.lock().current().replicas.len() > 2;
        let check = |is_raised| if is_raised && can_rebuild() { files.check_active_file() } else { Ok(()) };
        match writer.advance().and_then(check) {
            Ok(()) => is_failing = false,
            Err(fault @ (Fault::Io { is_sync: true, .. } | Fault::Corrupt { .. })) => return Err(fault),
            // Nothing relies on a watermark that was not recorded.
            Err(_) if is_failing => {}
            Err(fault) => {
                is_failing = true;
                tracing::warn!(fault = fault.without_advice(), "cannot record the end of the WAL; trying again");
            }
        }
        if is_last {
            return Ok(());
        }
        pause = (began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_PAUSE);
    }
}
