//! The thread that measures this replica's memory and disk for [admission](crate::batch::admission).
//!
//! Trimming the heap or visiting all files would delay the replica thread, and the background thread can be busy for
//! seconds.

use super::{Shared, lull};
use crate::thread::spawn;
use skink_engine::engine::DiskSpace;
use skink_engine::env::memory;
use skink_engine::error::Fault;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(50);
/// The capacity is measured again when the free space has changed by one part in this many.
const CHANGE_PART: u64 = 8;
/// How often that is tried while files are created or removed.
const MAX_ATTEMPTS: usize = 3;

/// The running thread. Dropping this ends it.
pub(super) struct ResourceMonitor {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl ResourceMonitor {
    pub(super) fn start(shared: Arc<Shared>) -> Result<ResourceMonitor, Fault> {
        let (stop, stopped) = mpsc::channel();
        let thread = spawn("skink-resources", move || {
            let mut capacity = Capacity::default();
            // The first wait leaves the CPU and the disk to recovery.
            let pause = || if shared.lull.sleep(lull::STEP) { Duration::ZERO } else { INTERVAL };
            while stopped.recv_timeout(pause()) == Err(RecvTimeoutError::Timeout) {
                memory::maintain();
                // Capacities are only compared between members.
                let is_clustered = shared.options.cluster.is_some();
                shared
                    .admission
                    .prepare_report(|| if is_clustered { capacity.update(shared.engine.disk_space()) } else { 0 });
            }
        })?;
        Ok(ResourceMonitor { stop, thread: Some(thread) })
    }
}

impl Drop for ResourceMonitor {
    fn drop(&mut self) {
        // The thread holds the data directory, which the caller may want to reopen.
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The bytes that the data directory has or could get. Only other users of the disk change them.
#[derive(Default)]
struct Capacity {
    bytes: u64,
    /// The free bytes at that measurement, unless they changed during it.
    free: Option<u64>,
}

impl Capacity {
    fn update(&mut self, disk: &DiskSpace) -> u64 {
        let is_near =
            |one: u64, other: u64| one.abs_diff(other) <= (one / CHANGE_PART).max(disk.disk_space_reserve() / 2);
        for _ in 0..MAX_ATTEMPTS {
            let Ok(before) = disk.free_bytes() else { break };
            if self.free.is_some_and(|free| is_near(before, free)) {
                break;
            }
            let used = disk.used_bytes();
            let after = disk.free_bytes().unwrap_or(before);
            self.bytes = used.saturating_add(before.max(after));
            self.free = is_near(before, after).then_some(after);
        }
        self.bytes
    }
}
