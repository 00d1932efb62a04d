//! Server commands such as `INFO`, `CONFIG`, `COMMAND` and `CHECKPOINT`.

use crate::redis::arguments::{ArgumentReader, is_keyword};
use crate::redis::error::invalid;
use crate::redis::key_specs::NONE;
use crate::redis::table::Release::{V0_2, V0_3};
use crate::redis::table::{CommandSpec, Flags, Parsed};
use crate::redis::{CommandFilter, CommandQuery, ConnectionRequest, Request, RequestError, command_info};
use crate::resp::parse_integer;
use bytes::Bytes;

const ANY_TIME: Flags = Flags::LOADING;
const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
const QUERY: Flags = ADMIN.and(Flags::UNAUDITED);
const READ: Flags = Flags::READ_ONLY;
const EXPORT: Flags = READ.and(Flags::AUDITED);
const GROUP: &str = "server";
/// Maximum number of command or setting names per request. The reply for one can be 1000 times the size of its name.
const MAX_NAMES: usize = 512;
/// Maximum bytes of a pattern for command names. Its matcher is many times larger.
const MAX_PATTERN_LEN: usize = 1024;

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new(V0_2, "command", -1, ANY_TIME, NONE, GROUP, "Describes the commands.", |_| {
        Ok(Request::Connection(ConnectionRequest::Command(CommandQuery::All)))
    })
    .in_categories(&["slow", "connection"])
    .with_subcommands(&[
        CommandSpec::new(V0_2, "command|count", 2, ANY_TIME, NONE, GROUP, "Returns the number of commands.", |_| {
            Ok(Request::Connection(ConnectionRequest::Command(CommandQuery::Count)))
        }),
        CommandSpec::new(
            V0_2,
            "command|list [FILTERBY <MODULE name|ACLCAT category|PATTERN pattern>]",
            -2,
            ANY_TIME,
            NONE,
            GROUP,
            "Returns the commands' names.",
            command_list,
        ),
        CommandSpec::new(
            V0_2,
            "command|getkeys command [argument ...]",
            -3,
            ANY_TIME,
            NONE,
            GROUP,
            "Returns the keys in a command.",
            |reader| command_keys(reader, false),
        ),
        CommandSpec::new(
            V0_2,
            "command|getkeysandflags command [argument ...]",
            -3,
            ANY_TIME,
            NONE,
            GROUP,
            "Returns the keys in a command, and how it may access them.",
            |reader| command_keys(reader, true),
        ),
        CommandSpec::new(
            V0_2,
            "command|info [command ...]",
            -2,
            ANY_TIME,
            NONE,
            GROUP,
            "Returns command metadata.",
            |reader| Ok(Request::Connection(ConnectionRequest::Command(CommandQuery::Info(names(reader)?)))),
        ),
        CommandSpec::new(
            V0_2,
            "command|docs [command ...]",
            -2,
            ANY_TIME,
            NONE,
            GROUP,
            "Returns command documentation.",
            |reader| Ok(Request::Connection(ConnectionRequest::Command(CommandQuery::Docs(names(reader)?)))),
        ),
        CommandSpec::new(
            V0_2,
            "command|help",
            2,
            ANY_TIME,
            NONE,
            GROUP,
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
    CommandSpec::new(V0_2, "config", -2, ADMIN, NONE, GROUP, "The configuration.", command_info::help_request)
        .with_subcommands(&[
            CommandSpec::new(
                V0_2,
                "config|get pattern [pattern ...]",
                -3,
                QUERY,
                NONE,
                GROUP,
                "Returns settings.",
                |reader| Ok(Request::Connection(ConnectionRequest::ConfigGet(names(reader)?))),
            ),
            CommandSpec::new(
                V0_2,
                "config|set name value [name value ...]",
                -4,
                ADMIN,
                NONE,
                GROUP,
                "Changes settings of this replica until it restarts.",
                config_set,
            ),
            CommandSpec::new(
                V0_2,
                "config|resetstat",
                2,
                ADMIN,
                NONE,
                GROUP,
                "Resets the request statistics in INFO.",
                |_| Ok(Request::Connection(ConnectionRequest::ConfigResetStat)),
            ),
            CommandSpec::new(
                V0_2,
                "config|help",
                2,
                ANY_TIME,
                NONE,
                GROUP,
                "Lists the subcommands.",
                command_info::help_request,
            ),
        ]),
    CommandSpec::new(
        V0_2,
        "info [section ...]",
        -1,
        ANY_TIME,
        NONE,
        GROUP,
        "Returns server status and statistics.",
        |reader| Ok(Request::Connection(ConnectionRequest::Info(reader.all()))),
    )
    .in_categories(&["slow", "dangerous"]),
    CommandSpec::new(V0_2, "time", 1, ANY_TIME.and(Flags::FAST), NONE, GROUP, "Returns the server's time.", |_| {
        Ok(Request::Connection(ConnectionRequest::Time))
    }),
    CommandSpec::new(
        V0_2,
        "checkpoint",
        -1,
        ADMIN,
        NONE,
        GROUP,
        "Takes a checkpoint and waits until it is durable.",
        |_| Ok(Request::Connection(ConnectionRequest::Checkpoint)),
    )
    .with_subcommands(&[
        CommandSpec::new(
            V0_2,
            "checkpoint|hold seconds",
            3,
            ADMIN,
            NONE,
            GROUP,
            "Takes a checkpoint and holds its folder.",
            hold,
        ),
        CommandSpec::new(V0_2, "checkpoint|release", 2, ADMIN, NONE, GROUP, "Releases all held checkpoints.", |_| {
            Ok(Request::Connection(ConnectionRequest::Release))
        }),
        CommandSpec::new(
            V0_2,
            "checkpoint|help",
            2,
            ANY_TIME,
            NONE,
            GROUP,
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
    CommandSpec::new(
        V0_2,
        "export",
        -2,
        READ,
        NONE,
        GROUP,
        "Reads all keys as of one moment.",
        command_info::help_request,
    )
    .in_categories(&["read", "slow", "dangerous"])
    .with_subcommands(&[
        CommandSpec::new(
            V0_2,
            "export|begin",
            2,
            EXPORT,
            NONE,
            GROUP,
            "Takes a snapshot, and counts its keys by database.",
            |_| Ok(Request::Connection(ConnectionRequest::ExportBegin)),
        ),
        CommandSpec::new(
            V0_2,
            "export|next db [after]",
            -3,
            READ,
            NONE,
            GROUP,
            "Returns a database's rows after a key.",
            export_next,
        ),
        CommandSpec::new(
            V0_3,
            "export|read db command [argument ...]",
            -4,
            READ,
            NONE,
            GROUP,
            "Runs a read of keys, or TIME, on the snapshot.",
            export_read,
        ),
        CommandSpec::new(V0_3, "export|end", 2, READ, NONE, GROUP, "Releases the snapshot.", |_| {
            Ok(Request::Connection(ConnectionRequest::CursorClose))
        }),
        CommandSpec::new(
            V0_2,
            "export|help",
            2,
            ANY_TIME,
            NONE,
            GROUP,
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
    CommandSpec::new(V0_2, "save", 1, ADMIN, NONE, GROUP, "Takes a checkpoint; same as CHECKPOINT.", |_| {
        Ok(Request::Connection(ConnectionRequest::Checkpoint))
    }),
    CommandSpec::new(
        V0_2,
        "bgsave [SCHEDULE]",
        -1,
        ADMIN,
        NONE,
        GROUP,
        "Takes a checkpoint in the background.",
        bgsave,
    ),
    CommandSpec::new(
        V0_2,
        "lastsave",
        1,
        QUERY.and(Flags::FAST),
        NONE,
        GROUP,
        "Returns the last checkpoint's time.",
        |_| Ok(Request::Connection(ConnectionRequest::LastSave)),
    ),
    CommandSpec::new(V0_2, "role", 1, ANY_TIME.and(Flags::FAST), NONE, GROUP, "Returns the replication role.", |_| {
        Ok(Request::Connection(ConnectionRequest::Role))
    })
    .in_categories(&["admin", "fast", "dangerous"]),
    CommandSpec::new(
        V0_2,
        "cluster subcommand",
        -2,
        ADMIN,
        NONE,
        "cluster",
        "Fails: Redis Cluster is not supported.",
        |_| Err(invalid("This instance has cluster support disabled")),
    )
    .in_categories(&["slow"]),
    CommandSpec::new(
        V0_2,
        "wait replicas milliseconds",
        3,
        Flags::NONE,
        NONE,
        "generic",
        "Waits until earlier writes are replicated.",
        wait,
    )
    .in_categories(&["slow", "connection"]),
    CommandSpec::new(V0_2, "slowlog", -2, ADMIN, NONE, GROUP, "The log of slow commands.", command_info::help_request)
        .with_subcommands(&[
            CommandSpec::new(
                V0_2,
                "slowlog|get [count]",
                -2,
                QUERY,
                NONE,
                GROUP,
                "Returns the log's latest entries.",
                slowlog_get,
            ),
            CommandSpec::new(V0_2, "slowlog|len", 2, QUERY, NONE, GROUP, "Returns the number of entries.", |_| {
                Ok(Request::Connection(ConnectionRequest::SlowLogLen))
            }),
            CommandSpec::new(V0_2, "slowlog|reset", 2, ADMIN, NONE, GROUP, "Empties the log.", |_| {
                Ok(Request::Connection(ConnectionRequest::SlowLogReset))
            }),
            CommandSpec::new(
                V0_2,
                "slowlog|help",
                2,
                ANY_TIME,
                NONE,
                GROUP,
                "Lists the subcommands.",
                command_info::help_request,
            ),
        ]),
    CommandSpec::new(
        V0_2,
        "latency",
        -2,
        ADMIN,
        NONE,
        GROUP,
        "Latency monitoring commands.",
        command_info::help_request,
    )
    .with_subcommands(&[
        CommandSpec::new(V0_2, "latency|latest", 2, QUERY, NONE, GROUP, "Returns the latest latency spikes.", |_| {
            Ok(Request::Connection(ConnectionRequest::LatencyLatest))
        }),
        CommandSpec::new(V0_2, "latency|reset [event ...]", -2, ADMIN, NONE, GROUP, "Resets the latency data.", |_| {
            Ok(Request::Connection(ConnectionRequest::LatencyReset))
        }),
        CommandSpec::new(
            V0_2,
            "latency|help",
            2,
            ANY_TIME,
            NONE,
            GROUP,
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
];

fn names(reader: ArgumentReader) -> Result<Vec<Bytes>, RequestError> {
    if reader.len() > MAX_NAMES {
        Err(invalid(format!("at most {MAX_NAMES} names are allowed per request")))
    } else {
        Ok(reader.all())
    }
}

fn command_list(mut reader: ArgumentReader) -> Parsed {
    let filter = match reader.next() {
        None => None,
        Some(option) if is_keyword(&option, "FILTERBY") => Some(match (reader.required()?, reader.required()?) {
            (kind, _) if is_keyword(&kind, "MODULE") => CommandFilter::Module,
            (kind, name) if is_keyword(&kind, "ACLCAT") => CommandFilter::Category(name),
            (kind, glob) if is_keyword(&kind, "PATTERN") => match glob.len() {
                ..=MAX_PATTERN_LEN => CommandFilter::Pattern(glob),
                _ => return Err(invalid(format!("the pattern must have at most {MAX_PATTERN_LEN} bytes"))),
            },
            _ => return Err(RequestError::Syntax),
        }),
        Some(_) => return Err(RequestError::Syntax),
    };
    reader.end().map(|()| Request::Connection(ConnectionRequest::Command(CommandQuery::List(filter))))
}

fn command_keys(reader: ArgumentReader, with_flags: bool) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::Command(CommandQuery::Keys { arguments: reader.all(), with_flags })))
}

fn config_set(reader: ArgumentReader) -> Parsed {
    let words = names(reader)?;
    let (pairs, []) = words.as_chunks::<2>() else { return Err(RequestError::Syntax) };
    let pairs = pairs.iter().map(|[name, value]| (name.clone(), value.clone()));
    Ok(Request::Connection(ConnectionRequest::ConfigSet(pairs.collect())))
}

fn hold(mut reader: ArgumentReader) -> Parsed {
    let seconds = u64::try_from(reader.integer()?).ok().filter(|seconds| *seconds > 0);
    let timeout = std::time::Duration::from_secs(
        seconds.ok_or(invalid("the timeout of a hold must be a positive number of seconds"))?,
    );
    Ok(Request::Connection(ConnectionRequest::Hold(timeout)))
}

fn export_next(mut reader: ArgumentReader) -> Parsed {
    let (database, after) = (reader.database()?, reader.next());
    reader.end().map(|()| Request::Connection(ConnectionRequest::ExportNext(database, after)))
}

fn export_read(mut reader: ArgumentReader) -> Parsed {
    let (database, arguments) = (reader.database()?, crate::resp::Arguments::from(reader.all()));
    let spec = crate::redis::find(&arguments)?;
    // This also rules out nesting, with which a request could overflow the stack.
    let reads_keys = spec.flags.has(Flags::READ_ONLY) && !spec.keys.is_empty();
    match reads_keys.then(|| spec.parse(arguments)).transpose()? {
        Some(Request::Execute { mut command, .. }) if command.is_read_only() => {
            command.database = database;
            Ok(Request::Connection(ConnectionRequest::ExportRead(Box::new(command))))
        }
        _ if spec.name == "time" => Ok(Request::Connection(ConnectionRequest::ExportTime)),
        _ => Err(invalid("EXPORT READ runs only TIME and commands that read named keys")),
    }
}

fn bgsave(mut reader: ArgumentReader) -> Parsed {
    match reader.next() {
        Some(option) if !is_keyword(&option, "SCHEDULE") => Err(RequestError::Syntax),
        _ => reader.end().map(|()| Request::Connection(ConnectionRequest::BackgroundSave)),
    }
}

fn wait(mut reader: ArgumentReader) -> Parsed {
    let replicas = reader.integer()?;
    let timeout = parse_integer(&reader.required()?).ok_or(invalid("timeout is not an integer or out of range"))?;
    let timeout_ms = u64::try_from(timeout).map_err(|_| invalid("timeout is negative"))?;
    Ok(Request::Connection(ConnectionRequest::Wait { replicas, timeout_ms }))
}

/// Number of entries that `SLOWLOG GET` returns by default, as in Redis.
const DEFAULT_SLOW_LOG_ENTRIES: usize = 10;

fn slowlog_get(mut reader: ArgumentReader) -> Parsed {
    if reader.len() > 1 {
        return Err(RequestError::SubcommandArity { subcommand: "GET", command: "SLOWLOG" });
    }
    let count = match reader.len() {
        0 => Some(DEFAULT_SLOW_LOG_ENTRIES),
        _ => match reader.integer().map_err(|_| invalid("count should be greater than or equal to -1"))? {
            -1 => None,
            count => Some(usize::try_from(count).map_err(|_| invalid("count should be greater than or equal to -1"))?),
        },
    };
    Ok(Request::Connection(ConnectionRequest::SlowLogGet(count)))
}
