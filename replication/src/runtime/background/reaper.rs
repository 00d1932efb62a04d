//! The reaper, which runs on the leader and proposes to free the nodes of deleted collections.
//!
//! One batch is in flight at a time. It is small, so that clients hardly wait for it, unless writers add data faster
//! than it is freed. That counts as storage debt, which first makes the batches larger and then throttles the writers.

use super::STEP;
use crate::runtime::{Job, Shared};
use skink_engine::engine::OrphanCursor;
use skink_engine::error::Fault;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The records of one batch without debt, and the additional ones for each percent of debt up to 100.
const RECORDS: usize = 2000;
const RECORDS_PER_PERCENT: usize = 300;
/// Polling interval during a pass.
const SHORT_STEP: Duration = Duration::from_millis(4);
/// The search uses at most `1 / SHARE` of the thread's time, and `1 / IDLE_SHARE` while it finds nothing.
const SHARE: u32 = 2;
const IDLE_SHARE: u32 = 8;
const CORRUPTION_PAUSE: Duration = Duration::from_secs(60);

pub(super) struct Reaper {
    cursor: OrphanCursor,
    due: Instant,
    /// The batch in flight holds a clone.
    in_flight: Arc<()>,
}

impl Reaper {
    pub(super) fn new() -> Reaper {
        Reaper { cursor: OrphanCursor::default(), due: Instant::now(), in_flight: Arc::default() }
    }

    /// Returns how long the thread may sleep before the next call of [`Reaper::step`].
    pub(super) fn interval(&self) -> Duration {
        if self.cursor == OrphanCursor::default() { STEP } else { SHORT_STEP }
    }

    /// Continues the search if that is due, and proposes to reap what it finds.
    pub(super) fn step(&mut self, shared: &Shared) -> Result<(), Fault> {
        let (engine, begun) = (&shared.engine, Instant::now());
        if !shared.leads.load(Ordering::Relaxed) {
            self.cursor = OrphanCursor::default();
            engine.maintenance().stop_reaping();
            return Ok(());
        }
        if begun < self.due || Arc::strong_count(&self.in_flight) > 1 {
            return Ok(());
        }
        let limit = RECORDS + RECORDS_PER_PERCENT * usize::from(engine.debt().gauges().orphans.min(100));
        let commands = match engine.maintenance().find_orphans(&mut self.cursor, limit) {
            Err(fault @ Fault::Corrupt { .. }) => {
                shared.report_corruption("deleted collections cannot be freed", fault);
                self.due = begun + CORRUPTION_PAUSE;
                return Ok(());
            }
            commands => commands?,
        };
        let share = if commands.is_empty() { IDLE_SHARE } else { SHARE };
        self.due = begun + self.interval().max(share * begun.elapsed());
        if !commands.is_empty() {
            let in_flight = Arc::clone(&self.in_flight);
            shared.jobs.push(Job::Reap(commands, Box::new(move |_| drop(in_flight))));
        }
        Ok(())
    }
}
