//! Write-behind: what is appended to segments goes to the disk steadily, long before a checkpoint needs it
//! (`docs/decisions/0034-write-behind.md`).
//!
//! ```text
//! 0                                given               tail
//! |-- with the disk, never changed --|-- in memory alone --|      longer than its allowance: the next step is written
//! ```
//!
//! It promises nothing: a start uses no byte that a checkpoint has not synced. It keeps small what a checkpoint has to wait for, and what the
//! system writes all at once when it finds that time has come, with the log's writes behind it. How soon it is written says the [backlog](super::backlog).

use super::backlog::{Backlog, Load, Urgency};
use super::pace::{LogIs, LogWatch, OVERDUE_STEP, Pace, WRITEBACK_STEP};
use super::{DiskIs, Engine};
use crate::env::map::POPULATE_STEP;
use crate::error::Fault;
use crate::segment::Segment;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Bytes of all segments together that may stay in memory alone. Keys that are written again and again are overwritten there.
pub(super) const ALLOWANCE: u64 = 32 << 20;
/// Time after which it is looked again whether a burst is over.
const BURST_LOOK: Duration = Duration::from_millis(20);
/// Steps after which whoever calls has a turn, though the log wants none.
const MAX_STEPS: usize = 16;

/// What the engine keeps for whoever writes behind: [`WriteBehind`], and a checkpoint while it takes that one's thread.
pub(super) struct Unwritten {
    /// Bytes that one segment may keep.
    allowance: u64,
    backlog: Backlog,
    log: LogWatch,
}

impl Unwritten {
    /// Of so many segments, which may keep so many bytes together.
    pub(super) fn new(segments: u16, allowance: u64) -> Unwritten {
        let allowance = (allowance / u64::from(segments)).max(POPULATE_STEP);
        Unwritten { allowance, backlog: Backlog::new(allowance * u64::from(segments)), log: LogWatch::default() }
    }
}

/// Where writing behind stands. For the one thread that does [maintenance](Engine::maintain).
pub struct WriteBehind {
    pace: Pace,
    /// Until then the disk is the log's, by [`Clock::elapsed`](crate::env::Clock::elapsed).
    rests_until: Duration,
    removes_leftovers: bool,
}

/// What [`WriteBehind::go_on`] leaves to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Behind {
    /// Time after which to call again; `None` if all is written that is to be.
    pub again_in: Option<Duration>,
    /// For [`Engine::maintain_with`].
    pub disk_is: DiskIs,
}

impl WriteBehind {
    /// For this engine.
    pub fn new(engine: &Engine) -> WriteBehind {
        WriteBehind { pace: Pace::beside_the_log(engine, false), rests_until: Duration::ZERO, removes_leftovers: false }
    }

    /// From now on its turns on the disk are for [leftovers](Engine::remove_leftover), too: to free a file keeps the log waiting as a write does.
    pub fn take_on_leftovers(&mut self) {
        self.removes_leftovers = true;
    }

    /// Writes some, unless it is the log's turn and nothing is overdue.
    ///
    /// # Errors
    /// A failed write, which is as final as a failed sync, since the system may tell of it only once: stop.
    pub fn go_on(&mut self, engine: &Engine) -> Result<Behind, Fault> {
        let clock = &engine.environment.clock;
        let again = |again_in, disk_is| Ok(Behind { again_in: Some(again_in), disk_is });
        let removes = self.removes_leftovers;
        let remove = || match removes.then(|| engine.remove_leftover()) {
            Some(Err(fault)) if fault.is_transient() || fault.is_permission_denied() => Ok(false),
            result => result.unwrap_or(Ok(false)),
        };
        // In a burst, or with something overdue, there may be no turns for long.
        match engine.write_overdue()? {
            Urgency::PutOff => return remove().and(again(BURST_LOOK, DiskIs::Busy)),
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
            let has_removed = self.pace.write(remove)?;
            if !self.pace.write(|| engine.write_step(WRITEBACK_STEP))? && !has_removed {
                // The log has the disk anyway. Hours of looking in vain would add up to one long rest.
                self.pace.take_turn();
                let disk_is = if engine.log_is() == LogIs::Quiet { DiskIs::Free } else { DiskIs::Shared };
                return Ok(Behind { again_in: None, disk_is });
            }
            if let Some(turn) = self.pace.take_turn() {
                self.rests_until = clock.elapsed() + turn;
                return again(turn, DiskIs::Busy);
            }
        }
        again(Duration::ZERO, DiskIs::Busy)
    }
}

impl Engine {
    /// Bytes of segments that are in memory alone; the log has what is in them.
    pub fn unwritten_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::unwritten).sum()
    }

    /// Long writes to the log are no burst for the next second: those of a replay go on until it is over.
    pub fn expect_lasting_load(&self) {
        self.unwritten.lock().backlog.spend_burst(self.environment.clock.elapsed());
    }

    pub(super) fn log_is(&self) -> LogIs {
        self.unwritten.lock().log.look(&self.log_files, self.environment.clock.elapsed())
    }

    /// How soon the backlog is to be written, as it stands now.
    pub(super) fn urgency(&self) -> Urgency {
        let (now, is_given) = (self.environment.clock.elapsed(), self.pins.is_any_lasting());
        let (bytes, segment) = (self.unwritten_bytes(), self.live_bytes() / self.segments.len() as u64);
        let Unwritten { backlog, log, .. } = &mut *self.unwritten.lock();
        let load = match log.look(&self.log_files, now) == LogIs::Busy || is_given {
            _ if self.is_adopting.load(Ordering::Acquire) => Load::Adoption,
            true => Load::Burst,
            false => Load::Usual,
        };
        backlog.look(bytes, segment, load, now)
    }

    /// Writes some of what is overdue, if anything is; answers with how it stands then.
    fn write_overdue(&self) -> Result<Urgency, Fault> {
        for _ in 0..MAX_STEPS {
            match self.urgency() {
                Urgency::Overdue => _ = self.write_step(OVERDUE_STEP)?,
                urgency => return Ok(urgency),
            }
        }
        Ok(self.urgency())
    }

    /// Writes up to so many bytes of the segment that keeps the most; whether that was too much. Only for the thread that makes checkpoints: the system
    /// tells of a failed write once, and a sync in another thread would say that all is well.
    pub(super) fn write_step(&self, len: u64) -> Result<bool, Fault> {
        let allowance = self.unwritten.lock().allowance;
        let fullest = self.segments.iter().max_by_key(|segment| segment.unwritten());
        let fullest = fullest.filter(|segment| segment.unwritten() >= allowance);
        let Some(mut guard) = fullest.and_then(Segment::lock_installed) else { return Ok(false) };
        let (start, tail) = (guard.installed().given(), guard.installed().length());
        // Pages are made in such pieces, and the system may write a piece as a whole only.
        let end = (start + len).min(tail) / POPULATE_STEP * POPULATE_STEP;
        // A flush may have come in between.
        if end > start
            && let Some((file, path)) = guard.installed_mut().give_to_disk(end)
        {
            drop(guard);
            self.disk_cache.write_back(file.as_ref(), &path, start, end - start)?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
