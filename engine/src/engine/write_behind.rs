//! Write-behind: steadily writes appended segment data to disk, long before a checkpoint needs it.
//!
//! ```text
//! 0                                given               tail
//! |-- written back, immutable -------|-- dirty ----------|      above the allowance, the next step is written
//! ```
//!
//! Write-behind does not provide durability: startup only uses bytes that a checkpoint has synced. It limits how much a
//! checkpoint must wait for, and how much the kernel can write in one go while WAL writes queue behind it. The
//! [backlog](super::backlog) determines how urgently data is written.

use super::backlog::{Backlog, Load, Urgency};
use super::writeback_throttle::{OVERDUE_STEP, WRITEBACK_STEP, WalLoad, WalLoadMonitor, WritebackThrottle};
use super::{DiskIs, Engine};
use crate::env::map::POPULATE_STEP;
use crate::error::Fault;
use crate::segment::Segment;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Dirty bytes allowed across all segments. Hot keys are overwritten in place while their records are dirty.
pub(super) const ALLOWANCE: u64 = 32 << 20;
/// The interval for checking whether a burst has ended.
const BURST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The most steps before control returns to the caller, even if the WAL is owed no pause.
const MAX_STEPS: usize = 16;

/// Write-behind state shared by [`WriteBehind`] and by checkpoints, which run on the same thread.
pub(super) struct Unwritten {
    /// Dirty bytes allowed per segment.
    allowance: u64,
    backlog: Backlog,
    log: WalLoadMonitor,
}

impl Unwritten {
    /// Divides a total `allowance`, in bytes, among `segments` segments.
    pub(super) fn new(segments: u16, allowance: u64) -> Unwritten {
        let allowance = (allowance / u64::from(segments)).max(POPULATE_STEP);
        Unwritten { allowance, backlog: Backlog::new(allowance * u64::from(segments)), log: WalLoadMonitor::default() }
    }
}

/// Drives write-behind. Use it on the thread that runs [maintenance](Engine::maintain).
pub struct WriteBehind {
    throttle: WritebackThrottle,
    /// The end of the current pause for the WAL, by [`Clock::elapsed`](crate::env::Clock::elapsed).
    rests_until: Duration,
    removes_obsolete_files: bool,
}

/// The result of [`WriteBehind::go_on`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Behind {
    /// The delay before the next call, or `None` if there is nothing left to write.
    pub again_in: Option<Duration>,
    /// The disk load to pass to [`Engine::maintain_with`].
    pub disk_is: DiskIs,
}

impl WriteBehind {
    /// Creates the driver for `engine`.
    pub fn new(engine: &Engine) -> WriteBehind {
        WriteBehind {
            throttle: WritebackThrottle::sharing_disk_with_wal(engine, false),
            rests_until: Duration::ZERO,
            removes_obsolete_files: false,
        }
    }

    /// Makes write-behind also remove [obsolete files](Engine::remove_obsolete_file), under the same throttle: freeing
    /// a file delays the WAL just as a write does.
    pub fn take_on_obsolete_files(&mut self) {
        self.removes_obsolete_files = true;
    }

    /// Writes back some dirty data, unless writeback is paused for the WAL and nothing is overdue.
    ///
    /// # Errors
    /// A failed write is fatal, like a failed sync: the kernel may report it only once.
    pub fn go_on(&mut self, engine: &Engine) -> Result<Behind, Fault> {
        let clock = &engine.environment.clock;
        let again = |again_in, disk_is| Ok(Behind { again_in: Some(again_in), disk_is });
        let removes = self.removes_obsolete_files;
        let remove = || match removes.then(|| engine.remove_obsolete_file()) {
            Some(Err(fault)) if fault.is_transient() || fault.is_permission_denied() => Ok(false),
            result => result.unwrap_or(Ok(false)),
        };
        // During a burst or with overdue data, the throttled loop below may not run for long, so remove files here too.
        match engine.write_overdue()? {
            Urgency::Deferred => return remove().and(again(BURST_POLL_INTERVAL, DiskIs::Busy)),
            Urgency::Overdue => {
                (0..MAX_STEPS).try_for_each(|_| remove().map(drop))?;
                return again(Duration::ZERO, DiskIs::Behind);
            }
            Urgency::Due => {}
        }
        if let Some(rest) = self.rests_until.checked_sub(clock.elapsed()).filter(|rest| !rest.is_zero()) {
            return again(rest, DiskIs::Busy);
        }
        for _ in 0..MAX_STEPS {
            let has_removed = self.throttle.write(remove)?;
            if !self.throttle.write(|| engine.write_step(WRITEBACK_STEP))? && !has_removed {
                // Discard the owed pause: the WAL has the disk anyway, and hours of idle polling would add up to a long
                // one.
                self.throttle.take_turn();
                let disk_is = if engine.log_is() == WalLoad::Quiet { DiskIs::Free } else { DiskIs::Shared };
                return Ok(Behind { again_in: None, disk_is });
            }
            if let Some(turn) = self.throttle.take_turn() {
                self.rests_until = clock.elapsed() + turn;
                return again(turn, DiskIs::Busy);
            }
        }
        again(Duration::ZERO, DiskIs::Busy)
    }
}

impl Engine {
    /// Returns the number of dirty segment bytes. The WAL makes their contents recoverable.
    pub fn unwritten_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::unwritten).sum()
    }

    /// Stops treating large WAL writes as a burst for the next second. Used during replay, whose load is sustained.
    pub fn expect_lasting_load(&self) {
        self.unwritten.lock().backlog.spend_burst(self.environment.clock.elapsed());
    }

    pub(super) fn log_is(&self) -> WalLoad {
        self.unwritten.lock().log.look(&self.log_files, self.environment.clock.elapsed())
    }

    /// Samples the backlog and returns how urgently it must be written.
    pub(super) fn urgency(&self) -> Urgency {
        let (now, is_given) = (self.environment.clock.elapsed(), self.pins.is_any_lasting());
        let (bytes, segment) = (self.unwritten_bytes(), self.live_bytes() / self.segments.len() as u64);
        let Unwritten { backlog, log, .. } = &mut *self.unwritten.lock();
        let load = match log.look(&self.log_files, now) == WalLoad::Busy || is_given {
            _ if self.is_adopting.load(Ordering::Acquire) => Load::Adoption,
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
    pub(super) fn write_step(&self, len: u64) -> Result<bool, Fault> {
        let allowance = self.unwritten.lock().allowance;
        let fullest = self.segments.iter().max_by_key(|segment| segment.unwritten());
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
}

#[cfg(test)]
mod tests;
