//! The replies to `SENTINEL`, and the `Sentinel` section of `INFO`. Fields that describe Redis Sentinel's own
//! monitoring, such as ping times, have no equivalent and are omitted.

use super::request::{Query, Topic};
use crate::discovery::topology::Topology;
use crate::resp::Frame;
use sha2::{Digest, Sha256};
use skink_replication::types::address::Endpoint;
use std::net::IpAddr;

const HELP: [&str; 17] = [
    "SENTINEL <subcommand> [<arg> ...]. Subcommands are:",
    "GET-MASTER-ADDR-BY-NAME <name>",
    "    Returns the host and port of the master, or nil if this replica has no quorum.",
    "MASTER <name>",
    "    Describes the master.",
    "MASTERS",
    "    Lists the master, unless this replica has no quorum.",
    "REPLICAS <name>",
    "    Lists the other replicas that serve reads, or the master if there are none.",
    "SENTINELS <name>",
    "    Lists the Sentinel ports of the other replicas.",
    "CKQUORUM <name>",
    "    Checks that this replica reaches a quorum.",
    "MYID",
    "    Returns the ID of this sentinel.",
    "HELP",
    "    Lists the subcommands.",
];

/// What one reply is built from.
pub(crate) struct Report<'a> {
    /// The master's name.
    pub(crate) name: &'a str,
    pub(crate) topology: Topology,
    /// The address at which the client reached this machine. It replaces the wildcard address of a standalone server.
    pub(crate) local_ip: Option<IpAddr>,
}

impl Report<'_> {
    pub(crate) fn reply(&self, query: &Query) -> Frame {
        match query {
            Query::Masters => Frame::Array(self.master().map(|master| self.describe(&master)).into_iter().collect()),
            Query::MyId => self.topology.own_sentinel().map_or(Frame::Null, |own| Frame::bulk(run_id(own))),
            Query::Help => Frame::Array(HELP.map(Frame::simple).into()),
            Query::About(topic, name) if name == self.name.as_bytes() => self.about(*topic),
            Query::About(Topic::Address, _) => Frame::NullArray,
            Query::About(..) => Frame::error("ERR No such master with that name"),
        }
    }

    fn about(&self, topic: Topic) -> Frame {
        let (topology, voters) = (&self.topology, self.topology.voters());
        match topic {
            Topic::Address => self.master().map_or(Frame::NullArray, |Endpoint { host, port }| {
                Frame::Array(vec![Frame::bulk(host), Frame::bulk(port.to_string())])
            }),
            // Given a master that is flagged as down, node-redis would ask this sentinel again instead of the next.
            Topic::Master => self.master().map_or_else(
                || Frame::error("NOQUORUM this replica knows of no master that can serve: ask another sentinel"),
                |master| self.describe(&master),
            ),
            Topic::Replicas | Topic::Slaves => {
                let Some(master) = self.master() else { return Frame::Array(Vec::new()) };
                let mut replicas: Vec<_> = topology.replicas().collect();
                // Without a replica, node-redis fails every read. ioredis and Predis would reject the master as one,
                // and must use their own fallbacks; they ask with the old name.
                if replicas.is_empty() && matches!(topic, Topic::Replicas) {
                    replicas.push(&master);
                }
                Frame::Array(replicas.into_iter().map(|replica| describe_replica(replica, &master)).collect())
            }
            Topic::Sentinels => Frame::Array(topology.other_sentinels().map(describe_sentinel).collect()),
            Topic::Quorum if topology.has_quorum() => {
                Frame::simple(format!("OK {voters} usable Sentinels. Quorum and failover authorization can be reached"))
            }
            Topic::Quorum => Frame::error(format!(
                "NOQUORUM {voters} usable Sentinels. This replica does not reach a quorum of {} with a leader",
                topology.quorum()
            )),
        }
    }

    /// Returns the lines of the `Sentinel` section of `INFO`.
    pub(crate) fn info(&self) -> Vec<String> {
        let (name, sentinels) = (self.name, self.topology.other_sentinel_count() + 1);
        let replicas = self.topology.replicas().count();
        let (status, address) = self.master().map_or(("odown", String::new()), |master| ("ok", master.to_string()));
        vec![
            "sentinel_masters:1".into(),
            "sentinel_tilt:0".into(),
            format!("master0:name={name},status={status},address={address},slaves={replicas},sentinels={sentinels}"),
        ]
    }

    fn master(&self) -> Option<Endpoint> {
        let master = self.topology.master()?;
        let is_wildcard = master.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let host = self.local_ip.filter(|_| is_wildcard).map_or_else(|| master.host.clone(), |ip| ip.to_string());
        Some(Endpoint { host, port: master.port })
    }

    fn describe(&self, master: &Endpoint) -> Frame {
        let more = [
            ("role-reported", "master".to_string()),
            ("config-epoch", self.topology.configuration().to_string()),
            ("num-slaves", self.topology.replicas().count().to_string()),
            ("num-other-sentinels", self.topology.other_sentinel_count().to_string()),
            ("quorum", self.topology.quorum().to_string()),
        ];
        instance(self.name.to_string(), master, "master", more)
    }
}

fn describe_replica(address: &Endpoint, master: &Endpoint) -> Frame {
    let more = [
        ("role-reported", "slave".to_string()),
        ("master-link-status", "ok".to_string()),
        ("master-host", master.host.clone()),
        ("master-port", master.port.to_string()),
    ];
    instance(address.to_string(), address, "slave", more)
}

fn describe_sentinel((address, is_reachable): (&Endpoint, bool)) -> Frame {
    instance(run_id(address), address, if is_reachable { "sentinel" } else { "s_down,sentinel,disconnected" }, [])
}

fn instance<const N: usize>(name: String, address: &Endpoint, flags: &str, more: [(&'static str, String); N]) -> Frame {
    let common = [
        ("name", name),
        ("ip", address.host.clone()),
        ("port", address.port.to_string()),
        ("runid", run_id(address)),
        ("flags", flags.to_string()),
    ];
    Frame::Map(common.into_iter().chain(more).map(|(field, value)| (Frame::bulk(field), Frame::bulk(value))).collect())
}

/// Returns an ID of 40 hexadecimal digits, on which all sentinels agree.
fn run_id(address: &Endpoint) -> String {
    crate::util::hex(&Sha256::digest(address.to_string())[..20])
}
