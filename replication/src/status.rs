//! How the replicas of a cluster stand, as one of them sees it: for people, `INFO` and tests.

use crate::alarm::Alarm;
use crate::paxos::ReplicaId;
use serde::{Deserialize, Serialize};
use skink_engine::position::Instance;
use std::fmt;
use std::time::{Duration, Instant};

/// What a replica does in the order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It is the only one.
    Single,
    /// It gives commands their places.
    Leader,
    /// It wants to.
    Candidate,
    /// It follows a leader.
    Follower,
    /// It knows of no leader.
    Searching,
    /// It lost its disk, and has no vote before it was seeded.
    Silent,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Single => "single",
            Role::Leader => "leader",
            Role::Candidate => "candidate",
            Role::Follower => "follower",
            Role::Searching => "searching",
            Role::Silent => "silent",
        })
    }
}

/// Whether a replica can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// It answers, and is up to date but for what is under way.
    Serving,
    /// It answers, and executes what it has missed.
    CatchingUp,
    /// It fetches a checkpoint from another replica.
    Installing,
    /// It waits for room on its disk.
    DiskFull,
    /// It can't reach a majority, or who leads it.
    NoMajority,
    /// The replica that was asked has no session with it.
    Unreachable,
    /// It was told to stop, and takes no more requests.
    Stopped,
    /// It is no member any more.
    Removed,
    /// It served, and has done nothing for a second or more. It says so of itself alone, and never to other replicas.
    Stalled,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Condition::Serving => "serving",
            Condition::CatchingUp => "catching up",
            Condition::Installing => "installing",
            Condition::DiskFull => "disk full",
            Condition::NoMajority => "no majority",
            Condition::Unreachable => "unreachable",
            Condition::Stopped => "stopped",
            Condition::Removed => "removed",
            Condition::Stalled => "stalled",
        })
    }
}

/// How a replica stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Which one.
    pub replica: ReplicaId,
    /// What it does in the order.
    pub role: Role,
    /// Whether it can be used.
    pub condition: Condition,
    /// The last instance that it knows to be decided.
    pub decided: Instance,
    /// The last instance that it has executed.
    pub executed: Instance,
    /// The last instance that is in its durable log.
    pub durable: Instance,
    /// Its last durable checkpoint.
    pub checkpoint: Instance,
}

impl ReplicaStatus {
    /// Whether it serves, and another one gave it something that is in its memory alone: with its process that is gone, and
    /// comes from the others again.
    pub fn is_saving(&self) -> bool {
        // While that is so, only its checkpoint counts as durable.
        self.condition == Condition::Serving && self.durable == self.checkpoint && self.durable < self.executed
    }

    /// Its condition, or that it is saving.
    pub fn state(&self) -> String {
        if self.is_saving() { "saving".to_string() } else { self.condition.to_string() }
    }
}

/// How the replicas of a cluster stand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Who says so.
    pub own: ReplicaId,
    /// Who leads, if anybody is known to.
    pub leader: Option<ReplicaId>,
    /// Number of the membership, from 1.
    pub configuration: u32,
    /// The last instance before that membership's first.
    pub start: Instance,
    /// All members, ascending, and the one that says so if it is none; what others said last. That is a tenth of a second old, and
    /// up to three of one that hangs.
    pub replicas: Vec<ReplicaStatus>,
    /// The alarms that the other members have reported.
    pub peer_alarms: Vec<(ReplicaId, Alarm)>,
}

impl ClusterStatus {
    /// The highest instance that any of them knows to be decided.
    pub fn decided(&self) -> Instance {
        self.replicas.iter().map(|replica| replica.decided).max().unwrap_or_default()
    }

    /// How many decided instances a replica has still to execute.
    pub fn lag(&self, replica: &ReplicaStatus) -> u64 {
        self.decided().get().saturating_sub(backlog_start(replica.executed, self.start).get())
    }

    /// How the replica stands that says so.
    pub fn own(&self) -> Option<&ReplicaStatus> {
        self.replicas.iter().find(|replica| replica.replica == self.own)
    }
}

/// The instance after which a replica's backlog is counted. An empty replica gets everything up to the `start` of its membership as one snapshot,
/// which counts as one batch: most of those instances may be a restore's revision step, and were never batches.
pub(crate) fn backlog_start(executed: Instance, start: Instance) -> Instance {
    match executed {
        Instance::ZERO => Instance::new(start.get().saturating_sub(1)).unwrap_or_default(),
        executed => executed,
    }
}

/// What others said is believed for so long: a process that was stopped for a while must not tell of what was before.
const MAX_AGE: Duration = Duration::from_secs(1);

/// How the replicas stood at a moment.
#[derive(Debug)]
pub(crate) struct Told {
    at: Instant,
    status: ClusterStatus,
}

impl Told {
    pub(crate) fn now(status: ClusterStatus) -> Told {
        Told { at: Instant::now(), status }
    }

    /// The same, without those of whom nothing is known any more.
    pub(crate) fn as_of_now(&self) -> ClusterStatus {
        let mut status = self.status.clone();
        if self.at.elapsed() >= MAX_AGE {
            for replica in &mut status.replicas {
                match replica.condition {
                    _ if replica.replica != status.own => replica.condition = Condition::Unreachable,
                    // A single server executes even the longest command in one go, and there is nobody to use in its place.
                    Condition::Serving if replica.role != Role::Single => replica.condition = Condition::Stalled,
                    _ => {}
                }
            }
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::{ClusterStatus, Condition, Instance, MAX_AGE, ReplicaId, ReplicaStatus, Role, Told};

    #[test]
    fn what_was_said_long_ago_counts_no_more() {
        let replica = |number| ReplicaStatus {
            replica: ReplicaId::new(number).unwrap(),
            role: Role::Follower,
            condition: Condition::Serving,
            decided: Instance::ZERO,
            executed: Instance::ZERO,
            durable: Instance::ZERO,
            checkpoint: Instance::ZERO,
        };
        let own = ReplicaId::FIRST;
        let replicas = vec![replica(1), replica(2)];
        let status = ClusterStatus {
            own,
            leader: None,
            configuration: 1,
            start: Instance::ZERO,
            replicas,
            peer_alarms: Vec::new(),
        };
        let mut told = Told::now(status.clone());
        assert_eq!(told.as_of_now(), status);
        told.at = told.at.checked_sub(MAX_AGE).unwrap();
        let conditions: Vec<Condition> = told.as_of_now().replicas.iter().map(|replica| replica.condition).collect();
        assert_eq!(conditions, [Condition::Stalled, Condition::Unreachable]);
    }
}
