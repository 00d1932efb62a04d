//! Writeback: moves dirty segment data to disk without delaying the WAL, whose writes clients wait for.
//!
//! `backlog` decides how urgently data is written, `throttle` spaces the steps, `write_behind` takes them between
//! checkpoints, and `disk_cache` bounds what the disk has accepted but not flushed.

mod backlog;
mod disk_cache;
mod throttle;
mod write_behind;

pub(crate) use disk_cache::{DiskCache, MAX_UNFLUSHED};
pub(crate) use throttle::{WRITEBACK_STEP, WalLoad, WritebackThrottle};
pub(crate) use write_behind::Pacer;
pub use write_behind::WriteBehindStatus;

use crate::directory::OpenDirectory;
use crate::disk_space::DiskSpace;
use crate::env::map::POPULATE_STEP;
use crate::error::Fault;
use crate::segment::Segment;
use crate::store::Store;
use backlog::{Backlog, Load, Urgency};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use throttle::{OVERDUE_STEP, WalLoadMonitor};

/// Dirty bytes allowed across all segments. Hot keys are overwritten in place while their records are dirty.
const ALLOWANCE: u64 = 32 << 20;
/// The most steps before control returns to the caller, even if the WAL is owed no pause.
const MAX_STEPS: usize = 16;

/// How much disk bandwidth is available for compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLoad {
    /// The disk is idle.
    Idle,
    /// There is spare bandwidth, but many clients wait for the disk. Compaction tolerates 50% more dead data.
    Shared,
    /// Writeback is pending. Compaction tolerates half of all data being dead.
    Busy,
    /// Writeback is falling behind. A file is not compacted until three quarters of it are dead.
    Overloaded,
}

/// Write-behind state shared by [`Pacer`] and by checkpoints, which run on the same thread.
struct Unwritten {
    /// Dirty bytes allowed per segment.
    allowance: u64,
    backlog: Backlog,
    log: WalLoadMonitor,
}

impl Unwritten {
    /// Divides a total `allowance`, in bytes, among `segments` segments.
    fn new(segments: u16, allowance: u64) -> Unwritten {
        let allowance = (allowance / u64::from(segments)).max(POPULATE_STEP);
        Unwritten { allowance, backlog: Backlog::new(allowance * u64::from(segments)), log: WalLoadMonitor::default() }
    }
}

/// Tracks the dirty segment data and the load on the WAL, and writes the data back in steps.
pub(crate) struct Writeback {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    unwritten: Mutex<Unwritten>,
    disk_cache: Arc<DiskCache>,
    /// Whether checkpoints bypass the writeback throttle because no client waits for the WAL any more.
    is_unthrottled: AtomicBool,
}

impl Writeback {
    pub(crate) fn new(data: Arc<OpenDirectory>, store: Arc<Store>, space: Arc<DiskSpace>) -> Writeback {
        let (disk, log_files) = (Arc::clone(&data.environment.disk), Arc::clone(&data.log_files));
        let disk_cache = Arc::new(DiskCache::new(disk, log_files, data.directory.format()));
        let unwritten = Mutex::new(Unwritten::new(data.format.shape.segments, ALLOWANCE));
        Writeback { data, store, space, unwritten, disk_cache, is_unthrottled: AtomicBool::new(false) }
    }

    pub(crate) fn disk_cache(&self) -> &Arc<DiskCache> {
        &self.disk_cache
    }

    /// Disables the writeback throttle for all later checkpoints. Used at shutdown.
    pub(crate) fn disable_throttle(&self) {
        self.is_unthrottled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_unthrottled(&self) -> bool {
        self.is_unthrottled.load(Ordering::Relaxed)
    }

    /// Stops treating large WAL writes as a burst for the next second. Used during replay, whose load is sustained.
    pub(crate) fn expect_lasting_load(&self) {
        self.unwritten.lock().backlog.spend_burst(self.data.now());
    }

    /// Samples the client load on the WAL.
    pub(crate) fn wal_load(&self) -> WalLoad {
        self.unwritten.lock().log.look(&self.data.log_files, self.data.now())
    }

    /// Samples the backlog and returns how urgently it must be written.
    fn urgency(&self) -> Urgency {
        let (now, is_donor) = (self.data.now(), self.store.has_lasting_pin());
        let (bytes, segment) =
            (self.store.unwritten_bytes(), self.store.live_bytes() / self.store.segments().len() as u64);
        let Unwritten { backlog, log, .. } = &mut *self.unwritten.lock();
        let load = match log.look(&self.data.log_files, now) == WalLoad::Busy || is_donor {
            _ if self.store.is_adopting() => Load::Adoption,
            true => Load::Burst,
            false => Load::Usual,
        };
        backlog.look(bytes, segment, load, now)
    }

    /// Writes a bounded amount of overdue data, if there is any, and returns the resulting urgency.
    fn write_overdue(&self) -> Result<Urgency, Fault> {
        for _ in 0..MAX_STEPS {
            match self.urgency() {
                Urgency::Overdue => _ = self.write_step(OVERDUE_STEP)?,
                urgency => return Ok(urgency),
            }
        }
        Ok(self.urgency())
    }

    /// Writes back up to `len` bytes of the dirtiest segment and returns whether it had reached its allowance.
    ///
    /// Call it only on the checkpoint thread: the kernel reports a failed write once, so a sync on another thread would
    /// falsely succeed.
    fn write_step(&self, len: u64) -> Result<bool, Fault> {
        let allowance = self.unwritten.lock().allowance;
        let fullest = self.store.segments().iter().max_by_key(|segment| segment.unwritten());
        let fullest = fullest.filter(|segment| segment.unwritten() >= allowance);
        let Some(mut guard) = fullest.and_then(Segment::lock_installed) else { return Ok(false) };
        let (start, tail) = (guard.installed().given(), guard.installed().length());
        // Pages are populated in these units, and the kernel may only be able to write a unit as a whole.
        let end = (start + len).min(tail) / POPULATE_STEP * POPULATE_STEP;
        // A flush command may have emptied the segment before it was locked.
        if end > start
            && let Some((file, path)) = guard.installed_mut().begin_writeback(end)
        {
            drop(guard);
            self.disk_cache.write_back(file.as_ref(), &path, start, end - start)?;
        }
        Ok(true)
    }

    /// Writes overdue bytes during a checkpoint, which occupies the write-behind thread. Skips them if a shutdown or a
    /// full disk is waiting for the checkpoint.
    pub(crate) fn keep_up(&self, throttle: &mut WritebackThrottle) -> Result<DiskLoad, Fault> {
        while self.urgency() == Urgency::Overdue {
            let is_awaited = self.is_unthrottled() || self.space.is_disk_full();
            if is_awaited || !throttle.write_overdue(|| self.write_step(OVERDUE_STEP))? {
                return Ok(DiskLoad::Overloaded);
            }
        }
        Ok(DiskLoad::Busy)
    }

    /// Pauses a checkpoint's writeback if the WAL is owed a pause. See [`WritebackThrottle::pause`].
    pub(crate) fn pause_for_wal(
        &self,
        throttle: &mut WritebackThrottle,
        maintain: impl FnOnce(DiskLoad) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        throttle.pause(|throttle| self.keep_up(throttle), maintain)
    }
}
