//! Damage that is found before a command needs what it hit: people are told, and the replica, which stops when the others can do without it.

use super::Worker;
use crate::replica::Job;
use skink_engine::error::Fault;
use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};

/// How long the same damage is not told of again.
const TELL_AGAIN: Duration = Duration::from_secs(3600);

impl Worker {
    /// Reads everything once in a while, so that damage is found while there are copies to repair it from.
    pub(super) fn scrub(&mut self) -> Result<(), Fault> {
        let rate = self.shared.options.scrub_bytes_per_second;
        if rate == 0 || Instant::now() < self.scrub_due {
            return Ok(());
        }
        let engine = &self.shared.engine;
        let segment = self.scrub_segment % engine.segment_count();
        self.scrub_segment = segment + 1;
        let bytes = engine.segment_cuts()[segment].length;
        self.scrub_due = Instant::now() + Duration::from_secs_f64(bytes as f64 / rate as f64);
        match engine.scrub(segment) {
            Ok(()) => {}
            Err(fault @ Fault::Corrupt { .. }) => self.met_damage("the scrubber found damage", fault),
            Err(fault) => return Err(fault),
        }
        Ok(())
    }

    /// Tells of damage that is new, or was not told of for long: a small state is read ten times a second.
    pub(super) fn met_damage(&mut self, what: &str, fault: Fault) {
        self.told.retain(|_, at| at.elapsed() < TELL_AGAIN);
        // What is said of a file may be different each time, while it is written to.
        let about =
            if let Fault::Corrupt { path, .. } = &fault { path.display().to_string() } else { fault.to_string() };
        let Entry::Vacant(new) = self.told.entry(format!("{what}: {about}")) else { return };
        new.insert(Instant::now());
        let advice = match self.shared.options.cluster {
            Some(_) => "an empty data directory gets everything from the other replicas",
            None => "restore from a backup before it is needed",
        };
        tracing::error!(%fault, "{what}: {advice}");
        let _ = self.shared.push(Job::Damaged(fault));
    }
}
