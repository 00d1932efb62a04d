//! Errors in parsing a request into a command.

use super::names;
use crate::resp::Arguments;
use skink_replication::paxos::ReplicaId;
use thiserror::Error;

/// An invalid request. The error's text is the reply, including its code; the connection stays open.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// There is no such command.
    #[error("ERR unknown command '{name}', with args beginning with: {arguments}")]
    UnknownCommand {
        /// The start of its name.
        name: String,
        /// The start of its arguments, each quoted and followed by a space.
        arguments: String,
    },
    /// The command has no such subcommand.
    #[error("ERR unknown subcommand '{subcommand}'. Try {command} HELP.")]
    UnknownSubcommand {
        /// The start of the subcommand name that was sent.
        subcommand: String,
        /// The command's name, in upper case.
        command: String,
    },
    /// A command or subcommand that Redis has and Skink lacks. Libraries detect that by the start of Redis's error.
    #[error(
        "ERR unknown {kind} '{name}': Skink does not support this Redis {kind}; see COMMAND LIST, or the command \
         reference in docs/reference/commands.md"
    )]
    Unsupported {
        /// `command` or `subcommand`.
        kind: &'static str,
        /// The name that was sent.
        name: String,
    },
    /// Too few arguments, too many, or not in pairs.
    #[error("ERR wrong number of arguments for '{0}' command")]
    WrongArity(&'static str),
    /// `CHECKPOINT HOLD` with zero or fewer seconds.
    #[error("ERR the timeout of a hold must be a positive number of seconds")]
    HoldTimeout,
    /// Unknown or incompatible options.
    #[error("ERR syntax error")]
    Syntax,
    /// An unknown option, for commands where Redis names it in the error.
    #[error("ERR Unsupported option {0}")]
    UnsupportedOption(String),
    /// Not an integer.
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    /// An expiry that overflows, or is not positive where it must be.
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpireTime(&'static str),
    /// `DECRBY` with `i64::MIN`, which cannot be negated.
    #[error("ERR decrement would overflow")]
    DecrementOverflow,
    /// `SETRANGE` with a negative offset.
    #[error("ERR offset is out of range")]
    OffsetOutOfRange,
    /// `INCRBYFLOAT` with an amount that is not a decimal number.
    #[error("ERR value is not a valid float")]
    NotAFloat,
    /// `LCS` with `LEN` and `IDX`.
    #[error("ERR If you want both the length and indexes, please just use IDX.")]
    LengthWithMatches,
    /// A bit offset that is not a number from 0 to 2^32 - 1.
    #[error("ERR bit offset is not an integer or out of range")]
    BitOffset,
    /// `SETBIT` with a bit other than 0 and 1.
    #[error("ERR bit is not an integer or out of range")]
    BitValue,
    /// `BITPOS` with a number other than 0 and 1.
    #[error("ERR The bit argument must be 1 or 0.")]
    BitToFind,
    /// `BITFIELD` with an invalid type.
    #[error("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.")]
    FieldEncoding,
    /// `BITFIELD` with an unknown mode after `OVERFLOW`.
    #[error("ERR Invalid OVERFLOW type specified")]
    OverflowMode,
    /// `BITFIELD_RO` with a write.
    #[error("ERR BITFIELD_RO only supports the GET subcommand")]
    ReadOnlyFields,
    /// `BITOP NOT` with several sources.
    #[error("ERR BITOP NOT must be called with a single source key.")]
    NotOfManyKeys,
    /// `SCAN` with a non-numeric cursor.
    #[error("ERR invalid cursor")]
    InvalidCursor,
    /// `COMMAND INFO`, `COMMAND DOCS` or `CONFIG GET` with more names than this limit.
    #[error("ERR at most {0} names are allowed per request")]
    TooManyNames(usize),
    /// `COMMAND LIST` with a pattern of more bytes than this limit.
    #[error("ERR the pattern must have at most {0} bytes")]
    PatternTooLong(usize),
    /// `SELECT 0` in a transaction, after a failed `SELECT`.
    #[error("ERR this connection selected a database other than 0: send SELECT 0 outside a transaction")]
    SelectInTransaction,
    /// `SELECT` or `COPY` with a database other than 0.
    #[error("ERR DB index is out of range")]
    NoSuchDatabase,
    /// `CLUSTER`; Redis Cluster is not supported.
    #[error("ERR This instance has cluster support disabled")]
    NoRedisCluster,
    /// A database number outside the 32-bit range.
    #[error("ERR value is out of range, value must between -2147483648 and 2147483647")]
    DatabaseOutOfRange,
    /// A wrong argument count, for subcommands where Redis uses this wording.
    #[error("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP.")]
    SubcommandArity {
        /// The subcommand's name.
        subcommand: &'static str,
        /// The command's name, in upper case.
        command: &'static str,
    },
    /// `EXPIRE` with `NX` and another rule.
    #[error("ERR NX and XX, GT or LT options at the same time are not compatible")]
    ExpireNxWithOthers,
    /// `EXPIRE` with `GT` and `LT`.
    #[error("ERR GT and LT options at the same time are not compatible")]
    ExpireGtWithLt,
    /// `DELEX` with an unknown condition.
    #[error("ERR Invalid condition. Use IFEQ or IFNE")]
    InvalidCondition,
    /// `COPY` of a key to itself.
    #[error("ERR source and destination objects are the same")]
    SameKey,
    /// `DELETE` of several keys with a condition.
    #[error("ERR a condition needs exactly one key; delete keys that are named IFVALUE or IFREVISION with DEL")]
    ConditionOnManyKeys,
    /// `HELLO` with a non-numeric version.
    #[error("ERR Protocol version is not an integer or out of range")]
    ProtocolVersionNotAnInteger,
    /// `HELLO` with a version other than 2 and 3.
    #[error("NOPROTO unsupported protocol version")]
    UnsupportedProtocolVersion,
    /// `HELLO` with an option that does not exist or lacks its values.
    #[error("ERR Syntax error in HELLO option '{0}'")]
    HelloOption(String),
    /// A client name with characters other than visible ASCII.
    #[error("ERR Client names cannot contain spaces, newlines or special characters.")]
    InvalidClientName,
    /// `CLIENT SETINFO` with an attribute other than the library name or version.
    #[error("ERR Unrecognized option '{0}'")]
    UnknownClientAttribute(String),
    /// `CLIENT SETINFO` with characters other than visible ASCII.
    #[error("ERR {0} cannot contain spaces, newlines or special characters.")]
    InvalidClientAttribute(&'static str),
    /// `ACL CAT` with a name that is not a category.
    #[error("ERR Unknown category '{0}'")]
    UnknownCategory(String),
    /// `ACL GENPASS` with a number of bits that is not between 1 and this limit.
    #[error("ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to {0}")]
    PasswordBits(i64),
    /// `ACL SETUSER`, `ACL DELUSER` or `ACL SAVE`.
    #[error("ERR users cannot be changed with commands: edit the --acl-file of every replica; no restart is needed")]
    UsersAreInFile,
    /// `CLIENT LIST` or `CLIENT KILL` with a type that Redis does not have.
    #[error("ERR Unknown client type '{0}'")]
    UnknownClientType(String),
    /// `CLIENT LIST` with an ID that is not a number.
    #[error("ERR Invalid client ID")]
    InvalidClientId,
    /// `CLIENT KILL` with an ID or an age that is not a positive number.
    #[error("ERR {0} should be greater than 0")]
    NotPositive(&'static str),
    /// `SLOWLOG GET` of a negative number other than -1.
    #[error("ERR count should be greater than or equal to -1")]
    SlowLogCount,
    /// `REPLICA` with an ID outside the valid range.
    #[error("ERR the replica number must be from 1 to {max}", max = ReplicaId::MAX)]
    ReplicaNumber,
    /// `REPLICA ADD` with an invalid address.
    #[error("ERR the replica address must be HOST:PORT, with a port from 1 to 65535")]
    ReplicaAddress,
    /// `WAIT` with a non-numeric timeout.
    #[error("ERR timeout is not an integer or out of range")]
    TimeoutNotAnInteger,
    /// `WAIT` with a timeout below zero.
    #[error("ERR timeout is negative")]
    NegativeTimeout,
}

/// Maximum bytes of client input that an error quotes, as in Redis.
const MAX_QUOTED_LEN: usize = 128;

impl RequestError {
    pub(super) fn unknown_command(arguments: &Arguments) -> RequestError {
        let name = arguments.first().map_or_else(String::new, |name| quote(name));
        if !name.contains('|') && names::is_built_in(&name.to_ascii_lowercase()) {
            return RequestError::Unsupported { kind: "command", name };
        }
        let mut quoted = String::new();
        for argument in arguments.iter().skip(1) {
            if quoted.len() >= MAX_QUOTED_LEN {
                break;
            }
            quoted.push('\'');
            quoted.push_str(&start_of(argument, MAX_QUOTED_LEN.saturating_sub(quoted.len() - 1)));
            quoted.push_str("' ");
        }
        RequestError::UnknownCommand { name, arguments: quoted }
    }

    pub(super) fn unknown_subcommand(command: &str, name: &[u8]) -> RequestError {
        let name = quote(name);
        match names::is_built_in(&format!("{command}|{}", name.to_ascii_lowercase())) {
            true => RequestError::Unsupported { kind: "subcommand", name },
            false => RequestError::UnknownSubcommand { subcommand: name, command: command.to_ascii_uppercase() },
        }
    }
}

/// Returns the start of an argument, for quoting in an error.
pub(crate) fn quote(argument: &[u8]) -> String {
    start_of(argument, MAX_QUOTED_LEN)
}

fn start_of(argument: &[u8], max: usize) -> String {
    let start = argument.get(..max).unwrap_or(argument);
    // An error is one line of text, so replace invalid UTF-8 and control characters.
    String::from_utf8_lossy(start).replace(|c: char| c.is_control(), " ")
}
