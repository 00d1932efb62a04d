//! The latest vitals of each replica, which the replicas send each other every second.

use crate::statement::show::Vitals;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skink_replication::paxos::ReplicaId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// An older report no longer describes its replica.
const MAX_AGE: Duration = Duration::from_secs(5);

/// What a replica tells its peers for their operators. Nothing that clients see depends on it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) vitals: Vitals,
    /// When the last backup of any replica finished, as far as it knows, in milliseconds since 1970.
    pub(crate) last_backup_ms: Option<u64>,
}

/// The latest report of each replica, including this one.
#[derive(Default)]
pub(crate) struct Reports(Mutex<BTreeMap<ReplicaId, (Instant, Report)>>);

impl Reports {
    pub(crate) fn record(&self, replica: ReplicaId, report: Report) {
        self.0.lock().insert(replica, (Instant::now(), report));
    }

    /// Returns a replica's report, if it is recent.
    pub(crate) fn of(&self, replica: ReplicaId) -> Option<Report> {
        self.0.lock().get(&replica).filter(|(received, _)| received.elapsed() < MAX_AGE).map(|(_, report)| *report)
    }
}
