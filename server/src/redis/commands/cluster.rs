//! `CLUSTER`: the subcommands with which Redis Cluster clients find the server for a key.

use crate::redis::ServerQuery;
use crate::redis::arguments::ArgumentReader;
use crate::redis::rules::{LOCAL, REPORT, Rules};
use crate::redis::table::Release::{self, V0_2, V0_5};
use crate::redis::table::{CommandSpec, Flags, Requested, Row};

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
    // `MONITOR` omits administrative commands.
    row(V0_5, "cluster|myshard", 2, ANY_TIME.and(Flags::ADMIN).and(Flags::UNAUDITED))
        .runs(REPORT, "Describes this shard to another one that polls it.", |_| ask(ClusterQuery::MyShard))
        .in_categories(&["admin", "slow", "dangerous"]),
    row(V0_5, "cluster|help", 2, ANY_TIME).help(),
];

fn ask(query: ClusterQuery) -> Requested {
    Ok(ServerQuery::Cluster(query).into())
}

fn keyslot(mut reader: ArgumentReader) -> Requested {
    Ok(ServerQuery::KeySlot(Slot::of(&reader.required()?)).into())
}
