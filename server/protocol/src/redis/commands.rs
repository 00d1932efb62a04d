//! The rows of the command table and their parsers, one module per family. A family on keys has the same name as the
//! engine's module that evaluates it.
//!
//! A row starts with the release that added the command, its usage, its arity (`-n` means at least `n`) and its flags.
//! A method of `Row`, such as `on_key` or `runs`, then adds the summary and the parser.

mod bitmap;
mod collection;
mod database;
mod dump;
mod field_expiry;
pub(super) mod function;
mod geo;
mod hash;
mod hyperloglog;
mod keyspace;
mod list;
mod records;
pub(super) mod script;
mod set;
pub(super) mod snapshot;
mod sort;
mod sorted_set;
mod stream;
mod string;
pub(super) mod transaction;

// Requests about the connection or the server.
pub(super) mod acl;
mod administration;
mod backup;
pub(super) mod clients;
pub(super) mod cluster;
mod connection;
mod membership;
pub(super) mod pubsub;
pub(super) mod restore_points;
pub(super) mod tracking;

use super::table::{CommandSpec, Flags, Parsed};
use super::{Request, Shape, Sources};
use skink_commands::command::Action;

pub(super) static FAMILIES: &[&[CommandSpec]] = &[
    string::COMMANDS,
    bitmap::COMMANDS,
    hyperloglog::COMMANDS,
    hash::COMMANDS,
    field_expiry::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    geo::COMMANDS,
    stream::COMMANDS,
    keyspace::COMMANDS,
    dump::COMMANDS,
    sort::COMMANDS,
    database::COMMANDS,
    records::COMMANDS,
    transaction::COMMANDS,
    script::COMMANDS,
    function::COMMANDS,
    pubsub::COMMANDS,
    connection::COMMANDS,
    administration::COMMANDS,
    backup::COMMANDS,
    restore_points::COMMANDS,
    membership::COMMANDS,
    cluster::COMMANDS,
    acl::COMMANDS,
];

/// The usual flags of commands on keys.
const READ: Flags = Flags::READ_ONLY;
const FAST_READ: Flags = READ.and(Flags::FAST);
/// A write that adds no data.
const CHANGE: Flags = Flags::WRITE;
const FAST_CHANGE: Flags = CHANGE.and(Flags::FAST);
const WRITE: Flags = CHANGE.and(Flags::DENY_OOM);
const FAST_WRITE: Flags = WRITE.and(Flags::FAST);

#[inline]
fn execute(action: impl Into<Action>) -> Parsed {
    Ok(Request::Execute { command: action.into().into(), shape: Shape::Plain })
}

/// Returns a request that waits for its sources while the action replies with a null.
fn block(action: impl Into<Action>, sources: Sources) -> Parsed {
    Ok(Request::Execute { command: action.into().into(), shape: Shape::Blocking(Box::new(sources)) })
}
