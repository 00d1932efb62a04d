//! `CLUSTER`: the subcommands with which Redis Cluster clients find the server for a key.

use super::{READ, execute};
use crate::redis::arguments::ArgumentReader;
use crate::redis::key_specs::NONE;
use crate::redis::rules::{AFTER_ALL, LOCAL, REPORT, Rules};
use crate::redis::table::Release::{self, V0_2, V0_5, V0_6};
use crate::redis::table::{CommandSpec, Flags, Parsed, Requested, Row};
use crate::redis::{AdminRequest, RequestError, ServerQuery, invalid};
use skink_engine::command::{DatabaseCommand, Pattern, Range, RangeQuery};
use skink_engine::key::slot::Slot;

/// A question about the shards and their servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterQuery {
    /// `SLOTS`.
    Slots,
    /// `SHARDS`.
    Shards,
    /// `NODES`.
    Nodes,
    /// `INFO`.
    Info,
    /// `MYID`.
    MyId,
    /// `MYSHARD`, with which shards poll each other.
    MyShard,
}

const ANY_TIME: Flags = Flags::LOADING;
const IN_SLOT: Flags = READ.and(Flags::NEEDS_CLUSTER);
const LONG: Rules = REPORT.in_scripts();
const SHORT: Rules = LOCAL.in_scripts();

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "cluster", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[row(V0_2, "cluster", -2, Flags::NONE)
    .container("The shards and their servers. Needs --shard or --redis-cluster.", SUBCOMMANDS)
    .in_categories(&["slow"])];

const SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_5, "cluster|slots", 2, ANY_TIME)
        .runs(LONG, "Lists the ranges of slots, each with its servers.", |_| ask(ClusterQuery::Slots)),
    row(V0_5, "cluster|shards", 2, ANY_TIME)
        .runs(LONG, "Lists the shards, each with its slots and servers.", |_| ask(ClusterQuery::Shards)),
    row(V0_5, "cluster|nodes", 2, ANY_TIME)
        .runs(LONG, "Lists the servers of all shards, one per line.", |_| ask(ClusterQuery::Nodes)),
    row(V0_5, "cluster|info", 2, ANY_TIME).runs(
        LONG,
        "Returns whether this replica serves, and counts slots and servers.",
        |_| ask(ClusterQuery::Info),
    ),
    row(V0_5, "cluster|myid", 2, ANY_TIME).runs(SHORT, "Returns this server's node ID.", |_| ask(ClusterQuery::MyId)),
    row(V0_5, "cluster|keyslot key", 3, Flags::NONE).runs(SHORT, "Returns a key's hash slot.", keyslot),
    row(V0_6, "cluster|countkeysinslot slot", 3, IN_SLOT)
        .on_keys(NONE, "Counts this shard's keys in a slot. It examines all keys.", |mut reader| {
            execute(DatabaseCommand::CountRange(keys_in_slot(reader.integer()?, u32::MAX, "Invalid slot")?))
        })
        .in_categories(&["slow"]),
    row(V0_6, "cluster|getkeysinslot slot count", 4, IN_SLOT)
        .on_keys(NONE, "Lists this shard's keys in a slot. It may examine all keys.", list_keys_in_slot)
        .in_categories(&["slow"]),
    // `MONITOR` omits administrative commands.
    row(V0_5, "cluster|myshard", 2, ANY_TIME.and(Flags::ADMIN).and(Flags::UNAUDITED))
        .runs(REPORT, "Describes this shard to another one that polls it.", |_| ask(ClusterQuery::MyShard))
        .in_categories(&["admin", "slow", "dangerous"]),
    row(V0_6, "cluster|messages request", 3, Flags::ADMIN.and(Flags::UNAUDITED).and(Flags::PUBSUB))
        .runs(AFTER_ALL, "Returns published messages to a server of another shard.", |mut reader| {
            Ok(AdminRequest::FetchMessages(reader.required()?).into())
        })
        .in_categories(&["admin", "slow", "dangerous"]),
    row(V0_5, "cluster|help", 2, ANY_TIME).help(),
];

fn ask(query: ClusterQuery) -> Requested {
    Ok(ServerQuery::Cluster(query).into())
}

fn keyslot(mut reader: ArgumentReader) -> Requested {
    Ok(ServerQuery::KeySlot(Slot::of(&reader.required()?)).into())
}

fn keys_in_slot(number: i64, limit: u32, error: &'static str) -> Result<RangeQuery, RequestError> {
    let slot = u16::try_from(number).ok().and_then(Slot::new).ok_or(invalid(error))?;
    Ok(RangeQuery { pattern: Some(Pattern::Slot(slot)), with_values: false, ..RangeQuery::new(Range::all(), limit) })
}

fn list_keys_in_slot(mut reader: ArgumentReader) -> Parsed {
    const INVALID: &str = "Invalid slot or number of keys";
    let (slot, count) = (reader.integer()?, reader.integer()?);
    let count = u64::try_from(count).map_err(|_| invalid(INVALID))?;
    execute(DatabaseCommand::ListRange(keys_in_slot(slot, count.try_into().unwrap_or(u32::MAX), INVALID)?))
}
