//! Whether the cluster can do without one more replica: whichever is stopped, a majority must remain in good order.

use super::{ClusterStatus, Condition, ReplicaStatus};
use crate::paxos::ReplicaId;
use crate::types::alarm::{Alarm, AlarmSet};

/// The alarms with which a replica may be unable to vote, or may stop by itself.
const DISABLING_ALARMS: [Alarm; 5] =
    [Alarm::Corruption, Alarm::Divergence, Alarm::DiskFull, Alarm::NoQuorum, Alarm::StateLost];

/// Why the cluster cannot do without a replica now, as one line.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct QuorumRisk(pub(crate) String);

impl ClusterStatus {
    /// Checks that stopping any one replica would not interrupt the service. `own_alarms` are those of the reporting
    /// replica.
    ///
    /// # Errors
    /// It could.
    pub fn check_safe_to_stop(&self, own_alarms: AlarmSet) -> Result<(), QuorumRisk> {
        if self.own().is_some_and(|own| own.condition == Condition::Removed) {
            return Err(QuorumRisk(format!("replica {} is no longer a member; ask another one", self.own)));
        }
        let members = self.replicas.len();
        let majority = members / 2 + 1;
        let (mut reliable, mut problems) = (Vec::new(), Vec::new());
        for replica in &self.replicas {
            // The replicas that remain must reach each other, so only one end of a broken link counts.
            let is_cut = |other: &&ReplicaId| {
                [(replica.replica, **other), (**other, replica.replica)].iter().any(|it| self.peer_overdue.contains(it))
            };
            let broken_link =
                || reliable.iter().find(is_cut).map(|other| format!("has no contact with replica {other}"));
            match self.problem(replica, own_alarms).or_else(broken_link) {
                Some(problem) => problems.push(format!("replica {} {problem}", replica.replica)),
                None => reliable.push(replica.replica),
            }
        }
        if members == 1 {
            Err(QuorumRisk("there is only one replica".into()))
        } else if members == majority {
            Err(QuorumRisk(format!("a cluster of {members} needs all of its replicas")))
        } else if reliable.len() <= majority {
            Err(QuorumRisk(problems.join("; ")))
        } else if self.leader.is_none() {
            Err(QuorumRisk("no leader is known".into()))
        } else {
            Ok(())
        }
    }

    /// Describes why the cluster cannot rely on a replica, if it cannot.
    fn problem(&self, replica: &ReplicaStatus, own_alarms: AlarmSet) -> Option<String> {
        let is_active = |alarm: &Alarm| match replica.replica == self.own {
            true => own_alarms.contains(*alarm),
            false => self.peer_alarms.contains(&(replica.replica, *alarm)),
        };
        Some(match replica.condition {
            Condition::Unreachable => "is unreachable".into(),
            Condition::Stopped => "is shutting down".into(),
            Condition::Removed => "is no longer a member".into(),
            Condition::Stalled => "is stalled".into(),
            Condition::DiskFull => "has a full disk".into(),
            Condition::NoMajority => "cannot reach a majority or the leader".into(),
            Condition::Installing => "is waiting for the state from another replica".into(),
            Condition::CatchingUp => format!("is catching up (lag {})", self.lag(replica)),
            Condition::Serving if self.overdue.contains(&replica.replica) => "is not responding".into(),
            Condition::Serving if replica.is_saving() => "has not saved the state that it received yet".into(),
            Condition::Serving => format!("has the alarm {}", DISABLING_ALARMS.into_iter().find(is_active)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::cluster::status::Condition::{self, CatchingUp, DiskFull, Removed, Serving, Stopped, Unreachable};
    use crate::cluster::status::{ClusterStatus, ReplicaStatus, Role};
    use crate::paxos::ReplicaId;
    use crate::types::alarm::{Alarm, AlarmSet, Alarms};
    use skink_engine::position::Instance;

    fn id(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn cluster(conditions: &[Condition]) -> ClusterStatus {
        let at = Instance::new(9).unwrap();
        let replica = |(number, condition): (u8, &Condition)| ReplicaStatus {
            replica: id(number),
            role: Role::Follower,
            condition: *condition,
            decided: at,
            executed: if *condition == CatchingUp { Instance::new(2).unwrap() } else { at },
            durable: at,
            checkpoint: Instance::ZERO,
            debt: 0,
        };
        ClusterStatus {
            own: id(1),
            leader: Some(id(1)),
            configuration: 1,
            start: Instance::ZERO,
            replicas: (1..).zip(conditions).map(replica).collect(),
            peer_alarms: Vec::new(),
            addresses: Default::default(),
            overdue: Vec::new(),
            peer_overdue: Vec::new(),
        }
    }

    fn reason(status: &ClusterStatus) -> String {
        status.check_safe_to_stop(AlarmSet::default()).err().map(|risk| risk.0).unwrap_or_default()
    }

    #[test]
    fn a_majority_must_remain() {
        let cases: [(&[Condition], &str); 9] = [
            (&[Serving], "there is only one replica"),
            (&[Serving; 2], "a cluster of 2 needs all of its replicas"),
            (&[Serving; 3], ""),
            (&[Stopped, Serving, Serving], "replica 1 is shutting down"),
            (&[Serving, Serving, CatchingUp], "replica 3 is catching up (lag 7)"),
            (&[Serving, Serving, Serving, DiskFull], "replica 4 has a full disk"),
            (&[Serving, Serving, Serving, Serving, Unreachable], ""),
            (
                &[Serving, Stopped, Serving, Serving, Unreachable],
                "replica 2 is shutting down; replica 5 is unreachable",
            ),
            (&[Removed, Serving, Serving, Serving, Serving], "replica 1 is no longer a member; ask another one"),
        ];
        for (conditions, expected) in cases {
            assert_eq!(reason(&cluster(conditions)), expected, "{conditions:?}");
        }
    }

    #[test]
    fn serving_replica_may_be_unreliable() {
        let with = |change: fn(&mut ClusterStatus)| {
            let mut status = cluster(&[Serving; 3]);
            change(&mut status);
            reason(&status)
        };
        assert_eq!(with(|it| it.overdue.push(id(2))), "replica 2 is not responding");
        assert_eq!(with(|it| it.peer_alarms.push((id(3), Alarm::DiskFull))), "replica 3 has the alarm disk_full");
        assert_eq!(with(|it| it.peer_alarms.push((id(3), Alarm::CertificateExpiring))), "");
        assert_eq!(with(|it| it.peer_overdue.push((id(2), id(3)))), "replica 3 has no contact with replica 2");
        assert_eq!(with(|it| it.leader = None), "no leader is known");
        assert!(with(|it| it.replicas[1].durable = Instance::ZERO).starts_with("replica 2 has not saved"));
        let alarms = Alarms::default();
        alarms.update(Alarm::Corruption, Some("a bad record".to_string()));
        let checked = cluster(&[Serving; 3]).check_safe_to_stop(alarms.active());
        assert_eq!(checked.unwrap_err().0, "replica 1 has the alarm corruption");
    }
}
