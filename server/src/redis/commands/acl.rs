//! The `ACL` command, which shows the users and reloads their file.

use crate::redis::arguments::{ArgumentReader, integer, is_keyword};
use crate::redis::categories::CATEGORIES;
use crate::redis::error::{invalid, quote};
use crate::redis::key_specs::NONE;
use crate::redis::table::Release::{self, V0_2};
use crate::redis::table::{CommandSpec, Flags, Parsed, Parser};
use crate::redis::{ConnectionRequest, Request, RequestError, command_info};
use crate::resp::Arguments;
use bytes::Bytes;

const ANYONE: Flags = Flags::LOADING;
const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
const QUERY: Flags = ADMIN.and(Flags::UNAUDITED);
/// Number of entries that `ACL LOG` returns by default, as in Redis.
const DEFAULT_LOG_ENTRIES: usize = 10;
const DEFAULT_PASSWORD_BITS: i64 = 256;
const MAX_PASSWORD_BITS: i64 = 4096;

/// A subcommand of `ACL`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AclRequest {
    /// `ACL WHOAMI`.
    WhoAmI,
    /// `ACL USERS`.
    Users,
    /// `ACL LIST`.
    List,
    /// `ACL GETUSER` with a name.
    GetUser(Bytes),
    /// `ACL CAT`: the commands in this category, or the categories.
    Categories(Option<&'static str>),
    /// `ACL LOG` with the maximum number of entries.
    Log(usize),
    /// `ACL LOG RESET`.
    ResetLog,
    /// `ACL LOAD`.
    Load,
    /// `ACL GENPASS` with the number of hexadecimal digits.
    GeneratePassword(usize),
    /// `ACL DRYRUN`.
    DryRun {
        /// The user's name.
        user: Bytes,
        /// The request to check, starting with the command's name.
        arguments: Box<Arguments>,
    },
}

const fn spec(
    since: Release,
    usage: &'static str,
    arity: i32,
    flags: Flags,
    summary: &'static str,
    parser: Parser,
) -> CommandSpec {
    CommandSpec::new(since, usage, arity, flags, NONE, "server", summary, parser)
}

pub(super) static COMMANDS: &[CommandSpec] =
    &[spec(V0_2, "acl", -2, ANYONE, "Access control commands.", command_info::help_request).with_subcommands(&[
        spec(V0_2, "acl|whoami", 2, ANYONE, "Returns the connection's user.", |_| request(AclRequest::WhoAmI)),
        spec(V0_2, "acl|users", 2, QUERY, "Returns the users' names.", |_| request(AclRequest::Users)),
        spec(V0_2, "acl|list", 2, QUERY, "Returns the users as lines of an ACL file.", |_| request(AclRequest::List)),
        spec(V0_2, "acl|getuser username", 3, QUERY, "Returns a user's rules.", |mut reader| {
            request(AclRequest::GetUser(reader.required()?))
        }),
        spec(V0_2, "acl|cat [category]", -2, ANYONE, "Returns the categories, or the commands in one.", categories),
        spec(V0_2, "acl|log [count|RESET]", -2, QUERY, "Returns or resets the recent denials and failed logins.", log),
        spec(V0_2, "acl|load", 2, ADMIN, "Reloads this replica's ACL file.", |_| request(AclRequest::Load)),
        spec(V0_2, "acl|genpass [bits]", -2, ANYONE, "Returns a random password.", generate_password),
        spec(
            V0_2,
            "acl|dryrun username command [argument ...]",
            -4,
            QUERY,
            "Checks whether a user may run a command.",
            |mut reader| {
                request(AclRequest::DryRun { user: reader.required()?, arguments: Box::new(reader.all().into()) })
            },
        ),
        spec(V0_2, "acl|setuser username [rule ...]", -3, ADMIN, "Fails: edit the ACL file instead.", |_| {
            Err(invalid(
                "users cannot be changed with commands: edit the --acl-file of every replica; no restart is needed",
            ))
        }),
        spec(V0_2, "acl|deluser username [username ...]", -3, ADMIN, "Fails: edit the ACL file instead.", |_| {
            Err(invalid(
                "users cannot be changed with commands: edit the --acl-file of every replica; no restart is needed",
            ))
        }),
        spec(V0_2, "acl|save", 2, ADMIN, "Fails: edit the ACL file instead.", |_| {
            Err(invalid(
                "users cannot be changed with commands: edit the --acl-file of every replica; no restart is needed",
            ))
        }),
        spec(V0_2, "acl|help", 2, ANYONE, "Lists the subcommands.", command_info::help_request),
    ])];

fn request(request: AclRequest) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::Acl(request)))
}

/// Takes the only argument of a subcommand, if it has one.
fn optional(mut reader: ArgumentReader, subcommand: &'static str) -> Result<Option<Bytes>, RequestError> {
    let argument = reader.next();
    reader.end().map(|()| argument).map_err(|_| RequestError::SubcommandArity { subcommand, command: "ACL" })
}

fn categories(reader: ArgumentReader) -> Parsed {
    let find = |name: Bytes| {
        let category = CATEGORIES.into_iter().find(|category| is_keyword(&name, category));
        category.ok_or_else(|| invalid(format!("Unknown category '{}'", quote(&name))))
    };
    request(AclRequest::Categories(optional(reader, "CAT")?.map(find).transpose()?))
}

fn log(reader: ArgumentReader) -> Parsed {
    request(match optional(reader, "LOG")? {
        None => AclRequest::Log(DEFAULT_LOG_ENTRIES),
        Some(option) if is_keyword(&option, "RESET") => AclRequest::ResetLog,
        Some(count) => AclRequest::Log(usize::try_from(integer(&count)?).unwrap_or(0)),
    })
}

fn generate_password(reader: ArgumentReader) -> Parsed {
    match optional(reader, "GENPASS")?.map_or(Ok(DEFAULT_PASSWORD_BITS), |bits| integer(&bits))? {
        bits @ 1..=MAX_PASSWORD_BITS => request(AclRequest::GeneratePassword((bits as usize).div_ceil(4))),
        _ => Err(invalid(format!(
            "ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
             {MAX_PASSWORD_BITS}"
        ))),
    }
}
