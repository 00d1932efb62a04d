//! The sentinels of a cluster. Skink's replicas are their own sentinels; Valkey's are separate processes.

use super::{Contender, Process, System, TIMEOUT, ports, wait_for};
use crate::Result;
use std::collections::HashMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

/// The name under which the sentinels know the primary.
pub const MASTER_NAME: &str = "skink";

/// What a sentinel knows about a server.
type State = HashMap<String, String>;

/// The sentinels' addresses, and any processes, which are killed on drop.
#[derive(Debug)]
pub(super) struct Sentinels {
    system: System,
    addresses: Vec<SocketAddr>,
    processes: Vec<Process>,
}

impl Sentinels {
    /// Allocates the addresses.
    pub(super) fn new(contender: &Contender) -> Result<Self> {
        let ports = ports::free_ports(contender.sentinels)?;
        let addresses = ports.into_iter().map(|port| (Ipv4Addr::LOCALHOST, port).into()).collect();
        Ok(Self { system: contender.system, addresses, processes: Vec::new() })
    }

    pub(super) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns whether every sentinel names this primary.
    pub(super) fn agree_on(&self, primary: SocketAddr) -> bool {
        let is_named = |state: State| state.get("port") == Some(&primary.port().to_string());
        self.addresses.iter().all(|address| ask(*address, "MASTER").is_ok_and(is_named))
    }

    /// Returns whether no sentinel of Valkey considers a replica down or disconnected.
    pub(super) fn reach_replicas(&self) -> bool {
        let are_up = |states: Vec<State>| states.iter().all(|it| it.get("flags").is_some_and(|flags| flags == "slave"));
        self.system != System::Valkey || self.addresses.iter().all(|it| ask(*it, "REPLICAS").is_ok_and(are_up))
    }

    /// Returns the additional arguments of the server with this index.
    pub(super) fn server_arguments(&self, index: usize) -> Vec<String> {
        let address = self.addresses.get(index).filter(|_| self.system == System::Skink);
        address.map_or(Vec::new(), |address| vec!["--sentinel-listen".to_owned(), address.to_string()])
    }

    /// Starts Valkey's sentinels for running servers, and waits until each knows the replicas and the other sentinels.
    pub(super) fn start(&mut self, contender: &Contender, primary: SocketAddr, folder: &Path) -> Result<()> {
        if self.system != System::Valkey {
            return Ok(());
        }
        for address in &self.addresses {
            let file = folder.join(format!("sentinel-{}.conf", address.port()));
            fs::write(&file, configuration(*address, primary, self.addresses.len() / 2 + 1))?;
            let mut command = Command::new(&contender.program);
            command.arg(file).arg("--sentinel").stdin(Stdio::null()).stdout(Stdio::null());
            self.processes.push(Process(command.spawn()?));
        }
        let others = (contender.replicas - 1).to_string();
        let is_informed = |address: &SocketAddr| {
            let knows_all = |state: State| {
                ["num-slaves", "num-other-sentinels"].iter().all(|field| state.get(*field) == Some(&others))
            };
            ask(*address, "MASTER").is_ok_and(knows_all)
        };
        wait_for("the sentinels to discover the cluster", || {
            Ok(self.addresses.iter().all(is_informed) && self.reach_replicas())
        })
    }
}

/// Returns a Valkey sentinel's configuration file. `benches/templates/benchmarks.md.in` states these settings.
///
/// After a split vote, the sentinels wait twice `failover-timeout`, which by default would be six minutes. They ping once
/// a second, so with `down-after-milliseconds 1000` they sometimes depose a healthy primary, which loses writes.
fn configuration(address: SocketAddr, primary: SocketAddr, quorum: usize) -> String {
    format!(
        "bind {}\nport {}\nsentinel monitor {MASTER_NAME} {} {} {quorum}\n\
         sentinel down-after-milliseconds {MASTER_NAME} 2000\nsentinel failover-timeout {MASTER_NAME} 5000\n",
        address.ip(),
        address.port(),
        primary.ip(),
        primary.port(),
    )
}

fn ask<T: redis::FromRedisValue>(sentinel: SocketAddr, subcommand: &str) -> redis::RedisResult<T> {
    let mut connection = redis::Client::open(format!("redis://{sentinel}"))?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    redis::cmd("SENTINEL").arg(subcommand).arg(MASTER_NAME).query(&mut connection)
}
