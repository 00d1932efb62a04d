//! Whether the other members can do without this replica's files, according to their latest answers.
//!
//! A quorum of the newest configuration must be [reliable](crate::node::Node::is_reliable) without this replica. It
//! overlaps every quorum that this replica was part of, so it has every decided entry, and it can decide the barrier.

use crate::cluster::bootstrap::{Announcement, Found};
use crate::cluster::status::QuorumRisk;
use crate::paxos::{Configuration, FOUNDERS_INCARNATION, ReplicaId};
use skink_engine::directory::manifest::Shape;
use std::collections::BTreeMap;
use std::time::Duration;

/// An answer counts for this long after its question. With TLS, it takes four round trips.
const MAX_AGE: Duration = Duration::from_secs(2);

/// A peer's answer to a discovery that this replica has started.
#[derive(Debug, Clone)]
pub struct Report {
    /// The peer's announcement.
    pub announcement: Announcement,
    /// Whether the peer is reliable.
    pub is_reliable: bool,
    /// A time of the monotonic clock that precedes the question.
    pub asked: Duration,
}

/// The latest answer of each peer.
pub(super) struct Survey {
    own: ReplicaId,
    shape: Shape,
    configuration: Option<Configuration>,
    reports: BTreeMap<ReplicaId, Report>,
}

impl Survey {
    pub(super) fn new(own: ReplicaId, shape: Shape, configuration: Option<Configuration>) -> Survey {
        Survey { own, shape, configuration, reports: BTreeMap::new() }
    }

    pub(super) fn configuration(&self) -> Option<&Configuration> {
        self.configuration.as_ref()
    }

    fn is_same_cluster(&self, announcement: &Announcement) -> bool {
        announcement.founding.as_ref().is_some_and(|it| (it.cluster, it.seed) == (self.shape.cluster, self.shape.seed))
    }

    pub(super) fn heard(&mut self, peer: ReplicaId, report: Report) {
        let announced = report.announcement.members_in_force().filter(|_| self.is_same_cluster(&report.announcement));
        self.configuration = self.configuration.take().into_iter().chain(announced).max_by_key(Configuration::id);
        self.reports.insert(peer, report);
    }

    /// Returns the cluster to join, or why the rebuild must wait.
    pub(super) fn permission(&self, now: Duration) -> Result<Found, QuorumRisk> {
        let own = self.own;
        let configuration =
            self.configuration.as_ref().ok_or(QuorumRisk("no member of its cluster has answered".into()))?;
        if !configuration.has_member(own) {
            return Err(QuorumRisk(format!("replica {own} is no longer a member")));
        }
        if !configuration.can_spare_a_member() {
            return Err(QuorumRisk(format!("a cluster of {} has no quorum without it", configuration.members().len())));
        }
        let (mut reliable, mut problems) = (Vec::new(), Vec::new());
        for member in configuration.members().iter().filter(|member| **member != own) {
            match self.check(*member, configuration, now) {
                Ok(announcement) => reliable.push(announcement),
                Err(problem) => problems.push(format!("replica {member} {problem}")),
            }
        }
        let founding = reliable.first().and_then(|it| it.founding.clone());
        let founding = founding
            .filter(|_| reliable.len() >= configuration.majority())
            .ok_or(QuorumRisk(problems.join(", and ")))?;
        let known = reliable.iter().flat_map(|it| &it.incarnations).filter(|(replica, _)| *replica == own);
        let last_incarnation = known.map(|(_, incarnation)| *incarnation).fold(FOUNDERS_INCARNATION, Ord::max);
        Ok(Found { founding, configuration: configuration.clone(), log_file_len: None, last_incarnation })
    }

    /// Returns a member's announcement, or why the rebuild cannot rely on that member.
    fn check(&self, member: ReplicaId, newest: &Configuration, now: Duration) -> Result<&Announcement, &'static str> {
        let report = self.reports.get(&member).filter(|report| now.saturating_sub(report.asked) <= MAX_AGE);
        let Report { announcement, is_reliable, .. } = report.ok_or("is down, or is damaged too")?;
        let is_current = announcement.configuration.as_ref().is_some_and(|it| it.id() == newest.id());
        match is_reliable {
            _ if announcement.founding.is_none() => Err("has an empty data directory"),
            _ if !self.is_same_cluster(announcement) => Err("belongs to another cluster"),
            true if is_current => Ok(announcement),
            _ => Err("is not ready"),
        }
    }
}
