//! Redis commands and Skink's extensions: parses arguments into a [`Request`] and presents the engine's
//! [`Reply`](skink_commands::command::Reply). This module does no IO and keeps no state.
//!
//! ```text
//! arguments -> find (table) -> CommandSpec::parse (a family) -> Request::Execute(command, shape) -> the engine
//!                                                            \-> Request::Connection(request)   -> the connection
//! reply of the engine -> Shape::present -> Frame
//! ```
//!
//! A single table ([`table`]) describes every command and drives lookup, arity checks, ordering ([`Rules`]), `COMMAND`
//! and `HELP`. Its rows are defined next to their parsers, in one file per command family.

pub mod command_info;
pub mod names;
pub mod syntax;
pub mod table;

mod arguments;
mod categories;
mod commands;
mod error;
mod key_specs;
mod request;
mod rules;
mod shape;

#[cfg(test)]
mod tests;

pub use categories::{CATEGORIES, categories_of, is_in_category};
pub use commands::acl::AclRequest;
pub use commands::clients::{CLIENT_IDS_PER_REPLICA, ClientFilter, ClientType};
pub use commands::cluster::{ClusterQuery, SlotRequest};
pub use commands::function::{FunctionRequest, RestorePolicy};
pub use commands::pubsub::{PubSubRequest, Question, SubscriptionKind};
pub use commands::restore_points::{MAX_RECORDED_LEN, PointRequest};
pub use commands::script::{ScriptName, ScriptRequest};
pub use commands::snapshot::{Contents, KeyScan, KeySelection, MAX_SCAN_FIELDS, SnapshotRequest};
pub use commands::tracking::{TrackingMode, TrackingOptions, TrackingRequest};
pub use commands::transaction::transaction;
pub use error::RequestError;
pub use error::{invalid, quote};
pub use key_specs::listed_keys;
pub use key_specs::{KeySpec, Search};
pub use request::{
    AdminRequest, BackupRequest, ClientAttribute, CommandFilter, CommandQuery, ConnectionRequest, Credentials,
    ExportRequest, FileRange, Hello, LocalRequest, Password, ReplyMode, Request, ServerQuery, StatementReply,
};
pub use rules::{InMulti, Rules, WaitsFor};
pub use shape::result_too_large;
pub use shape::{Awaited, RESULT_TOO_LARGE, Shape, Sources};
pub use table::{CommandSpec, Flags, Release, Secrets, find};

use crate::resp::Arguments;
use bytes::Bytes;
use skink_commands::command::Command;
use skink_commands::key::Space;

/// The version of Redis whose commands clients may expect.
pub const REDIS_VERSION: &str = "7.4.0";

/// Parses a request's arguments.
///
/// A caller that must identify the command first (before authentication, or inside `MULTI`) can call [`find`] and then
/// [`CommandSpec::parse`], which is equivalent.
///
/// # Errors
/// The command is unknown or its arguments are invalid. The error's text is the reply.
pub fn parse(arguments: Arguments) -> Result<Request, RequestError> {
    find(&arguments)?.parse(arguments)
}

/// Parses a read that the server makes for itself. Returns `None` if a client's would be refused.
pub fn read_command(database: Space, words: &[&[u8]]) -> Option<Command> {
    match parse(words.iter().copied().map(Bytes::copy_from_slice).collect()) {
        Ok(Request::Execute { command, .. }) => Some(Command { database, ..command }),
        _ => None,
    }
}
