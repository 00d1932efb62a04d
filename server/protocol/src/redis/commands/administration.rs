//! Server commands such as `INFO`, `CONFIG`, `COMMAND` and `CHECKPOINT`.
//!
//! A row has the release that added the command, its syntax, its arity (`-n` for at least `n` words) and its flags.
//! `runs` adds its rules, its summary and its parser. With the rules `AFTER_ALL`, it waits until the earlier requests
//! of its connection are answered, and with `AT_ONCE` it does not. `LOCAL` and `REPORT` are like `AT_ONCE`, but also
//! allow it in `MULTI`; the reply of a `REPORT` can be long.

use crate::redis::arguments::{ArgumentReader, is_keyword};
use crate::redis::error::invalid;
use crate::redis::rules::{AFTER_ALL, AT_ONCE, InMulti, LOCAL, REPORT};
use crate::redis::table::Release::{self, V0_2, V0_3, V0_4, V0_6};
use crate::redis::table::{CommandSpec, Flags, Requested, Row, Secrets};
use crate::redis::{
    AdminRequest, CommandFilter, CommandQuery, ConnectionRequest, ExportRequest, RequestError, ServerQuery,
};
use crate::resp::Frame;
use bytes::Bytes;

const ANY_TIME: Flags = Flags::LOADING;
const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
/// An administrative command that only reports, which the event history leaves out.
const QUERY: Flags = ADMIN.and(Flags::UNAUDITED);
const READ: Flags = Flags::READ_ONLY;
/// A read that the event history records.
const EXPORT: Flags = READ.and(Flags::AUDITED);
/// Maximum number of command or setting names per request. The reply for one can be 1000 times the size of its name.
const MAX_NAMES: usize = 512;
/// Maximum bytes of a pattern for command names. Its matcher is many times larger.
const MAX_PATTERN_LEN: usize = 1024;

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "server", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_2, "command", -1, ANY_TIME)
        .runs(REPORT.in_scripts(), "Describes the commands.", |_| Ok(ServerQuery::Command(CommandQuery::All).into()))
        .in_categories(&["slow", "connection"])
        .with_subcommands(COMMAND_SUBCOMMANDS),
    row(V0_2, "config", -2, ADMIN).container("The configuration.", CONFIG_SUBCOMMANDS),
    row(V0_2, "info [section ...]", -1, ANY_TIME.and(Flags::SENTINEL))
        .runs(REPORT.in_scripts(), "Returns server status and statistics.", |reader| {
            Ok(ServerQuery::Info(reader.all()).into())
        })
        .in_categories(&["slow", "dangerous"]),
    row(V0_2, "time", 1, ANY_TIME.and(Flags::FAST)).runs(
        LOCAL.in_scripts(),
        "Returns the server's time, or in a cluster the cluster time.",
        |_| Ok(ServerQuery::Time.into()),
    ),
    row(V0_2, "checkpoint", -1, ADMIN)
        .runs(AFTER_ALL, "Takes a checkpoint and waits until it is durable.", |_| Ok(AdminRequest::Checkpoint.into()))
        .with_subcommands(CHECKPOINT_SUBCOMMANDS),
    row(V0_2, "export", -2, READ).container("Reads all keys as of one moment.", EXPORT_SUBCOMMANDS).in_categories(&[
        "read",
        "slow",
        "dangerous",
    ]),
    row(V0_2, "save", 1, ADMIN)
        .runs(AFTER_ALL, "Takes a checkpoint; same as CHECKPOINT.", |_| Ok(AdminRequest::Checkpoint.into())),
    row(V0_2, "bgsave [SCHEDULE]", -1, ADMIN).runs(AT_ONCE, "Takes a checkpoint in the background.", bgsave),
    row(V0_2, "lastsave", 1, QUERY.and(Flags::FAST)).runs(
        LOCAL.in_scripts(),
        "Returns the last checkpoint's time.",
        |_| Ok(ServerQuery::LastSave.into()),
    ),
    // Sentinel clients check the role of a server, which reveals no data.
    row(V0_2, "role", 1, ANY_TIME.and(Flags::FAST).and(Flags::SENTINEL).and(Flags::ANY_USER))
        .runs(LOCAL, "Returns the replication role.", |_| Ok(ServerQuery::Role.into()))
        .in_categories(&["admin", "fast", "dangerous"]),
    row(V0_2, "wait replicas milliseconds", 3, Flags::NONE)
        .in_group("generic")
        .runs(AFTER_ALL.in_scripts(), "Waits until earlier writes are replicated.", wait)
        .in_categories(&["slow", "connection"]),
    row(V0_4, "waitaof local replicas milliseconds", 4, Flags::NONE)
        .in_group("generic")
        .runs(AFTER_ALL, "Confirms that earlier writes are durable.", waitaof)
        .in_categories(&["slow", "connection"]),
    row(V0_4, "monitor", 1, ADMIN.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL.in_multi(InMulti::Fails("ERR MONITOR isn't allowed for DENY BLOCKING client")),
        "Streams the commands of this replica's clients and scripts.",
        |_| Ok(ConnectionRequest::Monitor),
    ),
    row(V0_2, "slowlog", -2, ADMIN).container("The log of slow commands.", SLOWLOG_SUBCOMMANDS),
    row(V0_2, "latency", -2, ADMIN).container("Latency monitoring commands.", LATENCY_SUBCOMMANDS),
];

const COMMAND_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "command|count", 2, ANY_TIME).runs(REPORT.in_scripts(), "Returns the number of commands.", |_| {
        Ok(ServerQuery::Command(CommandQuery::Count).into())
    }),
    row(V0_2, "command|list [FILTERBY <MODULE name|ACLCAT category|PATTERN pattern>]", -2, ANY_TIME).runs(
        REPORT.in_scripts(),
        "Returns the commands' names.",
        command_list,
    ),
    row(V0_2, "command|getkeys command [argument ...]", -3, ANY_TIME)
        .runs(REPORT.in_scripts(), "Returns the keys in a command.", |reader| command_keys(reader, false))
        .with_secrets(Secrets::From(3)),
    row(V0_2, "command|getkeysandflags command [argument ...]", -3, ANY_TIME)
        .runs(REPORT.in_scripts(), "Returns the keys in a command, and how it may access them.", |reader| {
            command_keys(reader, true)
        })
        .with_secrets(Secrets::From(3)),
    row(V0_2, "command|info [command ...]", -2, ANY_TIME).runs(
        REPORT.in_scripts(),
        "Returns command metadata.",
        |reader| Ok(ServerQuery::Command(CommandQuery::Info(names(reader)?)).into()),
    ),
    row(V0_2, "command|docs [command ...]", -2, ANY_TIME).runs(
        REPORT.in_scripts(),
        "Returns command documentation.",
        |reader| Ok(ServerQuery::Command(CommandQuery::Docs(names(reader)?)).into()),
    ),
    row(V0_2, "command|help", 2, ANY_TIME).help(),
];

const CONFIG_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "config|get pattern [pattern ...]", -3, QUERY).runs(
        AFTER_ALL.in_multi(InMulti::QueuedWithLongReply),
        "Returns settings.",
        |reader| Ok(ServerQuery::ConfigGet(names(reader)?).into()),
    ),
    row(V0_2, "config|set name value [name value ...]", -4, ADMIN)
        .runs(AFTER_ALL, "Changes this replica's settings, or the cluster's keyspace notifications.", config_set)
        .with_secrets(Secrets::Settings),
    row(V0_2, "config|resetstat", 2, ADMIN)
        .runs(AFTER_ALL, "Resets the request statistics in INFO.", |_| Ok(AdminRequest::ConfigResetStat.into())),
    row(V0_2, "config|help", 2, ANY_TIME).help(),
];

const CHECKPOINT_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "checkpoint|hold seconds", 3, ADMIN.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Takes a checkpoint and holds its folder.",
        hold,
    ),
    row(V0_2, "checkpoint|release", 2, ADMIN)
        .runs(AFTER_ALL, "Releases all held checkpoints.", |_| Ok(AdminRequest::Release.into())),
    row(V0_2, "checkpoint|help", 2, ANY_TIME).help(),
];

const EXPORT_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "export|begin [DETAILS]", -2, EXPORT.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Takes a snapshot, and counts its keys by database.",
        export_begin,
    ),
    row(V0_2, "export|next db [after]", -3, READ.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Returns a database's rows after a key.",
        export_next,
    ),
    row(V0_3, "export|read db command [argument ...]", -4, READ.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Runs a read of keys, or TIME, on the snapshot.",
        export_read,
    ),
    row(V0_4, "export|deliveries [after]", -2, READ.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Counts the snapshot's open deliveries, or returns those after an id.",
        export_deliveries,
    ),
    row(V0_6, "export|functions", 2, READ.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Returns the source of each function library in the snapshot.",
        |_| Ok(ExportRequest::Libraries.into()),
    ),
    row(V0_3, "export|end", 2, READ).runs(AFTER_ALL, "Releases the snapshot.", |_| Ok(ExportRequest::End.into())),
    row(V0_2, "export|help", 2, ANY_TIME).help(),
];

/// These wait, because statistics include a request only once it is answered.
const SLOWLOG_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "slowlog|get [count]", -2, QUERY.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL.in_multi(InMulti::QueuedWithLongReply).in_scripts(),
        "Returns the log's latest entries.",
        slowlog_get,
    ),
    row(V0_2, "slowlog|len", 2, QUERY).runs(
        AFTER_ALL.in_multi(InMulti::Queued).in_scripts(),
        "Returns the number of entries.",
        |_| Ok(ServerQuery::SlowLogLen.into()),
    ),
    row(V0_2, "slowlog|reset", 2, ADMIN)
        .runs(AFTER_ALL.in_scripts(), "Empties the log.", |_| Ok(AdminRequest::SlowLogReset.into())),
    row(V0_2, "slowlog|help", 2, ANY_TIME).help(),
];

const LATENCY_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "latency|latest", 2, QUERY).runs(LOCAL, "Returns the latest latency spikes.", |_| {
        Ok(ServerQuery::Constant(Frame::Array(Vec::new())).into())
    }),
    row(V0_2, "latency|reset [event ...]", -2, ADMIN)
        .runs(LOCAL, "Resets the latency data.", |_| Ok(ServerQuery::Constant(Frame::Integer(0)).into())),
    row(V0_2, "latency|help", 2, ANY_TIME).help(),
];

fn names(reader: ArgumentReader) -> Result<Vec<Bytes>, RequestError> {
    if reader.len() > MAX_NAMES {
        Err(invalid(format!("at most {MAX_NAMES} names are allowed per request")))
    } else {
        Ok(reader.all())
    }
}

fn command_list(mut reader: ArgumentReader) -> Requested {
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
    reader.end().map(|()| ServerQuery::Command(CommandQuery::List(filter)).into())
}

fn command_keys(reader: ArgumentReader, with_flags: bool) -> Requested {
    Ok(ServerQuery::Command(CommandQuery::Keys { arguments: reader.all(), with_flags }).into())
}

fn config_set(reader: ArgumentReader) -> Requested {
    let words = names(reader)?;
    let (pairs, []) = words.as_chunks::<2>() else { return Err(RequestError::Syntax) };
    let pairs = pairs.iter().map(|[name, value]| (name.clone(), value.clone()));
    Ok(AdminRequest::ConfigSet(pairs.collect()).into())
}

fn hold(mut reader: ArgumentReader) -> Requested {
    let seconds = u64::try_from(reader.integer()?).ok().filter(|seconds| *seconds > 0);
    let timeout = std::time::Duration::from_secs(
        seconds.ok_or(invalid("the timeout of a hold must be a positive number of seconds"))?,
    );
    Ok(AdminRequest::Hold(timeout).into())
}

fn export_begin(mut reader: ArgumentReader) -> Requested {
    let has_details = reader.take_keyword("DETAILS");
    reader.end().map(|()| ExportRequest::Begin { has_details }.into())
}

fn export_next(mut reader: ArgumentReader) -> Requested {
    let (database, after) = (reader.database()?, reader.next());
    reader.end().map(|()| ExportRequest::Next(database, after).into())
}

fn export_deliveries(mut reader: ArgumentReader) -> Requested {
    let request = reader.next().map_or(ExportRequest::Deliveries, ExportRequest::DeliveriesAfter);
    reader.end().map(|()| request.into())
}

fn export_read(mut reader: ArgumentReader) -> Requested {
    let database = reader.database()?;
    match super::snapshot::read_of_named_keys(reader)? {
        (_, Some(mut command)) => {
            command.database = database;
            Ok(ExportRequest::Read(command).into())
        }
        (spec, None) if spec.name == "time" => Ok(ExportRequest::Time.into()),
        _ => Err(invalid("EXPORT READ runs only TIME and commands that read named keys")),
    }
}

fn bgsave(mut reader: ArgumentReader) -> Requested {
    match reader.next() {
        Some(option) if !is_keyword(&option, "SCHEDULE") => Err(RequestError::Syntax),
        _ => reader.end().map(|()| AdminRequest::BackgroundSave.into()),
    }
}

fn wait(mut reader: ArgumentReader) -> Requested {
    Ok(AdminRequest::Wait { replicas: reader.integer()?, timeout_ms: reader.timeout_ms()?, counts_local: false }.into())
}

fn waitaof(mut reader: ArgumentReader) -> Requested {
    if !matches!(reader.integer()?, 0 | 1) {
        return Err(invalid("value is out of range, value must between 0 and 1"));
    }
    let replicas = reader.at_least(0, "value is out of range, must be positive")?.cast_signed();
    Ok(AdminRequest::Wait { replicas, timeout_ms: reader.timeout_ms()?, counts_local: true }.into())
}

/// Number of entries that `SLOWLOG GET` returns by default, as in Redis.
const DEFAULT_SLOW_LOG_ENTRIES: usize = 10;

fn slowlog_get(mut reader: ArgumentReader) -> Requested {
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
    Ok(ServerQuery::SlowLogGet(count).into())
}
