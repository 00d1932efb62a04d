//! Disk wrappers that block the background thread before its first work, or that make only checkpoints fail.

use parking_lot::{Condvar, Mutex};
use skink_engine::env::Disk;
use skink_engine::env::sim::SimDisk;
use skink_engine::testing::watched::{Touch, watched};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Blocks the background thread until it is opened.
pub struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
    is_reached: AtomicBool,
}

impl Gate {
    pub fn closed(disk: &SimDisk) -> (Arc<dyn Disk>, Arc<Gate>) {
        let gate =
            Arc::new(Gate { is_closed: Mutex::new(true), opened: Condvar::new(), is_reached: AtomicBool::new(false) });
        let theirs = Arc::clone(&gate);
        let disk = watched(disk.clone(), move |path, touch| {
            // The thread lists the `.old` folder of obsolete files when it starts.
            let is_old = path.extension().is_some_and(|extension| extension == "old");
            if touch == Touch::List && is_old && std::thread::current().name() == Some("skink-background") {
                theirs.is_reached.store(true, Ordering::Release);
                theirs.opened.wait_while(&mut theirs.is_closed.lock(), |is_closed| *is_closed);
            }
            Ok(())
        });
        (disk, gate)
    }

    pub fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Acquire)
    }

    pub fn is_closed(&self) -> bool {
        *self.is_closed.lock()
    }

    pub fn open(&self) {
        *self.is_closed.lock() = false;
        self.opened.notify_all();
    }

    /// Returns a guard that opens the gate, so that a failing test still terminates.
    pub fn opens_when_dropped(self: &Arc<Gate>) -> impl Drop + use<> {
        Opens(Arc::clone(self))
    }
}

struct Opens(Arc<Gate>);

impl Drop for Opens {
    fn drop(&mut self) {
        self.0.open();
    }
}

/// Returns a disk on which every checkpoint fails with a full disk.
pub fn failing_checkpoints(disk: &SimDisk) -> Arc<dyn Disk> {
    watched(disk.clone(), |path, touch| match touch {
        Touch::SyncFolder if path.ends_with("segments") => Err(io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    })
}
