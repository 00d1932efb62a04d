//! What a shard says about itself when another one polls it: the reply to `CLUSTER MYSHARD`.
//!
//! It is one JSON object, so that a later release can add fields.
//!
//! ```json
//! {"name": "a", "slots": "0-8191", "state": "Active", "members": [{"replica": 3, "host": "10.0.0.3", "port": 7379}]}
//! ```

use crate::config::{PeerAddress, Shard};
use serde::{Deserialize, Serialize};
use skink_engine::command::ShardState;
use skink_engine::error::DecodeError;
use skink_engine::key::slot::SlotSet;
use skink_replication::paxos::ReplicaId;
use skink_replication::types::address::Endpoint;
use std::net::IpAddr;

/// A replica that serves clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) replica: u8,
    #[serde(flatten)]
    pub(super) address: Endpoint,
}

impl Member {
    /// Returns whether this is a standalone server that listens on all addresses, and advertises none.
    pub(super) fn has_wildcard(&self) -> bool {
        self.address.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
    }
}

/// One replica's view of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    /// `None` if the cluster is not a shard.
    pub(super) name: Option<String>,
    pub(super) slots: SlotSet,
    pub(super) state: ShardState,
    /// The primary, and then the others. There is at least one.
    pub(super) members: Vec<Member>,
}

impl Report {
    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a report has an encoding")
    }

    /// Decodes the reply of `server`, which the map lists under `shard`.
    ///
    /// # Errors
    /// The reply is malformed, or describes another cluster.
    pub(super) fn decode(bytes: &[u8], shard: &Shard, server: &Endpoint) -> Result<Report, DecodeError> {
        let mut report: Report = serde_json::from_slice(bytes).map_err(|error| format!("invalid reply: {error}"))?;
        let Some(name) = &report.name else { return Err("it is not a shard: correct the shard map".into()) };
        if (name, report.slots) != (&shard.name, shard.slots) {
            return Err(
                format!("it belongs to shard {name:.64} with slots {}: correct the shard map", report.slots).into()
            );
        }
        // Replies to clients quote the addresses, and derive unique node IDs from the numbers.
        let is_valid = |(index, member): (usize, &Member)| {
            ReplicaId::new(member.replica).is_some()
                && report.members[..index].iter().all(|earlier| earlier.replica != member.replica)
                && member.address.to_string().parse::<PeerAddress>().is_ok()
        };
        if report.members.is_empty() || !report.members.iter().enumerate().all(is_valid) {
            return Err("invalid reply: a member is missing, repeated or malformed".into());
        }
        for member in report.members.iter_mut().filter(|member| member.has_wildcard()) {
            member.address = server.clone();
        }
        Ok(report)
    }

    /// Returns whether this shard has taken over the slots that it shares with `other`.
    ///
    /// That holds while it is active. It still holds when it is split in turn, which shows in its having only some of
    /// the other's slots, since a split never adds any.
    pub(super) fn supersedes(&self, other: &SlotSet) -> bool {
        match self.state {
            ShardState::Active => self.slots.overlaps(other),
            ShardState::Retired(_) | ShardState::Replaced(_) => self.slots != *other && other.includes(&self.slots),
            ShardState::Pending(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DecodeError, Endpoint, Report, Shard};

    fn decode(name: &str, slots: &str, members: &str) -> Result<Report, DecodeError> {
        let shard = Shard { name: "a".into(), slots: "0-9".parse().unwrap(), servers: Vec::new(), from_split: false };
        let text = format!(r#"{{"name":{name},"slots":"{slots}","state":{{"Retired":7}},"members":[{members}]}}"#);
        let report = Report::decode(text.as_bytes(), &shard, &Endpoint { host: "dialed".into(), port: 9 })?;
        assert!(text.contains("::") || report.encode() == text.as_bytes(), "the encoding has changed");
        Ok(report)
    }

    #[test]
    fn wildcard_stands_for_the_polled_address() {
        let address = |members| decode(r#""a""#, "0-9", members).unwrap().members[0].address.to_string();
        assert_eq!(address(r#"{"replica":1,"host":"h","port":1}"#), "h:1");
        assert_eq!(address(r#"{"replica":1,"host":"::","port":1}"#), "dialed:9");
    }

    #[test]
    fn reports_of_other_clusters_and_malformed_members_are_rejected() {
        let member = r#"{"replica":1,"host":"h","port":1}"#;
        for (name, slots, members, expected) in [
            ("null", "0-9", member, "it is not a shard"),
            (r#""b""#, "0-9", member, "it belongs to shard b"),
            (r#""a""#, "0-8", member, "with slots 0-8"),
            (r#""a""#, "0-9", "", "invalid reply"),
            (r#""a""#, "0-9", &format!("{member},{member}"), "invalid reply"),
            (r#""a""#, "0-9", &member.replace(r#""h""#, r#""h\nx""#), "invalid reply"),
            (r#""a""#, "0-9", &member.replace(":1,", ":16,"), "invalid reply"),
            (r#""a""#, "0-9", &"[".repeat(9000), "invalid reply"),
        ] {
            let error = decode(name, slots, members).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
