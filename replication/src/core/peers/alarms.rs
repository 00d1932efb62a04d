//! The alarms that replicas report to each other, so that any one of them can show the alarms of all.

use crate::paxos::ReplicaId;
use crate::types::alarm::{Alarm, AlarmSet};
use std::collections::BTreeMap;

/// What each peer was last told, and what it last reported. Both are empty when a session begins.
#[derive(Default)]
pub(crate) struct PeerAlarms {
    sent: BTreeMap<ReplicaId, AlarmSet>,
    received: BTreeMap<ReplicaId, AlarmSet>,
}

impl PeerAlarms {
    pub(crate) fn on_connect(&mut self, peer: ReplicaId) {
        self.sent.remove(&peer);
        self.received.remove(&peer);
    }

    /// Only corruption outlasts the session: a corrupt replica restarts or stops, and the alarm explains why it
    /// is unreachable.
    pub(crate) fn on_disconnect(&mut self, peer: ReplicaId) {
        if let Some(alarms) = self.received.get_mut(&peer) {
            *alarms = alarms.iter().filter(|alarm| *alarm == Alarm::Corruption).collect();
        }
    }

    pub(crate) fn on_report(&mut self, peer: ReplicaId, alarms: AlarmSet) {
        self.received.insert(peer, alarms);
    }

    /// Returns whether `own` differs from what the peer was last told. If so, the caller must send it.
    pub(crate) fn must_send(&mut self, peer: ReplicaId, own: AlarmSet) -> bool {
        self.sent.insert(peer, own).unwrap_or_default() != own
    }

    pub(crate) fn has(&self, peer: ReplicaId, alarm: Alarm) -> bool {
        self.received.get(&peer).is_some_and(|alarms| alarms.contains(alarm))
    }

    /// The alarms of these members.
    pub(crate) fn of(&self, members: &[ReplicaId]) -> Vec<(ReplicaId, Alarm)> {
        let reports = self.received.iter().filter(|(peer, _)| members.contains(peer));
        reports.flat_map(|(peer, alarms)| alarms.iter().map(|alarm| (*peer, alarm))).collect()
    }
}
