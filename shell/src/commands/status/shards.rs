//! The status of the other shards, when the given servers belong to one.

use super::identity::{self, Server};
use super::{Servers, Snapshot, TIMEOUTS};
use crate::client::Connector;
use crate::client::info::Info;
use crate::client::shards::{self, Shard, ShardName};

/// One shard's status.
pub(super) struct Polled {
    /// Its name and its slots, as ranges. Each is empty if it is unknown.
    pub(super) name: String,
    pub(super) slots: String,
    /// The addresses at which it was looked for.
    pub(super) addresses: Vec<String>,
    /// What it reports, or why it reports nothing.
    pub(super) snapshot: Result<Snapshot, String>,
    /// Who answers at each address. It is asked only for JSON.
    pub(super) servers: Vec<Server>,
}

impl Polled {
    /// Returns a status that is not yet attributed to a shard or to servers.
    pub(super) fn of(snapshot: Result<Snapshot, String>) -> Polled {
        Polled { name: String::new(), slots: String::new(), addresses: Vec::new(), snapshot, servers: Vec::new() }
    }

    /// Adds the servers, and with `identifies` asks each who it is.
    pub(super) fn at(self, connector: &Connector, identifies: bool) -> Polled {
        let addresses = connector.servers().iter().map(|(address, _)| address.clone()).collect();
        let servers = if identifies { identity::ask_all(connector, TIMEOUTS) } else { Vec::new() };
        Polled { addresses, servers, ..self }
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.snapshot.as_ref().is_ok_and(Snapshot::is_healthy)
    }
}

/// The shards that the given servers have listed last. They stay known while those servers are down.
pub(super) struct OtherShards {
    /// The shard of the given servers.
    pub(super) own: ShardName,
    /// The others, or why there has been no list.
    listed: Result<Vec<Listed>, String>,
}

struct Listed {
    shard: Shard,
    connector: Connector,
    /// Known only if the shard is unreachable. Otherwise it tells its name itself.
    name: String,
}

impl OtherShards {
    /// Asks the server that has just reported the shard `own`.
    pub(super) fn refresh(known: Option<OtherShards>, own: ShardName, servers: &mut Servers) -> OtherShards {
        let listed = list(servers).or_else(|error| known.and_then(|known| known.listed.ok()).ok_or(error));
        OtherShards { own, listed }
    }

    /// Asks all shards at once, so that one that is down delays no other.
    pub(super) fn poll(&self, identifies: bool) -> Vec<Polled> {
        let listed = match &self.listed {
            Ok(listed) => listed,
            Err(error) => return vec![Polled::of(Err(format!("cannot find the other shards: {error}")))],
        };
        let poll = |Listed { shard, connector, name }: &Listed| {
            let polled = Polled::of(ask(shard, connector)).at(connector, identifies);
            let reported = polled.snapshot.as_ref().ok().and_then(|snapshot| snapshot.shard.as_ref());
            Polled { name: reported.map_or(name, |shard| &shard.name).clone(), slots: shard.ranges(), ..polled }
        };
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(listed.iter().map(|listed| scope.spawn(move || poll(listed))));
            threads.into_iter().map(|thread| thread.join().expect("a poll does not panic")).collect()
        })
    }
}

fn list(servers: &mut Servers) -> Result<Vec<Listed>, String> {
    let (address, client) = servers.connected.as_mut().ok_or("the connection failed")?;
    let mut shards = shards::list(client).map_err(|error| error.to_string())?;
    shards.retain(|shard| !shard.is_own);
    // `CLUSTER NODES` has no names, but `INFO` lists those of the unreachable shards in the same order.
    let unreachable = Info::ask(client)?.field("shards_unreachable").unwrap_or_default();
    let is_complete = unreachable.split_terminator(',').count() == shards.iter().filter(|it| it.is_unreachable).count();
    let mut names = unreachable.split(',');
    let listed = shards.into_iter().map(|shard| Listed {
        connector: servers.connector.named_by(address, &shard.servers),
        name: if is_complete && shard.is_unreachable { names.next().unwrap_or_default() } else { "" }.into(),
        shard,
    });
    Ok(listed.collect())
}

fn ask(shard: &Shard, connector: &Connector) -> Result<Snapshot, String> {
    let mut servers = Servers { connector: connector.clone(), connected: None };
    let snapshot = servers.snapshot(|_| {}).map_err(|error| error.to_string())?;
    match &snapshot.shard {
        Some(reported) if shard.slots.iter().all(|slot| reported.slots.contains(*slot)) => Ok(snapshot),
        _ => Err(format!("{} does not report these slots; check the shard map", snapshot.address)),
    }
}
