//! The status of the other shards, when the given servers belong to one.

use super::identity::{self, Server};
use super::{Servers, Snapshot, TIMEOUTS};
use crate::client::Connector;
use crate::client::shards::{self, Shard};
use skink_engine::key::slot::SlotSet;

/// One shard's status.
pub(super) struct Polled {
    /// Its slots, as ranges. Empty if they are unknown.
    pub(super) slots: String,
    /// The addresses at which it was looked for.
    pub(super) addresses: Vec<String>,
    /// What it reports, or why it reports nothing.
    pub(super) snapshot: Result<Snapshot, String>,
    /// Who answers at each address. It is asked only for JSON.
    pub(super) servers: Vec<Server>,
}

impl Polled {
    pub(super) fn new(
        connector: &Connector,
        slots: String,
        snapshot: Result<Snapshot, String>,
        identifies: bool,
    ) -> Polled {
        let addresses = connector.servers().iter().map(|(address, _)| address.clone()).collect();
        let servers = if identifies { identity::ask_all(connector, TIMEOUTS) } else { Vec::new() };
        Polled { slots, addresses, snapshot, servers }
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.snapshot.as_ref().is_ok_and(Snapshot::is_healthy)
    }
}

/// The shards that the given servers have listed last. They stay known while those servers are down.
pub(super) struct OtherShards {
    /// The slots of the given servers.
    pub(super) own: SlotSet,
    /// Each other shard with its servers, or why there has been no list.
    listed: Result<Vec<(Shard, Connector)>, String>,
}

impl OtherShards {
    /// Asks the server that has just reported a shard with the slots `own`.
    pub(super) fn refresh(known: Option<OtherShards>, own: SlotSet, servers: &mut Servers) -> OtherShards {
        let listed = match &mut servers.connected {
            None => Err("the connection failed".to_string()),
            Some((address, client)) => shards::list(client).map_err(|error| error.to_string()).map(|mut shards| {
                // A cluster that is stopped for a split may list no server for its own slots.
                let is_gap = |it: &Shard| it.servers.is_empty() && it.slots.iter().all(|slot| own.contains(*slot));
                shards.retain(|shard| !shard.is_own && !is_gap(shard));
                let connector = |shard: &Shard| servers.connector.named_by(address, &shard.servers);
                shards.iter().map(|shard| (shard.clone(), connector(shard))).collect()
            }),
        };
        OtherShards { own, listed: listed.or_else(|error| known.and_then(|known| known.listed.ok()).ok_or(error)) }
    }

    /// Asks all shards at once, so that one that is down delays no other.
    pub(super) fn poll(&self, identifies: bool) -> Vec<Polled> {
        let listed = match &self.listed {
            Ok(listed) => listed,
            Err(error) => {
                let snapshot = Err(format!("cannot find the other shards: {error}"));
                return vec![Polled { slots: String::new(), addresses: Vec::new(), snapshot, servers: Vec::new() }];
            }
        };
        std::thread::scope(|scope| {
            let threads = listed.iter().map(|(shard, connector)| {
                scope.spawn(move || Polled::new(connector, shard.ranges(), ask(shard, connector), identifies))
            });
            Vec::from_iter(threads).into_iter().map(|thread| thread.join().expect("a poll does not panic")).collect()
        })
    }
}

fn ask(shard: &Shard, connector: &Connector) -> Result<Snapshot, String> {
    let mut servers = Servers { connector: connector.clone(), connected: None };
    let snapshot = servers.snapshot(|_| {}).map_err(|error| error.to_string())?;
    match &snapshot.shard {
        Some(reported) if shard.slots.iter().all(|slot| reported.slots.contains(*slot)) => Ok(snapshot),
        _ => Err(format!("{} does not report these slots; check the shard map", snapshot.address)),
    }
}
