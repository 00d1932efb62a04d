//! The cluster compatibility fingerprint, and the admission checks for sessions.

use super::handshake::{AgreementClaim, MAX_DESCRIPTION_LEN, readable};
use super::negotiation::Applicant;
use crate::paxos::ReplicaId;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// A fingerprint of what all replicas of a cluster must share: its identity, formats, versions and seeds. Only a hash
/// is sent, together with a human-readable description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Agreement {
    hash: [u8; 32],
    description: String,
}

impl Agreement {
    /// Creates the fingerprint of `bytes`. The description is truncated to 384 bytes.
    pub fn new(bytes: &[u8], description: &str) -> Agreement {
        Agreement { hash: Sha256::digest(bytes).into(), description: readable(description, MAX_DESCRIPTION_LEN) }
    }

    pub(super) fn claim(&self) -> AgreementClaim {
        AgreementClaim { hash: self.hash, description: self.description.clone() }
    }
}

/// Why an authenticated connection is refused. The text is sent to the peer.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rejection(pub(super) String);

/// Checks whether an authenticated replica may open a session.
pub(super) fn admit<Peer>(
    applicant: &Applicant,
    own: ReplicaId,
    agreement: Option<&Agreement>,
    peers: &BTreeMap<ReplicaId, Peer>,
) -> Result<(), Rejection> {
    let from = applicant.hello.from;
    let Some(agreement) = agreement else {
        return Err(Rejection(format!(
            "replica {own} opens no sessions yet: it is starting, or its cluster is not formed"
        )));
    };
    let Some(claim) = &applicant.hello.agreement else {
        return Err(Rejection(format!("replica {from} does not say which cluster it belongs to")));
    };
    if claim.hash != agreement.hash {
        return Err(Rejection(format!(
            "replica {from} has {}, replica {own} has {}: they belong to different clusters, or their settings differ",
            readable(&claim.description, MAX_DESCRIPTION_LEN),
            agreement.description
        )));
    }
    if !peers.contains_key(&from) {
        let members: Vec<String> = peers.keys().map(ToString::to_string).collect();
        let members = members.join(", ");
        return Err(Rejection(format!(
            "replica {from} is not a member: replica {own} knows of {members} besides itself"
        )));
    }
    Ok(())
}

/// Checks that the dialer reached the replica that it intended to.
pub(super) fn check_address(applicant: &Applicant, own: ReplicaId) -> Result<(), Rejection> {
    let (from, to) = (applicant.hello.from, applicant.hello.to);
    // Check this first: no replica dials its own id on purpose.
    if from == own {
        return Err(Rejection(format!(
            "two replicas have the number {own}: give each a unique number; or replica {own} dialed itself because \
             its address for replica {to} is wrong"
        )));
    }
    if to != own {
        return Err(Rejection(format!(
            "this is replica {own}, not replica {to}: correct the address that replica {from} has for it"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Agreement, Rejection, admit, check_address};
    use crate::paxos::ReplicaId;
    use crate::transport::negotiation::tests::applicant;
    use std::collections::BTreeMap;

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    #[test]
    fn admits_only_members_of_same_cluster() {
        let peers = BTreeMap::from([(replica(1), ()), (replica(3), ())]);
        let ours = Agreement::new(b"ours", "cluster 7");
        let admit = |from, theirs: Option<&Agreement>, ours: Option<&Agreement>| {
            admit(&applicant(from, 2, theirs.map(Agreement::claim)), replica(2), ours, &peers)
        };
        assert_eq!(admit(3, Some(&ours), Some(&ours)), Ok(()));
        let text = |result: Result<(), Rejection>| result.unwrap_err().0;
        assert!(text(admit(3, Some(&ours), None)).contains("replica 2 opens no sessions yet"));
        assert!(text(admit(3, None, Some(&ours))).contains("does not say which cluster"));
        let theirs = Agreement::new(b"theirs", "cluster 8");
        let mismatch = text(admit(3, Some(&theirs), Some(&ours)));
        assert!(mismatch.contains("replica 3 has cluster 8, replica 2 has cluster 7"), "{mismatch}");
        assert!(text(admit(4, Some(&ours), Some(&ours))).contains("4 is not a member: replica 2 knows of 1, 3"));
        assert_ne!(Agreement::new(b"theirs", "cluster 7"), ours, "equal descriptions are not enough");
    }

    #[test]
    fn wrong_address_is_reported() {
        assert_eq!(check_address(&applicant(3, 2, None), replica(2)), Ok(()));
        let text = check_address(&applicant(3, 1, None), replica(2)).unwrap_err().0;
        assert!(text.contains("this is replica 2, not replica 1"), "{text}");
        let text = check_address(&applicant(2, 1, None), replica(2)).unwrap_err().0;
        assert!(text.contains("two replicas have the number 2"), "{text}");
    }

    #[test]
    fn refusals_fit_length_limit() {
        let long = "d".repeat(2000);
        let (ours, theirs) = (Agreement::new(b"ours", &long), Agreement::new(b"theirs", &long));
        let applicant = applicant(3, 2, Some(theirs.claim()));
        let text = admit(&applicant, replica(2), Some(&ours), &BTreeMap::from([(replica(3), ())])).unwrap_err().0;
        assert!(text.len() <= crate::transport::handshake::MAX_TEXT_LEN, "{}", text.len());
    }
}
