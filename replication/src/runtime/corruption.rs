//! Corruption found by reads and by background work: what is logged, and when the alarm ends.
//!
//! A replica of a cluster keeps the alarm until it has repaired the segment. Any server also clears it once the
//! scrubber has verified every segment since the last report, for example because the corrupt data was deleted.

use super::Replica;
use crate::types::alarm::{Alarm, Alarms};
use parking_lot::Mutex;
use skink_engine::error::Fault;
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Time before the same finding is logged again: the scrubber passes over a small state ten times a second.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct State {
    /// When each activity last logged each file.
    logged: HashMap<(&'static str, PathBuf), Instant>,
    /// Segments verified in a row since the last report.
    verified: usize,
}

/// The source of the corruption alarm.
#[derive(Default)]
pub(crate) struct Corruption(Mutex<State>);

impl Corruption {
    /// Raises the alarm for a [`Fault::Corrupt`]. Returns whether the finding is new, and so was logged.
    pub(crate) fn report(&self, activity: &'static str, fault: &Fault, alarms: &Alarms) -> bool {
        let Fault::Corrupt { path, .. } = fault else { return false };
        let mut state = self.0.lock();
        state.verified = 0;
        // Keyed by file, because the offset can change while the file is written.
        let finding = (activity, path.clone());
        if state.logged.get(&finding).is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return false;
        }
        state.logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        state.logged.insert(finding, Instant::now());
        let detail = format!("{activity}: {fault}");
        if !alarms.raise(Alarm::Corruption, detail.clone()) {
            tracing::error!("alarm {} continues: {detail}", Alarm::Corruption);
        }
        true
    }

    /// The scrubber, which visits the `segments` in turn, found one intact. Returns whether that completes a pass
    /// without any report.
    pub(crate) fn segment_verified(&self, segments: usize) -> bool {
        let mut state = self.0.lock();
        state.verified += 1;
        // One more than a full pass: the first may have been read before the report.
        let is_complete = state.verified > segments;
        if is_complete {
            *state = State::default();
        }
        is_complete
    }
}

impl Replica {
    /// Reports corruption found by a read. A member of a cluster then repairs the segment.
    pub fn on_corruption(&self, fault: &Fault) {
        if let Fault::Corrupt { path, offset, what, .. } = fault {
            self.shared.report_corruption("a read failed", Fault::corrupt(path, *offset, what));
        }
    }
}
