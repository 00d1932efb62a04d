//! The scrubber, which finds corruption before a command does. A finding raises an alarm, and a member of a cluster
//! repairs the segment.

use super::Worker;
use crate::runtime::Job;
use skink_engine::error::Fault;
use std::time::{Duration, Instant};

impl Worker {
    /// Verifies the next segment if one is due, so that corruption is found while other copies exist to repair it from.
    pub(super) fn scrub(&mut self) -> Result<(), Fault> {
        let rate = self.shared.options.scrub_bytes_per_second;
        if rate == 0 || Instant::now() < self.scrub_due {
            return Ok(());
        }
        let engine = &self.shared.engine;
        let segment = self.scrub_segment % engine.store().segment_count();
        self.scrub_segment = segment + 1;
        let bytes = engine.store().segment_cuts()[segment].length;
        self.scrub_due = Instant::now() + Duration::from_secs_f64(bytes as f64 / rate as f64);
        // Once in each pass, read the manifest that a restart would need.
        let manifest = if segment == 0 { engine.checkpoints().newest_checkpoint().map(drop) } else { Ok(()) };
        if let Err(fault @ Fault::Corrupt { .. }) = manifest {
            self.shared.report_corruption("the scrubber found corruption", fault);
        }
        match engine.maintenance().scrub(segment) {
            // The scrubber skips segments that are not installed, such as those that could not be.
            Ok(()) if engine.store().installed_count() == engine.store().segment_count() => {
                if self.shared.corruption.segment_verified(engine.store().segment_count()) {
                    let _ = self.shared.push(Job::Verified);
                }
            }
            Ok(()) => {}
            Err(fault @ Fault::Corrupt { .. }) => self.shared.report_corruption("the scrubber found corruption", fault),
            Err(fault) => return Err(fault),
        }
        Ok(())
    }
}
