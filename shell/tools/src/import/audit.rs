//! Detects other clients that write to Skink, without reading its keys.
//!
//! Each replica counts the commands of its clients. The write commands of all replicas must add up to those that the
//! import has sent. Expiry and reads are not among them.

use crate::client::info::Info;
use crate::client::show::{self, ReplicaRow};
use crate::client::{Client, Timeouts};
use crate::dump::pages::PageError;
use crate::import::migration::Failure;
use crate::import::target::{Sent, Target};
use crate::import::writers::{ask_info, may_write};
use skink_protocol::statement::ShowTopic;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(5), silence: Duration::from_secs(5) };

/// Who has written to the destination since the previous check.
#[derive(PartialEq, Eq)]
pub enum Writers {
    OnlyImport,
    Others,
    /// A replica has failed, restarted or reset its counters, or a write of the import has an unknown outcome.
    Unknown,
}

/// The counters at one time.
#[derive(Default)]
struct Reading {
    /// For each replica that is up, a value that changes if its count of writes is not comparable with an earlier one.
    epochs: BTreeMap<u32, String>,
    writes: u64,
    sent: Sent,
    has_blocked_clients: bool,
}

#[derive(Default)]
pub struct Audit {
    /// Connections to replicas by their numbers.
    clients: BTreeMap<u32, Client>,
    previous: Reading,
}

impl Audit {
    /// Reads the counters of all replicas. No write of the import may be in flight.
    pub fn check(&mut self, target: &mut Target) -> Result<Writers, Failure> {
        let own = ask(target.keyspace().client).map_err(Failure::Destination)?;
        let mut infos = BTreeMap::from([(own.number("replica_id") as u32, own)]);
        while let Some(replica) = next_replica(&infos) {
            infos.insert(replica, self.ask_replica(replica, target).ok_or(Failure::Unreachable(replica))?);
        }
        let now = Reading {
            epochs: infos.iter().map(|(replica, info)| (*replica, epoch(info))).collect(),
            writes: infos.values().map(writes).fold(0, u64::saturating_add),
            sent: target.sent(),
            has_blocked_clients: infos.values().any(|info| info.number("blocked_clients") > 0),
        };
        let before = std::mem::replace(&mut self.previous, now);
        let now = &self.previous;
        Ok(match now.writes.cmp(&before.writes.saturating_add(now.sent.writes - before.sent.writes)) {
            _ if now.epochs != before.epochs || now.sent.failovers != before.sent.failovers => Writers::Unknown,
            Ordering::Less => Writers::Unknown,
            Ordering::Equal => Writers::OnlyImport,
            Ordering::Greater => Writers::Others,
        })
    }

    /// Returns whether the last check has found a blocked client. Its command is not counted until it ends, but may
    /// have created a stream's consumer.
    pub fn has_blocked_clients(&self) -> bool {
        self.previous.has_blocked_clients
    }

    /// Asks a replica, which is found among the servers of `--connect` or at the address that it advertises.
    fn ask_replica(&mut self, replica: u32, target: &mut Target) -> Option<Info> {
        if let Some(info) = self.clients.get_mut(&replica).and_then(|client| ask(client).ok()) {
            return Some(info);
        }
        let client = target.keyspace().client;
        let (seed, rows) = (client.address().to_string(), show::ask::<ReplicaRow>(client, ShowTopic::Replicas).ok()?);
        let advertised = rows.into_iter().filter(|row| row.replica == u64::from(replica)).filter_map(|row| row.address);
        let advertised = target.connector().named_by(&seed, &Vec::from_iter(advertised));
        target.connector().servers().iter().chain(advertised.servers()).find_map(|(address, access)| {
            let mut client = Client::connect_as(access, address, TIMEOUTS).ok()?;
            let info = ask(&mut client).ok().filter(|info| info.number("replica_id") == u64::from(replica))?;
            self.clients.insert(replica, client);
            Some(info)
        })
    }
}

fn ask(client: &mut Client) -> Result<Info, PageError> {
    ask_info(client, &[b"INFO", b"all"])
}

/// Returns a replica that has not been asked yet, but is in contact with one that has. Any other cannot commit a write.
fn next_replica(infos: &BTreeMap<u32, Info>) -> Option<u32> {
    let is_up = |line: &str| !line.split(',').any(|pair| matches!(pair, "state=unreachable" | "state=removed"));
    let mut replicas = infos.values().flat_map(|info| info.numbered("replica"));
    replicas.find(|(replica, line)| !infos.contains_key(replica) && is_up(line)).map(|(replica, _)| replica)
}

fn epoch(info: &Info) -> String {
    // A server without `write_statements` does not tell whether a statement has written.
    let statements = if info.text("write_statements").is_some() { None } else { info.text("cmdstat_statement") };
    format!("{:?}", [info.text("run_id"), info.text("cmdstat_config|resetstat"), statements])
}

fn writes(info: &Info) -> u64 {
    info.calls(may_write).saturating_add(info.number("write_statements"))
}
