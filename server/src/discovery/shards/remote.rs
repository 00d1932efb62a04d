//! What this server knows about another shard: its entry in the map, and the results of polling it.

use super::report::{Member, Report};
use crate::config::Shard;
use skink_engine::command::ShardState;
use skink_engine::key::slot::SlotSet;
use skink_replication::types::address::Endpoint;

/// How polling goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Contact {
    /// The first attempts are still running.
    Awaited,
    Established,
    /// All known servers have failed in a row. The text names each and its error.
    Lost(String),
}

/// Another shard of the map.
#[derive(Debug, Clone)]
pub(super) struct Remote {
    pub(super) shard: Shard,
    pub(super) contact: Contact,
    /// The last valid report. It stays in use while the shard is down.
    report: Option<Report>,
    /// Whether that report [supersedes](Report::supersedes) this cluster.
    supersedes: bool,
}

impl Remote {
    /// Returns the state for an entry of a new map. What is known of a shard among the `previous` ones is kept.
    pub(super) fn new(shard: &Shard, previous: &[Remote]) -> Remote {
        match previous.iter().find(|it| it.shard.name == shard.name && it.shard.slots == shard.slots) {
            Some(known) if known.supersedes => {
                Remote { shard: shard.clone(), contact: Contact::Awaited, ..known.clone() }
            }
            Some(known) => Remote { shard: shard.clone(), ..known.clone() },
            None => Remote { shard: shard.clone(), contact: Contact::Awaited, report: None, supersedes: false },
        }
    }

    /// Records a new report. `own` are this cluster's slots.
    pub(super) fn record(&mut self, report: Report, own: &SlotSet) {
        self.supersedes = report.supersedes(own);
        (self.report, self.contact) = (Some(report), Contact::Established);
    }

    /// Returns whether it has taken over the slots that it shares with this cluster.
    pub(super) fn supersedes(&self) -> bool {
        self.supersedes
    }

    /// Stops assuming that it has taken over any of this cluster's slots, until its next report.
    pub(super) fn forget_overlap(&mut self) {
        self.supersedes = false;
    }

    /// Returns its last known state.
    pub(super) fn state(&self) -> Option<ShardState> {
        self.report.as_ref().map(|report| report.state)
    }

    /// Returns its last known members, the primary first. Until it has answered, those are the servers in the map,
    /// which are assumed to be in the order of their replica numbers.
    pub(super) fn members(&self) -> Vec<Member> {
        let configured = (1..).zip(&self.shard.servers).map(|(replica, it)| Member { replica, address: it.endpoint() });
        self.report.as_ref().map_or_else(|| configured.collect(), |report| report.members.clone())
    }

    /// Returns the address of the first of its [members](Remote::members).
    pub(super) fn primary(&self) -> Endpoint {
        self.report.as_ref().map_or_else(|| self.shard.servers[0].endpoint(), |it| it.members[0].address.clone())
    }

    /// Returns the addresses to poll: those in the map, and then any other known members.
    pub(super) fn addresses(&self) -> Vec<Endpoint> {
        let mut addresses: Vec<_> = self.shard.servers.iter().map(|server| server.endpoint()).collect();
        for Member { address, .. } in self.members() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }
}
