//! The master's clients: the connections that were open at a replica while it was the master.
//!
//! An election closes no connection, because a client would then resend a write, requeue its running jobs or miss a
//! message. The master's clients can therefore be at several replicas. They still see each other as on one
//! server:
//!
//! | Command | Method |
//! | --- | --- |
//! | `CLIENT LIST`, `KILL` and `UNBLOCK` | The replica sends its peers an [`Inquiry`], and adds their [`Findings`]. |
//! | The count of `PUBLISH` | The replica polls its peers for their subscriptions, so that no publisher waits. |
//! | `CLIENT TRACKING` with `REDIRECT` | The replica of the target starts to report changes to it. |
//!
//! Both types are sent in their postcard encoding, so changing them needs a new cluster version.

use crate::activity::blocking::registry::Registry as Waiters;
use crate::activity::clients::{Client, Clients};
use crate::activity::pubsub::remote::Census;
use crate::activity::pubsub::{Broker, MAX_NOTE_BYTES};
use crate::activity::tracking::Tracker;
use crate::redis::ClientFilter;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skink_replication::runtime::Replica;
use std::time::Duration;

/// Interval at which a replica with clients of the master fetches the subscriptions of its peers.
const CENSUS_INTERVAL: Duration = Duration::from_millis(100);

/// A request about the master's clients at a peer.
#[derive(Serialize, Deserialize)]
pub(crate) enum Inquiry {
    List(ClientFilter),
    Kill(ClientFilter),
    Unblock {
        id: u64,
        with_error: bool,
    },
    Subscriptions,
    /// Report the changes of keys with these prefixes to the client with this ID.
    Redirect {
        id: u64,
        prefixes: Vec<Bytes>,
    },
    /// The only one that is not about clients. It is answered with the peer's number and its restore points, without
    /// the keys that each change has deleted. Since version 10.
    Points,
}

/// The answer to an [`Inquiry`]. The fields that it does not concern are empty.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Findings {
    /// The lines of `CLIENT LIST`.
    pub(crate) lines: String,
    /// The number of clients that were killed, unblocked or redirected to.
    pub(crate) count: u32,
    subscriptions: Census,
}

/// The parts of a server that inquiries use.
pub(crate) struct MasterClients<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) clients: &'a Clients,
    pub(crate) waiters: &'a Mutex<Waiters>,
    pub(crate) broker: &'a Broker,
    pub(crate) tracker: &'a Tracker,
}

impl MasterClients<'_> {
    /// Returns whether a client sees the master's clients at other replicas.
    pub(crate) fn are_visible_to(&self, client: &Client) -> bool {
        self.clients.is_of_master(client.id())
    }

    /// Returns the sum of the findings of all peers that answer in time.
    pub(crate) async fn ask(&self, inquiry: &Inquiry) -> Findings {
        let answers = self.broker.inquire(self.replica, encode(inquiry)).await;
        let mut total = Findings::default();
        for findings in answers.iter().filter_map(|bytes| postcard::from_bytes::<Findings>(bytes).ok()) {
            total.lines += &findings.lines;
            total.count = total.count.saturating_add(findings.count);
            total.subscriptions.extend(findings.subscriptions);
        }
        total
    }

    /// Carries out the encoded inquiry of a peer, and returns the encoded findings.
    pub(crate) fn answer(&self, inquiry: &[u8]) -> Bytes {
        let mut findings = Findings::default();
        match postcard::from_bytes(inquiry).ok() {
            Some(Inquiry::Points) => {
                let mut points = self.replica.engine().archive().points().list();
                points.iter_mut().flat_map(|it| it.changes.values_mut()).for_each(|change| change.deletes.clear());
                return encode(&(self.replica.status().own, points));
            }
            _ if !self.clients.serves_master() => {}
            Some(Inquiry::List(filter)) => {
                let lines = self.clients.of_master(&filter).into_iter().map(|client| client.describe());
                findings.lines.extend(lines.scan(0, |len, line| {
                    *len += line.len();
                    (*len <= MAX_NOTE_BYTES).then_some(line)
                }));
            }
            Some(Inquiry::Kill(filter)) => {
                let clients = self.clients.of_master(&filter);
                clients.iter().for_each(|client| client.kill());
                findings.count = clients.len() as u32;
                if findings.count > 0 {
                    tracing::info!(count = findings.count, "CLIENT KILL at another replica closed connections");
                }
            }
            Some(Inquiry::Unblock { id, with_error }) => {
                findings.count = (self.clients.is_of_master(id) && self.waiters.lock().unblock(id, with_error)).into();
            }
            Some(Inquiry::Subscriptions) => findings.subscriptions = self.broker.census(),
            Some(Inquiry::Redirect { id, prefixes }) => {
                let client = self.clients.get(id).filter(|_| self.clients.is_of_master(id));
                findings.count = client.is_some_and(|it| self.tracker.add_remote_redirect(&it, &prefixes)).into();
            }
            None => {}
        }
        encode(&findings)
    }

    /// Keeps the broker informed of the subscriptions at other replicas, until the event loop ends.
    pub(crate) async fn follow_subscriptions(&self) {
        loop {
            let is_needed = self.clients.serves_master();
            let findings = if is_needed { self.ask(&Inquiry::Subscriptions).await } else { Findings::default() };
            self.broker.set_remote(findings.subscriptions);
            tokio::time::sleep(CENSUS_INTERVAL).await;
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_vec(value).expect("inquiries and findings have an encoding").into()
}

#[cfg(test)]
mod tests {
    use super::{ClientFilter, Findings, Inquiry, encode};
    use crate::redis::{ClientType, SubscriptionKind};

    #[test]
    fn inquiries_and_findings_keep_their_encoding() {
        let filter = ClientFilter {
            ids: Some([7].into()),
            address: Some("a".into()),
            local_address: None,
            user: Some("u".into()),
            min_age: std::time::Duration::from_secs(9),
            client_type: Some(ClientType::Subscriber),
            skips_caller: true,
        };
        assert_eq!(encode(&Inquiry::List(ClientFilter::default()))[..], [0; 9]);
        assert_eq!(encode(&Inquiry::Kill(filter))[..], [1, 1, 1, 7, 1, 1, b'a', 0, 1, 1, b'u', 9, 0, 1, 1, 1]);
        assert_eq!(encode(&Inquiry::Unblock { id: 7, with_error: true })[..], [2, 7, 1]);
        assert_eq!(encode(&Inquiry::Subscriptions)[..], [3]);
        let subscriptions = vec![(SubscriptionKind::Shard, "c".into(), 4)];
        let findings = Findings { lines: "l".into(), count: 5, subscriptions };
        assert_eq!(encode(&findings)[..], [1, b'l', 5, 1, 2, 1, b'c', 4]);
    }
}
