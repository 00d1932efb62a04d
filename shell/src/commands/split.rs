//! `skink split`: the steps of a split that change the [`ShardState`] of the old cluster and of its parts.
//!
//! Each change is conditional on the state and the split's id, and is decided in that cluster's log. Half of the id is
//! a checksum of the parts, so a split can be finished only with those that it began with. Every step can be repeated
//! after an interruption.

use crate::client::info::Info;
use crate::client::{Access, AccessError, Client, ClientError, ErrorCode, Reply, Timeouts, without_code};
use crate::config::cli::{SplitArguments, SplitCommand};
use crate::terminal::report;
use skink_engine::command::{ShardState, SplitId};
use skink_engine::key::Space;
use skink_engine::key::slot::SlotSet;
use skink_replication::types::alarm::Alarm;
use skink_server::{FileContents, Shard, ShardMap, ShardMapError};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use thiserror::Error;

/// Why a step of a split failed.
#[derive(Debug, Error)]
pub enum SplitError {
    /// The connection to a server failed before anything was changed there.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The new map is unreadable or invalid.
    #[error(transparent)]
    Map(#[from] ShardMapError),
    /// A check failed, or a server refused a request.
    #[error("{0}")]
    Refused(String),
    /// A change has no known outcome. The text is the cause.
    #[error("the step may or may not have taken effect; repeat this command until it succeeds. The cause: {0}")]
    Uncertain(String),
    /// A check of this part failed before the commit point.
    #[error("shard {0} is not ready, and the split was not finished")]
    NotReady(String, #[source] Box<SplitError>),
    /// This part could not be activated after the commit point.
    #[error("the split is decided, but shard {0} is not active yet; repeat this command until it succeeds")]
    NotActivated(String, #[source] Box<SplitError>),
}

/// Runs the subcommand, and prints its result and the next step on stdout.
///
/// # Errors
/// Fails if a server is unreachable, or the step does not fit the clusters' states or the map.
pub fn run(arguments: &SplitArguments) -> Result<ExitCode, SplitError> {
    arguments.connection.connect.reject_database()?;
    let connector = arguments.connection.connector()?;
    let mut old = Server::ask(connector.connect(Timeouts::default())?)?;
    let text = match &arguments.command {
        SplitCommand::Retire { shard_map } => {
            let parts = old.parts(shard_map)?;
            retire(&mut old, &parts)?
        }
        SplitCommand::Finish { shard_map } => {
            let parts = old.parts(shard_map)?;
            let access = connector.servers().first().map(|(_, access)| access.clone()).unwrap_or_default();
            finish(&mut old, &parts, &access)?
        }
        SplitCommand::Cancel => cancel(&mut old)?,
    };
    Ok(report::output(&text))
}

fn retire(old: &mut Server, parts: &[Shard]) -> Result<String, SplitError> {
    let split = match old.state {
        ShardState::Retired(split) => old.check_parts(split, parts)?,
        ShardState::Active => {
            // The next step, a backup, would fail.
            old.info.check_release(old.client.address()).map_err(SplitError::Refused)?;
            old.check_splittable()?;
            let split = SplitId(u64::from(rand::random::<u32>()) << 32 | u64::from(checksum(parts)));
            old.change("RETIRE", split)?;
            split
        }
        ShardState::Replaced(_) | ShardState::Pending(_) => return Err(old.wrong_state()),
    };
    Ok(format!(
        "retired slots {} for split {split}: data requests are refused\n\
         next: install the new map on all servers, take a backup, and restore it for shards {}\n",
        old.slots,
        names(parts)
    ))
}

fn finish(old: &mut Server, parts: &[Shard], access: &Access) -> Result<String, SplitError> {
    let split = match old.state {
        ShardState::Replaced(split) => old.check_parts(split, parts)?,
        ShardState::Retired(split) => {
            old.check_parts(split, parts)?;
            for part in parts {
                check_ready(part, split, access)
                    .map_err(|error| SplitError::NotReady(part.name.clone(), error.into()))?;
            }
            old.change("REPLACE", split)?;
            split
        }
        ShardState::Active | ShardState::Pending(_) => return Err(old.wrong_state()),
    };
    // A part that is down must not keep the others from serving.
    let activate = |part: &Shard| {
        activate(part, split, access).map_err(|error| SplitError::NotActivated(part.name.clone(), error.into()))
    };
    parts.iter().map(activate).collect::<Vec<_>>().into_iter().collect::<Result<(), _>>()?;
    Ok(format!(
        "finished split {split}: shards {} serve slots {}\n\
         next: back up each of them, and stop the old servers once no client lists their addresses\n",
        names(parts),
        old.slots
    ))
}

fn cancel(old: &mut Server) -> Result<String, SplitError> {
    match old.state {
        ShardState::Active => {}
        ShardState::Retired(split) => old.change("CANCEL", split)?,
        ShardState::Replaced(_) | ShardState::Pending(_) => return Err(old.wrong_state()),
    }
    Ok(format!(
        "this cluster serves slots {}\n\
         next: put the old map back on all servers, and delete the data directories that were restored for the split\n",
        old.slots
    ))
}

/// Checks that the servers of a part are one working cluster, restored from a backup of this split.
fn check_ready(part: &Shard, split: SplitId, access: &Access) -> Result<(), SplitError> {
    let mut replicas = BTreeSet::new();
    for address in &part.servers {
        let server = Server::of_part(part, &address.to_string(), access)?;
        // A part is already active if the old cluster was restored after an earlier run had passed the commit point.
        let was_activated = server.info.field("shard_ended_split") == Some(split.to_string());
        if server.state == ShardState::Active && !was_activated {
            return Err(SplitError::Refused(format!(
                "{address} is active, but does not come from split {split}. It may have accepted writes, so find out \
                 where it comes from before you delete it, or give the part other servers"
            )));
        }
        if server.state != ShardState::Pending(split) && !was_activated {
            return Err(SplitError::Refused(format!(
                "{address} is {}, instead of pending in split {split}: restore it from a backup that was taken after \
                 the latest `skink split retire`",
                server.state
            )));
        }
        if !replicas.insert(server.info.field("replica_id")) {
            return Err(SplitError::Refused(format!(
                "{address} and another of its servers are separate clusters: start them as the replicas of one"
            )));
        }
        if server.info.field("alarms").is_some_and(|alarms| alarms.split(',').any(|it| it == Alarm::DiskFull.name())) {
            return Err(SplitError::Refused(format!("the disk of {address} is full; free some space")));
        }
        if server.info.field("leader_id").is_none_or(|leader| leader == "0") {
            return Err(SplitError::Refused(format!("{address} has no leader; check `skink status`")));
        }
    }
    Ok(())
}

/// Activates a part through the first of its servers that succeeds.
fn activate(part: &Shard, split: SplitId, access: &Access) -> Result<(), SplitError> {
    let mut result = Ok(());
    for address in &part.servers {
        result = Server::of_part(part, &address.to_string(), access).and_then(|mut it| it.change("ACTIVATE", split));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Returns the CRC-32 of the parts' names and slots. Their servers may still be corrected.
fn checksum(parts: &[Shard]) -> u32 {
    crc32fast::hash(parts.iter().map(|part| format!("{} {};", part.name, part.slots)).collect::<String>().as_bytes())
}

fn names(parts: &[Shard]) -> String {
    parts.iter().map(|part| part.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// A connection to a server, and what it has reported about its cluster.
struct Server {
    client: Client,
    info: Info,
    /// All slots, if the cluster is not a shard.
    slots: SlotSet,
    state: ShardState,
}

impl Server {
    fn ask(mut client: Client) -> Result<Server, SplitError> {
        let info = Info::ask(&mut client).map_err(SplitError::Refused)?;
        if info.field("shard_state").is_none() {
            return Err(SplitError::Refused(format!(
                "{} does not use the Redis Cluster protocol: restart its replicas with --redis-cluster and \
                 --shard-map, and switch the clients to cluster mode",
                client.address()
            )));
        }
        let (slots, state) = (info.shard().map_or(SlotSet::ALL, |shard| shard.slots), info.shard_state());
        Ok(Server { client, info, slots, state })
    }

    /// Connects to one of a part's servers, and checks its slots.
    fn of_part(part: &Shard, address: &str, access: &Access) -> Result<Server, SplitError> {
        let server = Server::ask(Client::connect_as(access, address, Timeouts::default())?)?;
        if server.slots != part.slots {
            let (found, expected) = (server.slots, part.slots);
            return Err(SplitError::Refused(format!("{address} has slots {found}, but the map gives it {expected}")));
        }
        Ok(server)
    }

    /// Reads the new map, and returns the shards that take this cluster's slots.
    fn parts(&self, path: &Path) -> Result<Vec<Shard>, SplitError> {
        let map = ShardMap::read(path, &mut FileContents::default())?;
        let (slots, address) = (self.slots, self.client.address());
        let refuse = |problem: String| Err(SplitError::Refused(format!("{}: {problem}", path.display())));
        if let Some(name) = self.info.field("shard_name").filter(|name| map.named(name).is_some()) {
            return refuse(format!(
                "the map still has shard {name}, which {address} belongs to. Connect to the shard to split, and \
                 replace it in the map with shards that have new names"
            ));
        }
        let parts: Vec<Shard> = map.shards().iter().filter(|shard| shard.slots.overlaps(&slots)).cloned().collect();
        for Shard { name, slots: taken, servers, from_split } in &parts {
            if !slots.includes(taken) {
                return refuse(format!("shard {name} has slots outside {slots}, but shards cannot be merged"));
            }
            if !from_split {
                return refuse(format!("add `from_split = true` to shard {name}, so that it cannot start empty"));
            }
            if servers.iter().any(|server| server.to_string() == address) {
                return refuse(format!("give shard {name} another address than {address}, which keeps running"));
            }
        }
        Ok(parts)
    }

    /// Returns `split` if it was begun for these parts.
    fn check_parts(&self, split: SplitId, parts: &[Shard]) -> Result<SplitId, SplitError> {
        if split.0 as u32 == checksum(parts) {
            return Ok(split);
        }
        let advice = match self.state {
            ShardState::Replaced(_) => "to split one of its parts, connect to that part",
            _ => "use that split's map, or run `skink split cancel` and begin again",
        };
        let (address, state) = (self.client.address(), self.state);
        Err(SplitError::Refused(format!("{address} is {state}, which has other parts than this map: {advice}")))
    }

    /// Checks that the parts can be restored, and that clients will be sent to them.
    fn check_splittable(&mut self) -> Result<(), SplitError> {
        let mut others = (1..Space::DATABASE_COUNT).map(|number| format!("db{number}"));
        if let Some(database) = others.find(|database| self.info.field(database).is_some()) {
            return Err(SplitError::Refused(format!(
                "{database} has keys, but a shard has only database 0: move or delete them first"
            )));
        }
        if let Reply::Map(settings) = self.client.request(&[b"CONFIG", b"GET", b"shard_map"])?
            && settings.iter().any(|(_, path)| matches!(path, Reply::Bulk(path) if path.is_empty()))
        {
            return Err(SplitError::Refused(format!(
                "{} has no --shard-map, so it could not send its clients to the new shards: restart its replicas with \
                 the new map first",
                self.client.address()
            )));
        }
        Ok(())
    }

    /// Sends a subcommand of `SHARD`.
    fn change(&mut self, subcommand: &str, split: SplitId) -> Result<(), SplitError> {
        match self.client.request(&[b"SHARD", subcommand.as_bytes(), split.to_string().as_bytes()]) {
            Err(error) => Err(SplitError::Uncertain(error.to_string())),
            Ok(Reply::Error(text)) => Err(match ErrorCode::of(&text) {
                ErrorCode::Uncertain => SplitError::Uncertain(text),
                ErrorCode::Generic => SplitError::Refused(without_code(&text).into()),
                _ => SplitError::Refused(text),
            }),
            Ok(_) => Ok(()),
        }
    }

    fn wrong_state(&self) -> SplitError {
        let advice = match self.state {
            ShardState::Active => "run `skink split retire` first, and restore the new shards from a later backup",
            ShardState::Retired(_) => "finish or cancel that split",
            ShardState::Replaced(_) => {
                "its parts may have accepted writes, so that split cannot be undone. To split one of them, connect to it"
            }
            ShardState::Pending(_) => "connect to the old cluster instead",
        };
        SplitError::Refused(format!("{} is {}: {advice}", self.client.address(), self.state))
    }
}
