//! The scrubber, which finds corruption before a command does. A finding raises an alarm, and a member of a cluster
//! repairs the segment.

use super::{STEP, Worker};
use crate::runtime::{Job, lull};
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use std::time::{Duration, Instant};

/// The time for one pass over the archive. It can be much larger than the state, and no request depends on it.
const ARCHIVE_PASS_MS: u64 = 24 * 60 * 60 * 1000;

impl Worker {
    /// Verifies a segment's share of the archive if its turn has come. The turns follow the clock, so that restarts do
    /// not keep the later ones from being reached.
    fn scrub_archive(&mut self) {
        let engine = &self.shared.engine;
        let segments = engine.store().segment_count() as u64;
        let turn = engine.environment().clock.now_ms() / (ARCHIVE_PASS_MS / segments);
        if self.archive_turn.replace(turn).is_some_and(|last| last != turn) {
            engine.archive().scrub(SegmentId((turn % segments) as u16));
        }
    }

    /// Verifies the segments that are due, so that corruption is found while other copies exist to repair it from.
    pub(super) fn scrub(&mut self) -> Result<(), Fault> {
        let (rate, now) = (self.shared.options.scrub_bytes_per_second, Instant::now());
        // In a lull, it makes up for the steps that the thread has slept through.
        let slept = if self.shared.lull.is_on() { lull::STEP } else { Duration::ZERO };
        self.scrub_due = self.scrub_due.max(now.checked_sub(slept).unwrap_or(now));
        while rate > 0 && self.scrub_due <= now {
            self.scrub_next(rate)?;
        }
        Ok(())
    }

    fn scrub_next(&mut self, rate: u64) -> Result<(), Fault> {
        self.scrub_archive();
        let engine = &self.shared.engine;
        let segment = self.scrub_segment % engine.store().segment_count();
        self.scrub_segment = segment + 1;
        let bytes = engine.store().segment_len(segment);
        self.scrub_due += Duration::from_secs_f64(bytes as f64 / rate as f64).max(STEP);
        // Once in each pass, read the manifest that a restart would need.
        let manifest = if segment == 0 { engine.checkpoints().newest_checkpoint().map(drop) } else { Ok(()) };
        if let Err(fault @ Fault::Corrupt { .. }) = manifest {
            self.shared.report_corruption("the scrubber found corruption", fault);
        }
        match engine.maintenance().scrub(segment) {
            // The scrubber skips segments that are not installed, such as those that could not be.
            Ok(()) if engine.store().installed_count() == engine.store().segment_count() => {
                if self.shared.corruption.segment_verified(engine.store().segment_count()) {
                    self.shared.jobs.push(Job::Verified);
                }
            }
            Ok(()) => {}
            Err(fault @ Fault::Corrupt { .. }) => self.shared.report_corruption("the scrubber found corruption", fault),
            Err(fault) => return Err(fault),
        }
        Ok(())
    }
}
