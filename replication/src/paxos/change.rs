//! Membership changes and their preconditions (rule 15).
//!
//! Changes happen one at a time and add or remove a single replica, so that every quorum of the old members intersects
//! every quorum of the new ones.

use super::configuration::{Configuration, MAX_ADDRESS_LEN, ReplicaId};
use super::frame::StopSign;
use serde::{Deserialize, Serialize};
use std::fmt;
use thiserror::Error;

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a replica.
    Add {
        /// The replica's id.
        replica: ReplicaId,
        /// The replica's peer address, as `HOST:PORT`.
        address: String,
    },
    /// Removes a replica.
    Remove {
        /// The replica's id.
        replica: ReplicaId,
    },
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipChange::Add { replica, address } => write!(f, "add replica {replica} at {address}"),
            MembershipChange::Remove { replica } => write!(f, "remove replica {replica}"),
        }
    }
}

/// The reason a change was rejected. The membership is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ChangeError {
    /// The replica to add is already a member.
    #[error("replica {0} is already a member")]
    AlreadyMember(ReplicaId),
    /// The replica to remove is not a member.
    #[error("replica {0} is not a member")]
    NotMember(ReplicaId),
    /// The change would leave fewer than two members.
    #[error("a cluster needs at least two replicas and cannot shrink to one")]
    TooFew,
    /// The address is invalid.
    #[error("the address of replica {0} is empty or too long: use HOST:PORT")]
    Address(ReplicaId),
    /// Another change has been proposed but has not taken effect.
    #[error("another membership change is in progress: try again when it has completed")]
    InProgress,
    /// A quorum of the new configuration is not reachable.
    #[error(
        "only {reached} of the remaining replicas can be reached, and a quorum needs {needed}: start the \
        others first, or remove a permanently failed replica"
    )]
    NoMajority {
        /// Number of reachable replicas.
        reached: usize,
        /// Quorum size.
        needed: usize,
    },
    /// Too few of the remaining replicas have the complete state.
    #[error(
        "only {whole} of the remaining replicas have the whole state, and a quorum needs {needed}: wait until more \
        are serving (skink status), then try again; if a disk is full, free space on it but keep the replica's data"
    )]
    TooFewWhole {
        /// Number of replicas with the complete state.
        whole: usize,
        /// Quorum size.
        needed: usize,
    },
    /// Only the leader can propose a change.
    #[error("this replica is not the leader: try again")]
    NotLeader,
}

impl MembershipChange {
    /// Returns the replica being added or removed.
    pub fn replica(&self) -> ReplicaId {
        match self {
            MembershipChange::Add { replica, .. } | MembershipChange::Remove { replica } => *replica,
        }
    }

    /// Returns whether `configuration` already reflects this change.
    pub fn is_in_force(&self, configuration: &Configuration) -> bool {
        let is_member = configuration.has_member(self.replica());
        is_member == matches!(self, MembershipChange::Add { .. })
    }

    /// Returns the stop sign that applies this change to `configuration`.
    ///
    /// # Errors
    /// The change is not valid for this configuration.
    pub fn stop_sign(&self, configuration: &Configuration) -> Result<StopSign, ChangeError> {
        let replica = self.replica();
        let mut members = configuration.members().to_vec();
        let mut addresses = configuration.addresses().to_vec();
        addresses.retain(|(of, _)| *of != replica);
        match self {
            MembershipChange::Add { .. } if configuration.has_member(replica) => {
                return Err(ChangeError::AlreadyMember(replica));
            }
            MembershipChange::Add { address, .. } if address.is_empty() || address.len() > MAX_ADDRESS_LEN => {
                return Err(ChangeError::Address(replica));
            }
            MembershipChange::Add { address, .. } => {
                members.push(replica);
                addresses.push((replica, address.clone()));
            }
            MembershipChange::Remove { .. } if !configuration.has_member(replica) => {
                return Err(ChangeError::NotMember(replica));
            }
            MembershipChange::Remove { .. } if members.len() <= 2 => return Err(ChangeError::TooFew),
            MembershipChange::Remove { .. } => members.retain(|member| *member != replica),
        }
        members.sort_unstable();
        addresses.sort_unstable();
        Ok(StopSign { configuration: configuration.id() + 1, members, addresses })
    }

    /// Checks that the reachable existing members form a quorum of the new configuration. A new replica does not count,
    /// because it cannot vote yet.
    ///
    /// # Errors
    /// [`ChangeError::NoMajority`] if they do not.
    pub fn check_reach(&self, next: &StopSign, is_reached: impl Fn(ReplicaId) -> bool) -> Result<(), ChangeError> {
        let old = next.members.iter().filter(|member| **member != self.replica());
        let (reached, needed) = (old.filter(|member| is_reached(**member)).count(), next.members.len() / 2 + 1);
        if reached >= needed { Ok(()) } else { Err(ChangeError::NoMajority { reached, needed }) }
    }

    /// Checks that a quorum of the new configuration has the complete state. A recovering replica can vote now, but
    /// switches configuration only after executing everything, which may take hours. A new replica cannot vote yet.
    ///
    /// # Errors
    /// [`ChangeError::TooFewWhole`] if it does not.
    pub fn check_state(&self, next: &StopSign, is_whole: impl Fn(ReplicaId) -> bool) -> Result<(), ChangeError> {
        let old = next.members.iter().filter(|member| **member != self.replica());
        let (whole, needed) = (old.filter(|member| is_whole(**member)).count(), next.members.len() / 2 + 1);
        if whole >= needed { Ok(()) } else { Err(ChangeError::TooFewWhole { whole, needed }) }
    }
}

#[cfg(test)]
mod tests {
    use super::{ChangeError, MembershipChange};
    use crate::paxos::{Configuration, ReplicaId};
    use skink_engine::position::Instance;

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn configuration(members: &[u8]) -> Configuration {
        let members = members.iter().map(|member| replica(*member)).collect();
        Configuration::new(4, members, Instance::ZERO).unwrap()
    }

    fn add(number: u8) -> MembershipChange {
        MembershipChange::Add { replica: replica(number), address: "b:1".into() }
    }

    fn remove(number: u8) -> MembershipChange {
        MembershipChange::Remove { replica: replica(number) }
    }

    #[test]
    fn add_and_remove_one_replica() {
        let three = configuration(&[1, 2, 3]);
        let next = add(4).stop_sign(&three).unwrap();
        assert_eq!((next.configuration, next.members.len(), next.addresses.len()), (5, 4, 1));
        let four = Configuration::after(&next, Instance::new(9).unwrap()).unwrap();
        assert!(add(4).is_in_force(&four) && !add(4).is_in_force(&three));
        assert!(remove(4).is_in_force(&three) && !remove(4).is_in_force(&four));
        assert_eq!(four.address(replica(4)), Some("b:1"));
        let next = remove(4).stop_sign(&four).unwrap();
        assert_eq!((next.configuration, next.members.len(), next.addresses.len()), (6, 3, 0));
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let two = configuration(&[1, 2]);
        assert_eq!(add(2).stop_sign(&two), Err(ChangeError::AlreadyMember(replica(2))));
        assert_eq!(remove(3).stop_sign(&two), Err(ChangeError::NotMember(replica(3))));
        assert_eq!(remove(2).stop_sign(&two), Err(ChangeError::TooFew));
        let long = MembershipChange::Add { replica: replica(3), address: "x".repeat(1000) };
        assert_eq!(long.stop_sign(&two), Err(ChangeError::Address(replica(3))));
    }

    #[test]
    fn change_requires_reachable_quorum() {
        let three = configuration(&[1, 2, 3]);
        let reach = |change: &MembershipChange, reached: &[u8]| {
            let next = change.stop_sign(&three).unwrap();
            change.check_reach(&next, |member| reached.contains(&member.get()))
        };
        assert_eq!(reach(&add(4), &[1, 2, 3]), Ok(()));
        assert_eq!(reach(&add(4), &[1, 2, 4]), Err(ChangeError::NoMajority { reached: 2, needed: 3 }));
        assert_eq!(reach(&remove(3), &[1, 2]), Ok(()));
        assert_eq!(reach(&remove(2), &[1, 2]), Err(ChangeError::NoMajority { reached: 1, needed: 2 }));
    }

    #[test]
    fn change_requires_quorum_with_complete_state() {
        let five = configuration(&[1, 2, 3, 4, 5]);
        let check = |change: &MembershipChange, whole: &[u8]| {
            let next = change.stop_sign(&five).unwrap();
            change.check_state(&next, |member| whole.contains(&member.get()))
        };
        assert_eq!(check(&remove(1), &[1, 2, 3]), Err(ChangeError::TooFewWhole { whole: 2, needed: 3 }));
        assert_eq!(check(&remove(1), &[1, 2, 3, 4]), Ok(()));
        assert_eq!(check(&remove(5), &[1, 2, 3]), Ok(()));
        assert_eq!(check(&remove(5), &[1, 2]), Err(ChangeError::TooFewWhole { whole: 2, needed: 3 }));
        assert_eq!(check(&add(6), &[1, 2, 3, 6]), Err(ChangeError::TooFewWhole { whole: 3, needed: 4 }));
        assert_eq!(check(&add(6), &[1, 2, 3, 4]), Ok(()));
    }
}
