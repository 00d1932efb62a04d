//! Commands that change the cluster: `REPLICA ADD`, `REPLICA REMOVE` and `UPGRADE FINALIZE`. All are Skink extensions.

use crate::redis::arguments::ArgumentReader;
use crate::redis::error::invalid;
use crate::redis::key_specs::NONE;
use crate::redis::table::Release::{self, V0_2, V0_4};
use crate::redis::table::{CommandSpec, Flags, Parsed, Parser};
use crate::redis::{ConnectionRequest, Request, RequestError, command_info};
use skink_replication::paxos::{MAX_ADDRESS_LEN, MembershipChange, ReplicaId};

const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);

const fn row(
    since: Release,
    usage: &'static str,
    arity: i32,
    flags: Flags,
    summary: &'static str,
    parser: Parser,
) -> CommandSpec {
    CommandSpec::new(since, usage, arity, flags, NONE, "server", summary, parser)
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_2, "replica", -2, ADMIN, "The members of the cluster.", command_info::help_request).with_subcommands(&[
        row(V0_2, "replica|add number host:port", 4, ADMIN, "Adds a replica.", add),
        row(V0_2, "replica|remove number", 3, ADMIN, "Removes a replica.", remove),
        row(V0_2, "replica|help", 2, Flags::LOADING, "Lists the subcommands.", command_info::help_request),
    ]),
    row(V0_4, "upgrade", -2, ADMIN, "The cluster version.", command_info::help_request).with_subcommands(&[
        row(V0_4, "upgrade|finalize", 2, ADMIN, "Raises the cluster version, for good.", |_| {
            Ok(Request::Connection(ConnectionRequest::FinalizeUpgrade))
        }),
        row(V0_4, "upgrade|help", 2, Flags::LOADING, "Lists the subcommands.", command_info::help_request),
    ]),
];

fn add(mut reader: ArgumentReader) -> Parsed {
    let replica = number(&mut reader)?;
    let address = reader.required()?;
    let address = std::str::from_utf8(&address).ok().filter(|address| is_address(address));
    let address =
        address.ok_or(invalid("the replica address must be HOST:PORT, with a port from 1 to 65535"))?.to_owned();
    Ok(Request::Connection(ConnectionRequest::ChangeMembers(MembershipChange::Add { replica, address })))
}

fn remove(mut reader: ArgumentReader) -> Parsed {
    let replica = number(&mut reader)?;
    Ok(Request::Connection(ConnectionRequest::ChangeMembers(MembershipChange::Remove { replica })))
}

fn number(reader: &mut ArgumentReader) -> Result<ReplicaId, RequestError> {
    let number =
        reader.integer().map_err(|_| invalid(format!("the replica number must be from 1 to {}", ReplicaId::MAX)))?;
    u8::try_from(number)
        .ok()
        .and_then(ReplicaId::new)
        .ok_or_else(|| invalid(format!("the replica number must be from 1 to {}", ReplicaId::MAX)))
}

/// Returns whether the text looks like `HOST:PORT`. The host is resolved only when a peer connects to it.
fn is_address(text: &str) -> bool {
    let is_short = text.len() <= MAX_ADDRESS_LEN && text.bytes().all(|byte| byte.is_ascii_graphic());
    let port =
        text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).and_then(|(_, port)| port.parse::<u16>().ok());
    is_short && port.is_some_and(|port| port > 0)
}
